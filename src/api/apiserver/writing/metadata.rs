//! `metadata`: what every object has, filled in and checked on each write with upstream's texts.

use crate::kinds::resources::Resource;
use coracle_apimachinery::field::{ErrorList, FieldError};
pub use coracle_apimachinery::time::now;
use coracle_apimachinery::{json, names};
use coracle_storage::object::finalizers;
use coracle_strategy::NameRule;
use coracle_strategy::config::standard_finalizer;
use coracle_strategy::field::Field;
use coracle_strategy::selector::{annotations, labels};
use serde_json::Value;
use std::collections::HashSet;

const IMMUTABLE: &str = "field is immutable";

/// Keeps an object until its dependents have been orphaned.
pub const FINALIZER_ORPHAN: &str = "orphan";
/// Keeps an object until its dependents are gone.
pub const FINALIZER_FOREGROUND: &str = "foregroundDeletion";

/// What is wrong with a name under the rule of a kind.
pub fn check_name(rule: NameRule, name: &str, prefix: bool) -> Vec<String> {
    // A prefix may end in what only the end of a name may not be.
    let masked;
    let name = if prefix && rule != NameRule::PathSegment {
        masked = match name.strip_suffix('-') {
            Some(rest) => format!("{rest}a"),
            None => name.to_owned(),
        };
        masked.as_str()
    } else {
        name
    };
    match rule {
        NameRule::Subdomain => names::dns1123_subdomain(name),
        NameRule::Label => names::dns1123_label(name),
        NameRule::Service => coracle_strategy::service::name_faults(name),
        NameRule::PathSegment => names::path_segment(name, prefix),
        NameRule::Address => coracle_strategy::address::address_faults(name),
    }
}

/// Everything wrong with the metadata of an object.
pub fn validate(resource: &Resource, object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let rule = resource.strategy.names;
    let fields = &object["metadata"];
    let [name, generate, namespace] = ["name", "generateName", "namespace"].map(|key| json::text(fields, key));
    if !generate.is_empty() {
        let wrong = check_name(rule, generate, true);
        errors.extend(wrong.into_iter().map(|w| FieldError::invalid("metadata.generateName", generate, w)));
    }
    if name.is_empty() {
        errors.push(FieldError::required("metadata.name", "name or generateName is required"));
    } else {
        let wrong = check_name(rule, name, false);
        errors.extend(wrong.into_iter().map(|w| FieldError::invalid("metadata.name", name, w)));
    }
    if resource.is_namespaced() {
        if namespace.is_empty() {
            errors.push(FieldError::required("metadata.namespace", ""));
        } else {
            let wrong = names::dns1123_label(namespace);
            errors.extend(wrong.into_iter().map(|w| FieldError::invalid("metadata.namespace", namespace, w)));
        }
    } else if !namespace.is_empty() {
        errors.push(FieldError::forbidden("metadata.namespace", "not allowed on this type"));
    }

    if let Some(generation) = fields["generation"].as_i64().filter(|g| *g < 0) {
        let why = "must be greater than or equal to 0";
        errors.push(FieldError::invalid("metadata.generation", generation, why));
    }
    let metadata = Field::new(fields, "metadata");
    errors.extend(labels(&metadata.get("labels")));
    errors.extend(annotations(&metadata.get("annotations")));
    validate_owners(fields, &mut errors);
    let finalizers = finalizers(object);
    validate_finalizers(&finalizers, &mut errors);
    for (index, finalizer) in finalizers.into_iter().enumerate().filter(|_| !resource.any_finalizer) {
        for why in standard_finalizer(finalizer) {
            errors.push(FieldError::invalid(format!("metadata.finalizers[{index}]"), finalizer, why));
        }
    }
    errors
}

