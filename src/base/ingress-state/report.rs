//! Which ports each node serves or refuses. A node writes this to an annotation of its Node while there are routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::conditions::find_json;
use coracle_apimachinery::failover::is_presumed_serving;
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::ordering::Gather;
pub use coracle_common::ingress::REPORT_ANNOTATION as ANNOTATION;
use serde_json::{Value, json};

use crate::service::PORTS_MAX;

/// Bytes of a reason that are read: its author may be a compromised node.
const REASON_MAX: usize = 300;
/// Bytes of a certificate, which all nodes receive.
const CERTIFICATE_MAX: usize = 1024;

/// The content of [`ANNOTATION`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// `None` for a port that is served, otherwise why it is not.
    pub ports: BTreeMap<u16, Option<String>>,
    /// By which other proxies know this one, as DER in base64.
    pub certificate: Option<String>,
    /// Whether it takes over the clients of other proxies. One of the previous release does not, nor one without any port.
    pub takes_over: bool,
}

impl NodeReport {
    /// Reads an annotation, and skips what is invalid in it.
    pub fn parse(annotation: &str) -> Self {
        let report: Value = serde_json::from_str(annotation).unwrap_or_default();
        let ports = report["ports"].as_object().into_iter().flatten().filter_map(|(port, reason)| {
            Some((
                port.parse().ok()?,
                reason.as_str().map(|text| text[..text.floor_char_boundary(REASON_MAX)].to_owned()),
            ))
        });
        let certificate = report["certificate"].as_str().filter(|text| text.len() <= CERTIFICATE_MAX);
        let takes_over = certificate.is_some() && report["takesOver"] == true;
        Self { ports: ports.take(PORTS_MAX).collect(), certificate: certificate.map(str::to_owned), takes_over }
    }

    /// The text of the annotation.
    pub fn to_json(&self) -> String {
        let ports = self.ports.iter().map(|(port, reason)| (port.to_string(), json!(reason)));
        let ports = Value::Object(ports.collect());
        json!({"ports": ports, "certificate": self.certificate, "takesOver": self.takes_over}).to_string()
    }

    /// Whether the node accepts connections on a port.
    pub fn serves(&self, port: u16) -> bool {
        matches!(self.ports.get(&port), Some(None))
    }
}

/// A ready node that has reported its ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    /// Its external addresses, or without any its internal ones.
    pub addresses: Vec<IpAddr>,
    pub internal_addresses: Vec<IpAddr>,
    pub report: NodeReport,
}

impl Node {
    /// `None` for a Node that is not presumed to serve, is being deleted or has no report.
    pub fn parse(node: &Value) -> Option<Self> {
        let (metadata, status) = (&node["metadata"], &node["status"]);
        let report = NodeReport::parse(metadata["annotations"][ANNOTATION].as_str()?);
        let ready = find_json(node, "Ready")?;
        let serves = is_presumed_serving(text(ready, "status"), ready["reason"].as_str());
        let of_type = |kind: &str| -> Vec<IpAddr> {
            let typed = items(&status["addresses"]).filter(|one| one["type"] == kind);
            typed.filter_map(|one| text(one, "address").parse().ok()).collect()
        };
        let (external, internal_addresses) = (of_type("ExternalIP"), of_type("InternalIP"));
        let addresses = if external.is_empty() { internal_addresses.clone() } else { external };
        let name = text(metadata, "name").to_owned();
        (serves && metadata["deletionTimestamp"].is_null()).then_some(Self {
            name,
            addresses,
            internal_addresses,
            report,
        })
    }
}

/// Whether any node serves each wanted port, and otherwise why not. A port is absent until a node has decided on it.
pub fn ports(nodes: &[Node], wanted: &BTreeSet<u16>) -> BTreeMap<u16, Result<(), String>> {
    let published = crate::service::published(wanted);
    let outcome = |port: u16| {
        if !published.contains(&port) {
            return Some(Err(format!("the routes of a cluster can use at most {PORTS_MAX} ports")));
        }
        if nodes.iter().any(|node| node.report.serves(port)) {
            return Some(Ok(()));
        }
        let refusal = |node: &Node| Some(format!("on node {}, {}", node.name, node.report.ports.get(&port)?.as_ref()?));
        nodes.iter().find_map(refusal).map(Err)
    };
    wanted.iter().filter_map(|port| Some((*port, outcome(*port)?))).gather()
}

/// The addresses of the nodes that serve all of these ports, sorted.
pub fn addresses(nodes: &[Node], ports: &BTreeSet<u16>) -> Vec<IpAddr> {
    let serving = nodes.iter().filter(|node| ports.iter().all(|port| node.report.serves(*port)));
    serving.flat_map(|node| &node.addresses).copied().gather::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn node(number: u8, ports: &[(u16, Option<&str>)]) -> Node {
        let ports = ports.iter().map(|(port, why)| (*port, why.map(str::to_owned))).collect();
        let report = NodeReport { ports, ..NodeReport::default() };
        let status = json!({
            "conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [
                {"type": "InternalIP", "address": format!("192.0.2.{number}")},
                {"type": "ExternalIP", "address": format!("203.0.113.{number}")},
            ],
        });
        let metadata = json!({"name": format!("n{number}"), "annotations": {ANNOTATION: report.to_json()}});
        Node::parse(&json!({"metadata": metadata, "status": status})).unwrap()
    }

    #[test]
    fn a_port_is_served_refused_or_pending() {
        let nodes = [node(1, &[(80, None), (22, Some("reserved"))]), node(2, &[(80, Some("taken")), (443, None)])];
        let found = ports(&nodes, &[22, 80, 443, 8080].into());
        assert_eq!(found, [(22, Err("on node n1, reserved".to_owned())), (80, Ok(())), (443, Ok(()))].into());
        assert_eq!(format!("{:?}", addresses(&nodes, &[80].into())), "[203.0.113.1]");
        assert!(addresses(&nodes, &[80, 443].into()).is_empty());
    }

    #[test]
    fn an_isolated_server_keeps_the_addresses_of_silent_nodes() {
        for (reason, expected) in [("ServerIsolated", true), ("NodeStatusUnknown", false)] {
            let node = json!({"metadata": {"annotations": {ANNOTATION: "{}"}},
                "status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": reason}]}});
            assert_eq!(Node::parse(&node).is_some(), expected, "{reason}");
        }
    }

    #[test]
    fn many_ports_never_displace_80_and_443() {
        let found = ports(&[], &(1..=1000).collect());
        assert_eq!(found.len(), 1000 - PORTS_MAX);
        assert!(!found.contains_key(&443) && found[&1000].is_err());
    }
}
