//! What is wrong with labels and with selectors of objects and nodes.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;

use super::field::Field;

const OPERATOR: &str = "not a valid selector operator";

/// A map of labels.
pub fn labels(labels: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    for (key, value) in labels.entries() {
        let faults = names::qualified_name(key).into_iter().map(|why| (key, why));
        let faults = faults.chain(names::label_value(value.text()).into_iter().map(|why| (value.text(), why)));
        errors.extend(faults.map(|(text, why)| FieldError::invalid(labels.to_string(), text, why)));
    }
    errors
}

/// A map of annotations.
pub fn annotations(annotations: &Field) -> ErrorList {
    /// All keys and values together, in bytes.
    const SIZE_MAX: usize = 256 * 1024;
    let (mut errors, mut size) = (ErrorList::new(), 0);
    for (key, value) in annotations.entries() {
        size += key.len() + value.text().len();
        let faults = names::qualified_name(&key.to_lowercase()).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid(annotations.to_string(), key, why)));
    }
    if size > SIZE_MAX {
        errors.push(FieldError::too_long(annotations.to_string(), SIZE_MAX));
    }
    errors
}

/// The metadata of a template of claims: labels and annotations, and nothing else.
pub fn template_metadata(metadata: &Field) -> ErrorList {
    let mut errors = annotations(&metadata.get("annotations"));
    errors.extend(labels(&metadata.get("labels")));
    let others =
        metadata.entries().filter(|(key, field)| !["annotations", "labels"].contains(key) && !field.is_empty());
    errors.extend(others.map(|(key, _)| metadata.get(key).forbidden("cannot be set")));
    errors
}

/// A `metav1.LabelSelector`; a missing one is fine.
pub fn label_selector(selector: &Field) -> ErrorList {
    let mut errors = labels(&selector.get("matchLabels"));
    for requirement in selector.get("matchExpressions").items() {
        errors.extend(self::requirement(&requirement, false));
        check_values(&requirement, &mut errors);
    }
    errors
}

/// The values of a requirement on a label.
pub fn check_values(requirement: &Field, errors: &mut ErrorList) {
    requirement.get("values").items().for_each(|value| value.check(errors, names::label_value));
}

/// The values that `In`, `NotIn`, `Exists` and `DoesNotExist` require or forbid. Returns whether the operator is one of these.
pub fn check_operator(requirement: &Field, errors: &mut ErrorList) -> bool {
    let values = requirement.get("values");
    match requirement.get("operator").text() {
        "In" | "NotIn" if values.is_empty() => {
            errors.push(values.required("must be specified when `operator` is 'In' or 'NotIn'"));
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            errors.push(values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'"));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => return false,
    }
    true
}

/// A requirement on a label; those of nodes may compare numbers.
fn requirement(requirement: &Field, of_node: bool) -> ErrorList {
    let mut errors = ErrorList::new();
    let (operator, values) = (requirement.get("operator"), requirement.get("values"));
    let is_common = check_operator(requirement, &mut errors);
    match operator.text() {
        _ if is_common => {}
        "Gt" | "Lt" if of_node => {
            if values.list().len() != 1 {
                errors.push(values.required("must be specified single value when `operator` is 'Lt' or 'Gt'"));
            }
        }
        _ => errors.push(operator.invalid(OPERATOR)),
    }
    requirement.get("key").check(&mut errors, names::qualified_name);
    errors
}

/// A `NodeSelector`.
pub fn node_selector(selector: &Field) -> ErrorList {
    let terms = selector.get("nodeSelectorTerms");
    if terms.is_empty() {
        return ErrorList::from([terms.required("must have at least one node selector term")]);
    }
    terms.items().flat_map(|term| node_selector_term(&term, true)).collect()
}

/// One term of a `NodeSelector`. `strict` also checks the values of labels, which upstream forgets in preferred terms.
pub fn node_selector_term(term: &Field, strict: bool) -> ErrorList {
    let mut errors = ErrorList::new();
    for requirement in term.get("matchExpressions").items() {
        errors.extend(self::requirement(&requirement, true));
        if strict {
            check_values(&requirement, &mut errors);
        }
    }
    for requirement in term.get("matchFields").items() {
        let (operator, values, key) = (requirement.get("operator"), requirement.get("values"), requirement.get("key"));
        match operator.text() {
            "In" | "NotIn" if values.list().len() == 1 => {}
            "In" | "NotIn" => {
                let why = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
                errors.push(values.required(why));
            }
            _ => errors.push(operator.invalid(OPERATOR)),
        }
        if key.text() == "metadata.name" {
            values.items().for_each(|value| value.check(&mut errors, names::dns1123_subdomain));
        } else {
            errors.push(key.invalid("not a valid field selector key"));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn texts(selector: &Value, rule: fn(&Field) -> ErrorList) -> Vec<String> {
        rule(&Field::new(selector, "s")).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn operators_want_their_values() {
        let one = |operator: &str, values: Value| json!({"matchExpressions": [{"key": "k", "operator": operator, "values": values}]});
        assert!(texts(&one("In", json!(["a"])), label_selector).is_empty());
        assert!(
            texts(&one("In", json!([])), label_selector)[0].starts_with("s.matchExpressions[0].values: Required value")
        );
        assert!(texts(&one("Exists", json!(["a"])), label_selector)[0].contains("Forbidden"));
        assert!(texts(&one("Gt", json!(["1"])), label_selector)[0].ends_with("not a valid selector operator"));
        assert!(texts(&one("Gt", json!(["1"])), |term| node_selector_term(term, true)).is_empty());
        assert!(
            texts(&one("In", json!(["-"])), label_selector)[0].starts_with("s.matchExpressions[0].values[0]: Invalid")
        );
    }

    #[test]
    fn nodes_are_selected_by_name_alone_besides_labels() {
        let one = |key: &str| json!({"nodeSelectorTerms": [{"matchFields": [{"key": key, "operator": "In", "values": ["n"]}]}]});
        assert!(texts(&one("metadata.name"), node_selector).is_empty());
        assert!(texts(&one("spec.x"), node_selector)[0].ends_with("not a valid field selector key"));
        assert!(texts(&json!({}), node_selector)[0].contains("at least one node selector term"));
    }
}
