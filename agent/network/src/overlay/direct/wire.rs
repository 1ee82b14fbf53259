//! The packets between neighbours: UDP datagrams to a closed port, read from raw sockets so that no port is taken.
//!
//! Echo requests would prove too little: many firewalls on a segment pass ICMP and drop the rest.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use coracle_apimachinery::traffic;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, recvfrom, sendto, socket,
};

use super::session::{Message, Token};
use super::{Neighbour, probe_source};
use crate::announce::packet::attach;
use crate::netlink::route::octets;
use crate::overlay::plan::overlay_address;
use crate::overlay::probe::{CLOSED_PORT, checksum, set_option};

const MAGIC: &[u8; 7] = b"coracle";
/// The UDP header, [`MAGIC`], the kind of message and two tokens.
const LENGTH: u8 = 32;
const HOP_LIMIT: u8 = 64;
const UDP: u8 = libc::IPPROTO_UDP as u8;
/// Packets that are read in one turn, so that a flood cannot stop the timers.
const RECEIVED_MAX: usize = 1024;

/// The sockets of one family, bound to one link: nothing that came through VXLAN or from a pod is received.
#[derive(Debug)]
pub struct Wire {
    sender: OwnedFd,
    datagrams: OwnedFd,
    /// ICMP, by which a neighbour's kernel responds while its agent is down.
    errors: OwnedFd,
    ipv6: bool,
}

impl Wire {
    pub fn open(link: u32, ipv6: bool) -> io::Result<Self> {
        let (family, icmp) =
            if ipv6 { (AddressFamily::Inet6, SockProtocol::IcmpV6) } else { (AddressFamily::Inet, SockProtocol::Icmp) };
        let open = |protocol: SockProtocol| {
            let fd = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, protocol)?;
            set_option(&fd, libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, link.cast_signed()).map(|()| fd)
        };
        let (sender, datagrams, errors) = (open(SockProtocol::Raw)?, open(SockProtocol::Udp)?, open(icmp)?);
        attach(&datagrams, &filter(ipv6, 2, CLOSED_PORT.to_be_bytes()))?;
        attach(&errors, &filter(ipv6, 0, port_unreachable(ipv6)))?;
        Ok(Self { sender, datagrams, errors, ipv6 })
    }

    /// With a header of our own, the address given to the kernel selects only the next hop (raw(7)).
    pub fn send(&self, to: &Neighbour, message: Message) -> io::Result<()> {
        let is_check = matches!(message, Message::Check(_));
        let source = probe_source(to.own_range).filter(|_| !is_check).unwrap_or(overlay_address(to.own_range));
        // Each packet is a new connection, so that it meets the NAT and firewall rules of today.
        let source = SocketAddr::new(source, rand::random_range(49152..=u16::MAX));
        let packet = encode(source, overlay_address(to.range), message);
        let next_hop = SockaddrStorage::from(SocketAddr::new(to.machine, 0));
        sendto(self.sender.as_raw_fd(), &packet, &next_hop, MsgFlags::empty())?;
        count_exchange(to.machine);
        Ok(())
    }

    /// The messages that have arrived, with their sources.
    pub fn receive(&self) -> Vec<(IpAddr, Message)> {
        let mut found = self.read(&self.datagrams, decode);
        found.iter().for_each(|(source, _)| count_exchange(*source));
        found.extend(self.read(&self.errors, |icmp| decode_error(self.ipv6, icmp)));
        found
    }

    fn read(&self, socket: &OwnedFd, decode: impl Fn(&[u8]) -> Option<Message>) -> Vec<(IpAddr, Message)> {
        let (mut buffer, mut found) = ([0; 128], Vec::new());
        for _ in 0..RECEIVED_MAX {
            let Ok((length, from)) = recvfrom::<SockaddrStorage>(socket.as_raw_fd(), &mut buffer) else { break };
            let source = from.and_then(|from| match from.as_sockaddr_in() {
                Some(four) => Some(IpAddr::from(four.ip())),
                None => from.as_sockaddr_in6().map(|six| six.ip().into()),
            });
            // IPv4 is received with its header, IPv6 without.
            let packet = buffer.get(..length).and_then(|all| if self.ipv6 { Some(all) } else { payload(false, all) });
            found.extend(source.zip(packet.and_then(&decode)));
        }
        found
    }
}

/// Waits until a packet arrives, at most for `timeout`.
pub fn wait<'a>(wires: impl Iterator<Item = &'a Wire>, timeout: Duration) {
    let mut sockets: Vec<_> = wires
        .flat_map(|wire| [&wire.datagrams, &wire.errors])
        .map(|fd| PollFd::new(fd.as_fd(), PollFlags::POLLIN))
        .collect();
    let rounded_up = u16::try_from(timeout.as_millis() + 1).unwrap_or(u16::MAX);
    // An interruption is an early turn.
    let _ = poll(&mut sockets, PollTimeout::from(rounded_up));
}

