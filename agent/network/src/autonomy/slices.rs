//! Corrects EndpointSlices as their controller would, by what one node can observe. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_apimachinery::address::not_endpoint;
use coracle_apimachinery::client::watch::RawObject;
use coracle_apimachinery::conditions::is_true;
use coracle_apimachinery::json;
use coracle_apimachinery::selector::{Labels, Selector};
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{Pod, PodStatus, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::gate::{Slices, key};
use crate::proxy::model::{Key, LABEL_SERVICE_NAME};
use crate::reachability::Silent;

/// Ports in the slices that are added for one namespace. Services, their ports and pods multiply.
const ADDED_PORTS_MAX: usize = 10_000;

/// A pod of this node, as its worker sees it.
#[derive(Debug, Clone)]
pub struct OwnPod {
    pod: Arc<Pod>,
    labels: Labels,
    /// Empty when it has ended.
    ips: Vec<IpAddr>,
    is_ready: bool,
}

impl PartialEq for OwnPod {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.pod, &other.pod) && self.ips == other.ips && self.is_ready == other.is_ready
    }
}

impl OwnPod {
    /// `status` replaces that of `pod`.
    pub fn new(pod: Arc<Pod>, status: &PodStatus) -> Self {
        let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        let ips = status.pod_ips.iter().flatten().filter_map(|one| one.ip.parse().ok());
        let ips = ips.filter(|ip| !has_ended && not_endpoint(*ip).is_empty()).collect();
        Self {
            labels: Labels::from_map(pod.metadata.labels.as_ref()),
            pod,
            ips,
            is_ready: is_true(&status.conditions, "Ready"),
        }
    }

    fn conditions(&self, service: &ServiceSpec) -> Option<EndpointConditions> {
        let terminating = self.pod.metadata.deletion_timestamp.is_some();
        let ready = service.publish_not_ready_addresses == Some(true) || self.is_ready && !terminating;
        Some(EndpointConditions { ready: Some(ready), serving: Some(self.is_ready), terminating: Some(terminating) })
    }

    /// The numbers of its named ports, by name and protocol.
    fn named_ports(&self) -> BTreeMap<(&str, &str), i32> {
        let sidecars = containers::init_containers(&self.pod).iter().filter(|one| containers::is_sidecar(one));
        let mut named = BTreeMap::new();
        for port in
            containers::spec(&self.pod).containers.iter().chain(sidecars).flat_map(|one| one.ports.iter().flatten())
        {
            if let Some(name) = &port.name {
                named.entry((name.as_str(), port.protocol.as_deref().unwrap_or("TCP"))).or_insert(port.container_port);
            }
        }
        named
    }
}

/// What the node knows first-hand.
pub(super) struct Observed<'a> {
    pub node_name: &'a str,
    pub pods: &'a [OwnPod],
    /// Whether a pod with this uid that is missing from `pods` may run all the same, as right after a restart of the agent.
    pub is_expected: &'a dyn Fn(&str) -> bool,
    pub unreachable: &'a Silent,
}

