//! Where a pod wants to be: affinity to nodes and pods, topology spread.

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::CONTAINERS_MAX;
use coracle_apimachinery::names;
use serde_json::{Value, json};

use crate::field::Field;
use crate::selector::{label_selector, node_selector, node_selector_term};
use crate::value::{each_mut, list};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const NO_KEY: &str = "can not be empty";

/// `spec.affinity`.
pub(super) fn affinity(affinity: &Field, errors: &mut ErrorList) {
    let node = affinity.get("nodeAffinity");
    if node.get(REQUIRED).is_set() {
        errors.extend(node_selector(&node.get(REQUIRED)));
    }
    for term in node.get(PREFERRED).items() {
        weight(&term.get("weight"), errors);
        errors.extend(node_selector_term(&term.get("preference"), false));
    }
    for kind in ["podAffinity", "podAntiAffinity"] {
        let pods = affinity.get(kind);
        pods.get(REQUIRED).items().for_each(|term| pod_term(&term, errors));
        for term in pods.get(PREFERRED).items() {
            weight(&term.get("weight"), errors);
            pod_term(&term.get("podAffinityTerm"), errors);
        }
    }
}

fn weight(weight: &Field, errors: &mut ErrorList) {
    let number = weight.int().unwrap_or(0);
    if !(1..=100).contains(&number) {
        errors.push(FieldError::invalid(weight.to_string(), number, "must be in the range 1-100"));
    }
}

fn pod_term(term: &Field, errors: &mut ErrorList) {
    errors.extend(label_selector(&term.get("labelSelector")));
    errors.extend(label_selector(&term.get("namespaceSelector")));
    for name in term.get("namespaces").items() {
        // Upstream's path for each of them.
        let faults = names::dns1123_label(name.text()).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid(format!("{term}.namespace"), name.text(), why)));
    }
    label_keys(term, &["matchLabelKeys", "mismatchLabelKeys"], errors);
    let key = term.get("topologyKey");
    if key.is_empty() {
        errors.push(key.required(NO_KEY));
    }
    let faults = names::qualified_name(key.text()).into_iter();
    errors.extend(faults.map(|why| FieldError::invalid(key.to_string(), key.text(), why)));
}

/// Labels of the pod itself that a selector takes up.
fn label_keys(of: &Field, lists: &[&str], errors: &mut ErrorList) {
    let selector = of.get("labelSelector");
    for list in lists {
        let keys = of.get(list);
        if keys.is_empty() {
            continue;
        }
        if !selector.is_set() {
            errors.push(keys.forbidden("must not be specified when labelSelector is not set"));
            continue;
        }
        keys.items().for_each(|key| key.check(errors, names::qualified_name));
    }
    let matching = of.get("matchLabelKeys");
    let places: HashMap<&str, usize> =
        matching.list().iter().enumerate().rev().filter_map(|(i, key)| Some((key.as_str()?, i))).collect();
    let mut selected: HashSet<&str> = selector.get("matchLabels").entries().map(|(key, _)| key).collect();
    for expression in selector.get("matchExpressions").items() {
        let key = expression.get("key").text();
        if let Some(i) = places.get(key)
            && selected.contains(key)
        {
            errors.push(FieldError::invalid(
                format!("{of}[{i}]"),
                key,
                "exists in both matchLabelKeys and labelSelector",
            ));
        }
        selected.insert(key);
    }
    let others: HashSet<&Value> = of.get("mismatchLabelKeys").list().iter().collect();
    for key in matching.items().filter(|key| others.contains(key.value)) {
        errors.push(key.invalid("exists in both matchLabelKeys and mismatchLabelKeys"));
    }
}

/// `spec.topologySpreadConstraints`.
pub(super) fn spread(constraints: &Field, errors: &mut ErrorList) {
    let last: HashMap<[&Value; 2], usize> = constraints
        .list()
        .iter()
        .enumerate()
        .map(|(i, one)| ([&one["topologyKey"], &one["whenUnsatisfiable"]], i))
        .collect();
    for (i, constraint) in constraints.items().enumerate() {
        let (skew, key) = (constraint.get("maxSkew"), constraint.get("topologyKey"));
        let (when, domains) = (constraint.get("whenUnsatisfiable"), constraint.get("minDomains"));
        if skew.int().unwrap_or(0) <= 0 {
            errors.push(FieldError::invalid(skew.to_string(), skew.int().unwrap_or(0), "must be greater than zero"));
        }
        if key.is_empty() {
            errors.push(key.required(NO_KEY));
        }
        if !["DoNotSchedule", "ScheduleAnyway"].contains(&when.text()) {
            errors.push(when.not_supported(&["DoNotSchedule", "ScheduleAnyway"]));
        }
        if last.get(&[key.value, when.value]).is_some_and(|last| *last > i) {
            let at = format!("{constraint}.{{topologyKey, whenUnsatisfiable}}");
            errors.push(FieldError::duplicate(at, format!("{{{}, {}}}", key.text(), when.text())));
        }
        if domains.int().is_some_and(|count| count <= 0) {
            errors.push(domains.invalid("must be greater than zero"));
        }
        if domains.is_set() && when.text() != "DoNotSchedule" {
            let why = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {}", when.text());
            errors.push(domains.invalid(why));
        }
        constraint.get("nodeAffinityPolicy").check_one_of(errors, &["Honor", "Ignore"]);
        constraint.get("nodeTaintsPolicy").check_one_of(errors, &["Honor", "Ignore"]);
        label_keys(&constraint, &["matchLabelKeys"], errors);
        errors.extend(label_selector(&constraint.get("labelSelector")));
    }
}

/// Writes the labels that `matchLabelKeys` and `mismatchLabelKeys` of a new pod name into the selectors beside them (KEP-3633).
pub(super) fn merge_label_keys(pod: &mut Value) {
    let mut spec = pod["spec"].take();
    // Values that are too long are refused later; copying them first would multiply the body.
    let label =
        |key: &Value| pod["metadata"]["labels"][key.as_str()?].as_str().filter(|value| value.len() <= names::LABEL_MAX);
    // An expression is an object and a list: a pod with this many is refused when it is stored.
    let mut room = CONTAINERS_MAX / 2;
    for path in super::POD_TERMS.iter().chain(&["topologySpreadConstraints[]"]) {
        each_mut(&mut spec, path, &mut |term| {
            if !term["labelSelector"].is_object() {
                return;
            }
            let mut expressions = list(term, "/labelSelector/matchExpressions").to_vec();
            for (keys, operator) in [("/matchLabelKeys", "In"), ("/mismatchLabelKeys", "NotIn")] {
                let known = list(term, keys).iter().filter_map(|key| Some((key, label(key)?)));
                let known: Vec<_> = known.take(room).collect();
                room -= known.len();
                expressions.extend(
                    known.into_iter().map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})),
                );
            }
            if let Some(Value::Object(selector)) = term.get_mut("labelSelector") {
                selector.insert("matchExpressions".to_owned(), expressions.into());
            }
        });
    }
    pod["spec"] = spec;
}
