//! Follows and writes the objects of the Prometheus operator that [`coracle_routes::cluster::monitors`] derives.

use std::collections::BTreeMap;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::segment_escape;
use coracle_apimachinery::client::{ApiResult, Client, PatchKind};
use coracle_apimachinery::json::{self, items, text};
use coracle_apimachinery::quarantine::digest;
use coracle_common::ingress::SERVICE;
use coracle_routes::cluster::monitors::{API_VERSION, PREFIX, substitute};
use coracle_routes::cluster::services::LABEL;
use coracle_routes::table::Name;
use serde_json::Value;

/// The resources that are read.
pub(crate) const WATCHED: [&str; 2] = ["servicemonitors", "podmonitors"];
/// Substitutes in one namespace and in all, and the bytes of a monitor that gets one.
const LIMITS: (usize, usize, usize) = (4, 64, 64 << 10);

/// By the resource and the name of their monitors.
#[derive(Default)]
pub(crate) struct Substitutes(pub BTreeMap<(&'static str, Name), Value>);

impl Substitutes {
    /// Returns whether any has changed.
    pub(crate) fn set(&mut self, resource: &'static str, name: Name, monitor: Option<&[u8]>) -> bool {
        let key = (resource, name);
        let earlier = self.0.remove(&key);
        let neighbours = self.0.keys().filter(|(_, other)| other.namespace == key.1.namespace).count();
        let monitor = monitor.filter(|it| neighbours < LIMITS.0 && self.0.len() < LIMITS.1 && it.len() < LIMITS.2);
        let new = monitor.and_then(|it| substitute(&json::from_slice::<Value>(it).ok()?));
        let differs = new != earlier;
        self.0.extend(new.map(|new| (key, new)));
        differs
    }
}

/// The name of a resource's CustomResourceDefinition.
pub(crate) fn definition(resource: &str) -> Name {
    Name { namespace: String::new(), name: format!("{resource}.monitoring.coreos.com") }
}

/// Creates, updates and deletes what differs from the `wanted` objects.
///
/// # Errors
/// The first request that failed.
pub async fn sync(client: &Client, mut wanted: Vec<Value>) -> ApiResult<()> {
    let mut outcome = Ok(());
    for (kind, resource) in [("ServiceMonitor", "servicemonitors"), ("PrometheusRule", "prometheusrules")] {
        let path = |object: &Value| {
            let [namespace, name] = ["namespace", "name"].map(|key| segment_escape(text(&object["metadata"], key)));
            format!("/apis/{API_VERSION}/namespaces/{namespace}/{resource}/{name}")
        };
        let list = client.get::<Value>(&format!("/apis/{API_VERSION}/{resource}?labelSelector={LABEL}")).await;
        let list = optional(list)?.unwrap_or_default();
        let mut stored = BTreeMap::new();
        for object in items(&list["items"]).filter(|it| text(&it["metadata"], "name").starts_with(PREFIX)) {
            stored.insert(path(object), text(&object["metadata"]["labels"], LABEL));
        }
        for object in &mut wanted {
            let (path, hash) = (path(object), digest(object.to_string()));
            if object["kind"] == kind && stored.remove(&path) != Some(hash.as_str()) {
                object["metadata"]["labels"][LABEL] = hash.into();
                let path = format!("{path}?fieldManager={SERVICE}&force=true");
                outcome = outcome.and(client.patch::<_, Value>(&path, PatchKind::Apply, &*object).await.map(drop));
            }
        }
        for path in stored.keys() {
            outcome = outcome.and(optional(client.delete(path, &()).await).map(drop));
        }
    }
    outcome
}
