//! The Service `kube-system/coracle-ingress`, by which the leader starts and ends the proxies of all nodes.
//!
//! Nodes watch Services anyway, so they need no watch of their own to notice the first route. The Service's endpoints are the nodes,
//! which gives the proxies one address inside the cluster, and with a pool one outside.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_apimachinery::address::not_endpoint;
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{ENDPOINT_SLICES, SERVICES};
use coracle_apimachinery::client::{ApiResult, Client, PatchKind};
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::ordering::Gather;
use coracle_common::ingress::{ACCESS_LOG_ANNOTATION, ENTRY_PORTS_ANNOTATION, FRONTS_ANNOTATION, NAMESPACE, SERVICE};
use coracle_routes::cluster::{PRIVATE_PORTS_START, services};
use coracle_routes::table::Name;
use coracle_routes::{HTTP_PORT, HTTPS_PORT, Kind, Objects};
use serde_json::{Value, json};

use crate::report::Node;

/// The most ports that the routes of a cluster get.
pub const PORTS_MAX: usize = 256;
/// The API's limit for one EndpointSlice.
const ENDPOINTS_MAX: usize = 1000;

/// The name of the Service.
pub fn name() -> Name {
    Name::new(NAMESPACE, SERVICE)
}

/// The addresses that the Service has from the pool.
pub fn pool_addresses(objects: &Objects) -> Vec<IpAddr> {
    let balancers = objects.get(Kind::Service, &name()).map(|service| &service["status"]["loadBalancer"]["ingress"]);
    balancers.into_iter().flat_map(items).filter_map(|one| text(one, "ip").parse().ok()).collect()
}

/// The wanted ports that nodes are sent.
pub(crate) fn published(wanted: &BTreeSet<u16>) -> BTreeSet<u16> {
    let (web, others): (Vec<u16>, Vec<u16>) =
        wanted.iter().partition(|port| [HTTP_PORT, HTTPS_PORT].contains(port) || **port >= PRIVATE_PORTS_START);
    web.into_iter().chain(others).take(PORTS_MAX).gather()
}

/// Writes the Service and its EndpointSlices.
#[derive(Clone, Debug)]
pub struct Publisher {
    annotations: Value,
    has_pool: bool,
}

impl Publisher {
    /// With a pool the Service is a LoadBalancer.
    pub fn new(has_pool: bool, objects: &Objects) -> Self {
        let ports: Vec<_> = objects.cluster().all_entry_points.iter().map(|entry| entry.port.to_string()).collect();
        let fronts: Vec<_> = services::leading(objects).into_iter().map(|it| text(&it["metadata"], "name")).collect();
        let log = objects.cluster().access_log.file().filter(|_| !objects.cluster().has_traefik);
        Self {
            annotations: json!({
                ENTRY_PORTS_ANNOTATION: ports.join(","),
                FRONTS_ANNOTATION: fronts.join(","),
                ACCESS_LOG_ANNOTATION: log.unwrap_or_default(),
            }),
            has_pool,
        }
    }

    /// Has the nodes serve these ports, or with `None` end their proxies. Writes only what differs.
    ///
    /// # Errors
    /// The first request that fails.
    pub async fn sync(&self, client: &Client, wanted: Option<&BTreeSet<u16>>, nodes: &[Node]) -> ApiResult<()> {
        let ports = wanted.map(published).filter(|ports| !ports.is_empty());
        write(client, &SERVICES.object(NAMESPACE, SERVICE), ports.as_ref().map(|ports| self.service(ports))).await?;
        for family in ["IPv4", "IPv6"] {
            let name = format!("{SERVICE}-{}", family.to_lowercase());
            let slice = ports.as_ref().and_then(|ports| slice(&name, family, ports, nodes));
            write(client, &ENDPOINT_SLICES.object(NAMESPACE, &name), slice).await?;
        }
        Ok(())
    }

    fn service(&self, ports: &BTreeSet<u16>) -> Value {
        let ports: Vec<Value> = ports.iter().copied().map(port).collect();
        let mut spec = json!({"type": "ClusterIP", "ipFamilyPolicy": "PreferDualStack", "ports": ports});
        if self.has_pool {
            spec["type"] = "LoadBalancer".into();
            // Keeps the client's address.
            spec["externalTrafficPolicy"] = "Local".into();
            spec["allocateLoadBalancerNodePorts"] = false.into();
        }
        let metadata =
            json!({"name": SERVICE, "labels": {"app.kubernetes.io/name": SERVICE}, "annotations": self.annotations});
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
    }
}

fn port(number: u16) -> Value {
    let name = match number {
        HTTP_PORT => "http".to_owned(),
        HTTPS_PORT => "https".to_owned(),
        _ => format!("tcp-{number}"),
    };
    json!({"name": name, "port": number, "protocol": "TCP"})
}

