//! The addresses of the Services that lead to the proxies.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use coracle_apimachinery::address::parse_ip;
use coracle_apimachinery::json::items;
use coracle_common::ingress::{NAMESPACE, SERVICE};
use coracle_routes::cluster::{EntryPoint, NAME, PRIVATE_PORTS_START, services};
use coracle_routes::gateway::SERVICE_LABEL;
use coracle_routes::table::Origin;
use coracle_routes::{Kind, Objects};

/// `None` unless they may differ after these changes.
pub(super) fn after(objects: &Objects, changed: &BTreeSet<Origin>) -> Option<BTreeSet<SocketAddr>> {
    changed
        .iter()
        .find(|origin| matches!(origin.kind, Kind::Service | Kind::Settings) && origin.name.namespace == NAMESPACE)?;
    let (mut all, leading) = (BTreeSet::new(), services::leading(objects));
    for name in objects.names(Kind::Service).filter(|name| name.namespace == NAMESPACE) {
        let Some(service) = objects.get(Kind::Service, name) else { continue };
        if name.name != SERVICE && service["metadata"]["labels"][SERVICE_LABEL].is_null() && !leading.contains(&service)
        {
            continue;
        }
        let spec = &service["spec"];
        let assigned = items(&service["status"]["loadBalancer"]["ingress"]).map(|entry| &entry["ip"]);
        let addresses = items(&spec["clusterIPs"]).chain(items(&spec["externalIPs"])).chain(assigned);
        for ip in addresses.filter_map(|text| parse_ip(text.as_str()?)) {
            let ports = items(&spec["ports"]).filter_map(|port| u16::try_from(port["port"].as_u64()?).ok());
            all.extend(ports.map(|port| SocketAddr::new(ip, port)));
        }
    }
    Some(all)
}

/// The ports behind the own addresses of Gateways and entry points, which the shared addresses must not lead to.
pub(super) fn private_ports(objects: &Objects) -> Vec<u16> {
    let entries = objects.cluster().all_entry_points.iter().filter(|entry| entry.port != entry.public);
    let mut ports: Vec<u16> = entries.map(|entry| entry.port).filter(|port| *port >= PRIVATE_PORTS_START).collect();
    for service in services::leading(objects) {
        // With this policy, a node without a proxy translates the port and passes the connection on from its own address.
        if service["metadata"]["name"] == NAME || service["spec"]["externalTrafficPolicy"] == "Cluster" {
            let targets = services::targets(objects, service);
            ports.retain(|port| targets.iter().all(|(_, target)| target != port));
        }
    }
    let names = objects.names(Kind::Service).filter(|name| name.namespace == NAMESPACE);
    let all = names.filter_map(|name| objects.get(Kind::Service, name));
    for service in all.filter(|it| !it["metadata"]["labels"][SERVICE_LABEL].is_null()) {
        let translated = items(&service["spec"]["ports"]).filter(|port| port["port"] != port["targetPort"]);
        ports.extend(translated.filter_map(|port| u16::try_from(port["targetPort"].as_u64()?).ok()));
    }
    ports
}

/// Passes the entry points to the proxy. Pods may connect to all of them.
pub(super) fn set_entry_points(proxy: &coracle_proxy::Proxy, objects: &Objects, pod_ranges: &[String]) {
    let with_sources = |entry: &EntryPoint| {
        let pods = pod_ranges.iter().filter_map(|range| range.parse().ok());
        (entry.clone(), services::sources(objects, entry).map(|sources| sources.into_iter().chain(pods).collect()))
    };
    let (cluster, scraped) = (objects.cluster(), services::scraped(objects));
    proxy.set_telemetry(scraped.map(|_| &cluster.prometheus), &cluster.access_log);
    proxy.set_entry_points(cluster.all_entry_points.iter().chain(scraped).map(with_sources).collect());
}
