//! The notes that `nft` stores with a set (`libnftnl/udata.h`). The kernel ignores them, but `nft` needs them to print a declaration
//! that it can read again. Each is a type, a length and a value.

use super::{Family, KeyType, SetData, SetSpec};

const KEY_BYTE_ORDER: u8 = 0;
const HOST_ORDER: u32 = 1;
const KEY_TYPEOF: u8 = 3;
const DATA_TYPEOF: u8 = 4;
/// `enum expr_types` of nftables.
const PAYLOAD: u32 = 7;
const META: u32 = 9;
const CONCAT: u32 = 13;
const NUMGEN: u32 = 23;
/// Headers and their fields.
const IP_DADDR: [u32; 2] = [12, 12];
const IP6_DADDR: [u32; 2] = [13, 9];
const TH_DPORT: [u32; 2] = [11, 2];
/// Mode, modulus and offset.
const RANDOM: [u32; 3] = [1, 1, 0];

/// The notes of a set, if it needs any.
pub(super) fn of_set(spec: &SetSpec, family: Family) -> Option<Vec<u8>> {
    match (spec.key, spec.data) {
        // Otherwise the names are printed empty.
        ([KeyType::Link], _) => Some(note(KEY_BYTE_ORDER, &HOST_ORDER.to_ne_bytes())),
        // The result of `numgen` has no named type, so only `typeof` can declare such a key.
        ([.., KeyType::Index], SetData::Value(data)) => Some(
            [note(KEY_TYPEOF, &concatenation(spec.key, family)), note(DATA_TYPEOF, &concatenation(data, family))]
                .concat(),
        ),
        _ => None,
    }
}

fn concatenation(parts: &[KeyType], family: Family) -> Vec<u8> {
    let part = |part: &KeyType| {
        let (kind, fields): (u32, &[u32]) = match (part, family) {
            (KeyType::Address, Family::Ip) => (PAYLOAD, &IP_DADDR),
            (KeyType::Address, Family::Ip6) => (PAYLOAD, &IP6_DADDR),
            (KeyType::Port, _) => (PAYLOAD, &TH_DPORT),
            (KeyType::Protocol, _) => (META, &[libc::NFT_META_L4PROTO as u32]),
            (KeyType::Link, _) => (META, &[libc::NFT_META_IIFNAME as u32]),
            (KeyType::Index, _) => (NUMGEN, &RANDOM),
        };
        expression(kind, fields.iter().map(|field| field.to_ne_bytes().to_vec()).collect())
    };
    expression(CONCAT, parts.iter().map(part).collect())
}

fn expression(kind: u32, fields: Vec<Vec<u8>>) -> Vec<u8> {
    let fields: Vec<u8> = fields.iter().zip(0..).flat_map(|(field, position)| note(position, field)).collect();
    [note(0, &kind.to_ne_bytes()), note(1, &fields)].concat()
}

fn note(kind: u8, value: &[u8]) -> Vec<u8> {
    [&[kind, value.len() as u8], value].concat()
}
