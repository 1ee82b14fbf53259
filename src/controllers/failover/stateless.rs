//! Replaces the pods without state of a lost machine. A failure concerns one pod, and the next round tries again.

use std::sync::Arc;

use coracle_apimachinery::client::resource::{PODS, REPLICA_SETS};
use coracle_apimachinery::client::{ApiError, Object};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::failover::Handover;
use coracle_controller_runtime::EventType;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;

use super::replicas::{Replicas, lacks_quota, mark};
use super::{Failover, Inventory, REASON};

impl Failover {
    /// Makes their sets stop counting the pods. Returns whether any was marked.
    pub(super) async fn request_replacements(&self, node: &str, pods: &[&Arc<Object>]) -> bool {
        let mut has_marked = false;
        for pod in pods {
            if let Err(error) = mark(&self.api, pod, Some(Handover::NodeLost)).await {
                tracing::warn!(pod = %pod.key, error = explain(&error), "failed to replace a pod");
                continue;
            }
            has_marked = true;
            let message = format!("Replacing the pod: node {node} is lost");
            self.events.record(&PODS, pod, EventType::Warning, REASON, message);
        }
        has_marked
    }

    /// Evicts those of the marked pods that their sets can spare.
    pub(super) async fn evict_replaced(&self, inventory: &Inventory, pods: &[&Arc<Object>]) {
        for pod in pods {
            tokio::task::yield_now().await;
            if let Err(error) = self.evict_if_spare(inventory, pod).await {
                tracing::warn!(pod = %pod.key, error = explain(&error), "failed to evict a replaced pod");
            }
        }
    }

    async fn evict_if_spare(&self, inventory: &Inventory, pod: &Object) -> Result<(), ApiError> {
        let Some(set) = inventory.controller(&REPLICA_SETS, pod) else { return Ok(()) };
        let set: ReplicaSet = set.decode()?;
        // Unlike the inventory, the cache has the evictions of this round.
        let replicas = Replicas::cached(&set, &self.api.informers().of(&PODS));
        let min_ready_seconds = set.spec.min_ready_seconds.unwrap_or(0);
        if replicas.lost.iter().any(|lost| lost.uid == pod.uid)
            && replicas.can_spare_lost(lacks_quota(&set), min_ready_seconds, Timestamp::now())
        {
            crate::eviction::evict(&self.api, pod, "Failover: no node reaches the machine").await?;
        }
        Ok(())
    }
}
