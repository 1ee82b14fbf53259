//! `nodes?watch&coracle-summary=true`: the changes of Nodes as the network of every node follows them.
//!
//! An event that only renews `lastHeartbeatTime` is omitted. Every other change has an event, even if the summary does not show it,
//! because a kubelet reads its Node again only after one.

use crate::routing::call::Call;
use crate::routing::negotiate::Accepted;
use coracle_apimachinery::json::items;
use serde_json::{Value, json};

/// Whether a list or a watch wants summaries.
pub(super) fn is_requested(call: &Call<'_>, accepted: Accepted) -> bool {
    let is_nodes = call.info.group.is_empty() && call.info.resource == "nodes";
    is_nodes && accepted == Accepted::PLAIN && call.query.bool("coracle-summary")
}

/// `None` if only the heartbeat differs from `before`, which has the same `resourceVersion`.
pub(super) fn summarize(node: Value, before: Option<Value>) -> Option<Value> {
    let mut node = without_heartbeat(node);
    if before.map(without_heartbeat).as_ref() == Some(&node) {
        return None;
    }
    let ready: Value = items(&node["status"]["conditions"]).filter(|it| it["type"] == "Ready").cloned().collect();
    let is_own = |name: &&Value| name.as_str().is_some_and(|name| name.starts_with("Coracle"));
    let features: Vec<Value> = items(&node["status"]["declaredFeatures"]).filter(is_own).cloned().collect();
    node["status"] = json!({ "addresses": node["status"]["addresses"], "conditions": ready });
    if !features.is_empty() {
        node["status"]["declaredFeatures"] = features.into();
    }
    Some(node)
}

fn without_heartbeat(mut node: Value) -> Value {
    if let Some(Value::Object(metadata)) = node.get_mut("metadata") {
        metadata.remove("managedFields");
    }
    if let Some(Value::Array(conditions)) = node.pointer_mut("/status/conditions") {
        for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
            condition.remove("lastHeartbeatTime");
        }
    }
    node
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_but_a_heartbeat_has_a_summary() {
        let node = |time: &str, cpu: &str| {
            let conditions = json!([{"type": "DiskPressure"}, {"type": "Ready", "lastHeartbeatTime": time}]);
            let status = json!({"addresses": [], "capacity": {"cpu": cpu}, "conditions": conditions});
            json!({"metadata": {"name": "a", "managedFields": [{"time": time}]}, "status": status})
        };
        assert_eq!(summarize(node("later", "1"), Some(node("earlier", "1"))), None);
        let summary =
            json!({"metadata": {"name": "a"}, "status": {"addresses": [], "conditions": [{"type": "Ready"}]}});
        assert_eq!(summarize(node("later", "2"), Some(node("later", "1"))), Some(summary));
    }

    #[test]
    fn of_the_declared_features_only_coracles_own_are_kept() {
        let node = json!({"status": {"declaredFeatures": ["CoraclePodEncryption", "Upstream"]}});
        assert_eq!(summarize(node, None).unwrap()["status"]["declaredFeatures"], json!(["CoraclePodEncryption"]));
    }
}