impl Observed<'_> {
    /// Changes and adds slices.
    pub(super) fn correct(&self, services: &[RawObject], slices: &mut Slices) {
        let mut by_service = BTreeMap::<Key, Vec<EndpointSlice>>::new();
        for object in slices.values() {
            let Ok(slice) = json::from_slice::<EndpointSlice>(&object.json) else { continue };
            if let Some(name) =
                slice.metadata.labels.as_ref().and_then(|labels| labels.get(LABEL_SERVICE_NAME)).cloned()
            {
                by_service.entry(Key { namespace: object.namespace.clone(), name }).or_default().push(slice);
            }
        }
        let mut budgets = BTreeMap::new();
        for service in services {
            let Some(spec) = json::from_slice::<Service>(&service.json).ok().and_then(|one| one.spec) else { continue };
            let before = by_service.remove(&key(service)).unwrap_or_default();
            let mut after = before.clone();
            self.correct_own(service, &spec, &mut after, budgets.entry(&service.namespace).or_insert(ADDED_PORTS_MAX));
            if spec.publish_not_ready_addresses != Some(true) {
                self.drop_unreachable(&mut after);
            }
            for (_, slice) in after.iter().enumerate().filter(|(index, slice)| before.get(*index) != Some(slice)) {
                let (name, json) =
                    (slice.metadata.name.clone().unwrap_or_default(), serde_json::to_vec(slice).unwrap_or_default());
                let object =
                    RawObject { namespace: service.namespace.clone(), name, uid: String::new(), json: json.into() };
                slices.insert(key(&object), object);
            }
        }
    }

    /// Endpoints that are still right stay in their slices, with their hints.
    fn correct_own(
        &self,
        service: &RawObject,
        spec: &ServiceSpec,
        slices: &mut Vec<EndpointSlice>,
        budget: &mut usize,
    ) {
        let selector = Selector::of_map(spec.selector.iter().flatten());
        if selector.is_empty() || spec.type_.as_deref() == Some("ExternalName") {
            return;
        }
        let pods = || self.pods.iter().filter(|own| containers::namespace(&own.pod) == service.namespace);
        let mut listed = BTreeSet::new();
        let mut update = |endpoint: &mut Endpoint| {
            let is_here = endpoint.node_name.as_deref() == Some(self.node_name);
            let Some(target) = endpoint.target_ref.as_ref().filter(|_| is_here) else { return true };
            // By name, because the mirror of a static pod has a uid of its own.
            let Some(own) = pods().filter(|own| own.pod.metadata.name == target.name).max_by_key(|own| own.is_ready)
            else {
                return target.uid.as_deref().is_none_or(self.is_expected);
            };
            let ip = endpoint.addresses.first().and_then(|text| text.parse::<IpAddr>().ok());
            let ip = ip.filter(|ip| own.ips.contains(ip) && selector.matches(&own.labels));
            listed.extend(ip.map(|ip| (containers::uid(&own.pod), ip)));
            endpoint.conditions = own.conditions(spec);
            ip.is_some()
        };
        slices.iter_mut().flat_map(|slice| &mut slice.endpoints).for_each(|all| all.retain_mut(&mut update));
        let cost = spec.ports.as_ref().map_or(1, |ports| ports.len().max(1));
        for own in pods().filter(|own| selector.matches(&own.labels)) {
            for &ip in own.ips.iter().filter(|ip| !listed.contains(&(containers::uid(&own.pod), **ip))) {
                if spec.ip_families.iter().flatten().any(|family| family == address_type(ip)) && *budget >= cost {
                    *budget -= cost;
                    slices.push(self.slice_of(service, spec, own, ip));
                }
            }
        }
    }

    fn slice_of(&self, service: &RawObject, spec: &ServiceSpec, own: &OwnPod, ip: IpAddr) -> EndpointSlice {
        let (pod, named) = (containers::spec(&own.pod), own.named_ports());
        let port = |port: &ServicePort| {
            let number = match &port.target_port {
                None | Some(IntOrString::Int(0)) => port.port,
                Some(IntOrString::Int(number)) => *number,
                Some(IntOrString::String(name)) => {
                    *named.get(&(name.as_str(), port.protocol.as_deref().unwrap_or("TCP")))?
                }
            };
            Some(EndpointPort {
                name: port.name.clone(),
                port: Some(number),
                protocol: port.protocol.clone(),
                app_protocol: None,
            })
        };
        let endpoint = Endpoint {
            addresses: vec![ip.to_string()],
            conditions: own.conditions(spec),
            hostname: pod.hostname.clone().filter(|_| pod.subdomain.as_ref() == Some(&service.name)),
            node_name: Some(self.node_name.to_owned()),
            ..Endpoint::default()
        };
        let mut slice = EndpointSlice {
            address_type: address_type(ip).to_owned(),
            endpoints: Some(vec![endpoint]),
            ports: Some(spec.ports.iter().flatten().filter_map(port).collect()),
            ..EndpointSlice::default()
        };
        // No object of the API can have this name.
        slice.metadata.name = Some(format!("{}:{}:{ip}", service.name, containers::uid(&own.pod)));
        slice.metadata.namespace = Some(service.namespace.clone());
        slice.metadata.labels = Some([(LABEL_SERVICE_NAME.to_owned(), service.name.clone())].into());
        slice
    }

    /// The last ready endpoints stay: a firewall may drop the probes and nothing else.
    fn drop_unreachable(&self, slices: &mut [EndpointSlice]) {
        let is_reachable =
            |one: &Endpoint| one.node_name.as_ref().is_none_or(|node| !self.unreachable.contains_key(node));
        let is_ready = |one: &Endpoint| one.conditions.as_ref().and_then(|all| all.ready) != Some(false);
        for family in ["IPv4", "IPv6"] {
            let own: Vec<_> = slices.iter_mut().filter(|slice| slice.address_type == family).collect();
            if own.iter().flat_map(|slice| &slice.endpoints).flatten().any(|one| is_reachable(one) && is_ready(one)) {
                let all = own.into_iter().flat_map(|slice| &mut slice.endpoints).flatten();
                // They still count as serving, so that their established connections are not ended.
                all.filter(|one| !is_reachable(one) && is_ready(one)).for_each(|one| {
                    one.conditions =
                        Some(EndpointConditions { ready: Some(false), serving: Some(true), terminating: Some(false) });
                });
            }
        }
    }
}

fn address_type(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "IPv4" } else { "IPv6" }
}
