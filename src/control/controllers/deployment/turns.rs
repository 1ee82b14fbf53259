//! Which pods of a Deployment [take turns](coracle_apimachinery::turns) on their claim.

use coracle_apimachinery::client::Object;
use coracle_apimachinery::turns::{ALLOW_OVERLAP, MARK, WAITING, writable_claims};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use serde_json::{Value, json};

/// Whether pods of this template can write to a claim. Its access modes are left to the kubelet, since it may not exist yet.
pub fn writes_claim(template: &PodTemplateSpec) -> bool {
    template.spec.as_ref().is_some_and(|spec| writable_claims(spec).next().is_some())
}

/// The mark for those pods of a Deployment that can write to a claim. There is none if they are meant to share it.
pub fn mark(deployment: &Deployment) -> Option<&str> {
    let places = std::iter::once(&deployment.metadata).chain(&deployment.spec.template.metadata);
    let mut values = places.filter_map(|metadata| metadata.annotations.as_ref()?.get(ALLOW_OVERLAP));
    let may_overlap = deployment.spec.replicas.unwrap_or(1) > 1 || values.any(|value| value == "true");
    deployment.metadata.name.as_deref().filter(|_| !may_overlap)
}

/// The patch for a pod that was created with another number of replicas, or by an earlier release. One that has started needs no mark.
pub(super) fn correction(pod: &Object, mark: Option<&str>) -> Option<Value> {
    let is_marked = pod.mentions(&format!("\"{MARK}\":\""));
    let is_due = if mark.is_some() { !is_marked && pod.phase() == "Pending" } else { is_marked };
    is_due.then(|| json!({"metadata": {"uid": &*pod.uid, "annotations": {MARK: mark}}}))
}

/// Whether a pod's kubelet reports that it lacks only its turn.
pub(super) fn is_waiting(pod: &Object) -> bool {
    if pod.phase() != "Pending" || pod.node.is_none() || pod.deleting.is_some() || !pod.mentions(WAITING) {
        return false;
    }
    let statuses = pod.decode::<Pod>().ok().and_then(|pod| pod.status?.container_statuses).unwrap_or_default();
    statuses.into_iter().filter_map(|status| status.state?.waiting?.reason).any(|reason| reason == WAITING)
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::object::parse;
    use coracle_apimachinery::client::resource::PODS;

    use super::*;

    #[test]
    fn only_a_single_replica_without_the_annotation_takes_turns() {
        let is_marked = |replicas: i32, own: &str, of_template: &str| {
            let template = json!({"metadata": {"annotations": {ALLOW_OVERLAP: of_template}}});
            let deployment = json!({"metadata": {"name": "db", "annotations": {ALLOW_OVERLAP: own}},
                "spec": {"replicas": replicas, "selector": {}, "template": template}});
            mark(&serde_json::from_value(deployment).unwrap()) == Some("db")
        };
        assert!(is_marked(1, "false", "yes"));
        assert!(!is_marked(2, "false", "false"));
        assert!(!is_marked(1, "true", "false"));
        assert!(!is_marked(1, "false", "true"));
    }

    #[test]
    fn marks_follow_the_deployment_and_a_running_pod_gets_none() {
        let corrected = |phase: &str, annotations: Value, mark| {
            let pod =
                json!({"metadata": {"name": "p", "uid": "u", "annotations": annotations}, "status": {"phase": phase}});
            let patch = correction(&parse(&PODS, pod.to_string().as_bytes(), false).unwrap(), mark)?;
            Some(patch["metadata"]["annotations"].clone())
        };
        assert_eq!(corrected("Pending", json!({}), Some("db")), Some(json!({MARK: "db"})));
        assert_eq!(corrected("Pending", json!({MARK: "db"}), None), Some(json!({MARK: null})));
        assert_eq!(corrected("Pending", json!({MARK: "db"}), Some("db")), None);
        assert_eq!(corrected("Running", json!({}), Some("db")), None);
    }
}