fn validate_owners(metadata: &Value, errors: &mut ErrorList) {
    const PATH: &str = "metadata.ownerReferences";
    let Some(owners) = metadata.get("ownerReferences") else { return };
    let mut controller: Option<String> = None;
    for (index, owner) in owners.as_array().into_iter().flatten().enumerate() {
        if errors.is_full() {
            return;
        }
        let text = |key: &str| owner.get(key).and_then(Value::as_str).unwrap_or_default();
        let api_version = text("apiVersion");
        let version = api_version.rsplit('/').next().unwrap_or_default();
        if !api_version.is_empty() && (version.is_empty() || api_version.matches('/').count() > 1) {
            let why = "must be <group>/<version> or <version>";
            errors.push(FieldError::invalid(format!("{PATH}[{index}].apiVersion"), api_version, why));
        }
        for key in ["apiVersion", "kind", "name", "uid"] {
            if text(key).is_empty() {
                errors.push(FieldError::required(format!("{PATH}[{index}].{key}"), "must not be empty"));
            }
        }
        if (api_version, text("kind")) == ("v1", "Event") {
            let why = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(FieldError::invalid(format!("{PATH}[{index}]"), owner.clone(), why));
        }
        if owner.get("controller").and_then(Value::as_bool) == Some(true) {
            let this = format!("{}/{}", text("kind"), text("name"));
            if let Some(first) = &controller {
                let why = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {this}"
                );
                errors.push(Field::new(owners, PATH).invalid(why));
            } else {
                controller = Some(this);
            }
        }
    }
}

fn validate_finalizers(all: &[&str], errors: &mut ErrorList) {
    const PATH: &str = "metadata.finalizers";
    for finalizer in all {
        let wrong = names::qualified_name(finalizer);
        errors.extend(wrong.into_iter().map(|w| FieldError::invalid(PATH, *finalizer, w)));
    }
    if all.contains(&FINALIZER_ORPHAN) && all.contains(&FINALIZER_FOREGROUND) {
        let why = "finalizer orphan and foregroundDeletion cannot be both set";
        errors.push(FieldError::invalid(PATH, all.to_vec(), why));
    }
}

/// Everything wrong with how the metadata changed; both objects carry a resource version.
pub fn validate_update(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let [new_fields, old_fields] = [new, old].map(|object| &object["metadata"]);
    if old_fields.get("deletionTimestamp").is_some() {
        let before: HashSet<&str> = finalizers(old).into_iter().collect();
        let mut extra: Vec<&str> = finalizers(new).into_iter().filter(|f| !before.contains(f)).collect();
        extra.sort_unstable();
        if !extra.is_empty() {
            let list: Vec<String> = extra.iter().map(|e| coracle_apimachinery::field::quote(e)).collect();
            let why = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                list.join(", ")
            );
            errors.push(FieldError::forbidden("metadata.finalizers", why));
        }
    }
    let generation = |fields: &Value| fields["generation"].as_i64().unwrap_or(0);
    if generation(new_fields) < generation(old_fields) {
        errors.push(FieldError::invalid("metadata.generation", generation(new_fields), "must not be decremented"));
    }
    for key in ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        let (after, before) = (&new_fields[key], &old_fields[key]);
        if after != before {
            errors.push(FieldError::invalid(format!("metadata.{key}"), after.clone(), IMMUTABLE));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::resources::RESOURCES;
    use serde_json::json;

    #[test]
    fn metadata_is_checked() {
        let configmaps = &RESOURCES[2];
        let texts =
            |object: Value| -> Vec<String> { validate(configmaps, &object).iter().map(ToString::to_string).collect() };
        assert!(texts(json!({ "metadata": { "name": "a", "namespace": "b", "generateName": "x-" } })).is_empty());
        let wrong = texts(json!({ "metadata": { "namespace": "b", "labels": { "a": "-" },
            "finalizers": ["orphan", "foregroundDeletion"],
            "ownerReferences": [{ "apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "" }] } }));
        assert_eq!(wrong[0], "metadata.name: Required value: name or generateName is required");
        assert!(wrong[1].starts_with(r#"metadata.labels: Invalid value: "-": a valid label must"#));
        assert_eq!(wrong[2], "metadata.ownerReferences[0].uid: Required value: must not be empty");
        assert!(wrong[3].contains("cannot be both set"));
    }

    #[test]
    fn what_may_not_change() {
        let old = json!({ "metadata": { "name": "a", "uid": "u", "deletionTimestamp": "t", "finalizers": [] } });
        let mut new = old.clone();
        new["metadata"]["uid"] = json!("v");
        new["metadata"]["finalizers"] = json!(["x.y/z"]);
        let texts: Vec<String> = validate_update(&new, &old).iter().map(ToString::to_string).collect();
        assert_eq!(
            texts,
            [
                "metadata.finalizers: Forbidden: no new finalizers can be added if the object is being deleted, found new finalizers []string{\"x.y/z\"}",
                "metadata.uid: Invalid value: \"v\": field is immutable",
            ]
        );
    }
}