/// Counts a datagram, and the ICMP error that quotes it behind a header of 8 bytes.
fn count_exchange(peer: IpAddr) {
    for payload in [LENGTH, 8, LENGTH] {
        traffic::PEERS.add_packet(peer, payload.into());
    }
}

/// ICMP type and code.
fn port_unreachable(ipv6: bool) -> [u8; 2] {
    if ipv6 { [1, 4] } else { [3, 3] }
}

/// Accepts only packets that have these bytes at `offset` behind the IP header: other traffic must not wake the thread.
fn filter(ipv6: bool, offset: u32, bytes: [u8; 2]) -> [(u16, u8, u8, u32); 5] {
    use libc::{BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET};
    let header_length = if ipv6 { BPF_IMM } else { BPF_B | BPF_MSH };
    [
        (BPF_LDX | header_length, 0, 0),
        (BPF_LD | BPF_H | BPF_IND, 0, offset),
        (BPF_JMP | BPF_JEQ, 1, u16::from_be_bytes(bytes).into()),
        (BPF_RET, 0, u32::MAX),
        (BPF_RET, 0, 0),
    ]
    .map(|(code, skip_if_false, constant)| (code as u16, 0, skip_if_false, constant))
}

/// A whole IP packet. The kernel fills in the length and checksum of an IPv4 header.
fn encode(source: SocketAddr, destination: IpAddr, message: Message) -> Vec<u8> {
    let (kind, first, second): (u8, Token, Token) = match message {
        Message::Offer(token) => (1, token, 0),
        Message::Accept(own, offered) => (2, own, offered),
        Message::Commit(token) => (3, token, 0),
        Message::Withdraw => (4, 0, 0),
        Message::Check(token) => (5, token, 0),
        Message::Confirm(token) => (6, token, 0),
    };
    let addresses = [octets(source.ip()), octets(destination)].concat();
    let header = [source.port(), CLOSED_PORT, LENGTH.into(), 0].map(u16::to_be_bytes).concat();
    let mut udp = [&header[..], MAGIC, &[kind], &first.to_be_bytes(), &second.to_be_bytes()].concat();
    // The pseudo-headers of both families have the same sum, and zero would mean that there is none (RFC 768).
    let sum = checksum(&[&addresses[..], &[0, UDP, 0, LENGTH], &udp].concat());
    udp[6..8].copy_from_slice(&if sum == 0 { u16::MAX } else { sum }.to_be_bytes());
    let header = if source.is_ipv6() {
        vec![0x60, 0, 0, 0, 0, LENGTH, UDP, HOP_LIMIT]
    } else {
        vec![0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, UDP, 0, 0]
    };
    [header, addresses, udp].concat()
}

/// What follows the IP header.
fn payload(ipv6: bool, packet: &[u8]) -> Option<&[u8]> {
    packet.get(if ipv6 { 40 } else { usize::from(packet.first()? & 0x0f) * 4 }..)
}

fn decode(udp: &[u8]) -> Option<Message> {
    let (kind, tokens) = udp.get(8..)?.strip_prefix(MAGIC)?.split_first()?;
    let token = |at: usize| Some(Token::from_be_bytes(*tokens.get(at..)?.first_chunk()?));
    let (first, second) = (token(0)?, token(8)?);
    match kind {
        1 => Some(Message::Offer(first)),
        2 => Some(Message::Accept(first, second)),
        3 => Some(Message::Commit(first)),
        4 => Some(Message::Withdraw),
        5 => Some(Message::Check(first)),
        6 => Some(Message::Confirm(first)),
        _ => None,
    }
}

/// An ICMP error quotes the packet that caused it.
fn decode_error(ipv6: bool, icmp: &[u8]) -> Option<Message> {
    let quoted = icmp.strip_prefix(&port_unreachable(ipv6))?.get(6..)?;
    match decode(payload(ipv6, quoted)?)? {
        Message::Check(token) => Some(Message::Confirm(token)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_message_is_decoded_and_only_the_error_for_a_check_is_a_response() {
        use Message::{Accept, Check, Commit, Confirm, Offer, Withdraw};
        for (source, destination) in [("10.42.0.255:50000", "10.42.1.1"), ("[fd42::ff]:50000", "fd42:1::1")] {
            let (source, destination): (SocketAddr, _) = (source.parse().unwrap(), destination.parse().unwrap());
            let ipv6 = source.is_ipv6();
            for message in [Offer(1), Accept(2, u64::MAX), Commit(3), Withdraw, Check(7), Confirm(8)] {
                let packet = encode(source, destination, message);
                let udp = payload(ipv6, &packet).unwrap();
                assert_eq!((udp.len(), decode(udp)), (LENGTH.into(), Some(message)));
                assert!((0..udp.len()).all(|length| decode(&udp[..length]).is_none()));
                let error = [&port_unreachable(ipv6)[..], &[0; 6], &packet].concat();
                assert_eq!(decode_error(ipv6, &error), (message == Check(7)).then_some(Confirm(7)));
                assert!((0..error.len()).all(|length| decode_error(ipv6, &error[..length]).is_none()));
            }
        }
    }
}
