//! What containers and pods request and are limited to: one calculation for defaults, admission, quota, scheduler and kubelet
//! (upstream's `k8s.io/component-helpers/resource`).

use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1 as api;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use serde_json::{Map, Value};

use crate::conditions;
use crate::names;
use crate::quantity::Quantity;

/// Amounts by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// The same as API objects have them.
pub type ApiResourceList = BTreeMap<String, ApiQuantity>;

/// A list in JSON. Amounts that do not parse are left out: validation refuses them.
pub fn from_json(list: Option<&Value>) -> ResourceList {
    let entries = list.and_then(Value::as_object).into_iter().flatten();
    entries.filter_map(|(name, amount)| Some((name.clone(), Quantity::parse(amount.as_str()?).ok()?))).collect()
}

/// A list of a typed object. Amounts that do not parse are left out: the API server has refused them.
pub fn from_api(list: Option<&ApiResourceList>) -> ResourceList {
    let entries = list.into_iter().flatten();
    entries.filter_map(|(name, amount)| Some((name.clone(), Quantity::parse(&amount.0).ok()?))).collect()
}

/// The JSON form.
pub fn to_json(list: &ResourceList) -> Value {
    Value::Object(list.iter().map(|(name, amount)| (name.clone(), amount.to_string().into())).collect())
}

/// Adds all of `more`.
pub fn add(list: &mut ResourceList, more: &ResourceList) {
    for (name, amount) in more {
        match list.get_mut(name) {
            Some(sum) => sum.add(*amount),
            None => drop(list.insert(name.clone(), *amount)),
        }
    }
}

/// Makes every amount at least that of `least`.
pub fn raise(list: &mut ResourceList, least: &ResourceList) {
    for (name, amount) in least {
        if list.get(name).is_none_or(|present| present < amount) {
            list.insert(name.clone(), *amount);
        }
    }
}

/// Whether the name is that of huge pages.
pub fn is_huge_pages(name: &str) -> bool {
    name.starts_with("hugepages-")
}

/// Whether the resource is one of Kubernetes' own rather than a device's.
pub fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether the resource is a device's: its name has a domain, and one that leaves room for `requests.`.
pub fn is_extended(name: &str) -> bool {
    !is_native(name) && !name.starts_with("requests.") && names::qualified_name(&format!("requests.{name}")).is_empty()
}

/// Whether more of the resource may be promised than there is.
pub fn is_overcommit_allowed(name: &str) -> bool {
    is_native(name) && !is_huge_pages(name)
}

/// Whether `spec.resources` of a pod may name the resource.
pub fn is_pod_level(name: &str) -> bool {
    name == "cpu" || name == "memory" || is_huge_pages(name)
}

/// `resources` of a container or of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requirements {
    pub requests: ResourceList,
    pub limits: ResourceList,
}

impl Requirements {
    /// Of `resources` in JSON.
    pub fn from_json(resources: Option<&Value>) -> Requirements {
        let list = |key: &str| from_json(resources.and_then(|resources| resources.get(key)));
        Requirements { requests: list("requests"), limits: list("limits") }
    }

    /// Of a container's or a pod's `resources`.
    pub fn from_api(resources: Option<&api::ResourceRequirements>) -> Requirements {
        let requests = from_api(resources.and_then(|resources| resources.requests.as_ref()));
        Requirements { requests, limits: from_api(resources.and_then(|resources| resources.limits.as_ref())) }
    }

    /// Requests what is limited and not requested, up to the limit: a default of pods, not of their templates.
    pub fn default_requests(&mut self) {
        for (name, limit) in &self.limits {
            self.requests.entry(name.clone()).or_insert(*limit);
        }
    }
}

/// What the kubelet says that a container or a pod has. While a pod is resized this differs from what its specification says.
#[derive(Clone, Debug)]
struct Observed {
    /// What is in force; none while nothing runs.
    resources: Option<Requirements>,
    allocated: ResourceList,
}

impl Observed {
    fn from_json(status: &Value) -> Option<Observed> {
        let resources = status.get("resources").map(|own| Requirements::from_json(Some(own)));
        let allocated = from_json(status.get("allocatedResources"));
        (resources.is_some() || !allocated.is_empty()).then_some(Observed { resources, allocated })
    }

    fn from_api(
        resources: Option<&api::ResourceRequirements>,
        allocated: Option<&ApiResourceList>,
    ) -> Option<Observed> {
        let (resources, allocated) = (resources.map(|own| Requirements::from_api(Some(own))), from_api(allocated));
        (resources.is_some() || !allocated.is_empty()).then_some(Observed { resources, allocated })
    }

