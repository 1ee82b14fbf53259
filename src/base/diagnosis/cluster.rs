//! A snapshot with indexes, and a budget for the comparisons that remain.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use coracle_apimachinery::selector::{Labels, Selector};
use coracle_common::evidence::{Collected, Evidence};
use coracle_common::findings::Reference;

use crate::image_index::ImageIndex;
use crate::kind::Kind;
use crate::model::network::{NetworkPolicy, Service};
use crate::model::other::{Claim, Event, Node, PersistentVolume};
use crate::model::pod::Pod;
use crate::model::routes::{Backend, Route};
use crate::model::workload::Workload;
use crate::model::{Metadata, Time, digest};
use crate::reference::Ref;
use crate::report::Unchecked;
use crate::snapshot::{Log, Snapshot};

/// Comparisons that each namespace may cause where two numbers multiply, such as those of selectors and pods; and how many more
/// it gets for each pod.
const COMPARISONS: usize = 200_000;
const COMPARISONS_PER_POD: usize = 200;
/// Seconds for which a `Cloning` or `Restoring` event shows that a copy goes on. The provisioner repeats it within 6 minutes.
const CLONING_VALID: i64 = 900;

/// The objects of one namespace that selectors are compared with.
#[derive(Default)]
pub(crate) struct Namespace<'a> {
    /// Those that are active.
    pub pods: Vec<&'a Pod>,
    /// Those that no other workload controls.
    pub workloads: Vec<&'a Workload>,
    pub policies: Vec<(&'a NetworkPolicy, Selector)>,
    /// The number of templates and of their labels.
    pub template_labels: usize,
    /// These two indexes have only the labels that a Service selects.
    pods_by_label: HashMap<(&'a str, &'a str), Vec<&'a Pod>>,
    workloads_by_label: HashMap<(&'a str, &'a str), Vec<&'a Workload>>,
    pub comparisons: Cell<usize>,
}

/// What a Service selects.
#[derive(Default)]
pub(crate) struct Selection<'a> {
    pub pods: Vec<&'a Pod>,
    /// By their templates, so also those without pods.
    pub workloads: Vec<&'a Workload>,
}

impl Selection<'_> {
    pub(crate) fn is_scaled_to_zero(&self) -> bool {
        self.pods.is_empty() && self.workloads.iter().map(|it| it.wanted()).max() == Some(0)
    }
}

