//! The status line and the fields of a response (RFC 9112, 4 and 5). Each line is parsed once, when it is complete.
//!
//! Like Traefik, it accepts the mistakes of old servers: folded lines, spaces in names, and several spaces before the status.

use bytes::{Buf, Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, Version};
use hyper::ext::ReasonPhrase;

use super::Malformed;
use crate::headers;
use crate::options::MAX_HEAD;

const MAX_FIELDS: usize = 1000;
/// Most responses fit into a map of this size.
const USUAL_FIELDS: usize = 12;
const PROTOCOL: &[u8] = b"HTTP/1.";

#[derive(Default)]
pub(super) struct Parser {
    /// It is set once the status line has been read.
    head: Option<Response<()>>,
    /// The bytes of the complete lines.
    size: usize,
    /// The latest field, which the next line may continue.
    field: Bytes,
    /// That field with its continuations, if it has any.
    unfolded: Vec<u8>,
    /// A field had to be repaired or dropped, so the backend may have meant another length.
    pub(super) is_doubtful: bool,
}

impl Parser {
    /// Consumes the complete lines of a head. Skips informational responses, except 101.
    pub(super) fn parse(&mut self, buffer: &mut BytesMut) -> Result<Option<Response<()>>, Malformed> {
        while let Some(mut line) = take_line(buffer, &mut self.size)? {
            if line.ends_with(b"\r") {
                line.truncate(line.len() - 1);
            }
            if !self.field.is_empty() && line.first().is_some_and(is_space) {
                self.unfold(&line);
                continue;
            }
            self.end_field()?;
            match &mut self.head {
                None if line.is_empty() => {}
                None => self.head = Some(parse_status(&line)?),
                Some(_) if !line.is_empty() => self.field = line,
                Some(head) if head.status().is_informational() && head.status() != StatusCode::SWITCHING_PROTOCOLS => {
                    *self = Self::default();
                }
                Some(_) => return Ok(self.head.take()),
            }
        }
        // A backend that speaks another protocol may never send the end of a line.
        let may_be_status = buffer[..] == *b"\r" || buffer.iter().zip(PROTOCOL).all(|(got, expected)| got == expected);
        if self.head.is_some() || may_be_status { Ok(None) } else { Err(Malformed::Version) }
    }

    fn unfold(&mut self, line: &[u8]) {
        if self.unfolded.is_empty() {
            self.unfolded.extend_from_slice(trim_end(&self.field));
        }
        self.unfolded.push(b' ');
        self.unfolded.extend_from_slice(trim_end(trim_start(line)));
        self.is_doubtful = true;
    }

    fn end_field(&mut self) -> Result<(), Malformed> {
        let Some(head) = self.head.as_mut().filter(|_| !self.field.is_empty()) else { return Ok(()) };
        let mut line = std::mem::take(&mut self.field);
        if !self.unfolded.is_empty() {
            line = std::mem::take(&mut self.unfolded).into();
        }
        let colon = memchr::memchr(b':', &line).ok_or(Malformed::Header)?;
        let name = trim_end(&line[..colon]);
        if name.contains(&b' ') {
            self.is_doubtful = true;
            return Ok(());
        }
        self.is_doubtful |= name.len() < colon;
        let name = HeaderName::from_bytes(name).map_err(|_| Malformed::Header)?;
        append(head.headers_mut(), name, line, colon)
    }
}

fn is_space(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

fn trim_start(text: &[u8]) -> &[u8] {
    &text[text.iter().take_while(|byte| is_space(byte)).count()..]
}

fn trim_end(text: &[u8]) -> &[u8] {
    &text[..text.len() - text.iter().rev().take_while(|byte| is_space(byte)).count()]
}

/// Returns a line without its LF, and adds its length to `size`, which is limited to that of a head.
pub(super) fn take_line(buffer: &mut BytesMut, size: &mut usize) -> Result<Option<Bytes>, Malformed> {
    let end = memchr::memchr(b'\n', buffer);
    if *size + end.unwrap_or(buffer.len()) >= MAX_HEAD {
        return Err(Malformed::TooLarge);
    }
    let Some(end) = end else { return Ok(None) };
    *size += end + 1;
    let mut line = buffer.split_to(end + 1);
    line.truncate(end);
    Ok(Some(line.freeze()))
}

fn parse_status(line: &[u8]) -> Result<Response<()>, Malformed> {
    let (version, rest) = match line.strip_prefix(PROTOCOL) {
        Some([b'1', b' ', rest @ ..]) => (Version::HTTP_11, rest),
        Some([b'0', b' ', rest @ ..]) => (Version::HTTP_10, rest),
        _ => return Err(Malformed::Version),
    };
    let (code, reason) = match trim_start(rest).split_at_checked(3) {
        Some((code, reason @ [] | [b' ', reason @ ..])) => (code, reason),
        _ => return Err(Malformed::Status),
    };
    let status = StatusCode::from_bytes(code).map_err(|_| Malformed::Status)?;
    let mut head = Response::new(());
    *head.version_mut() = version;
    *head.status_mut() = status;
    *head.headers_mut() = HeaderMap::with_capacity(USUAL_FIELDS);
    if status.canonical_reason().map(str::as_bytes) != Some(reason) {
        let phrase = ReasonPhrase::try_from(reason).map_err(|_| Malformed::Status)?;
        head.extensions_mut().insert(if reason.is_ascii() { phrase } else { ReasonPhrase::from_static(b"") });
    }
    Ok(head)
}

/// A trailer is not repaired, because the end of the body depends on its lines.
pub(super) fn append_trailer(fields: &mut HeaderMap, line: Bytes) -> Result<(), Malformed> {
    let colon = memchr::memchr(b':', &line).ok_or(Malformed::Header)?;
    let name = HeaderName::from_bytes(&line[..colon]).map_err(|_| Malformed::Header)?;
    append(fields, name, line, colon)
}

fn append(fields: &mut HeaderMap, name: HeaderName, mut line: Bytes, colon: usize) -> Result<(), Malformed> {
    if fields.len() == MAX_FIELDS {
        return Err(Malformed::TooLarge);
    }
    line.truncate(trim_end(&line).len());
    line.advance(line.len() - trim_start(&line[colon + 1..]).len());
    fields.append(name, HeaderValue::from_maybe_shared(line).map_err(|_| Malformed::Header)?);
    Ok(())
}

/// Whether the connection can carry another request. A response with two lengths may have meant the other one (RFC 9112, 6.3).
pub(super) fn keeps_alive(head: &Response<()>) -> bool {
    let fields = head.headers();
    let mut is_kept = head.version() == Version::HTTP_11;
    for option in headers::list(fields, &CONNECTION) {
        if option.eq_ignore_ascii_case(b"close") {
            return false;
        }
        is_kept |= option.eq_ignore_ascii_case(b"keep-alive");
    }
    let has_two_lengths = fields.contains_key(TRANSFER_ENCODING) && fields.contains_key(CONTENT_LENGTH);
    is_kept && !has_two_lengths && head.status() != StatusCode::SWITCHING_PROTOCOLS
}
