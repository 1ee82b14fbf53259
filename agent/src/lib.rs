//! A node: joins the cluster, reaches its servers, and starts the kubelet, the runtime and the network.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`agent`] | `run`: starts all parts of a node |
//! | `autonomy` | serves the pods while no server is available |
//! | [`cri`] | containerd or CRI-O as the node's runtime |
//! | [`join`] | joins a cluster and maintains the membership |
//! | [`machine_check`] | tests the host features that containers need |
//! | [`malloc`] | settings of glibc's allocator |
//! | [`ntp`] | whether the system clock is synchronized |
//! | [`quarantine`] | sets up the quarantine of objects that crash the process |
//! | [`replication`] | the routes and the shutdown of the copies of replicated volumes |
//! | [`servers`] | the agent's connections to the servers |
//! | `startup` | reports a failed start as NotReady, and retries |

pub mod agent;
mod autonomy;
pub mod cri;
pub mod join;
pub mod machine_check;
pub mod malloc;
pub mod ntp;
pub mod quarantine;
pub mod replication;
pub mod servers;
mod startup;

pub use agent::{Access, AgentError, run};
pub use coracle_shim::program::reset_umask;
