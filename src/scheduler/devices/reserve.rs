//! The scheduler's writes to claims.
//!
//! A reservation stays when the binding fails afterwards. The pod's next attempt uses or deallocates it, and the controller
//! releases it when the pod is deleted.

use coracle_apimachinery::client::resource::RESOURCE_CLAIMS;
use coracle_apimachinery::client::{Api, ApiError, PatchKind};
use coracle_apimachinery::device_claim::{self, FINALIZER};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use serde_json::json;

use super::inventory::Claim;
use crate::bind::BindError;
use crate::pod_info::PodInfo;

/// Drivers and the controller write claims too.
const CONFLICT_RETRIES: usize = 5;

/// A claim that a pod is going to use.
pub struct Reservation {
    /// As it was at the decision.
    pub claim: Claim,
    /// The allocation on which the choice of the node relies.
    pub allocation: AllocationResult,
    /// The claim does not have it yet.
    pub is_new: bool,
}

/// Allocates the claim if necessary, and adds the pod to its consumers.
///
/// # Errors
/// The API refused, or the claim has changed since the decision.
pub async fn reserve(api: &Api, pod: &PodInfo, reservation: &Reservation) -> Result<(), BindError> {
    let key = &reservation.claim.key;
    let _turn = reservation.claim.writer.lock().await;
    let mut cached = api.informers().of(&RESOURCE_CLAIMS).get(key).map(|object| object.decode()).transpose()?;
    let mut retries = 0;
    loop {
        let written = async {
            let claim = match cached.take() {
                Some(claim) => claim,
                None => api.get(&RESOURCE_CLAIMS, key).await?,
            };
            write(api, pod, reservation, claim).await
        };
        match written.await {
            Err(BindError::Api(error)) if error.is_conflict() && retries < CONFLICT_RETRIES => retries += 1,
            Err(BindError::Api(error)) => return Err(BindError::Devices(format!("reserve claim {key}: {error}"))),
            result => return result,
        }
    }
}

async fn write(api: &Api, pod: &PodInfo, reservation: &Reservation, mut claim: ResourceClaim) -> Result<(), BindError> {
    let key = &reservation.claim.key;
    let changed = |how: &str| Err(BindError::Devices(format!("claim {key} got {how} in the meantime")));
    if claim.metadata.deletion_timestamp.is_some() || claim.metadata.uid != reservation.claim.object.metadata.uid {
        return changed("deleted");
    }
    match device_claim::allocation(&claim) {
        Some(allocation) if *allocation != reservation.allocation => return changed("allocated elsewhere"),
        Some(_) if device_claim::is_reserved_for(&claim, &pod.uid) => return Ok(()),
        Some(_) => {}
        None if !reservation.is_new => return changed("deallocated"),
        None => {
            let mut finalizers = claim.metadata.finalizers.clone().unwrap_or_default();
            if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
                finalizers.push(FINALIZER.to_owned());
                let version = &claim.metadata.resource_version;
                let patch = json!({"metadata": {"resourceVersion": version, "finalizers": finalizers}});
                claim = api.patch(&RESOURCE_CLAIMS, key, "", PatchKind::Merge, &patch).await?.decode()?;
            }
            claim.status.get_or_insert_default().allocation = Some(reservation.allocation.clone());
        }
    }
    device_claim::reserve(&mut claim, &pod.key, &pod.uid);
    api.update(&RESOURCE_CLAIMS, key, "status", &claim).await?;
    Ok(())
}

/// Gives up the allocation of a claim that no running pod uses.
///
/// # Errors
/// A conflict if the claim has changed since the decision.
pub async fn deallocate(api: &Api, claim: &Claim) -> Result<(), ApiError> {
    let cleared = ResourceClaim { status: None, ..(*claim.object).clone() };
    api.update(&RESOURCE_CLAIMS, &claim.key, "status", &cleared).await.map(drop)
}
