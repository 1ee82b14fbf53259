//! Ingresses, with the annotations of ingress-nginx and Traefik.
//!
//! | module | content |
//! | --- | --- |
//! | [`class`] | which Ingresses are ours |
//! | `spec` | their paths and TLS entries, and the limits on them |
//! | `annotations` | reading values, and judging the annotations that nothing has read |
//! | `settings` | what the annotations of one Ingress amount to |
//! | `nginx`, `traefik` | the annotations of each |
//! | `middleware`, `steps`, `headers` | finding Traefik's Middlewares, and translating them |
//! | `extension` | Middlewares for the routes of the Gateway API |
//! | `access` | source ranges and authentication, for both |
//! | `backend` | Services and their annotations |
//! | `paths` | path types and regular expressions |
//! | `tls` | certificates |
//! | `rules` | puts it together |

mod access;
mod annotations;
mod backend;
pub(crate) mod class;
mod extension;
mod headers;
mod middleware;
mod nginx;
mod paths;
mod rules;
mod settings;
mod spec;
mod steps;
#[cfg(test)]
mod tests;
mod tls;
mod traefik;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::builder::Builder;
use crate::objects::{Kind, Objects, created};
use crate::owners::{self, Claim};
use crate::table::Name;

pub(crate) use extension::Extensions;
use middleware::Middlewares;
pub(crate) use paths::decode as decode_path;

/// The hosts of rules. A TLS entry claims nothing, because namespaces commonly hold copies of one certificate for many names.
pub(crate) fn claims(objects: &Objects) -> Vec<Claim> {
    let mut claims = Vec::new();
    for (name, object) in class::served_ingresses(objects) {
        let shared_with: Arc<[String]> = owners::shared_with(object).into();
        claims.extend(spec::rule_hosts(object).into_iter().map(|host| Claim {
            host,
            namespace: name.namespace.clone(),
            created: created(object).to_owned(),
            shared_with: shared_with.clone(),
        }));
    }
    claims
}

pub(crate) fn references(objects: &Objects, references: &mut BTreeSet<(Kind, Name)>) {
    for ingress in spec::read_all(objects, &Middlewares::index(objects)) {
        references.extend(ingress.references);
    }
}

pub(crate) fn add(builder: &mut Builder<'_>) {
    let middlewares = Middlewares::index(builder.objects);
    let ingresses = spec::read_all(builder.objects, &middlewares);
    let mut shared = rules::Shared::new(&ingresses);
    for ingress in &ingresses {
        rules::add(builder, &mut shared, &middlewares, ingress);
    }
}
