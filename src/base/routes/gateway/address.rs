//! Gateways with their own address.
//!
//! Each has a Service of type LoadBalancer that leads from an address of the pool to private ports of the nodes' proxies. The Service
//! is the only record of those ports. It is in `kube-system`, because whoever can edit it can serve another Gateway's traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use coracle_apimachinery::address::parse_ip;
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::load_balancer::AddressPool;
use coracle_apimachinery::ordering::Gather;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::api;
use super::condition::Fault;
use super::spec::{self, Gateway};
use crate::cluster;
use crate::objects::{Kind, Objects, annotation};
use crate::resolve::port_number;
use crate::table::Name;

/// Marks the Services of Gateways.
pub const SERVICE_LABEL: &str = "coracle.io/gateway-service";
/// The namespace of those Services.
pub const SERVICE_NAMESPACE: &str = "kube-system";
/// Names the Gateway for people; a label's value is too short.
const GATEWAY_ANNOTATION: &str = "coracle.io/gateway";
const REQUEST_ANNOTATIONS: [&str; 2] = ["metallb.io/loadBalancerIPs", "kube-vip.io/loadbalancerIPs"];
/// The ends of the annotations with which MetalLB, PureLB and Cilium give Services of equal values one address.
const SHARING_KEYS: [&str; 2] = ["/allow-shared-ip", "/sharing-key"];
const SEPARATE: &str = "its name, class or infrastructure calls for its own address";
/// Above the node ports and Linux's default range for outgoing connections.
pub(crate) const PRIVATE_PORTS: RangeInclusive<u16> = 61000..=65535;

/// Refuses a private port to a Gateway on the nodes' addresses.
pub(super) fn check_shared_port(objects: &Objects, port: u16) -> Result<(), Fault> {
    if let Some(entry) = objects.cluster().entry_point(port).filter(|_| !crate::is_ingress_port(port)) {
        return Err(Fault::new("PortUnavailable", format!("port {port} belongs to the entry point {}", entry.name)));
    }
    if PRIVATE_PORTS.contains(&port) {
        let message = format!("port {port} is reserved; use one below {}", PRIVATE_PORTS.start());
        return Err(Fault::new("PortUnavailable", message));
    }
    Ok(())
}

/// Whether a Gateway is meant for another network than the shared addresses, although it has no `spec.addresses`.
pub(super) fn is_separate(objects: &Objects, name: &Name, gateway: &api::Gateway<'_>) -> bool {
    let maps = [gateway.infrastructure.annotations, gateway.infrastructure.labels];
    maps.into_iter().flatten().flatten().any(|(key, _)| cluster::services::selects_address(key))
        || cluster::is_internal(&name.name)
        || cluster::is_separate_class(objects, Kind::GatewayClass, gateway.class_name)
}

/// The values of `spec.addresses`. An entry without a value leaves the choice to the pool.
pub(super) fn requested(gateway: &api::Gateway<'_>) -> Result<Vec<IpAddr>, Fault> {
    let mut addresses = Vec::new();
    for entry in &gateway.addresses {
        let unsupported = |message| Fault::new("UnsupportedAddress", message).at("spec.addresses");
        match (entry.kind, entry.value) {
            ("" | "IPAddress", "") => {}
            ("" | "IPAddress", value) => {
                addresses.push(parse_ip(value).ok_or_else(|| unsupported(format!("{value:?} is not an IP address")))?);
            }
            (other, _) => return Err(unsupported(format!("type {other:?} is not supported; use IPAddress"))),
        }
    }
    Ok(addresses)
}

/// The port on which the proxies serve a listener's port. `None` until the leader has assigned it.
pub(super) fn served_port(objects: &Objects, gateway: &Gateway<'_>, port: u16) -> Option<u16> {
    if !gateway.has_own_address {
        return Some(port);
    }
    target_port(objects.get(Kind::Service, &service_name(gateway))?, port)
}

fn target_port(service: &Value, port: u16) -> Option<u16> {
    let entry = items(&service["spec"]["ports"]).find(|entry| entry["port"] == port)?;
    port_number(&entry["targetPort"]).filter(|port| PRIVATE_PORTS.contains(port))
}

