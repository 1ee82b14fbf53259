//! The eBPF program of the fast path, and the layout of its maps.

use std::io;
use std::mem::offset_of;
use std::os::fd::OwnedFd;

use ipnet::Ipv4Net;

use crate::bpf::Comparison::{Equal, Greater, HasBits, Less, NotEqual};
use crate::bpf::Operand::{Of, Value};
use crate::bpf::Operation::{Add, And, Move, ShiftRight, Subtract};
use crate::bpf::Size::{Byte, Double, Half, Word};
use crate::bpf::{Assembler, Label, Map, MapType, Plain, ProgramType, Register};
use crate::netlink::route::Mac;

/// How many connections can take the fast path.
pub const CONNECTIONS_MAX: usize = 1024;
/// How many samples can wait for the worker.
pub const SAMPLES_MAX: usize = 256;
/// The program samples one in so many packets of other connections. This is a power of two.
const SAMPLING: i32 = 64;

/// The packets of one direction of a connection, as they arrive. Addresses and ports are in network order.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Key {
    pub link: u32,
    pub source: [u8; 4],
    pub destination: [u8; 4],
    pub source_port: [u8; 2],
    pub destination_port: [u8; 2],
}

/// What becomes of those packets.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Action {
    /// The opposite direction. Packets leave by its link, with its addresses and ports swapped.
    pub reverse: Key,
    /// The destination and the source of the frame, if the link is a pod's.
    pub macs: [Mac; 2],
    /// This and the next field are a `struct bpf_redir_neigh`. The family is 0 if the link is a pod's.
    pub next_hop_family: u32,
    pub next_hop: [[u8; 4]; 4],
    pub mtu: u32,
}

/// An action, and what the program writes beside it.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub struct Entry {
    pub action: Action,
    /// This is 0 until the program has found a packet after which conntrack may stop following the connection.
    pub is_active: u32,
    pub packets: u32,
}

// SAFETY: the fields are integers and arrays of them, whose sizes leave no gaps.
unsafe impl Plain for Key {}
// SAFETY: the fields are integers and arrays of them, whose sizes leave no gaps.
unsafe impl Plain for Entry {}

/// What the program shares with the worker.
#[derive(Debug)]
pub struct Maps {
    pub entries: Map<Key, Entry>,
    pub samples: Map<(), Key>,
    /// The program forwards nothing after this time of `CLOCK_MONOTONIC`, in nanoseconds.
    pub lease: Map<u32, u64>,
}

const RESULT: Register = 0;
const PACKET: Register = 6;
const ENTRY: Register = 7;
const SAVED: Register = 8;
const STACK: Register = 10;

/// Offsets in `struct __sk_buff`.
const LENGTH: i16 = 0;
const PACKET_TYPE: i16 = 4;
const PROTOCOL: i16 = 16;
const VLAN_PRESENT: i16 = 20;
const LINK: i16 = 40;
const GSO_SIZE: i16 = 176;

const ETHERNET_LENGTH: i32 = 14;
const IP_LENGTH: i32 = 20;
/// The IP and TCP headers without options.
const HEADERS_LENGTH: i32 = 40;
/// Offsets on the stack, which has a copy of the headers and a [`Key`].
const HEADERS: i16 = -40;
const SERVICE_TYPE: i16 = HEADERS + 1;
const FRAGMENT: i16 = HEADERS + 6;
const TTL: i16 = HEADERS + 8;
const IP_PROTOCOL: i16 = HEADERS + 9;
const IP_CHECKSUM: i16 = HEADERS + 10;
const SOURCE: i16 = HEADERS + 12;
const DESTINATION: i16 = HEADERS + 16;
const SOURCE_PORT: i16 = HEADERS + 20;
const DESTINATION_PORT: i16 = HEADERS + 22;
const DATA_OFFSET: i16 = HEADERS + 32;
const FLAGS: i16 = HEADERS + 33;
const WINDOW: i16 = HEADERS + 34;
const TCP_CHECKSUM: i16 = HEADERS + 36;
const KEY: i16 = HEADERS - size_of::<Key>() as i16;

const FIN_SYN_RST: i32 = 0x07;
const PSH: i32 = 0x08;
const DSCP: i32 = 0xfc;

