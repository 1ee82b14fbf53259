//! The Gateway API: listeners, routes and policies become sites and rules, and each object gets its conditions.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `api` | the structs of the kinds |
//! | `condition` | faults, and the conditions that report them |
//! | `class` | GatewayClasses and the supported features |
//! | `spec` | the Gateways of our classes, as far as their own fields decide |
//! | `address` | the Services of Gateways that have their own address |
//! | `reference` | references across namespaces, and ReferenceGrants |
//! | `attachment` | which listeners and host names a route is attached to |
//! | `outline` | what each object claims and names |
//! | `links` | what Gateways, routes and policies learn from each other |
//! | `listeners` | opens the listeners, and reports on each Gateway |
//! | `policy` | BackendTLSPolicies |
//! | `matches`, `filters`, `rules` | the content of a route |
//! | `routes` | adds the routes to their listeners, and reports on each |
//! | `blocking` | the routes of Gateways that are beyond a limit |
//! | `status` | merges a wanted status with the stored one and the state of the nodes |

mod address;
mod api;
mod attachment;
mod blocking;
mod class;
mod condition;
mod filters;
pub(crate) mod links;
mod listeners;
mod matches;
pub(crate) mod outline;
mod policy;
mod reference;
mod routes;
mod rules;
mod spec;
mod status;
#[cfg(test)]
mod tests;

use serde_json::Value;

pub(crate) use address::PRIVATE_PORTS;
pub use address::{SERVICE_LABEL, SERVICE_NAMESPACE, wanted_services};
pub(crate) use api::Reference;
pub(crate) use class::add as add_class;
pub(crate) use filters::redact_headers;
pub(crate) use listeners::add as add_gateway;
pub(crate) use policy::add as add_policy;
pub(crate) use routes::add as add_route;
pub use status::{Serving, merge_status};

use crate::incremental::inputs::{Input, Token};
use crate::objects::Kind;
use crate::table::Origin;

const GROUP: &str = "gateway.networking.k8s.io";

/// The inputs under which a ReferenceGrant or a policy is found.
pub(crate) fn terms(Origin { kind, name }: &Origin, object: &Value) -> Vec<Token> {
    match kind {
        Kind::ReferenceGrant => reference::Grant::of(object)
            .from
            .into_iter()
            .map(|from| Input::Grants(&name.namespace, from.namespace).token())
            .collect(),
        Kind::BackendTlsPolicy => {
            policy::targets(name, object).map(|(service, _)| Input::Policies(&service).token()).collect()
        }
        _ => Vec::new(),
    }
}
