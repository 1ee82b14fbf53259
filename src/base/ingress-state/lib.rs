//! The state of routing in the API, for the leader's loop and for the feed that servers send to nodes.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `watch` | one task for each watched collection, and for each object that is being read |
//! | `queue` | bounds the bytes on their way from those tasks |
//! | `settings` | the switches and the HelmChartConfig of Traefik, as one object |
//! | `source` | [`Source`]: the objects that routes are compiled from, kept current |
//! | [`service`] | from the leader to the nodes: which ports to serve |
//! | [`gateways`], [`traefik`] | further Services that lead to the proxies |
//! | [`migration`] | the ports of routes on machines that still run k3s |
//! | [`monitors`] | the objects of the Prometheus operator that lead to them |
//! | [`report`] | from the nodes to the leader: which ports are served |
#![forbid(unsafe_code)]

pub mod gateways;
#[cfg(test)]
mod memory_tests;
pub mod migration;
pub mod monitors;
mod queue;
pub mod report;
pub mod service;
mod settings;
mod source;
#[cfg(test)]
mod source_tests;
pub mod traefik;
mod watch;

pub use settings::settings_of;
pub use source::{Batch, Source, blocking};
