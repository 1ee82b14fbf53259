//! Devices that a driver must attach before their pod is bound (KEP-5007).

use std::time::Duration;

use coracle_apimachinery::conditions;
use coracle_apimachinery::device_claim::{allocation, devices};
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};

/// From the allocation on; upstream's `bindingTimeout`.
pub const TIMEOUT: Duration = Duration::from_secs(600);

/// Why the devices of a claim will not become ready; upstream's messages.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BindingFailure {
    /// One of the `bindingFailureConditions` is true.
    #[error("device binding failed: claim={claim}, reason={reason}, message={message:?}")]
    Reported {
        /// The name of the claim.
        claim: String,
        /// That of the condition.
        reason: String,
        /// That of the condition.
        message: String,
    },
    /// The name of the claim.
    #[error("device binding timeout: claim={0}")]
    Timeout(String),
}

/// Whether a pod must wait for any of these devices.
pub fn has_conditions(allocation: &AllocationResult) -> bool {
    devices(allocation).iter().any(|result| result.binding_conditions.iter().flatten().next().is_some())
}

/// How much longer the driver may take; none once all devices are ready.
///
/// # Errors
/// They will not be.
pub fn time_left(claim: &ResourceClaim, now: Timestamp) -> Result<Option<Duration>, BindingFailure> {
    let Some(allocation) = allocation(claim) else { return Ok(None) };
    let name = || claim.metadata.name.clone().unwrap_or_default();
    let statuses = claim.status.as_ref().and_then(|status| status.devices.as_deref()).unwrap_or_default();
    let mut is_ready = true;
    for result in devices(allocation) {
        let Some(required) = result.binding_conditions.as_ref().filter(|all| !all.is_empty()) else { continue };
        let status = statuses.iter().find(|status| {
            (&status.driver, &status.pool, &status.device) == (&result.driver, &result.pool, &result.device)
                && (status.share_id.is_none() || status.share_id == result.share_id)
        });
        let holding = |kind: &str| conditions::find(&status?.conditions, kind).filter(|it| it.status == "True");
        if let Some(failed) = result.binding_failure_conditions.iter().flatten().find_map(|kind| holding(kind)) {
            let (reason, message) = (failed.reason.clone(), failed.message.clone());
            return Err(BindingFailure::Reported { claim: name(), reason, message });
        }
        is_ready &= required.iter().all(|kind| holding(kind).is_some());
    }
    if is_ready {
        return Ok(None);
    }
    let since = allocation.allocation_timestamp.as_ref().map_or(now, |time| time.0);
    let left = TIMEOUT.saturating_sub(Duration::try_from(now.duration_since(since)).unwrap_or_default());
    if left.is_zero() { Err(BindingFailure::Timeout(name())) } else { Ok(Some(left)) }
}
