//! Connections that work only through k3s's rules: those forward host ports past the host's listeners and its input rules, and
//! kube-router accepts what pods send to the host.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_apimachinery::defaults::NAMESPACE;
use coracle_network::Protocol;
use coracle_network::diagnosis::Firewalls;
use coracle_network::migration::FormerPod;
use coracle_network::netlink::{NetlinkError, Socket};
use coracle_network::proxy::machine::Sockets;
use coracle_network::purge::{Listing, Select};
use coracle_routes::cluster::NAME as TRAEFIK;

use super::sandboxes::{PortMapping, Sandbox};
use super::{BRIDGE, K3sNetwork, rules};
use crate::report::{Report, Verdict};

/// What serves the ports of the packaged Traefik after the migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ingress {
    Traefik,
    /// The built-in proxy, which has routes.
    Proxy,
    /// There are no routes yet, or this machine cannot read them.
    Undecided,
}

pub(super) fn check(network: &K3sNetwork, sandboxes: &[Sandbox], ingress: Ingress, report: &mut Report) {
    let of_k3s = |table: &Listing| rules::select(network, sandboxes, table);
    let cluster = [&network.cluster_cidrs[..], &network.service_cidrs].concat();
    let ports: BTreeSet<_> = sandboxes.iter().flat_map(Sandbox::ports).filter_map(|it| it.port()).collect();
    let (sockets, public) = (Sockets::read(&ports), public_addresses().unwrap_or_default());
    for sandbox in sandboxes {
        let Some(pod) = sandbox.pod(&[]) else { continue };
        let (is_proxy, verdict) = match (balanced_service(&pod), ingress) {
            (Some(TRAEFIK), Ingress::Proxy) => (true, Verdict::Blocks),
            (Some(TRAEFIK), Ingress::Undecided) => (true, Verdict::Differs),
            (Some(TRAEFIK), Ingress::Traefik) | (None, _) => (false, Verdict::Blocks),
            // The listener may be the Service's own pod, in the host's network.
            (Some(_), _) => (false, Verdict::Differs),
        };
        for mapping in sandbox.ports() {
            let Some(port) = mapping.port() else { continue };
            let is_proxy = is_proxy && port.0 == Protocol::Tcp;
            let subject = format!("Port {}/{} of pod {}/{}", port.1, mapping.protocol, pod.namespace, pod.name);
            for listener in sockets.listeners.get(&port).into_iter().flatten() {
                // The proxy binds all addresses, which any listener prevents.
                let Some(effect) = is_proxy.then_some(verdict).or(conflict(&mapping, *listener, &public)) else {
                    continue;
                };
                let text =
                    format!("a host process listens on it at {listener}, and under Coracle that takes precedence");
                let remedy = "stop that process (see `ss -lntup`), or remove the port from its Service or pod";
                report.add(verdict.min(effect), "host-listener", &subject, &text, &remedy);
            }
            if is_proxy && let Some(commands) = Firewalls::closed_to_clients(port.1, &[], &cluster, Some(&of_k3s)) {
                let text =
                    "the host's firewall closes it for the built-in proxy, which unlike Traefik is a host process";
                let remedy = format!("{}; to keep it closed, allow one address", run(&commands));
                report.add(verdict, "host-firewall", &subject, &text, &remedy);
            }
        }
    }
    let is_in_range = |sandbox: &Sandbox| sandbox.pod(&network.cluster_cidrs).is_some();
    // An agent knows only the default ranges until it joins.
    if network.has_flannel && (sandboxes.is_empty() || sandboxes.iter().any(is_in_range)) {
        check_pods(network, &of_k3s, report);
    }
}

fn check_pods(network: &K3sNetwork, of_k3s: Select<'_>, report: &mut Report) {
    let closing = Firewalls::closing_to_pods(&network.cluster_cidrs, BRIDGE, of_k3s).unwrap_or_default();
    if let Some(commands) = closing.admit_pods(&network.cluster_cidrs) {
        let (verdict, subject) = match closing.has_unmanaged() {
            true => (Verdict::Blocks, "Connections of pods"),
            false => (Verdict::Differs, "Connections from pods to this host's address"),
        };
        let text =
            format!("the host's firewall admits them only by k3s's rules or on its link {BRIDGE}, which are removed");
        report.add(verdict, "host-firewall", &subject, &text, &run(&commands));
    }
}

/// Saving all rules would include k3s's, which blocks too.
fn run(commands: &str) -> String {
    format!("run `{commands}`, and if a file loads your rules at boot, add only these to it")
}

/// ServiceLB names its pods `svclb-SERVICE-UID-SUFFIX`.
fn balanced_service(pod: &FormerPod) -> Option<&str> {
    pod.name.strip_prefix("svclb-").filter(|_| pod.namespace == NAMESPACE)?.rsplitn(3, '-').nth(2)
}

/// Those of the links that have a default route.
fn public_addresses() -> Result<Vec<IpAddr>, NetlinkError> {
    let mut socket = Socket::route()?;
    let defaults = socket.foreign_routes(|route| route.to.prefix_len() == 0)?;
    let all = socket.addresses()?.into_iter();
    Ok(all.filter(|(link, _)| defaults.iter().any(|route| route.device == *link)).map(|(_, ip)| ip).collect())
}

/// A listener on another address may be meant for another network, as libvirt's DNS server is.
fn conflict(mapping: &PortMapping, listener: IpAddr, public: &[IpAddr]) -> Option<Verdict> {
    match mapping.host_ip.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified()) {
        _ if listener.is_unspecified() => Some(Verdict::Blocks),
        Some(ip) => (ip == listener).then_some(Verdict::Blocks),
        None if public.contains(&listener) => Some(Verdict::Blocks),
        None => (!listener.is_loopback()).then_some(Verdict::Differs),
    }
}
