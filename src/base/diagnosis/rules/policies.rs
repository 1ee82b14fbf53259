//! NetworkPolicies that block routes or DNS, and policies and disruption budgets without effect or way out.

use std::collections::HashSet;

use coracle_apimachinery::selector::{self, Labels, Selector};
use coracle_common::findings::Code;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::{OVERDUE, SETTLED};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::network::{NetworkPolicy, Peer, PolicyRule};
use crate::model::pod::Pod;
use crate::model::routes::{Backend, Route};
use crate::model::{Metadata, Port};
use crate::reference::Ref;

/// Entries of a policy's `from` lists that are compared with pods.
const PEERS_MAX: usize = 16;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let mut namespaces = HashSet::new();
    for policy in &cluster.all.policies {
        let selector = Some(&policy.spec.pod_selector);
        if let Some(fault) = unused(cluster, policy.id(), &policy.metadata, selector, "podSelector")
            .or_else(|| absent_peer(cluster, policy))
        {
            faults.add(fault);
        }
        if namespaces.insert(policy.id().namespace) {
            dns(cluster, policy.id().namespace, faults);
        }
    }
    let system = Kind::Namespace.named("", "kube-system");
    let system = cluster.all.conventional.iter().find(|one| one.id() == system).map(|one| &one.metadata);
    for route in cluster.all.routes.iter().filter(|route| cluster.age(&route.metadata) > SETTLED) {
        for backend in route.backends() {
            let is_possible = namespaces.contains(backend.service.namespace);
            if let Some(fault) = is_possible.then(|| blocked(cluster, route, &backend, system)).flatten() {
                let fault = faults.add(fault);
                faults.affect(fault, route.id());
                faults.affect(fault, backend.service);
            }
        }
    }
    for budget in &cluster.all.budgets {
        let (id, status) = (budget.id(), &budget.status);
        let selector = budget.spec.selector.as_ref();
        if status.expected_pods > 0 && status.desired_healthy >= status.expected_pods {
            let what = format!(
                "allows no eviction, so a drain never finishes: it requires {} of {} pods",
                status.desired_healthy, status.expected_pods
            );
            faults.add(
                Fault::new(Code::DisruptionBudgetBlocks, id, what, "replace its limit with maxUnavailable: 1")
                    .edit()
                    .advice(),
            );
        } else if let Some(fault) = unused(cluster, id, &budget.metadata, selector, "selector") {
            faults.add(fault);
        }
    }
}

/// Whether a selector that a person wrote matches no pod or template in the namespace of its object.
fn matches_nothing(cluster: &Cluster<'_>, metadata: &Metadata, written: Option<&LabelSelector>) -> bool {
    let Some(selector) = Selector::of_label_selector(written).filter(|it| !it.is_empty()) else { return false };
    let namespace = &*metadata.namespace;
    let (pods, workloads) =
        cluster.namespaces.get(namespace).map_or((&[][..], &[][..]), |it| (&it.pods, &it.workloads));
    let templates = workloads.iter().filter_map(|workload| Some(&workload.template()?.metadata.labels));
    let mut all = templates.chain(pods.iter().map(|pod| &*pod.metadata.labels));
    cluster.age(metadata) > OVERDUE
        && metadata.controller().is_none()
        && cluster.knows(Kind::Pod, namespace)
        && !all.any(|labels| !cluster.affords(namespace, 1) || selector.matches(labels))
}

/// The client may be in another namespace, or not be installed yet.
fn absent_peer<'a>(cluster: &Cluster<'a>, policy: &'a NetworkPolicy) -> Option<Fault<'a>> {
    policy.spec.policy_types.iter().find(|kind| &***kind == "Ingress")?;
    let peers = policy.spec.ingress.iter().flat_map(|rule| &rule.peers).filter(|peer| !peer.is_outside());
    let mut selectors = peers.filter_map(|peer| peer.pod_selector.as_deref()).take(PEERS_MAX);
    let absent = selectors.find(|it| matches_nothing(cluster, &policy.metadata, Some(it)))?;
    let what =
        format!("admits {} only from its own namespace, where no pod has these labels", selector::format(absent));
    let remedy = "if those pods are in another namespace, add a namespaceSelector to that entry of `from`";
    Some(Fault::new(Code::SelectsNoPod, policy.id(), what, remedy).edit().advice())
}

fn unused<'a>(
    cluster: &Cluster<'a>,
    id: Ref<'a>,
    metadata: &Metadata,
    written: Option<&LabelSelector>,
    field: &str,
) -> Option<Fault<'a>> {
    matches_nothing(cluster, metadata, written).then(|| {
        let what =
            format!("has no effect: its {field} {} matches no pod", written.map(selector::format).unwrap_or_default());
        Fault::new(Code::SelectsNoPod, id, what, format!("delete it, or correct spec.{field}")).edit().advice()
    })
}

