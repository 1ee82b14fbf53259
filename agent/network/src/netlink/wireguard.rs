//! Keys and peers of WireGuard links, over generic netlink (`linux/wireguard.h`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine};
use ipnet::IpNet;

use super::message::{ACK, Batch, DUMP, Writer, attribute, attributes};
use super::route::{family, ip, octets};
use super::{NetlinkError, Socket};

/// The kind of the links, and the name of the generic netlink family.
pub const KIND: &str = "wireguard";

const VERSION: u8 = 1;
const WG_CMD_GET_DEVICE: u8 = 0;
const WG_CMD_SET_DEVICE: u8 = 1;
const WGDEVICE_A_IFINDEX: u16 = 1;
const WGDEVICE_A_PRIVATE_KEY: u16 = 3;
const WGDEVICE_A_PUBLIC_KEY: u16 = 4;
const WGDEVICE_A_LISTEN_PORT: u16 = 6;
const WGDEVICE_A_PEERS: u16 = 8;
const WGPEER_A_PUBLIC_KEY: u16 = 1;
const WGPEER_A_FLAGS: u16 = 3;
const WGPEER_A_ENDPOINT: u16 = 4;
const WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL: u16 = 5;
const WGPEER_A_LAST_HANDSHAKE_TIME: u16 = 6;
const WGPEER_A_ALLOWEDIPS: u16 = 9;
const WGPEER_F_REMOVE_ME: u32 = 1;
const WGPEER_F_REPLACE_ALLOWEDIPS: u32 = 2;
const WGALLOWEDIP_A_FAMILY: u16 = 1;
const WGALLOWEDIP_A_IPADDR: u16 = 2;
const WGALLOWEDIP_A_CIDR_MASK: u16 = 3;

/// A public key of Curve25519. It is displayed as `wg` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublicKey(pub [u8; 32]);

/// A private key, which never reaches a log.
#[derive(Clone, PartialEq, Eq)]
pub struct PrivateKey([u8; 32]);

fn decode(text: &str) -> Option<[u8; 32]> {
    BASE64_STANDARD.decode(text.trim()).ok()?.try_into().ok()
}

impl PublicKey {
    /// From base64.
    pub fn parse(text: &str) -> Option<Self> {
        decode(text).map(Self)
    }
}

impl std::fmt::Display for PublicKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&BASE64_STANDARD.encode(self.0))
    }
}

impl PrivateKey {
    /// A random one.
    pub fn generate() -> Self {
        Self::clamped(rand::random())
    }

    /// From base64.
    pub fn parse(text: &str) -> Option<Self> {
        decode(text).map(Self::clamped)
    }

    /// As base64.
    pub fn expose(&self) -> String {
        BASE64_STANDARD.encode(self.0)
    }

    /// The form in which the kernel reports a key (RFC 7748 section 5).
    fn clamped(mut bytes: [u8; 32]) -> Self {
        bytes[0] &= 248;
        bytes[31] = bytes[31] & 127 | 64;
        Self(bytes)
    }
}

impl std::fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PrivateKey")
    }
}

/// The other end of a tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    /// Where packets go. The kernel replaces it with the source of each authentic packet.
    pub endpoint: Option<SocketAddr>,
    /// The destinations that lead to this peer, and the only sources that are accepted from it.
    pub allowed: BTreeSet<IpNet>,
    /// Seconds of silence after which an empty packet is sent.
    pub keepalive: u16,
    /// The last completed handshake. It cannot be set.
    pub handshake: Option<SystemTime>,
}

/// What the kernel holds of a link.
#[derive(Debug, Default)]
pub struct Device {
    /// None in a new link.
    pub private_key: Option<PrivateKey>,
    /// Derived by the kernel.
    pub public_key: Option<PublicKey>,
    /// The UDP port that it listens on.
    pub port: u16,
    /// By their keys.
    pub peers: BTreeMap<PublicKey, Peer>,
}

