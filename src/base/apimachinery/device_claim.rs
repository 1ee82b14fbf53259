//! How pods refer to ResourceClaims, for the scheduler, the claim controller and the kubelet.

use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, Pod, PodExtendedResourceClaimStatus};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
};

use crate::client::Key;

/// On a claim that the scheduler has allocated. The controller deallocates only such claims.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// With the value `true`, on the claim that the scheduler creates for the extended resources of a pod (KEP-5004).
pub const EXTENDED_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// With the name of a DeviceClass, the extended resource that every class provides.
pub const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// Devices of one claim.
pub const MAX_DEVICES: usize = 32;
/// Pods that share one claim.
pub const MAX_CONSUMERS: usize = 256;
/// Bytes of the message about the health of a device.
pub const MAX_HEALTH_MESSAGE: usize = 1024;

/// An entry of `spec.resourceClaims`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodClaim {
    /// The name that containers use.
    pub entry: String,
    /// The template from which a claim is generated for this pod alone.
    pub template: Option<String>,
    /// None until the controller has generated it.
    pub claim: Option<Key>,
}

/// Why a pod cannot use a claim; upstream's messages.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ClaimError {
    /// The pod's status does not name the generated claim yet.
    #[error("pod \"{0}\": ResourceClaim not created yet")]
    NotCreated(Key),
    /// The pod's status names a claim of somebody else.
    #[error("ResourceClaim {claim} was not created for pod {pod} (pod is not owner)")]
    NotOwner {
        /// The claim.
        claim: Key,
        /// The pod.
        pod: Key,
    },
}

/// The claims of a pod, without those that its status declares unnecessary.
pub fn pod_claims(pod: &Pod) -> Vec<PodClaim> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let statuses = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let generated: std::collections::BTreeMap<_, _> =
        statuses.map(|status| (&status.name, status.resource_claim_name.as_ref())).collect();
    let entries = pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten());
    let claims = entries.filter_map(|entry| {
        let name = match (&entry.resource_claim_name, generated.get(&entry.name)) {
            (Some(name), _) => Some(name),
            (None, Some(name)) => Some((*name)?),
            (None, None) => None,
        };
        Some(PodClaim {
            entry: entry.name.clone(),
            template: entry.resource_claim_template_name.clone(),
            claim: name.map(|name| Key::new(namespace, name)),
        })
    });
    claims.collect()
}

/// [`pod_claims`], and then the claim for the pod's extended resources, whose entry is empty.
pub fn all_claims(pod: &Pod) -> Vec<PodClaim> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut claims = pod_claims(pod);
    claims.extend(extended(pod).map(|status| PodClaim {
        entry: String::new(),
        template: None,
        claim: Some(Key::new(namespace, &status.resource_claim_name)),
    }));
    claims
}

/// Whether the pod names a claim, in its spec or for its extended resources.
pub fn has_claims(pod: &Pod) -> bool {
    extended(pod).is_some() || pod.spec.iter().any(|spec| spec.resource_claims.iter().flatten().next().is_some())
}

/// `status.extendedResourceClaimStatus`.
pub fn extended(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// Which requests of that claim provide which extended resource to which container.
pub fn extended_requests(pod: &Pod) -> &[ContainerExtendedResourceRequest] {
    extended(pod).map(|status| status.request_mappings.as_slice()).unwrap_or_default()
}

impl PodClaim {
    /// The key of the claim.
    ///
    /// # Errors
    /// It has not been generated yet.
    pub fn key(&self, pod: &Key) -> Result<&Key, ClaimError> {
        self.claim.as_ref().ok_or_else(|| ClaimError::NotCreated(pod.clone()))
    }

    /// Checks that a generated claim belongs to the pod.
    ///
    /// # Errors
    /// Another object controls it.
    pub fn check_owner(&self, pod: &Key, uid: &str, claim: &ResourceClaim) -> Result<(), ClaimError> {
        let mut owners = claim.metadata.owner_references.iter().flatten();
        if self.template.is_none() || owners.any(|owner| owner.controller == Some(true) && owner.uid == uid) {
            return Ok(());
        }
        Err(ClaimError::NotOwner { claim: self.key(pod)?.clone(), pod: pod.clone() })
    }
}

/// `status.allocation`.
pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// The devices of an allocation.
pub fn devices(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    allocation.devices.as_ref().and_then(|devices| devices.results.as_deref()).unwrap_or_default()
}

/// `status.reservedFor`.
pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    claim.status.as_ref().and_then(|status| status.reserved_for.as_deref()).unwrap_or_default()
}

/// Whether the pod with this uid may use the claim.
pub fn is_reserved_for(claim: &ResourceClaim, uid: &str) -> bool {
    consumers(claim).iter().any(|consumer| consumer.uid == uid)
}

/// Adds a pod to the consumers of a claim.
pub fn reserve(claim: &mut ResourceClaim, pod: &Key, uid: &str) {
    let (name, resource, uid) = (pod.name().to_owned(), "pods".to_owned(), uid.to_owned());
    let consumers = claim.status.get_or_insert_default().reserved_for.get_or_insert_default();
    consumers.push(ResourceClaimConsumerReference { api_group: None, name, resource, uid });
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn generated_claims_are_found_through_the_status_and_must_belong_to_the_pod() {
        let generated = |name: &str| json!({"name": name, "resourceClaimTemplateName": "t"});
        let pod: Pod = from_value(json!({"metadata": {"namespace": "n"},
            "spec": {"containers": [], "resourceClaims":
                [{"name": "a", "resourceClaimName": "shared"}, generated("b"), generated("c"), generated("d")]},
            "status": {"resourceClaimStatuses": [{"name": "b", "resourceClaimName": "own"}, {"name": "c"}]}}))
        .unwrap();
        let (key, claims) = (Key::new("n", "p"), pod_claims(&pod));
        let keys: Vec<_> = claims.iter().map(|claim| claim.key(&key).map(Key::as_str)).collect();
        assert_eq!(keys, [Ok("n/shared"), Ok("n/own"), Err(ClaimError::NotCreated(key.clone()))]);
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true});
        let claim: ResourceClaim = from_value(json!({"metadata": {"ownerReferences": [owner]}, "spec": {}})).unwrap();
        let allowed = |index: usize, uid| claims[index].check_owner(&key, uid, &claim).is_ok();
        assert_eq!([allowed(0, "other"), allowed(1, "u"), allowed(1, "other")], [true, true, false]);
    }
}
