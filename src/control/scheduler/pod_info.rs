//! A pod as the scheduler sees it: read once, small, shared.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use coracle_apimachinery::budget::Lazy;
use coracle_apimachinery::client::{Key, Object};
use coracle_apimachinery::device_claim::{self, PodClaim};
use coracle_apimachinery::failover::Handover;
use coracle_apimachinery::intern::Interned;
use coracle_apimachinery::node_features::Features;
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::quantity::{Notation, Quantity};
use coracle_apimachinery::resource::{PodResources, ResourceList};
use coracle_apimachinery::scan;
pub use coracle_apimachinery::selector::node::NodeTerm;
use coracle_apimachinery::selector::{Labels, Operator, Requirement, Selector};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm, PodSpec, Toleration, TopologySpreadConstraint};

use super::devices::extended::{self, Demand};

/// Amounts of resources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// Thousandths of a CPU.
    pub milli_cpu: i64,
    /// Bytes.
    pub memory: i64,
    /// Bytes.
    pub ephemeral_storage: i64,
    /// Extended resources and huge pages.
    pub scalars: BTreeMap<Box<str>, i64>,
}

impl Resources {
    /// The amounts of a list.
    pub fn new(list: &ResourceList) -> Resources {
        let mut resources = Resources::default();
        for (name, amount) in list {
            match name.as_str() {
                "cpu" => resources.milli_cpu = amount.milli_value(),
                "memory" => resources.memory = amount.value(),
                "ephemeral-storage" => resources.ephemeral_storage = amount.value(),
                "pods" => {}
                _ => drop(resources.scalars.insert(name.as_str().into(), amount.value())),
            }
        }
        resources
    }

    /// Adds.
    pub fn add(&mut self, other: &Resources) {
        self.milli_cpu = self.milli_cpu.saturating_add(other.milli_cpu);
        self.memory = self.memory.saturating_add(other.memory);
        self.ephemeral_storage = self.ephemeral_storage.saturating_add(other.ephemeral_storage);
        for (name, amount) in &other.scalars {
            let sum = self.scalars.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*amount);
        }
    }

    /// Takes away.
    pub fn subtract(&mut self, other: &Resources) {
        let less = |sum: i64, amount: i64| sum.saturating_sub(amount).max(0);
        self.milli_cpu = less(self.milli_cpu, other.milli_cpu);
        self.memory = less(self.memory, other.memory);
        self.ephemeral_storage = less(self.ephemeral_storage, other.ephemeral_storage);
        for (name, amount) in &other.scalars {
            match less(self.scalars.get(name).copied().unwrap_or(0), *amount) {
                0 => self.scalars.remove(name),
                rest => self.scalars.insert(name.clone(), rest),
            };
        }
    }
}

/// A port that a pod takes on its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostPort {
    /// Address, `0.0.0.0` for all.
    pub ip: Box<str>,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: Box<str>,
    /// Port.
    pub port: i32,
}

impl HostPort {
    fn order(&self) -> (i32, &str, &str) {
        (self.port, &self.protocol, &self.ip)
    }

    /// Whether it conflicts with one of a pod's [`Template::host_ports`].
    pub fn conflicts_with_any(&self, sorted: &[HostPort]) -> bool {
        // The first with the same port conflicts with a wildcard; the others are those that conflict with one address.
        ["", &self.ip, "0.0.0.0", "::"].into_iter().any(|ip| {
            let at = sorted.partition_point(|other| other.order() < (self.port, &*self.protocol, ip));
            sorted.get(at).is_some_and(|other| self.conflicts(other))
        })
    }

    /// Whether two pods on one node cannot have both.
    pub fn conflicts(&self, other: &HostPort) -> bool {
        let everywhere = |ip: &str| ip == "0.0.0.0" || ip == "::";
        self.port == other.port
            && self.protocol == other.protocol
            && (self.ip == other.ip || everywhere(&self.ip) || everywhere(&other.ip))
    }
}

/// One term of pod (anti-)affinity.
#[derive(Clone, Debug, PartialEq)]
pub struct PodTerm {
    selector: Option<Selector>,
    namespaces: Vec<Box<str>>,
    namespace_selector: Option<Selector>,
    /// Node label whose value names the domain.
    pub topology_key: Box<str>,
    /// Weight of a preferred term.
    pub weight: i32,
}

