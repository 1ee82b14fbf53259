//! Backups of the cluster's state. Restoring one replaces the data directory of a stopped server, which is the job of
//! `coracle-server`.
//!
//! # Layout
//!
//! | module | what it holds |
//! | --- | --- |
//! | `server` | [`Server`]: what backups need of a running server |
//! | [`snapshots`] | snapshots of the store as files, their schedule and their retention |
//! | [`offsite`] | their copies in S3: sealing, uploading, and fetching one for a restore |
#![forbid(unsafe_code)]

pub mod offsite;
mod server;
pub mod snapshots;

pub use self::server::Server;
