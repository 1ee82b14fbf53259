//! Environment variables and the references into pods, ConfigMaps and Secrets that they take their values from.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;

use crate::field::Field;
use crate::volume::source::no_backsteps;

/// Field paths that a variable may take from the pod.
const VARIABLE_FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// Resources that a reference may name.
const RESOURCES: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];
const BYTES: [&str; 13] = ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];
const MORE_THAN_ONE: &str = "may not have more than one field specified at a time";

type Rule = fn(&Field, &mut ErrorList);

/// Where a variable may come from.
const VARIABLE_SOURCES: [(&str, Rule); 5] = [
    ("fieldRef", |reference, errors| field_reference(reference, &VARIABLE_FIELDS, errors)),
    ("resourceFieldRef", |reference, errors| resource_reference(reference, false, errors)),
    ("configMapKeyRef", key_reference),
    ("secretKeyRef", key_reference),
    ("fileKeyRef", file_reference),
];

/// `env`.
pub(super) fn variables(variables: &Field, errors: &mut ErrorList) {
    for variable in variables.items() {
        variable.get("name").check_required(errors, names::environment_variable);
        let from = variable.get("valueFrom");
        if !from.is_set() {
            continue;
        }
        let mut sources = 0;
        for (key, check) in VARIABLE_SOURCES {
            let source = from.get(key);
            if source.is_set() {
                sources += 1;
                check(&source, errors);
            }
        }
        let why = match sources {
            0 => {
                "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
            }
            _ if !variable.get("value").is_empty() => "may not be specified when `value` is not empty",
            1 => continue,
            _ => MORE_THAN_ONE,
        };
        errors.push(FieldError::invalid(from.to_string(), "", why));
    }
}

/// `envFrom`.
pub(super) fn sources(sources: &Field, errors: &mut ErrorList) {
    for source in sources.items() {
        source.get("prefix").check_set(errors, names::environment_variable);
        let mut count = 0;
        for key in ["configMapRef", "secretRef"] {
            let reference = source.get(key);
            if reference.is_set() {
                count += 1;
                reference.get("name").check_required(errors, names::dns1123_subdomain_prefix);
            }
        }
        // Upstream blames the list instead of the item.
        match count {
            0 => {
                let why = "must specify one of: `configMapRef` or `secretRef`";
                errors.push(FieldError::invalid(sources.to_string(), "", why));
            }
            1 => {}
            _ => errors.push(FieldError::invalid(sources.to_string(), "", MORE_THAN_ONE)),
        }
    }
}

/// Why a path leads to nothing that can be read of a pod.
fn no_field_of_pods(version: &str, path: &str) -> Option<String> {
    const MORE: [&str; 6] = [
        "metadata.annotations",
        "metadata.labels",
        "spec.host",
        "spec.restartPolicy",
        "spec.schedulerName",
        "status.phase",
    ];
    let subscript = path.strip_suffix("']").and_then(|text| text.split_once("['"));
    match subscript {
        _ if version != "v1" => Some(format!("unsupported pod version: {version}")),
        Some(("metadata.annotations" | "metadata.labels", _)) => None,
        Some(_) => Some(format!("field label does not support subscript: {path}")),
        None if MORE.contains(&path) || VARIABLE_FIELDS.contains(&path) => None,
        None => Some(format!("field label not supported: {path}")),
    }
}