/// One change of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Sessions under the former key still receive, but send nothing more.
    PrivateKey(PrivateKey),
    /// The UDP port to listen on.
    Port(u16),
    /// Adds or changes a peer. Its ranges are taken from any other peer, and without an endpoint it keeps its own.
    Peer(PublicKey, Peer),
    /// Removes a peer.
    Remove(PublicKey),
}

/// A socket for the WireGuard links of the namespace in which it was opened.
#[derive(Debug)]
pub struct Control {
    socket: Socket,
    family: u16,
}

impl Control {
    /// Fails on a kernel without WireGuard.
    pub fn open() -> Result<Self, NetlinkError> {
        Socket::generic(KIND, "find WireGuard in the kernel").map(|(socket, family)| Self { socket, family })
    }

    /// Reads the link of that index.
    pub fn device(&mut self, index: u32) -> Result<Device, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("read the WireGuard link", &[], self.family, DUMP, |message| {
            message.raw(&[WG_CMD_GET_DEVICE, VERSION, 0, 0]);
            message.attr_u32(WGDEVICE_A_IFINDEX, index);
        });
        let mut device = Device::default();
        self.socket.dump(&mut batch, |_, payload| device.take(payload))?;
        Ok(device)
    }

    /// Makes the changes in their order, each whatever became of the others. Returns those that were refused.
    pub fn change(&mut self, index: u32, changes: &[Change]) -> Result<Vec<super::Refusal>, NetlinkError> {
        let mut batch = Batch::new();
        for change in changes {
            batch.push(change.step(), &[], self.family, ACK, |message| {
                message.raw(&[WG_CMD_SET_DEVICE, VERSION, 0, 0]);
                message.attr_u32(WGDEVICE_A_IFINDEX, index);
                change.write(message);
            });
        }
        self.socket.transact(&mut batch)
    }
}

impl Change {
    fn step(&self) -> &'static str {
        match self {
            Self::PrivateKey(_) => "set the WireGuard key",
            Self::Port(_) => "listen on the WireGuard port",
            Self::Peer(..) => "set a WireGuard peer",
            Self::Remove(_) => "remove a WireGuard peer",
        }
    }

    fn write(&self, message: &mut Writer<'_>) {
        let (key, peer) = match self {
            Self::PrivateKey(key) => return message.attr(WGDEVICE_A_PRIVATE_KEY, &key.0),
            Self::Port(port) => return message.attr(WGDEVICE_A_LISTEN_PORT, &port.to_ne_bytes()),
            Self::Peer(key, peer) => (key, Some(peer)),
            Self::Remove(key) => (key, None),
        };
        message.nest(WGDEVICE_A_PEERS, |peers| {
            peers.nest(0, |out| {
                out.attr(WGPEER_A_PUBLIC_KEY, &key.0);
                match peer {
                    Some(peer) => peer.write(out),
                    None => out.attr_u32(WGPEER_A_FLAGS, WGPEER_F_REMOVE_ME),
                }
            });
        });
    }
}

impl Peer {
    fn write(&self, out: &mut Writer<'_>) {
        out.attr_u32(WGPEER_A_FLAGS, WGPEER_F_REPLACE_ALLOWEDIPS);
        if let Some(endpoint) = self.endpoint {
            out.attr(WGPEER_A_ENDPOINT, &socket_address(endpoint));
        }
        out.attr(WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL, &self.keepalive.to_ne_bytes());
        out.nest(WGPEER_A_ALLOWEDIPS, |list| {
            for range in &self.allowed {
                list.nest(0, |one| {
                    one.attr(WGALLOWEDIP_A_FAMILY, &u16::from(family(range.addr())).to_ne_bytes());
                    one.attr(WGALLOWEDIP_A_IPADDR, &octets(range.network()));
                    one.attr(WGALLOWEDIP_A_CIDR_MASK, &[range.prefix_len()]);
                });
            }
        });
    }