/// The nodes that serve the most ports. A port that one of them refuses would lead to another program, so it has no endpoints.
/// A node stays while it has yet to report on a new port: without an endpoint it would lose the pool's address and its connections.
pub(crate) fn slice(name: &str, family: &str, ports: &BTreeSet<u16>, nodes: &[Node]) -> Option<Value> {
    let served = |node: &Node| -> Vec<u16> { ports.iter().copied().filter(|port| node.report.serves(*port)).collect() };
    let best = nodes.iter().map(served).max_by_key(Vec::len).filter(|best| !best.is_empty())?;
    let is_endpoint = |node: &&Node| {
        best.iter().any(|port| node.report.serves(*port))
            && best.iter().all(|port| node.report.ports.get(port).is_none_or(Option::is_none))
    };
    let endpoints = nodes.iter().filter(is_endpoint).filter_map(|node| {
        let fits = |ip: &&IpAddr| ip.is_ipv6() == (family == "IPv6") && not_endpoint(**ip).is_empty();
        let address = node.internal_addresses.iter().find(fits)?.to_string();
        Some(json!({"addresses": [address], "nodeName": node.name, "conditions": {"ready": true}}))
    });
    let endpoints: Vec<Value> = endpoints.take(ENDPOINTS_MAX).collect();
    let labels = json!({"kubernetes.io/service-name": SERVICE, "endpointslice.kubernetes.io/managed-by": SERVICE});
    (!endpoints.is_empty()).then(|| {
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": labels},
            "addressType": family,
            "ports": best.iter().copied().map(port).collect::<Vec<_>>(),
            "endpoints": endpoints,
        })
    })
}

async fn write(client: &Client, path: &str, wanted: Option<Value>) -> ApiResult<()> {
    match (optional(client.get::<Value>(path).await)?, wanted) {
        (None, None) => Ok(()),
        (Some(_), None) => optional(client.delete(path, &()).await).map(drop),
        (Some(stored), Some(wanted)) if contains(&stored, &wanted) => Ok(()),
        (_, Some(wanted)) => {
            let path = format!("{path}?fieldManager={SERVICE}&force=true");
            client.patch::<_, Value>(&path, PatchKind::Apply, &wanted).await.map(drop)
        }
    }
}

/// Whether `stored` has all fields of `wanted`, besides defaults and those of other managers.
pub(crate) fn contains(stored: &Value, wanted: &Value) -> bool {
    match (stored, wanted) {
        (_, Value::Object(fields)) => fields.iter().all(|(key, wanted)| contains(&stored[key], wanted)),
        (Value::Array(stored), Value::Array(wanted)) => {
            stored.len() == wanted.len() && stored.iter().zip(wanted).all(|(stored, wanted)| contains(stored, wanted))
        }
        _ => stored == wanted,
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::testing::scripted;

    use super::*;
    use crate::report::tests::node;

    #[test]
    fn no_endpoint_leads_to_a_port_that_its_node_refuses() {
        let refused = Some("taken");
        let nodes =
            [node(1, &[(22, refused), (80, None), (443, refused)]), node(2, &[(22, refused), (80, None), (443, None)])];
        let ports = [22, 80, 443].into();
        let found = slice("s", "IPv4", &ports, &nodes).unwrap();
        assert_eq!(found["ports"], json!([port(80), port(443)]));
        assert_eq!(items(&found["endpoints"]).map(|one| &one["addresses"][0]).collect::<Vec<_>>(), ["192.0.2.2"]);
        assert_eq!(slice("s", "IPv6", &ports, &nodes), None);
    }

    #[test]
    fn a_node_stays_an_endpoint_while_a_new_port_is_pending() {
        let nodes = [node(1, &[(80, None)]), node(2, &[(80, None), (8080, None)]), node(3, &[])];
        let found = slice("s", "IPv4", &[80, 8080].into(), &nodes).unwrap();
        assert_eq!(items(&found["endpoints"]).map(|one| text(one, "nodeName")).collect::<Vec<_>>(), ["n1", "n2"]);
    }

    #[tokio::test]
    async fn a_service_that_only_has_defaults_added_is_not_written() {
        let (publisher, ports) = (Publisher::new(false, &Objects::default()), BTreeSet::from([80]));
        let mut stored = publisher.service(&ports);
        stored["spec"]["ports"][0]["targetPort"] = 80.into();
        let missing = (404, json!({"reason": "NotFound"}).to_string());
        let (client, requests) = scripted(vec![(200, stored.to_string()), missing.clone(), missing]);
        publisher.sync(&client, Some(&ports), &[]).await.unwrap();
        assert!(requests.lock().iter().all(|request| request.starts_with("GET ")));
    }
}
