//! Extended resources that a DeviceClass provides (KEP-5004). On a node without a device plug-in for them, the scheduler creates
//! one claim for all containers of the pod.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::device_claim::{CLASS_RESOURCE_PREFIX, EXTENDED_ANNOTATION, MAX_DEVICES};
use coracle_apimachinery::ordering::{Gather, Order};
use coracle_apimachinery::quantity;
use coracle_apimachinery::resource::is_extended;
use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, PodSpec};
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use super::Unallocatable;
use super::inventory::{Claim, Inventory};
use crate::pod_info::PodInfo;
use crate::world::Node;

/// How much of a pod's name leaves room for the rest of a claim's `generateName`.
const NAME_MAX: usize = 200;

/// Which request of the claim provides which resource to which container.
pub type Mappings = Vec<ContainerExtendedResourceRequest>;

/// What one container requests of one extended resource.
#[derive(Clone, Debug, PartialEq)]
pub struct Demand {
    container: Box<str>,
    /// Of the container, among init containers and then the others.
    index: usize,
    /// An init container that ends before the next container starts.
    is_short_lived: bool,
    resource: Box<str>,
    /// Of the resource, among the container's sorted requests.
    position: usize,
    count: i64,
}

impl Demand {
    fn request_name(&self) -> String {
        format!("container-{}-request-{}", self.index, self.position)
    }

    fn request(&self, class: &str, count: i64) -> DeviceRequest {
        let exactly = ExactDeviceRequest {
            device_class_name: class.to_owned(),
            allocation_mode: Some("ExactCount".to_owned()),
            count: Some(count),
            ..ExactDeviceRequest::default()
        };
        DeviceRequest { name: self.request_name(), exactly: Some(exactly), first_available: None }
    }

    /// Its container gets the devices of the request that was made for `source`.
    fn mapping(&self, source: &Demand) -> ContainerExtendedResourceRequest {
        ContainerExtendedResourceRequest {
            container_name: self.container.to_string(),
            resource_name: self.resource.to_string(),
            request_name: source.request_name(),
        }
    }
}

/// Whether a class could provide a resource of this name.
pub fn is_providable(resource: &str) -> bool {
    is_extended(resource) || resource.starts_with(CLASS_RESOURCE_PREFIX)
}

/// The requests of a pod's containers that a class could satisfy.
pub fn read_demands(spec: &PodSpec) -> Vec<Demand> {
    let init_containers = spec.init_containers.as_deref().unwrap_or_default();
    let mut demands = Vec::new();
    for (index, container) in init_containers.iter().chain(&spec.containers).enumerate() {
        let is_short_lived = index < init_containers.len() && container.restart_policy.as_deref() != Some("Always");
        let requests = container.resources.iter().flat_map(|resources| resources.requests.iter().flatten());
        for (position, (name, amount)) in requests.enumerate().filter(|(_, (name, _))| is_providable(name)) {
            let (container, resource) = (container.name.as_str().into(), name.as_str().into());
            let count = quantity::value(amount);
            demands.extend((count > 0).then_some(Demand {
                container,
                index,
                is_short_lived,
                resource,
                position,
                count,
            }));
        }
    }
    demands
}

/// Those of a pod that has no node yet.
pub fn demands(pod: &PodInfo) -> &[Demand] {
    pod.rules.as_ref().map_or(&[], |rules| &rules.extended)
}

/// Stands for the claim of a pod until the API has named that. No real claim can have this key.
pub fn placeholder(namespace: &str, uid: &str) -> Key {
    Key::new(namespace, &format!("<extended-resources-{uid}>"))
}

/// The [`placeholder`] of a claim that was created for the extended resources of a pod.
pub fn placeholder_of(key: &Key, claim: &ResourceClaim) -> Option<Key> {
    claim.metadata.annotations.as_ref()?.get(EXTENDED_ANNOTATION).filter(|value| *value == "true")?;
    let mut owners = claim.metadata.owner_references.iter().flatten();
    Some(placeholder(key.namespace(), &owners.find(|owner| owner.controller == Some(true))?.uid))
}

/// The class for each of a pod's resources that has one.
pub(super) struct Providers(BTreeMap<Box<str>, Box<str>>);

