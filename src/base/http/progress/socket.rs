//! What the kernel has measured on a TCP connection, from sock_diag(7).

use std::io::Read;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const INET_DIAG_INFO: u16 = 2;
/// `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_LENGTH: u32 = 72;
// Offsets in the response, which begins with `nlmsghdr` and `inet_diag_msg`.
const NLMSG_TYPE: usize = 4;
const IDIAG_WQUEUE: usize = 76;
const ATTRIBUTES: usize = 88;
// Offsets in `tcp_info`.
const TCPI_RTT: usize = 68;
const TCPI_BYTES_ACKED: usize = 120;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SocketState {
    /// It is smoothed, and includes the time in the queues of the link.
    pub round_trip: Duration,
    /// The bytes that the peer has not acknowledged yet.
    pub queued: u32,
    pub acknowledged: u64,
}

/// Returns `None` if the kernel does not know the connection, or lacks `CONFIG_INET_DIAG`.
pub(super) fn state(local: SocketAddr, remote: SocketAddr) -> Option<SocketState> {
    let protocol = Protocol::from(NETLINK_SOCK_DIAG);
    // The kernel responds within `send`.
    let mut netlink = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM.nonblocking(), Some(protocol)).ok()?;
    netlink.send(&request(local, remote)).ok()?;
    let mut response = [0; 2048];
    let length = netlink.read(&mut response).ok()?;
    parse(response.get(..length)?)
}

fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let (family, interface) = match remote {
        SocketAddr::V4(_) => (AF_INET, 0),
        SocketAddr::V6(remote) => (AF_INET6, remote.scope_id()),
    };
    let mut bytes = REQUEST_LENGTH.to_ne_bytes().to_vec();
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(NLM_F_REQUEST.to_ne_bytes());
    bytes.extend([0; 8]); // The sequence number and the port ID.
    bytes.extend([family, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 0]);
    bytes.extend([u8::MAX; 4]); // Any state.
    bytes.extend(local.port().to_be_bytes());
    bytes.extend(remote.port().to_be_bytes());
    for address in [local, remote] {
        match address {
            SocketAddr::V4(address) => bytes.extend(address.ip().octets().into_iter().chain([0; 12])),
            SocketAddr::V6(address) => bytes.extend(address.ip().octets()),
        }
    }
    bytes.extend(interface.to_ne_bytes());
    bytes.extend([u8::MAX; 8]); // INET_DIAG_NOCOOKIE.
    bytes
}

fn parse(response: &[u8]) -> Option<SocketState> {
    if u16::from_ne_bytes(field(response, NLMSG_TYPE)?) != SOCK_DIAG_BY_FAMILY {
        return None;
    }
    let mut attributes = response.get(ATTRIBUTES..)?;
    while u16::from_ne_bytes(field(attributes, 2)?) != INET_DIAG_INFO {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        attributes = attributes.get(length.max(1).next_multiple_of(4)..)?;
    }
    let info = attributes.get(4..)?;
    Some(SocketState {
        round_trip: Duration::from_micros(u32::from_ne_bytes(field(info, TCPI_RTT)?).into()),
        queued: u32::from_ne_bytes(field(response, IDIAG_WQUEUE)?),
        acknowledged: u64::from_ne_bytes(field(info, TCPI_BYTES_ACKED)?),
    })
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
