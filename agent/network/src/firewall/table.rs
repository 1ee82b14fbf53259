//! The binary format of a legacy table where `u64` is aligned to eight bytes, as on amd64, arm64 and armv7: one array of entries,
//! each a fixed header, its matches and its target.
//! Chains and jumps are offsets into that array, so all of them move when an entry is added or removed.

use std::collections::{HashMap, HashSet};
use std::io;

use super::purge::{self, Listing, Select};
use super::rules::{Chain, Found, Rule, Rules};
use super::verdict::{self, Action, Packet, Source, Truth};
use crate::netlink::message::{text, u32_at};
use crate::netlink::route::octets;
use crate::nft::Family;
use crate::nft::foreign::Extension;

/// `NF_INET_NUMHOOKS`.
pub const HOOKS: usize = 5;
const HOOK_CHAINS: [&str; HOOKS] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];
/// `struct xt_entry_match` and `struct xt_entry_target`: size, name and revision.
const EXTENSION_HEADER: usize = 32;
/// The verdict `-NF_ACCEPT - 1` of the standard target. One that is not negative is the offset to jump to.
const ACCEPT: i32 = -2;
const DROP: i32 = -1;
const RETURN: i32 = -5;
/// `XT_MAX_COMMENT_LEN`.
const COMMENT_SIZE: usize = 256;
/// `IP6T_F_PROTO`, and where `struct ip6t_ip6` has its flags.
const TESTS_PROTOCOL: (u8, usize) = (1, 131);
/// Where `struct ipt_ip` has its flags. In both families the inverted tests follow them.
const IPV4_FLAGS: usize = 82;

/// A table as the kernel hands it out and takes it.
#[derive(Debug)]
pub struct Table {
    pub family: Family,
    /// One bit for each hook that has a chain.
    pub valid_hooks: u32,
    /// Offset of each hook's first entry.
    pub heads: [u32; HOOKS],
    /// Offset of each hook's last entry, its policy.
    pub policies: [u32; HOOKS],
    /// Number of entries.
    pub count: u32,
    pub entries: Vec<u8>,
}

/// For each entry of a new table, its index in the old one.
pub type Origins = Vec<Option<usize>>;

/// Size of `struct ipt_entry` or `struct ip6t_entry`, and where it has the offset of its target, followed by its own size.
fn layout(family: Family) -> (usize, usize) {
    if family == Family::Ip { (112, 88) } else { (168, 140) }
}

fn u16_at(bytes: &[u8], at: usize) -> usize {
    bytes.get(at..at + 2).map_or(0, |two| u16::from_ne_bytes([two[0], two[1]]).into())
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the table has an unexpected layout")
}

impl Table {
    /// Whether the table is as the kernel creates it: a policy for each hook that accepts, and the final entry.
    pub fn is_empty(&self) -> io::Result<bool> {
        let accepts = |entry: &[u8]| self.verdict(entry).is_some_and(|(_, code)| code == ACCEPT);
        let has_only_policies = self.count == self.valid_hooks.count_ones() + 1;
        Ok(has_only_policies && self.split()?.iter().rev().skip(1).all(|(_, entry)| accepts(entry)))
    }

    /// The table with the instance's rules as `rules` has them; none when it has them already.
    pub fn with(&self, rules: &Rules) -> io::Result<Option<(Table, Origins)>> {
        let entries = self.split()?;
        let (mut inserted, mut removed) = (HashMap::new(), HashSet::new());
        for chain in Chain::ALL.into_iter().filter(|chain| self.valid_hooks & (1 << chain.hook()) != 0) {
            let (head, policy) = (self.heads[chain.hook()], self.policies[chain.hook()]);
            let (mut found, mut offsets) = (Found::default(), Vec::new());
            for (offset, entry) in entries.iter().filter(|(offset, _)| (head..=policy).contains(offset)) {
                if let Some(comment) = rules.comment_in(entry) {
                    found.own.push(comment);
                    offsets.push(*offset);
                } else {
                    found.may_drop |= *offset != policy || self.verdict(entry).is_none_or(|(_, code)| code != ACCEPT);
                }
            }
            if let Some(wanted) = rules.replacement(self.family, chain, &found) {
                inserted.insert(head, wanted);
                removed.extend(offsets);
            }
        }
        if inserted.is_empty() { Ok(None) } else { self.rebuild(&entries, &inserted, &removed).map(Some) }
    }

