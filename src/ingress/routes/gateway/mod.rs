//! The Gateway API: listeners, routes and policies become sites and rules, and each object gets its conditions.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `condition` | faults, and the conditions that report them |
//! | `class` | GatewayClasses and the supported features |
//! | `spec` | the Gateways of our classes, as far as their own fields decide |
//! | `address` | the Services of Gateways that have their own address |
//! | `reference` | references across namespaces, and ReferenceGrants |
//! | `attachment` | which listeners and host names a route is attached to |
//! | `listeners` | opens the listeners, and reports on each Gateway |
//! | `policy` | BackendTLSPolicies |
//! | `matches`, `filters`, `rules` | the content of a route |
//! | `routes` | adds the routes to their listeners, and reports on each |
//! | `status` | merges a wanted status with the stored one and the state of the nodes |

mod address;
mod attachment;
mod class;
mod condition;
mod filters;
mod listeners;
mod matches;
mod policy;
mod reference;
mod routes;
mod rules;
mod spec;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_apimachinery::json::items;
use coracle_apimachinery::ordering::Gather;

pub use address::{SERVICE_LABEL, SERVICE_NAMESPACE, wanted_services};
pub use status::{Serving, merge_status};

use crate::builder::Builder;
use crate::ingress::Extensions;
use crate::objects::{Kind, Objects, created};
use crate::owners::{self, Claim};
use crate::table::Name;

const GROUP: &str = "gateway.networking.k8s.io";

/// Adds the Gateways of our classes with their routes.
pub(crate) fn add(builder: &mut Builder<'_>) {
    let objects = builder.objects;
    class::report(builder);
    let gateways = spec::gateways(objects);
    let mut frontends: Vec<_> = gateways.iter().map(|gateway| listeners::open(builder, gateway)).collect();
    let mut policies = policy::Policies::new(objects);
    let extensions = Extensions::new(objects);
    for route in attachment::routes(objects, &gateways) {
        routes::add(builder, &route, &mut frontends, &mut policies, &extensions);
    }
    for frontend in &frontends {
        frontend.report(builder);
    }
    policies.report(builder);
}

/// Whether a Gateway of our classes exists. Its listeners are open even without a route.
pub(crate) fn has_routes(objects: &Objects) -> bool {
    objects.all(Kind::Gateway).any(|(_, gateway)| class::of(objects, gateway).is_some())
}

/// Adds the certificates of our Gateways, the Services of their routes, and the CAs of those Services.
pub(crate) fn references(objects: &Objects, references: &mut BTreeSet<(Kind, Name)>) {
    let gateways = spec::gateways(objects);
    for gateway in &gateways {
        let of_listeners = gateway.listeners.iter().flat_map(spec::Listener::certificate_refs);
        let secrets = of_listeners.chain(gateway.client_certificate_ref());
        let permitted = secrets.filter_map(|secret| reference::secret(objects, gateway.name, secret).ok());
        references.extend(permitted.map(|name| (Kind::Secret, name)));
    }
    let with_address = gateways.iter().filter(|gateway| gateway.has_own_address);
    references.extend(with_address.map(|gateway| (Kind::Service, address::service_name(gateway))));
    let (extensions, mut served) = (Extensions::new(objects), BTreeSet::new());
    for route in attachment::routes(objects, &gateways) {
        for rule in items(&route.object["spec"]["rules"]) {
            let backends = || items(&rule["backendRefs"]);
            let filters = || std::iter::once(rule).chain(backends()).flat_map(|holder| items(&holder["filters"]));
            for extension in filters().map(|filter| &filter["extensionRef"]).filter(|it| Extensions::supports(it)) {
                extensions.references(&route.origin, extension, references);
            }
            let mirrors = filters().filter_map(|filter| filter["requestMirror"].get("backendRef"));
            for service in
                backends().chain(mirrors).filter_map(|to| reference::service(objects, &route.origin, to).ok())
            {
                served.extend(route.is_attached().then(|| service.clone()));
                references.insert((Kind::Service, service));
            }
        }
    }
    references.extend(policy::references(objects, &served));
}

/// The host names of listeners and attached routes. They belong to the Gateway's namespace, which decides who may attach.
pub(crate) fn claims(objects: &Objects) -> Vec<Claim> {
    let gateways = spec::gateways(objects);
    let mut claims = Vec::new();
    for gateway in gateways.iter().filter(|gateway| gateway.refusal.is_none()) {
        for listener in gateway.listeners.iter().filter(|listener| listener.refusal.is_none()) {
            let mut shared_with = owners::shared_with(gateway.object);
            shared_with.extend(listener.namespaces.list(objects));
            claims.push(Claim {
                host: listener.host.clone(),
                namespace: gateway.name.namespace.clone(),
                created: created(gateway.object).to_owned(),
                shared_with: shared_with.into(),
            });
        }
    }
    for route in attachment::routes(objects, &gateways) {
        for parent in &route.parents {
            let gateway = &gateways[parent.gateway];
            let mut shared_with = owners::shared_with(gateway.object);
            shared_with.push(route.origin.name.namespace.clone());
            let shared_with: Arc<[String]> = shared_with.into();
            let hosts: BTreeSet<_> = parent.attachments.iter().flatten().flat_map(|attached| &attached.hosts).gather();
            claims.extend(hosts.into_iter().map(|host| Claim {
                host: host.clone(),
                namespace: gateway.name.namespace.clone(),
                created: created(gateway.object).max(created(route.object)).to_owned(),
                shared_with: shared_with.clone(),
            }));
        }
    }
    claims
}
