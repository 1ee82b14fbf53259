//! The state of routing in the API, for the leader's loop and for the feed that servers send to nodes.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `watch` | one task for each watched collection or object |
//! | `source` | [`Source`]: the objects that routes are compiled from, kept current |
//! | [`service`] | from the leader to the nodes: which ports to serve |
//! | [`report`] | from the nodes to the leader: which ports are served |
#![forbid(unsafe_code)]

pub mod gateways;
pub mod report;
pub mod service;
mod source;
#[cfg(test)]
mod source_tests;
mod watch;

pub use source::{Batch, Source, blocking};
