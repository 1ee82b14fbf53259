//! The claims of a StatefulSet's pods.

use std::sync::Arc;

use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PODS, STATEFUL_SETS};
use coracle_apimachinery::client::{Informer, Key, Object, PatchKind, Subscription};
use coracle_controller_runtime::{EventType, Queue, ReconcileError};
use k8s_openapi::api::apps::v1::StatefulSetSpec;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::json;

use super::{Desired, StatefulSets, ordinal};
use crate::retention::{Retention, is_going};
use crate::workload::template::controller_reference;

/// Enqueues the sets that a deleted claim may have belonged to. Claims need not have an owner, so their names decide.
pub(super) fn enqueue_on_deletion(queue: &Arc<Queue>, sets: &Arc<Informer>, claims: &Arc<Informer>) -> Subscription {
    let (queue, sets) = (queue.clone(), sets.clone());
    claims.subscribe(move |delta| {
        let Some(claim) = delta.old.as_ref().filter(|_| delta.new.is_none()) else { return };
        let Some((stem, _ordinal)) = claim.key.name().rsplit_once('-') else { return };
        for (dash, _) in stem.match_indices('-') {
            let key = Key::new(claim.key.namespace(), &stem[dash + 1..]);
            if sets.get(&key).is_some() {
                queue.add(key);
            }
        }
    })
}

impl StatefulSets {
    /// Gives the claims of all pods the owners that follow from the retention policy.
    pub(super) async fn keep_claims_owned(
        &self,
        object: &Object,
        spec: &StatefulSetSpec,
        desired: &Desired,
    ) -> Result<(), ReconcileError> {
        let templates = spec.volume_claim_templates.as_deref().unwrap_or_default();
        if templates.is_empty() {
            return Ok(());
        }
        let (retention, set) = (Retention::of(spec), controller_reference(&STATEFUL_SETS, object));
        let pods: Vec<Arc<Object>> = self.pods.read().controlled_by(&object.uid).cloned().collect();
        for pod in &pods {
            let Some(ordinal) = ordinal(object.key.name(), pod.key.name()) else { continue };
            let scaled_away = !(desired.start..desired.start.saturating_add(desired.replicas)).contains(&ordinal);
            for template in templates {
                let name = template.metadata.name.as_deref().unwrap_or_default();
                let key = Key::new(object.key.namespace(), &claim_name(name, object.key.name(), ordinal));
                let Some(claim) = self.claims.get(&key) else { continue };
                let owner = controller_reference(&PODS, pod);
                let Some(owners) = retention.owners(&claim.owners, &set, &owner, scaled_away) else { continue };
                let version = claim.resource_version.to_string();
                let patch = json!({"metadata": {"resourceVersion": version, "ownerReferences": owners}});
                self.api.patch(&PERSISTENT_VOLUME_CLAIMS, &key, "", PatchKind::Merge, &patch).await?;
            }
        }
        Ok(())
    }

    /// Creates the claims of a pod that is about to be created.
    pub(super) async fn ensure_claims(
        &self,
        object: &Object,
        spec: &StatefulSetSpec,
        ordinal: i32,
        pod: &str,
    ) -> Result<(), ReconcileError> {
        for template in spec.volume_claim_templates.iter().flatten() {
            let key = claim_key(template, object, ordinal);
            match self.claims.get(&key) {
                None => self.create_claim(object, spec, template, &key, pod).await?,
                Some(claim) if claim.deleting.is_some() || is_going(&claim.owners, pod, None) => {
                    return Err(ReconcileError::NotYet(format!("claim {} is being deleted", key.name())));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Creates the claims that pending pods have lost. Deleting its claim is how a pod is freed from a node that is gone.
    pub(super) async fn restore_claims(
        &self,
        object: &Object,
        spec: &StatefulSetSpec,
        desired: &Desired,
    ) -> Result<(), ReconcileError> {
        let is_pending = |pod: &&Arc<Object>| pod.phase() == "Pending" && pod.deleting.is_none();
        let pods: Vec<Arc<Object>> = self.pods.read().controlled_by(&object.uid).filter(is_pending).cloned().collect();
        let range = desired.start..desired.start.saturating_add(desired.replicas);
        for pod in &pods {
            let Some(ordinal) = ordinal(object.key.name(), pod.key.name()).filter(|n| range.contains(n)) else {
                continue;
            };
            for template in spec.volume_claim_templates.iter().flatten() {
                let key = claim_key(template, object, ordinal);
                if self.claims.get(&key).is_none() {
                    self.create_claim(object, spec, template, &key, pod.key.name()).await?;
                }
            }
        }
        Ok(())
    }

    async fn create_claim(
        &self,
        object: &Object,
        spec: &StatefulSetSpec,
        template: &PersistentVolumeClaim,
        key: &Key,
        pod: &str,
    ) -> Result<(), ReconcileError> {
        let (name, claim_name) = (object.key.name(), key.name());
        // A pass may create hundreds of claims, and they would outlive the set.
        if self.sets.get(&object.key).is_none_or(|set| set.uid != object.uid || set.deleting.is_some()) {
            return Err(ReconcileError::NotYet(format!("statefulset {name} is being deleted")));
        }
        let mut claim = template.clone();
        claim.metadata.name = Some(claim_name.to_owned());
        claim.metadata.namespace = Some(key.namespace().to_owned());
        claim.status = None;
        let labels = claim.metadata.labels.get_or_insert_default();
        labels.extend(spec.selector.match_labels.clone().unwrap_or_default());
        match self.api.create(&PERSISTENT_VOLUME_CLAIMS, key.namespace(), &claim).await {
            Ok(_) => {
                let message = format!("create Claim {claim_name} Pod {pod} in StatefulSet {name} success");
                self.events.record(&STATEFUL_SETS, object, EventType::Normal, "SuccessfulCreate", message);
                Ok(())
            }
            Err(error) if error.is_already_exists() || error.is_namespace_terminating() => Ok(()),
            Err(error) => {
                let message =
                    format!("create Claim {claim_name} for Pod {pod} in StatefulSet {name} failed error: {error}");
                self.events.record(&STATEFUL_SETS, object, EventType::Warning, "FailedCreate", message);
                Err(error.into())
            }
        }
    }
}

fn claim_key(template: &PersistentVolumeClaim, set: &Object, ordinal: i32) -> Key {
    let template = template.metadata.name.as_deref().unwrap_or_default();
    Key::new(set.key.namespace(), &claim_name(template, set.key.name(), ordinal))
}

pub(super) fn claim_name(template: &str, set: &str, ordinal: i32) -> String {
    format!("{template}-{set}-{ordinal}")
}