    fn requests(&self) -> &ResourceList {
        self.resources.as_ref().map_or(&self.allocated, |resources| &resources.requests)
    }
}

/// One of the lists of a status, if it has that.
type View = fn(&Observed) -> Option<&ResourceList>;

#[derive(Clone, Debug, Default)]
struct Container {
    name: String,
    resources: Requirements,
    /// An init container that restarts always and runs beside the others.
    is_sidecar: bool,
    observed: Option<Observed>,
}

/// The resources of a pod's containers and of the pod as a whole.
#[derive(Clone, Debug, Default)]
pub struct PodResources {
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    /// `spec.resources`.
    pub pod_level: Option<Requirements>,
    overhead: ResourceList,
    /// What the status says that the pod as a whole holds of the resources of that level, without the overhead.
    held: ResourceList,
    /// The node cannot grant the resize that is asked for: it does not count.
    resize_infeasible: bool,
}

/// Whether a condition is about this generation. That an earlier resize was infeasible must not exempt the next one from quotas.
fn is_current(observed: Option<i64>, generation: Option<i64>) -> bool {
    observed.is_none() || observed >= generation
}

impl PodResources {
    /// Of a specification, whatever the kubelet has given the pod.
    pub fn from_json_spec(spec: &Map<String, Value>) -> PodResources {
        let text =
            |container: &Value, key: &str| container.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
        let containers = |list: &str| {
            let container = |container: &Value| Container {
                name: text(container, "name"),
                resources: Requirements::from_json(container.get("resources")),
                is_sidecar: text(container, "restartPolicy") == "Always",
                observed: None,
            };
            spec.get(list).and_then(Value::as_array).into_iter().flatten().map(container).collect()
        };
        PodResources {
            containers: containers("containers"),
            init_containers: containers("initContainers"),
            pod_level: spec
                .get("resources")
                .filter(|own| own.is_object())
                .map(|own| Requirements::from_json(Some(own))),
            overhead: from_json(spec.get("overhead")),
            held: ResourceList::new(),
            resize_infeasible: false,
        }
    }

    /// Of a pod. Containers that are being resized count with the most of what they have and what they want. As upstream's
    /// quotas do, it ignores the status of the pod as a whole.
    pub fn from_json_pod(pod: &Value) -> PodResources {
        let Some(spec) = pod.get("spec").and_then(Value::as_object) else { return PodResources::default() };
        let mut resources = PodResources::from_json_spec(spec);
        let items = |at: &str| pod.pointer(at).and_then(Value::as_array).into_iter().flatten();
        let mut observed = HashMap::new();
        for status in items("/status/containerStatuses").chain(items("/status/initContainerStatuses")) {
            observed.extend(status.get("name").and_then(Value::as_str).zip(Observed::from_json(status)));
        }
        resources.observe(observed);
        resources.resize_infeasible = conditions::find_json(pod, "PodResizePending")
            .filter(|condition| {
                is_current(condition["observedGeneration"].as_i64(), pod["metadata"]["generation"].as_i64())
            })
            .is_some_and(|condition| condition.get("reason").and_then(Value::as_str) == Some("Infeasible"));
        resources
    }

    /// Of a specification, whatever the kubelet has given the pod.
    pub fn from_spec(spec: &api::PodSpec) -> PodResources {
        let container = |container: &api::Container| Container {
            name: container.name.clone(),
            resources: Requirements::from_api(container.resources.as_ref()),
            is_sidecar: container.restart_policy.as_deref() == Some("Always"),
            observed: None,
        };
        PodResources {
            containers: spec.containers.iter().map(container).collect(),
            init_containers: spec.init_containers.iter().flatten().map(container).collect(),
            pod_level: spec.resources.as_ref().map(|own| Requirements::from_api(Some(own))),
            overhead: from_api(spec.overhead.as_ref()),
            held: ResourceList::new(),
            resize_infeasible: false,
        }
    }

