//! Decides one flow of a workload before and after the migration, and names the policies that make the difference.

use std::collections::BTreeSet;

use coracle_apimachinery::defaults::NAMESPACE;

use super::Enforcer;
use super::flows::Flow;
use super::inventory::{Inventory, Workload};
use super::model::{Action, BASELINE_TIER, Direction, Endpoint, Match, Policy, Port, Ports, Rule, decide};

/// The ports of ingress rules that are tried for one workload.
const MAX_PORTS: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    /// A denied connection becomes possible.
    Opened,
    Closed,
    /// Existing pods lose the DNS or their routes.
    Outage,
}

/// A change, and what a rule that merely allows the connection would not repair.
#[derive(Clone, Copy)]
pub(super) struct Effect<'a> {
    pub change: Change,
    /// The policy with a rule that denies the new connection.
    pub denied_by: Option<&'a Policy>,
    /// Cilium would no longer see the DNS responses that `toFQDNs` depends on.
    pub loses_fqdns: bool,
}

impl Effect<'_> {
    pub fn merge(&mut self, other: Self) {
        self.change = self.change.max(other.change);
        self.denied_by = self.denied_by.or(other.denied_by);
        self.loses_fqdns |= other.loses_fqdns;
    }
}

/// One flow with one pod of its component.
pub(super) struct Comparison {
    pub flow: Flow,
    enforcer: Enforcer,
    former: Endpoint,
    successors: Vec<Vec<Endpoint>>,
    /// Any other pod of `kube-system`.
    neighbour: Endpoint,
    has_several_nodes: bool,
}

impl Comparison {
    pub fn new(flow: Flow, mut former: Endpoint, enforcer: Enforcer, inventory: &Inventory) -> Comparison {
        if enforcer == Enforcer::Cilium {
            // Its ranges match neither pods nor nodes.
            former.address = None;
        }
        Comparison {
            flow,
            enforcer,
            successors: flow.successors(&former, enforcer, inventory),
            neighbour: Endpoint { address: former.address, ..inventory.plain_pod(NAMESPACE) },
            has_several_nodes: inventory.nodes.len() > 1,
            former,
        }
    }

    /// Whether a selector means the component, as opposed to all pods of its namespace.
    pub fn is_singled_out(&self, selector: &Match) -> bool {
        selector.matches(&self.former) && !selector.matches(&self.neighbour)
    }

