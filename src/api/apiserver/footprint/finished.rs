//! Finished pods make room for a write that a limit would otherwise refuse.
//!
//! The server that handles the write deletes them, whether or not it leads. All servers choose the same pods, so two that act at
//! once delete no more than one would.

use super::census::{OVERRIDES, SYSTEM};
use super::weight::Weight;
use crate::service::{ApiServer, client};
use crate::writing::metadata;
use coracle_apimachinery::client::{ApiResult, Client};
use coracle_auth::Identity;
use coracle_storage::scan;
use futures::future::join_all;
use serde::de::IgnoredAny;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// Pods that one count remembers.
const CANDIDATES_MAX: usize = 16_384;
/// The pods that finished last keep the limit divided by this, because their owners may not have read the result yet.
const KEPT_DIVISOR: u64 = 16;
const CONCURRENCY: usize = 32;
/// Admission can delay or deny deletions, while the other writes of the namespace wait.
const TIMEOUT: Duration = Duration::from_secs(20);
const FAILURES_MAX: usize = 256;

/// The pods that may be deleted, by their last change: the pod that was created first may have finished just now.
#[derive(Default)]
pub struct FinishedPods(BTreeMap<Pod, Weight>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pod {
    revision: u64,
    name: String,
}

impl FinishedPods {
    /// Adds a finished pod, unless it has finalizers: deleting that would free nothing.
    pub fn offer(&mut self, json: &[u8], revision: u64, weight: Weight) {
        if scan::find(json, &["metadata", "finalizers"]).is_some_and(|list| list.contains(&b'"')) {
            return;
        }
        let Some(name) = scan::text(json, &["metadata", "name"]) else { return };
        self.0.insert(Pod { revision, name: name.into_owned() }, weight);
        if self.0.len() > CANDIDATES_MAX {
            self.0.pop_last();
        }
    }

    /// Withdraws the pods that an account with this limit of memory always keeps.
    pub fn keep_latest(&mut self, limit: u64) {
        let mut kept = 0;
        while kept < limit / KEPT_DIVISOR
            && let Some((_, weight)) = self.0.pop_last()
        {
            kept += weight.memory;
        }
    }

    pub fn weight(&self) -> Weight {
        self.0.values().fold(Weight::ZERO, |sum, weight| sum + *weight)
    }

    /// Deletes the oldest pods until `needed` is free. Returns the weight of those that are gone.
    /// `limit` names the setting that would keep more of them.
    pub async fn delete(mut self, server: &ApiServer, namespace: &str, needed: Weight, limit: &'static str) -> Weight {
        // It is exempt from flow control. The waiting writes may hold all seats of the controllers.
        let client = client(server, Identity::task("system:apiserver"));
        let deadline = Instant::now() + TIMEOUT;
        let mut freed = Weight::ZERO;
        let mut deleted = Vec::new();
        let mut failures = 0;
        while !freed.covers(needed) && !self.0.is_empty() && failures < FAILURES_MAX && Instant::now() < deadline {
            let batch = self.take_oldest(needed.saturating_sub(freed));
            let results =
                join_all(batch.iter().map(|(pod, _)| timeout_at(deadline, pod.delete(&client, namespace)))).await;
            for ((pod, weight), result) in batch.into_iter().zip(results) {
                match result {
                    Ok(Ok(())) => deleted.push(pod.name),
                    Ok(Err(error)) if error.is_not_found() => {}
                    _ => {
                        failures += 1;
                        continue;
                    }
                }
                freed += weight;
            }
        }
        tracing::info!(namespace, pods = deleted.len(), failures, limit, "deleted finished pods to make room");
        if let Some(first) = deleted.first() {
            let event = record(client, namespace.to_owned(), first.clone(), deleted.len(), limit);
            coracle_tasks::spawn(timeout(TIMEOUT, event));
        }
        freed
    }

    fn take_oldest(&mut self, mut needed: Weight) -> Vec<(Pod, Weight)> {
        let mut batch = Vec::new();
        while needed != Weight::ZERO
            && batch.len() < CONCURRENCY
            && let Some((pod, weight)) = self.0.pop_first()
        {
            needed = needed.saturating_sub(weight);
            batch.push((pod, weight));
        }
        batch
    }
}

impl Pod {
    /// Fails if the pod has changed since the count.
    async fn delete(&self, client: &Client, namespace: &str) -> ApiResult<()> {
        let options = json!({"preconditions": {"resourceVersion": self.revision.to_string()}});
        client.delete(&format!("/api/v1/namespaces/{namespace}/pods/{}", self.name), &options).await
    }
}

async fn record(client: Client, namespace: String, pod: String, count: usize, limit: &'static str) {
    let message = format!(
        "Deleted the pods that finished first ({count}); to keep more, raise {limit} in the ConfigMap {SYSTEM}/{OVERRIDES}"
    );
    let now = metadata::now();
    let event = json!({
        "metadata": {"generateName": "finished-pods-"},
        "involvedObject": {"apiVersion": "v1", "kind": "Pod", "namespace": namespace, "name": pod},
        "source": {"component": "pod-garbage-collector"},
        "type": "Normal", "reason": "NamespaceNearlyFull", "message": message,
        "count": 1, "firstTimestamp": now, "lastTimestamp": now,
    });
    if let Err(error) = client.create::<_, IgnoredAny>(&format!("/api/v1/namespaces/{namespace}/events"), &event).await
    {
        tracing::warn!(%error, namespace, "failed to record the deletion of finished pods");
    }
}
