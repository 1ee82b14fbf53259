//! Replaces the pods without state of a lost machine. A failure concerns one pod, and the next round tries again.

use std::sync::Arc;

use coracle_apimachinery::client::resource::{PODS, REPLICA_SETS};
use coracle_apimachinery::client::{ApiError, Object};
use coracle_apimachinery::failover::Handover;
use coracle_controller_runtime::EventType;
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;

use super::replicas::{Replicas, lacks_quota, mark};
use super::{Failover, Inventory, REASON};
use crate::isolation;

impl Failover {
    /// Makes their sets stop counting the pods. Returns whether any was marked.
    pub(super) async fn request_replacements(&self, node: &str, pods: &[&Arc<Object>]) -> bool {
        let written = self.writer.each(pods, &|pod| mark(&self.api, pod, Some(Handover::NodeLost)).boxed()).await;
        let marked = self.without_failures(written);
        for pod in &marked {
            let message = format!("Replacing the pod: node {node} is lost");
            self.events.record(&PODS, pod, EventType::Warning, REASON, message);
        }
        !marked.is_empty()
    }

    /// Evicts those of the marked pods that their sets can spare.
    pub(super) async fn evict_replaced(&self, inventory: &Inventory, pods: &[&Arc<Object>]) {
        let written = self.writer.each(pods, &|pod| self.evict_if_spare(inventory, pod).boxed()).await;
        self.without_failures(written);
    }

    async fn evict_if_spare(&self, inventory: &Inventory, pod: &Object) -> Result<(), ApiError> {
        let Some(set) = inventory.controller(&REPLICA_SETS, pod) else { return Ok(()) };
        let set: ReplicaSet = isolation::decode(&REPLICA_SETS, set)?;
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