/// The numbers of helpers. None of them is restricted to programs under the GPL.
const MAP_LOOKUP_ELEM: i32 = 1;
const MAP_DELETE_ELEM: i32 = 3;
const GET_PRANDOM_U32: i32 = 7;
const SKB_STORE_BYTES: i32 = 9;
const L3_CSUM_REPLACE: i32 = 10;
const L4_CSUM_REPLACE: i32 = 11;
const REDIRECT: i32 = 23;
const SKB_LOAD_BYTES: i32 = 26;
const MAP_PUSH_ELEM: i32 = 87;
const REDIRECT_NEIGH: i32 = 152;
const KTIME_GET_COARSE_NS: i32 = 160;
const F_PSEUDO_HDR: i32 = 0x10;
/// The packet takes the ordinary path.
const TCX_NEXT: i32 = -1;

/// Loads the program for connections between these addresses.
pub fn load(pods: Ipv4Net) -> io::Result<(OwnedFd, Maps)> {
    let maps = Maps {
        entries: Map::new(MapType::Hash, 2 * CONNECTIONS_MAX as u32)?,
        samples: Map::new(MapType::Queue, SAMPLES_MAX as u32)?,
        lease: Map::new(MapType::Array, 1)?,
    };
    let mut program = Program { code: Assembler::default(), pass: Label::default(), maps: &maps };
    program.parse(pods);
    program.find_entry();
    program.await_activation();
    program.check_limits();
    program.rewrite();
    program.redirect();
    let Program { mut code, pass, .. } = program;
    code.place(pass);
    leave(&mut code);
    Ok((code.finish(ProgramType::Packets, b"coracle")?, maps))
}

/// Each step continues with the next one, or leaves the packet to the ordinary path.
struct Program<'a> {
    code: Assembler,
    pass: Label,
    maps: &'a Maps,
}

