//! What the node refuses although a pod is bound to it: such a pod fails at once. Reasons and their order are upstream's.
//!
//! A pod is admitted once. [`unsupported`] holds for every pod, also after a restart of the agent; [`admit`] only for new ones,
//! so that a label, a taint or a capacity that changes later never ends a pod that runs.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the rules (pure) |
//! | [`preemption`] | which pods make room for a critical one (pure) |
//! | [`queue`] | new pods that wait for the current Node object |
//! | [`resize`] | admission of in-place resizes (KEP-1287) |
//! | [`runtime_class`] | pods that request another container runtime |
//! | [`sysctl`] | the sysctls that pods of this node may set |

pub mod preemption;
pub mod queue;
pub mod resize;
pub mod runtime_class;
pub mod sysctl;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::device_claim;
use coracle_apimachinery::ordering::{Gather, Order};
use coracle_apimachinery::resource::{self, PodResources, ResourceList, is_extended};
use coracle_apimachinery::selector::{Labels, node::admits_node};
use coracle_apimachinery::taint::find_untolerated;
use coracle_common::pod::{containers, limits};
use coracle_network::overlay::plan::PORT as OVERLAY_PORT;
use coracle_runtime::{PortMapping, Protocol, apparmor};
use k8s_openapi::api::core::v1::{Node, Pod};

use super::eviction::rank;
use super::node::Pressure;
use crate::admission::sysctl::SysctlPattern;
use crate::setup::config;

/// The resources that every node has, in the order in which they are checked.
const BASIC: [&str; 4] = ["pods", "cpu", "memory", "ephemeral-storage"];

/// Why a pod does not run here: `status.reason` and the message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// `OutOfcpu`, `NodeAffinity`, ...
    pub reason: String,
    /// For people.
    pub message: String,
}

impl Refusal {
    fn new(reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into() }
    }

    fn predicate(name: &str, why: &str) -> Self {
        Self::new(name, format!("Predicate {name} failed: {why}"))
    }
}

/// What this node cannot do for any pod, or must not.
pub fn unsupported(pod: &Pod, sysctls: &[SysctlPattern]) -> Option<Refusal> {
    let spec = containers::spec(pod);
    if let Some(message) = limits::exceeded(pod) {
        return Some(Refusal::new(limits::REASON, message));
    }
    if let Some(message) = sysctl::forbidden(spec, sysctls) {
        return Some(Refusal::new("SysctlForbidden", message));
    }
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        return Some(Refusal::new("PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS"));
    }
    let is_overlay = |port: PortMapping| (port.protocol, port.host_port) == (Protocol::Udp, OVERLAY_PORT);
    if spec.host_network != Some(true) && config::host_ports(pod).any(is_overlay) {
        let message = format!("host port {OVERLAY_PORT}/UDP carries the traffic between nodes: choose another port");
        return Some(Refusal::new("NodePorts", message));
    }
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    if matches!(phase, None | Some("Pending"))
        && let Err(why) = crate::setup::apparmor::validate(pod, apparmor::is_enabled())
    {
        return Some(Refusal::new("AppArmor", format!("Cannot enforce AppArmor: {why}")));
    }
    None
}

/// The node as a new pod finds it.
pub struct Situation<'a> {
    /// Its object; none for a static pod, or if it could not be read. Labels, taints and extended resources are not checked then.
    pub node: Option<&'a Node>,
    /// What the machine has.
    pub allocatable: &'a ResourceList,
    /// What it is short of.
    pub pressure: Pressure,
    /// The pods that hold resources and ports.
    pub others: &'a [&'a Pod],
}

/// Admits a new pod; the result names the pods that must end for it, which only a critical pod has.
///
/// # Errors
/// Why it does not fit.
pub fn admit<'a>(pod: &Pod, situation: &Situation<'a>) -> Result<Vec<&'a Pod>, Refusal> {
    if let Some(message) = rank::refuse(pod, situation.pressure) {
        return Err(Refusal::new("Evicted", message));
    }
    if pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os")).is_some_and(|os| os != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return Err(Refusal::new("PodOSSelectorNodeLabelDoesNotMatch", message));
    }
    let shortages = shortages(pod, situation.others, &allocatable(situation));
    if let Some(shortage) = shortages.first().filter(|_| !rank::is_critical(pod)) {
        return Err(Refusal::new(format!("OutOf{}", shortage.resource), shortage.to_string()));
    }
    predicates(pod, situation)?;
    preemption::victims(pod, situation.others, &shortages).map_err(|error| {
        let message = format!("Unexpected error while attempting to recover from admission failure: {error}");
        Refusal::new("UnexpectedAdmissionError", message)
    })
}