    /// The table without what `select` chooses; none when that is nothing.
    pub fn without(&self, select: Select<'_>) -> io::Result<Option<(Table, Origins)>> {
        let (entries, mut listing) = (self.split()?, Listing::default());
        // A jump leads to the entry behind the one with the chain's name.
        let start = |(offset, entry): &(u32, &[u8])| Some((offset + entry.len() as u32, self.chain_name(entry)?));
        let starts: HashMap<u32, String> = entries.iter().filter_map(start).collect();
        for (offset, entry) in &entries {
            let hook = (0..HOOKS).find(|hook| self.valid_hooks & (1 << hook) != 0 && self.heads[*hook] == *offset);
            listing.chains.extend(hook.map(|hook| HOOK_CHAINS[hook].to_owned()).or_else(|| self.chain_name(entry)));
            listing.rules.push(purge::Rule {
                id: (*offset).into(),
                chain: listing.chains.last().ok_or_else(malformed)?.clone(),
                target: self.verdict(entry).and_then(|(_, to)| starts.get(&u32::try_from(to).ok()?).cloned()),
                bytes: entry.to_vec(),
            });
        }
        let selection = select(&listing);
        let removed: HashSet<u32> =
            listing.rules.iter().filter(|rule| selection.includes(rule)).map(|rule| rule.id as u32).collect();
        if removed.is_empty() { Ok(None) } else { self.rebuild(&entries, &HashMap::new(), &removed).map(Some) }
    }

    /// An entry with the target `ERROR` begins the chain that its data names. The table ends with one named `ERROR`.
    fn chain_name(&self, entry: &[u8]) -> Option<String> {
        let (head, data) = entry.get(u16_at(entry, layout(self.family).1)..)?.split_at_checked(EXTENSION_HEADER)?;
        (text(&head[2..]) == "ERROR").then(|| text(data))
    }

    /// Whether the chain of the packet's hook drops it for certain.
    pub fn drops(&self, packet: &Packet) -> bool {
        let (Ok(entries), hook) = (self.split(), packet.hook as usize) else { return false };
        let policy = entries.iter().find(|(offset, _)| *offset == self.policies[hook]);
        let policy_drops = policy.and_then(|(_, entry)| self.verdict(entry)).is_some_and(|(_, code)| code == DROP);
        // A chain ends with an unconditional verdict: its policy, or a return.
        let mut steps = |start: &u32| {
            let mut steps = Vec::new();
            for (offset, entry) in &entries[entries.partition_point(|(offset, _)| offset < start)..] {
                let step = (self.test(entry, packet)?, self.action(*offset, entry)?);
                let is_last = matches!(step, (Truth::Yes, Action::Accept | Action::Drop | Action::Return));
                steps.push(step);
                if is_last {
                    break;
                }
            }
            Some(steps)
        };
        self.valid_hooks & (1 << hook) != 0 && verdict::drops(&self.heads[hook], policy_drops, &mut steps)
    }

