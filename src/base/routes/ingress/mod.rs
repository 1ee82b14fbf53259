//! Ingresses, with the annotations of ingress-nginx and Traefik.
//!
//! | module | content |
//! | --- | --- |
//! | [`class`] | which Ingresses are ours |
//! | `spec` | their paths and TLS entries, and the limits on them |
//! | `entry` | entry points and their Middlewares |
//! | `annotations` | reading values, and judging the annotations that nothing has read |
//! | `settings` | what the annotations of one Ingress amount to |
//! | `nginx`, `traefik` | the annotations of each |
//! | `client_certificates`, `default_backend` | `auth-tls-*` and the error pages of ingress-nginx |
//! | `middleware`, `options`, `steps`, `headers`, `bodies` | finding, decoding and translating Traefik's Middlewares |
//! | `extension` | Middlewares for the routes of the Gateway API |
//! | `access` | source ranges and authentication, for both |
//! | `credentials` | which of their values only some nodes may hold |
//! | `backend`, `transport` | Services, their annotations and ServersTransports |
//! | `outpost` | the path that authentik serves on the hosts of other namespaces |
//! | `paths` | path types and regular expressions |
//! | `tls` | certificates |
//! | `rules` | puts it together |
//! | `routers` | IngressRoute and IngressRouteTCP |

mod access;
pub(crate) mod annotations;
mod backend;
mod bodies;
pub(crate) mod class;
mod client_certificates;
pub(crate) mod credentials;
mod default_backend;
mod entry;
mod extension;
mod headers;
pub(crate) mod middleware;
mod nginx;
mod options;
pub(crate) mod outpost;
mod paths;
pub(crate) mod routers;
mod rules;
mod settings;
mod spec;
mod steps;
#[cfg(test)]
mod tests;
mod tls;
mod traefik;
mod transport;

use std::sync::Arc;

use crate::builder::Builder;
use crate::challenges;
use crate::incremental::inputs::Input;
use crate::objects::{Objects, created};
use crate::outlines::Outline;
use crate::owners::Claim;
use crate::table::{Host, Origin};

pub(crate) use access::ranges;
pub(crate) use annotations::boolean;
pub(crate) use extension::Extensions;
pub(crate) use paths::{decode as decode_path, literal_start};
use spec::{Document, Ingress};

/// Claims the hosts of rules. A TLS entry claims nothing, because namespaces commonly hold copies of one certificate for many names.
pub(crate) fn outline(objects: &Objects, origin: &Origin) -> Option<Outline> {
    let document = Document::read(objects, origin).filter(|document| class::is_served(objects, document))?;
    let ingress = Ingress::new(origin, &document);
    let (namespace, references) = (ingress.namespace(), ingress.references(objects));
    let shared_with = outpost::shares(namespace, ingress.object, &references);
    let yields = outpost::has_only(ingress.paths.iter().map(|it| it.path));
    // The solver of cert-manager exists for a minute, and must not displace the routes for which it gets a certificate.
    let is_solver = !ingress.paths.is_empty() && ingress.paths.iter().all(|it| it.path.starts_with(challenges::PATH));
    let claim = |host: &Host| Claim {
        host: host.clone(),
        namespace: namespace.to_owned(),
        created: created(ingress.object).to_owned(),
        shared_with: shared_with.clone(),
        is_exclusive: !is_solver,
        yields,
    };
    // ingress-nginx applies TLS entries and regular expressions to the paths of all Ingresses on a host.
    let covers_rules = ingress.tls.iter().any(|entry| entry.hosts.is_empty());
    let tls_hosts =
        ingress.tls.iter().flat_map(|entry| &entry.hosts).chain(ingress.hosts.iter().filter(|_| covers_rules));
    let mut facts: Vec<_> = tls_hosts.map(|host| Input::TlsHost(namespace, host)).chain([Input::IsIngress]).collect();
    if ingress.class == "nginx" && nginx::uses_regex(&ingress) {
        facts.extend(ingress.hosts.iter().map(|host| Input::RegexHost(namespace, host)));
    }
    // An entry point that it names is kept from the IngressRouteTCPs of other namespaces.
    let mut entries = entry::of(objects, ingress.object, ingress.class);
    if entries.len() == objects.cluster().all_entry_points.len() && !traefik::names_entry_points(ingress.object) {
        entries.clear();
    }
    let ports = Vec::from_iter(entries.iter().filter(|it| !routers::is_common(it)).map(|it| Host::of_port(it.port)));
    Some(Outline {
        claims: ingress.hosts.iter().chain(&ports).map(claim).map(Arc::new).collect(),
        facts: facts.iter().map(|fact| fact.token()).collect(),
        references,
        excess: ingress.excess(),
        ..Outline::default()
    })
}

pub(crate) fn add(builder: &mut Builder<'_>) {
    if let Some(document) = Document::read(builder.objects, &builder.id.origin) {
        let ingress = Ingress::new(&builder.id.origin, &document);
        rules::add(builder, &ingress);
    }
}
