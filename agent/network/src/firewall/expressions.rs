//! Evaluates the nftables rules of other programs for a [`Packet`]. The numbers are those of `linux/netfilter/nf_tables.h`.

use std::collections::{BTreeSet, HashMap};

use super::verdict::{self, Action, Packet, STATE_NEW, Source, TCP_SYN, Truth};
use crate::netlink::Socket;
use crate::netlink::message::{attribute, attributes, text};
use crate::netlink::route::octets;
use crate::nft::chains::ChainInfo;
use crate::nft::foreign;

const NFTA_RULE_EXPRESSIONS: u16 = 4;
const TABLE_DORMANT: u32 = 1;
const ELEMENT_INTERVAL_END: u32 = 1;
/// `IPS_DST_NAT`.
const STATUS_DNAT: u32 = 1 << 5;
/// `IFNAMSIZ`.
const LINK_NAME_SIZE: usize = 16;

/// The content of a register. One that is absent is unknown.
#[derive(Clone)]
enum Value {
    Known(Vec<u8>),
    /// The bits of an unknown source address that this mask selects.
    Source(Vec<u8>),
}

/// One rule in evaluation.
struct Rule<'a> {
    socket: &'a mut Socket,
    chain: &'a ChainInfo,
    packet: &'a Packet,
    registers: HashMap<u32, Value>,
    action: Action<String>,
}

/// Whether a base chain drops the packet for certain, without the rules whose handles are `skipped`.
pub fn drops(socket: &mut Socket, chain: &ChainInfo, packet: &Packet, skipped: &BTreeSet<u64>) -> bool {
    let mut steps = |name: &String| {
        let mut rules = Vec::new();
        let collect = |payload: &[u8]| {
            let rule = payload.get(4..).unwrap_or_default();
            if foreign::handle(rule).is_none_or(|handle| !skipped.contains(&handle)) {
                rules.extend(attribute(rule, NFTA_RULE_EXPRESSIONS).map(<[u8]>::to_vec));
            }
            false
        };
        socket.any_rule(chain.family, &chain.table, Some(name.as_str()), collect).ok()?;
        let evaluate = |list: &Vec<u8>| {
            Rule { socket: &mut *socket, chain, packet, registers: HashMap::new(), action: Action::Continue }.run(list)
        };
        Some(rules.iter().map(evaluate).collect())
    };
    verdict::drops(&chain.name, chain.drops, &mut steps)
        && matches!(socket.table_of(chain.family, &chain.table), Ok(Some(flags)) if flags & TABLE_DORMANT == 0)
}

