//! A node: joins the cluster, reaches its servers, and starts the kubelet, the runtime and the network.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`agent`] | `run`: puts the parts below together |
//! | [`join`] | becoming a member of a cluster, and staying one |
//! | [`machine_check`] | what containers need of the machine, found out by trying it |
//! | [`malloc`] | settings of glibc's allocator |
//! | [`quarantine`] | sets up the marks by which objects that end the process are set aside |
//! | [`servers`] | the servers of the cluster as an agent uses them |
//! | `startup` | a node whose machine keeps it from starting registers as NotReady with the cause, and retries until the cause is gone |

pub mod agent;
pub mod join;
pub mod machine_check;
pub mod malloc;
pub mod quarantine;
pub mod servers;
mod startup;

pub use agent::{Access, AgentError, run};
pub use coracle_shim::program::reset_umask;
