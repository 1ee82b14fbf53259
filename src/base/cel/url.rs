//! URLs as Go reports them. `kube-cel` normalizes like a browser: it drops default ports and line breaks, rewrites hosts, and
//! takes `http://localhost` for a bare path. So scheme, host and port are read from the original text.

use super::value::Value;
use super::{Budget, Failure, foreign};
use kube_cel::cel::objects::{Opaque, Value as Foreign};
use std::sync::Arc;

/// The result of `url()`.
#[derive(Debug, PartialEq, Eq)]
pub struct Url {
    scheme: String,
    /// With the port, and the brackets of an IPv6 address.
    host: String,
    has_path: bool,
    /// For path and query.
    normalized: Foreign,
}

impl Opaque for Url {
    fn runtime_type_name(&self) -> &str {
        "kubernetes.URL"
    }
}

impl Url {
    /// Parses an absolute URL or an absolute path.
    pub fn parse<'a>(text: &str, budget: &mut Budget) -> Result<Value<'a>, Failure> {
        let normalized = match foreign::call("url", false, &[Value::string(text)], budget)? {
            Value::Foreign(url) if !has_stray_characters(text) => url,
            _ => return Err(Failure::Error("invalid URL: control character, backslash or leading space".to_owned())),
        };
        let (scheme, rest) = text.split_once(':').filter(|_| !text.starts_with('/')).unwrap_or_default();
        let host = rest.strip_prefix("//").and_then(|rest| rest.split(['/', '?', '#']).next()?.rsplit('@').next());
        let has_path = rest.strip_prefix("//").is_none_or(|rest| rest.matches(['/', '?', '#']).next() == Some("/"));
        let url = Url {
            scheme: scheme.to_ascii_lowercase(),
            host: host.unwrap_or_default().to_owned(),
            has_path,
            normalized,
        };
        Ok(Value::Foreign(Foreign::Opaque(Arc::new(url))))
    }

    /// The URL in a value, if it is one.
    pub fn of(value: &Foreign) -> Option<&Url> {
        let Foreign::Opaque(opaque) = value else { return None };
        opaque.downcast_ref()
    }

    /// Calls a getter.
    pub fn get<'a>(&self, getter: &str, budget: &mut Budget) -> Result<Value<'a>, Failure> {
        budget.spend((self.scheme.len() + self.host.len()) as u64 / 10)?;
        let (name, port) = self.host.rsplit_once(':').filter(|_| !self.host.ends_with(']')).unwrap_or((&self.host, ""));
        Ok(Value::string(match getter {
            "getScheme" => &self.scheme,
            "getHost" => &self.host,
            "getHostname" => name.trim_matches(['[', ']']),
            "getPort" => port,
            "getEscapedPath" if !self.has_path => "",
            _ => return foreign::call(getter, true, &[Value::Foreign(self.normalized.clone())], budget),
        }))
    }
}

/// Whether a URL has characters that browsers skip or take for a slash, and Go refuses.
pub fn has_stray_characters(text: &str) -> bool {
    let authority = text.split_once("://").and_then(|(_, rest)| rest.split(['/', '?', '#']).next());
    authority.is_some_and(|authority| authority.contains('\\'))
        || text.starts_with(' ')
        || text.contains(|c: char| c.is_ascii_control())
}