    /// `policies` are those that select the workload, in the order of their precedence.
    pub fn changes<'a>(&self, workload: &Workload, policies: &[&'a Policy]) -> Vec<(&'a Policy, Effect<'a>)> {
        let is_used = (self.flow == Flow::ToDns && workload.uses_dns)
            || (self.flow == Flow::FromProxy && !workload.routed.is_empty());
        let connect = |peer: &Endpoint, port: &Port| decide(policies, &workload.pod, self.flow.direction(), peer, port);
        let mut changes = Vec::new();
        let mut closed: Vec<(&Policy, &Rule)> = Vec::new();
        let mut keeps_a_port = false;
        let mut denied_by: Option<&'a Policy> = None;
        let mut loses_fqdns = false;
        for (old_port, new_port) in self.ports(workload, policies) {
            let before = connect(&self.former, &old_port);
            if !is_used && !before.rule.is_some_and(|(_, rule)| self.is_meant(rule, &old_port)) {
                continue;
            }
            let refusal =
                |peers: &Vec<Endpoint>| peers.iter().map(|it| connect(it, &new_port)).find(|it| !it.is_allowed);
            let refusals: Option<Vec<_>> = self.successors.iter().map(refusal).collect();
            let inspection = self.lost_inspection(policies, &old_port, &new_port);
            loses_fqdns |= inspection.is_some();
            match (before.is_allowed, refusals) {
                (true, None) if inspection.is_some() => closed.extend(inspection),
                (true, None) => keeps_a_port |= !old_port.name.contains("metrics"),
                (true, Some(refusals)) => {
                    // If the rule that allowed the connection still matches, another one has come in its way.
                    let lapsed = before
                        .rule
                        .filter(|(_, rule)| !self.successors.iter().flatten().all(|it| rule.peers.matches(it)));
                    closed.extend(lapsed.or_else(|| refusals.iter().find_map(|it| it.rule)).or(before.rule));
                    // Any policy that allows the connection overrides the baseline.
                    let denial = refusals
                        .iter()
                        .filter_map(|it| it.rule)
                        .find(|(policy, rule)| rule.action == Action::Deny && policy.tier < BASELINE_TIER);
                    denied_by = denied_by.or(denial.map(|(policy, _)| policy));
                }
                (false, None) => {
                    let effect = Effect { change: Change::Opened, denied_by: None, loses_fqdns: false };
                    changes.extend(before.rule.map(|(policy, _)| (policy, effect)));
                }
                (false, Some(_)) => {}
            }
        }
        // Routes may use only some ports of a Service. One that a rule opens for Traefik alone is among them.
        let loses_own_port =
            closed.iter().any(|(_, rule)| self.is_singled_out(&rule.peers) && !rule.ports.iter().all(Ports::is_all));
        let is_outage = is_used && workload.exists && (loses_own_port || !keeps_a_port) && self.is_certain();
        let change = if is_outage { Change::Outage } else { Change::Closed };
        changes.extend(closed.into_iter().map(|(policy, _)| (policy, Effect { change, denied_by, loses_fqdns })));
        changes
    }

    /// The rule through which Cilium sees CoreDNS's responses, if `toFQDNs` needs them and no rule does so for its successor.
    fn lost_inspection<'a>(
        &self,
        policies: &[&'a Policy],
        old_port: &Port,
        new_port: &Port,
    ) -> Option<(&'a Policy, &'a Rule)> {
        if self.flow != Flow::ToDns || !policies.iter().flat_map(|it| &it.rules).any(|rule| rule.has_fqdns) {
            return None;
        }
        let inspecting = |server: &Endpoint, port: &Port| {
            policies
                .iter()
                .copied()
                .find_map(|policy| Some((policy, policy.rules.iter().find(|it| it.inspects(server, port))?)))
        };
        let is_kept = self.successors.iter().flatten().all(|server| inspecting(server, new_port).is_some());
        if is_kept { None } else { inspecting(&self.former, old_port) }
    }

    /// Whether a rule was written for this connection. One that is merely wide enough is no sign that anything uses it.
    fn is_meant(&self, rule: &Rule, port: &Port) -> bool {
        if self.flow == Flow::ToDnsMetrics {
            return rule.ports.iter().any(|it| it.example().number == port.number);
        }
        let is_incidental =
            self.flow == Flow::ToProxy && port.name == "metrics" && rule.ports.iter().all(Ports::is_all);
        !is_incidental && self.is_singled_out(&rule.peers)
    }

    /// Plug-ins always let a node reach its own pods, and an unknown one may enforce nothing.
    fn is_certain(&self) -> bool {
        match self.enforcer {
            Enforcer::BuiltIn => true,
            Enforcer::Cilium | Enforcer::Calico => self.flow == Flow::ToDns || self.has_several_nodes,
            Enforcer::Unknown => false,
        }
    }

    fn ports(&self, workload: &Workload, policies: &[&Policy]) -> Vec<(Port, Port)> {
        if self.flow.direction() == Direction::Egress {
            return self.flow.ports(self.enforcer);
        }
        let mut ports = if self.flow == Flow::FromProxy { workload.routed.clone() } else { BTreeSet::new() };
        if ports.is_empty() {
            let rules = policies.iter().flat_map(|it| &it.rules).filter(|it| self.is_singled_out(&it.peers));
            ports.extend(rules.flat_map(|it| &it.ports).map(Ports::example).take(MAX_PORTS));
            ports.insert(Port::tcp(0, ""));
        }
        ports.into_iter().map(|port| (port.clone(), port)).collect()
    }
}
