//! Links in pages that come through the proxy: `/style.css` of a pod is not the API server's, so that it gets the path of the proxy
//! before it. Pages are changed while they pass; what is held is one tag.

use bytes::{BufMut, Bytes, BytesMut};
use coracle_apimachinery::body::{Body, BoxError};
use http_body::{Body as HttpBody, Frame};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The longest tag whose links are checked, in bytes.
const TAG_MAX: usize = 16 * 1024;
/// Elements and their attributes that are URLs.
const URLS: [(&str, &[&str]); 26] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["formaction", "src", "usemap"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("track", &["src"]),
    ("video", &["poster", "src"]),
];
/// Elements whose content is text up to their end, and that end.
const TEXTS: [(&str, &[u8]); 4] =
    [("script", b"</script"), ("style", b"</style"), ("textarea", b"</textarea"), ("title", b"</title")];

/// Where links lead.
#[derive(Clone, Debug)]
pub struct Links {
    /// What the path of the proxy is, without a slash at the end.
    pub prefix: String,
    /// `host:port` of the page's server, and what the client calls the API server.
    pub hosts: [String; 2],
}

impl Links {
    /// A URL as it leads through the proxy; none when it does so as it is.
    pub fn through(&self, url: &str) -> Option<String> {
        let rest = ["http://", "https://", "//"].iter().find_map(|scheme| url.strip_prefix(scheme));
        let (origin, path) = match rest {
            Some(rest) => {
                let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
                let at = self.hosts.iter().position(|own| own == host && !host.is_empty())?;
                // The client's own name for the API server stays.
                (if at == 0 { "" } else { &url[..url.len() - path.len()] }, path)
            }
            None => ("", url),
        };
        let is_through = path.strip_prefix(&self.prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        if !path.starts_with('/') || is_through {
            return None;
        }
        Some(format!("{origin}{}{path}", self.prefix))
    }

    /// A tag, from its `<` to its `>`.
    fn tag(&self, tag: &str, out: &mut BytesMut) {
        let name = element(tag);
        let Some((_, urls)) = URLS.iter().find(|(known, _)| name.eq_ignore_ascii_case(known)) else {
            return out.put_slice(tag.as_bytes());
        };
        let mut done = 0;
        let mut at = 1 + name.len();
        while let Some(attribute) = Attribute::next(tag, &mut at) {
            let is_url = urls.iter().any(|url| attribute.name.eq_ignore_ascii_case(url));
            let value = &tag[attribute.value.clone()];
            if let Some(url) = self.through(value).filter(|_| is_url) {
                out.put_slice(&tag.as_bytes()[done..attribute.value.start]);
                out.put_slice(url.as_bytes());
                done = attribute.value.end;
            }
        }
        out.put_slice(&tag.as_bytes()[done..]);
    }
}

/// The name of a tag's element.
fn element(tag: &str) -> &str {
    let end = tag[1..].find(|c: char| !c.is_ascii_alphanumeric()).map_or(tag.len(), |end| end + 1);
    &tag[1..end]
}

struct Attribute<'a> {
    name: &'a str,
    /// Where its value is, without quotes.
    value: std::ops::Range<usize>,
}

impl<'a> Attribute<'a> {
    /// The next attribute of a tag that has a value.
    fn next(tag: &'a str, at: &mut usize) -> Option<Attribute<'a>> {
        let find = |from: usize, end: &dyn Fn(char) -> bool| tag[from..].find(end).map(|length| from + length);
        let is_blank = |c: char| c.is_ascii_whitespace();
        loop {
            let start = find(*at, &|c| !is_blank(c) && c != '/')?;
            let end = find(start, &|c| is_blank(c) || matches!(c, '=' | '>' | '/'))?;
            let after = find(end, &|c| !is_blank(c))?;
            if !tag[after..].starts_with('=') {
                // One without a value, or the end of the tag.
                *at = end.max(start + 1);
                if tag[start..].starts_with('>') {
                    return None;
                }
                continue;
            }
            let open = find(after + 1, &|c| !is_blank(c))?;
            let (first, last) = match tag.as_bytes()[open] {
                quote @ (b'"' | b'\'') => (open + 1, find(open + 1, &|c| c == char::from(quote))?),
                _ => (open, find(open, &|c| is_blank(c) || c == '>')?),
            };
            *at = last + usize::from(first > open);
            return Some(Attribute { name: &tag[start..end], value: first..last });
        }
    }
}

/// Where in a page we are.
#[derive(Clone, Copy)]
enum State {
    Text,
    /// Behind a `<`: in this quote, and behind this byte, blanks not counted.
    Tag(Option<u8>, u8),
    /// Up to and including this text, of which so much has passed.
    Until(&'static [u8], usize),
}

/// A page on its way.
struct Page {
    links: Links,
    state: State,
    /// The tag that has begun.
    tag: Vec<u8>,
}

impl Page {
    fn pass(&mut self, piece: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(piece.len() + 256);
        for &byte in piece {
            self.state = match self.state {
                State::Text if byte == b'<' => {
                    self.tag.push(byte);
                    State::Tag(None, byte)
                }
                State::Text => {
                    out.put_u8(byte);
                    State::Text
                }
                State::Tag(quote, last) => self.in_tag(byte, quote, last, &mut out),
                State::Until(end, passed) => {
                    out.put_u8(byte);
                    until(end, passed, byte)
                }
            };
        }
        out.freeze()
    }

