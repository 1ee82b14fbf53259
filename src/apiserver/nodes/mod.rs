//! Requests from the API server to nodes.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`links`] | which nodes can be reached, and how |
//! | [`node_streams`] | limits on the streams to a node |
//! | [`usage`] | `metrics.k8s.io` |

pub mod links;
pub mod node_streams;
pub mod usage;
