//! Nodes and what is said of them: taints, tolerations, RuntimeClasses.

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::{Value, json};

use super::address::{ambiguous_range, check_new, parse_range, range_faults};
use super::field::Field;
use super::resources;
use super::selector::labels;
use super::{Context, Strategy, fixed, gated, internal, warnings};

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

/// Nodes.
pub static NODE: Strategy = Strategy {
    gated: &[gated::NODE],
    warnings: warnings::cluster::node,
    prepare_create: |_, new| new["status"]["config"] = Value::Null,
    validate_create: |_, new| node(new),
    validate_update: |context: &Context<'_>, new, old| {
        let mut errors = if context.subresource.is_empty() { node(new) } else { ErrorList::new() };
        errors.extend(node_update(new, old));
        errors
    },
    stricter: |_, new, old| check_new(new, old, &["spec.podCIDRs[]"], ambiguous_range),
    deleted_with: Some(coracle_auth::node_claims::admission_key),
    ..Strategy::DEFAULT
};

/// What replaces a beta label of nodes, and since which version.
pub fn label_successor(label: &str) -> Option<(&'static str, &'static str)> {
    Some(match label {
        "beta.kubernetes.io/arch" => ("kubernetes.io/arch", "v1.14"),
        "beta.kubernetes.io/os" => ("kubernetes.io/os", "v1.14"),
        "beta.kubernetes.io/instance-type" => ("node.kubernetes.io/instance-type", "v1.17"),
        "failure-domain.beta.kubernetes.io/region" => ("topology.kubernetes.io/region", "v1.17"),
        "failure-domain.beta.kubernetes.io/zone" => ("topology.kubernetes.io/zone", "v1.17"),
        _ => return None,
    })
}

fn node(node: &Value) -> ErrorList {
    // Upstream reports taints below `metadata`.
    let mut errors = taints(&Field::new(&node["spec"]["taints"], "metadata.taints"));
    errors.extend(status(node));
    let root = Field::new(node, "");
    let ranges = root.get("spec.podCIDRs");
    ranges.items().for_each(|range| range.check(&mut errors, range_faults));
    let parsed = ranges.list().iter().filter_map(|range| parse_range(range.as_str()?));
    let (six, four): (Vec<_>, Vec<_>) = parsed.partition(|range| range.addr().is_ipv6());
    if six.len() > 1 || four.len() > 1 {
        errors.push(ranges.invalid("may specify no more than one CIDR for each IP family"));
    }
    errors
}

fn status(node: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    for list in ["capacity", "allocatable"] {
        let amounts = Field::new(&node["status"][list], "");
        for (name, amount) in amounts.entries() {
            resources::check_amount(name, &Field::new(amount.value, &format!("status.{list}.{name}")), &mut errors);
        }
    }
    let mut previous = None;
    for feature in Field::new(&node["status"]["declaredFeatures"], "status.declaredFeatures").items() {
        match previous.replace(feature.text()) {
            Some(previous) if previous == feature.text() => errors.push(feature.duplicate()),
            Some(previous) if previous > feature.text() => {
                errors.push(feature.invalid("list must be sorted alphabetically"));
            }
            _ => {}
        }
        feature.check(&mut errors, feature_faults);
    }
    errors
}

/// What is wrong with the name of a declared feature (KEP-5328).
fn feature_faults(name: &str) -> Vec<String> {
    let is_segment = |segment: &str| {
        segment.starts_with(|c: char| c.is_ascii_alphabetic()) && segment.bytes().all(|b| b.is_ascii_alphanumeric())
    };
    let why = if name.len() > names::SUBDOMAIN_MAX {
        "must be no more than 253 characters"
    } else if !name.starts_with(|c: char| c.is_ascii_uppercase()) || !name.split('/').all(is_segment) {
        "must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes"
    } else {
        return Vec::new();
    };
    vec![format!("invalid feature name {name:?}: {why}")]
}

fn node_update(new: &Value, old: &Value) -> ErrorList {
    let mut errors = status(new);
    let (is, was) = (&new["spec"], &old["spec"]);
    let addresses = new["status"]["addresses"].as_array().map(Vec::as_slice).unwrap_or_default();
    let mut seen = HashSet::new();
    for (i, address) in addresses.iter().enumerate().filter(|(_, address)| !seen.insert(*address)) {
        errors.push(FieldError::duplicate(format!("status.addresses[{i}]"), address.clone()));
    }
    if was["podCIDRs"].as_array().is_some_and(|ranges| !ranges.is_empty()) && was["podCIDRs"] != is["podCIDRs"] {
        let why = "node updates may not change podCIDR except from \"\" to valid";
        errors.push(FieldError::forbidden("spec.podCIDRs", why));
    }
    if was["providerID"].as_str().is_some_and(|id| !id.is_empty()) && was["providerID"] != is["providerID"] {
        let verb = if is["providerID"].as_str().is_none_or(str::is_empty) { "cleared" } else { "modified" };
        errors.push(FieldError::invalid("spec.providerID", Value::Null, format!("field cannot be {verb} once set")));
    }
    errors.extend(taints(&Field::new(&is["taints"], "metadata.taints")));
    errors
}