impl PodTerm {
    fn new(term: &PodAffinityTerm, pod: &Pod, weight: i32) -> PodTerm {
        let mut namespaces: Vec<Box<str>> = term.namespaces.iter().flatten().map(|name| name.as_str().into()).collect();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces.push(pod.metadata.namespace.as_deref().unwrap_or_default().into());
        }
        namespaces.sort_unstable();
        let selector = Selector::of_label_selector(term.label_selector.as_ref());
        PodTerm {
            selector: selector.map(|selector| {
                with_label_keys(selector, pod, term.match_label_keys.as_ref(), term.mismatch_label_keys.as_ref())
            }),
            namespaces,
            namespace_selector: Selector::of_label_selector(term.namespace_selector.as_ref()),
            topology_key: term.topology_key.as_str().into(),
            weight,
        }
    }

    /// Whether a pod is one the term speaks of. `namespace_labels` are those of the pod's namespace.
    pub fn matches(&self, pod: &PodInfo, namespace_labels: &Labels) -> bool {
        let in_namespace = self.namespaces.binary_search_by(|name| (**name).cmp(pod.key.namespace())).is_ok()
            || self.namespace_selector.as_ref().is_some_and(|selector| selector.matches(namespace_labels));
        in_namespace && self.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
    }
}

fn with_label_keys(
    selector: Selector,
    pod: &Pod,
    matching: Option<&Vec<String>>,
    mismatching: Option<&Vec<String>>,
) -> Selector {
    let labels = pod.metadata.labels.as_ref();
    let requirement = |key: &String, operator| {
        Some(Requirement { key: key.as_str().into(), operator, values: vec![labels?.get(key)?.as_str().into()] })
    };
    let matching = matching.into_iter().flatten().filter_map(|key| requirement(key, Operator::In));
    let mismatching = mismatching.into_iter().flatten().filter_map(|key| requirement(key, Operator::NotIn));
    selector.and(matching.chain(mismatching))
}

/// One topology spread constraint.
#[derive(Clone, Debug, PartialEq)]
pub struct Spread {
    /// Largest allowed difference.
    pub max_skew: i32,
    /// Node label whose value names the domain.
    pub topology_key: Box<str>,
    /// `DoNotSchedule`; else the constraint is only a preference.
    pub hard: bool,
    /// The pods that are counted.
    pub selector: Selector,
    /// Number of domains below which the smallest is taken as empty.
    pub min_domains: Option<i32>,
    /// Count only nodes that the pod's node affinity admits.
    pub honor_affinity: bool,
    /// Count only nodes whose taints the pod tolerates.
    pub honor_taints: bool,
}

impl Spread {
    fn new(constraint: &TopologySpreadConstraint, pod: &Pod) -> Option<Spread> {
        let selector = Selector::of_label_selector(constraint.label_selector.as_ref())?;
        Some(Spread {
            max_skew: constraint.max_skew,
            topology_key: constraint.topology_key.as_str().into(),
            hard: constraint.when_unsatisfiable == "DoNotSchedule",
            selector: with_label_keys(selector, pod, constraint.match_label_keys.as_ref(), None),
            min_domains: constraint.min_domains,
            honor_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honor_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
        })
    }
}

/// What only few pods have.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rules {
    /// Required node affinity; `Some` and empty admits no node.
    pub node_required: Option<Vec<NodeTerm>>,
    /// Preferred node affinity.
    pub node_preferred: Vec<NodeTerm>,
    /// Required pod affinity.
    pub affinity: Vec<PodTerm>,
    /// Required pod anti-affinity.
    pub anti_affinity: Vec<PodTerm>,
    /// Preferred pod affinity; anti-affinity with negative weight.
    pub preferred: Vec<PodTerm>,
    /// Topology spread.
    pub spread: Vec<Spread>,
    /// The claims of the pod's volumes.
    pub claims: Vec<Key>,
    /// `spec.resourceClaims`.
    pub device_claims: Vec<PodClaim>,
    /// The extended resources of its containers, until it has a node.
    pub extended: Vec<Demand>,
    /// The limit that the pod passes; it then has no rules about other pods.
    pub exceeded: Option<String>,
}

/// What the pods of one controller usually have in common.
#[derive(Clone, Debug, PartialEq)]
pub struct Template {
    /// Uid of the controller, for spreading.
    pub owner: Option<Box<str>>,
    /// `spec.preemptionPolicy` is `Never`.
    pub never_preempts: bool,
    /// `spec.schedulerName`.
    pub scheduler: Box<str>,
    /// What it requests of its node.
    pub requests: Resources,
    /// What its node must be able to do.
    pub features: Features,
    /// CPU and memory as used for scores: with defaults where nothing is requested.
    pub estimated: (i64, i64),
    /// `spec.nodeSelector`.
    pub node_selector: Option<Selector>,
    /// Tolerations.
    pub tolerations: Vec<Toleration>,
    /// Ports taken on the node.
    /// Sorted by port, protocol and address.
    pub host_ports: Vec<HostPort>,
    /// Images of its containers and volumes.
    pub images: Vec<Box<str>>,
}

