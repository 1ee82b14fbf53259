//! A rule of Traefik, as a tree that the proxy evaluates.

use std::net::IpAddr;

use coracle_apimachinery::percent;
use coracle_apimachinery::regexp::{Exhausted, Steps};
use http::HeaderName;
use http::request::Parts;
use ipnet::IpNet;

use crate::table::{Host, ValueMatch};

/// Bytes that are compared in one step.
pub const BYTES_PER_STEP: usize = 32;

/// A condition on a request or a connection.
#[derive(Debug, PartialEq)]
pub enum Condition {
    /// Holds if it is empty.
    All(Vec<Self>),
    Any(Vec<Self>),
    Not(Box<Self>),
    Host(Host),
    PathPrefix(String),
    Client(Vec<IpNet>),
    /// Any value of the field matches.
    Value(Field, ValueMatch),
}

/// What [`Condition::Value`] reads.
#[derive(Debug, PartialEq)]
pub enum Field {
    Host,
    Path,
    Method,
    Header(HeaderName),
    Query(String),
    Alpn,
}

/// What is known of a request or a connection.
#[derive(Clone, Copy, Default)]
pub struct Subject<'a> {
    /// In lower case. For a connection, its server name.
    pub host: &'a str,
    /// Decoded.
    pub path: &'a str,
    pub request: Option<&'a Parts>,
    pub peer: Option<IpAddr>,
    /// The clients of earlier passes through a proxy of the cluster, which can be forged. Conditions do not read them.
    pub earlier: &'a [IpAddr],
    pub alpn: &'a [Vec<u8>],
}

impl Condition {
    /// # Errors
    /// The steps have run out.
    pub fn holds(&self, subject: &Subject<'_>, steps: &mut Steps) -> Result<bool, Exhausted> {
        steps.spend(1 + ((subject.host.len() + subject.path.len()) / BYTES_PER_STEP) as u64)?;
        Ok(match self {
            Self::All(parts) | Self::Any(parts) => {
                let decisive = matches!(self, Self::Any(_));
                for part in parts {
                    if part.holds(subject, steps)? == decisive {
                        return Ok(decisive);
                    }
                }
                !decisive
            }
            Self::Not(inner) => !inner.holds(subject, steps)?,
            Self::Host(Host::Any) => true,
            Self::Host(Host::Exact(name)) => subject.host == name,
            Self::Host(Host::Suffix(end)) => subject.host.ends_with(end),
            Self::Host(Host::OneLabel(end)) => subject.host.strip_suffix(end).is_some_and(|label| !label.contains('.')),
            Self::PathPrefix(prefix) => subject.path.starts_with(prefix),
            Self::Client(ranges) => {
                subject.peer.is_some_and(|peer| ranges.iter().any(|range| range.contains(&peer.to_canonical())))
            }
            Self::Value(field, wanted) => field.has(wanted, subject, steps)?,
        })
    }
}

impl Field {
    fn has(&self, wanted: &ValueMatch, subject: &Subject<'_>, steps: &mut Steps) -> Result<bool, Exhausted> {
        let mut found = false;
        match (self, subject.request) {
            (Self::Host, _) => return wanted.matches(subject.host.as_bytes(), steps),
            (Self::Path, _) => return wanted.matches(subject.path.as_bytes(), steps),
            (Self::Alpn, _) => {
                for protocol in subject.alpn {
                    found |= wanted.matches(protocol, steps)?;
                }
            }
            (_, None) => {}
            (Self::Method, Some(request)) => return wanted.matches(request.method.as_str().as_bytes(), steps),
            (Self::Header(name), Some(request)) => {
                for value in request.headers.get_all(name) {
                    found |= wanted.matches(value.as_bytes(), steps)?;
                }
            }
            (Self::Query(name), Some(request)) => {
                let query = request.uri.query().unwrap_or_default();
                // A parameter can be as short as two bytes, and decoding allocates for each.
                steps.spend(8 * query.len() as u64)?;
                // Traefik takes a semicolon for a separator too.
                for (key, value) in percent::query_pairs(&query.replace('+', " ").replace(';', "&")) {
                    if percent::decode_bytes(key).is_some_and(|key| key[..] == *name.as_bytes())
                        && let Some(value) = percent::decode_bytes(value)
                    {
                        found |= wanted.matches(&value, steps)?;
                    }
                }
            }
        }
        Ok(found)
    }
}

impl ValueMatch {
    /// As in Go, an expression reads invalid UTF-8 as replacement characters, so such a byte evades no rule.
    ///
    /// # Errors
    /// The steps have run out.
    pub fn matches(&self, value: &[u8], steps: &mut Steps) -> Result<bool, Exhausted> {
        steps.spend(1 + (value.len() / BYTES_PER_STEP) as u64)?;
        match self {
            Self::Exact(exact) => Ok(value == exact.as_bytes()),
            Self::Regex(pattern) => pattern.0.is_match(&String::from_utf8_lossy(value), steps),
        }
    }
}
