//! Which Services precede the ingress proxy on the nodes' addresses: those that had a port before the routes did.
//!
//! The leader records them on the proxy's Service. The age of a Service proves nothing, because its ports can be edited.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The namespace of [`SERVICE`].
pub const NAMESPACE: &str = "kube-system";
/// The Service that exists while there are routes, and lists their ports. Nodes run a proxy only while it exists.
pub const SERVICE: &str = "coracle-ingress";
/// Marks the objects that the ingress controller writes in place of those of Traefik.
pub const TRAEFIK_LABEL: &str = "coracle.io/traefik-service";
/// The annotation in which a Node reports the ports that it serves and refuses.
pub const REPORT_ANNOTATION: &str = "coracle.io/ingress";
/// The annotation of [`SERVICE`] that holds the [`PortHolders`].
pub const HOLDERS_ANNOTATION: &str = "coracle.io/port-holders";

/// The earlier holders of each TCP port. The proxy yields a port without an entry to every Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortHolders(pub BTreeMap<u16, Vec<Holder>>);

/// A Service that had a port first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub uid: String,
    /// The only address on which it has the port, if that is in no Node's status. It may be a node's floating address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
}

impl PortHolders {
    /// Reads the annotation. An invalid one counts as absent, and the leader replaces it.
    pub fn parse(annotation: Option<&str>) -> Self {
        annotation.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Whether a Service may have a port on a node with a proxy: on one address, or with `None` on all.
    pub fn admits(&self, port: u16, namespace: &str, uid: &str, address: Option<IpAddr>) -> bool {
        let is_same = |holder: &Holder| holder.uid == uid && (holder.address.is_none() || holder.address == address);
        // Whoever writes Services there can also write the record.
        namespace == NAMESPACE || self.0.get(&port).is_none_or(|holders| holders.iter().any(is_same))
    }
}
