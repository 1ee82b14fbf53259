//! The nftables rules of the host and of the switch.

use std::net::{IpAddr, Ipv4Addr};

use coracle_network::netlink::route::octets;
use coracle_network::netlink::{NetlinkError, Socket};
use coracle_network::nft::expr::{Address, Expr, STATE_ESTABLISHED, STATE_RELATED};
use coracle_network::nft::{Family, Hook, Transaction};
use nix::libc;

use super::UPLINK_PREFIX;

const FORWARD: &str = "forward";
const FORWARD_HOOK: Hook = Hook { kind: "filter", number: libc::NF_INET_FORWARD as u32, priority: 0 };
const POSTROUTING: &str = "postrouting";
const POSTROUTING_HOOK: Hook = Hook { kind: "nat", number: libc::NF_INET_POST_ROUTING as u32, priority: 100 };

/// A link of the host that forwards only for clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Restricted {
    pub link: String,
    /// With `br_netfilter`, frames between the ports of a bridge pass the hook too, and appear to leave by the link they came from.
    pub is_filtered_bridge: bool,
}

/// Replaces the cluster's table on the host. `guest` is the address of the switch, behind `uplink`.
pub(super) fn write_for_host(
    table: &str,
    uplink: &str,
    guest: Ipv4Addr,
    restricted: &[Restricted],
) -> Result<(), NetlinkError> {
    let guest = octets(IpAddr::V4(guest));
    let from_guest = [Expr::Address(Address::Source, 0), Expr::Equal(0, guest.clone())];
    let not_from_guest = [Expr::Address(Address::Source, 0), Expr::NotEqual(0, guest)];
    let replies = (STATE_ESTABLISHED | STATE_RELATED).to_ne_bytes().to_vec();
    let is_no_reply = [Expr::CtState(0), Expr::Bitwise(0, replies, vec![0; 4]), Expr::Equal(0, vec![0; 4])];
    let mut drops = vec![
        [&[Expr::OutName(0), Expr::Equal(0, name(uplink))], &is_no_reply[..]].concat(),
        [[Expr::InName(0), Expr::Equal(0, name(uplink))], not_from_guest].concat(),
        [[Expr::InName(0), Expr::NotEqual(0, name(uplink))], from_guest.clone()].concat(),
    ];
    for Restricted { link, is_filtered_bridge } in restricted {
        let mut rule = vec![Expr::InName(0), Expr::Equal(0, name(link))];
        rule.extend([Expr::OutName(0), Expr::NotEqual(0, UPLINK_PREFIX.into())]);
        if *is_filtered_bridge {
            rule.extend([Expr::OutName(0), Expr::NotEqual(0, name(link))]);
        }
        drops.push(rule);
    }
    let mut transaction = masquerading(table, &from_guest);
    transaction.add_chain(Family::Ip, FORWARD, Some(FORWARD_HOOK));
    for mut rule in drops {
        rule.push(Expr::Drop);
        transaction.add_rule(Family::Ip, FORWARD, &rule);
    }
    transaction.commit(&mut Socket::netfilter()?)
}

/// Writes the table of the switch, in whose namespace the calling thread is.
pub(super) fn write_for_switch(table: &str, uplink: &str) -> Result<(), NetlinkError> {
    masquerading(table, &[Expr::OutName(0), Expr::Equal(0, name(uplink))]).commit(&mut Socket::netfilter()?)
}

/// A reload of the host's firewall may have flushed all tables.
pub(super) fn is_intact(table: &str) -> Result<bool, NetlinkError> {
    Socket::netfilter()?.any_rule(Family::Ip.number(), table, Some(FORWARD), |_| true)
}

pub(super) fn delete(table: &str) -> Result<(), NetlinkError> {
    // A kernel without nftables has no table.
    let Ok(mut socket) = Socket::netfilter() else { return Ok(()) };
    if !socket.chains().unwrap_or_default().iter().any(|chain| chain.table == table) {
        return Ok(());
    }
    let mut transaction = Transaction::new(table);
    transaction.delete_table(Family::Ip);
    transaction.commit(&mut socket)
}

/// The chains that drop forwarded packets by default, except those of iptables and firewalld, which get rules for the cluster.
pub(super) fn foreign_drops() -> Result<Vec<String>, NetlinkError> {
    let mut found = Vec::new();
    for chain in Socket::netfilter()?.chains()? {
        let family = match i32::from(chain.family) {
            libc::NFPROTO_IPV4 if chain.table == "filter" && chain.name == "FORWARD" => continue,
            libc::NFPROTO_IPV4 => "ip",
            libc::NFPROTO_INET if chain.table != "firewalld" => "inet",
            _ => continue,
        };
        if chain.drops && chain.hook == Some(FORWARD_HOOK.number) {
            found.push(format!("{family} {} {}", chain.table, chain.name));
        }
    }
    Ok(found)
}

fn masquerading(table: &str, tests: &[Expr]) -> Transaction {
    let mut transaction = Transaction::new(table);
    transaction.replace_table(Family::Ip, 0);
    transaction.add_chain(Family::Ip, POSTROUTING, Some(POSTROUTING_HOOK));
    transaction.add_rule(Family::Ip, POSTROUTING, &[tests, &[Expr::Masquerade]].concat());
    transaction
}

/// The padding makes the comparison exact. Without it, a name is a prefix.
fn name(link: &str) -> Vec<u8> {
    link.bytes().chain(std::iter::repeat(0)).take(libc::IFNAMSIZ).collect()
}
