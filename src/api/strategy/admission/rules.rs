//! Which requests a webhook or policy names.

use super::texts;
use crate::field::Field;
use crate::selector::label_selector;
use crate::value::list;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;
use std::collections::HashSet;

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
/// What can be changed while it happens.
const MUTATING_OPERATIONS: [&str; 4] = ["*", "CONNECT", "CREATE", "UPDATE"];
const SCOPES: [&str; 3] = ["*", "Cluster", "Namespaced"];
const MATCH_POLICIES: [&str; 2] = ["Equivalent", "Exact"];

/// A text that must be one of a few, and must be there.
pub fn choice(value: &Value, path: &str, supported: &[&str], errors: &mut ErrorList) {
    match value.as_str() {
        None | Some("") => errors.push(FieldError::required(path, "")),
        Some(text) if !supported.contains(&text) => errors.push(FieldError::not_supported(path, text, supported)),
        Some(_) => {}
    }
}

/// A list that must have something in it, and nothing beside `*`.
fn wildcard(rule: &Value, key: &str, what: &str, path: &str, errors: &mut ErrorList) {
    let all = texts(&rule[key]);
    if all.is_empty() {
        errors.push(FieldError::required(format!("{path}.{key}"), ""));
    }
    if all.len() > 1 && all.contains(&"*") {
        let why = format!("if '*' is present, must not specify other {what}");
        errors.push(FieldError::invalid(format!("{path}.{key}"), rule[key].clone(), why));
    }
}

/// `RuleWithOperations`
pub fn rule(rule: &Value, path: &str, errors: &mut ErrorList) {
    wildcard(rule, "operations", "operations", path, errors);
    for (i, operation) in texts(&rule["operations"]).into_iter().enumerate() {
        if !OPERATIONS.contains(&operation) {
            errors.push(FieldError::not_supported(format!("{path}.operations[{i}]"), operation, &OPERATIONS));
        }
    }
    wildcard(rule, "apiGroups", "API groups", path, errors);
    wildcard(rule, "apiVersions", "API versions", path, errors);
    for (i, version) in texts(&rule["apiVersions"]).into_iter().enumerate() {
        if version.is_empty() {
            errors.push(FieldError::required(format!("{path}.apiVersions[{i}]"), ""));
        }
    }
    resources(&rule["resources"], &format!("{path}.resources"), errors);
    if let Some(scope) = rule["scope"].as_str().filter(|scope| !SCOPES.contains(scope)) {
        errors.push(FieldError::not_supported(format!("{path}.scope"), scope, &SCOPES));
    }
}

fn resources(value: &Value, path: &str, errors: &mut ErrorList) {
    let all = texts(value);
    if all.is_empty() {
        errors.push(FieldError::required(path, ""));
    }
    // Resources with all their subresources, and subresources of all resources.
    let (mut whole, mut everywhere) = (HashSet::new(), HashSet::new());
    for (i, own) in all.iter().enumerate() {
        let at = format!("{path}[{i}]");
        if own.is_empty() {
            errors.push(FieldError::required(at, ""));
            continue;
        }
        let Some((resource, subresource)) = own.split_once('/') else { continue };
        if whole.contains(resource) {
            let why = format!("if '{resource}/*' is present, must not specify {own}");
            errors.push(FieldError::invalid(at.clone(), *own, why));
        }
        if everywhere.contains(subresource) {
            let why = format!("if '*/{subresource}' is present, must not specify {own}");
            errors.push(FieldError::invalid(at, *own, why));
        }
        if subresource == "*" {
            whole.insert(resource);
        }
        if resource == "*" {
            everywhere.insert(subresource);
        }
    }
    if all.len() > 1 && all.contains(&"*/*") {
        errors.push(FieldError::invalid(path, value.clone(), "if '*/*' is present, must not specify other resources"));
    }
    if all.contains(&"*") && all.iter().any(|own| *own != "*" && !own.contains('/')) {
        let why = "if '*' is present, must not specify other resources without subresources";
        errors.push(FieldError::invalid(path, value.clone(), why));
    }
}

/// `MatchResources` of a policy or binding. `mutates` forbids operations that leave nothing to be changed.
pub fn match_resources(value: &Value, path: &str, mutates: bool, errors: &mut ErrorList) {
    choice(&value["matchPolicy"], &format!("{path}.matchPolicy"), &MATCH_POLICIES, errors);
    for key in ["namespaceSelector", "objectSelector"] {
        let at = format!("{path}.{key}");
        if value[key].is_object() {
            errors.extend(label_selector(&Field::new(&value[key], &at)));
        } else {
            errors.push(FieldError::required(at, ""));
        }
    }
    for key in ["resourceRules", "excludeResourceRules"] {
        for (i, own) in list(value, &format!("/{key}")).iter().enumerate() {
            let at = format!("{path}.{key}[{i}]");
            let mut seen = HashSet::new();
            for (j, name) in texts(&own["resourceNames"]).into_iter().enumerate() {
                let at = format!("{at}.resourceNames[{j}]");
                let wrong = names::path_segment(name, false);
                errors.extend(wrong.into_iter().map(|why| FieldError::invalid(at.clone(), name, why)));
                if !seen.insert(name) {
                    errors.push(FieldError::duplicate(at, name));
                }
            }
            rule(own, &at, errors);
        }
    }
    if mutates {
        let rules = list(value, "/resourceRules").iter().flat_map(|rule| texts(&rule["operations"]));
        for operation in rules.filter(|operation| !MUTATING_OPERATIONS.contains(operation)) {
            let at = format!("{path}.resourceRules.operations");
            errors.push(FieldError::not_supported(at, operation, &MUTATING_OPERATIONS));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn faults(resources: Value) -> Vec<String> {
        let mut errors = ErrorList::new();
        let own = json!({ "operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": resources });
        rule(&own, "r", &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn wildcards_stand_alone() {
        assert!(faults(json!(["pods", "pods/exec", "deployments/*"])).is_empty());
        assert_eq!(faults(json!([])), ["r.resources: Required value"]);
        let text = |resources| faults(resources).remove(0);
        assert!(text(json!(["pods/*", "pods/exec"])).ends_with("if 'pods/*' is present, must not specify pods/exec"));
        assert!(text(json!(["*", "pods"])).ends_with("must not specify other resources without subresources"));
        assert!(text(json!(["*/*", "pods"])).ends_with("if '*/*' is present, must not specify other resources"));
    }
}
