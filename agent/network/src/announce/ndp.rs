//! Neighbour discovery (RFC 4861): solicitations and advertisements, with their IPv6 header.

use std::net::Ipv6Addr;

use super::super::netlink::route::Mac;

/// `ETH_P_IPV6`.
pub const PROTOCOL: u16 = 0x86dd;
/// The longest packet that is checked; what follows are options of no interest.
pub const MAX_LENGTH: usize = 128;

const HEADER: usize = 40;
const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Nothing that has passed a router is believed.
const HOP_LIMIT: u8 = 255;
/// Options: the sender's hardware address, that of the target.
const SOURCE_ADDRESS: u8 = 1;
const TARGET_ADDRESS: u8 = 2;
/// Flags of an advertisement: it was asked for; it replaces what was known.
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// Lets only solicitations and advertisements through: (code, jump if true, jump if false, value).
pub const FILTER: [(u16, u8, u8, u32); 7] = [
    // The next header, at byte 6, is ICMPv6 …
    (0x30, 0, 0, 6),
    (0x15, 0, 4, ICMPV6 as u32),
    // … and its type, behind the fixed header, is one of the two.
    (0x30, 0, 0, HEADER as u32),
    (0x15, 1, 0, SOLICITATION as u32),
    (0x15, 0, 1, ADVERTISEMENT as u32),
    (0x06, 0, 0, 0x4_0000),
    (0x06, 0, 0, 0),
];

/// What a packet says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// Somebody asks who has an address.
    Solicitation {
        /// The address.
        target: Ipv6Addr,
        /// Who asks.
        sender: Ipv6Addr,
        /// Its hardware address; one that checks whether the address is free says none.
        mac: Option<Mac>,
    },
    /// Somebody says that it has an address.
    Advertisement {
        /// The address.
        target: Ipv6Addr,
        /// The hardware address.
        mac: Option<Mac>,
    },
}

/// Reads a packet from its IPv6 header on; `None` when it is nothing of the kind or not to be believed.
pub fn parse(packet: &[u8]) -> Option<Message> {
    let (header, message) = packet.split_first_chunk::<HEADER>()?;
    let length = usize::from(u16::from_be_bytes([header[4], header[5]]));
    let message = message.get(..length)?;
    let sender = address(&header[8..24])?;
    let valid = header[6] == ICMPV6 && header[7] == HOP_LIMIT && checksum(header, message) == 0;
    let target = address(message.get(8..24)?)?;
    if !valid || message[1] != 0 || target.is_multicast() {
        return None;
    }
    let option = |kind| option(message.get(24..).unwrap_or_default(), kind);
    match message[0] {
        SOLICITATION => Some(Message::Solicitation { target, sender, mac: option(SOURCE_ADDRESS) }),
        ADVERTISEMENT => Some(Message::Advertisement { target, mac: option(TARGET_ADDRESS) }),
        _ => None,
    }
}

fn address(bytes: &[u8]) -> Option<Ipv6Addr> {
    <[u8; 16]>::try_from(bytes).ok().map(Ipv6Addr::from)
}

/// The hardware address in an option.
fn option(mut options: &[u8], kind: u8) -> Option<Mac> {
    loop {
        let length = usize::from(*options.get(1)?) * 8;
        let (option, rest) = options.split_at_checked(length).filter(|_| length > 0)?;
        if option[0] == kind {
            return option.get(2..8)?.try_into().ok();
        }
        options = rest;
    }
}

/// Says who has an address: to whoever asked, or to everybody. Also returns the hardware address that it goes to.
pub fn advertisement(ip: Ipv6Addr, mac: Mac, asked_by: Option<(Mac, Ipv6Addr)>) -> (Mac, Vec<u8>) {
    let (to_mac, to, flags) = match asked_by {
        Some((mac, sender)) if !sender.is_unspecified() => (mac, sender, SOLICITED | OVERRIDE),
        _ => (multicast_mac(ALL_NODES), ALL_NODES, OVERRIDE),
    };
    let mut message = vec![ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0];
    message.extend(ip.octets());
    message.extend([TARGET_ADDRESS, 1]);
    message.extend(mac);
    (to_mac, packet(ip, to, message))
}

