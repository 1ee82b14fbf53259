//! Parsing, printing and comparing host and object names.

use std::fmt;

use crate::table::{Host, Name};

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

    fn parse(text: &str, wildcard: fn(String) -> Self) -> Self {
        let text = text.trim_end_matches('.').to_ascii_lowercase();
        match text.strip_prefix('*') {
            Some("") => Self::Any,
            Some(suffix) => wildcard(suffix.to_owned()),
            None if text.is_empty() => Self::Any,
            None => Self::Exact(text),
        }
    }

    /// This host and all that match every name that it matches, the most specific first.
    pub(crate) fn covering(&self) -> Vec<Self> {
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
