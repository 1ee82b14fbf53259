//! Whether the pods still fit their nodes, and what fails while only some machines have moved.

use std::collections::BTreeMap;

use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::json::{items, text, text_at};
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::resource::PodResources;
use coracle_kubelet::node::Machine;
use coracle_kubelet::node::reserves::Reserves;
use serde_json::Value;

use super::{Options, has_ended, kind_of, name_of};
use crate::report::{Report, Verdict};

/// The largest default threshold for evictions, which pods cannot request either.
const EVICTION_MEMORY: i64 = 100 << 20;

#[derive(Default)]
pub(super) struct Nodes {
    nodes: Vec<Node>,
    /// Bytes of memory, by node.
    requests: BTreeMap<String, i64>,
    has_policies: bool,
}

struct Node {
    name: String,
    is_ready: bool,
    /// Bytes, unless k3s reserves some: those settings move too.
    memory: Option<i64>,
    backend: String,
    /// Where flannel receives packets, if Coracle will not send them there.
    tunnel: Option<String>,
    is_behind_nat: bool,
}

impl Nodes {
    pub(super) fn add(&mut self, object: &Value) {
        match kind_of(object) {
            ("", "Node") => {
                let memory = |key: &str| Some(Quantity::parse(text(&object["status"][key], "memory")).ok()?.value());
                let annotations = &object["metadata"]["annotations"];
                let flannel = |key: &str| text(annotations, &format!("flannel.alpha.coreos.com/{key}")).to_owned();
                let (backend, address) = (flannel("backend-type"), flannel("public-ip"));
                let is_used = items(&object["status"]["addresses"])
                    .any(|it| text(it, "address") == address && (it["type"] == "InternalIP" || backend == "wireguard"));
                self.nodes.push(Node {
                    name: name_of(object).1.to_owned(),
                    is_ready: is_true_json(object, "Ready"),
                    memory: memory("capacity").filter(|all| memory("allocatable") >= Some(all - EVICTION_MEMORY)),
                    backend,
                    tunnel: (!["", "0.0.0.0"].contains(&address.as_str()) && !is_used).then_some(address),
                    is_behind_nat: !flannel("public-ip-overwrite").is_empty(),
                });
            }
            ("", "Pod") if !has_ended(object) => {
                let request = PodResources::from_json_pod(object).requests().get("memory").map_or(0, Quantity::value);
                let sum = self.requests.entry(text_at(object, "/spec/nodeName").to_owned()).or_default();
                *sum = sum.saturating_add(request);
            }
            ("networking.k8s.io", "NetworkPolicy") => self.has_policies = true,
            _ => {}
        }
    }

    pub(super) fn finish(self, options: &Options, report: &mut Report) {
        for node in &self.nodes {
            let subject = format!("Node {}", node.name);
            if !node.is_ready {
                let text = "it is not Ready, and its pods are not replaced until it has moved";
                report.differs("node-not-ready", &subject, text, "repair the machine, or delete the Node");
            }
            if let Some(address) = node.tunnel.as_ref().filter(|_| self.nodes.len() > 1) {
                let text =
                    format!("flannel reaches it at {address}, but Coracle sends the traffic of pods to its InternalIP");
                if node.is_behind_nat {
                    let remedy = "connect the nodes at their node-ip, and remove the annotation public-ip-overwrite";
                    report.add_caused("NAT", Verdict::Blocks, "node-address", &subject, &text, &remedy);
                } else {
                    let remedy = "to keep the path, set node-ip to that address";
                    report.add_caused("interface", Verdict::Differs, "node-address", &subject, &text, &remedy);
                }
            }
            let Some(memory) = node.memory.filter(|_| !options.nodes_with_reserves.contains(&node.name)) else {
                continue;
            };
            let mut machine = Machine::default();
            machine.memory = memory;
            let left = Reserves::default().pod_share(&machine).memory - EVICTION_MEMORY.min(memory / 10);
            if let Some(requested) = self.requests.get(&node.name).filter(|requested| **requested > left) {
                let text = format!(
                    "its pods request {}Mi of memory, and Coracle's reserves leave {}Mi",
                    requested >> 20,
                    left >> 20
                );
                let remedy = "lower the requests, or add system-reserved=memory=0 and kube-reserved=memory=0 to its kubelet-arg and restart k3s";
                report.add_caused("reserves", Verdict::Blocks, "node-memory", &subject, &text, &remedy);
            }
        }
        let is_foreign = |node: &Node| !["", "vxlan", "host-gw"].contains(&node.backend.as_str());
        let gaps = [
            (
                self.nodes.iter().any(is_foreign),
                "flannel-backend",
                "its pods reach neither the cluster's DNS nor the pods of moved machines",
            ),
            (options.disabled.contains("kube-proxy"), "disable-kube-proxy", "its pods do not reach the cluster's DNS"),
            (
                self.has_policies,
                "NetworkPolicies",
                "rules that select the pods of CoreDNS or Traefik do not match there",
            ),
        ];
        for (_, subject, effect) in gaps.into_iter().filter(|(applies, ..)| *applies && self.nodes.len() > 1) {
            let text = format!("until a machine has moved, {effect}");
            report.differs("transition", subject, text, "move all machines right after one another");
        }
    }
}
