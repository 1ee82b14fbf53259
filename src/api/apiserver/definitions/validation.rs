//! Whether a CustomResourceDefinition can be used, with the texts of `apis/apiextensions/validation`.
//!
//! What all versions have in common is checked once and reported at `spec`, as upstream's internal form has it.

use super::approval;
use super::definition::versions;
use super::rules::Rules;
use crate::kinds::resources::builtin;
use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::names::{dns1035_label, dns1123_subdomain};
use coracle_schema::structural::{self, Structural, field_path};
use coracle_strategy::admission::webhooks;
use coracle_strategy::field::Field;
use serde_json::Value;
use std::collections::{BTreeSet, HashSet};

const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] = ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
const VERSIONS_SHOWN: usize = 64;
const SELECTABLE_MAX: usize = 8;

/// All that is wrong with a definition in Go form; metadata is checked by the engine.
pub fn validate(new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let spec = &new["spec"];
    let (names, group) = (&spec["names"], text(spec, "group"));
    let (name, plural) = (text(&new["metadata"], "name"), text(names, "plural"));
    if name != format!("{plural}.{group}") && !name.is_empty() {
        errors.push(FieldError::invalid("metadata.name", name, r#"must be spec.names.plural+"."+spec.group"#));
    }
    check_group(group, &mut errors);
    if builtin(group, plural).is_some() {
        let detail = format!("{plural}.{group} is a resource of Kubernetes itself");
        errors.push(FieldError::forbidden("spec.names.plural", detail));
    }
    match text(spec, "scope") {
        "" => errors.push(FieldError::required("spec.scope", "")),
        "Cluster" | "Namespaced" => {}
        other => errors.push(FieldError::not_supported("spec.scope", other, &["Cluster", "Namespaced"])),
    }
    check_versions(new, old, &mut errors);
    for key in ["plural", "singular", "kind", "listKind"] {
        if text(names, key).is_empty() {
            errors.push(FieldError::required(format!("spec.names.{key}"), ""));
        }
    }
    check_names(names, "spec.names", &mut errors);
    check_conversion(&spec["conversion"], &mut errors);
    if let Some(old) = old {
        check_fixed(spec, &old["spec"], is_true_json(old, "Established"), &mut errors);
    }
    check_names(&new["status"]["acceptedNames"], "status.acceptedNames", &mut errors);
    check_stored_versions(new, &mut errors);
    errors.extend(approval::check(new, old));
    if spec["preserveUnknownFields"] == true && old.is_none_or(|old| old["spec"]["preserveUnknownFields"] != true) {
        let detail =
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.push(FieldError::invalid("spec.preserveUnknownFields", true, detail));
    }
    errors
}

fn check_group(group: &str, errors: &mut ErrorList) {
    let faults = dns1123_subdomain(group);
    if group.is_empty() {
        errors.push(FieldError::required("spec.group", ""));
    } else if !faults.is_empty() {
        errors.push(FieldError::invalid("spec.group", group, faults.join(",")));
    } else if !group.contains('.') {
        errors.push(FieldError::invalid("spec.group", group, "should be a domain with at least one dot"));
    }
}

/// The value of a field when all versions have the same; null otherwise.
fn common<'v>(definition: &'v Value, field: &str) -> &'v Value {
    let mut all = versions(definition).map(|version| &version[field]);
    let first = all.next().unwrap_or(&Value::Null);
    if all.all(|other| other == first) { first } else { &Value::Null }
}

fn check_versions(new: &Value, old: Option<&Value>, errors: &mut ErrorList) {
    const SPEC: &str = "spec.versions";
    let mut seen = HashSet::new();
    let mut unique = true;
    for (index, version) in versions(new).enumerate() {
        let (path, name) = (format!("{SPEC}[{index}]"), text(version, "name"));
        unique &= seen.insert(name);
        let faults = dns1035_label(name);
        if !faults.is_empty() {
            errors.push(FieldError::invalid(format!("{path}.name"), name, faults.join(",")));
        }
        if version["schema"]["openAPIV3Schema"].is_null() {
            errors.push(FieldError::required(format!("{path}.schema.openAPIV3Schema"), ""));
        }
        check_deprecation(version, &path, errors);
    }
    let shared = |field: &str| !common(new, field).is_null();
    for (index, version) in versions(new).enumerate() {
        let path = |field: &str, shared_name: &str| match (shared(field), index) {
            (true, 0) => Some(format!("spec.{shared_name}")),
            (true, _) => None,
            (false, _) => Some(format!("{SPEC}[{index}].{field}")),
        };
        if let Some(path) = path("schema", "validation") {
            let has_status = match shared("schema") {
                true => versions(new).any(|version| version["subresources"]["status"].is_object()),
                false => version["subresources"]["status"].is_object(),
            };
            check_schema(version, old, has_status, &format!("{path}.openAPIV3Schema"), errors);
        }
        if let Some(path) = path("subresources", "subresources") {
            check_scale(&version["subresources"]["scale"], &format!("{path}.scale"), errors);
        }
        if let Some(path) = path("additionalPrinterColumns", "additionalPrinterColumns") {
            for (index, column) in items(&version["additionalPrinterColumns"]).enumerate() {
                check_column(column, &format!("{path}[{index}]"), errors);
            }
        }
        if let Some(path) = path("selectableFields", "selectableFields") {
            check_selectable(version, &path, errors);
        }
    }
    if !unique {
        errors.push(shown(SPEC, new, "must contain unique version names"));
    }
    if versions(new).filter(|version| version["storage"] == true).count() != 1 {
        errors.push(shown(SPEC, new, "must have exactly one version marked as storage version"));
    }
}