impl Template {
    fn intern(self) -> Interned<Template> {
        let key = BuildHasherDefault::<DefaultHasher>::default().hash_one((&self.owner, &self.images, self.estimated));
        Interned::by_key(key, self)
    }
}

/// A pod as the scheduler sees it.
#[derive(Clone, Debug)]
pub struct PodInfo {
    /// Namespace and name.
    pub key: Key,
    /// `metadata.uid`.
    pub uid: Box<str>,
    /// `metadata.resourceVersion` of the state this was read from.
    pub resource_version: u64,
    /// `metadata.generation`, 0 when there is none.
    pub generation: i64,
    /// Labels.
    pub labels: Labels,
    /// `spec.priority`.
    pub priority: i32,
    /// `spec.nodeName`.
    pub node: Option<Box<str>>,
    /// `status.nominatedNodeName`.
    pub nominated: Option<Box<str>>,
    /// Names of scheduling gates.
    pub gated: bool,
    /// Being deleted, or waiting on a lost node for its replacement, which it must not keep out of its topology domain.
    pub deleting: bool,
    /// Being deleted because a scheduler preempted it.
    pub preempted: bool,
    /// When it started (or was created).
    pub started: Timestamp,
    /// What it shares with its siblings.
    pub template: Interned<Template>,
    /// What only few pods have. Siblings may differ in their claims and their node affinity.
    pub rules: Option<Interned<Rules>>,
}

