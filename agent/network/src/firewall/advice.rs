//! Which firewalls filter on this machine, and their own commands that let the cluster's traffic pass.

use std::path::Path;

use ipnet::IpNet;

use super::firewalld;
use crate::netlink::Socket;
use crate::nft::chains::ChainInfo;
use crate::proxy::tables::{NF_FORWARD, NF_INPUT};

const FAMILIES: [(i32, &str); 3] =
    [(libc::NFPROTO_INET, "inet"), (libc::NFPROTO_IPV4, "ip"), (libc::NFPROTO_IPV6, "ip6")];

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
    /// Those in the namespace of the calling thread. What cannot be read is taken not to exist.
    pub fn detect() -> Self {
        let mut found = Vec::new();
        if let Ok(mut socket) = Socket::netfilter() {
            let chains = socket.chains().unwrap_or_default();
            let has = |name: &str| chains.iter().any(|chain| chain.name == name);
            let front_end = [("INPUT_ZONES", Tool::Firewalld), ("ufw-user-input", Tool::Ufw)];
            let front_end = front_end.into_iter().find(|(chain, _)| has(chain)).map(|(_, tool)| tool);
            for chain in chains.iter().filter(|chain| !chain.is_nat && !chain.table.starts_with("coracle-")) {
                let Some(hook @ (NF_INPUT | NF_FORWARD)) = chain.hook else { continue };
                let mut has_rules = || socket.any_rule(chain.family, &chain.table, Some(&chain.name), |_| true);
                if chain.drops || has_rules().unwrap_or_default() {
                    found.extend(tool(chain, front_end.as_ref()).map(|tool| (hook, tool)));
                }
            }
        }
        for (list, program) in [("ip_tables_names", "iptables-legacy"), ("ip6_tables_names", "ip6tables-legacy")] {
            let names = std::fs::read_to_string(format!("/proc/thread-self/net/{list}")).unwrap_or_default();
            if names.lines().any(|name| name == "filter") {
                found.extend([NF_INPUT, NF_FORWARD].map(|hook| (hook, legacy_tool(program))));
            }
        }
        Self(found)
    }

    /// Whether packets between pods may be dropped when they use a link of the machine. With `has_own_rules`, iptables accepts them.
    pub(crate) fn may_drop_forwarded(&self, has_own_rules: bool) -> bool {
        let accepts = |tool: &Tool| has_own_rules && matches!(tool, Tool::Iptables(_) | Tool::Ufw);
        self.0.iter().any(|(hook, tool)| *hook == NF_FORWARD && !accepts(tool))
    }

    /// The commands that open a port (`tcp` or `udp`) to other machines; none without a firewall.
    pub fn open_port(&self, port: u16, protocol: &str) -> Option<String> {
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
        (!all.is_empty()).then(|| format!("`{}`", all.join("; ")))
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
            (Tool::Ufw, "`ufw allow 7443/tcp`"),
            (Tool::Firewalld, "`firewall-cmd --add-port=7443/tcp; firewall-cmd --permanent --add-port=7443/tcp`"),
            (Tool::Iptables("iptables-legacy"), "`iptables-legacy -I INPUT -p tcp --dport 7443 -j ACCEPT`"),
            (Tool::Nftables("inet", "filter in".into()), "`nft insert rule inet filter in tcp dport 7443 accept`"),
        ] {
            assert_eq!(both(tool).open_port(7443, "tcp").unwrap(), expected);
        }
        let pods = ["10.42.0.0/16".parse().unwrap()];
        let expected =
            "`ufw allow from 10.42.0.0/16; ufw route allow from 10.42.0.0/16; ufw route allow to 10.42.0.0/16`";
        assert_eq!(both(Tool::Ufw).admit_pods(&pods).unwrap(), expected);
        assert_eq!(both(Tool::Iptables("ip6tables")).admit_pods(&pods), None);
        assert_eq!(Firewalls(vec![(NF_FORWARD, Tool::Ufw)]).open_port(1, "tcp"), None);
    }
}