/// An error about all versions, without their schemas, which would be megabytes of it.
fn shown(path: &str, definition: &Value, detail: &str) -> FieldError {
    const LEFT_OUT: &str =
        r#""Schema":null,"Subresources":null,"AdditionalPrinterColumns":null,"SelectableFields":null"#;
    let one = |version: &Value| {
        let (name, warning) = (&version["name"], &version["deprecationWarning"]);
        let [served, storage, deprecated] = ["served", "storage", "deprecated"].map(|flag| version[flag] == true);
        let flags = format!(r#""Served":{served},"Storage":{storage},"Deprecated":{deprecated}"#);
        format!(r#"{{"Name":{name},{flags},"DeprecationWarning":{warning},{LEFT_OUT}}}"#)
    };
    let all: Vec<String> = versions(definition).take(VERSIONS_SHOWN).map(one).collect();
    let mut error = FieldError::invalid(path, Value::Null, detail);
    if !all.is_empty() {
        error.value = Some(format!("[{}]", all.join(",")));
    }
    error
}

fn check_deprecation(version: &Value, path: &str, errors: &mut ErrorList) {
    let Some(warning) = version["deprecationWarning"].as_str() else { return };
    let control = warning.char_indices().find(|(_, c)| c.is_control()).map(|(at, _)| at);
    let faults = [
        (version["deprecated"] != true).then(|| "can only be set for deprecated versions".to_owned()),
        (warning.len() > 256).then(|| "must be <= 256 characters long".to_owned()),
        warning.is_empty().then(|| "must not be an empty string".to_owned()),
        control.map(|at| {
            format!("must only contain printable UTF-8 characters; non-printable character found at index {at}")
        }),
    ];
    for fault in faults.into_iter().flatten() {
        errors.push(FieldError::invalid(format!("{path}.deprecationWarning"), warning, fault));
    }
}

fn check_schema(version: &Value, old: Option<&Value>, has_status: bool, path: &str, errors: &mut ErrorList) {
    let schema = &version["schema"]["openAPIV3Schema"];
    if !schema.is_object() {
        return;
    }
    let before = old.into_iter().flat_map(versions).find(|known| known["name"] == version["name"]);
    let is_known = before.is_some_and(|before| before["schema"] == version["schema"]);
    // What was accepted once is not read again: an update of the status would cost as much as the schema.
    if is_known {
        return;
    }
    let found = structural::check(schema, path, has_status);
    if found.is_empty() {
        errors.extend(Rules::check(&Structural::read(schema), path));
    }
    errors.extend(found);
}

fn check_path(value: &str, path: String, errors: &mut ErrorList) -> bool {
    if !value.starts_with('.') {
        errors.push(FieldError::invalid(path, value, "must be a simple json path starting with ."));
        return false;
    }
    true
}

fn check_scale(scale: &Value, path: &str, errors: &mut ErrorList) {
    if !scale.is_object() {
        return;
    }
    for (field, under, detail) in [
        ("specReplicasPath", &[".spec."][..], "should be a json path under .spec"),
        ("statusReplicasPath", &[".status."][..], "should be a json path under .status"),
        ("labelSelectorPath", &[".spec.", ".status."][..], "should be a json path under either .spec or .status"),
    ] {
        let (value, path) = (text(scale, field), format!("{path}.{field}"));
        if value.is_empty() {
            if field != "labelSelectorPath" {
                errors.push(FieldError::required(path, ""));
            }
        } else if check_path(value, path.clone(), errors) && !under.iter().any(|start| value.starts_with(start)) {
            errors.push(FieldError::invalid(path, value, detail));
        }
    }
}

fn check_column(column: &Value, path: &str, errors: &mut ErrorList) {
    if text(column, "name").is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), ""));
    }
    let (kind, format, json_path) = (text(column, "type"), text(column, "format"), text(column, "jsonPath"));
    let wanted = format!("must be one of {}", COLUMN_TYPES.join(","));
    if kind.is_empty() {
        errors.push(FieldError::required(format!("{path}.type"), wanted));
    } else if !COLUMN_TYPES.contains(&kind) {
        errors.push(FieldError::invalid(format!("{path}.type"), kind, wanted));
    }
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
        let wanted = format!("must be one of {}", COLUMN_FORMATS.join(","));
        errors.push(FieldError::invalid(format!("{path}.format"), format, wanted));
    }
    if json_path.is_empty() {
        errors.push(FieldError::required(format!("{path}.JSONPath"), ""));
    } else {
        check_path(json_path, format!("{path}.JSONPath"), errors);
    }
}

