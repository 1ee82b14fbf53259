//! Datagrams from and to WireGuard's own port, through a raw socket.
//!
//! A NAT maps each source port separately, so only a probe from this port shows whether WireGuard's datagrams would pass. The
//! kernel gives a raw socket copies of what the host's firewall has accepted, and WireGuard ignores the originals.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use coracle_common::overlay::WIREGUARD_PORT;
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage,
    recvmsg, sendmsg, socket,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::wire::{MAGIC, Probe};
use crate::overlay::probe::set_option;

/// The TTL of a datagram that is meant to arrive.
pub const FULL_TTL: u8 = 64;
const UDP_HEADER: usize = 8;
const UDP_CHECKSUM_OFFSET: i32 = 6;

/// The two ends of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    pub remote: SocketAddr,
    /// A NAT accepts a response only from the address that the request went to. With `None`, the routes decide.
    pub local: Option<IpAddr>,
}

impl From<SocketAddr> for Flow {
    fn from(remote: SocketAddr) -> Self {
        Self { remote, local: None }
    }
}

/// The socket of one family. The kernel runs its filter on every UDP packet, so it is open only while it is needed.
#[derive(Debug)]
pub struct Port {
    fd: AsyncFd<OwnedFd>,
    is_ipv6: bool,
}

impl Port {
    pub fn open(is_ipv6: bool) -> io::Result<Self> {
        let family = if is_ipv6 { AddressFamily::Inet6 } else { AddressFamily::Inet };
        let fd = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, SockProtocol::Udp)?;
        let only_probes = [
            // The index register gets the length of the IP header, which only IPv4 delivers.
            if is_ipv6 { (0x01, 0, 0, 0) } else { (0xb1, 0, 0, 0) },
            // The destination port and the start of the payload must match.
            (0x48, 0, 0, 2),
            (0x15, 0, 3, u32::from(WIREGUARD_PORT)),
            (0x48, 0, 0, UDP_HEADER as u32),
            (0x15, 0, 1, u32::from(MAGIC)),
            (0x06, 0, 0, u32::MAX),
            (0x06, 0, 0, 0),
        ];
        crate::announce::packet::attach(&fd, &only_probes)?;
        if is_ipv6 {
            // The checksum is optional only in IPv4.
            set_option(&fd, libc::IPPROTO_IPV6, libc::IPV6_CHECKSUM, UDP_CHECKSUM_OFFSET)?;
            set_option(&fd, libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO, 1)?;
        } else {
            set_option(&fd, libc::IPPROTO_IP, libc::IP_PKTINFO, 1)?;
        }
        // SAFETY: the descriptor is open and stays the same one as long as it is owned here.
        let fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE)? };
        Ok(Self { fd, is_ipv6 })
    }

    /// The socket in `slot`, which is opened if it is missing or does not suit the flow.
    pub fn in_slot(slot: &mut Option<Self>, flow: Flow) -> io::Result<&Self> {
        let is_ipv6 = flow.remote.is_ipv6();
        let port = match slot.take() {
            Some(port) if port.is_ipv6 == is_ipv6 => port,
            _ => Self::open(is_ipv6)?,
        };
        Ok(slot.insert(port))
    }

    /// Sends a datagram without blocking.
    pub fn send(&self, flow: Flow, ttl: u8, payload: &[u8]) -> io::Result<()> {
        let length = u16::try_from(UDP_HEADER + payload.len()).map_err(io::Error::other)?;
        let header = [WIREGUARD_PORT, flow.remote.port(), length, 0].map(u16::to_be_bytes);
        let parts = [IoSlice::new(header.as_flattened()), IoSlice::new(payload)];
        let any = libc::in_addr { s_addr: 0 };
        let mut source_v4 = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: any, ipi_addr: any };
        let mut source_v6 = libc::in6_pktinfo { ipi6_ifindex: 0, ipi6_addr: libc::in6_addr { s6_addr: [0; 16] } };
        match flow.local {
            Some(IpAddr::V4(ip)) => source_v4.ipi_spec_dst.s_addr = u32::from_ne_bytes(ip.octets()),
            Some(IpAddr::V6(ip)) => source_v6.ipi6_addr.s6_addr = ip.octets(),
            None => {}
        }
        let ttl = i32::from(ttl);
        let options = if self.is_ipv6 {
            [ControlMessage::Ipv6PacketInfo(&source_v6), ControlMessage::Ipv6HopLimit(&ttl)]
        } else {
            [ControlMessage::Ipv4PacketInfo(&source_v4), ControlMessage::Ipv4Ttl(&ttl)]
        };
        let destination = SockaddrStorage::from(SocketAddr::new(flow.remote.ip(), 0));
        sendmsg(self.fd.as_raw_fd(), &parts, &options, MsgFlags::empty(), Some(&destination))?;
        Ok(())
    }

    /// Waits for a datagram, and returns `None` if it is no probe.
    pub async fn receive(&self) -> Option<(Flow, Probe)> {
        self.fd.async_io(Interest::READABLE, |_| self.read()).await.ok().flatten()
    }

    fn read(&self) -> io::Result<Option<(Flow, Probe)>> {
        let mut packet = [0; 128];
        let mut parts = [IoSliceMut::new(&mut packet)];
        let mut options = nix::cmsg_space!(libc::in6_pktinfo);
        let message =
            recvmsg::<SockaddrStorage>(self.fd.as_raw_fd(), &mut parts, Some(&mut options[..]), MsgFlags::empty())?;
        let local = message.cmsgs()?.find_map(|option| match option {
            ControlMessageOwned::Ipv4PacketInfo(info) => Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes())),
            ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
            _ => None,
        });
        let Some(source) = message.address.as_ref().and_then(ip_of) else { return Ok(None) };
        let length = message.bytes;
        let start = if self.is_ipv6 { 0 } else { usize::from(packet[0] & 0x0f) * 4 };
        let datagram = packet.get(start..length).unwrap_or_default();
        let Some((header, payload)) = datagram.split_first_chunk::<UDP_HEADER>() else { return Ok(None) };
        let remote = SocketAddr::new(source, u16::from_be_bytes([header[0], header[1]]));
        Ok(Probe::decode(payload).map(|probe| (Flow { remote, local }, probe)))
    }
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(address) => Some(address.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}
