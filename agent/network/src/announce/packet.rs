//! Sockets for packets of one protocol on all links, as they are behind the frame's header (packet(7)).

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::super::netlink::route::Mac;

/// Everybody on the segment.
pub const BROADCAST: Mac = [0xff; 6];

/// A socket; it receives what is for this host, its groups and everybody.
#[derive(Debug)]
pub struct PacketSocket {
    fd: AsyncFd<OwnedFd>,
    protocol: u16,
}

impl PacketSocket {
    /// `protocol` as in the frame's header. `filter`: a program of classic BPF, as (code, jump if true, jump if false, value); an
    /// empty one lets everything through.
    ///
    /// # Errors
    /// The kernel refuses, for lack of CAP_NET_RAW for example.
    pub fn open(protocol: u16, filter: &[(u16, u8, u8, u32)]) -> io::Result<Self> {
        let kind = libc::SOCK_DGRAM | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
        // Without a protocol it receives nothing before the filter is there.
        // SAFETY: no memory is passed; the result is checked before it is used.
        let fd = unsafe { libc::socket(libc::AF_PACKET, kind, 0) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was made a moment ago and nobody else has it.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
        attach(&fd, filter)?;
        bind(&fd, protocol, 0)?;
        // SAFETY: the descriptor is open and stays the same one as long as it is owned here.
        let fd = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE)? };
        Ok(Self { fd, protocol })
    }

    /// Waits for a packet; its length, as far as the buffer holds it, and the link that it came by.
    ///
    /// # Errors
    /// What the kernel says of the socket, a link that went down for example.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, u32)> {
        loop {
            let mut ready = self.fd.readable().await?;
            match ready.try_io(|fd| receive(fd.get_ref(), buffer)) {
                Ok(Ok(Some(received))) => return Ok(received),
                // It was this host's own.
                Ok(Ok(None)) | Err(_) => {}
                Ok(Err(error)) => return Err(error),
            }
        }
    }

    /// Sends a packet on a link.
    ///
    /// # Errors
    /// The link is down or gone.
    pub fn send(&self, link: u32, to: Mac, packet: &[u8]) -> io::Result<()> {
        self.send_as(self.protocol, link, to, packet)
    }

    /// As [`Self::send`], for a packet of any protocol.
    pub(crate) fn send_as(&self, protocol: u16, link: u32, to: Mac, packet: &[u8]) -> io::Result<()> {
        let address = address(protocol, link, Some(to));
        // SAFETY: packet and address are live and their sizes are given.
        let sent = unsafe {
            libc::sendto(
                self.fd.get_ref().as_raw_fd(),
                packet.as_ptr().cast(),
                packet.len(),
                0,
                std::ptr::from_ref(&address).cast(),
                ADDRESS_LENGTH,
            )
        };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

const ADDRESS_LENGTH: libc::socklen_t = size_of::<libc::sockaddr_ll>() as libc::socklen_t;

/// Lets a packet socket receive one protocol from a link, or from all links if `link` is 0.
pub(crate) fn bind(fd: &OwnedFd, protocol: u16, link: u32) -> io::Result<()> {
    let address = address(protocol, link, None);
    // SAFETY: the address is live and its size is given.
    let bound = unsafe { libc::bind(fd.as_raw_fd(), std::ptr::from_ref(&address).cast(), ADDRESS_LENGTH) };
    if bound == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn address(protocol: u16, link: u32, mac: Option<Mac>) -> libc::sockaddr_ll {
    let mut bytes = [0; 8];
    bytes[..6].copy_from_slice(&mac.unwrap_or_default());
    libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: protocol.to_be(),
        sll_ifindex: link.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: mac.map_or(0, |mac| mac.len() as u8),
        sll_addr: bytes,
    }
}

fn receive(fd: &OwnedFd, buffer: &mut [u8]) -> io::Result<Option<(usize, u32)>> {
    let (mut from, mut length) = (address(0, 0, None), ADDRESS_LENGTH);
    // SAFETY: buffer and address are live and writable for the sizes that are given.
    let received = unsafe {
        libc::recvfrom(
            fd.as_raw_fd(),
            buffer.as_mut_ptr().cast(),
            buffer.len(),
            0,
            std::ptr::from_mut(&mut from).cast(),
            &raw mut length,
        )
    };
    let received = usize::try_from(received).map_err(|_| io::Error::last_os_error())?;
    let foreign = [libc::PACKET_HOST, libc::PACKET_BROADCAST, libc::PACKET_MULTICAST].contains(&from.sll_pkttype);
    Ok(foreign.then_some((received, from.sll_ifindex.cast_unsigned())))
}

/// Gives a socket a classic BPF program, as (code, jump if true, jump if false, constant).
pub(crate) fn attach(fd: &OwnedFd, filter: &[(u16, u8, u8, u32)]) -> io::Result<()> {
    if filter.is_empty() {
        return Ok(());
    }
    let mut instructions: Vec<libc::sock_filter> =
        filter.iter().map(|(code, jt, jf, k)| libc::sock_filter { code: *code, jt: *jt, jf: *jf, k: *k }).collect();
    let program = libc::sock_fprog { len: instructions.len() as u16, filter: instructions.as_mut_ptr() };
    // SAFETY: the program's instructions outlive the call, which copies them; the size of the structure is given.
    let result = unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            std::ptr::from_ref(&program).cast(),
            size_of::<libc::sock_fprog>() as libc::socklen_t,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