/// A reference to a field of the pod; `supported` besides single labels and annotations.
pub(super) fn field_reference(reference: &Field, supported: &[&str], errors: &mut ErrorList) {
    for key in ["apiVersion", "fieldPath"] {
        if reference.get(key).is_empty() {
            errors.push(reference.get(key).required(""));
            return;
        }
    }
    let path = reference.get("fieldPath");
    if let Some(why) = no_field_of_pods(reference.get("apiVersion").text(), path.text()) {
        errors.push(path.invalid(format!("error converting fieldPath: {why}")));
        return;
    }
    let subscript = path.text().strip_suffix("']").and_then(|text| text.split_once("['"));
    let faults = match subscript {
        None if supported.contains(&path.text()) => return,
        None => {
            errors.push(path.not_supported(supported));
            return;
        }
        Some(("metadata.annotations", key)) => names::qualified_name(&key.to_lowercase()),
        Some((_, key)) => names::qualified_name(key),
    };
    let key = subscript.map_or("", |(_, key)| key);
    errors.extend(faults.into_iter().map(|why| FieldError::invalid(reference.to_string(), key, why)));
}

/// A reference to a container's resource; volumes must name the container.
pub(super) fn resource_reference(reference: &Field, in_volume: bool, errors: &mut ErrorList) {
    let (container, resource, divisor) =
        (reference.get("containerName"), reference.get("resource"), reference.get("divisor"));
    let name = resource.text();
    let is_huge = ["requests.hugepages-", "limits.hugepages-"].iter().any(|prefix| name.starts_with(prefix));
    if in_volume && container.is_empty() {
        errors.push(container.required(""));
    } else if name.is_empty() {
        errors.push(resource.required(""));
    } else if !RESOURCES.contains(&name) && !is_huge {
        errors.push(resource.not_supported(&RESOURCES));
    }
    let Some(amount) = divisor.quantity().filter(|amount| amount.nanos() != 0) else { return };
    let amount = amount.to_string();
    let of = match name.split_once('.').map_or("", |(_, resource)| resource) {
        "cpu" => {
            if !["1m", "1"].contains(&&*amount) {
                let why = "only divisor's values 1m and 1 are supported with the cpu resource";
                errors.push(FieldError::invalid(divisor.to_string(), name, why));
            }
            return;
        }
        "memory" => "memory",
        "ephemeral-storage" => "local ephemeral storage",
        _ if is_huge => "hugepages",
        _ => return,
    };
    if !BYTES.contains(&&*amount) {
        let why = format!("only divisor's values {} are supported with the {of} resource", BYTES.join(", "));
        errors.push(FieldError::invalid(divisor.to_string(), name, why));
    }
}

fn key_reference(reference: &Field, errors: &mut ErrorList) {
    reference.get("name").check(errors, names::dns1123_subdomain);
    reference.get("key").check_required(errors, names::config_key);
}

fn file_reference(reference: &Field, errors: &mut ErrorList) {
    reference.get("key").check_required(errors, names::environment_variable);
    reference.get("volumeName").check_required(errors, names::dns1123_label);
    let path = reference.get("path");
    if path.is_empty() {
        errors.push(path.required(""));
    }
    no_backsteps(&path, errors);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn texts(variable: Value) -> Vec<String> {
        let mut errors = ErrorList::new();
        variables(&Field::new(&json!([variable]), "env"), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_variable_has_one_source_that_exists() {
        let from = |source: Value| texts(json!({"name": "A", "valueFrom": source}));
        let path = |path: &str| from(json!({"fieldRef": {"apiVersion": "v1", "fieldPath": path}}));
        assert!(path("metadata.name").is_empty() && path("metadata.labels['app']").is_empty());
        assert!(path("status.phase")[0].starts_with("env[0].valueFrom.fieldRef.fieldPath: Unsupported value"));
        assert!(path("spec.x")[0].ends_with("error converting fieldPath: field label not supported: spec.x"));
        assert!(path("spec.x['y']")[0].ends_with("field label does not support subscript: spec.x['y']"));
        assert!(from(json!({}))[0].contains("must specify one of"));
        assert_eq!(from(json!({"secretKeyRef": {"name": "s"}})), ["env[0].valueFrom.secretKeyRef.key: Required value"]);
        let memory = json!({"resourceFieldRef": {"resource": "limits.memory", "divisor": "3"}});
        assert!(from(memory)[0].contains("supported with the memory resource"));
    }
}
