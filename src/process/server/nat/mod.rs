//! Connections between servers of which only one can dial the other.
//!
//! A server that receives no direct Raft connection from a peer keeps an *offer* open to that peer. For each stream that the
//! peer needs, it requests a *callback* over the offer: a new TCP connection in the same direction. Inside it, the peer is the
//! client of the usual mutual TLS, so every check of a direct connection applies, and no stream waits behind another.
//!
//! Nothing here needs a leader. Each dial tries the direct path first, and a direct connection ends the offer.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`wire`] | the messages |
//! | [`offering`] | the side that dials: finds its peers, makes offers and calls back |
//! | [`offers`] | the side that accepts offers and requests callbacks |
//! | [`paths`] | what this server knows about its path to each peer |
//! | [`listing`] | what servers report about their peers, and when a joining one may get a vote |

pub(crate) mod listing;
pub(crate) mod offering;
pub(crate) mod offers;
pub(crate) mod paths;
mod wire;

use std::net::IpAddr;

use coracle_apimachinery::address::is_private;

/// Whether a machine with the address `own` has connected from another network, in which that address has another meaning.
pub(crate) fn is_translated(own: IpAddr, source: IpAddr) -> bool {
    own.is_ipv4() == source.is_ipv4() && is_private(own) && !is_private(source) && !source.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_interface_is_no_translation() {
        let check = |own: &str, source: &str| is_translated(own.parse().unwrap(), source.parse().unwrap());
        assert!(check("192.168.1.10", "198.51.100.2"));
        assert!(!check("192.168.1.10", "10.0.0.2"));
        assert!(!check("198.51.100.3", "198.51.100.2"));
    }
}
