//! A relayed packet, and its checks. Pure.
//!
//! A datagram is a `virtio_net_hdr` and an IP packet. With that header, up to 64 KiB of a TCP stream travel as one packet without
//! a checksum, and the receiving kernel splits it if it has to. The header's offsets include an Ethernet header, which is not sent.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::netlink::route::ip;
use crate::overlay::paths::{Target, targets};

const _: () = assert!(cfg!(target_endian = "little"), "the kernel's byte order is that of the wire format");

pub const OFFLOAD_HEADER: usize = 10;
pub const ETHERNET_HEADER: usize = 14;
const NEEDS_CHECKSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCP_V4: u8 = 1;
const GSO_TCP_V6: u8 = 4;
/// Smaller segments would only multiply the work of the receiving kernel.
const SEGMENT_MIN: u16 = 32;

/// A datagram that is well formed.
#[derive(Debug)]
pub struct Datagram<'a> {
    pub offload: [u8; OFFLOAD_HEADER],
    pub packet: &'a [u8],
    pub source: IpAddr,
    pub destination: IpAddr,
}

impl<'a> Datagram<'a> {
    /// The bytes are untrusted.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (offload, packet) = bytes.split_first_chunk::<OFFLOAD_HEADER>()?;
        let (source, destination, gso_tcp) = match packet.first()? >> 4 {
            4 => (12..16, 16..20, GSO_TCP_V4),
            6 => (8..24, 24..40, GSO_TCP_V6),
            _ => return None,
        };
        let mut offload = *offload;
        let [flags, gso, _, _, size_low, size_high, start_low, start_high, _, _] = offload;
        let is_valid = if flags & NEEDS_CHECKSUM == 0 {
            gso == GSO_NONE
        } else {
            let has_tcp_segments = gso == gso_tcp && u16::from_le_bytes([size_low, size_high]) >= SEGMENT_MIN;
            // A checksum that is written into the IP header would change an address after it was checked.
            let start = usize::from(u16::from_le_bytes([start_low, start_high]));
            start >= ETHERNET_HEADER + destination.end && (gso == GSO_NONE || has_tcp_segments)
        };
        if !is_valid {
            return None;
        }
        offload[0] &= NEEDS_CHECKSUM;
        // `hdr_len` would let the sender choose the size of a contiguous allocation.
        offload[2..4].fill(0);
        Some(Self { offload, packet, source: ip(packet.get(source)?)?, destination: ip(packet.get(destination)?)? })
    }

    /// Whether it leads from the pod range of `sender` to that of this node. The relay is no way into the machine's other networks.
    pub fn is_allowed(&self, sender: &str, targets: &BTreeMap<IpNet, Target>) -> bool {
        let owner = targets::containing(targets, self.source);
        owner
            .is_some_and(|owner| owner.node == sender && owner.may_relay && owner.own_range.contains(&self.destination))
    }
}

/// The EtherType of packets with such an address.
pub fn ether_type(ip: IpAddr) -> u16 {
    if ip.is_ipv6() { libc::ETH_P_IPV6 as u16 } else { libc::ETH_P_IP as u16 }
}

#[cfg(test)]
mod tests {
    use coracle_common::overlay::OverlayBackend;

    use super::*;
    use crate::netlink::route::octets;
    use crate::overlay::plan::desired;
    use crate::overlay::plan::tests::{nodes, own};

    fn bytes(source: &str, destination: &str) -> Vec<u8> {
        let start = if source.contains(':') { vec![0x60; 8] } else { vec![0x45; 12] };
        [vec![0; OFFLOAD_HEADER], start, octets(source.parse().unwrap()), octets(destination.parse().unwrap())].concat()
    }

    #[test]
    fn a_node_sends_only_from_its_own_pods_and_only_to_ours() {
        let nodes = nodes(&[
            ("a", &["192.0.2.1"], &["10.42.0.0/24", "fd42::/64"]),
            ("b", &["192.0.2.2"], &["10.42.1.0/24", "fd42:0:0:1::/64"]),
            ("c", &["192.0.2.3"], &["10.42.2.0/24", "fd42:0:0:2::/64"]),
        ]);
        let mut own = own(OverlayBackend::Vxlan, &["192.0.2.1"]);
        own.policy.relay = coracle_apimachinery::defaults::RelayMode::EncryptionOnly;
        let packet = bytes("10.42.1.7", "10.42.0.7");
        assert!(!Datagram::parse(&packet).unwrap().is_allowed("b", &desired(&own, &nodes).targets));
        own.policy.relay = coracle_apimachinery::defaults::RelayMode::On;
        let targets = desired(&own, &nodes).targets;
        for (sender, source, destination, is_allowed) in [
            ("b", "10.42.1.7", "10.42.0.7", true),
            ("b", "fd42:0:0:1::7", "fd42::7", true),
            ("b", "10.42.2.7", "10.42.0.7", false),
            ("b", "fd42:0:0:2::7", "fd42::7", false),
            ("b", "10.42.0.8", "10.42.0.7", false),
            ("c", "10.42.3.7", "10.42.0.7", false),
            ("b", "10.42.1.7", "10.42.2.7", false),
            ("b", "10.42.1.7", "192.0.2.200", false),
            ("deleted", "10.42.1.7", "10.42.0.7", false),
        ] {
            let found = Datagram::parse(&bytes(source, destination)).unwrap().is_allowed(sender, &targets);
            assert_eq!(found, is_allowed, "{sender}: {source} to {destination}");
        }
    }

    #[test]
    fn short_packets_and_unexpected_offloads_are_refused() {
        let mut bytes = bytes("10.42.1.7", "10.42.0.7");
        assert!((0..bytes.len()).all(|length| Datagram::parse(&bytes[..length]).is_none()));
        for (flags, gso, start, is_valid) in [
            (NEEDS_CHECKSUM, GSO_TCP_V4, 34, true),
            (NEEDS_CHECKSUM, GSO_NONE, 34, true),
            (NEEDS_CHECKSUM, GSO_NONE, 33, false),
            (NEEDS_CHECKSUM, GSO_TCP_V6, 34, false),
            (0, GSO_TCP_V4, 34, false),
        ] {
            bytes[..7].copy_from_slice(&[flags, gso, 0, 0, 0, 5, start]);
            assert_eq!(Datagram::parse(&bytes).is_some(), is_valid, "{flags} {gso} {start}");
        }
        bytes[..7].copy_from_slice(&[NEEDS_CHECKSUM, GSO_TCP_V4, 0, 0, 1, 0, 34]);
        assert!(Datagram::parse(&bytes).is_none(), "segments of one byte");
    }
}