fn taints(taints: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let mut seen = HashSet::new();
    for taint in taints.items() {
        let (key, value, effect) = (taint.get("key"), taint.get("value"), taint.get("effect"));
        key.check(&mut errors, names::qualified_name);
        let faults = names::label_value(value.text());
        if !faults.is_empty() {
            errors.push(value.invalid(faults.join(";")));
        }
        if effect.is_empty() {
            errors.push(effect.required(""));
        } else {
            effect.check_one_of(&mut errors, &EFFECTS);
        }
        if !seen.insert((key.text(), effect.text())) {
            let mut error = internal::shown_as("core.Taint", taint.duplicate());
            error.detail = "taints must be unique by key and effect pair".to_owned();
            errors.push(error);
        }
    }
    errors
}

/// Tolerations of a pod or a RuntimeClass.
pub fn tolerations(tolerations: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    for toleration in tolerations.items() {
        let (key, value) = (toleration.get("key"), toleration.get("value"));
        let (operator, effect) = (toleration.get("operator"), toleration.get("effect"));
        key.check_set(&mut errors, names::qualified_name);
        if key.is_empty() && operator.text() != "Exists" {
            let why = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            errors.push(FieldError::invalid(operator.to_string(), operator.text(), why));
        }
        if toleration.get("tolerationSeconds").is_set() && effect.text() != "NoExecute" {
            let why = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            errors.push(FieldError::invalid(effect.to_string(), effect.text(), why));
        }
        // Upstream blames the operator for the value.
        let mut refuse = |why: &str| errors.push(FieldError::invalid(operator.to_string(), value.text(), why));
        match operator.text() {
            "" | "Equal" => {
                let faults = names::label_value(value.text());
                if !faults.is_empty() {
                    refuse(&faults.join(";"));
                }
            }
            "Exists" if value.is_empty() => {}
            "Exists" => refuse("value must be empty when `operator` is 'Exists'"),
            "Lt" | "Gt" => errors.push(operator.not_supported(&["Equal", "Exists", "Lt", "Gt"])),
            _ => errors.push(operator.not_supported(&["Equal", "Exists"])),
        }
        if !effect.is_empty() {
            effect.check_one_of(&mut errors, &EFFECTS);
        }
    }
    errors
}

/// RuntimeClasses.
pub static RUNTIME_CLASS: Strategy = Strategy {
    warnings: warnings::cluster::runtime_class,
    validate_create: |_, new| runtime_class(&Field::new(new, "")),
    validate_update: fixed::changes,
    unconditional_update: false,
    create_on_update: true,
    ..Strategy::DEFAULT
};

fn runtime_class(class: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let overhead = json!({"limits": class.get("overhead.podFixed").value});
    errors.extend(resources::requirements(&Field::new(&overhead, "overhead"), false, &Default::default()));
    errors.extend(labels(&class.get("scheduling.nodeSelector")));
    let all = class.get("scheduling.tolerations");
    errors.extend(tolerations(&all));
    let mut seen = HashSet::new();
    for toleration in all.items() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|key| &toleration.value[key])) {
            errors.push(toleration.duplicate());
        }
    }
    class.get("handler").check_required(&mut errors, names::dns1123_label);
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(errors: ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_taint_has_an_effect_and_stands_once() {
        let faults = |taints: Value| texts(node(&json!({"spec": {"taints": taints}})));
        let taint = json!({"key": "k", "effect": "NoSchedule"});
        assert!(faults(json!([taint, {"key": "k", "effect": "NoExecute"}])).is_empty());
        assert!(faults(json!([taint, taint]))[0].ends_with("taints must be unique by key and effect pair"));
        assert_eq!(faults(json!([{"key": "k"}])), ["metadata.taints[0].effect: Required value"]);
    }

    #[test]
    fn a_node_keeps_its_range() {
        let node = |range: &str| json!({"spec": {"podCIDRs": [range]}});
        assert!(node_update(&node("10.1.0.0/24"), &node("10.1.0.0/24")).is_empty());
        assert_eq!(node_update(&node("10.2.0.0/24"), &node("10.1.0.0/24")).len(), 1);
        assert!(node_update(&node("10.2.0.0/24"), &json!({"spec": {}})).is_empty());
    }

    #[test]
    fn a_toleration_of_everything_exists() {
        let faults = |toleration: Value| texts(tolerations(&Field::new(&json!([toleration]), "t")));
        assert!(faults(json!({"operator": "Exists"})).is_empty());
        assert!(faults(json!({"value": "v"}))[0].contains("operator must be Exists when `key` is empty"));
        assert!(faults(json!({"key": "k", "operator": "Exists", "tolerationSeconds": 5}))[0].contains("'NoExecute'"));
    }

    #[test]
    fn declared_features_are_sorted_names() {
        let faults = |features: Value| texts(node(&json!({"status": {"declaredFeatures": features}}))).join("; ");
        assert_eq!(faults(json!(["A", "B/c1"])), "");
        assert_eq!(faults(json!(["A", "A"])), r#"status.declaredFeatures[1]: Duplicate value: "A""#);
        assert!(faults(json!(["B", "A"])).ends_with("list must be sorted alphabetically"));
        for name in ["a", "A/", "A/1", "A-b", ""] {
            assert!(faults(json!([name])).contains("must start with an UpperCamelCase segment"), "{name}");
        }
        assert!(faults(json!(["A".repeat(254)])).ends_with("must be no more than 253 characters"));
    }
}
