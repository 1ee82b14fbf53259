//! Our policy routing rules. A machine that needs none has none.
//!
//! VPNs (Tailscale's table 52, wg-quick) put rules before the main table that would take the packets of pods and Services, and fail
//! their reverse path check. A rule before theirs keeps the cluster's ranges with our routes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_apimachinery::ordering::Gather;
use ipnet::IpNet;

use super::netlink::message::Batch;
use super::netlink::rule::{Rule, Rules};
use super::netlink::{NetlinkError, Socket};

/// Rules up to this priority belong to [`quarantine`].
const QUARANTINE_PRIORITY: u32 = 2;

/// Keeps `ranges` with the main table, in the namespace of the calling thread.
pub(crate) fn protect(ranges: &[IpNet]) -> Result<(), NetlinkError> {
    replace(
        |rule| rule.priority > QUARANTINE_PRIORITY,
        |found| {
            let rule = |range: &IpNet| {
                let ipv6 = range.addr().is_ipv6();
                let first =
                    found.diverting.iter().filter(|(of, _)| *of == ipv6).map(|(_, priority)| *priority).min()?;
                let priority = first.saturating_sub(1).max(QUARANTINE_PRIORITY + 1);
                Some(Rule { ipv6, priority, to: Some(range.trunc()), from_link: None, drops: false })
            };
            ranges.iter().filter_map(rule).collect()
        },
    )
}

/// Forwards nothing from or to these pods (link and address), without the help of nftables, and releases all others. The node itself
/// still reaches them, so their probes pass.
pub(crate) fn quarantine<'a>(pods: impl Iterator<Item = (&'a str, IpAddr)>) -> Result<(), NetlinkError> {
    let rules = pods.flat_map(|(link, ip)| {
        let to_pod = Rule {
            ipv6: ip.is_ipv6(),
            priority: QUARANTINE_PRIORITY,
            to: Some(ip.into()),
            from_link: None,
            drops: true,
        };
        let from_node = Rule { priority: 1, from_link: Some("lo".into()), drops: false, ..to_pod.clone() };
        let from_pod = Rule { to: None, from_link: Some(link.into()), ..to_pod.clone() };
        // The pod of a CNI plug-in has no link of its own. It can still send, but receives no response.
        [from_node, to_pod].into_iter().chain((!link.is_empty()).then_some(from_pod))
    });
    replace(|rule| rule.priority <= QUARANTINE_PRIORITY, |_| rules.collect())
}

/// Removes all our rules.
pub(crate) fn remove() -> Result<(), NetlinkError> {
    replace(|_| true, |_| BTreeSet::new())
}

/// New rules are added before old ones go, so that no packet falls between them.
fn replace(
    is_managed: impl Fn(&Rule) -> bool,
    wanted: impl FnOnce(&Rules) -> BTreeSet<Rule>,
) -> Result<(), NetlinkError> {
    let mut socket = Socket::route()?;
    let found = socket.routing_rules()?;
    let wanted = wanted(&found);
    let present: BTreeSet<Rule> = found.own.into_iter().filter(is_managed).gather();
    let mut batch = Batch::new();
    wanted.difference(&present).for_each(|rule| batch.add_rule(rule));
    present.difference(&wanted).for_each(|rule| batch.delete_rule(rule));
    socket.apply(&mut batch)
}
