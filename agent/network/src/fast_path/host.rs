//! What the ordinary path would do with a connection, and whether it may be skipped.

use std::net::IpAddr;

use super::program::{Action, Key};
use super::{Filter, Settings};
use crate::bpf;
use crate::firewall::legacy;
use crate::names::LINK_PREFIX;
use crate::netlink::conntrack::{Connection, Tuple};
use crate::netlink::forwarding::{self, Port};
use crate::netlink::route::Mac;
use crate::netlink::{NetlinkError, Socket};
use crate::nft::Family;
use crate::proxy::tables::{NF_INPUT, NF_OUTPUT};

/// The kinds of links on which the program is the first to see a packet; a network card has no kind. A bridge is missing,
/// because `br_netfilter` runs the hooks before the bridge receives the packet.
const LINK_KINDS: [&str; 5] = ["", "veth", "vxlan", "vlan", "bond"];

/// The entries of both directions.
pub type Plan = [(Key, Action); 2];

/// The node's network, as of the last [`Host::refresh`].
pub struct Host {
    settings: Settings,
    route: Socket,
    netfilter: Socket,
    /// The links that the fast path may use.
    pub ports: Vec<Port>,
    /// What may want to see forwarded packets, so that there are no such links.
    pub filter: Option<Filter>,
    neighbours: Vec<(u32, IpAddr, Mac)>,
    /// The seconds for which conntrack keeps an idle established connection.
    timeout: u32,
}

impl Host {
    pub fn open(settings: Settings) -> Result<Self, NetlinkError> {
        let (route, netfilter) = (Socket::route()?, Socket::netfilter()?);
        Ok(Self { settings, route, netfilter, ports: Vec::new(), filter: None, neighbours: Vec::new(), timeout: 0 })
    }

    /// Reads the kernel again. A link with an ingress qdisc, as for a pod's bandwidth limit, has filters that the program would skip.
    pub fn refresh(&mut self) -> Result<(), NetlinkError> {
        self.ports.clear();
        self.filter = self.find_filter()?;
        if self.filter.is_some() {
            return Ok(());
        }
        let filtered = self.route.links_with_ingress_qdisc()?;
        self.ports = self.route.ports()?;
        self.ports.retain(|port| LINK_KINDS.contains(&port.kind.as_str()) && !filtered.contains(&port.link.index));
        self.neighbours = self.route.permanent_neighbours()?;
        let timeout = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established");
        self.timeout = timeout.ok().and_then(|text| text.trim().parse().ok()).unwrap_or_default();
        Ok(())
    }

    fn find_filter(&mut self) -> Result<Option<Filter>, NetlinkError> {
        if self.has_foreign_rules()? {
            return Ok(Some(Filter::Rules));
        }
        let is_on_path = |(family, hook): &(u32, u32)| *family == libc::NFPROTO_IPV4 as u32 && is_forwarding(*hook);
        Ok(match (forwarding::has_ipsec_policies(), bpf::netfilter_hooks()) {
            (Ok(true), _) => Some(Filter::Ipsec),
            (_, Ok(hooks)) if hooks.iter().any(is_on_path) => Some(Filter::Program),
            (Err(error), _) => Some(Filter::UnknownIpsec(error)),
            (_, Err(error)) => Some(Filter::UnknownPrograms(error)),
            (Ok(false), Ok(_)) => None,
        })
    }

    /// NAT chains do not count, because they see only the first packet of a connection.
    fn has_foreign_rules(&mut self) -> Result<bool, NetlinkError> {
        for chain in self.netfilter.chains()? {
            let is_on_path = chain.hook.is_some_and(|hook| match i32::from(chain.family) {
                libc::NFPROTO_INET | libc::NFPROTO_IPV4 => is_forwarding(hook),
                // A redirected packet also skips the hook `egress`.
                family => family == libc::NFPROTO_NETDEV,
            });
            if !is_on_path || chain.is_nat || chain.table.starts_with(&self.settings.table) {
                continue;
            }
            if chain.drops || self.netfilter.any_rule(chain.family, &chain.table, Some(&chain.name), |_| true)? {
                return Ok(true);
            }
        }
        Ok(["raw", "mangle", "filter", "security"].iter().any(|table| legacy::is_in_use(Family::Ip, table)))
    }

