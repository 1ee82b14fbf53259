//! The rule inside a pod that drops what it routes through another pod.
//!
//! Proxy ARP gives such packets to the node, which would forward them by destination, past the VPN that the other pod may have. A
//! frame does not name its next hop, so only the pod's own kernel can tell them from others. The rule is there before the route, and
//! covers every routing table. IPv6 needs none, because the node responds to neighbour discovery for no pod.

use coracle_apimachinery::error_chain::explain;
use ipnet::IpNet;

use crate::attach::PodLink;
use crate::gateway;
use crate::names::POD_LINK;
use crate::netlink::route::octets;
use crate::netlink::{NetlinkError, Socket};
use crate::nft::expr::{Address, Expr};
use crate::nft::{Family, Hook, Transaction};
use crate::proxy::tables::{NF_POSTROUTING, within};

const TABLE: &str = "coracle";
const CHAIN: &str = "next-hops";

/// Writes the rule into the namespace of the calling thread, which must be the pod's. Pods and Services stay reachable by any route.
/// A failure is only logged, because a node without a service proxy needs no nftables.
pub(crate) fn restrict(link: &PodLink) {
    if let Err(error) = write(link) {
        tracing::warn!(error = explain(&error), link = link.name, "failed to block a pod's routes through other pods");
    }
}

fn write(link: &PodLink) -> Result<(), NetlinkError> {
    let is_ipv4 = |range: &&IpNet| range.addr().is_ipv4();
    let Some(subnet) = link.subnets.iter().find(is_ipv4) else { return Ok(()) };
    let mut rule = vec![Expr::NextHopV4(0), Expr::NotEqual(0, octets(gateway::address(*subnet)))];
    rule.extend([Expr::OutName(0), Expr::Equal(0, format!("{POD_LINK}\0").into_bytes())]);
    for range in link.cluster_cidrs.iter().chain(&link.service_cidrs).chain([subnet]).filter(is_ipv4) {
        rule.extend(within(Address::Destination, *range, false));
    }
    let mut transaction = Transaction::new(TABLE);
    transaction.add_table(Family::Ip, 0);
    transaction.add_chain(Family::Ip, CHAIN, Some(Hook { kind: "filter", number: NF_POSTROUTING, priority: 0 }));
    transaction.flush_chain(Family::Ip, CHAIN);
    // With `onlink`, the next hop can also be a pod of another node.
    for pods in link.cluster_cidrs.iter().chain([subnet]).filter(is_ipv4) {
        let mut through_pod = within(Address::Destination, *pods, true);
        through_pod[0] = Expr::NextHopV4(0);
        transaction.add_rule(Family::Ip, CHAIN, &[through_pod, rule.clone(), vec![Expr::Drop]].concat());
    }
    transaction.commit(&mut Socket::netfilter()?)
}
