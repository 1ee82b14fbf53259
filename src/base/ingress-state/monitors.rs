//! Follows and writes the objects of the Prometheus operator that [`coracle_routes::cluster::monitors`] derives.

use std::collections::BTreeMap;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::segment_escape;
use coracle_apimachinery::client::{ApiResult, Client, PatchKind, Target};
use coracle_apimachinery::json::{self, text};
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
/// Seconds before the same objects are compared or tried again.
const RESYNC_INTERVAL: i64 = 60;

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

/// Writes at its own pace: each comparison lists all namespaces, and any of them can have its substitute refused.
#[derive(Debug, Default)]
pub struct Publisher {
    /// The digest of what was wanted last.
    last: String,
    due: i64,
    has_failed: bool,
}

impl Publisher {
    /// As [`sync`], unless the same was `wanted` shortly before `now`.
    ///
    /// # Errors
    /// The first request that failed.
    pub async fn sync(&mut self, client: &Client, wanted: Vec<Value>, now: i64) -> ApiResult<()> {
        let hash = digest(wanted.iter().map(Value::to_string).collect::<String>());
        if hash == self.last && (now < self.due || (wanted.is_empty() && !self.has_failed)) {
            return Ok(());
        }
        let outcome = sync(client, wanted).await;
        *self = Self { last: hash, due: now + RESYNC_INTERVAL, has_failed: outcome.is_err() };
        outcome
    }

    /// The time of the next attempt after a failure.
    pub fn retry_at(&self) -> Option<i64> {
        self.has_failed.then_some(self.due)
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
        let target = Target::all(format!("/apis/{API_VERSION}/{resource}")).with_labels(LABEL);
        let mut stored = BTreeMap::new();
        let scan = client.scan(target).metadata_only().each(|object: Value| {
            if text(&object["metadata"], "name").starts_with(PREFIX) {
                stored.insert(path(&object), text(&object["metadata"]["labels"], LABEL).to_owned());
            }
        });
        if let Some(scanned) = optional(scan.await)? {
            scanned.skip_unreadable();
        }
        for object in &mut wanted {
            let (path, hash) = (path(object), digest(object.to_string()));
            if object["kind"] == kind && stored.remove(&path).as_deref() != Some(hash.as_str()) {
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

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::testing::scripted;

    use super::*;

    #[tokio::test]
    async fn a_refused_monitor_waits_and_none_costs_no_requests() {
        let statuses = [200, 403, 200].repeat(2).into_iter().chain([200; 9]);
        let (client, requests) = scripted(statuses.map(|status| (status, r#"{"items":[]}"#.to_owned())).collect());
        let monitor = serde_json::json!({"kind": "ServiceMonitor", "metadata": {"namespace": "a", "name": "m"}});
        let mut publisher = Publisher::default();
        for (now, count, total, retry_at) in
            [(0, 1, 3, Some(60)), (1, 1, 3, Some(60)), (60, 1, 6, Some(120)), (61, 0, 8, None), (999, 0, 8, None)]
        {
            let _ = publisher.sync(&client, vec![monitor.clone(); count], now).await;
            assert_eq!((requests.lock().len(), publisher.retry_at()), (total, retry_at), "at {now}");
        }
    }
}
