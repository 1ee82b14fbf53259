//! Rules that earlier releases did not check. They refuse a write only in a cluster with [`WiderDefault::StrictValidation`],
//! and warn in others.
//!
//! They never refuse an agent of an earlier release, whose pods' statuses would freeze. A node reports its version itself, so
//! they are no place for a rule that protects the cluster.

use coracle_apimachinery::defaults::{NAMESPACE, WiderDefault};
use coracle_apimachinery::field::ErrorList;
use coracle_apimachinery::{json, node_features};
use coracle_storage::objects::prefix;
use serde_json::Value;

use crate::Context;

/// Everything that such rules find in a write; `old` is none for a create.
pub type Rules = fn(subresource: &str, new: &Value, old: Option<&Value>) -> ErrorList;

/// The errors that a write introduces. Those of the stored object are omitted, so that it can still be updated.
pub fn errors(rules: Rules, subresource: &str, new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = rules(subresource, new, old);
    if let Some(old) = old.filter(|_| !errors.is_empty()) {
        let stored = rules(subresource, old, Some(old));
        errors.retain(|error| !stored.contains(error));
    }
    errors
}

/// Whether [`errors`] refuse this write. Reads the store, so call it only when there are some.
pub fn is_enforced(context: &Context<'_>) -> bool {
    let is_outdated = |name: &str| {
        let node = stored(context, "nodes", name);
        node["status"]["nodeInfo"]["kubeletVersion"].as_str().is_some_and(node_features::is_outdated_agent)
    };
    has_default(context, WiderDefault::StrictValidation) && !context.identity.user().as_node().is_some_and(is_outdated)
}

/// Whether the cluster has a default. Reads the store.
pub fn has_default(context: &Context<'_>, default: WiderDefault) -> bool {
    default.is_on_in(&stored(context, "namespaces", NAMESPACE))
}

/// A cluster-scoped object of the core group; null if it cannot be read.
fn stored(context: &Context<'_>, resource: &str, name: &str) -> Value {
    let key = prefix("", resource, "") + name;
    let Ok(Some(stored)) = context.backend.get(key.as_bytes()) else { return Value::Null };
    json::from_slice(&stored.value).unwrap_or_default()
}
