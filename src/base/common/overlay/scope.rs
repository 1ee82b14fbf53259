//! Which pairs of nodes need encryption.

use std::net::IpAddr;

use coracle_apimachinery::address::is_private;
use coracle_apimachinery::defaults::POD_ENCRYPTION;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The pairs that need encryption.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// Those that are not on a private network.
    #[default]
    Public,
    /// Every pair.
    All,
    /// No pair.
    None,
}

/// A value of [`POD_ENCRYPTION`] that names no [`Scope`]. Only a server of the previous release accepts one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected public, all or none, but found {0:?}")]
pub struct UnknownScope(String);

impl Scope {
    /// Reads the Namespace `kube-system`.
    ///
    /// # Errors
    /// The annotation has another value.
    pub fn of(namespace: &Value) -> Result<Self, UnknownScope> {
        match namespace["metadata"]["annotations"][POD_ENCRYPTION].as_str() {
            None | Some("public") => Ok(Self::Public),
            Some("all") => Ok(Self::All),
            Some("none") => Ok(Self::None),
            Some(other) => Err(UnknownScope(other.chars().take(64).collect())),
        }
    }

    /// Whether the packets between two addresses need encryption.
    #[must_use]
    pub fn covers(self, a: IpAddr, b: IpAddr) -> bool {
        match self {
            Self::Public => !is_private_path(a, b),
            Self::All => true,
            Self::None => false,
        }
    }
}

/// Whether no provider routes this address on the Internet.
#[must_use]
pub fn is_local(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    is_private(ip) || ip.is_loopback() || is_link_local
}

/// With IPv6 a home network has global addresses too, and one /64 is one link. A public IPv4 subnet is shared with strangers.
fn is_private_path(a: IpAddr, b: IpAddr) -> bool {
    let is_one_link = matches!((a, b), (IpAddr::V6(a), IpAddr::V6(b)) if a.segments()[..4] == b.segments()[..4]);
    is_one_link || (is_local(a) && is_local(b))
}
