//! The nodes as holders of Secrets and as peers of each other's proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use coracle_apimachinery::client::watch::RawObject;
use coracle_common::ingress::{holds_all_secrets, is_selected};
use coracle_ingress_state::report::NodeReport;
use coracle_network::overlay::plan::overlay_address;
use coracle_proxy::Peer;
use coracle_routes::table::Name;
use coracle_routes::{HTTP_PORT, HTTPS_PORT};
use serde::Deserialize;

use super::Authority;

/// What matters of a Node.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Node {
    pub is_server: bool,
    pub label: Option<String>,
    pub is_metered: bool,
    pub report: Option<NodeReport>,
    /// The overlay comes first, because it also leads to nodes behind NAT. Another plug-in has no such address.
    pub addresses: Vec<IpAddr>,
}

#[derive(Deserialize)]
struct Document {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    annotations: Option<Annotations>,
}

#[derive(Deserialize)]
struct Annotations {
    #[serde(rename = "coracle.io/ingress")]
    report: Option<String>,
}

impl Node {
    pub(super) fn read(object: &RawObject, authority: &dyn Authority) -> Option<Self> {
        let node = coracle_network::nodes::Node::parse(&object.json).ok()?;
        let Document { metadata } = serde_json::from_slice(&object.json).ok()?;
        let overlay = node.pod_cidrs.first().copied().map(overlay_address);
        let own = [node.internal_ips.first(), node.external_ips.first()].into_iter().flatten().copied();
        Some(Self {
            is_server: authority.is_server(&node.name),
            is_metered: node.is_metered,
            report: metadata.annotations.and_then(|all| all.report).as_deref().map(NodeReport::parse),
            addresses: overlay.into_iter().chain(own).collect(),
            label: node.ingress_label,
        })
    }

    fn has_proxy(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.takes_over)
    }

    fn holds_all(&self) -> bool {
        holds_all_secrets(self.label.as_deref(), self.is_server)
    }
}

/// The nodes that may run a proxy, by name.
pub(super) struct Selection<'a> {
    nodes: BTreeMap<&'a str, &'a Node>,
    /// The node of this server is about to register.
    expects_server: bool,
}

impl<'a> Selection<'a> {
    pub(super) fn new(all: &'a BTreeMap<Name, Node>, own_node: Option<&str>) -> Self {
        let is_any_true = all.values().any(|node| node.label.as_deref() == Some("true"));
        let selected = all.iter().filter(|(_, node)| is_selected(node.label.as_deref(), is_any_true));
        Self {
            nodes: selected.map(|(name, node)| (name.name.as_str(), node)).collect(),
            expects_server: own_node.is_some_and(|name| !all.contains_key(&Name::new("", name))),
        }
    }

    pub(super) fn peers(&self) -> BTreeMap<String, Peer> {
        let peer = |node: &Node| {
            let report = node.report.as_ref()?;
            // The link names the client's port, so any port will do. Firewalls most often admit these two.
            let mut ports = [HTTPS_PORT, HTTP_PORT].into_iter().chain(report.ports.keys().copied());
            let port = ports.find(|port| report.takes_over && report.serves(*port));
            let addresses = port.iter().flat_map(|port| node.addresses.iter().map(|ip| SocketAddr::new(*ip, *port)));
            Some(Peer {
                certificate: report.certificate.clone()?,
                addresses: addresses.collect(),
                holds_all: node.holds_all(),
                is_metered: node.is_metered,
            })
        };
        self.nodes.iter().filter_map(|(name, node)| Some(((*name).to_owned(), peer(node)?))).collect()
    }

    /// The nodes whose proxies take over clients.
    pub(super) fn proxies(&self) -> impl Iterator<Item = &'a str> {
        self.nodes.iter().filter(|(_, node)| node.has_proxy()).map(|(name, _)| *name)
    }

    pub(super) fn has_proxy_among(&self, names: &BTreeSet<String>) -> bool {
        names.iter().filter_map(|name| self.nodes.get(name.as_str())).any(|node| node.has_proxy())
    }

    /// Whether a node must be named as a holder for others to find it.
    pub(super) fn is_worth_naming(&self, name: &str) -> bool {
        self.nodes.get(name).is_some_and(|node| node.has_proxy() && !node.holds_all())
    }

    /// Whether any proxy holds all Secrets. A server that is down or restarts still counts, so that no outage spreads keys.
    pub(super) fn has_complete_proxy(&self) -> bool {
        let is_complete = |node: &&Node| node.holds_all() && (node.has_proxy() || node.report.is_none());
        self.expects_server || self.nodes.values().any(is_complete)
    }
}
