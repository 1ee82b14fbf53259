//! The packet socket between the relay's veth pair and the relay.

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use coracle_relay::transport::{Channel, MAX_DATAGRAM, Relay};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, socket};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::datagram::{Datagram, ETHERNET_HEADER, OFFLOAD_HEADER, ether_type};
use super::{Targets, offloads};
use crate::announce::packet;
use crate::names;
use crate::overlay::paths::targets;
use crate::overlay::probe::set_option;

/// The option of packet(7) that puts a `virtio_net_hdr` before each frame.
const PACKET_VNET_HDR: i32 = 15;
/// The kernel drops packets when about twice as many bytes wait to be read.
const RECEIVE_BUFFER: i32 = 2 << 20;
/// After so many packets or bytes, other tasks run. One of them writes the batch to the server.
const BATCH_PACKETS: usize = 64;
const BATCH_BYTES: usize = 128 << 10;

/// The end of the veth pair that has no routes.
pub struct Port {
    socket: AsyncFd<OwnedFd>,
    targets: Targets,
    relay: Relay,
}

impl Port {
    pub fn open(instance_id: &str, link: u32, targets: Targets, relay: Relay) -> io::Result<Self> {
        let fd = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        let [routed_end, _] = names::relay_links(instance_id);
        offloads::restrict(&fd, &routed_end)?;
        set_option(&fd, libc::SOL_PACKET, PACKET_VNET_HDR, 1)?;
        // A user namespace lacks the capability to exceed `rmem_max`.
        set_option(&fd, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, RECEIVE_BUFFER)
            .or_else(|_| set_option(&fd, libc::SOL_SOCKET, libc::SO_RCVBUF, RECEIVE_BUFFER))?;
        packet::bind(&fd, libc::ETH_P_ALL as u16, link)?;
        // SAFETY: the descriptor is open and stays the same one as long as it is owned here.
        let socket = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE)? };
        Ok(Self { socket, targets, relay })
    }

    /// Sends what the kernel routes into the pair to the nodes that own the destinations.
    pub async fn forward(self: Arc<Self>) {
        let mut buffer = vec![0; ETHERNET_HEADER + MAX_DATAGRAM];
        while let Ok(mut ready) = self.socket.readable().await {
            if self.forward_batch(&mut buffer) {
                tokio::task::yield_now().await;
            } else {
                ready.clear_ready();
            }
        }
    }

    /// Returns whether more packets may be waiting.
    fn forward_batch(&self, buffer: &mut [u8]) -> bool {
        let all = self.targets.read();
        let mut bytes = 0;
        for _ in 0..BATCH_PACKETS {
            let length = match recv(self.socket.as_raw_fd(), buffer, MsgFlags::MSG_TRUNC) {
                Ok(length) => length,
                Err(Errno::EAGAIN) => return false,
                // The kernel reports each error once, such as that of a link that went down.
                Err(_) => continue,
            };
            // The offload header replaces the end of the Ethernet header.
            buffer.copy_within(..OFFLOAD_HEADER, ETHERNET_HEADER);
            if let Some(payload) = buffer.get(ETHERNET_HEADER..length)
                && let Some(datagram) = Datagram::parse(payload)
                && let Some(target) = targets::containing(&all, datagram.destination)
                && target.own_range.contains(&datagram.source)
            {
                self.relay.send(&target.node, Channel::Packets, payload);
            }
            bytes += length;
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        true
    }

    /// Passes a datagram of an authenticated sender to the kernel, or drops it.
    pub fn inject(&self, sender: &str, payload: &[u8]) {
        let Some(datagram) = Datagram::parse(payload).filter(|it| it.is_allowed(sender, &self.targets.read())) else {
            tracing::debug!(sender, "dropped an invalid packet from the relay");
            return;
        };
        let [routed_end, own_end] = names::RELAY_MACS;
        let protocol = ether_type(datagram.source).to_be_bytes();
        let parts: [&[u8]; 5] = [&datagram.offload, &routed_end, &own_end, &protocol, datagram.packet];
        if let Err(error) = nix::sys::uio::writev(self.socket.get_ref(), &parts.map(IoSlice::new)) {
            tracing::debug!(sender, %error, "failed to deliver a packet from the relay");
        }
    }
}
