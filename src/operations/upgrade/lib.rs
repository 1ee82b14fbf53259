//! `coracle upgrade` on the servers: a plan in the store, which whoever leads carries out one machine at a time. What a machine does
//! is in `src/process/node/upgrade`.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`commands`] | the endpoints of the command: check, copy, begin, rollback, finalize |
//! | [`preflight`] | whether an upgrade or a rollback may begin (pure) |
//! | [`plan`] | the record |
//! | [`step`] | the next step of a plan (pure) |
//! | [`leader`] | the loop that takes it, and that raises the cluster version |
//! | [`cluster_version`] | the formats that all servers understand |
//! | [`migration`] | the rise of a cluster that is older than this binary serves |
//! | [`machines`] | requests to servers and agents, and the copying of binaries |
//! | [`host`] | what the server provides: requests to its peers, and a snapshot |
//! | [`view`] | what commands show |
//! | [`metrics`] | what monitoring shows |
#![forbid(unsafe_code)]

pub mod cluster_version;
pub mod commands;
pub mod host;
pub mod leader;
pub mod machines;
pub mod metrics;
pub mod migration;
pub mod plan;
pub mod preflight;
pub mod step;
#[cfg(test)]
mod tests;
pub mod view;