    /// The established connection that these packets belong to.
    pub fn connection(&mut self, key: &Key) -> Result<Option<Connection>, NetlinkError> {
        self.netfilter.established(&tuple(key))
    }

    /// Lets conntrack accept the connection's packets after it has missed some, and keeps its entry from expiring.
    pub fn loosen(&mut self, connection: &Connection) -> Result<(), NetlinkError> {
        if connection.is_loose && connection.timeout >= self.timeout - self.timeout / 100 {
            return Ok(());
        }
        self.netfilter.loosen(&connection.flow, self.timeout)
    }

    /// The entries for the connection that `key` is one direction of, if it may take the fast path.
    pub fn plan(&mut self, key: &Key, connection: &Connection) -> Result<Option<Plan>, NetlinkError> {
        let (original, reply) = (connection.flow.original, connection.flow.reply);
        let is_pod = |ip| matches!(ip, IpAddr::V4(ip) if self.settings.pods.contains(&ip));
        // The guard of the service proxy can drop what a pod sends to any other address, also in an established connection.
        let is_service = self.settings.services.iter().any(|range| range.contains(&original.destination));
        let is_internal =
            is_pod(original.source) && is_pod(reply.source) && (is_service || is_pod(original.destination));
        if !is_internal || !connection.is_plain || self.timeout == 0 {
            return Ok(None);
        }
        let (this, other) = if tuple(key) == original { (original, reply) } else { (reply, original) };
        let Some(there) = self.action(key.link, &this, &other)? else { return Ok(None) };
        let Some(back) = self.action(there.reverse.link, &other, &this)? else { return Ok(None) };
        let is_symmetric = back.reverse == *key && there.reverse.link != key.link;
        let has_local_pod = there.next_hop_family == 0 || back.next_hop_family == 0;
        Ok((is_symmetric && has_local_pod).then_some([(*key, there), (there.reverse, back)]))
    }

    /// The kernel routes a packet after it has translated the destination, and before it translates the source.
    fn action(&mut self, link: u32, this: &Tuple, other: &Tuple) -> Result<Option<Action>, NetlinkError> {
        let routed = Tuple { destination: other.source, destination_port: other.source_port, ..*this };
        let Some((hop, mtu)) = self.route.forward(link, &routed)? else { return Ok(None) };
        let Some(port) = self.ports.iter().find(|port| port.link.index == hop.device) else { return Ok(None) };
        let next_hop = hop.via.unwrap_or(routed.destination);
        let reverse = Key {
            link: hop.device,
            source: octets(other.source),
            destination: octets(other.destination),
            source_port: other.source_port.to_be_bytes(),
            destination_port: other.destination_port.to_be_bytes(),
        };
        let mut action = Action { reverse, mtu: mtu.unwrap_or(u32::MAX).min(port.link.mtu), ..Action::default() };
        if port.link.name.starts_with(LINK_PREFIX) {
            let pod = self.neighbours.iter().find(|(device, ip, _)| *device == hop.device && *ip == next_hop);
            let (Some((.., pod)), Some(node)) = (pod, port.link.mac) else { return Ok(None) };
            action.macs = [*pod, node];
        } else {
            action.next_hop_family = libc::AF_INET as u32;
            action.next_hop[0] = octets(next_hop);
        }
        Ok(Some(action))
    }
}

/// Whether forwarded packets pass a hook.
fn is_forwarding(hook: u32) -> bool {
    ![NF_INPUT, NF_OUTPUT].contains(&hook)
}

fn tuple(key: &Key) -> Tuple {
    Tuple {
        source: key.source.into(),
        destination: key.destination.into(),
        protocol: libc::IPPROTO_TCP as u8,
        source_port: u16::from_be_bytes(key.source_port),
        destination_port: u16::from_be_bytes(key.destination_port),
    }
}

/// The kernel responds to a request about IPv4 with addresses of IPv4.
fn octets(ip: IpAddr) -> [u8; 4] {
    if let IpAddr::V4(ip) = ip { ip.octets() } else { [0; 4] }
}
