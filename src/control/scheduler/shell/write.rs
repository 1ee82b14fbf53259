//! The writes for a pod that fits nowhere: its condition, and the deletion of the pods that it preempts.

use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::client::{Api, ApiError, Object, PatchKind};
use coracle_controller_runtime::{EventType, Events};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::pod_info::PodInfo;

/// How often a report is repeated because the pod has changed.
const REPORT_RETRIES: usize = 8;

/// A later attempt can bind the pod first, so the report holds only for a version without a node.
pub(super) async fn report_unschedulable(
    api: &Api,
    object: &Object,
    reason: &str,
    message: &str,
    nominated: Option<&str>,
) -> Result<(), ApiError> {
    // Many reports can wait at once, so none keeps its decoded pod.
    let patch_for = |pod: Pod| unschedulable_patch(pod, &object.uid, reason, message, nominated);
    let (mut next, mut retries) = (object.decode().map(patch_for)?, 0);
    while let Some(patch) = next {
        match api.patch(&PODS, &object.key, "status", PatchKind::Strategic, &patch).await {
            Err(error) if error.is_conflict() && retries < REPORT_RETRIES => retries += 1,
            result => return result.map(drop),
        }
        next = api.get(&PODS, &object.key).await.map(patch_for)?;
    }
    Ok(())
}

/// `None` if the pod has been bound or replaced, or says so already.
pub(super) fn unschedulable_patch(
    pod: Pod,
    uid: &str,
    reason: &str,
    message: &str,
    nominated: Option<&str>,
) -> Option<Value> {
    let (metadata, status) = (pod.metadata, pod.status.unwrap_or_default());
    let is_bound = pod.spec.and_then(|spec| spec.node_name).is_some_and(|node| !node.is_empty());
    if is_bound || metadata.uid.as_deref() != Some(uid) {
        return None;
    }
    let present = status.conditions.iter().flatten().find(|condition| condition.type_ == "PodScheduled").cloned();
    let same = present.as_ref().is_some_and(|condition| {
        condition.status == "False"
            && condition.reason.as_deref() == Some(reason)
            && condition.message.as_deref() == Some(message)
    });
    if same && status.nominated_node_name.as_deref() == nominated {
        return None;
    }
    let since = present.filter(|condition| condition.status == "False").and_then(|c| c.last_transition_time);
    let since = since.unwrap_or(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(Timestamp::now()));
    let mut patch = json!({
        "metadata": {"uid": uid, "resourceVersion": metadata.resource_version},
        "status": {"conditions": [{"type": "PodScheduled", "status": "False", "reason": reason,
            "message": message, "lastProbeTime": Value::Null, "lastTransitionTime": since,
            "observedGeneration": metadata.generation}]},
    });
    patch["status"]["nominatedNodeName"] = json!(nominated);
    Some(patch)
}

pub(super) async fn preempt(
    api: &Api,
    events: &Events,
    pod: &PodInfo,
    victim: &Object,
    node: Option<&str>,
) -> Result<(), ApiError> {
    if victim.deleting.is_none() {
        let message = format!("{}: preempting to accommodate a higher priority pod", pod.template.scheduler);
        let now = k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(Timestamp::now());
        let patch = json!({"metadata": {"uid": &*victim.uid}, "status": {"conditions": [
            {"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler", "message": message,
                "lastTransitionTime": now}]}});
        match api.patch(&PODS, &victim.key, "status", PatchKind::Strategic, &patch).await {
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
        api.delete(&PODS, &victim.key, &victim.uid).await?;
    }
    let message = format!("Preempted by pod {} on node {}", pod.uid, node.unwrap_or_default());
    events.record(&PODS, victim, EventType::Normal, "Preempted", message);
    Ok(())
}
