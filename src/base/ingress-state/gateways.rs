//! The Services and EndpointSlices that lead from the own address of a Gateway to the nodes' proxies.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{ENDPOINT_SLICES, SERVICES};
use coracle_apimachinery::client::{ApiResult, Client, PatchKind, Resource, Target};
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::load_balancer::AddressPool;
use coracle_apimachinery::ordering::Gather;
use coracle_common::ingress::SERVICE;
use coracle_routes::Objects;
use coracle_routes::gateway::{SERVICE_LABEL, SERVICE_NAMESPACE, wanted_services};
use serde_json::Value;

use crate::report::Node;
use crate::service::{contains, slice};

/// Writes those objects. Only the leader has one.
#[derive(Debug)]
pub struct Publisher {
    pool: Option<AddressPool>,
    /// Whether none of them exists, so that a cluster that needs none makes no requests.
    is_clear: bool,
}

impl Publisher {
    /// Gateways get their addresses from `pool`, or without one from another controller.
    pub fn new(pool: Option<AddressPool>) -> Self {
        Self { pool, is_clear: false }
    }

    /// Creates, updates and deletes what differs. Without any objects it deletes all.
    ///
    /// # Errors
    /// The first request that failed. The other Gateways are still served.
    pub async fn sync(&mut self, client: &Client, objects: &Objects, nodes: &[Node]) -> ApiResult<()> {
        if self.is_clear && wanted_services(objects, &BTreeMap::new(), self.pool.as_ref()).is_empty() {
            return Ok(());
        }
        self.is_clear = false;
        let (stored_services, stored_slices) =
            (list(client, &SERVICES, SERVICE_LABEL).await?, list(client, &ENDPOINT_SLICES, SERVICE_LABEL).await?);
        let services = wanted_services(objects, &stored_services, self.pool.as_ref());
        let slices: Vec<_> = services.iter().flat_map(|service| slices(service, nodes)).collect();
        let outcome = write(client, &SERVICES, stored_services, &services).await;
        write(client, &ENDPOINT_SLICES, stored_slices, &slices).await.and(outcome)?;
        self.is_clear = services.is_empty();
        Ok(())
    }
}

fn slices(service: &Value, nodes: &[Node]) -> Vec<Value> {
    let name = text(&service["metadata"], "name");
    let targets = items(&service["spec"]["ports"]).filter_map(|port| u16::try_from(port["targetPort"].as_u64()?).ok());
    let ports: BTreeSet<u16> = targets.gather();
    let of_family = |family: &str| {
        let mut slice = slice(&format!("{name}-{}", family.to_lowercase()), family, &ports, nodes)?;
        slice["metadata"]["labels"]["kubernetes.io/service-name"] = name.into();
        slice["metadata"]["labels"][SERVICE_LABEL] = "true".into();
        Some(slice)
    };
    ["IPv4", "IPv6"].into_iter().filter_map(of_family).collect()
}

pub(crate) async fn list(client: &Client, resource: &Resource, selector: &str) -> ApiResult<BTreeMap<String, Value>> {
    let scan = client.scan(Target::all(resource.collection(SERVICE_NAMESPACE)).with_labels(selector));
    let named = scan.project(|object: Value| Some((text(&object["metadata"], "name").to_owned(), object)));
    Ok(named.await?.complete()?.into_iter().gather())
}

pub(crate) async fn write(
    client: &Client,
    resource: &Resource,
    mut stored: BTreeMap<String, Value>,
    wanted: &[Value],
) -> ApiResult<()> {
    let mut outcome = Ok(());
    for object in wanted {
        let name = text(&object["metadata"], "name");
        if !stored.remove(name).is_some_and(|stored| is_current(stored, object)) {
            let path = format!("{}?fieldManager={SERVICE}&force=true", resource.object(SERVICE_NAMESPACE, name));
            outcome = outcome.and(client.patch::<_, Value>(&path, PatchKind::Apply, object).await.map(drop));
        }
    }
    for name in stored.keys() {
        outcome = outcome.and(optional(client.delete(&resource.object(SERVICE_NAMESPACE, name), &()).await).map(drop));
    }
    outcome
}

/// Labels and annotations must be equal, because a Gateway can also withdraw one.
fn is_current(mut listed: Value, wanted: &Value) -> bool {
    // The items of a list omit their type.
    listed["apiVersion"] = wanted["apiVersion"].clone();
    listed["kind"] = wanted["kind"].clone();
    contains(&listed, wanted)
        && ["labels", "annotations"].iter().all(|it| listed["metadata"][it] == wanted["metadata"][it])
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::testing::scripted;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn the_service_of_a_deleted_gateway_is_removed_and_then_nothing_is_requested() {
        let stale = json!({"items": [{"metadata": {"name": "gateway-1"}}]}).to_string();
        let (client, requests) =
            scripted(vec![(200, stale), (200, r#"{"items":[]}"#.to_owned()), (200, "{}".to_owned())]);
        let mut publisher = Publisher::new(Some(AddressPool::default()));
        for _ in 0..2 {
            publisher.sync(&client, &Objects::default(), &[]).await.unwrap();
        }
        let requests = requests.lock();
        assert_eq!(requests.len(), 3);
        assert!(requests[2].starts_with("DELETE /api/v1/namespaces/kube-system/services/gateway-1"), "{requests:?}");
    }
}