impl PolicyRule {
    /// A port's name is that of the destination, which is not known without `pod`.
    fn allows(&self, protocol: &str, number: u16, pod: Option<&Pod>) -> bool {
        self.ports.is_empty()
            || self.ports.iter().filter(|one| one.protocol.as_deref().unwrap_or("TCP") == protocol).any(
                |one| match &one.port {
                    Some(Port::Number(first)) => (*first..=one.end_port.unwrap_or(*first)).contains(&number),
                    Some(name) => pod.is_none_or(|pod| pod.spec.resolve(name) == Some(number)),
                    None => true,
                },
            )
    }
}

fn size(policies: &[&NetworkPolicy]) -> usize {
    let rules = policies.iter().flat_map(|policy| policy.spec.ingress.iter().chain(&policy.spec.egress));
    rules.map(|rule| 1 + rule.ports.len() + rule.peers.len()).sum()
}

/// A pod that may connect to nothing is meant to be sealed. One that may connect to other pods needs their names.
fn dns<'a>(cluster: &Cluster<'a>, namespace: &'a str, faults: &mut Faults<'a>) {
    let mut owners = HashSet::new();
    let pods = cluster.namespaces.get(namespace).into_iter().flat_map(|it| &it.pods);
    for pod in pods.filter(|pod| owners.insert(cluster.owner(pod))) {
        let Some(policies) = cluster.policies_of(pod, "Egress").filter(|all| cluster.affords(namespace, size(all)))
        else {
            continue;
        };
        let rules = || policies.iter().flat_map(|policy| &policy.spec.egress);
        let leaves = |rule: &PolicyRule| rule.peers.is_empty() || rule.peers.iter().any(Peer::is_outside);
        let Some(policy) = policies.iter().find(|it| !it.spec.egress.is_empty()).or(policies.first()) else { continue };
        let is_allowed =
            rules().any(|rule| leaves(rule) && (rule.allows("UDP", 53, None) || rule.allows("UDP", 5353, None)));
        if !is_allowed && namespace != "kube-system" && cluster.age(&policy.metadata) > SETTLED {
            let needs_names =
                rules().any(|rule| rule.peers.is_empty() || rule.peers.iter().any(|peer| peer.ip_block.is_none()));
            let what = "keeps pods from resolving names: no egress rule allows UDP port 53 outside their namespace";
            let fault =
                Fault::new(Code::DnsDenied, policy.id(), what, "add an egress rule for port 53, with UDP and TCP");
            let (owner, fault) = (cluster.owner(pod), faults.add(fault.edit().advice_if(!needs_names)));
            faults.affect(fault, owner);
        }
    }
}

impl Peer {
    /// Whether it can match something outside the policy's namespace.
    fn is_outside(&self) -> bool {
        self.ip_block.is_some() || self.namespace_selector.is_some()
    }
}

/// Coracle's proxy counts as a pod in `system` and in ingress-nginx's namespace. Another controller may be any peer.
fn blocked<'a>(
    cluster: &Cluster<'a>,
    route: &'a Route,
    backend: &Backend<'a>,
    system: Option<&Metadata>,
) -> Option<Fault<'a>> {
    let (namespace, service) = (backend.service.namespace, *cluster.services.get(&backend.service)?);
    let pod = cluster.select(service)?.pods.into_iter().find(|pod| pod.ready_since().is_some())?;
    let number = pod.spec.resolve(&service.port(backend.port.as_ref()?)?.target())?;
    let cost = |all: &[&NetworkPolicy]| size(all) * (1 + pod.spec.ports().count()) + service.spec.ports.len();
    let policies = cluster.policies_of(pod, "Ingress").filter(|all| cluster.affords(namespace, cost(all)))?;
    let is_ours = route.is_served_by_coracle();
    let nginx = Labels::from_pairs([
        ("kubernetes.io/metadata.name", "ingress-nginx"),
        ("app.kubernetes.io/name", "ingress-nginx"),
    ]);
    let may_be_proxy = |peer: &Peer| match (&peer.namespace_selector, system.filter(|_| is_ours)) {
        (Some(selector), Some(system)) => Selector::of_label_selector(Some(selector))
            .is_none_or(|it| it.matches(&*system.labels) || it.matches(&nginx)),
        _ => !is_ours || peer.is_outside() || ["kube-system", "ingress-nginx"].contains(&namespace),
    };
    let admits = |rule: &PolicyRule| {
        rule.allows("TCP", number, Some(pod)) && (rule.peers.is_empty() || rule.peers.iter().any(may_be_proxy))
    };
    let policy = policies.first().filter(|_| !policies.iter().flat_map(|policy| &policy.spec.ingress).any(admits))?;
    let owner = cluster.owner(pod);
    let what =
        format!("blocks the requests of {}: no rule admits the ingress proxy to port {number} of {owner}", route.id());
    let remedy = match is_ours {
        true => "add an ingress rule for that port from the namespaceSelector kubernetes.io/metadata.name=kube-system",
        false => "add an ingress rule for that port from the namespace of the ingress controller",
    };
    Some(Fault::new(Code::TrafficDenied, policy.id(), what, remedy).related(backend.service).edit().critical())
}
