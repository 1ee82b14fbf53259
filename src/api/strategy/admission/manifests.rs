//! Objects of static manifests, and the names that the API leaves to them.

use super::{bindings, policies, webhooks};
use crate::warnings::Warnings;
use coracle_admission::manifests::SUFFIX;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;
use serde_json::Value;

/// Everything wrong with a webhook configuration, a policy or a binding from a file.
pub fn validate(object: &Value) -> ErrorList {
    let (kind, name) = (text_at(object, "/kind"), text_at(object, "/metadata/name"));
    let wrong = names::dns1123_subdomain(name);
    let mut errors: ErrorList = wrong.into_iter().map(|why| FieldError::invalid("metadata.name", name, why)).collect();
    let mutates = kind.starts_with("Mutating");
    if kind.ends_with("Binding") {
        errors.extend(bindings::validate(mutates, object));
    } else if kind.ends_with("Policy") {
        errors.extend(policies::validate(mutates, name, object, None));
        errors.extend(policies::patch_types(object));
    } else {
        errors.extend(webhooks::validate(mutates, object, None));
    }
    errors
}

/// Refuses a new object with a reserved name.
pub fn reserved_name(new: &Value, old: Option<&Value>) -> ErrorList {
    let why = reservation(new).filter(|_| old.is_none());
    why.map(|why| FieldError::invalid("metadata.name", text_at(new, "/metadata/name"), why)).into_iter().collect()
}

/// Warns about the update of an object with one.
pub fn warn_of_name(new: &Value, old: Option<&Value>, warnings: &mut Warnings) {
    if let Some(why) = reservation(new).filter(|_| old.is_some()) {
        warnings.extend(vec![format!("metadata.name: {why}")]);
    }
}

fn reservation(object: &Value) -> Option<String> {
    let is_reserved = text_at(object, "/metadata/name").ends_with(SUFFIX);
    let why = "are reserved for static manifest-based configurations and cannot be managed via the API";
    is_reserved.then(|| format!("names ending with {SUFFIX:?} {why}"))
}
