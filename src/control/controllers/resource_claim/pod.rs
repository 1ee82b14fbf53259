//! Gives a pod the claims that it generates, and reserves claims for a pod that was bound without the scheduler.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{PODS, RESOURCE_CLAIMS};
use coracle_apimachinery::client::{Api, Informer, Key, Object, PatchKind};
use coracle_apimachinery::device_claim::{self, MAX_CONSUMERS, PodClaim};
use coracle_controller_runtime::{EventType, Events, Next, Reconcile, ReconcileError};
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::json;

use crate::workload::template::controller_reference;

/// On a generated claim: the entry of the pod that it is for. It identifies a claim whose name never reached the pod's status.
const ENTRY: &str = "resource.kubernetes.io/pod-claim-name";
/// With the random suffix, a name has at most 63 characters.
const PREFIX_MAX: usize = 57;
/// How often a bound pod checks whether somebody has allocated its claim.
const ALLOCATION_POLL: Duration = Duration::from_secs(5);

pub(super) struct PodClaims {
    pub api: Api,
    pub events: Events,
    pub pods: Arc<Informer>,
    pub claims: Arc<Informer>,
    pub templates: Arc<Informer>,
}

impl Reconcile for PodClaims {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl PodClaims {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.get(key).filter(|pod| pod.is_active()) else { return Ok(Next::Done) };
        let mut entries = device_claim::pod_claims(&pod.decode()?);
        // The scheduler refuses such a pod with a message; claims for it would only fill the store.
        if entries.len() > coracle_scheduler::limits::RESOURCE_CLAIMS {
            return Ok(Next::Done);
        }
        let mut statuses = Vec::new();
        for entry in &mut entries {
            let existing = entry.claim.as_ref().and_then(|key| self.claims.get(key));
            let is_missing = !existing.is_some_and(|claim| claim.is_controlled_by(&pod.uid));
            let Some(template) = entry.template.as_deref().filter(|_| is_missing) else { continue };
            let claim = self.generate(&pod, &entry.entry, template).await.inspect_err(|error| {
                let why = match error {
                    ReconcileError::Api(error) => format!("create ResourceClaim: {error}"),
                    other => other.to_string(),
                };
                let message = format!("PodResourceClaim {}: {why}", entry.entry);
                self.events.record(&PODS, &pod, EventType::Warning, "FailedResourceClaimCreation", message);
            })?;
            statuses.push(json!({"name": entry.entry, "resourceClaimName": claim.name()}));
            entry.claim = Some(claim);
        }
        if !statuses.is_empty() {
            let patch = json!({"metadata": {"uid": &*pod.uid}, "status": {"resourceClaimStatuses": statuses}});
            self.api.patch(&PODS, key, "status", PatchKind::Strategic, &patch).await?;
        }
        let mut next = Next::Done;
        for entry in entries.iter().filter(|_| pod.node.is_some()) {
            if !self.reserve(&pod, entry).await? {
                next = Next::After(ALLOCATION_POLL);
            }
        }
        Ok(next)
    }

    async fn generate(&self, pod: &Object, entry: &str, template: &str) -> Result<Key, ReconcileError> {
        let namespace = pod.key.namespace();
        let owned: Vec<Arc<Object>> = self.claims.read().controlled_by(&pod.uid).cloned().collect();
        for claim in owned.iter().filter(|claim| claim.key.namespace() == namespace) {
            let annotations = claim.decode::<ResourceClaim>()?.metadata.annotations.unwrap_or_default();
            if annotations.get(ENTRY).is_some_and(|name| name == entry) {
                return Ok(claim.key.clone());
            }
        }
        let Some(found) = self.templates.get(&Key::new(namespace, template)) else {
            return Err(ReconcileError::NotYet(format!(
                "resource claim template \"{template}\": resourceclaimtemplate.resource.k8s.io \"{template}\" not found"
            )));
        };
        let spec = found.decode::<ResourceClaimTemplate>()?.spec.unwrap_or_default();
        let given = spec.metadata.unwrap_or_default();
        let mut annotations = given.annotations.unwrap_or_default();
        annotations.insert(ENTRY.to_owned(), entry.to_owned());
        // The claim is released only after the pod has gone, so it must not block that.
        let owner = OwnerReference { block_owner_deletion: None, ..controller_reference(&PODS, pod) };
        let metadata = ObjectMeta {
            generate_name: Some(name_prefix(pod.key.name(), entry)),
            labels: given.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        };
        let claim = ResourceClaim { metadata, spec: spec.spec, status: None };
        Ok(self.api.create(&RESOURCE_CLAIMS, namespace, &claim).await?.key.clone())
    }

    /// False while the claim cannot be reserved.
    async fn reserve(&self, pod: &Object, entry: &PodClaim) -> Result<bool, ReconcileError> {
        let Some(object) = entry.claim.as_ref().and_then(|key| self.claims.get(key)) else { return Ok(false) };
        let mut claim: ResourceClaim = object.decode()?;
        if device_claim::is_reserved_for(&claim, &pod.uid) {
            return Ok(true);
        }
        let is_full = device_claim::consumers(&claim).len() >= MAX_CONSUMERS;
        if device_claim::allocation(&claim).is_none() || is_full || object.deleting.is_some() {
            return Ok(false);
        }
        device_claim::reserve(&mut claim, &pod.key, &pod.uid);
        self.api.update(&RESOURCE_CLAIMS, &object.key, "status", &claim).await?;
        Ok(true)
    }
}

/// Long names are shortened in proportion, so that a part of both remains.
fn name_prefix(pod: &str, entry: &str) -> String {
    let whole = format!("{pod}-{entry}-");
    if whole.len() <= PREFIX_MAX {
        return whole;
    }
    let shortened = |name: &str| name.chars().take(name.len() * PREFIX_MAX / whole.len()).collect::<String>();
    // No label of a name may be empty.
    format!("{}-{}", shortened(pod).trim_end_matches('.'), shortened(entry)).trim_start_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_keep_a_part_of_the_pod_and_of_the_entry() {
        assert_eq!(name_prefix("web", "gpu"), "web-gpu-");
        assert_eq!(name_prefix(&"p".repeat(63), &"c".repeat(63)), format!("{}-{}", "p".repeat(28), "c".repeat(28)));
        assert!(name_prefix("p", &"c".repeat(63)).starts_with('c'));
    }
}
