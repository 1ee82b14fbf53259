//! Secrets that a node may not hold. It gets their public part instead, so that it compiles the same table as the nodes that hold
//! them, and sees in that table which connections and requests it cannot serve itself.
//!
//! A route, a Middleware or a ConfigMap whose values may be credentials counts as a Secret, under its [`secret_name`].

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::pem;
use serde_json::{Map, Value, json};

use crate::filter::{Filter, Filters};
use crate::ingress::{annotations, credentials};
use crate::objects::Kind;
use crate::resolve::{parse_certificates, secret_data};
use crate::table::{Backend, Certificate, Name};
use crate::{gateway, references, self_signed, tls};

/// The member that marks a public part. The feed passes on no such member of a stored object.
const MARK: &str = "withheld";
/// Neither PEM nor a password, so a proxy that does not know [`MARK`] closes the route.
const SUBSTITUTE: &str = "/3dpdGhoZWxk";
/// The same for the value of a header, which cannot have a control character.
pub(crate) const SUBSTITUTE_TEXT: &str = "\0withheld";
/// The kinds besides Secret that can have a public part.
const KINDS: [Kind; 6] =
    [Kind::Ingress, Kind::HttpRoute, Kind::GrpcRoute, Kind::Middleware, Kind::LegacyMiddleware, Kind::ConfigMap];
/// Request headers that describe the connection or the format. The value of any other one may be a credential.
const PUBLIC_HEADERS: &str = "accept accept-encoding accept-language cache-control connection front-end-https host origin \
    upgrade x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-prefix x-forwarded-proto x-forwarded-protocol \
    x-forwarded-scheme x-forwarded-server x-forwarded-ssl x-frame-options x-real-ip x-robots-tag x-scheme x-script-name \
    x-url-scheme";

/// The certificates of a Secret without anything else. They are encoded anew, because a PEM file can also contain a key.
pub fn public_part(secret: &Value) -> Value {
    let mut data = Map::new();
    for key in secret["data"].as_object().into_iter().flat_map(Map::keys) {
        let Some(value) = secret_data(secret, key) else { continue };
        if let Some(certificates) = parse_certificates(&value) {
            let pem = certificates.iter().map(|der| pem::encode(pem::CERTIFICATE, der));
            data.insert(key.clone(), BASE64_STANDARD.encode(pem.collect::<String>()).into());
        } else if is_significant(key) {
            data.insert(key.clone(), if value.is_empty() { "" } else { SUBSTITUTE }.into());
        }
    }
    json!({"metadata": secret["metadata"], "type": secret["type"], "data": data, MARK: true})
}

/// Removes from an object what no proxy reads and what may hold a credential.
pub fn drop_unread(kind: Kind, object: &mut Value) {
    // Routes read other annotations of these two. Every node can read Services anyway.
    if !matches!(kind, Kind::Service | Kind::IngressClass)
        && let Some(all) = object.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut)
    {
        annotations::drop_unread(all);
    }
    match (kind.current(), object.get_mut("spec")) {
        (Kind::Middleware, Some(spec)) => {
            credentials::drop_unknown_types(spec);
            credentials::drop_health_checks(spec);
        }
        (Kind::IngressRoute | Kind::TraefikService, Some(spec)) => credentials::drop_health_checks(spec),
        _ => {}
    }
}

/// What stands for an object after [`drop_unread`], or `None` if all of it is public.
pub fn public_object(kind: Kind, name: &Name, mut object: Value) -> Option<Value> {
    let is_record = || references::records().iter().any(|record| record.kind == kind && record.name == *name);
    let is_changed = match kind.current() {
        Kind::Secret => return Some(public_part(&object)),
        Kind::Ingress => credentials::redact_annotations(object.pointer_mut("/metadata/annotations")?),
        Kind::HttpRoute | Kind::GrpcRoute => gateway::redact_headers(object.get_mut("spec")?),
        Kind::Middleware => credentials::redact_middleware(object.get_mut("spec")?),
        Kind::ConfigMap if !is_record() => credentials::redact_entries(object.get_mut("data")?),
        _ => false,
    };
    object[MARK] = true.into();
    is_changed.then_some(object)
}

