//! The top workload of a pod, as far as the pod itself shows it. A node may not read ReplicaSets or Jobs.

use k8s_openapi::api::core::v1::Pod;

use super::containers;

/// How far the scheduled time in a Job's name may be from the creation of its pod, in minutes.
const SCHEDULE_DISTANCE_MAX: u64 = 366 * 24 * 60;

/// The kind and the name. A pod without a controller is its own workload.
#[must_use]
pub fn of(pod: &Pod) -> (&str, &str) {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let Some(owner) = owners.find(|owner| owner.controller == Some(true) && owner.kind != "Node") else {
        return ("Pod", containers::name(pod));
    };
    match (owner.kind.as_str(), owner.name.rsplit_once('-')) {
        ("ReplicaSet", Some((name, suffix))) if is_template_hash(pod, suffix) => ("Deployment", name),
        ("Job", Some((name, suffix))) if is_scheduled_time(pod, suffix) => ("CronJob", name),
        (kind, _) => (kind, &owner.name),
    }
}

fn is_template_hash(pod: &Pod, suffix: &str) -> bool {
    pod.metadata.labels.as_ref().and_then(|labels| labels.get("pod-template-hash")).is_some_and(|hash| hash == suffix)
}

/// A CronJob appends the minutes since 1970. A date such as 20270104 is many years before that.
fn is_scheduled_time(pod: &Pod, suffix: &str) -> bool {
    let (Ok(scheduled), Some(created)) = (suffix.parse(), &pod.metadata.creation_timestamp) else { return false };
    (created.0.as_second() / 60).abs_diff(scheduled) <= SCHEDULE_DISTANCE_MAX
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn generated_names_lead_to_the_top_workload() {
        for (kind, name, expected) in [
            ("ReplicaSet", "my-web-5d4f", ("Deployment", "my-web")),
            ("ReplicaSet", "my-web", ("ReplicaSet", "my-web")),
            ("Job", "backup-29983680", ("CronJob", "backup")),
            ("Job", "backup-20270104", ("Job", "backup-20270104")),
            ("StatefulSet", "db-5d4f", ("StatefulSet", "db-5d4f")),
            ("Node", "s1", ("Pod", "own")),
        ] {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "1", "controller": true});
            let metadata = json!({"name": "own", "creationTimestamp": "2027-01-04T00:00:01Z",
                "labels": {"pod-template-hash": "5d4f"}, "ownerReferences": [owner]});
            assert_eq!(of(&serde_json::from_value(json!({"metadata": metadata})).unwrap()), expected);
        }
    }
}
