//! Removes the fenced pods of a node whose lease has expired. A later leader repeats all steps, after waiting again.
//! A pod whose mark is refused keeps its place and its volumes, and the others go on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::client::resource::{LEASES, NODES, PODS};
use coracle_apimachinery::client::{ApiError, Object, PatchKind};
use coracle_apimachinery::failover::FENCE_EXPIRED;
use coracle_controller_runtime::EventType;
use futures::FutureExt;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use super::{Failover, Inventory, REASON};
use crate::isolation;

impl Failover {
    pub(super) async fn remove_fenced(
        &self,
        inventory: &Inventory,
        node: &Object,
        lease: &Object,
        pods: &[&Arc<Object>],
    ) -> Result<(), ApiError> {
        // A mark stays, and ends its pod at the next restart of a node that has returned.
        if pods.is_empty() || self.is_renewed(lease).await? {
            return Ok(());
        }
        let written = self.writer.each(pods, &|pod| self.mark_expired(pod).boxed()).await;
        let marked = self.without_failures(written);
        // A node that returns renews its lease and then reads its pods, so one of the two sees the other.
        if marked.is_empty() || self.is_renewed(lease).await? {
            return Ok(());
        }
        self.release_volumes(inventory, node, &marked).await?;
        let written = self.writer.each(&marked, &|pod| self.remove(node, pod).boxed()).await;
        self.without_failures(written);
        Ok(())
    }

    async fn mark_expired(&self, pod: &Object) -> Result<(), ApiError> {
        let patch = json!({"metadata": {"uid": &*pod.uid, "annotations": {FENCE_EXPIRED: "true"}}});
        self.api.patch(&PODS, &pod.key, "status", PatchKind::Merge, &patch).await.map(drop)
    }

    async fn remove(&self, node: &Object, pod: &Object) -> Result<(), ApiError> {
        tracing::warn!(pod = %pod.key, node = node.key.name(), "removing a fenced pod");
        let message = format!("Replacing the pod: the lease of node {} has expired", node.key.name());
        self.events.record(&PODS, pod, EventType::Warning, REASON, message);
        crate::podgc::force_delete(&self.api, pod, Some("Failover: the node's lease has expired")).await
    }

    async fn is_renewed(&self, lease: &Object) -> Result<bool, ApiError> {
        let current: Lease = self.reader.get(&LEASES, &lease.key).await?;
        Ok(current.metadata.resource_version != Some(lease.resource_version.to_string()))
    }

    /// Reports for the node that it has unmounted the volumes which only these pods had, so that they are detached.
    async fn release_volumes(
        &self,
        inventory: &Inventory,
        node: &Object,
        pods: &[&Arc<Object>],
    ) -> Result<(), ApiError> {
        let (mut released, mut kept) = (BTreeMap::<String, &str>::new(), BTreeSet::new());
        let mut in_doubt = BTreeSet::new();
        for pod in inventory.pods_on(node.key.name()) {
            tokio::task::yield_now().await;
            let namespace = pod.key.namespace();
            let Ok(decoded) = isolation::decode(&PODS, pod) else {
                // It may use any claim of its namespace.
                in_doubt.insert(namespace);
                continue;
            };
            let volumes = inventory.csi_volumes(&decoded).into_iter().map(|volume| volume.name);
            match pods.iter().any(|leaving| leaving.uid == pod.uid) {
                true => released.extend(volumes.map(|name| (name, namespace))),
                false => kept.extend(volumes.filter(|_| !pod.is_finished())),
            }
        }
        released.retain(|_, namespace| !in_doubt.contains(*namespace));
        let mut in_use = node.decode::<Node>()?.status.and_then(|status| status.volumes_in_use).unwrap_or_default();
        let count = in_use.len();
        in_use.retain(|name| !released.contains_key(name) || kept.contains(name));
        if in_use.len() < count {
            let version = node.resource_version.to_string();
            let patch = json!({"metadata": {"resourceVersion": version}, "status": {"volumesInUse": in_use}});
            self.api.patch(&NODES, &node.key, "status", PatchKind::Merge, &patch).await?;
        }
        Ok(())
    }
}
