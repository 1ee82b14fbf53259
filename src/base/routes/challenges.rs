//! The responses to ACME HTTP-01 and TLS-ALPN-01 challenges (RFC 8555, RFC 8737), which the leader publishes in one ConfigMap.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;

use crate::filter::Filter;
use crate::names::Domain;
use crate::table::{Certificate, Host, Match, Name, Origin, PathMatch, Pem, Route, Rule, Timeouts};
use crate::tls::{Setting, Slot};
use crate::{Kind, Objects};

/// A token follows it.
pub const PATH: &str = "/.well-known/acme-challenge/";
/// The port that a CA connects to.
pub const PORT: u16 = 80;
/// Marks the leader's own request for a token. A proxy that lacks the token must not pass that request to an application.
pub const CHECK_HEADER: http::HeaderName = http::HeaderName::from_static("coracle-challenge-check");

/// The ConfigMap. Each key is a token, and its value is an [`entry`].
pub fn config_map() -> Name {
    Name { namespace: "kube-system".to_owned(), name: "coracle-acme-challenges".to_owned() }
}

/// The value for one token.
pub fn entry(host: &str, key_authorization: &str) -> String {
    format!("{host} {key_authorization}")
}

/// The value for a certificate with its key. It has no space, so it is never read as an [`entry`].
pub fn certificate_entry(host: &str, pem: &str) -> String {
    format!("{host},{}", BASE64_STANDARD.encode(pem))
}

pub(crate) fn certificates(objects: &Objects) -> Vec<(Slot, Setting)> {
    let read = |(_, value): (_, &Value)| {
        let (host, pem) = value.as_str()?.split_once(',')?;
        let key = Pem::new(BASE64_STANDARD.decode(pem).ok()?);
        let certificate = Certificate { secret: config_map(), chain: key.clone(), key };
        Some((Slot::Challenge(host.to_owned()), Setting::Certificate(Arc::new(certificate))))
    };
    let data = objects.get(Kind::ConfigMap, &config_map()).and_then(|map| map["data"].as_object());
    data.into_iter().flatten().filter_map(read).collect()
}

/// The rules for the tokens of each host. Only exact paths are taken, so other ACME clients keep working.
pub(crate) fn read(objects: &Objects) -> BTreeMap<Domain, Vec<Rule>> {
    let (name, mut rules) = (config_map(), BTreeMap::<Domain, Vec<Rule>>::new());
    let Some(tokens) = objects.get(Kind::ConfigMap, &name).and_then(|map| map["data"].as_object()) else {
        return rules;
    };
    let origin = Arc::new(Origin { kind: Kind::ConfigMap, name });
    for (token, value) in tokens {
        let Some((host, body)) = Value::as_str(value).and_then(|text| text.split_once(' ')) else { continue };
        let route = Route {
            origin: origin.clone(),
            filters: vec![Filter::Text(body.to_owned())].into(),
            backends: Vec::new(),
            timeouts: Timeouts::default(),
            retry: None,
            affinity: None,
            label: None,
        };
        let matches = Match { path: PathMatch::Exact(format!("{PATH}{token}")), ..Match::default() };
        let rule = Rule { matches, route: Arc::new(route), through: None };
        rules.entry(Domain(Host::Exact(host.to_owned()))).or_default().push(rule);
    }
    rules
}