    fn in_tag(&mut self, byte: u8, quote: Option<u8>, last: u8, out: &mut BytesMut) -> State {
        if self.tag == b"<" && byte == b'<' {
            out.put_u8(byte);
            return State::Tag(None, byte);
        }
        self.tag.push(byte);
        let is_element = self.tag[1].is_ascii_alphabetic();
        if self.tag == b"<!--" {
            out.put_slice(&std::mem::take(&mut self.tag));
            return State::Until(b"-->", 0);
        }
        if self.tag.len() > TAG_MAX || !is_element && !b"<!--".starts_with(&self.tag) {
            out.put_slice(&std::mem::take(&mut self.tag));
            return State::Text;
        }
        match (quote, byte) {
            (Some(open), _) if open == byte => State::Tag(None, byte),
            (None, b'"' | b'\'') if last == b'=' => State::Tag(Some(byte), byte),
            (None, b'>') => {
                let tag = std::mem::take(&mut self.tag);
                let Ok(tag) = std::str::from_utf8(&tag) else {
                    out.put_slice(&tag);
                    return State::Text;
                };
                self.links.tag(tag, out);
                let name = element(tag);
                let text = TEXTS.iter().find(|(known, _)| name.eq_ignore_ascii_case(known));
                text.map_or(State::Text, |(_, end)| State::Until(end, 0))
            }
            _ => State::Tag(quote, if byte.is_ascii_whitespace() { last } else { byte }),
        }
    }
}

/// One byte further towards the end of a text.
fn until(end: &'static [u8], passed: usize, byte: u8) -> State {
    let byte = byte.to_ascii_lowercase();
    let passed = match () {
        () if end[passed] == byte => passed + 1,
        // `--->` ends a comment, too.
        () if passed > 1 && end[..passed].iter().all(|known| *known == byte) => passed,
        () => usize::from(end[0] == byte),
    };
    if passed == end.len() { State::Text } else { State::Until(end, passed) }
}

struct Rewritten {
    body: Body,
    page: Page,
}

impl HttpBody for Rewritten {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match ready!(Pin::new(&mut self.body).poll_frame(context)) {
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame.map_data(|piece| self.page.pass(&piece))))),
            None if !self.page.tag.is_empty() => {
                let rest = std::mem::take(&mut self.page.tag);
                Poll::Ready(Some(Ok(Frame::data(rest.into()))))
            }
            other => Poll::Ready(other),
        }
    }
}

/// A page whose links lead through the proxy.
pub fn rewrite(body: Body, links: Links) -> Body {
    Body::new(Rewritten { body, page: Page { links, state: State::Text, tag: Vec::new() } })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn links() -> Links {
        Links { prefix: "/p/proxy".into(), hosts: ["10.0.0.5:80".into(), "localhost:8001".into()] }
    }

    #[test]
    fn only_absolute_links_to_the_same_server_change() {
        for (url, expected) in [
            ("/a?b#c", Some("/p/proxy/a?b#c")),
            ("a/b", None),
            ("#top", None),
            ("mailto:a@b", None),
            ("/p/proxy/a", None),
            ("/p/proxyx", Some("/p/proxy/p/proxyx")),
            ("http://10.0.0.5:80/a", Some("/p/proxy/a")),
            ("//localhost:8001/a", Some("//localhost:8001/p/proxy/a")),
            ("https://example.com/a", None),
        ] {
            assert_eq!(links().through(url).as_deref(), expected, "{url}");
        }
    }

    #[tokio::test]
    async fn pages_change_in_their_links_alone_however_they_arrive() {
        for (page, expected) in [
            (r#"<a href="/rewriteme">test</a>"#, r#"<a href="/p/proxy/rewriteme">test</a>"#),
            (
                "<IMG alt='>' data-x SRC = /i.png /><p title=/x>",
                "<IMG alt='>' data-x SRC = /p/proxy/i.png /><p title=/x>",
            ),
            (
                "<script src=/s.js>'<a href=\"/x\">'</SCRIPT ><a href=/y>",
                "<script src=/p/proxy/s.js>'<a href=\"/x\">'</SCRIPT ><a href=/p/proxy/y>",
            ),
            ("<!-- <a href=/x> ---><a href=/y>", "<!-- <a href=/x> ---><a href=/p/proxy/y>"),
            ("1 < 2 <<a href=/y", "1 < 2 <<a href=/y"),
            ("<!doctype html><a =/ href>ü</a>", "<!doctype html><a =/ href>ü</a>"),
        ] {
            for size in [1, 7, 1000] {
                let pieces: Vec<_> =
                    page.as_bytes().chunks(size).map(|piece| Ok(Bytes::copy_from_slice(piece))).collect();
                let body = rewrite(Body::stream(futures::stream::iter(pieces)), links());
                assert_eq!(body.collect(1000).await.unwrap(), expected, "in pieces of {size}");
            }
        }
    }
}
