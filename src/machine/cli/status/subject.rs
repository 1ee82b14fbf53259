//! What the arguments of `coracle status` name: an object or a URL.

use std::fmt;

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::names;
use coracle_diagnosis::Kind;
use http::Uri;

const FORMS: &str = "expected KIND/NAME such as deployment/web, or a URL such as https://shop.example.com/cart";

pub enum Subject {
    Object { kind: Kind, name: String },
    Url(Url),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub is_https: bool,
    /// In lower case, and without the brackets of an IPv6 address.
    pub host: String,
    pub port: u16,
    /// The value of `Host`.
    pub authority: String,
    pub path: String,
    pub query: Option<String>,
}

impl Subject {
    /// `KIND/NAME`, `KIND NAME`, a URL, or a URL without `https://`.
    pub fn parse(first: &str, second: Option<&str>) -> anyhow::Result<Subject> {
        let (head, rest) = first.split_once('/').map_or((first, None), |(head, rest)| (head, Some(rest)));
        let kind = Kind::parse(head);
        if kind.is_err() && second.is_none() && head.contains(['.', ':']) {
            let text = if first.contains("://") { first.to_owned() } else { format!("https://{first}") };
            return Ok(Subject::Url(Url::parse(&text).with_context(|| format!("URL {first:?}"))?));
        }
        let ((Some(name), None) | (None, Some(name))) = (rest, second) else { bail!("{first:?}: {FORMS}") };
        ensure!(!name.is_empty() && names::path_segment_name(name).is_empty(), "name {name:?}: {FORMS}");
        Ok(Subject::Object { kind: kind?, name: name.to_owned() })
    }
}

impl Url {
    /// The target of a redirect, if it is on the same host.
    pub fn redirected(&self, location: &str) -> Option<Url> {
        let location = location.split('#').next()?;
        let text = match location.strip_prefix('/') {
            Some(rest) if !rest.starts_with('/') => format!("{}://{}{location}", self.scheme(), self.authority),
            _ => location.to_owned(),
        };
        Url::parse(&text).ok().filter(|next| next.host == self.host)
    }

    fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    fn parse(text: &str) -> anyhow::Result<Url> {
        let uri: Uri = text.parse().context(FORMS)?;
        let is_https = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => bail!("expected http:// or https://"),
        };
        let authority = uri.authority().context(FORMS)?.as_str().to_ascii_lowercase();
        ensure!(!authority.contains('@'), "expected no user name or password");
        let host = uri.host().filter(|host| !host.is_empty()).context(FORMS)?;
        let port = match authority[host.len()..].strip_prefix(':') {
            Some(port) => port.parse().ok().filter(|port| *port > 0).context("expected a port from 1 to 65535")?,
            None if is_https => 443,
            None => 80,
        };
        let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
        Ok(Url { is_https, host, port, authority, path: uri.path().to_owned(), query: uri.query().map(str::to_owned) })
    }
}

/// Without the query, which may hold a secret.
impl fmt::Display for Url {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}://{}{}", self.scheme(), self.authority, self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> String {
        let mut words = line.split(' ');
        match Subject::parse(words.next().unwrap(), words.next()) {
            Ok(Subject::Object { kind, name }) => format!("{} {name}", kind.info().kind),
            Ok(Subject::Url(url)) => format!("{url} {} {}", url.host, url.port),
            Err(error) => format!("error: {error:#}"),
        }
    }

    #[test]
    fn objects_and_urls_have_several_forms() {
        for line in ["deployment/web", "deploy web", "deployments.apps/web"] {
            assert_eq!(parsed(line), "Deployment web");
        }
        assert_eq!(parsed("Shop.example.com"), "https://shop.example.com/ shop.example.com 443");
        assert_eq!(parsed("shop.example.com:8443/a?b"), "https://shop.example.com:8443/a shop.example.com 8443");
        assert_eq!(parsed("http://[fd00::1]/cart#top"), "http://[fd00::1]/cart fd00::1 80");
    }

    #[test]
    fn other_arguments_are_refused_with_what_would_do() {
        for (line, expected) in [
            ("web", "KIND/NAME"),
            ("deployment", "KIND/NAME"),
            ("deployment/", "KIND/NAME"),
            ("deployment/shop/web", "KIND/NAME"),
            ("deployment/a b", "KIND/NAME"),
            ("deplyment/web", "deplyment"),
            ("ftp://example.com", "http:// or https://"),
            ("https://example.com:70000", "65535"),
            ("https://jane:secret@example.com", "password"),
        ] {
            let text = parsed(line);
            assert!(text.starts_with("error: ") && text.contains(expected), "{line}: {text}");
        }
    }
}
