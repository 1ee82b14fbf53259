//! The verbs get, list and watch.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`collection`] | streams a collection from the store at one revision |
//! | [`list`] | the verb list |
//! | [`node_index`] | lists and watches of the pods of one node |
//! | `node_summary` | the watch of all Nodes without their heartbeats |
//! | `omission` | lists without the objects that the client knows |
//! | [`pod_network`] | the view of all pods that nodes get for NetworkPolicies |
//! | [`read`] | the verb get, and code common to all reads |
//! | [`watch`] | the verb watch |

pub mod collection;
#[cfg(test)]
mod collection_tests;
pub mod list;
pub mod node_index;
mod node_summary;
mod omission;
pub mod pod_network;
pub mod read;
pub mod watch;
