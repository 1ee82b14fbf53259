//! Requests from the API server to nodes.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`deleted_pods`] | the logs of deleted pods |
//! | `fan_out` | one request to many nodes |
//! | `history` | a day of figures about workloads and nodes |
//! | [`image_copies`] | the nodes' copies of removed images |
//! | [`links`] | which nodes can be reached, and how |
//! | [`node_streams`] | limits on the streams to a node |
//! | [`usage`] | `metrics.k8s.io` |

pub mod deleted_pods;
mod fan_out;
pub(crate) mod history;
pub mod image_copies;
pub mod links;
pub mod node_streams;
pub mod usage;
