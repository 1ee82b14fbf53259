//! StorageVersionMigrations.

use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;

use super::field::Field;
use super::{Strategy, conditions, fixed};

/// StorageVersionMigrations: the spec never changes, and neither does an outcome.
pub static MIGRATION: Strategy = Strategy {
    validate_create: |_, new| spec(new),
    validate_update: |context, new, old| match context.subresource {
        "" => ErrorList::from([spec(new), fixed::changes(context, new, old)]),
        _ => status(new, old),
    },
    status_keeps_metadata: true,
    unconditional_update: false,
    ..Strategy::DEFAULT
};

fn spec(migration: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let target = Field::new(&migration["spec"]["resource"], "spec.resource");
    let (resource, group) = (target.get("resource"), target.get("group"));
    errors.extend(resource.is_empty().then(|| resource.required("resource is required to be set")));
    for (field, faults) in
        [(resource, names::dns1035_label(resource.text())), (group, names::dns1123_subdomain(group.text()))]
    {
        errors.extend((!field.is_empty() && !faults.is_empty()).then(|| field.invalid(faults.join(","))));
    }
    errors
}

fn status(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let status = Field::new(&new["status"], "status");
    let (version, list) = (status.get("resourceVersion"), status.get("conditions"));
    let checkpoint = version.text();
    if checkpoint.starts_with('0') || !checkpoint.bytes().all(|byte| byte.is_ascii_digit()) {
        errors.push(version.invalid(format!("resource version is not well formed: {checkpoint}")));
    }
    errors.extend(conditions::validate(&list));
    if old["status"]["resourceVersion"].as_str().is_some_and(|before| !before.is_empty() && before != checkpoint) {
        errors.push(FieldError::invalid(version.to_string(), checkpoint, "field is immutable"));
    }
    if is_true_json(new, "Succeeded") && is_true_json(new, "Failed") {
        errors.push(list.invalid("Both success and failed conditions cannot be true at the same time"));
    }
    for (kind, name) in [("Succeeded", "Success"), ("Failed", "Failed")] {
        if is_true_json(old, kind) && !is_true_json(new, kind) {
            errors.push(list.invalid(format!("{name} condition cannot be set to false once it is true")));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn fields(errors: ErrorList) -> Vec<String> {
        errors.into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn a_migration_names_a_resource() {
        let check = |resource: Value| fields(spec(&json!({"spec": {"resource": resource}})));
        assert!(check(json!({"group": "", "resource": "secrets"})).is_empty());
        assert_eq!(check(json!({"group": "A"})), ["spec.resource.resource", "spec.resource.group"]);
    }

    #[test]
    fn checkpoint_and_outcome_are_final() {
        let condition =
            json!({"type": "Failed", "status": "True", "reason": "R", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let failed = json!({"status": {"resourceVersion": "7", "conditions": [condition]}});
        assert!(status(&failed, &json!({})).is_empty() && status(&failed, &failed).is_empty());
        assert_eq!(fields(status(&json!({}), &failed)), ["status.resourceVersion", "status.conditions"]);
        assert_eq!(
            fields(status(&json!({"status": {"resourceVersion": "07"}}), &json!({}))),
            ["status.resourceVersion"]
        );
    }
}
