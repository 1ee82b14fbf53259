//! How definitions and custom resources are written: two strategies among those of the other kinds.

use super::approval;
use super::definition::versions;
use super::validation;
use crate::kinds::resources::Resource;
use crate::writing::metadata::{FINALIZER_FOREGROUND, FINALIZER_ORPHAN};
use coracle_apimachinery::conditions;
use coracle_apimachinery::field::{ErrorList, ErrorType, FieldError, quote};
use coracle_apimachinery::json::text;
use coracle_apimachinery::names::{self, FINALIZER_CLEANUP};
use coracle_schema::structural;
use coracle_storage::object::{finalizers, metadata_mut};
use coracle_strategy::Strategy;
use coracle_strategy::field::Field;
use coracle_strategy::selector::labels;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Finalizers of one object that get a warning; fewer fit into the headers of a response.
const WARNED_MAX: usize = 100;

/// CustomResourceDefinitions.
pub static DEFINITION: Strategy = Strategy {
    prepare_create: |_, new| {
        let stored = storage_version(new).map(|version| [version]);
        // With null, as upstream has it, `kubectl wait` fails if it comes before the first condition.
        new["status"] = json!({ "conditions": [], "storedVersions": stored });
    },
    prepare_update: |context, new, _| {
        approval::set_condition(new);
        let Some(version) = storage_version(new).filter(|_| context.subresource.is_empty()) else { return };
        let stored = &mut new["status"]["storedVersions"];
        match stored.as_array_mut() {
            Some(stored) if stored.contains(&version) => {}
            Some(stored) => stored.push(version),
            None => *stored = json!([version]),
        }
    },
    prepare_delete: |old| {
        let finalizers = &mut metadata_mut(old).entry("finalizers").or_insert_with(|| json!([]));
        if let Some(finalizers) = finalizers.as_array_mut().filter(|known| !known.contains(&json!(FINALIZER_CLEANUP))) {
            finalizers.push(FINALIZER_CLEANUP.into());
        }
        let message = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
        conditions::set_json(old, "Terminating", true, "InstanceDeletionPending", message);
    },
    validate_create: |_, new| validation::validate(new, None),
    validate_update: |_, new, old| validation::validate(new, Some(old)),
    warnings: |new, old, out| out.extend(schema_warnings(new.value, old)),
    generation: true,
    unconditional_update: false,
    ..Strategy::DEFAULT
};

/// Custom resources; see also [`check`].
pub static CUSTOM: Strategy = Strategy {
    warnings: |new, old, out| out.extend(finalizer_warnings(new.value, old)),
    generation: true,
    unconditional_update: false,
    ..Strategy::DEFAULT
};

fn storage_version(definition: &Value) -> Option<Value> {
    versions(definition).find(|version| version["storage"] == true).map(|version| version["name"].clone())
}

/// Those that the stored definition did not get.
fn schema_warnings(definition: &Value, old: Option<&Value>) -> Vec<String> {
    let of = |definition: &Value| {
        let mut found = BTreeSet::new();
        for version in versions(definition) {
            structural::warnings(&version["schema"]["openAPIV3Schema"], &mut found);
        }
        found
    };
    of(definition).difference(&old.map(of).unwrap_or_default()).cloned().collect()
}

fn finalizer_warnings(object: &Value, old: Option<&Value>) -> Vec<String> {
    let mut known = BTreeSet::new();
    known.extend(["kubernetes", FINALIZER_ORPHAN, FINALIZER_FOREGROUND]);
    known.extend(old.map(finalizers).unwrap_or_default());
    let plain = finalizers(object).into_iter().filter(|name| !name.contains('/') && !known.contains(name));
    let text = |name: &str| {
        let path = if name.contains('.') { " including a path (/)" } else { "" };
        format!(
            "metadata.finalizers: {}: prefer a domain-qualified finalizer name{path} to avoid accidental conflicts with other finalizer writers",
            quote(name)
        )
    };
    plain.take(WARNED_MAX).map(text).collect()
}

