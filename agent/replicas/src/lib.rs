//! A node's copies of replicated volumes. It reports their state and follows the orders of [`coracle_volume_types::replicated`].
//!
//! The kernel does the I/O, and all that the node must remember lies in `/run`, so a restart of the agent interrupts nothing.
//! Any call to a volume's file system can block for as long as the volume is frozen. Such calls never hold the lock of their copy,
//! because thawing and giving up need it.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `prerequisites` | whether the machine can hold copies |
//! | `service` | [`Replicas`]: reports, the overview, and the dispatch of orders |
//! | `slot` | what the agent remembers of one copy: its ticket, and its work in the background |
//! | `actions` | each order |
//! | `rules` | in which states an order is refused (pure) |
//! | `teardown` | giving up a copy, and taking all down |
//! | `helper` | the program that the kernel runs, which bounds every freeze |
//! | `machine` | the sessions and the locks in `/run` |
//! | `backing` | the files of a copy, and their loop devices |
//! | `file_system` | ext4 on a primary, and its mounts |
//! | `engine`, `drbd` | the kernel's replication, and DRBD 8.4 as that |
//! | `program` | runs other programs |
//! | `error` | [`Error`] |
//!
//! # Threads
//! | thread | what it owns | when it ends |
//! | --- | --- | --- |
//! | `replica-work` | one slow step of one copy, such as a mount or a transfer | with that step, or when the copy is given up |
#![forbid(unsafe_code)]

mod actions;
mod backing;
mod drbd;
mod engine;
mod error;
mod file_system;
mod helper;
mod machine;
mod prerequisites;
mod program;
mod rules;
mod service;
mod slot;
mod teardown;
#[cfg(test)]
mod tests;

pub use error::Error;
pub use helper::main_if_requested;
pub use prerequisites::{is_kernel_before, prerequisites};
pub use service::Replicas;
pub use teardown::{take_down_all, uninstall};
