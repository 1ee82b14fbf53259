//! The pod resources API (`podresources/v1` of `k8s.io/kubelet`), from which exporters learn which container has which device.
//!
//! The node pins neither CPUs nor memory, so those fields are always empty and not declared.

use coracle_common::grpc::{Call, Code, GrpcError, Reply};
use coracle_common::pod::containers::{self, ContainerKind};
use coracle_volumes::dra::{Dra, Held};
use k8s_openapi::api::core::v1::Pod;

use super::Devices;
use super::messages::{CdiDevice, TopologyInfo};
use super::resource::Resource;
use crate::status;
use crate::worker::{PodStatuses, Published};

/// The pods that have not ended.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ListResponse {
    #[prost(message, repeated, tag = "1")]
    pub pods: Vec<PodResources>,
}

/// Names a pod.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GetRequest {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub namespace: String,
}

/// That pod.
#[derive(Clone, PartialEq, prost::Message)]
pub struct GetResponse {
    #[prost(message, optional, tag = "1")]
    pub pod: Option<PodResources>,
}

/// All healthy devices, allocated or not.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AllocatableResponse {
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<ContainerDevices>,
}

/// A pod with its sidecars and regular containers.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PodResources {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub namespace: String,
    #[prost(message, repeated, tag = "3")]
    pub containers: Vec<ContainerResources>,
}

/// A container.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ContainerResources {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub devices: Vec<ContainerDevices>,
    #[prost(message, repeated, tag = "5")]
    pub dynamic_resources: Vec<DynamicResource>,
}

/// A ResourceClaim that a container names.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DynamicResource {
    #[prost(string, tag = "2")]
    pub claim_name: String,
    #[prost(string, tag = "3")]
    pub claim_namespace: String,
    #[prost(message, repeated, tag = "4")]
    pub devices: Vec<ClaimResource>,
}

/// A device of a claim.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ClaimResource {
    #[prost(message, repeated, tag = "1")]
    pub cdi_devices: Vec<CdiDevice>,
    #[prost(string, tag = "2")]
    pub driver_name: String,
    #[prost(string, tag = "3")]
    pub pool_name: String,
    #[prost(string, tag = "4")]
    pub device_name: String,
    #[prost(string, optional, tag = "5")]
    pub share_id: Option<String>,
}

/// As upstream, one entry for each device and each of its NUMA nodes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ContainerDevices {
    #[prost(string, tag = "1")]
    pub resource_name: String,
    #[prost(string, repeated, tag = "2")]
    pub device_ids: Vec<String>,
    #[prost(message, optional, tag = "3")]
    pub topology: Option<TopologyInfo>,
}

pub(super) fn handle(devices: &Devices, dra: &Dra, statuses: &PodStatuses, call: &Call) -> Result<Reply, GrpcError> {
    let is_active = |one: &&Published| !status::is_terminal(one.status.phase.as_deref());
    let pods: Vec<_> = statuses.read().values().filter(is_active).map(|one| one.pod.clone()).collect();
    match call.path.strip_prefix("/v1.PodResourcesLister/") {
        Some("List") => {
            Ok(Reply::one(&ListResponse { pods: pods.iter().map(|pod| of_pod(devices, dra, pod)).collect() }))
        }
        Some("Get") => {
            let GetRequest { name, namespace } = call.message()?;
            let found =
                pods.iter().find(|pod| containers::name(pod) == name && containers::namespace(pod) == namespace);
            let missing =
                || GrpcError::status(Code::NotFound, format!("pod {name} in namespace {namespace} not found"));
            Ok(Reply::one(&GetResponse { pod: Some(of_pod(devices, dra, found.ok_or_else(missing)?)) }))
        }
        Some("GetAllocatableResources") => {
            let state = devices.0.state.lock();
            let all = state
                .resources
                .iter()
                .flat_map(|(name, resource)| resource.healthy().flat_map(move |id| entries(name, Some(resource), id)));
            Ok(Reply::one(&AllocatableResponse { devices: all.collect() }))
        }
        _ => Err(call.unimplemented()),
    }
}

fn of_pod(devices: &Devices, dra: &Dra, pod: &Pod) -> PodResources {
    let state = devices.0.state.lock();
    let grants = state.pods.get(containers::uid(pod)).map(Vec::as_slice).unwrap_or_default();
    let mut listed = Vec::new();
    for one in containers::containers(pod) {
        if matches!(one.kind, ContainerKind::Sidecar | ContainerKind::Regular) {
            let name = one.container.name.clone();
            let mut devices = Vec::new();
            for grant in grants.iter().filter(|grant| grant.container == name) {
                let resource = state.resources.get(&grant.resource);
                devices.extend(grant.ids.iter().flat_map(|id| entries(&grant.resource, resource, id)));
            }
            let claims = dra.of_container(pod, &one.container);
            listed.push(ContainerResources { name, devices, dynamic_resources: claims.iter().map(of_claim).collect() });
        }
    }
    let (name, namespace) = (containers::name(pod).to_owned(), containers::namespace(pod).to_owned());
    PodResources { name, namespace, containers: listed }
}

fn of_claim(held: &Held) -> DynamicResource {
    let devices = held.devices.iter().flat_map(|(driver, devices)| {
        devices.iter().map(|device| ClaimResource {
            cdi_devices: device.cdi_ids.iter().map(|name| CdiDevice { name: name.clone() }).collect(),
            driver_name: driver.clone(),
            pool_name: device.pool.clone(),
            device_name: device.name.clone(),
            share_id: device.share_id.clone(),
        })
    });
    let (claim_name, claim_namespace) = (held.claim.name.clone(), held.claim.namespace.clone());
    DynamicResource { claim_name, claim_namespace, devices: devices.collect() }
}

fn entries(name: &str, resource: Option<&Resource>, id: &str) -> Vec<ContainerDevices> {
    let entry =
        |topology| ContainerDevices { resource_name: name.to_owned(), device_ids: vec![id.to_owned()], topology };
    match resource.and_then(|resource| resource.devices.get(id)).map(|unit| &unit.numa_nodes[..]) {
        None | Some([]) => vec![entry(None)],
        Some(nodes) => nodes.iter().map(|node| entry(Some(TopologyInfo { nodes: vec![node.clone()] }))).collect(),
    }
}
