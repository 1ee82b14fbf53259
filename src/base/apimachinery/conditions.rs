//! Conditions: what is observed of an object, one entry a type (upstream's `k8s.io/apimachinery/pkg/api/meta/conditions.go`).

use k8s_openapi::api::apps::v1::{DeploymentCondition, ReplicaSetCondition};
use k8s_openapi::api::batch::v1::JobCondition;
use k8s_openapi::api::core::v1::{NodeCondition, PodCondition};
use serde_json::{Value, json};

/// A condition of some kind of object.
pub trait Condition {
    /// `type`
    fn kind(&self) -> &str;
    /// `True`, `False` or `Unknown`.
    fn status(&self) -> &str;
}

macro_rules! conditions {
    ($text:path; $($name:ty),*) => {
        $(impl Condition for $name {
            fn kind(&self) -> &str {
                $text(&self.type_)
            }

            fn status(&self) -> &str {
                $text(&self.status)
            }
        })*
    };
}

conditions!(String::as_str; JobCondition, NodeCondition, PodCondition, k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition);
conditions!(or_empty; DeploymentCondition, ReplicaSetCondition);

fn or_empty(text: &Option<String>) -> &str {
    text.as_deref().unwrap_or_default()
}

/// The condition of a type.
pub fn find<'a, C: Condition>(conditions: &'a Option<Vec<C>>, kind: &str) -> Option<&'a C> {
    conditions.iter().flatten().find(|condition| condition.kind() == kind)
}

/// Whether the condition is there and `True`.
pub fn is_true<C: Condition>(conditions: &Option<Vec<C>>, kind: &str) -> bool {
    find(conditions, kind).is_some_and(|condition| condition.status() == "True")
}

/// The condition of a type in `status.conditions` of an object in JSON.
pub fn find_json<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    let conditions = object.pointer("/status/conditions")?.as_array()?;
    conditions.iter().find(|condition| condition["type"] == kind)
}

/// Whether the condition of an object in JSON is there and `True`.
pub fn is_true_json(object: &Value, kind: &str) -> bool {
    find_json(object, kind).is_some_and(|condition| condition["status"] == "True")
}

/// Writes a condition of an object in JSON; its time stays while it says the same.
pub fn set_json(object: &mut Value, kind: &str, is_true: bool, reason: &str, message: &str) {
    let status = if is_true { "True" } else { "False" };
    let known = find_json(object, kind).filter(|known| known["status"] == status);
    let since = known.and_then(|known| known["lastTransitionTime"].as_str()).map(str::to_owned);
    let since = since.unwrap_or_else(crate::time::now);
    let new = json!({"type": kind, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": since});
    let conditions = &mut object["status"]["conditions"];
    match conditions.as_array_mut() {
        Some(all) => match all.iter_mut().find(|known| known["type"] == kind) {
            Some(known) => *known = new,
            None => all.push(new),
        },
        None => *conditions = json!([new]),
    }
}
