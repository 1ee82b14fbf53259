//! Rules that a stored object may violate, because it is older than they are. They refuse only the violations that a write adds.

use coracle_apimachinery::field::ErrorList;
use serde_json::Value;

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
