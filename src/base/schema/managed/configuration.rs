//! Configurations of MutatingAdmissionPolicies: merged like applied ones, but nobody comes to own their fields.

use super::super::node::{Kind, Schema, TypeId};
use super::super::{default, typed};
use super::{check, walk};
use serde_json::Value;

/// Merges a configuration into an object of the same type; gives the object in Go form.
///
/// # Errors
/// The configuration does not fit the type, or has a list or map that is replaced as a whole: who wrote it may know only a part of what
/// is there. Upstream's texts.
pub fn merge_configuration(
    schema: &Schema,
    id: TypeId,
    object: &Value,
    configuration: &Value,
) -> Result<Value, String> {
    check::validate(schema, id, configuration)
        .map_err(|faults| format!("failed to convert patch object to typed object: {}", faults.join("; ")))?;
    let mut atomics = Vec::new();
    find_atomics(schema, id, configuration, "", &mut atomics);
    if !atomics.is_empty() {
        let atomics = atomics.join(", ");
        return Err(format!("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {atomics}"));
    }
    let merged = walk::merge(schema, id, Some(object), Some(configuration));
    let merged = merged.map_err(|fault| format!("failed to merge patch: {fault}"))?;
    let mut merged = typed::normalize(schema, id, merged.unwrap_or_else(|| object.clone()))
        .map_err(|fault| format!("failed to convert typed object to object: {fault}"))?;
    default::apply(schema, id, &mut merged);
    Ok(merged)
}

/// Paths of values that have one owner as a whole.
fn find_atomics(schema: &Schema, id: TypeId, value: &Value, path: &str, found: &mut Vec<String>) {
    let is_container = matches!(schema.kind(id), Kind::Struct | Kind::Map | Kind::List);
    if is_container && (value.is_object() || value.is_array()) && walk::is_atomic(schema, id, value) {
        found.push(path.to_owned());
    }
    match value {
        Value::Object(fields) if is_container => {
            for (key, value) in fields {
                if let Some(child) = walk::child(schema, id, key) {
                    find_atomics(schema, child, value, &format!("{path}.{key}"), found);
                }
            }
        }
        Value::Array(items) => {
            let Some(item) = schema.item(id) else { return };
            for (index, value) in items.iter().enumerate() {
                find_atomics(schema, item, value, &format!("{path}[{index}]"), found);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builtin;
    use serde_json::json;

    #[test]
    fn a_configuration_adds_to_what_is_there() {
        let id = builtin().by_gvk("apps", "v1", "Deployment").unwrap();
        let container = |name: &str| json!({ "name": name, "image": "a" });
        let object = json!({ "metadata": { "name": "d", "labels": { "a": "1" } },
            "spec": { "template": { "spec": { "containers": [container("x")] } } } });
        let merge = |configuration: Value| merge_configuration(builtin(), id, &object, &configuration);
        let merged = merge(json!({ "metadata": { "labels": { "b": "2" } },
            "spec": { "replicas": 3, "template": { "spec": { "containers": [container("y")] } } } }))
        .unwrap();
        assert_eq!(merged["metadata"]["labels"], json!({ "a": "1", "b": "2" }));
        assert_eq!(merged["spec"]["replicas"], 3);
        assert_eq!(merged["spec"]["template"]["spec"]["containers"].as_array().unwrap().len(), 2);
        let selector = merge(json!({ "spec": { "selector": { "matchLabels": { "a": "b" } } } })).unwrap_err();
        assert_eq!(
            selector,
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: .spec.selector"
        );
        assert!(merge(json!({ "spec": { "wrong": 1 } })).unwrap_err().contains("field not declared in schema"));
    }
}
