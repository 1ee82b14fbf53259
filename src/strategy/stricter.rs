//! Rules that earlier releases did not check. They refuse a write only in a cluster with [`WiderDefault::StrictValidation`],
//! and warn in others.
//!
//! They never refuse a node, which reports what it observes and may run an earlier release. So they are no place for a
//! rule that protects the cluster.

use coracle_apimachinery::defaults::{NAMESPACE, WiderDefault};
use coracle_apimachinery::field::ErrorList;
use coracle_apimachinery::json;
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
    if context.identity.user().as_node().is_some() {
        return false;
    }
    let key = prefix("", "namespaces", "") + NAMESPACE;
    let Ok(Some(stored)) = context.backend.get(key.as_bytes()) else { return false };
    json::from_slice::<Value>(&stored.value).is_ok_and(|namespace| WiderDefault::StrictValidation.is_on_in(&namespace))
}