impl Program<'_> {
    /// Copies the headers of a whole TCP segment from a pod's address. Direct access would copy every cloned packet of the host.
    fn parse(&mut self, pods: Ipv4Net) {
        let Self { code, pass, .. } = self;
        code.compute(PACKET, Move, Of(1));
        let ip = (libc::ETH_P_IP as u16).to_be().into();
        for (field, wanted) in [(PROTOCOL, ip), (PACKET_TYPE, libc::PACKET_HOST.into()), (VLAN_PRESENT, 0)] {
            code.load(Word, 2, PACKET, field);
            code.jump_if(2, NotEqual, Value(wanted), pass);
        }
        code.compute(2, Move, Value(ETHERNET_LENGTH));
        point(code, 3, STACK, HEADERS);
        code.compute(4, Move, Value(HEADERS_LENGTH));
        code.call(SKB_LOAD_BYTES);
        code.jump_if(RESULT, NotEqual, Value(0), pass);

        code.load(Word, 1, STACK, SOURCE);
        code.compute(1, And, Value(i32::from_ne_bytes(pods.netmask().octets())));
        code.set_word(2, u32::from_ne_bytes(pods.network().octets()));
        code.jump_if(1, NotEqual, Of(2), pass);
        // The first byte stands for version 4 without options.
        for (field, wanted) in [(HEADERS, 0x45), (IP_PROTOCOL, libc::IPPROTO_TCP)] {
            code.load(Byte, 1, STACK, field);
            code.jump_if(1, NotEqual, Value(wanted), pass);
        }
        code.load(Half, 1, STACK, FRAGMENT);
        code.jump_if(1, HasBits, Value(0x3fff_u16.to_be().into()), pass);
    }

    /// Conntrack has to see the end of a connection and the start of its successor, so these remove both directions.
    fn find_entry(&mut self) {
        let Self { code, pass, maps } = self;
        for (index, (base, field)) in
            (0..).zip([(PACKET, LINK), (STACK, SOURCE), (STACK, DESTINATION), (STACK, SOURCE_PORT)])
        {
            code.load(Word, 1, base, field);
            code.store(Word, STACK, KEY + 4 * index, 1);
        }
        code.set_map(1, &maps.entries);
        point(code, 2, STACK, KEY);
        code.call(MAP_LOOKUP_ELEM);
        code.compute(ENTRY, Move, Of(RESULT));

        let mut is_open = Label::default();
        code.load(Byte, 1, STACK, FLAGS);
        code.compute(1, And, Value(FIN_SYN_RST));
        code.jump_if(1, Equal, Value(0), &mut is_open);
        code.jump_if(ENTRY, Equal, Value(0), pass);
        for (base, offset) in [(ENTRY, offset_of!(Entry, action.reverse) as i16), (STACK, KEY)] {
            code.set_map(1, &maps.entries);
            point(code, 2, base, offset);
            code.call(MAP_DELETE_ELEM);
        }
        leave(code);
        code.place(is_open);

        // The ordinary path derives a route and a priority from the DSCP.
        code.load(Byte, 1, STACK, SERVICE_TYPE);
        code.jump_if(1, HasBits, Value(DSCP), pass);

        let mut is_known = Label::default();
        code.jump_if(ENTRY, NotEqual, Value(0), &mut is_known);
        code.call(GET_PRANDOM_U32);
        code.jump_if(RESULT, HasBits, Value(SAMPLING - 1), pass);
        code.set_map(1, &maps.samples);
        point(code, 2, STACK, KEY);
        code.compute(3, Move, Value(0));
        code.call(MAP_PUSH_ELEM);
        leave(code);
        code.place(is_known);
    }

    /// Conntrack shortens the timeout while the last segment that it followed had no window or was a repeated acknowledgement.
    /// The last one that it gets therefore has data and a window.
    fn await_activation(&mut self) {
        let Self { code, pass, maps } = self;
        let (flag, mut is_active) = (offset_of!(Entry, is_active) as i16, Label::default());
        code.load(Word, 1, ENTRY, flag);
        code.jump_if(1, NotEqual, Value(0), &mut is_active);
        code.load(Byte, 1, STACK, FLAGS);
        code.compute(1, And, Value(PSH));
        code.jump_if(1, Equal, Value(0), pass);
        code.load(Half, 1, STACK, WINDOW);
        code.jump_if(1, Equal, Value(0), pass);
        code.set_map(1, &maps.entries);
        point(code, 2, ENTRY, offset_of!(Entry, action.reverse) as i16);
        code.call(MAP_LOOKUP_ELEM);
        code.jump_if(RESULT, Equal, Value(0), pass);
        code.compute(1, Move, Value(1));
        code.store(Word, RESULT, flag, 1);
        code.store(Word, ENTRY, flag, 1);
        leave(code);
        code.place(is_active);
    }

    /// The ordinary path reports an expired TTL and a packet that is too large.
    fn check_limits(&mut self) {
        let Self { code, pass, maps } = self;
        code.call(KTIME_GET_COARSE_NS);
        code.set_map_value(1, &maps.lease);
        code.load(Double, 1, 1, 0);
        code.jump_if(RESULT, Greater, Of(1), pass);
        code.load(Byte, 1, STACK, TTL);
        code.jump_if(1, Less, Value(2), pass);

        let mut has_size = Label::default();
        code.load(Word, 1, PACKET, LENGTH);
        code.compute(1, Subtract, Value(ETHERNET_LENGTH));
        code.load(Word, 2, PACKET, GSO_SIZE);
        code.jump_if(2, Equal, Value(0), &mut has_size);
        // Each segment of a GSO packet gets both headers. The upper four bits count the words of the TCP header.
        code.load(Byte, 1, STACK, DATA_OFFSET);
        code.compute(1, And, Value(0xf0));
        code.compute(1, ShiftRight, Value(2));
        code.compute(1, Add, Value(IP_LENGTH));
        code.compute(1, Add, Of(2));
        code.place(has_size);
        code.load(Word, 2, ENTRY, offset_of!(Entry, action.mtu) as i16);
        code.jump_if(1, Greater, Of(2), pass);
    }

    /// Decrements the TTL, and translates addresses and ports. The first write makes both headers writable, so no later one fails.
    fn rewrite(&mut self) {
        let Self { code, pass, .. } = self;
        code.load(Half, SAVED, STACK, TTL);
        code.load(Byte, 1, STACK, TTL);
        code.compute(1, Subtract, Value(1));
        code.store(Byte, STACK, TTL, 1);
        write(code, ETHERNET_LENGTH, STACK, HEADERS, HEADERS_LENGTH);
        code.jump_if(RESULT, NotEqual, Value(0), pass);
        code.compute(3, Move, Of(SAVED));
        code.load(Half, 4, STACK, TTL);
        adjust_checksum(code, L3_CSUM_REPLACE, IP_CHECKSUM, 2);

        for (size, length, field, new) in [
            (Word, 4, SOURCE, offset_of!(Entry, action.reverse.destination)),
            (Word, 4, DESTINATION, offset_of!(Entry, action.reverse.source)),
            (Half, 2, SOURCE_PORT, offset_of!(Entry, action.reverse.destination_port)),
            (Half, 2, DESTINATION_PORT, offset_of!(Entry, action.reverse.source_port)),
        ] {
            let load_old_and_new = |code: &mut Assembler| {
                code.load(size, 3, STACK, field);
                code.load(size, 4, ENTRY, new as i16);
            };
            let mut is_done = Label::default();
            load_old_and_new(code);
            code.jump_if(3, Equal, Of(4), &mut is_done);
            if field < SOURCE_PORT {
                adjust_checksum(code, L3_CSUM_REPLACE, IP_CHECKSUM, length);
                load_old_and_new(code);
                adjust_checksum(code, L4_CSUM_REPLACE, TCP_CHECKSUM, length | F_PSEUDO_HDR);
            } else {
                adjust_checksum(code, L4_CSUM_REPLACE, TCP_CHECKSUM, length);
            }
            write(code, in_frame(field), ENTRY, new as i16, length);
            code.place(is_done);
        }
    }

    /// The link sends the packet as any other, through its queues and counters. For a pod's link, `bpf_redirect_neigh` would
    /// invalidate a checksum that a network card has computed over the whole packet.
    fn redirect(&mut self) {
        let code = &mut self.code;
        let packets = offset_of!(Entry, packets) as i16;
        code.load(Word, 1, ENTRY, packets);
        code.compute(1, Add, Value(1));
        code.store(Word, ENTRY, packets, 1);

        let (next_hop, mut is_routed) = (offset_of!(Entry, action.next_hop_family) as i16, Label::default());
        code.load(Word, SAVED, ENTRY, offset_of!(Entry, action.reverse.link) as i16);
        code.load(Word, 1, ENTRY, next_hop);
        code.jump_if(1, NotEqual, Value(0), &mut is_routed);
        write(code, 0, ENTRY, offset_of!(Entry, action.macs) as i16, size_of::<[Mac; 2]>() as i32);
        code.compute(1, Move, Of(SAVED));
        code.compute(2, Move, Value(0));
        code.call(REDIRECT);
        code.exit();

        code.place(is_routed);
        code.compute(1, Move, Of(SAVED));
        point(code, 2, ENTRY, next_hop);
        code.compute(3, Move, Value(offset_of!(Entry, action.mtu) as i32 - i32::from(next_hop)));
        code.compute(4, Move, Value(0));
        code.call(REDIRECT_NEIGH);
        code.exit();
    }
}

