//! Ready endpoints of Services, read from the store.

use coracle_apimachinery::address::not_endpoint;
use coracle_storage::objects::{ObjectError, Objects};
use coracle_storage::scan;
use serde::Deserialize;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::ControlFlow;

/// The endpoints of one Service that are used. An Endpoints object holds no more either.
const READY_MAX: usize = 1000;
/// The longest name of a pod or a node. The API does not limit the name in a `targetRef`.
const NAME_MAX: usize = 253;

/// A ready endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ready {
    pub address: SocketAddr,
    /// The pod behind it.
    pub pod: Option<Pod>,
}

/// A pod and where it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub node: String,
    pub namespace: String,
    pub name: String,
}

/// Where a Service leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoints {
    Addresses(Vec<Ready>),
    /// An `ExternalName`.
    Name(String),
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Service {
    spec: ServiceSpec,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct ServiceSpec {
    #[serde(rename = "type")]
    kind: String,
    external_name: String,
    ports: Vec<Port>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Port {
    name: Option<String>,
    /// An EndpointSlice may have any number here.
    #[serde(deserialize_with = "coracle_apimachinery::json::if_valid")]
    port: Option<u16>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Slice {
    ports: Option<Vec<Port>>,
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Endpoint {
    /// Names, in slices of the type `FQDN`.
    addresses: Vec<String>,
    conditions: Conditions,
    #[serde(rename = "nodeName")]
    node: Option<String>,
    #[serde(rename = "targetRef")]
    target: Option<Target>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Target {
    kind: String,
    name: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Conditions {
    ready: Option<bool>,
}

/// Why a Service leads nowhere, in upstream's words.
#[derive(Debug, thiserror::Error)]
pub enum NoEndpoints {
    #[error(transparent)]
    Store(#[from] ObjectError),
    #[error("service {0:?} not found")]
    Service(String),
    #[error("no service port {port} found for service {service:?}")]
    Port { service: String, port: u16 },
    /// Nobody has written an EndpointSlice.
    #[error("no endpoints available for service {0:?}")]
    Slices(String),
    /// None is ready behind the port of this name.
    #[error("no endpoints available for service {service:?}")]
    Ready { service: String, port_name: String },
}

/// The ready endpoints behind a port of a Service.
///
/// # Errors
/// There is no such Service or port, or nothing is ready behind it.
pub fn of_service(objects: &Objects, namespace: &str, name: &str, port: u16) -> Result<Endpoints, NoEndpoints> {
    let service = || name.to_owned();
    let found: Option<Service> = objects.get("", "services", namespace, name)?;
    let spec = found.ok_or_else(|| NoEndpoints::Service(service()))?.spec;
    if spec.kind == "ExternalName" {
        return Ok(Endpoints::Name(spec.external_name));
    }
    let wanted = spec.ports.into_iter().find(|own| own.port == Some(port));
    let wanted = wanted.ok_or_else(|| NoEndpoints::Port { service: service(), port })?;
    let port_name = wanted.name.unwrap_or_default();
    let found = in_slices(objects, namespace, name, &port_name)?.ok_or_else(|| NoEndpoints::Slices(service()))?;
    if found.is_empty() {
        Err(NoEndpoints::Ready { service: service(), port_name })
    } else {
        Ok(Endpoints::Addresses(found))
    }
}

/// The ready endpoints behind a port of a Service, which is named as in its spec. Nobody has checked that the pods have these
/// addresses.
///
/// # Errors
/// The store cannot be read.
pub fn behind(objects: &Objects, namespace: &str, name: &str, wanted: &str) -> Result<Vec<Ready>, ObjectError> {
    Ok(in_slices(objects, namespace, name, wanted)?.unwrap_or_default())
}

/// The first [`READY_MAX`] ready endpoints. `None` if the Service has no EndpointSlice.
fn in_slices(objects: &Objects, namespace: &str, name: &str, wanted: &str) -> Result<Option<Vec<Ready>>, ObjectError> {
    let mut found: Option<Vec<Ready>> = None;
    let label = ["metadata", "labels", "kubernetes.io/service-name"];
    let read = objects.scan("discovery.k8s.io", "endpointslices", namespace).visit(&mut |slice| {
        if scan::text(slice.json, &label).as_deref() != Some(name) {
            return Ok(ControlFlow::Continue(()));
        }
        let more = ready(slice.decode()?, namespace, wanted);
        let found = found.get_or_insert_default();
        found.extend(more);
        found.truncate(READY_MAX);
        Ok(if found.len() == READY_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(read.with(found).skip_unreadable())
}

fn ready(slice: Slice, namespace: &str, wanted: &str) -> Vec<Ready> {
    let ports = slice.ports.unwrap_or_default();
    let port = ports.iter().find(|own| own.name.as_deref().unwrap_or_default() == wanted).and_then(|own| own.port);
    let Some(port) = port else { return Vec::new() };
    let ready = slice.endpoints.into_iter().flatten().filter(|endpoint| endpoint.conditions.ready != Some(false));
    let found = ready.filter_map(|endpoint| {
        // Endpoints are anybody's to write: nothing of this machine itself is behind a Service.
        let address = endpoint.addresses.first()?.parse().ok().filter(is_reachable)?;
        let target = endpoint.target.filter(|target| target.kind == "Pod" && target.name.len() <= NAME_MAX);
        let node = endpoint.node.unwrap_or_default();
        let pod = target.map(|target| Pod { node, namespace: namespace.to_owned(), name: target.name });
        Some(Ready { address: SocketAddr::new(address, port), pod })
    });
    found.collect()
}

/// Whether an address can be a pod's: never this server itself, nor what only its own link reaches.
pub fn is_reachable(address: &IpAddr) -> bool {
    let address = address.to_canonical();
    not_endpoint(address).is_empty() && !address.is_multicast() && address != IpAddr::V4(Ipv4Addr::BROADCAST)
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    #[test]
    fn only_ready_endpoints_of_the_port_count() {
        let mut world = World::new();
        let ports = json!([{ "name": "web", "port": 443 }, { "name": "metrics", "port": 80 }]);
        world.put(
            "",
            "services",
            json!({ "metadata": { "namespace": "a", "name": "hook" }, "spec": { "ports": ports } }),
        );
        let find = |world: &World, port| of_service(&world.objects, "a", "hook", port);
        let why = |world: &World, port| find(world, port).unwrap_err().to_string();
        assert_eq!(why(&world, 443), "no endpoints available for service \"hook\"");
        let labels = json!({ "kubernetes.io/service-name": "hook" });
        let endpoints = json!([
            { "addresses": ["10.42.0.5"], "conditions": { "ready": true }, "nodeName": "n1",
                "targetRef": { "kind": "Pod", "name": "p" } },
            { "addresses": ["10.42.0.6"], "conditions": { "ready": false } },
            { "addresses": ["127.0.0.1"], "conditions": {} },
        ]);
        let slice = json!({ "metadata": { "namespace": "a", "name": "s", "labels": labels },
            "ports": [{ "name": "web", "port": 8443 }], "endpoints": endpoints });
        world.put("discovery.k8s.io", "endpointslices", slice);
        let pod = Pod { node: "n1".into(), namespace: "a".into(), name: "p".into() };
        let ready = Ready { address: "10.42.0.5:8443".parse().unwrap(), pod: Some(pod) };
        assert_eq!(find(&world, 443).unwrap(), Endpoints::Addresses(vec![ready]));
        assert!(matches!(find(&world, 80), Err(NoEndpoints::Ready { port_name, .. }) if port_name == "metrics"));
        assert_eq!(why(&world, 1), "no service port 1 found for service \"hook\"");
        assert_eq!(of_service(&world.objects, "a", "x", 1).unwrap_err().to_string(), "service \"x\" not found");
    }

    #[test]
    fn neither_the_number_of_endpoints_nor_their_names_grow_without_a_bound() {
        let mut world = World::new();
        let endpoint = json!({ "addresses": ["10.42.0.5"], "targetRef": { "kind": "Pod", "name": "p".repeat(254) } });
        for name in ["s1", "s2"] {
            let metadata =
                json!({ "namespace": "a", "name": name, "labels": { "kubernetes.io/service-name": "hook" } });
            let slice = json!({ "metadata": metadata, "ports": [{ "port": 1 }], "endpoints": vec![&endpoint; 600] });
            world.put("discovery.k8s.io", "endpointslices", slice);
        }
        let found = behind(&world.objects, "a", "hook", "").unwrap();
        assert_eq!(found.len(), READY_MAX);
        assert_eq!(found[0].pod, None);
    }
}
