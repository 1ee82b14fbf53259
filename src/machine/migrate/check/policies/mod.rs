//! Network policies whose effect changes when k3s's packaged components lose their pods.
//!
//! Policies add to and override each other, so no rule is judged alone. Each connection between a workload and a component is
//! decided by all policies twice: with the component's pod as the peer, and with what replaces it.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `kubernetes`, `cilium`, `calico`, `calico_selector` | translate the kinds of policy |
//! | `model` | their common form, and the decision about a connection |
//! | `inventory` | the workloads and nodes |
//! | `flows` | the components, and the connections to and from them |
//! | `comparison` | what changes for one workload |

mod calico;
mod calico_selector;
mod cilium;
mod comparison;
mod flows;
mod inventory;
mod kubernetes;
mod model;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::text_at;
use serde_json::Value;

use self::comparison::{Change, Comparison, Effect};
use self::flows::{COMPONENTS, Flow, TRAEFIK};
use self::inventory::{Inventory, Workload};
use self::model::{Action, DEFAULT_TIER, Endpoint, Policy};
use super::{Options, kind_of, name_of};
use crate::report::Report;

const CODE: &str = "network-policy";

/// What enforces policies after the migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Enforcer {
    BuiltIn,
    Cilium,
    Calico,
    Unknown,
}

#[derive(Default)]
pub(super) struct Policies {
    inventory: Inventory,
    standard: Vec<Policy>,
    admin: Vec<Policy>,
    cilium: Vec<Policy>,
    /// They are translated when all Tiers are known.
    calico: Vec<Value>,
    tiers: BTreeMap<String, Value>,
    /// The plug-in whose DaemonSet exists.
    installed: Option<Enforcer>,
    keeps_traefik: bool,
}