/// Leaves the packet to the ordinary path.
fn leave(code: &mut Assembler) {
    code.compute(RESULT, Move, Value(TCX_NEXT));
    code.exit();
}

fn point(code: &mut Assembler, target: Register, base: Register, offset: i16) {
    code.compute(target, Move, Of(base));
    code.compute(target, Add, Value(offset.into()));
}

/// Where the frame has a field of the copied headers.
fn in_frame(field: i16) -> i32 {
    ETHERNET_LENGTH + i32::from(field - HEADERS)
}

/// Copies bytes to the offset `to` of the frame.
fn write(code: &mut Assembler, to: i32, base: Register, offset: i16, length: i32) {
    code.compute(1, Move, Of(PACKET));
    code.compute(2, Move, Value(to));
    point(code, 3, base, offset);
    code.compute(4, Move, Value(length));
    code.compute(5, Move, Value(0));
    code.call(SKB_STORE_BYTES);
}

/// The registers 3 and 4 hold the old and the new value of a field that the checksum covers.
fn adjust_checksum(code: &mut Assembler, helper: i32, checksum: i16, flags: i32) {
    code.compute(1, Move, Of(PACKET));
    code.compute(2, Move, Value(in_frame(checksum)));
    code.compute(5, Move, Value(flags));
    code.call(helper);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bpf;

    const ACK: u8 = 0x10;
    const DATA: u8 = ACK | PSH as u8;
    const THERE: Key = Key {
        link: 1,
        source: [10, 42, 0, 2],
        destination: [10, 42, 1, 2],
        source_port: [1, 1],
        destination_port: [0, 80],
    };
    const BACK: Key = Key {
        link: 1,
        source: [10, 42, 1, 2],
        destination: [10, 42, 0, 2],
        source_port: [0, 80],
        destination_port: [1, 1],
    };

    /// The program, with a lease and the entries of one connection.
    struct Loaded(OwnedFd, Maps);

    impl Loaded {
        fn new(is_active: bool) -> Option<Self> {
            if !crate::tests::has_tcx() {
                return None;
            }
            let (program, maps) = load("10.42.0.0/16".parse().unwrap()).unwrap();
            maps.lease.insert(&0, u64::MAX).unwrap();
            for (key, reverse) in [(THERE, BACK), (BACK, THERE)] {
                let action = Action { reverse, mtu: 1450, ..Action::default() };
                maps.entries.insert(&key, Entry { action, is_active: is_active.into(), packets: 0 }).unwrap();
            }
            Some(Self(program, maps))
        }

        /// Whether the program forwards an acknowledgement in which these bytes of the headers differ.
        fn forwards(&self, key: Key, changes: &[(i16, u8)]) -> bool {
            let ip = [&[0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, 6, 0, 0][..], &key.source, &key.destination].concat();
            let tcp = [&key.source_port[..], &key.destination_port, &[0; 8], &[0x50, ACK, 1, 0, 0, 0, 0, 0]].concat();
            let mut frame = [&[0; 12][..], &[8, 0], &ip, &tcp].concat();
            for (field, value) in changes {
                frame[in_frame(*field) as usize] = *value;
            }
            bpf::run(&self.0, &frame).unwrap() != TCX_NEXT
        }
    }

    #[test]
    fn the_last_segment_for_conntrack_has_data_and_a_window() {
        let Some(program) = Loaded::new(false) else { return };
        for changes in [&[][..], &[(FLAGS, DATA), (WINDOW, 0)], &[], &[(FLAGS, DATA)]] {
            assert!(!program.forwards(THERE, changes), "{changes:?}");
        }
        assert!(program.forwards(BACK, &[]));
        assert!(program.forwards(THERE, &[]));
    }

    #[test]
    fn unusual_packets_and_an_expired_lease_take_the_ordinary_path() {
        let Some(program) = Loaded::new(true) else { return };
        for change in [(HEADERS, 0x46), (SERVICE_TYPE, 0x10), (FRAGMENT, 0x20), (TTL, 1), (IP_PROTOCOL, 17)] {
            assert!(!program.forwards(THERE, &[change]), "{change:?}");
        }
        assert!(program.forwards(THERE, &[(SERVICE_TYPE, 2)]), "ECN is nothing unusual");
        program.1.lease.insert(&0, 1).unwrap();
        assert!(!program.forwards(THERE, &[]));
    }

    #[test]
    fn a_packet_above_the_mtu_takes_the_ordinary_path() {
        let Some(program) = Loaded::new(true) else { return };
        for (mtu, fits) in [(40, true), (39, false)] {
            let mut entry = program.1.entries.get(&THERE).unwrap();
            entry.action.mtu = mtu;
            program.1.entries.insert(&THERE, entry).unwrap();
            assert_eq!(program.forwards(THERE, &[]), fits);
        }
    }

    #[test]
    fn the_start_or_end_of_a_connection_removes_both_directions() {
        for flag in [1, 2, 4] {
            let Some(program) = Loaded::new(true) else { return };
            assert!(!program.forwards(THERE, &[(FLAGS, ACK | flag)]));
            assert_eq!([THERE, BACK].map(|key| program.forwards(key, &[])), [false; 2]);
        }
    }
}
