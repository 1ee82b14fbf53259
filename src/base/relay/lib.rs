//! Carries datagrams between nodes that cannot reach each other, through a server that both can reach.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`transport`] | the datagrams as the overlay uses them |
//! | `client` | a node's connections to servers, and its route to each peer |
//! | `search` | which servers are asked for a peer, and when |
//! | `queue` | the datagrams that wait for one connection, and which of them are dropped |
//! | `window` | how many bytes a connection may have in flight |
//! | `connection` | either end of a connection: batches, pings, and the detection of silence |
//! | [`wire`] | the frames |
//! | `hub` | the server's part: admits nodes, and forwards between their connections |
//! | [`metrics`] | what both parts count |
//!
//! # Tasks
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | [`Client::run`] | the timers of searches | with the agent | with the agent |
//! | one for each end of a connection | its stream | on demand | when it is idle, silent or no longer admitted |
#![forbid(unsafe_code)]

mod client;
mod connection;
mod hub;
pub mod metrics;
mod queue;
mod search;
#[cfg(test)]
mod tests;
pub mod transport;
mod window;
pub mod wire;

pub use client::{Client, Connector};
pub use hub::{Admission, Hub, Nodes};