/// The addresses of a Gateway's Service, if they include the requested ones.
pub(super) fn assigned(objects: &Objects, gateway: &Gateway<'_>) -> Result<Vec<IpAddr>, Fault> {
    let requested = requested(&gateway.spec)?;
    let reason = if requested.is_empty() { "AddressNotAssigned" } else { "AddressNotUsable" };
    if !is_one_per_family(&requested) {
        return Err(Fault::new(reason, "spec.addresses: a Gateway can have one IPv4 and one IPv6 address"));
    }
    let name = service_name(gateway);
    let Some(service) = objects.get(Kind::Service, &name) else {
        if let Some((address, holder)) = taken_address(objects, gateway) {
            return Err(Fault::new(
                "AddressNotUsable",
                format!("{address} belongs to Service {holder}; request another"),
            ));
        }
        let mut message =
            "an address for one Gateway must come from --loadbalancer-pool, or with --disable servicelb from MetalLB"
                .to_owned();
        if gateway.is_separate {
            message = format!("{SEPARATE}, and {message}; {}", how_to_share(gateway));
        }
        return Err(Fault::new(reason, message));
    };
    let addresses = received_by(service);
    if addresses.is_empty() || !requested.iter().all(|address| addresses.contains(address)) {
        return Err(Fault::new(reason, format!("Service {name} has not received the address; see its events")));
    }
    Ok(addresses)
}

/// A requested address that belongs to the cluster's own Services or to another namespace's Gateway, and its Service. Other load
/// balancers see them all in one namespace, and kube-vip gives an address to every Service that requests it.
fn taken_address<'a>(objects: &'a Objects, gateway: &Gateway<'_>) -> Option<(IpAddr, &'a Name)> {
    let mut wanted = requested_by(&service(gateway, &requested(&gateway.spec).ok()?, Vec::new()));
    let own = objects.get(Kind::Service, &service_name(gateway)).map(received_by).unwrap_or_default();
    wanted.retain(|address| !own.contains(address));
    wanted.first()?;
    objects.names(Kind::Service).filter(|name| name.namespace == SERVICE_NAMESPACE).find_map(|name| {
        let other = objects.get(Kind::Service, name)?;
        let held = match annotation(other, GATEWAY_ANNOTATION).and_then(|it| it.split_once('/')) {
            Some((namespace, _)) if namespace == gateway.name.namespace => return None,
            Some(_) => received_by(other),
            None => [received_by(other), requested_by(other)].concat(),
        };
        Some((held.into_iter().find(|address| wanted.contains(address))?, name))
    })
}

fn requested_by(service: &Value) -> Vec<IpAddr> {
    let annotations = service["metadata"]["annotations"].as_object().into_iter().flatten();
    let lists =
        annotations.filter(|(key, _)| cluster::services::selects_address(key)).filter_map(|(_, it)| it.as_str());
    let entries = lists.flat_map(|list| list.split(',')).chain([text(&service["spec"], "loadBalancerIP")]);
    // kube-vip takes 0.0.0.0 as a request for DHCP.
    entries.filter_map(|entry| parse_ip(entry.trim())).filter(|address| !address.is_unspecified()).collect()
}

fn received_by(service: &Value) -> Vec<IpAddr> {
    items(&service["status"]["loadBalancer"]["ingress"]).filter_map(|entry| parse_ip(text(entry, "ip"))).collect()
}

fn how_to_share(gateway: &Gateway<'_>) -> String {
    let (class, key) = (gateway.spec.class_name, super::class::ADDRESSES_ANNOTATION);
    format!("to serve it beside all other routes: kubectl annotate gatewayclass {class} {key}=Shared")
}