impl Rule<'_> {
    fn run(mut self, list: &[u8]) -> (Truth, Action<String>) {
        let mut truth = Truth::Yes;
        for (_, expression) in attributes(list) {
            let name = text(attribute(expression, 1).unwrap_or_default());
            truth =
                truth.min(self.evaluate(&name, attribute(expression, 2).unwrap_or_default()).unwrap_or(Truth::Maybe));
            if truth == Truth::No {
                break;
            }
        }
        (truth, self.action)
    }

    /// Whether the rule continues after an expression; `None` if that is unknown.
    fn evaluate(&mut self, name: &str, data: &[u8]) -> Option<Truth> {
        let number = |kind| number(data, kind);
        match name {
            "counter" | "log" | "objref" => {}
            "payload" => {
                let value = self.payload(number(2)?, number(3)? as usize, number(4)? as usize);
                self.store(number(1)?, value);
            }
            "meta" => self.store(number(1)?, self.meta(number(2)?).map(Value::Known)),
            "ct" => {
                let status = if self.packet.is_dnat { STATUS_DNAT } else { 0 };
                let value =
                    [Some(u32::from(STATE_NEW)), None, Some(status)].get(number(2)? as usize).copied().flatten();
                self.store(number(1)?, value.map(|value| Value::Known(value.to_ne_bytes().into())));
            }
            "bitwise" => self.store(number(2)?, self.bitwise(data)),
            "immediate" if number(1)? == 0 => self.action = action(attribute(data, 2)?),
            "immediate" => self.store(number(1)?, value(data, 2).map(|bytes| Value::Known(bytes.into()))),
            "cmp" => return self.compare(number(1)?, number(2)?, value(data, 3)?),
            "range" => {
                let (from, to) = (value(data, 3)?, value(data, 4)?);
                let is_within = (from..=to).contains(&self.known(number(1)?, from.len())?);
                return Some(Truth::from(is_within).inverted_if(number(2)? != 0));
            }
            "lookup" => return self.lookup(data),
            "match" => {
                let revision = u8::try_from(number(2)?).ok()?;
                return Some(self.packet.matches(&text(attribute(data, 1)?), revision, attribute(data, 3)?));
            }
            "target" => self.action = verdict::target(&text(attribute(data, 1)?)),
            "reject" => self.action = Action::Drop,
            "queue" | "synproxy" => self.action = Action::Accept,
            _ => {
                self.registers.clear();
                return None;
            }
        }
        Some(Truth::Yes)
    }

    fn store(&mut self, register: u32, value: Option<Value>) {
        match value {
            Some(value) => self.registers.insert(register, value),
            None => self.registers.remove(&register),
        };
    }

    /// `None` also for a concatenation, which is longer than its first register.
    fn known(&self, register: u32, length: usize) -> Option<&[u8]> {
        match self.registers.get(&register)? {
            Value::Known(bytes) => bytes.get(..length),
            Value::Source(_) => None,
        }
    }

    fn payload(&self, base: u32, offset: usize, length: usize) -> Option<Value> {
        let Packet { source, destination, protocol, port, .. } = self.packet;
        let (of_protocol, of_source, of_destination) = if destination.is_ipv4() { (9, 12, 16) } else { (6, 8, 24) };
        let bytes = match (base, source) {
            (1, _) if offset == of_protocol => vec![*protocol],
            (1, Source::Address(ip)) if offset == of_source => octets(*ip),
            (1, Source::Outside(_)) if offset == of_source => return Some(Value::Source(vec![0xff; length])),
            (1, _) if offset == of_destination => octets(*destination),
            (2, _) if offset == 2 => port.to_be_bytes().into(),
            (2, _) if offset == 13 && i32::from(*protocol) == libc::IPPROTO_TCP => vec![TCP_SYN],
            _ => return None,
        };
        bytes.get(..length).map(|bytes| Value::Known(bytes.into()))
    }

    fn meta(&self, key: u32) -> Option<Vec<u8>> {
        let Packet { input, output, destination, protocol, .. } = self.packet;
        let (ether_type, family) = match destination.is_ipv4() {
            true => (libc::ETH_P_IP, libc::NFPROTO_IPV4),
            false => (libc::ETH_P_IPV6, libc::NFPROTO_IPV6),
        };
        let padded = |name: &str| name.bytes().chain(std::iter::repeat(0)).take(LINK_NAME_SIZE).collect();
        Some(match key.cast_signed() {
            libc::NFT_META_PROTOCOL => (ether_type as u16).to_be_bytes().into(),
            libc::NFT_META_IIF => input.0.to_ne_bytes().into(),
            libc::NFT_META_OIF => output.as_ref()?.0.to_ne_bytes().into(),
            libc::NFT_META_IIFNAME => padded(&input.1),
            libc::NFT_META_OIFNAME => padded(&output.as_ref()?.1),
            libc::NFT_META_NFPROTO => vec![family as u8],
            libc::NFT_META_L4PROTO => vec![*protocol],
            _ => return None,
        })
    }

    fn bitwise(&self, data: &[u8]) -> Option<Value> {
        let (register, mask, xor) = (number(data, 1)?, value(data, 4)?, value(data, 5)?);
        if let Value::Source(selected) = self.registers.get(&register)? {
            let selected = selected.iter().zip(mask).map(|(byte, mask)| byte & mask).collect();
            return xor.iter().all(|byte| *byte == 0).then_some(Value::Source(selected));
        }
        let bytes = self.known(register, mask.len())?.iter().zip(mask).zip(xor);
        Some(Value::Known(bytes.map(|((byte, mask), xor)| (byte & mask) ^ xor).collect()))
    }

    fn compare(&self, register: u32, operator: u32, wanted: &[u8]) -> Option<Truth> {
        if let Value::Source(mask) = self.registers.get(&register)? {
            let truth = self.packet.may_come_from(wanted, mask.get(..wanted.len())?);
            return (operator < 2).then_some(truth.inverted_if(operator == 1));
        }
        let order = self.known(register, wanted.len())?.cmp(wanted);
        let all = [order.is_eq(), order.is_ne(), order.is_lt(), order.is_le(), order.is_gt(), order.is_ge()];
        all.get(operator as usize).copied().map(Truth::from)
    }

    /// A set, or a map to verdicts or other data.
    fn lookup(&mut self, data: &[u8]) -> Option<Truth> {
        let (set, into) = (text(attribute(data, 1)?), number(data, 3));
        let element = self.element(&set, number(data, 2)?);
        match (into, &element) {
            (Some(0), Some(Some(verdict))) => self.action = action(verdict),
            (Some(0), _) => self.action = Action::Accept,
            (Some(register), _) => self.store(register, None),
            (None, _) => {}
        }
        Some(Truth::from(element?.is_some()).inverted_if(number(data, 5).is_some_and(|flags| flags & 1 != 0)))
    }

    /// The data of the element for the value of a register; `None` if that is unknown.
    fn element(&mut self, set: &str, register: u32) -> Option<Option<Vec<u8>>> {
        let Value::Known(wanted) = self.registers.get(&register)? else { return None };
        let (mut has_intervals, mut is_understood) = (false, true);
        // The greatest key up to the value. Where one interval ends and the next begins, the beginning counts.
        let mut closest: Option<(Vec<u8>, bool, Vec<u8>)> = None;
        let (chain, socket) = (self.chain, &mut *self.socket);
        let mut consider = |element: &[u8]| {
            let Some(key) = value(element, 1).filter(|key| key.len() == wanted.len()) else {
                is_understood = false;
                return;
            };
            let is_start = number(element, 3).is_none_or(|flags| flags & ELEMENT_INTERVAL_END == 0);
            has_intervals |= !is_start;
            if key <= &wanted[..] && closest.as_ref().is_none_or(|best| (&best.0[..], best.1) < (key, is_start)) {
                closest = Some((key.into(), is_start, attribute(element, 2).unwrap_or_default().into()));
            }
        };
        socket.each_element(chain.family, &chain.table, set, &mut consider).ok()?;
        // An interval over all values has no end.
        is_understood &= has_intervals || closest.as_ref().is_none_or(|(key, ..)| key.iter().any(|byte| *byte != 0));
        let found = closest.filter(|(key, is_start, _)| *is_start && (has_intervals || key == wanted));
        is_understood.then(|| found.map(|(_, _, data)| data))
    }
}

fn number(data: &[u8], kind: u16) -> Option<u32> {
    attribute(data, kind)?.try_into().ok().map(u32::from_be_bytes)
}

/// The bytes in a nested `NFTA_DATA_VALUE`.
fn value(data: &[u8], kind: u16) -> Option<&[u8]> {
    attribute(attribute(data, kind)?, 1)
}

/// From `NFTA_DATA_*`.
fn action(data: &[u8]) -> Action<String> {
    let verdict = attribute(data, 2).unwrap_or_default();
    let chain = || text(attribute(verdict, 2).unwrap_or_default());
    match number(verdict, 1).map(u32::cast_signed) {
        Some(libc::NF_DROP) => Action::Drop,
        Some(libc::NFT_CONTINUE) => Action::Continue,
        Some(libc::NFT_RETURN) => Action::Return,
        Some(libc::NFT_JUMP) => Action::Jump(chain()),
        Some(libc::NFT_GOTO) => Action::Goto(chain()),
        _ => Action::Accept,
    }
}
