//! What decides whether a machine runs k3s or Coracle.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`step`] | the steps and their order |
//! | [`journal`] | the durable state of this machine's migration, and the requests that change it |
//! | [`service`] | systemd's units, and the gate that lets at most one distribution start |
//! | [`scripts`] | k3s's uninstall and killall scripts |
//! | [`machines`] | coordination through Nodes, while an API runs |
//! | [`rendezvous`] | coordination while none does |
//! | [`applications`] | the pods that were Ready |
//! | [`memory`] | the memory of a distribution |
//! | [`leftovers`] | the files that `--finish` removes |
//! | [`files`] | durable file operations that can be repeated |

pub mod applications;
pub mod files;
pub mod journal;
pub mod leftovers;
pub mod machines;
pub mod memory;
pub mod rendezvous;
pub mod scripts;
pub mod service;
pub mod step;

#[cfg(test)]
pub(crate) mod tests;