/// Requests the hardware address for `target`. Also returns the hardware address that it goes to.
pub fn solicitation(target: Ipv6Addr, (mac, sender): (Mac, Ipv6Addr)) -> (Mac, Vec<u8>) {
    let mut message = vec![SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
    message.extend(target.octets());
    message.extend([SOURCE_ADDRESS, 1]);
    message.extend(mac);
    let group = solicited_node(target);
    (multicast_mac(group), packet(sender, group, message))
}

/// Adds the IPv6 header and the checksum.
fn packet(from: Ipv6Addr, to: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    let mut header = [0; HEADER];
    header[0] = 0x60;
    header[4..6].copy_from_slice(&(message.len() as u16).to_be_bytes());
    (header[6], header[7]) = (ICMPV6, HOP_LIMIT);
    header[8..24].copy_from_slice(&from.octets());
    header[24..40].copy_from_slice(&to.octets());
    let sum = checksum(&header, &message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    [&header[..], &message].concat()
}

/// The group to which solicitations for an address go (RFC 4291, 2.7.1).
pub fn solicited_node(ip: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = ip.octets();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]))
}

/// RFC 2464, 7.
fn multicast_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    [0x33, 0x33, a, b, c, d]
}

/// RFC 4443, 2.3: over the addresses, the length, the protocol and the message. 0 for a message that has the right one.
fn checksum(header: &[u8; HEADER], message: &[u8]) -> u16 {
    let pseudo = [&header[8..40], &(message.len() as u32).to_be_bytes(), &[0, 0, 0, ICMPV6], message].concat();
    super::super::overlay::probe::checksum(&pseudo)
}

#[cfg(test)]
mod tests {
    use super::*;

    const IP: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x12, 0x3456);

    #[test]
    fn advertisements_can_be_read_back() {
        let (to, all) = advertisement(IP, [2, 0, 0, 0, 0, 7], None);
        assert_eq!((to, all.len(), all[44]), ([0x33, 0x33, 0, 0, 0, 1], 72, OVERRIDE));
        assert_eq!(parse(&all), Some(Message::Advertisement { target: IP, mac: Some([2, 0, 0, 0, 0, 7]) }));
        let asked = ([2, 0, 0, 0, 0, 8], Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 8));
        let (to, one) = advertisement(IP, [2, 0, 0, 0, 0, 7], Some(asked));
        assert_eq!((to, one[44]), (asked.0, OVERRIDE | SOLICITED));
        let mut changed = one.clone();
        changed[70] ^= 1;
        assert_eq!(parse(&changed), None, "the checksum is wrong");
        for length in 0..one.len() {
            assert_eq!(parse(&one[..length]), None);
        }
    }

    #[test]
    fn solicitations_go_to_a_group_of_the_addresss_last_bytes() {
        assert_eq!(solicited_node(IP).to_string(), "ff02::1:ff12:3456");
        let (mac, sender) = ([2, 0, 0, 0, 0, 8], Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 8));
        let (to, packet) = solicitation(IP, (mac, sender));
        assert_eq!(to, [0x33, 0x33, 0xff, 0x12, 0x34, 0x56]);
        assert_eq!(parse(&packet), Some(Message::Solicitation { target: IP, sender, mac: Some(mac) }));
    }

    #[test]
    fn options_without_length_end_the_search() {
        assert_eq!(option(&[1, 0, 0, 0, 0, 0, 0, 0], 1), None);
        assert_eq!(option(&[9, 1, 0, 0, 0, 0, 0, 0, 1, 1, 2, 0, 0, 0, 0, 5], 1), Some([2, 0, 0, 0, 0, 5]));
    }
}
