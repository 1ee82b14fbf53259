//! The likely cause of a probe that failed, and what helps.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;

use coracle_common::findings::Code;
use coracle_common::ingress::NODE_LABEL;
use coracle_common::overlay::OverlayBackend;
use coracle_common::overlay::probes::{Failure, Target};
use ipnet::IpNet;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::{Firewalls, INGRESS_FILE, PATH_MTU_REMEDY, Setup};
use crate::attach::PodLink;
use crate::firewall::verdict::{Packet, Source};
use crate::netlink::Socket;
use crate::nodes::Node;
use crate::overlay::probe::{Answers, Peer};
use crate::proxy::tables::{NF_FORWARD, NF_INPUT};
use crate::recall;

const WIREGUARD_REMEDY: &str = "check that UDP port 51820 passes between the nodes (`wg show` lists the handshakes), \
    or that the relay is on (docs/networking.md) and both nodes reach the same server";
const WEB_PORTS: [u16; 2] = [80, 443];

impl Setup {
    fn pod_ranges(&self) -> Vec<IpNet> {
        self.cluster_cidrs.iter().filter_map(|text| text.parse().ok()).collect()
    }

    fn cluster_ranges(&self) -> Vec<IpNet> {
        self.cluster_cidrs.iter().chain(&self.service_cidrs).filter_map(|text| text.parse().ok()).collect()
    }

    /// No packet of this machine can test that, so the rules decide.
    pub(super) fn closed_ingress(&self, agent_dir: &Path) -> Option<Failure> {
        let (pid, served): (u32, Vec<u16>) =
            serde_json::from_slice(&std::fs::read(agent_dir.join(INGRESS_FILE)).ok()?).ok()?;
        let closed = |port: &u16| {
            let commands = Firewalls::closed_to_clients(*port, &self.node_ips, &self.cluster_ranges(), None)?;
            Some((format!("{port}/tcp"), commands))
        };
        let served: Vec<u16> = WEB_PORTS.into_iter().filter(|port| pid == self.pid && served.contains(port)).collect();
        let (ports, commands): (Vec<_>, Vec<_>) = served.iter().filter_map(closed).unzip();
        let code =
            if ports.len() < served.len() { Code::FirewallBlocksIngressPort } else { Code::FirewallBlocksIngress };
        (!ports.is_empty()).then(|| Failure {
            code: code.into(),
            target: Target::Pod,
            what: format!(
                "the firewall of node {} drops connections to the ingress on {}",
                self.node_name,
                ports.join(" and ")
            ),
            remedy: format!(
                "run `{}` there and save the rules; if this node need not publish applications, as behind NAT, set \
                 the label {NODE_LABEL}=true on the nodes that should",
                commands.join("; ")
            ),
        })
    }

    /// What the filter chains get of a probe from the first of the `pods`: one packet for each possible destination.
    pub(super) fn packets(
        &self,
        agent_dir: &Path,
        pods: [&PodLink; 2],
        target: &Target,
        to: SocketAddr,
    ) -> Option<Vec<Packet>> {
        let mut socket = Socket::route().ok()?;
        let [input, output] = pods.map(|pod| Some((socket.link(&pod.name).ok()??.index, pod.name.clone())));
        let source = Source::Address(*pods[0].ips.iter().find(|ip| ip.is_ipv6() == to.is_ipv6())?);
        let (destination, port, protocol) = (to.ip(), to.port(), libc::IPPROTO_TCP as u8);
        let sent = Packet {
            hook: NF_FORWARD,
            input: input?,
            output: None,
            source,
            destination,
            protocol,
            port,
            is_dnat: false,
        };
        Some(match target {
            Target::Pod | Target::Node { .. } => vec![Packet { output, ..sent }],
            Target::Dns => {
                let is_dnat = self.api_service.is_some();
                let port = if is_dnat { crate::dns::LISTEN_PORT } else { port };
                vec![Packet { hook: NF_INPUT, protocol: libc::IPPROTO_UDP as u8, port, is_dnat, ..sent }]
            }
            Target::Service => {
                let own = socket.addresses().ok()?;
                let packet = |to: SocketAddr| {
                    let hook = if own.iter().any(|(_, ip)| *ip == to.ip()) { NF_INPUT } else { NF_FORWARD };
                    Packet { hook, destination: to.ip(), port: to.port(), is_dnat: true, ..sent.clone() }
                };
                api_endpoints(agent_dir).into_iter().filter(|it| it.is_ipv6() == to.is_ipv6()).map(packet).collect()
            }
        })
    }

    /// `firewalls` are those that drop the probe.
    pub(super) fn explain(&self, target: Target, to: SocketAddr, error: &io::Error, firewalls: &Firewalls) -> Failure {
        let (code, destination, remedy) = match target {
            Target::Service => (
                Code::ApiServiceUnreachable,
                format!("the Service kubernetes at {to}"),
                "check that a server runs and listens on the address in `kubectl get endpointslice kubernetes` \
                 (--advertise-address, --bind-address), and run `coracle status` there",
            ),
            Target::Dns => (
                Code::DnsUnreachable,
                format!("the cluster's DNS at {}", to.ip()),
                "check that `lo` has this address (`ip addr show lo`), and read the log",
            ),
            Target::Pod | Target::Node { .. } => (
                Code::PodNetworkBroken,
                "another pod on the same node".to_owned(),
                "check that forwarding is enabled (`sysctl net.ipv4.conf.default.forwarding`) and that no routing \
                 rule or network manager diverts the pod range (`ip rule`, `ip route`)",
            ),
        };
        let what = format!("a pod on node {} cannot reach {destination}", self.node_name);
        match firewalls.admit_pods(&self.pod_ranges()) {
            Some(commands) => blocked(target, &what, &commands),
            None => Failure { code: code.into(), target, what: format!("{what}: {error}"), remedy: remedy.into() },
        }
    }