    fn take(&mut self, fields: &[u8]) {
        for (kind, value) in attributes(fields) {
            match kind {
                WGPEER_A_ENDPOINT => self.endpoint = endpoint(value),
                WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL => self.keepalive = number(value).unwrap_or_default(),
                WGPEER_A_LAST_HANDSHAKE_TIME => self.handshake = time(value),
                WGPEER_A_ALLOWEDIPS => self.allowed.extend(attributes(value).filter_map(|(_, one)| range(one))),
                _ => {}
            }
        }
    }
}

impl Device {
    /// Adds one message of a dump. A peer can continue in the next message.
    pub(super) fn take(&mut self, payload: &[u8]) {
        for (kind, value) in attributes(payload.get(4..).unwrap_or_default()) {
            match kind {
                WGDEVICE_A_PRIVATE_KEY => self.private_key = value.try_into().ok().map(PrivateKey),
                WGDEVICE_A_PUBLIC_KEY => self.public_key = value.try_into().ok().map(PublicKey),
                WGDEVICE_A_LISTEN_PORT => self.port = number(value).unwrap_or_default(),
                WGDEVICE_A_PEERS => attributes(value).for_each(|(_, fields)| {
                    if let Some(Ok(key)) = attribute(fields, WGPEER_A_PUBLIC_KEY).map(<[u8; 32]>::try_from) {
                        self.peers.entry(PublicKey(key)).or_default().take(fields);
                    }
                }),
                _ => {}
            }
        }
    }
}

fn number(value: &[u8]) -> Option<u16> {
    value.first_chunk().copied().map(u16::from_ne_bytes)
}

/// A `__kernel_timespec`, which is zero for never.
fn time(value: &[u8]) -> Option<SystemTime> {
    let seconds = value.first_chunk().copied().map(u64::from_ne_bytes).filter(|seconds| *seconds != 0)?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
}

fn range(fields: &[u8]) -> Option<IpNet> {
    let address = ip(attribute(fields, WGALLOWEDIP_A_IPADDR)?)?;
    IpNet::new(address, *attribute(fields, WGALLOWEDIP_A_CIDR_MASK)?.first()?).ok()
}

/// A `sockaddr_in` or `sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let head = [u16::from(family(address.ip())).to_ne_bytes(), address.port().to_be_bytes()].concat();
    match address.ip() {
        IpAddr::V4(ip) => [&head[..], &ip.octets(), &[0; 8]].concat(),
        IpAddr::V6(ip) => [&head[..], &[0; 4], &ip.octets(), &[0; 4]].concat(),
    }
}

fn endpoint(value: &[u8]) -> Option<SocketAddr> {
    let address = if i32::from(number(value)?) == libc::AF_INET { value.get(4..8) } else { value.get(8..24) };
    Some(SocketAddr::new(ip(address?)?, u16::from_be_bytes(*value.get(2..)?.first_chunk()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_read_back_also_when_it_spans_two_messages() {
        for endpoint in ["192.0.2.1:51820", "[2001:db8::1]:7"] {
            let (key, mut device) = (PublicKey([7; 32]), Device::default());
            let ranges: [IpNet; 2] = ["10.42.1.0/24", "fd42::/64"].map(|text| text.parse().unwrap());
            let peer = |allowed| Peer { endpoint: endpoint.parse().ok(), allowed, keepalive: 25, handshake: None };
            for range in ranges {
                let mut batch = Batch::new();
                batch.push("", &[], 0, 0, |message| Change::Peer(key, peer([range].into())).write(message));
                device.take(&batch.bytes()[12..]);
            }
            assert_eq!(device.peers, [(key, peer(ranges.into()))].into());
        }
    }

    #[test]
    fn keys_survive_their_text_and_private_ones_are_not_shown() {
        let private = PrivateKey::generate();
        assert_eq!(PrivateKey::parse(&format!("{}\n", private.expose())), Some(private.clone()));
        assert_eq!(format!("{:?}", Change::PrivateKey(private)), "PrivateKey(PrivateKey)");
        assert_eq!(PublicKey::parse(&PublicKey([9; 32]).to_string()), Some(PublicKey([9; 32])));
        assert_eq!((PublicKey::parse("AAAA"), PublicKey::parse("?")), (None, None));
    }
}
