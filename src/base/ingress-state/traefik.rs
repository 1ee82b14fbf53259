//! Writes the Services of Traefik's chart, and makes the proxies the endpoints of all Services that would lead to its pods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{ENDPOINT_SLICES, ENDPOINTS, SERVICES};
use coracle_apimachinery::client::{ApiResult, Client, PatchKind};
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::quarantine::digest;
use coracle_common::ingress::{NAMESPACE, SERVICE};
use coracle_routes::Objects;
use coracle_routes::cluster::services::{self, LABEL};
use coracle_routes::cluster::{NAME, PRIVATE_PORTS_START};
use serde_json::{Value, json};

use crate::gateways::{list, write};
use crate::report::Node;
use crate::service::slice;

/// Creates, updates and deletes what differs from the `wanted` Services.
///
/// # Errors
/// The first request that failed. The other Services are still written.
pub async fn sync(client: &Client, objects: &Objects, wanted: Vec<Value>, nodes: &[Node]) -> ApiResult<()> {
    let slices: Vec<_> = services::leading(objects).into_iter().flat_map(|it| slices(objects, it, nodes)).collect();
    // Kubernetes copies the labels of a Service with a selector to slices that are not ours.
    let stored = list(client, &ENDPOINT_SLICES, &format!("{LABEL}=true")).await?;
    let mut outcome = write(client, &ENDPOINT_SLICES, stored, &slices).await;
    let scraped: Vec<_> =
        services::leading(objects).into_iter().filter_map(|it| endpoints(objects, it, nodes)).collect();
    let mut stored = list(client, &ENDPOINTS, &format!("{LABEL}=true")).await?;
    // Labels that the endpoints controller has copied earlier are no difference.
    for object in stored.values_mut() {
        object["metadata"]["labels"] = endpoints_labels();
    }
    outcome = outcome.and(write(client, &ENDPOINTS, stored, &scraped).await);
    let mut stored = list(client, &SERVICES, LABEL).await?;
    for service in wanted {
        stored.remove(text(&service["metadata"], "name"));
        outcome = outcome.and(apply(client, service).await);
    }
    for (name, service) in stored.iter().filter(|(_, service)| services::is_own(service)) {
        let options = json!({"preconditions": {"resourceVersion": service["metadata"]["resourceVersion"]}});
        outcome = outcome.and(optional(client.delete(&SERVICES.object(NAMESPACE, name), &options).await).map(drop));
    }
    outcome
}

/// As under Helm, an administrator's edits last until the values change.
async fn apply(client: &Client, mut service: Value) -> ApiResult<()> {
    let (path, hash) = (SERVICES.object(NAMESPACE, text(&service["metadata"], "name")), digest(service.to_string()));
    if let Some(stored) = optional(client.get::<Value>(&path).await)? {
        if !services::is_own(&stored) || stored["metadata"]["labels"][LABEL] == *hash {
            return Ok(());
        }
        if stored["metadata"]["labels"][LABEL] == services::ADOPTED {
            let patch = json!({"metadata": {"labels": {LABEL: hash}}});
            return client.patch::<_, Value>(&path, PatchKind::Merge, &patch).await.map(drop);
        }
        service["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
    }
    service["metadata"]["labels"][LABEL] = hash.into();
    // Under Helm's name, so that its server-side apply of a real Traefik replaces these fields without a conflict.
    client
        .patch::<_, Value>(&format!("{path}?fieldManager=helm&force=true"), PatchKind::Apply, &service)
        .await
        .map(drop)
}

fn slices(objects: &Objects, service: &Value, nodes: &[Node]) -> Vec<Value> {
    let (name, targets) = (text(&service["metadata"], "name"), services::targets(objects, service));
    let ports: BTreeSet<u16> = targets.iter().map(|(_, port)| *port).gather();
    let of_family = |family: &str| {
        let mut slice = slice(&format!("{name}-{SERVICE}-{}", family.to_lowercase()), family, &ports, nodes)?;
        let served = targets.iter().filter(|(_, port)| items(&slice["ports"]).any(|it| it["port"] == *port));
        slice["ports"] = served.map(|(name, port)| json!({"name": name, "port": port, "protocol": "TCP"})).collect();
        slice["metadata"]["labels"]["kubernetes.io/service-name"] = name.into();
        slice["metadata"]["labels"][LABEL] = "true".into();
        // Only the proxy of its own node sees the address of a pod, such as that of a trusted tunnel.
        for endpoint in slice["endpoints"].as_array_mut()? {
            endpoint["hints"] = json!({"forNodes": [{"name": endpoint["nodeName"]}]});
        }
        Some(slice)
    };
    items(&service["spec"]["ipFamilies"]).filter_map(Value::as_str).filter_map(of_family).collect()
}

/// The Endpoints of a Service with the metrics port. By default Prometheus reads no EndpointSlices.
fn endpoints(objects: &Objects, service: &Value, nodes: &[Node]) -> Option<Value> {
    let metrics = services::scraped(objects)?.port;
    let has_metrics = |slice: &Value| items(&slice["ports"]).any(|it| it["port"] == metrics);
    let slice = slices(objects, service, nodes).into_iter().find(has_metrics)?;
    let address = |it: &Value| json!({"ip": it["addresses"][0], "nodeName": it["nodeName"]});
    let addresses: Value = items(&slice["endpoints"]).map(address).collect();
    let metadata = json!({"name": service["metadata"]["name"], "labels": endpoints_labels()});
    let subset = json!({"addresses": addresses, "ports": slice["ports"]});
    Some(json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata, "subsets": [subset]}))
}

fn endpoints_labels() -> Value {
    json!({LABEL: "true", "endpointslice.kubernetes.io/skip-mirror": "true"})
}

/// The addresses of the Service through which clients are meant to reach a port of the nodes. Empty if they need none.
pub fn addresses(objects: &Objects, port: u16) -> Vec<IpAddr> {
    let is_private = port >= PRIVATE_PORTS_START;
    let mut all = services::leading(objects);
    all.retain(|it| services::targets(objects, it).iter().any(|(_, target)| *target == port));
    let first = all.iter().find(|it| it["metadata"]["name"] == NAME).or(all.first().filter(|_| is_private));
    let Some(service) = first else { return Vec::new() };
    let (spec, assigned) = (&service["spec"], items(&service["status"]["loadBalancer"]["ingress"]).map(|it| &it["ip"]));
    let is_inside = is_private && spec["type"] == "ClusterIP" && spec["externalIPs"][0].is_null();
    let others = items(&spec[if is_inside { "clusterIPs" } else { "externalIPs" }]);
    assigned.chain(others).filter_map(|ip| ip.as_str()?.parse().ok()).collect()
}
