//! The verbs get, list and watch.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`collection`] | collections as of one revision, read from the store as somebody takes the objects |
//! | [`list`] | the verb list |
//! | [`node_index`] | lists and watches of the pods of one node |
//! | [`pod_network`] | the view of all pods that nodes get for NetworkPolicies |
//! | [`read`] | get, and what all reads have in common |
//! | [`watch`] | watch |

pub mod collection;
#[cfg(test)]
mod collection_tests;
pub mod list;
pub mod node_index;
pub mod pod_network;
pub mod read;
pub mod watch;