impl Policies {
    pub(super) fn add(&mut self, object: &Value) {
        self.inventory.add(object);
        let (namespace, name) = name_of(object);
        match kind_of(object) {
            ("networking.k8s.io", "NetworkPolicy") => self.standard.push(kubernetes::network_policy(object)),
            ("policy.networking.k8s.io", _) => self.admin.push(kubernetes::admin_policy(object)),
            ("cilium.io", "CiliumNetworkPolicy" | "CiliumClusterwideNetworkPolicy") => {
                self.cilium.extend(cilium::policies(object))
            }
            ("crd.projectcalico.org" | "projectcalico.org", "NetworkPolicy" | "GlobalNetworkPolicy") => {
                self.calico.push(object.clone())
            }
            ("crd.projectcalico.org" | "projectcalico.org", "Tier") => {
                self.tiers.insert(name.to_owned(), object["spec"].clone());
            }
            ("apps", "DaemonSet") => match name {
                "cilium" => self.installed = Some(Enforcer::Cilium),
                "calico-node" | "canal" => self.installed = Some(Enforcer::Calico),
                "antrea-agent" | "kube-network-policies" | "kube-ovn-cni" | "kube-router" | "weave-net" => {
                    self.installed = self.installed.or(Some(Enforcer::Unknown));
                }
                _ => {}
            },
            ("", "Pod") if namespace == NAMESPACE => self.keeps_traefik |= TRAEFIK.owns(object),
            _ => {}
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.standard.is_empty() && self.admin.is_empty() && self.cilium.is_empty() && self.calico.is_empty()
    }

    /// `system` has all pods that k3s runs in `kube-system`, and `backends` the Services that routes lead to.
    pub(super) fn finish(mut self, system: &[Value], backends: &[&Value], options: &Options, report: &mut Report) {
        let Some(enforcer) = self.enforcer(options) else { return };
        self.inventory.cluster_cidrs.extend(options.network.iter().flat_map(|it| it.cluster_cidrs.iter().copied()));
        let policies = self.take_enforced(enforcer, report);
        let comparisons = self.comparisons(system, enforcer, options);
        let mut workloads = self.inventory.workloads(backends);
        for policy in &policies {
            if let Some(comparison) = comparisons.iter().find(|it| it.is_singled_out(&policy.subject)) {
                report_restriction(policy, comparison.flow.component().name, report);
            } else if !workloads.iter().any(|it| policy.subject.matches(&it.pod)) {
                workloads.extend(self.inventory.example(&policy.subject));
            }
        }
        for ((flow, name), effect) in changes(&policies, &workloads, &comparisons) {
            let loss = flow.loss(enforcer, effect.loses_fqdns);
            let mut remedy = effect.denied_by.map(|policy| denial_advice(policy, enforcer)).unwrap_or_default();
            remedy.push_str(&flow.remedy(enforcer, &self.inventory, effect.loses_fqdns));
            match effect.change {
                Change::Outage => report.blocks(CODE, name, loss, remedy),
                Change::Closed => report.differs(CODE, name, loss, remedy),
                Change::Opened => {
                    let text = format!("it denies the pods of {}, but not what replaces them", flow.component().name);
                    report.differs(CODE, name, text, "deny the port or the nodes instead; see docs/migrate-check.md");
                }
            }
        }
    }

    /// None if policies have no effect. With flannel, those of a plug-in that is not installed are leftovers.
    fn enforcer(&self, options: &Options) -> Option<Enforcer> {
        match (self.installed, options.has_cni_plugin) {
            (Some(installed), _) => Some(installed),
            (None, true) if !self.cilium.is_empty() => Some(Enforcer::Cilium),
            (None, true) if !self.calico.is_empty() => Some(Enforcer::Calico),
            _ if !options.disabled.contains("network-policy") => Some(Enforcer::BuiltIn),
            (None, true) => Some(Enforcer::Unknown),
            (None, false) => None,
        }
    }

    /// In the order of their precedence.
    fn take_enforced(&mut self, enforcer: Enforcer, report: &mut Report) -> Vec<Policy> {
        let mut policies = std::mem::take(&mut self.standard);
        if enforcer != Enforcer::BuiltIn {
            policies.append(&mut self.admin);
        }
        if enforcer == Enforcer::Cilium {
            policies.append(&mut self.cilium);
        }
        if enforcer == Enforcer::Calico {
            for object in &self.calico {
                match calico::policy(object, self.tiers.get(text_at(object, "/spec/tier")).unwrap_or(&Value::Null)) {
                    Ok(policy) => policies.push(policy),
                    Err(error) => {
                        let remedy =
                            "correct it, or make sure that it does not depend on the pods of CoreDNS or Traefik";
                        report.differs("not-checked", calico::name(object), error, remedy);
                    }
                }
            }
        }
        policies.sort_by(|one, other| one.tier.total_cmp(&other.tier).then(one.order.total_cmp(&other.order)));
        policies
    }

    fn comparisons(&self, system: &[Value], enforcer: Enforcer, options: &Options) -> Vec<Comparison> {
        let mut comparisons = Vec::new();
        for component in COMPONENTS {
            if options.disabled.contains(component.setting) || (*component == TRAEFIK && self.keeps_traefik) {
                continue;
            }
            for pod in component.pods(system, &self.inventory) {
                let flows = Flow::ALL.into_iter().filter(|flow| flow.component() == component);
                comparisons.extend(flows.map(|flow| Comparison::new(flow, pod.clone(), enforcer, &self.inventory)));
            }
        }
        comparisons
    }
}

/// The gravest change for each flow and policy.
fn changes<'a>(
    policies: &'a [Policy],
    workloads: &[Workload],
    comparisons: &[Comparison],
) -> BTreeMap<(Flow, &'a str), Effect<'a>> {
    let mut changes: BTreeMap<_, Effect<'a>> = BTreeMap::new();
    for workload in workloads {
        let selecting: Vec<&Policy> = policies.iter().filter(|it| it.subject.matches(&workload.pod)).collect();
        for comparison in comparisons {
            for (policy, effect) in comparison.changes(workload, &selecting) {
                changes.entry((comparison.flow, policy.name.as_str())).or_insert(effect).merge(effect);
            }
        }
    }
    changes
}

/// The beginning of a remedy, which continues with the rule to add.
fn denial_advice(policy: &Policy, enforcer: Enforcer) -> String {
    let name = &policy.name;
    if enforcer == Enforcer::Cilium && policy.tier >= DEFAULT_TIER {
        format!("no rule can allow what egressDeny or ingressDeny denies, so exempt this connection in {name}; then ")
    } else {
        format!("a rule after the Deny in {name} has no effect; before that Deny, ")
    }
}

/// For a policy that applies to a component itself. One that opens it to everyone, as in k3s's hardening guide, loses nothing.
fn report_restriction(policy: &Policy, component: &str, report: &mut Report) {
    let stranger = Endpoint::default();
    let is_open = |direction| policy.rules.iter().any(|it| it.direction == direction && it.peers.matches(&stranger));
    if policy.rules.iter().any(|it| it.action == Action::Deny) || !policy.isolates.iter().copied().all(is_open) {
        let text = format!("it restricts the pods of {component}, and will not apply to what replaces them");
        report.differs(
            CODE,
            &policy.name,
            text,
            "if you rely on that, restrict the traffic at its other end or in the hosts' firewall",
        );
    }
}