impl Providers {
    pub(super) fn new(inventory: &Inventory, pod: &PodInfo) -> Providers {
        let resources: BTreeSet<&str> = demands(pod).iter().map(|demand| &*demand.resource).gather();
        let classes = resources
            .into_iter()
            .filter_map(|name| Some((Box::<str>::from(name), Box::<str>::from(inventory.provider(name)?))));
        Providers(classes.gather())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a resource comes from its class on this node. A device plug-in goes first.
    pub(super) fn provides(&self, resource: &str, node: &Node) -> bool {
        self.0.contains_key(resource) && node.allocatable.scalars.get(resource).is_none_or(|amount| *amount <= 0)
    }

    /// All such resources, sorted.
    pub(super) fn on(&self, node: &Node) -> Vec<Box<str>> {
        self.0.keys().filter(|resource| self.provides(resource, node)).cloned().collect()
    }

    /// The claim for these resources of a pod, which does not exist yet.
    pub(super) fn claim(&self, pod: &PodInfo, resources: &[Box<str>]) -> Result<(Claim, Mappings), Unallocatable> {
        // Also bounds the mappings, which can pair every init container with every request.
        let amounts = resources.iter().filter_map(|resource| pod.template.requests.scalars.get(resource));
        let total = amounts.fold(0i64, |total, amount| total.saturating_add(*amount));
        if total > MAX_DEVICES as i64 {
            return Err(Unallocatable::Refused(format!(
                "extended resources need {total} devices, which exceeds the claim limit of {MAX_DEVICES}"
            )));
        }
        let (mut requests, mut mappings) = (Vec::new(), Mappings::new());
        for (resource, class) in resources.iter().filter_map(|resource| self.0.get_key_value(resource)) {
            let own: Vec<&Demand> = demands(pod).iter().filter(|demand| demand.resource == *resource).collect();
            add_requests(&own, class, &mut requests, &mut mappings);
        }
        requests.order_by(|a, b| a.name.cmp(&b.name));
        let devices = DeviceClaim { requests: Some(requests), ..DeviceClaim::default() };
        let spec = Some(ResourceClaimSpec { devices: Some(devices) });
        let object = Arc::new(ResourceClaim { metadata: metadata(pod), spec, status: None });
        Ok((Claim { key: placeholder(pod.key.namespace(), &pod.uid), object, writer: Arc::default() }, mappings))
    }
}

/// Each container that keeps running has a request. An init container borrows the devices of those that start after it, and
/// all init containers share one request for what they need beyond that.
fn add_requests(demands: &[&Demand], class: &str, requests: &mut Vec<DeviceRequest>, mappings: &mut Mappings) {
    let (short_lived, lasting): (Vec<&Demand>, Vec<&Demand>) =
        demands.iter().copied().partition(|demand| demand.is_short_lived);
    for demand in &lasting {
        requests.push(demand.request(class, demand.count));
        mappings.push(demand.mapping(demand));
    }
    let after = |index: usize| lasting.iter().copied().filter(move |other| other.index > index);
    let shortfalls = short_lived
        .iter()
        .map(|init| (after(init.index).fold(init.count, |missing, other| missing.saturating_sub(other.count)), *init));
    let largest = shortfalls.filter(|(missing, _)| *missing > 0).min_by_key(|(missing, _)| Reverse(*missing));
    requests.extend(largest.map(|(missing, init)| init.request(class, missing)));
    for init in &short_lived {
        let mut missing = init.count;
        for source in after(init.index).chain(largest.map(|(_, source)| source)) {
            if missing <= 0 {
                break;
            }
            mappings.push(init.mapping(source));
            missing -= source.count;
        }
    }
}

fn metadata(pod: &PodInfo) -> ObjectMeta {
    let name = pod.key.name();
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Pod".to_owned(),
        name: name.to_owned(),
        uid: pod.uid.to_string(),
        controller: Some(true),
        block_owner_deletion: None,
    };
    let prefix = name.get(..NAME_MAX).unwrap_or(name).trim_end_matches('.');
    ObjectMeta {
        namespace: Some(pod.key.namespace().to_owned()),
        generate_name: Some(format!("{prefix}-extended-resources-")),
        annotations: Some(BTreeMap::from([(EXTENDED_ANNOTATION.to_owned(), "true".to_owned())])),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    }
}
