//! The packets between neighbours: echo requests with a message as their data, so that no port is needed.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, recvfrom, sendto, socket,
};

use super::session::{Message, Token};
use super::{Neighbour, probe_source};
use crate::netlink::route::octets;
use crate::overlay::plan::overlay_address;
use crate::overlay::probe::{checksum, set_option};

const MAGIC: &[u8; 7] = b"coracle";
/// The echo header, [`MAGIC`], the kind of message and two tokens.
const LENGTH: u8 = 32;
const HOP_LIMIT: u8 = 64;
/// Packets that are read in one turn, so that a flood cannot stop the timers.
const RECEIVED_MAX: usize = 1024;

/// The sockets of one family, bound to one link: nothing that came through VXLAN or from a pod is received.
#[derive(Debug)]
pub struct Wire {
    sender: OwnedFd,
    receiver: OwnedFd,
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
        Ok(Self { sender: open(SockProtocol::Raw)?, receiver: open(icmp)?, ipv6 })
    }

    /// With a header of our own, the address given to the kernel selects only the next hop (raw(7)).
    pub fn send(&self, to: &Neighbour, message: Message) -> io::Result<()> {
        let is_check = matches!(message, Message::Check(_));
        let source = probe_source(to.own_range).filter(|_| !is_check).unwrap_or(overlay_address(to.own_range));
        let packet = encode(source, overlay_address(to.range), message);
        let next_hop = SockaddrStorage::from(SocketAddr::new(to.machine, 0));
        sendto(self.sender.as_raw_fd(), &packet, &next_hop, MsgFlags::empty())?;
        Ok(())
    }

    /// The messages that have arrived, with their sources.
    pub fn receive(&self) -> Vec<(IpAddr, Message)> {
        let (mut buffer, mut found) = ([0; 128], Vec::new());
        for _ in 0..RECEIVED_MAX {
            let Ok((length, from)) = recvfrom::<SockaddrStorage>(self.receiver.as_raw_fd(), &mut buffer) else { break };
            let source = from.and_then(|from| match from.as_sockaddr_in() {
                Some(four) => Some(IpAddr::from(four.ip())),
                None => from.as_sockaddr_in6().map(|six| six.ip().into()),
            });
            found.extend(source.zip(buffer.get(..length).and_then(|packet| decode(self.ipv6, packet))));
        }
        found
    }
}

/// Waits until a packet arrives, at most for `timeout`.
pub fn wait<'a>(wires: impl Iterator<Item = &'a Wire>, timeout: Duration) {
    let mut sockets: Vec<_> = wires.map(|wire| PollFd::new(wire.receiver.as_fd(), PollFlags::POLLIN)).collect();
    let rounded_up = u16::try_from(timeout.as_millis() + 1).unwrap_or(u16::MAX);
    // An interruption is an early turn.
    let _ = poll(&mut sockets, PollTimeout::from(rounded_up));
}

/// The ICMP types of an echo request and its reply.
fn echo_types(ipv6: bool) -> (u8, u8) {
    if ipv6 { (128, 129) } else { (8, 0) }
}

/// A whole IP packet. The kernel fills in the length and checksum of an IPv4 header.
fn encode(source: IpAddr, destination: IpAddr, message: Message) -> Vec<u8> {
    let (kind, first, second): (u8, Token, Token) = match message {
        Message::Offer(token) => (1, token, 0),
        Message::Accept(own, offered) => (2, own, offered),
        Message::Commit(token) => (3, token, 0),
        Message::Withdraw => (4, 0, 0),
        Message::Check(token) => (5, token, 0),
    };
    let (ipv6, addresses) = (source.is_ipv6(), [octets(source), octets(destination)].concat());
    let echo = [echo_types(ipv6).0, 0, 0, 0, b'c', b'o', 0, 0];
    let mut icmp = [&echo[..], MAGIC, &[kind], &first.to_be_bytes(), &second.to_be_bytes()].concat();
    let (header, covered) = if ipv6 {
        let protocol = libc::IPPROTO_ICMPV6 as u8;
        let pseudo_header = [&addresses[..], &[0, 0, 0, LENGTH, 0, 0, 0, protocol]].concat();
        (vec![0x60, 0, 0, 0, 0, LENGTH, protocol, HOP_LIMIT], pseudo_header)
    } else {
        (vec![0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, libc::IPPROTO_ICMP as u8, 0, 0], Vec::new())
    };
    let sum = checksum(&[covered, icmp.clone()].concat());
    icmp[2..4].copy_from_slice(&sum.to_be_bytes());
    [header, addresses, icmp].concat()
}

/// IPv4 is received with its header, IPv6 without.
fn decode(ipv6: bool, packet: &[u8]) -> Option<Message> {
    let header = if ipv6 { 0 } else { usize::from(packet.first()? & 0x0f) * 4 };
    let (echo, data) = packet.get(header..)?.split_first_chunk::<8>()?;
    let (kind, tokens) = data.strip_prefix(MAGIC)?.split_first()?;
    let token = |at: usize| Some(Token::from_be_bytes(*tokens.get(at..)?.first_chunk()?));
    let (first, second, (request, reply)) = (token(0)?, token(8)?, echo_types(ipv6));
    match kind {
        5 => (echo[0] == reply).then_some(Message::Check(first)),
        _ if echo[0] != request => None,
        1 => Some(Message::Offer(first)),
        2 => Some(Message::Accept(first, second)),
        3 => Some(Message::Commit(first)),
        4 => Some(Message::Withdraw),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_requests_except_the_reply_to_a_check() {
        let encoded = |message| encode([10, 42, 0, 255].into(), [10, 42, 1, 1].into(), message);
        for message in [Message::Offer(1), Message::Accept(2, u64::MAX), Message::Commit(3), Message::Withdraw] {
            let mut packet = encoded(message);
            assert_eq!((packet.len(), checksum(&packet[20..])), (20 + usize::from(LENGTH), 0));
            assert_eq!(decode(false, &packet), Some(message));
            assert!((0..packet.len()).all(|length| decode(false, &packet[..length]).is_none()));
            packet[20] = 0;
            assert_eq!(decode(false, &packet), None);
        }
        let mut check = encoded(Message::Check(7));
        assert_eq!(decode(false, &check), None, "the neighbour's own check");
        check[20] = 0;
        assert_eq!(decode(false, &check), Some(Message::Check(7)));
    }
}