    /// Of a pod. One that is being resized counts with the most of what it has and what it wants.
    pub fn from_pod(pod: &api::Pod) -> PodResources {
        let mut resources = pod.spec.as_ref().map(PodResources::from_spec).unwrap_or_default();
        let Some(status) = &pod.status else { return resources };
        let mut observed = HashMap::new();
        for status in status.container_statuses.iter().chain(&status.init_container_statuses).flatten() {
            let own = Observed::from_api(status.resources.as_ref(), status.allocated_resources.as_ref());
            observed.extend(own.map(|own| (status.name.as_str(), own)));
        }
        resources.observe(observed);
        if let Some(own) = Observed::from_api(status.resources.as_ref(), status.allocated_resources.as_ref()) {
            resources.observe_pod(&own);
        }
        resources.resize_infeasible = conditions::find(&status.conditions, "PodResizePending")
            .filter(|condition| is_current(condition.observed_generation, pod.metadata.generation))
            .is_some_and(|condition| condition.reason.as_deref() == Some("Infeasible"));
        resources
    }

    fn observe(&mut self, mut observed: HashMap<&str, Observed>) {
        for container in self.containers.iter_mut().chain(&mut self.init_containers) {
            container.observed = observed.remove(container.name.as_str());
        }
    }

    /// The kubelet's figures for the pod include its overhead.
    fn observe_pod(&mut self, observed: &Observed) {
        self.held.clone_from(&observed.allocated);
        raise(&mut self.held, observed.requests());
        self.held.retain(|name, amount| {
            amount.sub(self.overhead.get(name).copied().unwrap_or_default());
            is_pod_level(name) && amount.nanos() > 0
        });
    }

    /// Without what the pod's runtime class takes for itself.
    pub fn without_overhead(self) -> PodResources {
        PodResources { overhead: ResourceList::new(), ..self }
    }

    /// Every container that does not request one of these resources requests this much of it.
    pub fn with_least_requests(mut self, least: &ResourceList) -> PodResources {
        for container in self.containers.iter_mut().chain(&mut self.init_containers) {
            for (name, amount) in least {
                container.resources.requests.entry(name.clone()).or_insert(*amount);
            }
        }
        self
    }

    /// The defaults of pods: containers request what they are limited to, the pod as a whole what its containers need together
    /// or what it is limited to (KEP-2837).
    pub fn with_defaults(mut self) -> PodResources {
        for container in self.containers.iter_mut().chain(&mut self.init_containers) {
            container.resources.default_requests();
        }
        let (requests, limits) = (self.container_requests(), self.container_limits());
        let Some(pod) = self.pod_level.as_mut().filter(|pod| !pod.limits.is_empty() || !pod.requests.is_empty()) else {
            return self;
        };
        for (name, limit) in limits.into_iter().filter(|(name, _)| is_huge_pages(name)) {
            if !pod.requests.contains_key(&name) {
                pod.limits.entry(name).or_insert(limit);
            }
        }
        if !pod.limits.is_empty() {
            // Huge pages cannot be requested below their limit.
            for (name, request) in requests.into_iter().filter(|(name, _)| is_pod_level(name) && !is_huge_pages(name)) {
                pod.requests.entry(name).or_insert(request);
            }
            for (name, limit) in pod.limits.iter().filter(|(name, _)| is_pod_level(name)) {
                pod.requests.entry(name.clone()).or_insert(*limit);
            }
        }
        self
    }

    /// With the further defaults of 1.37: a pod with any resources of its own requests what its containers do, and is limited
    /// where all of them are. Only for pods on their way into the store: those that are stored keep their meaning.
    pub fn with_all_defaults(self) -> PodResources {
        let mut all = self.with_defaults();
        let (requests, mut limits) = (all.container_requests(), all.container_limits());
        let containers = all.containers.iter().chain(&all.init_containers);
        limits.retain(|name, _| {
            is_pod_level(name) && containers.clone().all(|one| one.resources.limits.contains_key(name))
        });
        if let Some(pod) = all.pod_level.as_mut().filter(|pod| **pod != Requirements::default()) {
            for (name, request) in requests.into_iter().filter(|(name, _)| is_pod_level(name) && !is_huge_pages(name)) {
                pod.requests.entry(name).or_insert(request);
            }
            for (name, limit) in limits {
                if let Some(&request) = pod.requests.get(&name) {
                    pod.limits.entry(name).or_insert(if request > limit { request } else { limit });
                }
            }
        }
        all
    }

    /// What the pod requests: its own word goes before the sum over its containers; the overhead is added.
    pub fn requests(&self) -> ResourceList {
        let mut total = self.container_requests();
        let own = self.pod_level.iter().flat_map(|pod| &pod.requests);
        for (name, amount) in own.filter(|(name, _)| is_pod_level(name)) {
            total.insert(name.clone(), *self.held.get(name).filter(|_| self.resize_infeasible).unwrap_or(amount));
        }
        raise(&mut total, &self.held);
        add(&mut total, &self.overhead);
        total
    }

