//! Frames that test the VXLAN links of two nodes in both directions.
//!
//! They are no IP packets, so neither the routes to the relay nor a firewall's rules for ICMP apply to them. They are addressed to
//! the node's hardware address, so another machine with the same IP address does not respond. A frame holds its kind, a stamp and the
//! overlay address of its sender.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::Targets;
use crate::announce::packet::PacketSocket;
use crate::netlink::route::{Mac, ip, octets};
use crate::overlay::paths::{Event, Paths, Target, targets};
use crate::overlay::plan::{Underlay, overlay_address};

/// The first EtherType for local use (IEEE 802).
const PROTOCOL: u16 = 0x88b5;
const RESPONSE: u8 = 0;
const REQUEST: u8 = 1;
const REQUEST_WHILE_RELAYED: u8 = 2;

/// The socket for those frames.
pub struct Probes {
    socket: PacketSocket,
    pub links: BTreeMap<Underlay, u32>,
    targets: Targets,
    paths: Paths,
}

impl Probes {
    pub fn open(links: BTreeMap<Underlay, u32>, targets: Targets, paths: Paths) -> io::Result<Self> {
        let indexes = Underlay::ALL.map(|underlay| links.get(&underlay).copied().unwrap_or_default());
        Ok(Self { socket: PacketSocket::open(PROTOCOL, &filter(indexes))?, links, targets, paths })
    }

    pub fn request(&self, target: &Target, stamp: u32, is_relayed: bool) {
        self.send_probe(target, if is_relayed { REQUEST_WHILE_RELAYED } else { REQUEST }, stamp);
    }

    /// Sends a frame through the VXLAN link that leads to the target.
    pub fn send(&self, target: &Target, protocol: u16, payload: &[u8]) {
        if let Some((underlay, mac)) = target.hop
            && let Some(link) = self.links.get(&underlay)
        {
            self.send_through(target, (*link, mac), protocol, payload);
        }
    }

    /// Sends a frame through a link to a hardware address.
    pub fn send_through(&self, target: &Target, (link, mac): (u32, Mac), protocol: u16, payload: &[u8]) {
        if let Err(error) = self.socket.send_as(protocol, link, mac, payload) {
            tracing::debug!(node = target.node, %error, "failed to send a probe");
        }
    }

    /// Responds to requests and reports all frames, until the socket fails.
    pub async fn serve(self: Arc<Self>) {
        let mut buffer = [0; 32];
        while let Ok((length, _)) = self.socket.receive(&mut buffer).await {
            self.take(&buffer[..length]);
            tokio::task::yield_now().await;
        }
    }

    fn send_probe(&self, target: &Target, kind: u8, stamp: u32) {
        let sender = octets(overlay_address(target.own_range));
        self.send(target, PROTOCOL, &[&[kind][..], &stamp.to_be_bytes(), &sender].concat());
    }

    fn take(&self, frame: &[u8]) {
        let Some((&[kind, a, b, c, d], sender)) = frame.split_first_chunk::<5>() else { return };
        let stamp = u32::from_be_bytes([a, b, c, d]);
        let all = self.targets.read();
        let Some(target) = ip(sender).and_then(|sender| targets::containing(&all, sender)) else { return };
        match kind {
            // Anybody can send a frame, so it must not speak for an encrypted path.
            _ if !target.protection.is_clear() => {}
            RESPONSE => self.paths.responded(target.range, stamp),
            REQUEST | REQUEST_WHILE_RELAYED => {
                self.send_probe(target, RESPONSE, stamp);
                self.paths.push(Event::Probed { range: target.range, is_relayed: kind == REQUEST_WHILE_RELAYED });
            }
            _ => {}
        }
    }
}

/// Accepts only the frames of these links, and so none of a pod.
fn filter([first, second]: [u32; 2]) -> [(u16, u8, u8, u32); 5] {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, SKF_AD_IFINDEX, SKF_AD_OFF};
    [
        (BPF_LD | BPF_W | BPF_ABS, 0, (SKF_AD_OFF + SKF_AD_IFINDEX).cast_unsigned()),
        (BPF_JMP | BPF_JEQ, 2, first),
        (BPF_JMP | BPF_JEQ, 1, second),
        (BPF_RET, 0, 0),
        (BPF_RET, 0, u32::MAX),
    ]
    .map(|(code, skip_if_true, constant)| (code as u16, skip_if_true, 0, constant))
}
