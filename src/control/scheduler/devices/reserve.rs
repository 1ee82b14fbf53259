//! The scheduler's writes to claims.
//!
//! A reservation stays when the binding fails afterwards. The pod's next attempt uses, deallocates or deletes it, and the
//! controller releases it when the pod is deleted.

use std::sync::Arc;

use coracle_apimachinery::client::resource::{PODS, RESOURCE_CLAIMS};
use coracle_apimachinery::client::{Api, ApiError, Key, PatchKind};
use coracle_apimachinery::device_claim::{self, FINALIZER};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodExtendedResourceClaimStatus};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use tokio::time::Instant;

use super::Release;
use super::binding::{self, BindingFailure};
use super::extended::{self, Mappings};
use super::inventory::Claim;
use super::result::is_same;
use crate::bind::{BindError, Changes};
use crate::pod_info::{PodInfo, is_bound};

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
    /// Not empty for the claim of the pod's extended resources, which has yet to be created.
    pub mappings: Mappings,
}

/// Reserves all claims of a pod, and waits until their devices are ready.
///
/// # Errors
/// The API refused, a claim has changed since the decision, or a driver has failed to attach a device.
pub async fn reserve_all(api: &Api, pod: &PodInfo, reservations: &[Reservation]) -> Result<(), BindError> {
    if !extended::demands(pod).is_empty() {
        // A failed attempt may have named its claim. The kubelet would wait for that, and a quota would charge a new one in full.
        set_extended_status(api, pod, None).await.map_err(failed("clear the pod's extendedResourceClaimStatus"))?;
    }
    let (mut awaited, mut extended_status) = (Vec::new(), None);
    for reservation in reservations {
        let mut claim = reservation.claim.clone();
        if !reservation.mappings.is_empty() {
            claim = create(api, &claim).await.map_err(failed("create claim for extended resources"))?;
            let (request_mappings, resource_claim_name) = (reservation.mappings.clone(), claim.key.name().to_owned());
            extended_status = Some(PodExtendedResourceClaimStatus { request_mappings, resource_claim_name });
        }
        Box::pin(reserve(api, pod, &claim, reservation)).await?;
        awaited.extend(binding::has_conditions(&reservation.allocation).then_some(claim.key));
    }
    if extended_status.is_some() {
        let written = set_extended_status(api, pod, extended_status).await;
        written.map_err(failed("update the pod's extendedResourceClaimStatus"))?;
    }
    if awaited.is_empty() { Ok(()) } else { await_devices(api, pod, &awaited).await }
}

fn failed(action: &'static str) -> impl FnOnce(ApiError) -> BindError {
    move |error| BindError::Devices(format!("{action}: {error}"))
}

async fn create(api: &Api, claim: &Claim) -> Result<Claim, ApiError> {
    let created = api.create(&RESOURCE_CLAIMS, claim.key.namespace(), &*claim.object).await?;
    Ok(Claim { key: created.key.clone(), object: Arc::new(created.decode()?), writer: Arc::default() })
}

async fn set_extended_status(
    api: &Api,
    pod: &PodInfo,
    status: Option<PodExtendedResourceClaimStatus>,
) -> Result<(), ApiError> {
    let is_current = |cached: Pod| device_claim::extended(&cached) == status.as_ref();
    let cached = api.informers().of(&PODS).get(&pod.key);
    if cached.map(|object| object.decode::<Pod>()).transpose()?.is_some_and(is_current) {
        return Ok(());
    }
    let patch = json!({"metadata": {"uid": &*pod.uid}, "status": {"extendedResourceClaimStatus": status}});
    api.patch(&PODS, &pod.key, "status", PatchKind::Merge, &patch).await.map(drop)
}