/// The Services that Gateways need. With an empty pool there are none, because they would take the ports of the nodes. Without one,
/// another controller assigns their addresses.
/// `existing` are the Services with [`SERVICE_LABEL`], whose private ports are kept.
pub fn wanted_services(
    objects: &Objects,
    existing: &BTreeMap<String, Value>,
    pool: Option<&AddressPool>,
) -> Vec<Value> {
    if pool.is_some_and(AddressPool::is_empty) {
        return Vec::new();
    }
    let entries = existing.values().flat_map(|service| items(&service["spec"]["ports"]));
    let mut used: BTreeSet<u16> = entries.filter_map(|entry| port_number(&entry["targetPort"])).gather();
    let mut wanted = Vec::new();
    for gateway in spec::gateways(objects).iter().filter(|gateway| gateway.has_own_address && gateway.refusal.is_none())
    {
        let requested = requested(&gateway.spec).unwrap_or_default();
        if !is_one_per_family(&requested)
            || !requested.iter().all(|address| pool.is_none_or(|pool| pool.contains(*address)))
            || (pool.is_none() && taken_address(objects, gateway).is_some())
        {
            continue;
        }
        let accepted = gateway.listeners.iter().filter(|listener| listener.refusal.is_none());
        let numbers: BTreeSet<u16> = accepted.map(|listener| listener.port).gather();
        let known = existing.get(&service_name(gateway).name);
        let entry = |port: u16| {
            let private = known.and_then(|known| target_port(known, port)).or_else(|| allocate(&mut used))?;
            // The name that the EndpointSlices of the nodes have for that port.
            Some(json!({"name": format!("tcp-{private}"), "protocol": "TCP", "port": port, "targetPort": private}))
        };
        let ports: Vec<_> = numbers.into_iter().filter_map(entry).collect();
        if !ports.is_empty() {
            wanted.push(service(gateway, &requested, ports));
        }
    }
    wanted
}

/// Prefers the ports above all used ones, because some node may still forward to one that was just released.
fn allocate(used: &mut BTreeSet<u16>) -> Option<u16> {
    let highest = used.last().copied().unwrap_or_default();
    let port = PRIVATE_PORTS
        .filter(|port| *port > highest)
        .chain(PRIVATE_PORTS)
        .find(|port| *port < cluster::PRIVATE_PORTS_START && !used.contains(port))?;
    used.insert(port);
    Some(port)
}

fn service(gateway: &Gateway<'_>, requested: &[IpAddr], ports: Vec<Value>) -> Value {
    let mut labels = gateway.spec.infrastructure.labels.cloned().unwrap_or_default();
    let mut annotations = gateway.spec.infrastructure.annotations.cloned().unwrap_or_default();
    for (_, value) in annotations.iter_mut().filter(|(key, _)| SHARING_KEYS.iter().any(|end| key.ends_with(end))) {
        if let Some(key) = value.as_str().filter(|key| !key.is_empty() && gateway.name.namespace != SERVICE_NAMESPACE) {
            *value = format!("{}/{key}", gateway.name.namespace).into();
        }
    }
    labels.insert(SERVICE_LABEL.to_owned(), "true".into());
    annotations.insert(GATEWAY_ANNOTATION.to_owned(), gateway.name.to_string().into());
    if !requested.is_empty() {
        let addresses: Vec<_> = requested.iter().map(IpAddr::to_string).collect();
        annotations.extend(REQUEST_ANNOTATIONS.map(|key| (key.to_owned(), addresses.join(",").into())));
    }
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": SERVICE_NAMESPACE, "name": service_name(gateway).name, "labels": labels, "annotations": annotations},
        "spec": {
            "type": "LoadBalancer",
            // Keeps the client's address.
            "externalTrafficPolicy": "Local",
            "allocateLoadBalancerNodePorts": false,
            "ipFamilyPolicy": "PreferDualStack",
            "ports": ports,
        },
    })
}

/// The hash must resist collisions, which would give one Gateway the ports of another.
pub(super) fn service_name(gateway: &Gateway<'_>) -> Name {
    let hash = digest(&SHA256, gateway.name.to_string().as_bytes());
    let hash = hash.as_ref().first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes));
    Name::new(SERVICE_NAMESPACE, &format!("gateway-{hash:032x}"))
}

fn is_one_per_family(addresses: &[IpAddr]) -> bool {
    let ipv6 = addresses.iter().filter(|address| address.is_ipv6()).count();
    ipv6 <= 1 && addresses.len() - ipv6 <= 1
}
