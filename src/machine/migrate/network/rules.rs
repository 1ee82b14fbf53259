//! The chains, rules and tables of k3s's programs.
//!
//! `KUBE-` and `CNI-` alone prove nothing: kube-vip, podman and administrators have such chains too.

use std::cell::Cell;
use std::path::Path;

use coracle_network::netlink::{NetlinkError, Socket};
use coracle_network::nft::{Family, Transaction};
use coracle_network::purge::{self, Listing, Rule, Selection};

use super::sandboxes::Sandbox;
use super::{Error, K3sNetwork, is_one_of};
use crate::report::Report;

/// `portmap` has a table of its own on hosts without iptables.
const TABLES: [&str; 4] = ["nat", "mangle", "cni_hostport", "filter"];
/// Keeps other machines from the loopback addresses while [`ROUTE_LOCALNET`] is on.
const LOCALNET_GUARD: &str = "KUBE-FIREWALL";
/// Turned on by kube-proxy's mode `iptables`, which alone has the chain [`NODE_PORTS`].
const ROUTE_LOCALNET: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";
const NODE_PORTS: &str = "KUBE-NODEPORTS";
const KUBELET: [&str; 2] = ["KUBE-KUBELET-CANARY", "KUBE-IPTABLES-HINT"];
const KUBE_PROXY: [&str; 19] = [
    LOCALNET_GUARD,
    NODE_PORTS,
    "KUBE-SERVICES",
    "KUBE-EXT-",
    "KUBE-EXTERNAL-SERVICES",
    "KUBE-FORWARD",
    "KUBE-POSTROUTING",
    "KUBE-MARK-MASQ",
    "KUBE-PROXY-CANARY",
    "KUBE-PROXY-FIREWALL",
    "KUBE-SVC-",
    "KUBE-SVL-",
    "KUBE-SEP-",
    "KUBE-FW-",
    "KUBE-IPVS-FILTER",
    "KUBE-IPVS-OUT-FILTER",
    "KUBE-NODE-PORT",
    "KUBE-LOAD-BALANCER",
    "KUBE-SOURCE-RANGES-FIREWALL",
];
const KUBE_ROUTER: [&str; 5] =
    ["KUBE-ROUTER-INPUT", "KUBE-ROUTER-FORWARD", "KUBE-ROUTER-OUTPUT", "KUBE-POD-FW-", "KUBE-NWPLCY-"];
/// Its rules in built-in chains that lead to no chain.
const KUBE_ROUTER_COMMENT: &str = "KUBE-ROUTER rule to explicitly ACCEPT";
const FLANNEL: [&str; 2] = ["FLANNEL-FWD", "FLANNEL-POSTRTG"];
/// How the comments of CNI plug-ins name flannel's network.
const FLANNEL_COMMENT: &str = r#"name: "cbr0" id: "#;
/// The chains of `portmap`, which all runtimes share. ServiceLB consists of host ports.
const HOST_PORTS: [&str; 3] = ["CNI-HOSTPORT-DNAT", "CNI-HOSTPORT-SETMARK", "CNI-HOSTPORT-MASQ"];
/// Below `/etc`: what distributions load at boot.
const SAVED: [&str; 8] = [
    "iptables/rules.v4",
    "iptables/rules.v6",
    "iptables/iptables.rules",
    "iptables/ip6tables.rules",
    "sysconfig/iptables",
    "sysconfig/ip6tables",
    "sysconfig/nftables.conf",
    "nftables.conf",
];
/// Parts of rules that translate or filter by the addresses of pods.
const STALE_WHEN_SAVED: [&str; 4] = ["KUBE-SVC-", "KUBE-POD-FW-", "table ip kube-proxy", "table ip6 kube-proxy"];

