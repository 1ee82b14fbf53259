//! ARP for IPv4 over Ethernet (RFC 826).

use std::net::Ipv4Addr;

use super::super::netlink::route::Mac;

/// `ETH_P_ARP`.
pub const PROTOCOL: u16 = 0x0806;
/// Bytes of a packet.
pub const LENGTH: usize = 28;
/// Somebody asks who has an address.
pub const REQUEST: u16 = 1;
/// The answer.
pub const REPLY: u16 = 2;
/// Ethernet, IPv4, and the lengths of their addresses.
const HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];

/// A packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arp {
    /// [`REQUEST`] or [`REPLY`].
    pub operation: u16,
    /// Who speaks. A host that checks whether an address is free has none yet.
    pub sender: (Mac, Ipv4Addr),
    /// Whom it is about.
    pub target: (Mac, Ipv4Addr),
}

impl Arp {
    /// Reads a packet; `None` when it is about other kinds of addresses.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (header, rest) = bytes.first_chunk::<LENGTH>()?.split_first_chunk::<6>()?;
        let (operation, rest) = rest.split_first_chunk::<2>()?;
        let (sender, target) = (rest.first_chunk::<10>()?, rest.last_chunk::<10>()?);
        let party = |[a, b, c, d, e, f, ip @ ..]: [u8; 10]| ([a, b, c, d, e, f], Ipv4Addr::from(ip));
        (*header == HEADER).then(|| Self {
            operation: u16::from_be_bytes(*operation),
            sender: party(*sender),
            target: party(*target),
        })
    }

    /// The packet's bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(LENGTH);
        bytes.extend(HEADER);
        bytes.extend(self.operation.to_be_bytes());
        for (mac, ip) in [self.sender, self.target] {
            bytes.extend(mac);
            bytes.extend(ip.octets());
        }
        bytes
    }

    /// Says unasked who has an address, both ways (RFC 5944, 4.6).
    pub fn announcements(mac: Mac, ip: Ipv4Addr) -> [Self; 2] {
        [(REQUEST, [0; 6]), (REPLY, mac)].map(|(operation, target)| Self {
            operation,
            sender: (mac, ip),
            target: (target, ip),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_can_be_read_back_and_others_are_left_alone() {
        let ip = Ipv4Addr::new(192, 0, 2, 100);
        let [request, reply] = Arp::announcements([2, 0, 0, 0, 0, 7], ip);
        let bytes = request.encode();
        assert_eq!(bytes[..8], [0, 1, 8, 0, 6, 4, 0, 1]);
        assert_eq!(bytes[8..18], [2, 0, 0, 0, 0, 7, 192, 0, 2, 100]);
        // Ethernet pads short frames.
        assert_eq!(Arp::parse(&[&bytes[..], &[0; 18]].concat()), Some(request));
        assert_eq!(Arp::parse(&reply.encode()), Some(reply));
        assert_eq!(Arp::parse(&bytes[..27]), None);
        assert_eq!(Arp::parse(&[&[0, 6], &bytes[2..]].concat()), None);
    }
}
