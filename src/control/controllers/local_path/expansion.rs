//! Expands the volumes of claims, with the status that upstream's resizer gives them (KEP-1790).

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::client::{Key, Object, PatchKind};
use coracle_apimachinery::{conditions, quantity};
use coracle_controller_runtime::{EventType, Next, ReconcileError};
use coracle_volume_types::replicated::RECORD;
use http::{Method, StatusCode};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};

use super::config::entry;
use super::volume::{is_ours, requested_size};
use super::{Provisioner, cause};

/// When an infeasible expansion is tried again, because its disk may have got room.
const INFEASIBLE_INTERVAL: Duration = Duration::from_secs(300);
/// How often the cache is checked for the new size of a replicated volume.
const GROWTH_INTERVAL: Duration = Duration::from_secs(2);
const INFEASIBLE: &str = "ControllerResizeInfeasible";
const ERROR_CONDITION: &str = "ControllerResizeError";

impl Provisioner {
    /// Grows a volume to what its claim requests. The API shows the new size only once the node allows it.
    pub(super) async fn expand(
        &self,
        object: &Object,
        claim: &PersistentVolumeClaim,
        volume: &str,
    ) -> Result<Next, ReconcileError> {
        let Some(volume_object) = self.volumes.get(&Key::new("", volume)) else { return Ok(Next::Done) };
        let volume: PersistentVolume = volume_object.decode()?;
        if object.phase() != "Bound" || !is_ours(&volume) {
            return Ok(Next::Done);
        }
        let Some(wanted) = requested_size(claim) else { return Ok(Next::Done) };
        let smaller = |capacity: Option<&BTreeMap<String, Quantity>>| {
            capacity
                .and_then(|capacity| capacity.get("storage"))
                .is_none_or(|size| quantity::value(size) < quantity::value(wanted))
        };
        let report = |kind, reason, message: String| {
            self.events.record(&PERSISTENT_VOLUME_CLAIMS, object, kind, reason, message);
        };
        if smaller(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref())) {
            // The replication controller grows the copies, and then the capacity.
            if entry(&volume.metadata.annotations, RECORD).is_some() {
                return Ok(Next::After(GROWTH_INTERVAL));
            }
            let (node, place) = self.locate(&volume)?;
            let target = place.target(&format!("bytes={}&expand=true", quantity::value(wanted)));
            if let Err(error) = self.request(Method::POST, &node, &target).await {
                let refusal = Some(StatusCode::UNPROCESSABLE_ENTITY.as_u16());
                if !matches!(&error, ReconcileError::Api(error) if error.code() == refusal) {
                    report(EventType::Warning, "VolumeResizeFailed", cause(&error));
                    return Err(error);
                }
                if let Some(patch) = infeasible(object.decode()?, wanted, &cause(&error)) {
                    self.api.patch(&PERSISTENT_VOLUME_CLAIMS, &object.key, "status", PatchKind::Merge, &patch).await?;
                    report(EventType::Warning, "VolumeResizeFailed", cause(&error));
                }
                return Ok(Next::After(INFEASIBLE_INTERVAL));
            }
            let patch = json!({"spec": {"capacity": {"storage": wanted}}});
            self.api.patch(&PERSISTENT_VOLUMES, &volume_object.key, "", PatchKind::Merge, &patch).await?;
        }
        // A leader of the previous release shows a new size, and leaves an earlier failure in place.
        let states = claim.status.as_ref().and_then(|status| status.allocated_resource_statuses.as_ref());
        let has_failed = states.is_some_and(|states| states.values().any(|state| state == INFEASIBLE));
        if has_failed || smaller(claim.status.as_ref().and_then(|status| status.capacity.as_ref())) {
            let patch = expanded(&object.decode()?, wanted);
            self.api.patch(&PERSISTENT_VOLUME_CLAIMS, &object.key, "status", PatchKind::Merge, &patch).await?;
            report(EventType::Normal, "VolumeResizeSuccessful", "Resize volume succeeded".to_owned());
        }
        Ok(Next::Done)
    }
}

/// The patch that marks a size as infeasible. It is written once for each size: the free space in the message changes with
/// every write, which would cause the next.
pub fn infeasible(mut claim: Value, size: &Quantity, message: &str) -> Option<Value> {
    let status = &claim["status"];
    if status["allocatedResourceStatuses"]["storage"] == INFEASIBLE && status["allocatedResources"]["storage"] == size.0
    {
        return None;
    }
    conditions::set_json(&mut claim, ERROR_CONDITION, true, "Infeasible", message);
    Some(json!({"status": {
        "allocatedResources": {"storage": size},
        "allocatedResourceStatuses": {"storage": INFEASIBLE},
        "conditions": claim["status"]["conditions"],
    }}))
}

/// The patch that shows the new size, and ends an earlier failure. Quotas count the allocated size, so it follows too.
fn expanded(claim: &Value, size: &Quantity) -> Value {
    let mut status = json!({"capacity": {"storage": size}});
    if claim["status"]["allocatedResources"].is_object() {
        let all = claim["status"]["conditions"].as_array().into_iter().flatten();
        status["conditions"] = all.filter(|condition| condition["type"] != ERROR_CONDITION).cloned().collect();
        status["allocatedResources"] = json!({"storage": size});
        status["allocatedResourceStatuses"] = Value::Null;
    }
    json!({"status": status})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_infeasible_size_is_recorded_once_and_a_lower_one_ends_the_failure() {
        let [huge, large, small] = ["1Pi", "1Ti", "2Gi"].map(|size| Quantity(size.to_owned()));
        let mut claim = json!({"status": {"capacity": {"storage": "1Gi"}, "conditions": [{"type": "Other"}]}});
        let patch = infeasible(claim.clone(), &huge, "9 MiB").unwrap();
        json_patch::merge(&mut claim, &patch);
        assert!(conditions::is_true_json(&claim, ERROR_CONDITION));
        assert_eq!(claim["status"]["capacity"]["storage"], "1Gi");
        assert_eq!(infeasible(claim.clone(), &huge, "8 MiB"), None);
        assert!(infeasible(claim.clone(), &large, "8 MiB").is_some());
        let patch = expanded(&claim, &small);
        json_patch::merge(&mut claim, &patch);
        let size = json!({"storage": "2Gi"});
        assert_eq!(
            claim["status"],
            json!({"capacity": size, "allocatedResources": size, "conditions": [{"type": "Other"}]})
        );
    }
}