/// What the schema and the rules of a version say of a custom resource.
pub fn check(resource: &Resource, version: &str, subresource: &str, new: &Value, old: Option<&Value>) -> ErrorList {
    let Some(definition) = resource.definition() else { return ErrorList::new() };
    let Some(schema) = definition.structural(version) else { return ErrorList::new() };
    let mut errors = match old {
        Some(old) if subresource == "status" => structural::validate_status(schema, new, old),
        Some(old) => structural::validate_update(schema, new, old),
        None => structural::validate(schema, new, ""),
    };
    check_replicas(resource, new, &mut errors);
    for (path, object) in structural::embedded(schema, new) {
        if !errors.is_full() {
            check_embedded(&path, object, &mut errors);
        }
    }
    if old.is_none_or(|old| structural::unique_items(schema, old).is_empty()) {
        errors.extend(structural::unique_items(schema, new));
    }
    let Some(rules) = definition.rules(version) else { return errors };
    let blocks = |error: &FieldError| {
        use ErrorType::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
        matches!(error.kind, NotSupported | Required | TooLong | TooMany | TypeInvalid)
    };
    if errors.is_full() || errors.iter().any(blocks) {
        let why = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
        errors.push(FieldError::invalid("<nil>", Value::Null, why));
    } else {
        errors.extend(rules.validate(new, old));
    }
    errors
}

/// The rules for custom resources that refuse only new violations; see [`coracle_strategy::stricter`].
pub fn stricter(resource: &Resource, version: &str, subresource: &str, new: &Value, old: Option<&Value>) -> ErrorList {
    let Some(schema) = resource.definition().and_then(|definition| definition.structural(version)) else {
        return ErrorList::new();
    };
    match schema.property("status").filter(|_| subresource == "status") {
        Some(status) => structural::out_of_range(status, &new["status"], old.map(|old| &old["status"]), "status"),
        None => structural::out_of_range(schema, new, old, ""),
    }
}

/// What the scale subresource would show must be a count.
fn check_replicas(resource: &Resource, new: &Value, errors: &mut ErrorList) {
    let Some(paths) = &resource.scale else { return };
    for path in [&paths.spec, &paths.status] {
        let count = path.iter().try_fold(new, |value, step| value.get(step));
        let Some(count) = count.and_then(Value::as_i64) else { continue };
        let path = format!(".{}", path.join("."));
        if count < 0 {
            errors.push(FieldError::invalid(path, count, "should be a non-negative integer"));
        } else if count > i64::from(i32::MAX) {
            errors.push(FieldError::invalid(path, count, format!("should be less than or equal to {}", i32::MAX)));
        }
    }
}

/// `apiVersion`, `kind` and `metadata` of an object within an object.
fn check_embedded(path: &str, object: &serde_json::Map<String, Value>, errors: &mut ErrorList) {
    for key in ["apiVersion", "kind"] {
        let at = format!("{path}.{key}");
        match object.get(key) {
            None => errors.push(FieldError::required(at, "")),
            Some(Value::String(value)) if value.is_empty() => {
                errors.push(FieldError::invalid(at, "", "must not be empty"));
            }
            Some(Value::String(value)) if key == "kind" => {
                let faults = names::dns1035_label(&value.to_lowercase());
                if !faults.is_empty() {
                    let detail = format!("may have mixed case, but should otherwise match: {}", faults.join(","));
                    errors.push(FieldError::invalid(at, value.as_str(), detail));
                }
            }
            Some(Value::String(value)) if value.matches('/').count() > 1 => {
                errors.push(FieldError::invalid(
                    at,
                    value.as_str(),
                    format!("unexpected GroupVersion string: {value}"),
                ));
            }
            Some(Value::String(_)) => {}
            Some(other) => errors.push(FieldError::invalid(at, other.clone(), "must be a string")),
        }
    }
    let Some(metadata) = object.get("metadata") else { return };
    if let Some(why) = structural::metadata_type_error(metadata) {
        return errors.push(FieldError::invalid(format!("{path}.metadata"), metadata.clone(), why));
    }
    let name = text(metadata, "name");
    for fault in names::path_segment(name, false) {
        errors.push(FieldError::invalid(format!("{path}.metadata.name"), name, fault));
    }
    errors.extend(labels(&Field::new(&metadata["labels"], &format!("{path}.metadata.labels"))));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_gets_each_warning_once() {
        let set = json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "object"}});
        let properties =
            json!({"a": {"type": "integer", "format": "uint8"}, "b": {"type": "integer", "format": "int32"}, "c": set});
        let definition = json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": {"properties": properties}}}]}});
        let warnings = schema_warnings(&definition, None);
        assert_eq!((warnings.len(), warnings[0].as_str()), (2, r#"unrecognized format "uint8""#));
        assert!(schema_warnings(&definition, Some(&definition)).is_empty());
    }

    #[test]
    fn only_added_finalizers_get_a_warning() {
        let object = json!({"metadata": {"finalizers": ["finalizers.fluxcd.io", "orphan", "example.com/a"]}});
        assert_eq!(finalizer_warnings(&object, None).len(), 1);
        assert_eq!(finalizer_warnings(&object, Some(&json!({"metadata": {}}))).len(), 1);
        assert!(finalizer_warnings(&object, Some(&object)).is_empty());
    }
}
