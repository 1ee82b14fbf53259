//! What the plan of an upgrade on the servers and its part on each machine share.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`release`] | the signed description of a release |
//! | [`protocol`] | the requests of servers, and the state that a machine reports |

pub mod protocol;
pub mod release;

/// A machine that runs Coracle and is not a server.
#[derive(Clone, Debug)]
pub struct Agent {
    /// Its name.
    pub name: String,
    /// It has a tunnel to this server.
    pub is_connected: bool,
    /// The API has its Node as Ready.
    pub is_ready: bool,
    /// The revision of its Lease, if there are other servers through which it can renew that.
    pub lease_revision: Option<u64>,
}