    /// What the pod is limited to; a container without a limit counts as nothing. The overhead is added to limits only.
    pub fn limits(&self) -> ResourceList {
        let mut total = self.container_limits();
        let own = self.pod_level.iter().flat_map(|pod| &pod.limits);
        total.extend(own.filter(|(name, _)| is_pod_level(name)).map(|(name, amount)| (name.clone(), *amount)));
        for (name, amount) in &self.overhead {
            if let Some(limit) = total.get_mut(name).filter(|limit| limit.nanos() > 0) {
                limit.add(*amount);
            }
        }
        total
    }

    /// The limit that holds for all containers together: none while one of them is unlimited and the pod is, too.
    pub fn enforced_limit(&self, name: &str) -> Option<Quantity> {
        let limited = |resources: &Requirements| resources.limits.get(name).is_some_and(|limit| limit.nanos() > 0);
        let mut containers = self.containers.iter().chain(&self.init_containers);
        let holds = self.pod_level.as_ref().is_some_and(limited) || containers.all(|one| limited(&one.resources));
        self.limits().remove(name).filter(|_| holds)
    }

    /// What the containers request together.
    pub fn container_requests(&self) -> ResourceList {
        self.most(|own| &own.requests, &[|observed| Some(observed.requests()), |observed| Some(&observed.allocated)])
    }

    /// What the containers are limited to together.
    pub fn container_limits(&self) -> ResourceList {
        self.most(|own| &own.limits, &[|observed| Some(&observed.resources.as_ref()?.limits)])
    }

    /// The largest of the totals by the specification and by each view of the status. The kubelet shrinks containers before it
    /// grows others, so what moves between them counts once.
    fn most(&self, wanted: fn(&Requirements) -> &ResourceList, views: &[View]) -> ResourceList {
        let is_observed = self.containers.iter().chain(&self.init_containers).any(|one| one.observed.is_some());
        let mut most = ResourceList::new();
        if !is_observed || !self.resize_infeasible {
            most = self.total(|container| wanted(&container.resources).clone());
        }
        for view in views.iter().filter(|_| is_observed) {
            let of = |one: &Container| one.observed.as_ref().and_then(view).unwrap_or(wanted(&one.resources)).clone();
            raise(&mut most, &self.total(of));
        }
        most
    }

    /// All containers at once, or the init container that needs most, beside the sidecars started before it (KEP-753).
    fn total(&self, of: impl Fn(&Container) -> ResourceList) -> ResourceList {
        let mut total = ResourceList::new();
        for container in &self.containers {
            add(&mut total, &of(container));
        }
        let (mut sidecars, mut most) = (ResourceList::new(), ResourceList::new());
        for container in &self.init_containers {
            let mut step = of(container);
            if container.is_sidecar {
                add(&mut total, &step);
            }
            // What only sidecars name has been counted when the last of them started.
            for (name, amount) in &mut step {
                if let Some(running) = sidecars.get(name) {
                    amount.add(*running);
                }
            }
            raise(&mut most, &step);
            if container.is_sidecar {
                sidecars.extend(step);
            }
        }
        raise(&mut total, &most);
        total
    }

    /// The resources that quality of service goes by: those of the pod as a whole, else those of each container.
    pub(crate) fn of_qos(&self) -> impl Iterator<Item = &Requirements> {
        let containers = self.containers.iter().chain(&self.init_containers).map(|container| &container.resources);
        let own = self.pod_level.as_ref().filter(|own| **own != Requirements::default());
        own.into_iter().chain(containers.filter(move |_| own.is_none()))
    }
}

/// Adds to the `resources` of a pod's spec in JSON the amounts of [`PodResources::with_all_defaults`].
pub fn default_pod_level(spec: &mut Map<String, Value>) {
    if !spec.get("resources").is_some_and(Value::is_object) {
        return;
    }
    let Some(defaulted) = PodResources::from_json_spec(spec).with_all_defaults().pod_level else { return };
    let Some(resources) = spec.get_mut("resources").and_then(Value::as_object_mut) else { return };
    for (key, amounts) in [("limits", defaulted.limits), ("requests", defaulted.requests)] {
        for (name, amount) in amounts {
            if let Value::Object(list) = resources.entry(key).or_insert_with(|| Value::Object(Map::new())) {
                list.entry(name).or_insert_with(|| amount.to_string().into());
            }
        }
    }
}

#[cfg(test)]
#[path = "resource_tests.rs"]
mod tests;
