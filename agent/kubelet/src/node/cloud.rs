//! What changes with `--cloud-provider external`: a cloud controller manager sets the node's provider ID, addresses and instance type.

use coracle_apimachinery::load_balancer::OWN_PROVIDER;
use coracle_common::findings::Finding;
use k8s_openapi::api::core::v1::{Node, NodeStatus, Taint};

use crate::AgentConfig;

/// A cloud controller manager initializes the nodes that have this taint, and removes it.
const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// The addresses of `--node-ip`, which the controller checks against those of the instance and puts first.
pub const PROVIDED_IP: &str = "alpha.kubernetes.io/provided-node-ip";

/// The taints to register with.
pub fn taints(config: &AgentConfig) -> Vec<Taint> {
    let mut taints = config.node_taints.clone();
    if config.has_cloud_provider && !taints.iter().any(|taint| taint.key == UNINITIALIZED) {
        let (key, effect) = (UNINITIALIZED.to_owned(), "NoSchedule".to_owned());
        taints.push(Taint { key, effect, value: Some("true".to_owned()), time_added: None });
    }
    taints
}

/// The provider ID to register with. It cannot change later, so none is invented for a cloud's node.
pub fn provider_id(config: &AgentConfig) -> Option<String> {
    config
        .provider_id
        .clone()
        .or_else(|| (!config.has_cloud_provider).then(|| format!("{OWN_PROVIDER}{}", config.node_name)))
}

/// The value of [`PROVIDED_IP`].
pub fn provided_ip(config: &AgentConfig) -> Option<String> {
    let ips: Vec<String> = config.node_ips.iter().map(ToString::to_string).collect();
    (config.has_cloud_provider && config.are_node_ips_given).then(|| ips.join(","))
}

/// The [`PROVIDED_IP`] of a Node.
pub fn provided_ip_of(node: &Node) -> Option<&String> {
    node.metadata.annotations.as_ref()?.get(PROVIDED_IP)
}

/// Whether the Node was created without a cloud provider, so that no controller will initialize it.
fn predates_provider(node: &Node) -> bool {
    node.spec.as_ref().and_then(|spec| spec.provider_id.as_deref()).is_some_and(|id| id.starts_with(OWN_PROVIDER))
}

/// Leaves the addresses to the controller. The node only fills in the first ones, since the controller's own pod needs a network.
pub fn leave_addresses(config: &AgentConfig, held: &Node, wanted: &mut NodeStatus) {
    let has_addresses =
        held.status.as_ref().and_then(|status| status.addresses.as_ref()).is_some_and(|all| !all.is_empty());
    if config.has_cloud_provider && has_addresses && !predates_provider(held) {
        wanted.addresses = None;
    }
}

/// Why the cloud provider has not initialized the node.
pub fn finding(config: &AgentConfig, held: &Node) -> Option<Finding> {
    let name = &config.node_name;
    let is_tainted =
        held.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).any(|taint| taint.key == UNINITIALIZED);
    if config.has_cloud_provider && predates_provider(held) {
        return Some(Finding::new(
            "--cloud-provider has no effect: the node was registered without it, and its provider ID cannot change",
            format!("drain the node and run `kubectl delete node {name}`; it then registers again"),
        ));
    }
    is_tainted.then(|| {
        Finding::new(
            format!("the node waits for a cloud controller manager: only pods that tolerate {UNINITIALIZED} are scheduled on it"),
            format!(
                "install the provider's cloud controller manager, or read its log for this node; without a cloud, remove \
                 --cloud-provider and run `kubectl taint node {name} {UNINITIALIZED}-`"
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config() -> AgentConfig {
        AgentConfig { has_cloud_provider: true, ..AgentConfig::new("/data".into(), "n1".into()) }
    }

    #[test]
    fn a_new_node_is_tainted_once_and_names_only_what_was_given() {
        let mut config = AgentConfig { node_ips: vec![[192, 0, 2, 1].into()], ..config() };
        assert_eq!((provider_id(&config), provided_ip(&config)), (None, None));
        (config.node_taints, config.are_node_ips_given) = (taints(&config), true);
        assert_eq!((taints(&config).len(), provided_ip(&config).as_deref()), (1, Some("192.0.2.1")));
        assert!(!crate::node::labels(&config).keys().any(|key| key.ends_with("instance-type")));
    }

    #[test]
    fn addresses_are_left_alone_unless_there_are_none_or_no_controller_will_come() {
        let some = json!([{"type": "InternalIP", "address": "192.0.2.9"}]);
        for (id, addresses, is_written, has_finding) in [
            ("cloud://1", &some, false, false),
            ("cloud://1", &json!([]), true, false),
            ("coracle://n1", &some, true, true),
        ] {
            let held = json!({"spec": {"providerID": id}, "status": {"addresses": addresses}});
            let held: Node = serde_json::from_value(held).unwrap();
            let mut wanted = NodeStatus { addresses: Some(Vec::new()), ..NodeStatus::default() };
            leave_addresses(&config(), &held, &mut wanted);
            assert_eq!((wanted.addresses.is_some(), finding(&config(), &held).is_some()), (is_written, has_finding));
        }
    }
}
