//! The protocol by which a machine joins a cluster.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`credentials`] | key, certificate, CA and cluster settings below `DATA/agent` |
//! | [`exchange`] | the key exchange that turns a secret alone into a full token |
//! | [`holder`] | how an agent confirms that no copy of its disk runs its node |
//! | [`pinned`] | TLS to a server of which only the hash of its CA is known; nothing is sent before it matches |
//! | [`protocol`] | what a joining machine and a server send each other |
//! | [`rejoin`] | how a member returns without a token, also after a rotation of the CAs |
//! | [`request`] | one JSON request over a pinned connection |
//! | [`token`] | `K10<hash>::<user>:<secret>` and `K10<hash>::<id>.<secret>`, or a secret alone |

pub mod credentials;
pub mod exchange;
pub mod holder;
pub mod pinned;
pub mod protocol;
pub mod rejoin;
pub mod request;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, clippy::new_without_default, reason = "for tests")]
pub mod testing;
pub mod token;

pub use protocol::ClusterSettings;
pub use token::{BadToken, CaHash, JoinToken, Login, Token};
