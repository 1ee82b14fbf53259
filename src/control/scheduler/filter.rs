//! Which nodes a pod fits on, plug-in by plug-in in upstream's order, with upstream's reasons.

use std::rc::Rc;

use coracle_apimachinery::node_features::Features;
use coracle_apimachinery::taint::{SCHEDULING, find_untolerated, is_tolerated};
use k8s_openapi::api::core::v1::Taint;

use super::devices::Attempt;
use super::interpod::AffinityState;
use super::pod_info::PodInfo;
use super::spread::SpreadState;
use super::world::{ClusterSnapshot, Node};
use super::{csi, volumes};

/// A plug-in that can reject a node; what later makes the pod worth another try depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Plugin {
    NodeUnschedulable,
    NodeName,
    TaintToleration,
    NodeAffinity,
    NodePorts,
    NodeResourcesFit,
    VolumeRestrictions,
    NodeVolumeLimits,
    VolumeBinding,
    PodTopologySpread,
    InterPodAffinity,
    DynamicResources,
    NodeDeclaredFeatures,
    /// Parts of DynamicResources that other changes help: the state of a claim, a faulty selector, a search past its budget.
    ResourceClaim,
    DeviceSelector,
    DeviceSearch,
}

/// Why a pod does not fit on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// Who says so.
    pub plugin: Plugin,
    /// In upstream's words.
    pub reasons: Vec<String>,
    /// Deleting pods from the node would not help.
    pub unresolvable: bool,
}

impl Rejection {
    /// A rejection for one reason.
    pub fn new(plugin: Plugin, reason: &str, unresolvable: bool) -> Rejection {
        Rejection { plugin, reasons: vec![reason.to_owned()], unresolvable }
    }
}

/// What is computed once per pod, over all nodes.
#[derive(Clone)]
pub struct PodState {
    exclusive: volumes::ExclusiveClaims,
    affinity: Option<AffinityState>,
    spread: Option<SpreadState>,
    /// Independent of the pods on a node, so copies share it.
    pub devices: Option<Rc<Attempt>>,
}

impl PodState {
    /// Prepares for a pod.
    pub fn new(world: &ClusterSnapshot, pod: &PodInfo) -> PodState {
        PodState {
            exclusive: volumes::ExclusiveClaims::new(world, pod),
            affinity: AffinityState::new(world, pod),
            spread: SpreadState::new(world, pod),
            devices: None,
        }
    }

    /// As if `other` were added to (or removed from) a node.
    pub fn adjust(&mut self, world: &ClusterSnapshot, pod: &PodInfo, other: &PodInfo, node: &Node, added: bool) {
        self.exclusive.adjust(other, added);
        if let Some(affinity) = &mut self.affinity {
            affinity.adjust(world, pod, other, node, added);
        }
        if let Some(spread) = &mut self.spread {
            spread.adjust(pod, other, node, added);
        }
    }
}

/// Whether the pod fits on the node as it is.
pub fn check(world: &ClusterSnapshot, state: &PodState, pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
    unschedulable(pod, node)?;
    name(pod, node)?;
    taints(pod, node)?;
    affinity(pod, node)?;
    ports(pod, node)?;
    resources(pod, node, state.devices.as_deref())?;
    state.exclusive.check()?;
    csi::check_limits(world, pod, node)?;
    volumes::check(world, pod, node)?;
    if let Some(spread) = &state.spread {
        spread.check(pod, node)?;
    }
    if let Some(affinity) = &state.affinity {
        affinity.check(pod, node)?;
    }
    if let Some(devices) = &state.devices {
        devices.check(&world.devices, pod, node)?;
    }
    features(pod.template.features, node)
}

/// Whether the node's kubelet has these features.
pub(crate) fn features(needed: Features, node: &Node) -> Result<(), Rejection> {
    let missing = node.kubelet.missing(needed);
    if missing.is_empty() {
        return Ok(());
    }
    let reason = match node.kubelet.is_outdated_agent {
        true => format!("node(s) need an upgrade of their agent for {missing}"),
        false => "node(s) didn't match Pod's required features".to_owned(),
    };
    Err(Rejection::new(Plugin::NodeDeclaredFeatures, &reason, true))
}

