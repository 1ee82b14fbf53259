//! The steps of `coracle migrate`, which moves a k3s cluster to Coracle in place.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`worker`] | the service that executes the steps in order |
//! | [`check`] | passes the objects through validation, limits and the route compiler |
//! | [`source`] | the kinds and objects of a cluster, through its API |
//! | [`convert`] | what Coracle stores of them |
//! | [`datastore`] | copies k3s's datastore |
//! | [`freeze`] | makes k3s refuse writes |
//! | [`seed`] | builds Coracle's store |
//! | [`changes`] | what k3s will not have after a revert |
//! | [`storage`] | refuses a revert if k3s's objects may not match the data in volumes |
//! | [`runs`] | the completed runs of Jobs, which it must not repeat |
//! | [`keys`] | k3s's CAs, service account keys and join tokens |
//! | [`images`] | images from containerd's store |
//! | [`containers`] | stops k3s's containers, and hands over their history and emptyDirs |
//! | [`network`] | k3s's links and rules, and the addresses of its pods |
//! | [`switch`] | the journal, the services, and the coordination of machines |
//! | [`installation`] | k3s on this machine |
//! | [`paths`] | where Coracle's files go |
//! | [`report`] | what moves unchanged, what will differ and what blocks |

pub mod changes;
pub mod check;
pub mod containers;
pub mod convert;
pub mod datastore;
pub mod freeze;
pub mod images;
pub mod installation;
pub mod keys;
pub mod network;
pub mod paths;
pub mod report;
pub mod runs;
pub mod seed;
pub mod source;
pub mod storage;
pub mod switch;
pub mod worker;

#[cfg(test)]
mod objects_tests;