    /// The tests of `struct ipt_ip` or `struct ip6t_ip6`, and the matches.
    fn test(&self, entry: &[u8], packet: &Packet) -> Option<Truth> {
        let (header, target_offset) = layout(self.family);
        let (size, flags) = if self.family == Family::Ip { (4, IPV4_FLAGS) } else { (16, TESTS_PROTOCOL.1) };
        let (links, is_inverted) = (4 * size, |bit: u8| entry[flags + 1] & bit != 0);
        let has = |value: &[u8], at: usize, mask_at: usize, length: usize| {
            let byte = |index: usize| value.get(index).copied().unwrap_or_default();
            Truth::from((0..length).all(|index| (byte(index) ^ entry[at + index]) & entry[mask_at + index] == 0))
        };
        let is_any = |mask_at: usize, length: usize| entry[mask_at..mask_at + length].iter().all(|byte| *byte == 0);
        let source = match &packet.source {
            Source::Address(ip) => has(&octets(*ip), 0, 2 * size, size),
            Source::Outside(_) if is_any(2 * size, size) => Truth::Yes,
            Source::Outside(_) => packet.may_come_from(&entry[..size], &entry[2 * size..3 * size]),
        };
        let output = match &packet.output {
            Some((_, name)) => has(name.as_bytes(), links + 16, links + 48, 16),
            None if is_any(links + 48, 16) => Truth::Yes,
            None => Truth::Maybe,
        };
        let protocol = u16_at(entry, links + 64);
        let tests = [
            has(packet.input.1.as_bytes(), links, links + 32, 16).inverted_if(is_inverted(1)),
            output.inverted_if(is_inverted(2)),
            source.inverted_if(is_inverted(8)),
            has(&octets(packet.destination), size, 3 * size, size).inverted_if(is_inverted(0x10)),
            Truth::from(protocol == 0 || protocol == usize::from(packet.protocol)).inverted_if(is_inverted(0x40)),
            // `--fragment`.
            Truth::from(self.family != Family::Ip || entry[flags] & 1 == 0 || is_inverted(0x20)),
        ];
        let (mut truth, mut rest) = (tests.into_iter().min()?, entry.get(header..u16_at(entry, target_offset))?);
        while !rest.is_empty() {
            let (extension, after) = rest.split_at_checked(u16_at(rest, 0))?;
            let (head, data) = extension.split_at_checked(EXTENSION_HEADER)?;
            (truth, rest) = (truth.min(packet.matches(&text(&head[2..]), head[EXTENSION_HEADER - 1], data)), after);
        }
        Some(truth)
    }

    fn action(&self, offset: u32, entry: &[u8]) -> Option<Action<u32>> {
        let is_goto = if self.family == Family::Ip { entry[IPV4_FLAGS] & 2 } else { entry[TESTS_PROTOCOL.1] & 4 } != 0;
        Some(match self.verdict(entry).map(|(_, code)| code) {
            None => verdict::target(&text(entry.get(u16_at(entry, layout(self.family).1) + 2..)?)),
            Some(DROP) => Action::Drop,
            Some(RETURN) => Action::Return,
            Some(..0) => Action::Accept,
            Some(to) if to.cast_unsigned() == offset + entry.len() as u32 => Action::Continue,
            Some(to) if is_goto => Action::Goto(to.cast_unsigned()),
            Some(to) => Action::Jump(to.cast_unsigned()),
        })
    }

    /// The entries with their offsets.
    fn split(&self) -> io::Result<Vec<(u32, &[u8])>> {
        let (header, target_offset) = layout(self.family);
        let (mut entries, mut rest) = (Vec::new(), &self.entries[..]);
        while !rest.is_empty() {
            let size = u16_at(rest, target_offset + 2);
            let (entry, after) = rest.split_at_checked(size).filter(|_| size >= header).ok_or_else(malformed)?;
            entries.push(((self.entries.len() - rest.len()) as u32, entry));
            rest = after;
        }
        if entries.len() == self.count as usize { Ok(entries) } else { Err(malformed()) }
    }

    /// Position and value of the verdict, if the entry has the standard target, whose name is empty.
    fn verdict(&self, entry: &[u8]) -> Option<(usize, i32)> {
        let target = u16_at(entry, layout(self.family).1);
        let at = target + EXTENSION_HEADER;
        (entry.len() >= at + 4 && entry[target + 2] == 0).then(|| (at, u32_at(entry, at).cast_signed()))
    }