fn unschedulable(pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
    let taint = || Taint {
        key: coracle_apimachinery::taint::UNSCHEDULABLE.to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    if node.unschedulable && !is_tolerated(&pod.template.tolerations, &taint()) {
        return Err(Rejection::new(Plugin::NodeUnschedulable, "node(s) were unschedulable", true));
    }
    Ok(())
}

fn name(pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
    match &pod.node {
        Some(wanted) if **wanted != *node.name => {
            Err(Rejection::new(Plugin::NodeName, "node(s) didn't match the requested node name", true))
        }
        _ => Ok(()),
    }
}

fn taints(pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
    if find_untolerated(&node.taints, &pod.template.tolerations, &SCHEDULING).is_none() {
        return Ok(());
    }
    Err(Rejection::new(Plugin::TaintToleration, "node(s) had untolerated taint(s)", true))
}

fn affinity(pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
    if pod.admits_node(&node.name, &node.labels) {
        return Ok(());
    }
    Err(Rejection::new(Plugin::NodeAffinity, "node(s) didn't match Pod's node affinity/selector", true))
}

fn ports(pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
    let mut taken = node.pods.iter().flat_map(|other| &other.template.host_ports);
    if !pod.template.host_ports.is_empty() && taken.any(|port| port.conflicts_with_any(&pod.template.host_ports)) {
        let reason = "node(s) didn't have free ports for the requested pod ports";
        return Err(Rejection::new(Plugin::NodePorts, reason, false));
    }
    Ok(())
}

fn resources(pod: &PodInfo, node: &Node, devices: Option<&Attempt>) -> Result<(), Rejection> {
    let mut reasons = Vec::new();
    let mut unresolvable = false;
    if node.pods.len() + 1 > node.max_pods {
        reasons.push("Too many pods".to_owned());
    }
    let mut need = |name: &str, wanted: i64, used: i64, all: i64| {
        if wanted > 0 && wanted > all - used {
            reasons.push(format!("Insufficient {name}"));
            unresolvable |= wanted > all;
        }
    };
    let (wanted, used, all) = (&pod.template.requests, &node.requested, &node.allocatable);
    need("cpu", wanted.milli_cpu, used.milli_cpu, all.milli_cpu);
    need("memory", wanted.memory, used.memory, all.memory);
    need("ephemeral-storage", wanted.ephemeral_storage, used.ephemeral_storage, all.ephemeral_storage);
    for (name, wanted) in &wanted.scalars {
        if devices.is_some_and(|devices| devices.provides(name, node)) {
            continue;
        }
        let amount = |resources: &super::pod_info::Resources| resources.scalars.get(name).copied().unwrap_or(0);
        need(name, *wanted, amount(used), amount(all));
    }
    if reasons.is_empty() {
        return Ok(());
    }
    Err(Rejection { plugin: Plugin::NodeResourcesFit, reasons, unresolvable })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod, world};
    use serde_json::{Value, json};

    fn verdict(node_extra: Value, pod_extra: Value) -> Option<Vec<String>> {
        let world = world(&[node("a", node_extra)], &[]);
        let pod = pod("p", pod_extra);
        let state = PodState::new(&world, &pod);
        check(&world, &state, &pod, world.node("a").unwrap()).err().map(|rejection| rejection.reasons)
    }

    fn rejected(node_extra: Value, pod_extra: Value, reason: &str) {
        assert_eq!(verdict(node_extra, pod_extra), Some(vec![reason.to_owned()]));
    }

    #[test]
    fn a_pod_goes_only_to_a_node_that_has_its_features() {
        let rules = json!([{"action": "RestartAllContainers"}]);
        let restarts = json!({"spec": {"containers": [{"name": "c", "restartPolicyRules": rules}]}});
        let declares = json!({"status": {"declaredFeatures": coracle_apimachinery::node_features::declared()}});
        assert_eq!(verdict(declares, restarts.clone()), None);
        rejected(json!({}), restarts, "node(s) didn't match Pod's required features");
        let projected = json!({"sources": [{"podCertificate": {"signerName": "example.com/s", "keyType": "ED25519"}}]});
        let certified = json!({"spec": {"volumes": [{"name": "v", "projected": projected}]}});
        assert_eq!(verdict(json!({}), certified.clone()), None);
        let outdated = crate::testing::outdated();
        assert_eq!(verdict(outdated.clone(), json!({})), None);
        rejected(outdated, certified, "node(s) need an upgrade of their agent for PodCertificateRequest");
    }

    #[test]
    fn each_plugin_rejects_with_upstreams_words() {
        let requests = |what: Value| json!({"spec": {"containers": [{"name": "c", "resources": {"requests": what}}]}});
        assert_eq!(verdict(json!({}), json!({})), None);
        rejected(json!({"spec": {"unschedulable": true}}), json!({}), "node(s) were unschedulable");
        rejected(
            json!({}),
            json!({"spec": {"nodeSelector": {"x": "y"}}}),
            "node(s) didn't match Pod's node affinity/selector",
        );
        rejected(
            json!({"spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}}),
            json!({}),
            "node(s) had untolerated taint(s)",
        );
        rejected(json!({}), requests(json!({"cpu": "9"})), "Insufficient cpu");
        rejected(json!({}), requests(json!({"example.com/gpu": "1"})), "Insufficient example.com/gpu");
        rejected(json!({"status": {"allocatable": {"pods": "0"}}}), json!({}), "Too many pods");
        assert_eq!(
            verdict(json!({}), requests(json!({"cpu": "9", "memory": "9Ti"}))),
            Some(vec!["Insufficient cpu".to_owned(), "Insufficient memory".to_owned()])
        );
    }
}
