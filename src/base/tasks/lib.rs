//! Supervises long-lived tasks and threads: a [`Task`] that fails is restarted, a [`Critical`] one ends the process.
//!
//! The supervisor does not spawn. The caller gets a future, and keeps its own way to await or abort it.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `registry` | the table of all tasks |
//! | `supervisor` | catches panics and restarts with back-off |
//! | `spawning` | starts tasks with little machine code |
//! | [`budget`], [`cpu_clock`] | meters memory and CPU time, and ends work that exceeds them |
//! | [`memory`] | which component holds how much memory |
//! | [`capacity`] | how much memory the process may use |
//! | [`fair`] | lanes and queues in which namespaces, users or nodes take turns |
//! | [`workers`] | moves long computations off the async workers |
//! | [`disk`] | moves slow syncs off the async workers |
//! | [`watchdog`] | names what blocks an async worker |
//! | [`failures`] | what has failed in this process, for findings and metrics |
//! | [`injection`] | panics and lifted limits on request, in builds with debug assertions only |
#![forbid(unsafe_code)]

pub mod budget;
pub mod capacity;
pub mod cpu_clock;
pub mod disk;
pub mod failures;
pub mod fair;
pub mod injection;
pub mod memory;
mod registry;
mod spawning;
mod supervisor;
#[cfg(test)]
mod tests;
pub mod watchdog;
pub mod workers;

pub use registry::{Critical, Task};
pub use spawning::{boxed, spawn, spawn_blocking};
pub use supervisor::Supervisor;
