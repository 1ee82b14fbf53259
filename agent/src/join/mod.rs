//! Becoming a member of a cluster, and staying one.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`admission`] | the agent's request to be let in, and what its refusals mean |
//! | [`stall`] | warnings while a server keeps a joining agent or server waiting |
//! | [`renewal`] | another certificate while the old one is good |
//! | `rejoin` | another certificate when the servers refuse the old one |
//! | [`holder`] | keeps a copy of the disk from running the node a second time |
//! | `settings` | following changes of the cluster's settings |
//! | [`membership`] | a member from the first start to the last: admission, renewal, admission anew |
//!
//! What a node needs of its cluster is kept, so that an agent starts again without any server; the token is not.

pub mod admission;
pub mod holder;
pub mod membership;
pub(crate) mod rejoin;
pub mod renewal;
mod settings;
pub mod stall;

pub use admission::AdmissionError;
pub use membership::{JoinOptions, Membership, MembershipError};