impl PodInfo {
    /// Reads a pod.
    pub fn new(pod: &Pod) -> Arc<PodInfo> {
        let blank = PodSpec::default();
        let spec = pod.spec.as_ref().unwrap_or(&blank);
        let status = pod.status.as_ref();
        let metadata = &pod.metadata;
        let owner = metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let started = status.and_then(|status| status.start_time.as_ref()).or(metadata.creation_timestamp.as_ref());
        let preempted = status.and_then(|status| status.conditions.as_ref()).is_some_and(|conditions| {
            conditions.iter().any(|condition| {
                condition.type_ == "DisruptionTarget"
                    && condition.status == "True"
                    && condition.reason.as_deref() == Some("PreemptionByScheduler")
            })
        });
        let mut conditions = status.and_then(|status| status.conditions.as_ref()).into_iter().flatten();
        let handover = conditions.find_map(|condition| Handover::of(&condition.type_, condition.reason.as_deref()));
        let resources = PodResources::from_pod(pod);
        let estimated = Resources::new(&resources.clone().with_least_requests(&LEAST_REQUESTS).requests());
        let mut requests = Resources::new(&resources.requests());
        // A claim provides these. Before the binding, the status may be that of a failed attempt.
        for mapping in device_claim::extended_requests(pod).iter().filter(|_| is_bound(spec)) {
            requests.scalars.remove(mapping.resource_name.as_str());
        }
        let owned = |text: &Option<String>| text.as_deref().filter(|text| !text.is_empty()).map(Box::from);
        let family = (&metadata.namespace, owner.map(|owner| &owner.uid));
        let template = Template {
            owner: owner.map(|owner| owner.uid.as_str().into()),
            never_preempts: spec.preemption_policy.as_deref() == Some("Never"),
            scheduler: spec.scheduler_name.as_deref().unwrap_or("default-scheduler").into(),
            requests,
            features: Features::of_pod(pod),
            estimated: (estimated.milli_cpu, estimated.memory),
            node_selector: spec.node_selector.as_ref().filter(|map| !map.is_empty()).map(Selector::of_map),
            tolerations: spec.tolerations.clone().unwrap_or_default(),
            host_ports: host_ports(spec),
            images: images(spec),
        };
        Arc::new(PodInfo {
            key: Key::new(
                metadata.namespace.as_deref().unwrap_or_default(),
                metadata.name.as_deref().unwrap_or_default(),
            ),
            uid: metadata.uid.as_deref().unwrap_or_default().into(),
            resource_version: metadata.resource_version.as_deref().and_then(|v| v.parse().ok()).unwrap_or(0),
            generation: metadata.generation.unwrap_or(0),
            labels: Labels::from_map(metadata.labels.as_ref()),
            priority: spec.priority.unwrap_or(0),
            node: owned(&spec.node_name),
            nominated: status.and_then(|status| owned(&status.nominated_node_name)),
            gated: spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty()),
            deleting: metadata.deletion_timestamp.is_some() || handover == Some(Handover::NodeLost),
            preempted,
            started: started.map_or(Timestamp::UNIX_EPOCH, |time| time.0),
            template: template.intern(),
            rules: rules(spec, pod).map(|rules| Interned::by_key(family, rules)),
        })
    }

    /// Reads a cached pod, and shares its key.
    ///
    /// # Errors
    /// It cannot be decoded.
    pub fn of(object: &Object) -> Result<Arc<PodInfo>, serde_json::Error> {
        let mut pod = PodInfo::new(&object.decode::<Pod>()?);
        Arc::make_mut(&mut pod).key = object.key.clone();
        Ok(pod)
    }

    /// What an undecodable pod holds on its node: a place, and the demands of its spec, or else of its containers, if they can be read.
    pub fn of_undecodable(object: &Object) -> Arc<PodInfo> {
        use coracle_apimachinery::json::from_slice;

        let json = object.json();
        let spec = scan::find(&json, &["spec"]).unwrap_or_default();
        let field = |name: &str| scan::find(&json, &["spec", name]).unwrap_or_default();
        let spec = from_slice::<PodSpec>(spec).unwrap_or_else(|_| PodSpec {
            containers: from_slice(field("containers")).unwrap_or_default(),
            init_containers: from_slice(field("initContainers")).ok(),
            overhead: from_slice(field("overhead")).ok(),
            resources: from_slice(field("resources")).ok(),
            priority: from_slice(field("priority")).ok(),
            ..PodSpec::default()
        });
        let mut pod = Pod { spec: Some(spec), ..Pod::default() };
        pod.metadata.namespace = Some(object.key.namespace().to_owned());
        Arc::new(PodInfo {
            key: object.key.clone(),
            uid: object.uid.clone(),
            resource_version: object.resource_version,
            // No pod has this generation, so its next version is read again.
            generation: -1,
            labels: object.labels.clone(),
            node: object.node.as_ref().map(|node| Box::from(&**node)),
            deleting: object.deleting.is_some(),
            ..Arc::unwrap_or_clone(PodInfo::new(&pod))
        })
    }

    /// The same pod, but it takes no resources and no ports.
    #[must_use]
    pub fn without_demands(self) -> PodInfo {
        let template =
            Template { requests: Resources::default(), host_ports: Vec::new(), ..Template::clone(&self.template) };
        PodInfo { template: template.intern(), ..self }
    }

    /// Whether the node's labels satisfy selector and required affinity.
    pub fn admits_node(&self, name: &str, labels: &Labels) -> bool {
        let selected = self.template.node_selector.as_ref().is_none_or(|selector| selector.matches(labels));
        let required = self.rules.as_ref().and_then(|rules| rules.node_required.as_ref());
        selected && required.is_none_or(|terms| terms.iter().any(|term| term.matches(name, labels)))
    }
}

fn rules(spec: &PodSpec, pod: &Pod) -> Option<Rules> {
    let mut rules = Rules::default();
    let affinity = spec.affinity.as_ref();
    if let Some(node) = affinity.and_then(|affinity| affinity.node_affinity.as_ref()) {
        let required = node.required_during_scheduling_ignored_during_execution.as_ref();
        rules.node_required =
            required.map(|selector| selector.node_selector_terms.iter().map(|term| NodeTerm::new(term, 0)).collect());
        let preferred = node.preferred_during_scheduling_ignored_during_execution.iter().flatten();
        rules.node_preferred = preferred.map(|term| NodeTerm::new(&term.preference, term.weight)).collect();
    }
    // Node affinity stays: a DaemonSet chooses its nodes by it.
    rules.exceeded = super::limits::exceeded(spec);
    if rules.exceeded.is_some() {
        return Some(rules);
    }
    if let Some(together) = affinity.and_then(|affinity| affinity.pod_affinity.as_ref()) {
        let required = together.required_during_scheduling_ignored_during_execution.iter().flatten();
        rules.affinity = required.map(|term| PodTerm::new(term, pod, 0)).collect();
        let preferred = together.preferred_during_scheduling_ignored_during_execution.iter().flatten();
        rules.preferred.extend(preferred.map(|term| PodTerm::new(&term.pod_affinity_term, pod, term.weight)));
    }
    if let Some(apart) = affinity.and_then(|affinity| affinity.pod_anti_affinity.as_ref()) {
        let required = apart.required_during_scheduling_ignored_during_execution.iter().flatten();
        rules.anti_affinity = required.map(|term| PodTerm::new(term, pod, 0)).collect();
        let preferred = apart.preferred_during_scheduling_ignored_during_execution.iter().flatten();
        rules
            .preferred
            .extend(preferred.map(|term| PodTerm::new(&term.pod_affinity_term, pod, term.weight.saturating_neg())));
    }
    let spread = spec.topology_spread_constraints.iter().flatten();
    rules.spread = spread.filter_map(|constraint| Spread::new(constraint, pod)).collect();
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    rules.claims = coracle_apimachinery::volume::claim_names(pod).map(|name| Key::new(namespace, &name)).collect();
    rules.device_claims = device_claim::pod_claims(pod);
    if !is_bound(spec) {
        rules.extended = extended::read_demands(spec);
    }
    let none = rules.device_claims.is_empty()
        && rules.extended.is_empty()
        && rules.node_required.is_none()
        && rules.node_preferred.is_empty()
        && rules.affinity.is_empty()
        && rules.anti_affinity.is_empty()
        && rules.preferred.is_empty()
        && rules.spread.is_empty()
        && rules.claims.is_empty();
    (!none).then_some(rules)
}

