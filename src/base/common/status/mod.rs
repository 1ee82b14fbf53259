//! The parts of a server's status, which other commands show too. The whole response is in `src/base/diagnosis/status.rs`.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`certificates`] | the expiry of certificates |
//! | [`disk`] | the disk of the data directory |
//! | [`members`] | the servers and their health |
//! | [`rotation`] | who has followed a rotation of the keys |
//! | [`snapshots`] | snapshots, and their off-site copies |
//! | [`upgrade`] | how far an upgrade is |

pub mod certificates;
pub mod disk;
pub mod members;
pub mod rotation;
pub mod snapshots;
pub mod upgrade;
