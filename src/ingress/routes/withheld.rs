//! Secrets that a node may not hold. It gets their public part instead, so that it compiles the same table as the nodes that hold
//! them, and sees in that table which connections and requests it cannot serve itself.
//!
//! A Middleware with request headers that may be credentials counts as a Secret, under its [`secret_name`].

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::collections::OrdSet;
use serde_json::{Map, Value, json};

use crate::filter::Filter;
use crate::ingress::middleware::{KINDS, SHARE_ANNOTATION, has_secret_header};
use crate::objects::{Kind, annotation};
use crate::resolve::{parse_certificates, secret_data};
use crate::table::{Backend, Certificate, Name};
use crate::{self_signed, tls};

/// The member that marks a public part. The feed passes on no such member of a stored Secret.
const MARK: &str = "withheld";
/// Neither PEM nor a password, so a proxy that does not know [`MARK`] closes the route.
const SUBSTITUTE: &str = "/3dpdGhoZWxk";

/// The certificates of a Secret without anything else. They are encoded anew, because a PEM file can also contain a key.
pub fn public_part(secret: &Value) -> Value {
    let mut data = Map::new();
    for key in secret["data"].as_object().into_iter().flat_map(Map::keys) {
        let Some(value) = secret_data(secret, key) else { continue };
        if let Some(certificates) = parse_certificates(&value) {
            let blocks = certificates.iter().map(|der| BASE64_STANDARD.encode(der));
            let pem = blocks.map(|text| format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n"));
            data.insert(key.clone(), BASE64_STANDARD.encode(pem.collect::<String>()).into());
        } else if is_significant(key) {
            data.insert(key.clone(), if value.is_empty() { "" } else { SUBSTITUTE }.into());
        }
    }
    json!({"metadata": secret["metadata"], "type": secret["type"], "data": data, MARK: true})
}

/// What stands for a Middleware with secret request headers, or `None` for any other one.
pub fn public_middleware(middleware: &Value) -> Option<Value> {
    has_secret_header(&middleware["spec"]).then(|| {
        let mut metadata = middleware["metadata"].clone();
        // Deployment tools copy the whole object into other annotations.
        let shared = annotation(middleware, SHARE_ANNOTATION);
        metadata["annotations"] = shared.map_or_else(|| json!({}), |list| json!({SHARE_ANNOTATION: list}));
        // A number is no header value, so a proxy that does not know the mark closes the route.
        json!({"metadata": metadata, "spec": {"headers": {"customRequestHeaders": {"x": 0}}}, MARK: true})
    })
}

/// The name under which an object has holders, if its kind can be withheld. No stored name has a colon.
pub fn secret_name(kind: Kind, name: &Name) -> Option<Name> {
    match kind {
        Kind::Secret => Some(name.clone()),
        _ if KINDS.contains(&kind) => Some(Name::new(&name.namespace, &format!("{}{}", name.name, suffix(kind)))),
        _ => None,
    }
}

/// The inverse of [`secret_name`].
pub fn object_of(secret: &Name) -> (Kind, Name) {
    let middleware = |kind| Some((kind, Name::new(&secret.namespace, secret.name.strip_suffix(&suffix(kind))?)));
    KINDS.into_iter().find_map(middleware).unwrap_or_else(|| (Kind::Secret, secret.clone()))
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
    pub all: OrdSet<Name>,
    /// Those that this node lacks.
    pub withheld: OrdSet<Name>,
}

impl Credentials {
    /// Those that these filters and backends use.
    pub fn of(filters: &[Filter], backends: &[Backend]) -> Self {
        let mut found = Self::default();
        found.add_filters(filters);
        backends.iter().filter(|backend| backend.weight > 0).for_each(|backend| found.add_backend(backend));
        found
    }

    fn add_filters(&mut self, filters: &[Filter]) {
        for filter in filters {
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
