//! Traffic with machines that still run k3s. Nothing here applies unless a Node is pending.
//!
//! Flannel and kube-proxy may have stopped there, so a machine that has moved keeps what their last rules lead to: the identity of
//! flannel's VXLAN link, and the addresses of its pods.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use coracle_common::ingress::NAMESPACE;
use serde::{Deserialize, Serialize};

use crate::dns;
use crate::ipam::{self, Attachment};
use crate::netlink::route::{Mac, octets};
use crate::nft::Family;
use crate::nft::expr::{Address, Expr};
use crate::proxy::tables::{Map, Settings, address_registers, redirect, within};

/// Below `DATA/agent`.
const REPLACED_FILE: &str = "replaced-pods.json";
/// The container ports in Traefik's chart, with those of the ingress proxy.
const TRAEFIK_PORTS: [(u16, u16); 2] = [(8000, 80), (8443, 443)];

/// Flannel's VXLAN link of one family, as a Node's annotations have it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlannelLink {
    /// VXLAN network identifier.
    pub vni: u32,
    /// Hardware address.
    pub mac: Mac,
    /// Where its packets go.
    pub machine: IpAddr,
}

impl FlannelLink {
    /// From `backend-data` and `public-ip`. Other backends have other data.
    pub(crate) fn parse(data: Option<String>, machine: Option<String>) -> Option<Self> {
        #[derive(Deserialize)]
        struct Data {
            #[serde(rename = "VNI")]
            vni: u32,
            #[serde(rename = "VtepMAC")]
            mac: String,
        }
        let Data { vni, mac } = serde_json::from_str(&data?).ok()?;
        Some(Self {
            vni,
            mac: hex::decode(mac.replace(':', "")).ok()?.try_into().ok()?,
            machine: machine?.parse().ok()?,
        })
    }
}

/// A pod that k3s ran on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerPod {
    /// `metadata.uid`, which must be usable as a file name.
    pub uid: String,
    /// `metadata.namespace`.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
    /// Primary family first.
    pub ips: Vec<IpAddr>,
}

/// The addresses of this machine's pods that built-in components have replaced.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Replaced {
    dns: Vec<IpAddr>,
    ingress: Vec<IpAddr>,
}

/// Has the pods get these addresses again. The agent of `agent_dir` must not run.
///
/// # Errors
/// A file cannot be written.
pub fn keep_addresses(agent_dir: &Path, pods: Vec<FormerPod>) -> io::Result<()> {
    let of = |prefix: &str| {
        let found = pods.iter().filter(|pod| pod.namespace == NAMESPACE && pod.name.starts_with(prefix));
        found.flat_map(|pod| pod.ips.clone()).collect()
    };
    let replaced = Replaced { dns: of("coredns-"), ingress: of("traefik-") };
    for FormerPod { uid, namespace, name, ips } in pods {
        ipam::record_former(agent_dir, &Attachment { uid, namespace, name, ips, ..Attachment::default() })?;
    }
    ipam::write_by_rename(&agent_dir.join(REPLACED_FILE), &replaced)
}

/// What the service proxy serves for pending nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirects {
    /// The addresses of those nodes.
    pending: BTreeSet<IpAddr>,
    replaced: Replaced,
}

impl Redirects {
    /// `None` without pending nodes.
    pub(crate) fn load(agent_dir: &Path, pending: &BTreeSet<IpAddr>) -> Option<Self> {
        (!pending.is_empty()).then(|| {
            // A machine that never ran flannel has no such file.
            let bytes = std::fs::read(agent_dir.join(REPLACED_FILE)).unwrap_or_default();
            Self { pending: pending.clone(), replaced: serde_json::from_slice(&bytes).unwrap_or_default() }
        })
    }

    /// The last rules of the chain `prerouting`.
    pub(crate) fn rules(&self, settings: &Settings) -> Vec<Vec<Expr>> {
        let fits = |ip: &&IpAddr| Family::of(**ip) == settings.family;
        // A replaced pod's address may have gone to another one.
        let mut rules = vec![vec![
            Expr::Address(Address::Destination, 0),
            Expr::Address(Address::Destination, address_registers(settings.family)),
            Expr::InSet(0, Map::Hairpin.name().into()),
            Expr::Return,
        ]];
        if let Some(node) = settings.node_ip {
            for ip in self.replaced.ingress.iter().filter(fits) {
                rules.extend(TRAEFIK_PORTS.map(|(from, to)| redirect(libc::IPPROTO_TCP, (*ip, from), (node, to))));
            }
        }
        let Some(responder) = settings.cluster_dns.map(|ip| (ip, dns::LISTEN_PORT)) else { return rules };
        // The endpoints of `kube-dns` are the network address of the pod range with flannel, and otherwise the node's address.
        for protocol in [libc::IPPROTO_UDP, libc::IPPROTO_TCP] {
            let in_range = self.replaced.dns.iter().filter(fits).chain(&settings.ingress_source);
            rules.extend(in_range.map(|ip| redirect(protocol, (*ip, dns::PORT), responder)));
            let Some(node) = settings.node_ip else { continue };
            // That may be a public one.
            let machines = self.pending.iter().filter(fits);
            let clients = machines.map(|ip| vec![Expr::Address(Address::Source, 0), Expr::Equal(0, octets(*ip))]);
            let clients = clients.chain(settings.cluster_cidr.map(|pods| within(Address::Source, pods, true)));
            rules.extend(clients.map(|test| [test, redirect(protocol, (node, dns::LISTEN_PORT), responder)].concat()));
        }
        rules
    }
}