fn check_selectable(version: &Value, path: &str, errors: &mut ErrorList) {
    let schema = &version["schema"]["openAPIV3Schema"];
    let mut unique = BTreeSet::new();
    for (index, field) in items(&version["selectableFields"]).enumerate() {
        let (path, json_path) = (format!("{path}[{index}].jsonPath"), text(field, "jsonPath"));
        if json_path.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }
        let (steps, found) = match field_path(schema, json_path, false) {
            Ok(found) => found,
            Err(error) => {
                errors.push(FieldError::invalid(path, json_path, format!("is an invalid path: {error}")));
                continue;
            }
        };
        if steps.first().is_some_and(|first| first == "metadata") {
            errors.push(FieldError::invalid(&path, json_path, "must not point to fields in metadata"));
        }
        if !matches!(text(found, "type"), "string" | "boolean" | "integer") {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            errors.push(FieldError::invalid(&path, json_path, detail));
        }
        if !unique.insert(steps) {
            errors.push(FieldError::duplicate(path, json_path));
        }
    }
    if unique.len() > SELECTABLE_MAX {
        errors.push(FieldError::too_many(path, unique.len(), SELECTABLE_MAX));
    }
}

fn check_names(names: &Value, path: &str, errors: &mut ErrorList) {
    let mut check = |field: String, value: &str, mixed: bool| {
        let faults = dns1035_label(&if mixed { value.to_lowercase() } else { value.to_owned() });
        let is_set = !value.is_empty() || field.ends_with(']');
        if is_set && !faults.is_empty() {
            let mixed = if mixed { "may have mixed case, but should otherwise match: " } else { "" };
            errors.push(FieldError::invalid(field, value, format!("{mixed}{}", faults.join(","))));
        }
    };
    for (field, mixed) in [("plural", false), ("singular", false), ("kind", true), ("listKind", true)] {
        check(format!("{path}.{field}"), text(names, field), mixed);
    }
    for field in ["shortNames", "categories"] {
        for (index, value) in items(&names[field]).enumerate() {
            check(format!("{path}.{field}[{index}]"), value.as_str().unwrap_or_default(), false);
        }
    }
    let (kind, list_kind) = (text(names, "kind"), text(names, "listKind"));
    if !kind.is_empty() && kind == list_kind {
        errors.push(FieldError::invalid(
            format!("{path}.listKind"),
            list_kind,
            "kind and listKind may not be the same",
        ));
    }
}

fn check_conversion(conversion: &Value, errors: &mut ErrorList) {
    const CONFIG: &str = "spec.conversion.webhookClientConfig";
    const VERSIONS: &str = "spec.conversion.conversionReviewVersions";
    let config = Field::new(&conversion["webhook"]["clientConfig"], CONFIG);
    let versions = Field::new(&conversion["webhook"]["conversionReviewVersions"], VERSIONS);
    let strategy = Field::new(&conversion["strategy"], "spec.conversion.strategy");
    strategy.check_required_one_of(errors, &["None", "Webhook"]);
    if strategy.text() != "Webhook" {
        let why = "should not be set when strategy is not set to Webhook";
        errors.extend(config.is_set().then(|| config.forbidden(why)));
        return errors.extend((!versions.is_empty()).then(|| versions.forbidden(why)));
    }
    if config.is_set() {
        webhooks::client_config(config.value, CONFIG, errors);
    } else {
        errors.push(config.required("required when strategy is set to Webhook"));
    }
    if versions.is_empty() {
        errors.push(versions.required(""));
    } else {
        webhooks::review_versions(versions.value, VERSIONS, errors);
    }
}

/// What never changes, and what does not change once objects may exist.
fn check_fixed(new: &Value, old: &Value, is_established: bool, errors: &mut ErrorList) {
    for (path, after, before, always) in [
        ("spec.scope", &new["scope"], &old["scope"], false),
        ("spec.names.kind", &new["names"]["kind"], &old["names"]["kind"], false),
        ("spec.group", &new["group"], &old["group"], true),
        ("spec.names.plural", &new["names"]["plural"], &old["names"]["plural"], true),
    ] {
        if after != before && (always || is_established) {
            errors.push(FieldError::invalid(path, after.clone(), "field is immutable"));
        }
    }
}

fn check_stored_versions(definition: &Value, errors: &mut ErrorList) {
    const PATH: &str = "status.storedVersions";
    let stored = &definition["status"]["storedVersions"];
    if items(stored).next().is_none() {
        return errors.push(FieldError::invalid(PATH, stored.clone(), "must have at least one stored version"));
    }
    for version in versions(definition).filter(|version| version["storage"] == true) {
        let name = text(version, "name");
        if !items(stored).any(|stored| stored == name) {
            errors.push(FieldError::invalid(PATH, stored.clone(), format!("must have the storage version {name}")));
        }
    }
    for (index, stored) in items(stored).enumerate() {
        if !versions(definition).any(|version| version["name"] == *stored) {
            let name = stored.as_str().unwrap_or_default();
            let detail = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            );
            errors.push(FieldError::invalid(format!("{PATH}[{index}]"), name, detail));
        }
    }
}
