//! Parsing, printing and comparing host and object names.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use crate::table::{Host, Name};

/// One more than the bytes of the longest name in DNS. Longer ones are cut, and match no request either way.
const HOST_MAX: usize = 254;

/// A host in the order of DNS, from the right: a wildcard comes directly before the names that it covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Domain(pub Host);

impl Domain {
    pub(crate) fn is_wildcard(&self) -> bool {
        !matches!(self.0, Host::Exact(_))
    }

    /// As [`Host::covering`].
    pub(crate) fn covering(&self) -> Vec<Self> {
        self.0.covering().into_iter().map(Self).collect()
    }

    /// Whether a name that sorts from this one on is equal to it or below it, by any number of labels.
    pub(crate) fn spans(&self, other: &Self) -> bool {
        if self.is_wildcard() { other.parts().0.ends_with(self.parts().0) } else { self == other }
    }

    /// The keys that it [spans](Self::spans).
    pub(crate) fn within<'a, T>(&'a self, map: &'a BTreeMap<Self, T>) -> impl Iterator<Item = &'a Self> {
        map.range(self.clone()..).map(|(other, _)| other).take_while(move |other| self.spans(other))
    }

    fn parts(&self) -> (&str, u8) {
        match &self.0 {
            Host::Any => ("", 0),
            Host::Suffix(text) => (text, 1),
            Host::OneLabel(text) => (text, 2),
            Host::Exact(text) => (text, 3),
        }
    }
}

impl Ord for Domain {
    fn cmp(&self, other: &Self) -> Ordering {
        let ((a, a_kind), (b, b_kind)) = (self.parts(), other.parts());
        let (mut a, mut b) = (a.as_bytes(), b.as_bytes());
        while let ([a_rest @ .., a_last], [b_rest @ .., b_last]) = (a, b)
            && *a_last == *b_last
        {
            (a, b) = (a_rest, b_rest);
        }
        (a.last(), a_kind).cmp(&(b.last(), b_kind))
    }
}

impl PartialOrd for Domain {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Name {
    /// The name of an object in `namespace`.
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => f.write_str(&self.name),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}

impl Host {
    /// A host of an Ingress. Empty text is every host.
    pub(crate) fn of_ingress(text: &str) -> Self {
        Self::parse(text, Self::OneLabel)
    }

    /// A host name of the Gateway API. Empty text is every host.
    pub(crate) fn of_gateway(text: &str) -> Self {
        Self::parse(text, Self::Suffix)
    }

    /// Stands for the port of an entry point among the owned names. No request has such a host.
    pub(crate) fn of_port(port: u16) -> Self {
        Self::Exact(format!("port:{port}"))
    }

    pub(crate) fn is_port(&self) -> bool {
        matches!(self, Self::Exact(name) if name.starts_with("port:"))
    }

    fn parse(text: &str, wildcard: fn(String) -> Self) -> Self {
        let text = text.trim_end_matches('.');
        let text = text[..text.floor_char_boundary(HOST_MAX)].to_ascii_lowercase();
        // The schema of a custom resource may admit any text, and white space would forge lines in the record of owners.
        let text = text.replace(char::is_whitespace, "_");
        match text.strip_prefix('*') {
            Some("") => Self::Any,
            Some(suffix) => wildcard(suffix.to_owned()),
            None if text.is_empty() => Self::Any,
            None => Self::Exact(text),
        }
    }

    /// This host and all that match every name that it matches, the most specific first.
    pub fn covering(&self) -> Vec<Self> {
        let mut hosts = vec![self.clone()];
        let suffixes = match self {
            Self::Any => return hosts,
            Self::Exact(name) => {
                hosts.extend(name.find('.').map(|dot| Self::OneLabel(name[dot..].to_owned())));
                name.as_str()
            }
            Self::OneLabel(suffix) => suffix.as_str(),
            Self::Suffix(suffix) => suffix.strip_prefix('.').unwrap_or(suffix),
        };
        hosts.extend(suffixes.match_indices('.').map(|(dot, _)| Self::Suffix(suffixes[dot..].to_owned())));
        hosts.push(Self::Any);
        hosts
    }
}

/// As users write it.
impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(name) => f.write_str(name),
            Self::OneLabel(suffix) | Self::Suffix(suffix) => write!(f, "*{suffix}"),
            Self::Any => f.write_str("*"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn covering_hosts_are_listed_from_the_most_specific() {
        let suffix = |text: &str| Host::Suffix(text.into());
        let wider = [Host::OneLabel(".b.c".into()), suffix(".b.c"), suffix(".c"), Host::Any];
        assert_eq!(Host::of_ingress("A.b.c.").covering()[1..], wider);
        assert_eq!(Host::of_ingress("*.b.c").covering(), wider);
        assert_eq!(Host::of_gateway("*.b.c").covering(), wider[1..]);
        assert_eq!(Host::of_ingress("").covering(), [Host::Any]);
    }
}
