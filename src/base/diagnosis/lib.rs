//! Finds what is wrong with the objects of any Kubernetes cluster. `coracle status`, the dashboard, metrics and alerts all show
//! the results of these rules. They send no request: the caller fills a [`Snapshot`] from the store or through the API.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `kind` | the kinds to list |
//! | `model`, `snapshot` | the fields that are kept of their objects; all objects |
//! | `allowance` | the memory that they may take |
//! | `cluster`, `reference` | indexes over a snapshot; names of objects, and commands about them |
//! | `image_index` | which nodes have an image |
//! | `rules` | the rules that find faults |
//! | `faults` | their results, grouped by cause |
//! | `report` | the findings of a cluster or namespace |
//! | `traffic` | the requests that a verdict rests on |
//! | `overview` | counts of what runs on each node and in each namespace |
//! | `node_harm` | which findings of a node concern the applications on it |
//! | `trace`, `url` | the chain from a route to its nodes; the route of a URL |
//! | [`status`] | the response of a server to `coracle status` |
#![forbid(unsafe_code)]

mod allowance;
mod cluster;
mod faults;
mod image_index;
mod kind;
mod model;
mod node_harm;
mod overview;
mod reference;
mod report;
mod rules;
mod snapshot;
pub mod status;
#[cfg(test)]
mod tests;
mod trace;
mod traffic;
mod url;

pub use kind::{Kind, KindInfo, Scope};
pub use overview::{NamespaceSummary, NodeSummary, Overview, Readiness};
pub use report::{Report, Unchecked};
pub use snapshot::{Log, Outcome, Probe, ROUTE_FINDINGS, Snapshot};
pub use trace::{Link, LinkState, Target, Trace, TraceError};
pub use traffic::{Totals, Traffic};