async fn await_devices(api: &Api, pod: &PodInfo, keys: &[Key]) -> Result<(), BindError> {
    let changes = Changes::of(api, &RESOURCE_CLAIMS, keys);
    let latest = Instant::now() + binding::TIMEOUT;
    loop {
        let mut pending = Vec::new();
        for key in keys {
            let claim = changes.get::<ResourceClaim>(key)?;
            let Some(claim) = claim.filter(|claim| device_claim::is_reserved_for(claim, &pod.uid)) else {
                return Err(BindError::Devices(format!("claim {key} got deallocated in the meantime")));
            };
            let left = binding::time_left(&claim, Timestamp::now());
            pending.extend(left.map_err(|error| BindError::Devices(error.to_string()))?.map(|left| (left, key)));
        }
        let Some((left, key)) = pending.into_iter().min() else { return Ok(()) };
        if !changes.wait(latest.min(Instant::now() + left)).await {
            return Err(BindError::Devices(BindingFailure::Timeout(key.name().to_owned()).to_string()));
        }
    }
}

/// Allocates the claim if necessary, and adds the pod to its consumers.
async fn reserve(api: &Api, pod: &PodInfo, known: &Claim, reservation: &Reservation) -> Result<(), BindError> {
    let key = &known.key;
    let _turn = known.writer.lock().await;
    let mut cached = api.informers().of(&RESOURCE_CLAIMS).get(key).map(|object| object.decode()).transpose()?;
    let mut retries = 0;
    loop {
        let written = async {
            let claim = match cached.take() {
                Some(claim) => claim,
                None => api.get(&RESOURCE_CLAIMS, key).await?,
            };
            write(api, pod, known, reservation, claim).await
        };
        match written.await {
            Err(BindError::Api(error)) if error.is_conflict() && retries < CONFLICT_RETRIES => retries += 1,
            Err(BindError::Api(error)) => return Err(BindError::Devices(format!("reserve claim {key}: {error}"))),
            result => return result,
        }
    }
}

async fn write(
    api: &Api,
    pod: &PodInfo,
    known: &Claim,
    reservation: &Reservation,
    mut claim: ResourceClaim,
) -> Result<(), BindError> {
    let key = &known.key;
    let changed = |how: &str| Err(BindError::Devices(format!("claim {key} got {how} in the meantime")));
    if claim.metadata.deletion_timestamp.is_some() || claim.metadata.uid != known.object.metadata.uid {
        return changed("deleted");
    }
    match device_claim::allocation(&claim) {
        Some(allocation) if !is_same(allocation, &reservation.allocation) => return changed("allocated elsewhere"),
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
            let allocation_timestamp = Some(Time(Timestamp::now()));
            let allocation = AllocationResult { allocation_timestamp, ..reservation.allocation.clone() };
            claim.status.get_or_insert_default().allocation = Some(allocation);
        }
    }
    device_claim::reserve(&mut claim, &pod.key, &pod.uid);
    api.update(&RESOURCE_CLAIMS, key, "status", &claim).await?;
    Ok(())
}

/// Gives up a claim that is in the way of a pod.
///
/// # Errors
/// A conflict if the claim has changed since the decision.
pub async fn release(api: &Api, pod: &Key, claim: &Claim, release: &Release) -> Result<(), ApiError> {
    // The cache may lack a binding of the previous leader, or one whose response was lost.
    if api.get::<Pod>(&PODS, pod).await?.spec.as_ref().is_some_and(is_bound) {
        return Ok(());
    }
    match release {
        Release::Deallocate(_) => deallocate(api, claim).await,
        Release::Delete(_) => delete(api, claim).await,
    }
}

async fn deallocate(api: &Api, claim: &Claim) -> Result<(), ApiError> {
    let cleared = ResourceClaim { status: None, ..(*claim.object).clone() };
    api.update(&RESOURCE_CLAIMS, &claim.key, "status", &cleared).await.map(drop)
}

async fn delete(api: &Api, claim: &Claim) -> Result<(), ApiError> {
    let metadata = &claim.object.metadata;
    let finalizers: Vec<&String> = metadata.finalizers.iter().flatten().filter(|name| *name != FINALIZER).collect();
    let patch = json!({"metadata": {"resourceVersion": metadata.resource_version, "finalizers": finalizers}});
    api.patch(&RESOURCE_CLAIMS, &claim.key, "", PatchKind::Merge, &patch).await?;
    api.delete(&RESOURCE_CLAIMS, &claim.key, metadata.uid.as_deref().unwrap_or_default()).await.map(drop)
}