/// Blocks for rulesets that were saved while k3s ran. k3s corrects them after each boot, and Coracle would not.
pub(super) fn check_saved(etc: &Path, report: &mut Report) {
    for path in SAVED.map(|name| etc.join(name)) {
        let bytes = std::fs::read(&path).unwrap_or_default();
        let is_stale = |line: &str| !line.starts_with('#') && STALE_WHEN_SAVED.iter().any(|part| line.contains(part));
        if String::from_utf8_lossy(&bytes).lines().map(str::trim_start).any(is_stale) {
            report.blocks(
                "saved-firewall",
                path.display(),
                "contains rules of k3s, which would send connections to former pods after a reboot",
                "delete its KUBE-*, CNI-* and FLANNEL-* chains, the jumps to them, and the table kube-proxy; k3s creates them itself",
            );
        }
    }
}

pub(super) fn remove(network: &K3sNetwork, sandboxes: &[Sandbox]) -> Result<(), Error> {
    if network.has_kube_proxy {
        close_localnet()?;
    }
    let results = TABLES.map(|name| purge::table(name, &|table| select(network, sandboxes, table)));
    if network.has_kube_proxy {
        delete_tables("kube-proxy")?;
    }
    if network.has_flannel {
        ["flannel-ipv4", "flannel-ipv6"].into_iter().try_for_each(delete_tables)?;
    }
    Ok(results.into_iter().collect::<Result<(), _>>()?)
}

/// Must precede the removal of [`LOCALNET_GUARD`].
fn close_localnet() -> Result<(), Error> {
    let is_found = Cell::new(false);
    purge::table("filter", &|table| {
        is_found.set(is_found.get() || table.chains.iter().any(|name| name == NODE_PORTS));
        Selection::default()
    })?;
    if is_found.get() {
        std::fs::write(ROUTE_LOCALNET, "0").map_err(|error| Error::File(ROUTE_LOCALNET.into(), error))?;
    }
    Ok(())
}

pub(super) fn select(network: &K3sNetwork, sandboxes: &[Sandbox], table: &Listing) -> Selection {
    let owners: [(bool, &[&str]); 4] = [
        (true, &KUBELET),
        (network.has_kube_proxy, &KUBE_PROXY),
        (network.has_network_policy, &KUBE_ROUTER),
        (network.has_flannel, &FLANNEL),
    ];
    let is_owned = |name: &&String| owners.iter().any(|(has_run, chains)| *has_run && is_one_of(name, chains));
    let mut selection =
        Selection { chains: table.chains.iter().filter(is_owned).cloned().collect(), ..Selection::default() };
    // Also with another CNI: the host port of a stopped sandbox would hide that of its successor.
    let is_of_pod = |rule: &Rule| {
        network.has_flannel && rule.mentions(FLANNEL_COMMENT)
            || sandboxes.iter().any(|sandbox| rule.mentions(&sandbox.container_id))
    };
    for rule in &table.rules {
        if !selection.includes(rule)
            && (is_of_pod(rule) || network.has_network_policy && rule.mentions(KUBE_ROUTER_COMMENT))
        {
            selection.rules.insert(rule.id);
            selection.chains.extend(rule.target.clone().filter(|name| is_of_one_container(name)));
        }
    }
    let is_foreign_port =
        |rule: &Rule| rule.chain == HOST_PORTS[0] && rule.target.is_some() && !selection.includes(rule);
    if network.has_flannel && !table.rules.iter().any(is_foreign_port) {
        selection.chains.extend(HOST_PORTS.map(str::to_owned));
    }
    selection
}

fn is_of_one_container(chain: &str) -> bool {
    chain.starts_with("CNI-")
        && chain.rsplit('-').next().is_some_and(|hash| hash.chars().all(|it| it.is_ascii_hexdigit()))
}

fn delete_tables(name: &str) -> Result<(), NetlinkError> {
    let (mut socket, mut transaction) = (Socket::netfilter()?, Transaction::new(name));
    for family in [Family::Ip, Family::Ip6] {
        if socket.table(family, name)?.is_some() {
            transaction.delete_table(family);
        }
    }
    transaction.commit(&mut socket)
}
