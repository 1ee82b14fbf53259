//! Removes ended pods from the consumers of a claim, and frees the devices after the last one.

use std::sync::Arc;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{PODS, RESOURCE_CLAIMS};
use coracle_apimachinery::client::{Api, Informer, Key, Object, PatchKind};
use coracle_apimachinery::device_claim::{self, FINALIZER};
use coracle_controller_runtime::{Next, Reconcile, ReconcileError};
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use serde_json::json;

use super::is_done;

pub(super) struct Release {
    pub api: Api,
    pub pods: Arc<Informer>,
    pub claims: Arc<Informer>,
}

impl Reconcile for Release {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Release {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(mut object) = self.claims.get(key) else { return Ok(Next::Done) };
        let mut claim: ResourceClaim = object.decode()?;
        let mut remaining = Vec::new();
        for consumer in device_claim::consumers(&claim) {
            if self.is_using(key.namespace(), consumer).await? {
                remaining.push(consumer.clone());
            }
        }
        let (is_unused, has_shrunk) = (remaining.is_empty(), remaining.len() < device_claim::consumers(&claim).len());
        // An allocation that somebody else made, or that no pod has used yet, stays.
        let is_ours = object.finalizers.iter().any(|finalizer| **finalizer == *FINALIZER);
        let frees = is_ours && is_unused && (has_shrunk || object.deleting.is_some());
        if has_shrunk || (frees && device_claim::allocation(&claim).is_some()) {
            let status = claim.status.get_or_insert_default();
            status.reserved_for = (!is_unused).then_some(remaining);
            status.allocation.take_if(|_| frees);
            object = self.api.update(&RESOURCE_CLAIMS, key, "status", &claim).await?;
        }
        if frees {
            let others: Vec<&str> =
                object.finalizers.iter().map(|name| &**name).filter(|name| *name != FINALIZER).collect();
            let patch =
                json!({"metadata": {"resourceVersion": object.resource_version.to_string(), "finalizers": others}});
            self.api.patch(&RESOURCE_CLAIMS, key, "", PatchKind::Merge, &patch).await?;
        }
        if is_unused && object.deleting.is_none() && self.has_outlived_its_pod(&object) {
            self.api.delete(&RESOURCE_CLAIMS, key, &object.uid).await?;
        }
        Ok(Next::Done)
    }

    /// Consumers other than pods are for their own controllers to remove.
    async fn is_using(
        &self,
        namespace: &str,
        consumer: &ResourceClaimConsumerReference,
    ) -> Result<bool, ReconcileError> {
        if consumer.resource != "pods" || consumer.api_group.as_ref().is_some_and(|group| !group.is_empty()) {
            return Ok(true);
        }
        let key = Key::new(namespace, &consumer.name);
        if let Some(pod) = self.pods.get(&key).filter(|pod| *pod.uid == consumer.uid) {
            return Ok(!is_done(&pod));
        }
        // The cache may not have a new pod yet.
        let pod = optional(self.api.get::<Pod>(&PODS, &key).await)?;
        Ok(pod.is_some_and(|pod| pod.metadata.uid.as_ref() == Some(&consumer.uid)))
    }

    /// The claim of a pod that is gone is the garbage collector's.
    fn has_outlived_its_pod(&self, claim: &Object) -> bool {
        let Some(owner) = claim.controller().filter(|owner| owner.api_version == "v1" && owner.kind == "Pod") else {
            return false;
        };
        let pod = self.pods.get(&Key::new(claim.key.namespace(), &owner.name));
        pod.is_some_and(|pod| *pod.uid == owner.uid && is_done(&pod))
    }
}
