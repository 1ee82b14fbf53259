//! Backups of the cluster's state. Restoring one replaces the data directory of a stopped server, which is the job of
//! `coracle-server`.
//!
//! # Layout
//!
//! | module | what it holds |
//! | --- | --- |
//! | `server` | [`Server`]: what backups need of a running server |
//! | [`snapshots`] | snapshots of the store as files |
//! | `schedule` | the task that takes them |
//! | [`retention`] | which of them are deleted |
//! | [`metrics`] | their age |
//! | [`stopped`] | saving and pruning them while the server does not run |
//! | [`offsite`] | recovery points in a bucket or a folder: taking, pruning and opening them |
//! | [`proof`] | the record of their weekly check |
#![forbid(unsafe_code)]

pub mod metrics;
pub mod offsite;
pub mod proof;
pub mod retention;
mod schedule;
mod server;
pub mod snapshots;
pub mod stopped;

pub use self::server::{DRILL_KEY, Server};
