//! The scheduler: gives every pod without a node the best node that it fits on.
//!
//! # Layout
//! In the order of a pod's way:
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`pod_info`] | a pod as the scheduler sees it |
//! | [`limits`] | what one pod may cost |
//! | [`queue`] | pods that wait: to be tried, for a backoff, for a change |
//! | [`world`] | nodes and what is on them, assumed pods included |
//! | [`decide`] | where a pod goes, or why nowhere |
//! | [`filter`], [`interpod`], [`spread`], [`volumes`], [`csi`], [`devices`] | which nodes it fits on |
//! | [`score`] | which of them is best |
//! | [`preempt`] | who goes when none is |
//! | [`bind`] | the nomination, volumes and devices of its claims, then the binding |
//! | [`rehearsal`] | whether other nodes would take the pods of a dead one |
//! | [`metrics`] | what is counted of it |
//! | [`shell`] | the task that owns queue and world, follows informers and writes bindings |
//!
//! All but `shell` is pure. The shell runs as one task for a term of leadership, and on standby only observes; requests to the
//! API run beside it and report back, so that no pod waits for another's binding.
#![forbid(unsafe_code)]

pub mod bind;
pub mod csi;
pub mod decide;
pub mod devices;
pub mod filter;
pub mod interpod;
pub mod limits;
pub mod metrics;
pub mod pod_info;
pub mod preempt;
pub mod queue;
pub mod rehearsal;
pub mod score;
pub mod shell;
pub mod spread;
pub mod volumes;
pub mod world;

#[cfg(test)]
mod field_tests;
#[cfg(test)]
mod testing;

pub use shell::start;

/// Who the scheduler is to the API.
pub const USER: &str = "system:kube-scheduler";
