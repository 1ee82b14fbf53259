//! Services, their endpoints, and NetworkPolicies.

use coracle_apimachinery::selector::Labels;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::{List, Metadata, Object, Port, Present, Text, nullable};

pub(crate) type Service = Object<ServiceSpec, Addresses>;
pub(crate) type NetworkPolicy = Object<PolicySpec, Present>;

fields! {
    struct ServiceSpec {
        #[serde(rename = "type")]
        kind: Text,
        selector: Labels,
        ports: List<ServicePort>,
        #[serde(rename = "clusterIP")]
        cluster_ip: Text,
        external_name: Text,
        load_balancer_class: Option<Text>,
    }

    struct ServicePort {
        name: Text,
        port: u16,
        target_port: Option<Port>,
        protocol: Option<Text>,
        app_protocol: Text,
        node_port: u16,
    }

    struct Addresses {
        load_balancer: LoadBalancer,
    }

    struct LoadBalancer {
        ingress: List<Address>,
    }

    struct Address {
        ip: Text,
        hostname: Text,
    }

    struct EndpointSlice {
        metadata: Metadata,
        #[serde(deserialize_with = "nullable")]
        endpoints: List<Endpoint>,
    }

    struct Endpoint {
        conditions: EndpointConditions,
    }

    struct EndpointConditions {
        ready: Option<bool>,
    }

    struct PolicySpec {
        pod_selector: LabelSelector,
        policy_types: List<Text>,
        ingress: List<PolicyRule>,
        egress: List<PolicyRule>,
    }

    struct PolicyRule {
        ports: List<PolicyPort>,
        #[serde(rename = "from", alias = "to")]
        peers: List<Peer>,
    }

    struct PolicyPort {
        protocol: Option<Text>,
        port: Option<Port>,
        end_port: Option<u16>,
    }

    struct Peer {
        ip_block: Option<Present>,
        namespace_selector: Option<Box<LabelSelector>>,
        pod_selector: Option<Box<LabelSelector>>,
    }
}

impl Service {
    /// Kubernetes ignores the selector of an alias.
    pub(crate) fn has_selector(&self) -> bool {
        !self.is_alias() && self.spec.selector.iter().next().is_some()
    }

    pub(crate) fn is_alias(&self) -> bool {
        &*self.spec.kind == "ExternalName"
    }

    pub(crate) fn port(&self, wanted: &Port) -> Option<&ServicePort> {
        self.spec.ports.iter().find(|port| match wanted {
            Port::Number(number) => port.port == *number,
            Port::Name(name) => port.name == *name,
        })
    }
}

impl ServicePort {
    pub(crate) fn target(&self) -> Port {
        self.target_port.clone().unwrap_or(Port::Number(self.port))
    }

    pub(crate) fn protocol(&self) -> &str {
        self.protocol.as_deref().unwrap_or("TCP")
    }
}