/// What no preemption can change.
fn predicates(pod: &Pod, situation: &Situation<'_>) -> Result<(), Refusal> {
    let spec = containers::spec(pod);
    if let Some(Node { metadata, .. }) = situation.node {
        let labels = Labels::from_map(metadata.labels.as_ref());
        if !admits_node(spec, metadata.name.as_deref().unwrap_or_default(), &labels) {
            return Err(Refusal::predicate("NodeAffinity", "node(s) didn't match Pod's node affinity/selector"));
        }
    }
    if situation.others.iter().any(|other| shares_port(pod, other)) {
        return Err(Refusal::predicate("NodePorts", "node(s) didn't have free ports for the requested pod ports"));
    }
    let taints = situation.node.and_then(|node| node.spec.as_ref()?.taints.as_deref()).unwrap_or_default();
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    if !containers::is_static(pod) && find_untolerated(taints, tolerations, &["NoExecute"]).is_some() {
        return Err(Refusal::predicate("TaintToleration", "node(s) had taints that the pod didn't tolerate"));
    }
    Ok(())
}

/// The machine's resources, and the extended ones that others advertise for it.
fn allocatable(situation: &Situation<'_>) -> ResourceList {
    let mut all = resource::from_api(situation.node.and_then(|node| node.status.as_ref()?.allocatable.as_ref()));
    all.retain(|name, _| is_extended(name));
    all.extend(situation.allocatable.clone());
    all
}

/// Milli-CPU, bytes or a number.
pub(crate) fn amount(list: &ResourceList, name: &str) -> i128 {
    list.get(name).map_or(0, |amount| if name == "cpu" { amount.milli_value() } else { amount.value() }).into()
}

/// What a pod takes of each resource, overhead included, in the unit of [`amount`]. What its ResourceClaim provides is not the node's.
fn requests(pod: &Pod) -> BTreeMap<String, i128> {
    let mut list = PodResources::from_spec(containers::spec(pod)).with_defaults().requests();
    for claimed in device_claim::extended_requests(pod).iter().filter(|one| is_extended(&one.resource_name)) {
        list.remove(&claimed.resource_name);
    }
    list.keys().map(|name| (name.clone(), amount(&list, name))).chain([("pods".to_owned(), 1)]).gather()
}

/// What a pod takes of one resource.
pub(crate) fn request(pod: &Pod, name: &str) -> i128 {
    requests(pod).get(name).copied().unwrap_or(0)
}

/// A resource of which the other pods leave too little.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    /// Its name.
    pub resource: String,
    requested: i128,
    used: i128,
    capacity: i128,
}

impl std::fmt::Display for Shortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { resource, requested, used, capacity } = self;
        let amounts = format_args!("requested: {requested}, used: {used}, capacity: {capacity}");
        write!(f, "Node didn't have enough resource: {resource}, {amounts}")
    }
}

/// All that the pod lacks. An extended resource that the node does not list is not the node's to count: it may be one of the
/// whole cluster.
pub(crate) fn shortages(pod: &Pod, others: &[&Pod], allocatable: &ResourceList) -> Vec<Shortage> {
    let others: Vec<_> = others.iter().map(|other| requests(other)).collect();
    let is_counted = |name: &str| allocatable.contains_key(name) || resource::is_huge_pages(name);
    let wanted = requests(pod).into_iter().filter(|(name, requested)| *requested > 0 && is_counted(name));
    let all = wanted.map(|(resource, requested)| {
        let used = others.iter().filter_map(|other| other.get(&resource)).sum();
        Shortage { capacity: amount(allocatable, &resource), resource, requested, used }
    });
    let mut short: Vec<_> = all.filter(|one| one.requested + one.used > one.capacity).collect();
    short.order_by_key(|one| BASIC.iter().position(|name| *name == one.resource).unwrap_or(BASIC.len()));
    short
}

/// Whether two pods want one host port: the same protocol and number, unless on different addresses.
pub fn shares_port(pod: &Pod, other: &Pod) -> bool {
    let everywhere = |ip: &str| ip.is_empty() || ip == "0.0.0.0" || ip == "::";
    let mut wanted: BTreeMap<(u16, u8), BTreeSet<String>> = BTreeMap::new();
    for port in config::host_ports(pod) {
        let ip = if everywhere(&port.host_ip) { String::new() } else { port.host_ip };
        wanted.entry((port.host_port, port.protocol as u8)).or_default().insert(ip);
    }
    config::host_ports(other).any(|port| {
        let ips = wanted.get(&(port.host_port, port.protocol as u8));
        ips.is_some_and(|ips| everywhere(&port.host_ip) || ips.contains("") || ips.contains(&port.host_ip))
    })
}