/// What the rules query.
pub(crate) struct Cluster<'a> {
    pub all: &'a Snapshot,
    pub workloads: HashMap<Ref<'a>, &'a Workload>,
    pub services: HashMap<Ref<'a>, &'a Service>,
    pub claims: HashMap<Ref<'a>, &'a Claim>,
    /// By name and by host name.
    pub nodes: HashMap<&'a str, &'a Node>,
    pub namespaces: HashMap<&'a str, Namespace<'a>>,
    /// The routes that lead to each Service.
    pub routes: HashMap<Ref<'a>, Vec<(&'a Route, Backend<'a>)>>,
    /// The Service, pod and port of each probe without a result.
    pub untried: RefCell<BTreeSet<(Ref<'a>, Ref<'a>, u16)>>,
    pub volumes: HashMap<&'a str, &'a PersistentVolume>,
    /// One log for each owner with a fault.
    pub wanted_logs: RefCell<BTreeMap<Reference, Log>>,
    /// The logs of other containers and of backends, each with the owner whose failure it may explain.
    pub further_logs: RefCell<Vec<(Reference, Log)>>,
    /// The namespaces in which not all pods without a workload were examined.
    pub crowded: RefCell<HashSet<&'a str>>,
    /// By their direct controller.
    pods: HashMap<Ref<'a>, Vec<&'a Pod>>,
    existing: HashSet<Ref<'a>>,
    images: OnceCell<ImageIndex<'a>>,
    pods_by_name: OnceCell<HashMap<(&'a str, &'a str), &'a Pod>>,
    /// By subject and namespace, which is empty for all.
    unchecked: RefCell<BTreeMap<(&'static str, String), String>>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(all: &'a Snapshot) -> Cluster<'a> {
        let mut cluster = Cluster {
            all,
            workloads: all.workloads.iter().map(|one| (one.id(), one)).collect(),
            services: all.services.iter().map(|one| (one.id(), one)).collect(),
            claims: all.claims.iter().map(|one| (one.id(), one)).collect(),
            volumes: all.volumes.iter().map(|one| (&*one.metadata.name, one)).collect(),
            existing: HashSet::new(),
            images: OnceCell::new(),
            pods_by_name: OnceCell::new(),
            crowded: RefCell::default(),
            nodes: HashMap::new(),
            namespaces: HashMap::new(),
            routes: HashMap::new(),
            pods: HashMap::new(),
            unchecked: RefCell::default(),
            wanted_logs: RefCell::default(),
            further_logs: RefCell::default(),
            untried: RefCell::default(),
        };
        cluster.existing.extend(all.gateways.iter().map(|one| one.id()));
        cluster.existing.extend(all.storage_classes.iter().map(|one| Kind::StorageClass.named("", &one.metadata.name)));
        let host_names = all.nodes.iter().filter_map(|one| Some((one.metadata.labels.get(HOST_NAME)?, one)));
        cluster.nodes.extend(host_names.chain(all.nodes.iter().map(|one| (&*one.metadata.name, one))));
        cluster.index_namespaces();
        let is_within = |name: &str| name.is_empty() || all.namespace.as_deref().is_none_or(|it| it == name);
        for (name, omitted) in all.omitted.iter().filter(|(name, _)| is_within(name)) {
            for (subject, reason) in &omitted.reasons {
                cluster.leave_unchecked(subject, name, reason);
            }
        }
        for route in &all.routes {
            cluster.namespaces.entry(&route.metadata.namespace).or_default();
        }
        for route in &all.routes {
            for backend in route.backends() {
                cluster.routes.entry(backend.service).or_default().push((route, backend));
            }
        }
        cluster
    }

    fn index_namespaces(&mut self) {
        for service in &self.all.services {
            let namespace = self.namespaces.entry(&service.metadata.namespace).or_default();
            for label in service.spec.selector.iter() {
                namespace.pods_by_label.entry(label).or_default();
            }
        }
        for pod in &self.all.pods {
            if let Some(controller) = pod.metadata.controller() {
                self.pods.entry(controller).or_default().push(pod);
            }
            if pod.is_active() {
                let namespace = self.namespaces.entry(&pod.metadata.namespace).or_default();
                namespace.pods.push(pod);
                for label in pod.metadata.labels.iter() {
                    if let Some(pods) = namespace.pods_by_label.get_mut(&label) {
                        pods.push(pod);
                    }
                }
            }
        }
        for workload in &self.all.workloads {
            if self.top(workload.id()) == workload.id() {
                let namespace = self.namespaces.entry(&workload.metadata.namespace).or_default();
                namespace.workloads.push(workload);
                namespace.template_labels += 1;
                for label in workload.template().into_iter().flat_map(|template| template.metadata.labels.iter()) {
                    namespace.template_labels += 1;
                    if namespace.pods_by_label.contains_key(&label) {
                        namespace.workloads_by_label.entry(label).or_default().push(workload);
                    }
                }
            }
        }
        for policy in &self.all.policies {
            let selector = Selector::of_label_selector(Some(&policy.spec.pod_selector));
            self.namespaces
                .entry(&policy.metadata.namespace)
                .or_default()
                .policies
                .extend(selector.map(|it| (policy, it)));
        }
    }

    pub(crate) fn images(&self) -> &ImageIndex<'a> {
        self.images.get_or_init(|| ImageIndex::new(self.all))
    }

    /// What was observed in a namespace. None if no evidence was collected, as on a cluster that is not Coracle.
    pub(crate) fn evidence(&self, namespace: &str) -> Option<&'a Evidence> {
        self.all.evidence.as_ref().map(|collected| collected.of(namespace))
    }

    /// The evidence of each namespace that has any.
    pub(crate) fn all_evidence(&self) -> impl Iterator<Item = &'a Evidence> + use<'a> {
        self.all.evidence.iter().flat_map(Collected::iter)
    }

    /// The pod that an entry of the evidence names.
    pub(crate) fn pod(&self, namespace: &str, name: &str) -> Option<&'a Pod> {
        let named = |pod: &'a Pod| ((&*pod.metadata.namespace, &*pod.metadata.name), pod);
        let index: &HashMap<(&str, &str), &'a Pod> =
            self.pods_by_name.get_or_init(|| self.all.pods.iter().map(named).collect());
        index.get(&(namespace, name)).copied()
    }

    pub(crate) fn architecture(&self, node: &str) -> Option<&'a str> {
        self.nodes.get(node)?.metadata.labels.get("kubernetes.io/arch")
    }

    /// Seconds since then; 0 if the time is not set.
    pub(crate) fn since(&self, time: Time) -> i64 {
        if time.is_set() { self.all.now - time.0 } else { 0 }
    }

    pub(crate) fn age(&self, metadata: &Metadata) -> i64 {
        self.since(metadata.creation_timestamp)
    }

    /// Whether all objects of the kind in that namespace are present. If not, the report lists them as unchecked.
    pub(crate) fn knows(&self, kind: Kind, namespace: &str) -> bool {
        if self.all.omitted.get(namespace).is_some_and(|omitted| omitted.kinds.contains(&kind)) {
            return false;
        }
        let reason = match (self.all.unreadable.get(&kind), self.all.listed.get(&kind)) {
            (Some(reason), _) => reason,
            (None, Some(listed)) if listed.as_deref().is_none_or(|it| it == namespace || namespace.is_empty()) => {
                return true;
            }
            // The report does not claim to cover other namespaces.
            (None, Some(_)) => return false,
            (None, None) => "they were not listed",
        };
        self.leave_unchecked(kind.info().plural, "", reason);
        false
    }

    /// Whether it is a fact that there is no such workload, Service, claim, Gateway, class or object of a name-only kind.
    pub(crate) fn is_missing(&self, object: Ref<'_>) -> bool {
        let exists = self.all.names.contains(&digest(&object))
            || self.existing.contains(&object)
            || self.services.contains_key(&object)
            || self.claims.contains_key(&object)
            || self.workloads.contains_key(&object);
        !exists && Kind::of(object.api_version, object.kind).is_some_and(|kind| self.knows(kind, object.namespace))
    }

    /// The names of the IngressClasses or GatewayClasses.
    pub(crate) fn names(&self, kind: Kind) -> Vec<&'a str> {
        self.all.classes.iter().filter(|(other, ..)| *other == kind).map(|(.., name)| &**name).collect()
    }

    pub(crate) fn leave_unchecked(&self, subject: &'static str, namespace: &str, reason: &str) {
        self.unchecked.borrow_mut().entry((subject, namespace.to_owned())).or_insert_with(|| reason.to_owned());
    }

    /// Each subject once, with its first reason.
    pub(crate) fn unchecked(&self) -> Vec<Unchecked> {
        let mut list: Vec<Unchecked> = Vec::new();
        for ((subject, namespace), reason) in self.unchecked.borrow().iter() {
            let place = (!namespace.is_empty()).then(|| Kind::Namespace.named("", namespace).to_reference());
            match list.last_mut().filter(|last| last.subject == *subject) {
                Some(last) if last.objects.is_empty() => {}
                Some(last) => last.objects.extend(place),
                None => list.push(Unchecked { objects: Vec::from_iter(place), ..Unchecked::new(*subject, reason) }),
            }
        }
        list
    }

    /// Whether a namespace may cause so many more comparisons.
    pub(crate) fn affords(&self, name: &str, comparisons: usize) -> bool {
        let Some(namespace) = self.namespaces.get(name) else { return true };
        namespace.comparisons.set(namespace.comparisons.get().saturating_add(comparisons));
        let is_within = namespace.comparisons.get() <= COMPARISONS + COMPARISONS_PER_POD * namespace.pods.len();
        if !is_within {
            self.leave_unchecked(
                "selectors",
                name,
                &format!("the namespace {name} has too many overlapping selectors"),
            );
        }
        is_within
    }

    /// The Deployment of a ReplicaSet, the CronJob of a Job, or else the object itself.
    pub(crate) fn top(&self, object: Ref<'a>) -> Ref<'a> {
        let is_revision = object.is(Kind::ReplicaSet) || object.is(Kind::Job);
        let controller = self.workloads.get(&object).filter(|_| is_revision).and_then(|one| one.metadata.controller());
        let is_above = |one: &Ref| one.is(Kind::Deployment) || one.is(Kind::CronJob);
        controller.filter(is_above).unwrap_or(object)
    }

    /// The object in which a pod is corrected.
    pub(crate) fn owner(&self, pod: &'a Pod) -> Ref<'a> {
        // Whoever creates a pod chooses its references, so an object that makes no pods cannot be blamed for it.
        let makes_pods = |owner: &Ref| Kind::of(owner.api_version, owner.kind).is_none_or(Kind::is_workload);
        pod.metadata.controller().filter(makes_pods).map_or(pod.id(), |owner| self.top(owner))
    }

    /// The pods that a workload controls directly, also those that have ended.
    pub(crate) fn pods_of(&self, controller: Ref<'a>) -> &[&'a Pod] {
        self.pods.get(&controller).map_or(&[], Vec::as_slice)
    }

    /// The latest events of an object, the newest first.
    pub(crate) fn events(&self, metadata: &Metadata) -> impl Iterator<Item = &'a Event> + use<'a> {
        let events = self
            .knows(Kind::Event, &metadata.namespace)
            .then(|| self.all.events.get(&*metadata.namespace)?.get(&metadata.uid));
        events.flatten().into_iter().flatten().rev()
    }

    /// The latest event of an object, if it is a warning.
    pub(crate) fn warning(&self, metadata: &Metadata) -> Option<&'a Event> {
        self.events(metadata).next().filter(|event| event.is_warning())
    }

    /// The claims of a pod. That of an ephemeral volume appears once it exists.
    pub(crate) fn claims_of(&self, pod: &'a Pod) -> Vec<Ref<'a>> {
        let (namespace, mut claims) = (&*pod.metadata.namespace, Vec::new());
        for volume in &pod.spec.volumes {
            if let Some(source) = &volume.persistent_volume_claim {
                claims.push(Kind::PersistentVolumeClaim.named(namespace, &source.claim_name));
            } else if volume.ephemeral.is_some() {
                let name = format!("{}-{}", pod.metadata.name, volume.name);
                let claim = self.claims.get(&Kind::PersistentVolumeClaim.named(namespace, &name)).copied();
                claims.extend(claim.map(Claim::id));
            }
        }
        claims
    }

    /// Whether the provisioner is copying data for the claim, which may take hours.
    pub(crate) fn is_cloning(&self, claim: &Claim) -> bool {
        let latest = || {
            self.events(&claim.metadata)
                .find(|event| event.is_warning() || matches!(&*event.reason, "Cloning" | "Restoring"))
        };
        &*claim.status.phase == "Pending"
            && latest().is_some_and(|event| !event.is_warning() && self.since(event.time()) <= CLONING_VALID)
    }

    /// Whether the pod has no node yet, and a claim that is being cloned.
    pub(crate) fn awaits_clone(&self, pod: &'a Pod) -> bool {
        let is_cloning = |claim: &Ref<'a>| self.claims.get(claim).is_some_and(|claim| self.is_cloning(claim));
        pod.node_name.is_empty() && self.claims_of(pod).iter().any(is_cloning)
    }

    /// The node that holds the volume of a claim.
    pub(crate) fn node_of(&self, claim: Ref<'a>) -> Option<&'a Node> {
        let volume = self.volumes.get(&*self.claims.get(&claim)?.spec.volume_name)?;
        self.nodes.get(volume.host()?).copied()
    }

    /// Whether it has a ready endpoint, which need not be a pod that it selects.
    pub(crate) fn is_served(&self, service: &Service) -> bool {
        self.all.served.contains(&(service.metadata.namespace.clone(), service.metadata.name.clone()))
    }

    pub(crate) fn has_ready_pod(&self, service: &'a Service) -> bool {
        self.select(service).is_some_and(|it| it.pods.iter().any(|pod| pod.ready_since().is_some()))
    }

    /// None if that is not known.
    pub(crate) fn select(&self, service: &'a Service) -> Option<Selection<'a>> {
        let (name, wanted) = (&*service.metadata.namespace, &service.spec.selector);
        if !service.has_selector() || !self.knows(Kind::Pod, name) {
            return None;
        }
        let Some(namespace) = self.namespaces.get(name) else { return Some(Selection::default()) };
        let length = wanted.iter().count();
        if !self.affords(name, length) {
            return None;
        }
        let (pods, workloads) =
            (rarest(&namespace.pods_by_label, wanted), rarest(&namespace.workloads_by_label, wanted));
        let has_all = |labels: &Labels| wanted.iter().all(|(key, value)| labels.get(key) == Some(value));
        let makes_them = |workload: &&Workload| workload.template().is_some_and(|it| has_all(&it.metadata.labels));
        self.affords(name, (pods.len() + workloads.len()) * length.div_ceil(4)).then(|| Selection {
            pods: pods.iter().copied().filter(|pod| has_all(&pod.metadata.labels)).collect(),
            workloads: workloads.iter().copied().filter(makes_them).collect(),
        })
    }

    /// The NetworkPolicies that isolate a pod for `Ingress` or `Egress`; none if that is not known.
    pub(crate) fn policies_of(&self, pod: &'a Pod, direction: &str) -> Option<Vec<&'a NetworkPolicy>> {
        let name = &*pod.metadata.namespace;
        let all = &self.namespaces.get(name)?.policies;
        let applies = |(policy, selector): &&(&NetworkPolicy, Selector)| {
            !pod.spec.host_network
                && policy.spec.policy_types.iter().any(|kind| &**kind == direction)
                && selector.matches(&*pod.metadata.labels)
        };
        (self.knows(Kind::NetworkPolicy, name)
            && self.affords(name, all.len() * pod.metadata.labels.iter().count().div_ceil(8).max(1)))
        .then(|| all.iter().filter(applies).map(|(policy, _)| *policy).collect())
    }
}

/// The label that pods and volumes choose a node by.
pub(crate) const HOST_NAME: &str = "kubernetes.io/hostname";

/// The objects with that label of `wanted` which the fewest have.
fn rarest<'i, 'a, T>(index: &'i HashMap<(&'a str, &'a str), Vec<T>>, wanted: &'a Labels) -> &'i [T] {
    let lists = wanted.iter().map(|label| index.get(&label).map_or(&[][..], Vec::as_slice));
    lists.min_by_key(|list| list.len()).unwrap_or_default()
}
