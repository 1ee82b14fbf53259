//! The network of a cluster.
//!
//! ```text
//! node eth0 ── bridge ── switch namespace ── uplink ══ cdevID ── host ── LAN
//!                        masquerades the nodes                  masquerades the switch
//! ```
//!
//! The host sees only the two addresses of the uplink, which are chosen at each start. The addresses of nodes and pods may therefore
//! equal those of other clusters. An offline cluster has no uplink.
//!
//! # Layout
//!
//! | module | what it holds |
//! | --- | --- |
//! | `addresses` | ranges that collide with no route of the host |
//! | `switch` | the namespace with the bridge, and the links of the nodes |
//! | `uplink` | the link to the host, and its upkeep |
//! | `forwarding` | the links of the host that forward for clusters |
//! | `tables` | the nftables rules of the host and of the switch |

pub(crate) mod addresses;
mod forwarding;
pub(crate) mod switch;
mod tables;
pub(crate) mod uplink;

use coracle_network::netlink::route::Link;
use coracle_network::netlink::{NetlinkError, Socket};

/// The namespace of the calling thread.
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";
/// How the names of the uplinks begin on the host. The rules of a real node match `cv` and `co`.
const UPLINK_PREFIX: &str = "cdev";
const MTU: u32 = 1500;

fn route_socket() -> Result<Socket, NetlinkError> {
    Ok(Socket::route()?)
}

/// A link that was just created.
fn link(socket: &mut Socket, name: &str) -> Result<Link, NetlinkError> {
    socket.link(name)?.ok_or(NetlinkError::Answer("find a link of the cluster"))
}
