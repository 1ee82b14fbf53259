//! Which firewalls of this machine drop a connection, and their own commands that let the cluster's traffic pass.

use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;

use super::purge::{self, Select};
use super::verdict::{Packet, Source};
use super::{expressions, firewalld, legacy};
use crate::names;
use crate::netlink::Socket;
use crate::nft::Family;
use crate::nft::chains::ChainInfo;
use crate::proxy::tables::{NF_FORWARD, NF_INPUT};

const FAMILIES: [(i32, &str); 3] =
    [(libc::NFPROTO_INET, "inet"), (libc::NFPROTO_IPV4, "ip"), (libc::NFPROTO_IPV6, "ip6")];
const LEGACY: [(Family, &str); 2] = [(Family::Ip, "iptables-legacy"), (Family::Ip6, "ip6tables-legacy")];
/// How the names of links begin that lead only to containers and virtual machines.
const INNER_LINKS: [&str; 11] =
    ["docker", "br-", "virbr", "podman", "veth", "cni", "cilium", "lxc", "cali", "flannel", "kube-"];
/// Stands for any port that no rule names.
const UNASSIGNED_PORT: u16 = 4;
const DEFAULT_API_PORT: u16 = 6443;

/// Index and name of a link to other machines, and one of its addresses.
type Entrance = ((u32, String), IpNet);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Tool {
    Firewalld,
    Ufw,
    /// With the name of the program.
    Iptables(&'static str),
    /// Family, then table and chain as `nft` takes them.
    Nftables(&'static str, String),
}

/// The base chains of other programs that can drop packets, by hook.
#[derive(Debug, Default)]
pub struct Firewalls(Vec<(u32, Tool)>);

impl Firewalls {
    /// All in the namespace of the calling thread. What cannot be read is taken not to exist.
    pub(crate) fn detect() -> Self {
        let mut found = Vec::new();
        each_base_chain(&mut |socket, chain, hook, tool| {
            if chain.drops
                || socket.any_rule(chain.family, &chain.table, Some(&chain.name), |_| true).unwrap_or_default()
            {
                found.push((hook, tool));
            }
        });
        for (_, program) in LEGACY.into_iter().filter(|(family, _)| legacy::is_in_use(*family, "filter")) {
            found.extend([NF_INPUT, NF_FORWARD].map(|hook| (hook, legacy_tool(program))));
        }
        Self(found)
    }

    /// Those whose rules drop the packets, and none unless each of the packets is dropped for certain. The rules that
    /// `without` selects do not count.
    pub(crate) fn dropping(packets: &[Packet], without: Option<Select<'_>>) -> Self {
        let (mut found, mut is_dropped) = (Vec::new(), vec![false; packets.len()]);
        each_base_chain(&mut |socket, chain, hook, tool| {
            let mut skipped = None;
            for (packet, is_dropped) in packets.iter().zip(&mut is_dropped).filter(|(packet, _)| packet.hook == hook) {
                let other = if packet.destination.is_ipv4() { libc::NFPROTO_IPV6 } else { libc::NFPROTO_IPV4 };
                if i32::from(chain.family) == other {
                    continue;
                }
                let skipped = skipped.get_or_insert_with(|| {
                    without.map(|select| purge::selected(socket, chain, select)).unwrap_or_default()
                });
                if expressions::drops(socket, chain, packet, skipped) {
                    *is_dropped = true;
                    found.push((hook, tool.clone()));
                }
            }
        });
        for (family, program) in LEGACY {
            let Some(table) = legacy::read(family) else { continue };
            let table = without.and_then(|select| table.without(select).ok()?).map_or(table, |(rest, _)| rest);
            for (packet, is_dropped) in packets.iter().zip(&mut is_dropped) {
                if Family::of(packet.destination) == family && table.drops(packet) {
                    *is_dropped = true;
                    found.push((packet.hook, legacy_tool(program)));
                }
            }
        }
        found.retain(|_| !is_dropped.contains(&false));
        Self(found)
    }

    /// The commands that open a port (`tcp` or `udp`), if the rules close it on every link to other machines. With a `peer` in the
    /// subnet of a link, only its connections count; otherwise NAT may hide it, and the port must be closed to all but the
    /// pod and Service ranges in `cluster`.
    pub fn closed_port(port: u16, protocol: &str, peer: Option<IpAddr>, cluster: &[IpNet]) -> Option<String> {
        let mut entrances = entrances(&mut Socket::route().ok()?, peer)?;
        let neighbour = peer.filter(|peer| entrances.iter().any(|(_, network)| network.contains(peer)));
        entrances.retain(|(_, network)| neighbour.is_none_or(|peer| network.contains(&peer)));
        let source = neighbour.map_or_else(|| outside(cluster), Source::Address);
        Self::closed_at(entrances, &source, port, protocol, None)
    }

    /// As [`Self::closed_port`], for a TCP port that serves clients anywhere. They arrive by the default route, or else at one of
    /// the `node_ips`, so it does not help them that a VPN's link is open. The rules that `without` selects do not count.
    pub fn closed_to_clients(
        port: u16,
        node_ips: &[IpAddr],
        cluster: &[IpNet],
        without: Option<Select<'_>>,
    ) -> Option<String> {
        let mut socket = Socket::route().ok()?;
        let mut entrances = entrances(&mut socket, None)?;
        let defaults = socket.foreign_routes(|route| route.to.prefix_len() == 0).ok()?;
        let rank = |((index, _), network): &Entrance| {
            let is_ipv4 = network.addr().is_ipv4();
            let is_default =
                defaults.iter().any(|route| route.device == *index && route.to.addr().is_ipv4() == is_ipv4);
            (is_default, node_ips.contains(&network.addr()))
        };
        let best = entrances.iter().map(rank).max()?;
        entrances.retain(|entrance| rank(entrance) == best);
        Self::closed_at(entrances, &outside(cluster), port, "tcp", without)
    }

    /// Those that let the pods of `ranges` pass only on the link `former`, or only with the rules that `without` selects.
    /// Traffic that a node admits by itself does not count.
    pub fn closing_to_pods(ranges: &[IpNet], former: &str, without: Select<'_>) -> Option<Self> {
        let pod = ranges.first()?.hosts().nth(2)?;
        let mut socket = Socket::route().ok()?;
        let host = entrances(&mut socket, Some(pod))?.first()?.1.addr();
        let former = (socket.link(former).ok()?.map_or(0, |link| link.index), former.to_owned());
        let mut found = Vec::new();
        for (hook, port) in [(NF_INPUT, UNASSIGNED_PORT), (NF_INPUT, DEFAULT_API_PORT), (NF_FORWARD, UNASSIGNED_PORT)] {
            let packet = |input: (u32, String)| Packet {
                hook,
                output: (hook == NF_FORWARD).then(|| input.clone()),
                input,
                source: Source::Address(pod),
                destination: if hook == NF_INPUT { host } else { pod },
                protocol: libc::IPPROTO_TCP as u8,
                port,
                is_dnat: port == DEFAULT_API_PORT,
            };
            let stays_closed = |(_, tool): &(u32, Tool)| match tool {
                Tool::Nftables(..) => true,
                Tool::Ufw | Tool::Iptables(_) => (hook, port) == (NF_INPUT, UNASSIGNED_PORT),
                Tool::Firewalld => false,
            };
            if Self::dropping(&[packet(former.clone())], None).0.is_empty() {
                let after = Self::dropping(&[packet((0, names::link("", "")))], Some(without));
                found.extend(after.0.into_iter().filter(stays_closed));
            }
        }
        Some(Self(found))
    }

    /// Whether one of them is a table to which a node adds no rules, not even for the API and the DNS.
    pub fn has_unmanaged(&self) -> bool {
        self.0.iter().any(|(_, tool)| matches!(tool, Tool::Nftables(..)))
    }

    fn closed_at(
        entrances: Vec<Entrance>,
        source: &Source,
        port: u16,
        protocol: &str,
        without: Option<Select<'_>>,
    ) -> Option<String> {
        let packet = |(input, network): Entrance| Packet {
            hook: NF_INPUT,
            input,
            output: None,
            source: source.clone(),
            destination: network.addr(),
            protocol: if protocol == "tcp" { libc::IPPROTO_TCP } else { libc::IPPROTO_UDP } as u8,
            port,
            is_dnat: false,
        };
        Self::dropping(&entrances.into_iter().map(packet).collect::<Vec<_>>(), without).open_port(port, protocol)
    }

    /// Whether packets between pods may be dropped when they use a link of the machine. With `has_own_rules`, iptables accepts them.
    pub(crate) fn may_drop_forwarded(&self, has_own_rules: bool) -> bool {
        let accepts = |tool: &Tool| has_own_rules && matches!(tool, Tool::Iptables(_) | Tool::Ufw);
        self.0.iter().any(|(hook, tool)| *hook == NF_FORWARD && !accepts(tool))
    }

    fn open_port(&self, port: u16, protocol: &str) -> Option<String> {
        self.commands(|hook, tool| match tool {
            _ if hook != NF_INPUT => Vec::new(),
            Tool::Firewalld => firewall_cmd(&format!("--add-port={port}/{protocol}")),
            Tool::Ufw => vec![format!("ufw allow {port}/{protocol}")],
            Tool::Iptables(program) => vec![format!("{program} -I INPUT -p {protocol} --dport {port} -j ACCEPT")],
            Tool::Nftables(family, chain) => {
                vec![format!("nft insert rule {family} {chain} {protocol} dport {port} accept")]
            }
        })
    }

    /// The commands that let the traffic of pods pass; none without a firewall.
    pub fn admit_pods(&self, ranges: &[IpNet]) -> Option<String> {
        self.commands(|hook, tool| {
            let mut commands: Vec<String> = ranges.iter().flat_map(|range| admit(hook, tool, *range)).collect();
            if let (NF_FORWARD, Tool::Nftables(family, chain)) = (hook, tool) {
                commands.push(format!("nft insert rule {family} {chain} ct status dnat accept"));
            }
            commands
        })
    }

    fn commands(&self, of: impl Fn(u32, &Tool) -> Vec<String>) -> Option<String> {
        let mut all: Vec<String> = Vec::new();
        for command in self.0.iter().flat_map(|(hook, tool)| of(*hook, tool)) {
            if !all.contains(&command) {
                all.push(command);
            }
        }
        (!all.is_empty()).then(|| all.join("; "))
    }
}

/// Those of the family of `peer`. Without one, those of IPv4 if there are any.
fn entrances(socket: &mut Socket, peer: Option<IpAddr>) -> Option<Vec<Entrance>> {
    let (mut links, networks) = (socket.links().ok()?, socket.networks().ok()?);
    links.retain(|link| {
        link.is_up
            && !names::is_ours(&link.alias)
            && link.name != "lo"
            && !INNER_LINKS.iter().any(|start| link.name.starts_with(start))
    });
    let entrance = |(index, network): (u32, IpNet)| {
        let is_link_local = matches!(network.addr(), IpAddr::V6(ip) if ip.is_unicast_link_local());
        let link = links.iter().find(|link| link.index == index && !is_link_local)?;
        Some(((index, link.name.clone()), network))
    };
    let mut all: Vec<Entrance> = networks.into_iter().filter_map(entrance).collect();
    let is_ipv4 = peer.map_or_else(|| all.iter().any(|(_, it)| it.addr().is_ipv4()), |peer| peer.is_ipv4());
    all.retain(|(_, network)| network.addr().is_ipv4() == is_ipv4);
    Some(all)
}

/// Any other machine. Adjacent ranges are merged, because one rule may cover both.
fn outside(cluster: &[IpNet]) -> Source {
    let local = ["127.0.0.0/8", "::1/128", "fe80::/10"].iter().filter_map(|range| range.parse::<IpNet>().ok());
    Source::Outside(IpNet::aggregate(&local.chain(cluster.iter().copied()).collect()))
}

/// The base chains of other programs at the hooks `INPUT` and `FORWARD`.
fn each_base_chain(each: &mut dyn FnMut(&mut Socket, &ChainInfo, u32, Tool)) {
    let Ok(mut socket) = Socket::netfilter() else { return };
    let chains = socket.chains().unwrap_or_default();
    let has = |name: &str| chains.iter().any(|chain| chain.name == name);
    let front_end = [("INPUT_ZONES", Tool::Firewalld), ("ufw-user-input", Tool::Ufw)];
    let front_end = front_end.into_iter().find(|(chain, _)| has(chain)).map(|(_, tool)| tool);
    for chain in chains.iter().filter(|chain| !chain.is_nat && !chain.table.starts_with("coracle-")) {
        if let (Some(hook @ (NF_INPUT | NF_FORWARD)), Some(tool)) = (chain.hook, tool(chain, front_end.as_ref())) {
            each(&mut socket, chain, hook, tool);
        }
    }
}

fn admit(hook: u32, tool: &Tool, range: IpNet) -> Vec<String> {
    let ipv6 = range.addr().is_ipv6();
    let ends =
        |from: &'static str, to: &'static str| [Some(from), (hook == NF_FORWARD).then_some(to)].into_iter().flatten();
    match tool {
        Tool::Firewalld => firewall_cmd(&format!("--zone=trusted --add-source={range}")),
        Tool::Ufw => {
            let verb = if hook == NF_FORWARD { "route allow" } else { "allow" };
            ends("from", "to").map(|end| format!("ufw {verb} {end} {range}")).collect()
        }
        Tool::Iptables(program) if program.starts_with("ip6") == ipv6 => {
            let chain = if hook == NF_FORWARD { "FORWARD" } else { "INPUT" };
            ends("-s", "-d").map(|end| format!("{program} -I {chain} {end} {range} -j ACCEPT")).collect()
        }
        Tool::Nftables(family, chain) if *family == "inet" || (*family == "ip6") == ipv6 => {
            let header = if ipv6 { "ip6" } else { "ip" };
            ends("saddr", "daddr")
                .map(|end| format!("nft insert rule {family} {chain} {header} {end} {range} accept"))
                .collect()
        }
        Tool::Iptables(_) | Tool::Nftables(..) => Vec::new(),
    }
}

/// For now and for good, without a reload, which would drop other runtime settings.
fn firewall_cmd(options: &str) -> Vec<String> {
    vec![format!("firewall-cmd {options}"), format!("firewall-cmd --permanent {options}")]
}

/// `front_end` manages the tables of iptables, if anything does.
fn tool(chain: &ChainInfo, front_end: Option<&Tool>) -> Option<Tool> {
    let (_, family) = FAMILIES.into_iter().find(|(number, _)| *number == i32::from(chain.family))?;
    let is_iptables = family != "inet" && ["INPUT", "FORWARD"].contains(&chain.name.as_str());
    match chain.table.as_str() {
        firewalld::TABLE => Some(Tool::Firewalld),
        "filter" if is_iptables => {
            Some(front_end.cloned().unwrap_or(Tool::Iptables(if family == "ip" { "iptables" } else { "ip6tables" })))
        }
        "mangle" | "security" if is_iptables => None,
        table => Some(Tool::Nftables(family, format!("{table} {}", chain.name))),
    }
}

fn legacy_tool(program: &'static str) -> Tool {
    let ufw = std::fs::read_to_string("/etc/ufw/ufw.conf").unwrap_or_default();
    if ufw.lines().any(|line| line.trim() == "ENABLED=yes") {
        Tool::Ufw
    } else if Path::new("/run/firewalld").exists() {
        Tool::Firewalld
    } else {
        Tool::Iptables(program)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_firewall_gets_its_own_commands_once() {
        let both = |tool: Tool| Firewalls(vec![(NF_INPUT, tool.clone()), (NF_FORWARD, tool.clone()), (NF_INPUT, tool)]);
        for (tool, expected) in [
            (Tool::Ufw, "ufw allow 7443/tcp"),
            (Tool::Firewalld, "firewall-cmd --add-port=7443/tcp; firewall-cmd --permanent --add-port=7443/tcp"),
            (Tool::Iptables("iptables-legacy"), "iptables-legacy -I INPUT -p tcp --dport 7443 -j ACCEPT"),
            (Tool::Nftables("inet", "filter in".into()), "nft insert rule inet filter in tcp dport 7443 accept"),
        ] {
            assert_eq!(both(tool).open_port(7443, "tcp").unwrap(), expected);
        }
        let pods = ["10.42.0.0/16".parse().unwrap()];
        let expected =
            "ufw allow from 10.42.0.0/16; ufw route allow from 10.42.0.0/16; ufw route allow to 10.42.0.0/16";
        assert_eq!(both(Tool::Ufw).admit_pods(&pods).unwrap(), expected);
        assert_eq!(both(Tool::Iptables("ip6tables")).admit_pods(&pods), None);
        assert_eq!(Firewalls(vec![(NF_FORWARD, Tool::Ufw)]).open_port(1, "tcp"), None);
    }
}