    pub(super) fn without_key(&self, nodes: &[Node], peer: &Peer) -> Option<Failure> {
        let (own, other) = (&self.node_name, &peer.node);
        let is_missing = nodes.iter().any(|node| node.name == *other && node.public_key.is_none());
        (self.backend == OverlayBackend::WireguardNative && is_missing).then(|| Failure {
            code: Code::WireguardKeyMissing.into(),
            target: Target::Node { name: other.clone(), is_up: true },
            what: format!("a pod on node {own} cannot reach node {other}, which has published no WireGuard key"),
            remedy: format!("run `coracle status` on {other}, and upgrade Coracle there if it is older than on {own}"),
        })
    }

    pub(super) fn explain_peer(&self, peer: &Peer, answers: Answers, relayed: &BTreeSet<String>) -> Option<Failure> {
        let problem = Answers { machine: true, ..answers }.problem()?;
        let (own, other) = (&self.node_name, &peer.node);
        let is_silent = !(answers.small || answers.large || answers.datagram);
        let target = Target::Node { name: other.clone(), is_up: answers.machine || !is_silent };
        let what = format!("a pod on node {own} cannot reach node {other} ({})", peer.machine);
        // Relayed packets use neither the overlay's UDP port nor the path between the two machines.
        let is_relayed = relayed.contains(other);
        let closed = |port| Firewalls::closed_port(port, "udp", Some(peer.machine), &self.cluster_ranges());
        if let Some(commands) = self.backend.port().filter(|_| is_silent && !is_relayed).and_then(closed) {
            return Some(blocked(target, &what, &commands));
        }
        let check_relay = "check the connection of both nodes to the server that relays their traffic";
        let path = if is_relayed && is_silent {
            format!("{check_relay}, which pauses while Coracle is stopped on either node")
        } else if is_relayed && problem.code == Code::OverlayMtu {
            format!("{check_relay}; if it stalls on large packets, its path MTU is too low: {PATH_MTU_REMEDY}")
        } else if is_silent && self.backend == OverlayBackend::WireguardNative {
            WIREGUARD_REMEDY.to_owned()
        } else {
            problem.remedy.to_owned()
        };
        let (seen, remedy) = if is_silent {
            (
                "no response through the overlay",
                format!("run `coracle status` on {other}; if it shows no cause, {path}"),
            )
        } else {
            (problem.what, path)
        };
        Some(Failure { code: problem.code.into(), target, what: format!("{what}: {seen}"), remedy })
    }
}

fn blocked(target: Target, what: &str, commands: &str) -> Failure {
    Failure {
        code: Code::FirewallBlocks.into(),
        target,
        what: format!("{what}: the firewall of the pod's node drops the packets"),
        remedy: format!("run `{commands}` there and save the rules"),
    }
}

/// Where the Service `kubernetes` leads.
fn api_endpoints(agent_dir: &Path) -> Vec<SocketAddr> {
    let of_api = |slice: &EndpointSlice| {
        (slice.metadata.namespace.as_deref(), slice.metadata.name.as_deref()) == (Some("default"), Some("kubernetes"))
    };
    let stored = recall::stored(&agent_dir.join("net"), &recall::SLICES);
    let slice = stored.iter().filter_map(|json| serde_json::from_slice(json).ok()).find(of_api).unwrap_or_default();
    let port = slice.ports.iter().flatten().find_map(|port| u16::try_from(port.port?).ok());
    let addresses = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
    addresses.filter_map(|ip| Some(SocketAddr::new(ip.parse().ok()?, port?))).collect()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::diagnosis::{publish_relayed, relayed_nodes};

    fn setup(backend: OverlayBackend) -> Setup {
        Setup {
            pid: 1,
            namespace: None,
            instance_id: String::new(),
            node_name: "vps".to_owned(),
            node_ips: Vec::new(),
            cluster_cidrs: Vec::new(),
            service_cidrs: Vec::new(),
            api_service: None,
            cluster_dns: Vec::new(),
            cluster_domain: String::new(),
            backend,
            prefers_external_ips: false,
            mtu: 1450,
        }
    }

    #[test]
    fn the_remedy_for_a_relayed_node_names_the_server_and_only_for_lost_large_packets_the_mtu() {
        let folder = tempfile::tempdir().unwrap();
        publish_relayed(folder.path(), &BTreeSet::from(["home".to_owned()]));
        let relayed = relayed_nodes(folder.path());
        let (machine, overlay) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([10, 42, 1, 0]));
        let peer = Peer { node: "home".to_owned(), machine, overlay, mtu: 1450 };
        let small = Answers { small: true, ..Answers::default() };
        for backend in [OverlayBackend::Vxlan, OverlayBackend::WireguardNative] {
            for (answers, code) in [(Answers::default(), Code::OverlayUnreachable), (small, Code::OverlayMtu)] {
                let failure = setup(backend).explain_peer(&peer, answers, &relayed).unwrap();
                assert_eq!(failure.code.known(), Some(code));
                assert!(failure.remedy.contains("the server that relays"), "{failure:?}");
                assert_eq!(failure.remedy.ends_with(PATH_MTU_REMEDY), answers.small, "{failure:?}");
                assert!(!failure.remedy.contains("UDP"), "{failure:?}");
            }
            let direct = setup(backend).explain_peer(&peer, small, &BTreeSet::new()).unwrap();
            assert!(direct.remedy.contains("between the machines"), "{direct:?}");
        }
    }
}