    fn rebuild(
        &self,
        entries: &[(u32, &[u8])],
        inserted: &HashMap<u32, Vec<Rule>>,
        removed: &HashSet<u32>,
    ) -> io::Result<(Table, Origins)> {
        let (mut bytes, mut origins, mut jumps) = (Vec::new(), Vec::new(), Vec::new());
        // For each old offset, the new one before and behind the rules that are inserted there.
        let mut moved = HashMap::new();
        for (index, (offset, entry)) in entries.iter().enumerate() {
            let before = bytes.len() as u32;
            for rule in inserted.get(offset).into_iter().flatten() {
                bytes.extend(encode(self.family, rule));
                origins.push(None);
            }
            moved.insert(*offset, (before, bytes.len() as u32));
            if !removed.contains(offset) {
                let jump = self.verdict(entry).filter(|(_, verdict)| *verdict >= 0);
                jumps.extend(jump.map(|(at, to)| (bytes.len() + at, to.cast_unsigned())));
                bytes.extend_from_slice(entry);
                origins.push(Some(index));
            }
        }
        let moved = |offset: u32| moved.get(&offset).copied().ok_or_else(malformed);
        for (at, to) in jumps {
            bytes[at..at + 4].copy_from_slice(&moved(to)?.1.to_ne_bytes());
        }
        let mut table = Table { count: origins.len() as u32, entries: bytes, ..*self };
        for hook in (0..HOOKS).filter(|hook| self.valid_hooks & (1 << hook) != 0) {
            (table.heads[hook], table.policies[hook]) = (moved(self.heads[hook])?.0, moved(self.policies[hook])?.1);
        }
        Ok((table, origins))
    }
}

/// The header has source, destination and their masks; incoming link, outgoing link and their masks; then the protocol.
fn encode(family: Family, rule: &Rule) -> Vec<u8> {
    let ((header, target_offset), address) = (layout(family), family.address_len());
    let mut entry = vec![0; header];
    let mut put = |at: usize, value: &[u8]| entry[at..at + value.len()].copy_from_slice(value);
    for (index, range) in [rule.source, rule.destination].into_iter().enumerate() {
        if let Some(range) = range {
            put(index * address, &octets(range.network()));
            put((index + 2) * address, &octets(range.netmask()));
        }
    }
    let links = 4 * address;
    if let Some(prefix) = rule.link {
        put(links, prefix.as_bytes());
        // iptables prints and saves the name, not the mask.
        put(links + prefix.len(), b"+");
        put(links + 2 * libc::IFNAMSIZ, &vec![0xff; prefix.len()]);
    }
    if let Some(protocol) = rule.protocol {
        put(links + 4 * libc::IFNAMSIZ, &u16::from(protocol).to_ne_bytes());
        if family == Family::Ip6 {
            put(TESTS_PROTOCOL.1, &[TESTS_PROTOCOL.0]);
        }
    }
    let mut comment = rule.comment.as_bytes().to_vec();
    comment.resize(COMMENT_SIZE, 0);
    let comment = Extension { name: "comment", revision: 0, data: comment };
    rule.matches.iter().map(|test| test.extension()).chain([comment]).for_each(|test| append(&mut entry, &test));
    let target = entry.len() as u16;
    append(&mut entry, &Extension { name: "", revision: 0, data: [ACCEPT.to_ne_bytes(), [0; 4]].concat() });
    let offsets = [target.to_ne_bytes(), (entry.len() as u16).to_ne_bytes()].concat();
    entry[target_offset..target_offset + 4].copy_from_slice(&offsets);
    entry
}

fn append(entry: &mut Vec<u8>, extension: &Extension) {
    let start = entry.len();
    entry.extend(((EXTENSION_HEADER + extension.data.len()) as u16).to_ne_bytes());
    entry.extend(extension.name.as_bytes());
    entry.resize(start + EXTENSION_HEADER - 1, 0);
    entry.push(extension.revision);
    entry.extend(&extension.data);
}
