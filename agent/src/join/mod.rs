//! Becoming a member of a cluster, and staying one.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`token`] | `K10<hash>::<user>:<secret>` and `K10<hash>::<id>.<secret>`, or a secret alone |
//! | [`protocol`] | what a joining machine and a server send each other |
//! | [`pinned`] | TLS to a server of which only the hash of its CA is known; nothing is sent before it matches |
//! | [`exchange`] | the key exchange that turns a secret alone into a full token |
//! | [`request`] | one JSON request over such a connection |
//! | [`credentials`] | key, certificate, CA and cluster settings below `DATA/agent` |
//! | [`admission`] | the agent's request to be let in, and what its refusals mean |
//! | [`generation`] | how far the node has followed a rotation of the cluster's keys |
//! | [`renewal`] | another certificate while the old one is good |
//! | `settings` | following changes of the cluster's settings |
//! | [`membership`] | a member from the first start to the last: admission, renewal, admission anew |
//!
//! What a node needs of its cluster is kept, so that an agent starts again without any server; the token is not.

pub mod admission;
pub mod credentials;
pub mod exchange;
pub mod generation;
pub mod membership;
pub mod pinned;
pub mod protocol;
pub mod renewal;
pub mod request;
mod settings;
pub mod token;

pub use admission::AdmissionError;
pub use generation::KeyGeneration;
pub use membership::{JoinOptions, Membership, MembershipError};
pub use protocol::ClusterSettings;
pub use token::{BadToken, CaHash, JoinToken, Login, Token};