/// Whether the value of a request header may be a credential.
pub(crate) fn is_secret_header(name: &str, value: &str) -> bool {
    !value.is_empty() && !PUBLIC_HEADERS.split(' ').any(|known| known.eq_ignore_ascii_case(name))
}

/// The filter for a route that uses a credential in this object.
pub(crate) fn mark(kind: Kind, name: &Name, is_withheld: bool) -> Filter {
    Filter::SecretHeaders { secret: Box::new(with_suffix(kind, name)), is_withheld }
}

/// The name under which an object has holders, if its kind can be withheld. No stored name has a colon.
pub fn secret_name(kind: Kind, name: &Name) -> Option<Name> {
    match kind {
        Kind::Secret => Some(name.clone()),
        _ if KINDS.contains(&kind) => Some(with_suffix(kind, name)),
        _ => None,
    }
}

/// The inverse of [`secret_name`].
pub fn object_of(secret: &Name) -> (Kind, Name) {
    let of_kind = |kind| Some((kind, Name::new(&secret.namespace, secret.name.strip_suffix(&suffix(kind))?)));
    KINDS.into_iter().find_map(of_kind).unwrap_or_else(|| (Kind::Secret, secret.clone()))
}

fn with_suffix(kind: Kind, name: &Name) -> Name {
    Name::new(&name.namespace, &format!("{}{}", name.name, suffix(kind)))
}

fn suffix(kind: Kind) -> String {
    let (group, _, plural) = kind.names();
    format!(":{plural}.{group}")
}

/// Whether the presence of a key changes a route. The names of other keys can be those of users.
fn is_significant(key: &str) -> bool {
    [tls::CURRENT, tls::PREVIOUS].as_flattened().contains(&key)
        || matches!(key, "ca.crt" | "ca.crl" | "tls.ca" | self_signed::KEY)
}

pub(crate) fn is_public_part(secret: &Value) -> bool {
    secret[MARK] == true
}

impl Certificate {
    /// Whether this node lacks its key.
    pub fn is_withheld(&self) -> bool {
        self.key.is_empty()
    }
}

/// The Secrets with the passwords, request headers and client certificates of a route or a stream.
#[derive(Debug, Default, PartialEq)]
pub struct Credentials {
    pub all: BTreeSet<Name>,
    /// Those that this node lacks.
    pub withheld: BTreeSet<Name>,
}

impl Credentials {
    /// Those that these filters and backends use.
    pub fn of(filters: &Filters, backends: &[Backend]) -> Self {
        let mut found = Self::default();
        found.add_filters(filters);
        backends.iter().filter(|backend| backend.weight > 0).for_each(|backend| found.add_backend(backend));
        found
    }

    fn add_filters(&mut self, filters: &Filters) {
        for filter in filters.iter() {
            match filter {
                Filter::BasicAuth(auth) => self.add(&auth.secret, auth.users.is_empty()),
                Filter::SecretHeaders { secret, is_withheld } => self.add(secret, *is_withheld),
                Filter::ExternalAuth(auth) => self.add_backend(&auth.backend),
                Filter::ErrorPages(pages) => self.add_backend(&pages.backend),
                Filter::Fallback { backend, .. } | Filter::Mirror { backend, .. } => self.add_backend(backend),
                _ => {}
            }
        }
    }

    fn add_backend(&mut self, backend: &Backend) {
        if let Some(certificate) = backend.tls.as_ref().and_then(|tls| tls.client_certificate.as_ref()) {
            self.add(&certificate.secret, certificate.is_withheld());
        }
        self.add_filters(&backend.filters);
    }

    fn add(&mut self, secret: &Name, is_withheld: bool) {
        self.all.insert(secret.clone());
        if is_withheld {
            self.withheld.insert(secret.clone());
        }
    }
}