/// What a container is taken to use when it does not say (upstream's figures).
static LEAST_REQUESTS: Lazy<ResourceList> = Lazy::new(|| {
    let memory = Quantity::from_int(200 << 20, Notation::Binary);
    ResourceList::from([("cpu".to_owned(), Quantity::from_milli(100)), ("memory".to_owned(), memory)])
});

pub(crate) fn is_bound(spec: &PodSpec) -> bool {
    spec.node_name.as_ref().is_some_and(|name| !name.is_empty())
}

fn images(spec: &PodSpec) -> Vec<Box<str>> {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref()?.reference.as_deref());
    containers.filter_map(|container| container.image.as_deref()).chain(volumes).map(Box::from).collect()
}

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten().filter(|init| init.restart_policy.as_deref() == Some("Always")));
    let mut ports: Vec<HostPort> = containers
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| {
            Some(HostPort {
                ip: port.host_ip.as_deref().filter(|ip| !ip.is_empty()).unwrap_or("0.0.0.0").into(),
                protocol: port.protocol.as_deref().unwrap_or("TCP").into(),
                port: port.host_port.filter(|port| *port > 0)?,
            })
        })
        .collect();
    ports.order_by(|a, b| a.order().cmp(&b.order()));
    ports
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn host_ports_conflict_on_the_same_or_any_address() {
        let port = |ip: &str| HostPort { ip: ip.into(), protocol: "TCP".into(), port: 80 };
        assert!(port("0.0.0.0").conflicts(&port("10.0.0.1")));
        assert!(!port("10.0.0.2").conflicts(&port("10.0.0.1")));
        assert!(!port("10.0.0.1").conflicts(&HostPort { protocol: "UDP".into(), ..port("10.0.0.1") }));
    }

    #[test]
    fn a_conflict_is_found_among_sorted_ports() {
        let port = |ip: &str, port| HostPort { ip: ip.into(), protocol: "TCP".into(), port };
        let sorted = [port("10.0.0.1", 80), port("10.0.0.3", 80), port("10.0.0.1", 81), port("::", 81)];
        let taken = |ip, number| port(ip, number).conflicts_with_any(&sorted);
        assert!(taken("10.0.0.3", 80) && taken("0.0.0.0", 80) && taken("10.0.0.2", 81));
        assert!(!taken("10.0.0.2", 80) && !taken("0.0.0.0", 79) && !taken("::", 82));
    }

    #[test]
    fn siblings_share_what_is_equal_and_nothing_else() {
        let sibling = |name, tolerated: &str| {
            let owner = json!({"apiVersion": "v1", "kind": "K", "name": "n", "uid": "of siblings", "controller": true});
            let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
            let spec = json!({"tolerations": [{"key": tolerated}], "volumes": [volume]});
            crate::testing::pod(name, json!({"metadata": {"ownerReferences": [owner]}, "spec": spec}))
        };
        let [first, second, changed] = [sibling("a", "x"), sibling("b", "x"), sibling("c", "y")];
        assert!(std::ptr::eq(&*first.template, &*second.template));
        assert!(std::ptr::eq(first.rules.as_deref().unwrap(), changed.rules.as_deref().unwrap()));
        assert_eq!(changed.template.tolerations[0].key.as_deref(), Some("y"));
        // With its reference counts it fills a size class of the allocator.
        assert!(size_of::<PodInfo>() <= 144);
    }
}
