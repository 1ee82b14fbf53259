//! ValidatingAdmissionPolicyBindings and MutatingAdmissionPolicyBindings.

use super::rules::match_resources;
use super::texts;
use crate::declarative;
use crate::field::Field;
use crate::selector::label_selector;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;
use serde_json::Value;
use std::collections::HashSet;

const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];

/// Everything wrong with a binding.
pub fn validate(mutates: bool, new: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let spec = &new["spec"];
    let policy = text_at(spec, "/policyName");
    if policy.is_empty() {
        errors.push(FieldError::required("spec.policyName", ""));
    } else {
        let wrong = names::dns1123_subdomain(policy);
        errors.extend(wrong.into_iter().map(|why| FieldError::invalid("spec.policyName", policy, why)));
    }
    if spec["paramRef"].is_object() {
        param_ref(&spec["paramRef"], &mut errors);
    }
    if spec["matchResources"].is_object() {
        match_resources(&spec["matchResources"], "spec.matchResources", mutates, &mut errors);
    }
    if mutates {
        return errors;
    }
    actions(&spec["validationActions"], &mut errors);
    declarative::missing_last(errors, &["spec.policyName", "spec.validationActions"])
}

fn param_ref(own: &Value, errors: &mut ErrorList) {
    let (name, has_selector) = (text_at(own, "/name"), own["selector"].is_object());
    let exclusive = "name and selector are mutually exclusive";
    if !name.is_empty() {
        let wrong = names::path_segment(name, false);
        errors.extend(wrong.into_iter().map(|why| FieldError::invalid("spec.paramRef.name", name, why)));
        if has_selector {
            errors.push(FieldError::forbidden("spec.paramRef.name", exclusive));
        }
    }
    if has_selector {
        errors.extend(label_selector(&Field::new(&own["selector"], "spec.paramRef.selector")));
        if !name.is_empty() {
            errors.push(FieldError::forbidden("spec.paramRef.selector", exclusive));
        }
    }
    if name.is_empty() && !has_selector {
        errors.push(FieldError::required("spec.paramRef", "one of name or selector must be specified"));
    }
    match text_at(own, "/parameterNotFoundAction") {
        "" => errors.push(FieldError::required("spec.paramRef.parameterNotFoundAction", "")),
        "Allow" | "Deny" => {}
        other => {
            let at = "spec.paramRef.parameterNotFoundAction";
            errors.push(FieldError::not_supported(at, other, &["Deny", "Allow"]));
        }
    }
}

fn actions(value: &Value, errors: &mut ErrorList) {
    const PATH: &str = "spec.validationActions";
    let all = texts(value);
    let mut seen = HashSet::new();
    for (i, action) in all.iter().enumerate() {
        if !ACTIONS.contains(action) {
            errors.push(FieldError::not_supported(format!("{PATH}[{i}]"), *action, &ACTIONS));
        }
        if !seen.insert(*action) {
            errors.push(FieldError::duplicate(format!("{PATH}[{i}]"), *action));
        }
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        let why = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
        errors.push(FieldError::invalid(PATH, value.clone(), why));
    }
    if all.is_empty() {
        errors.push(FieldError::required(PATH, ""));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn missing_fields_of_a_validating_binding_come_last_and_without_a_detail() {
        let errors = super::validate(false, &serde_json::json!({"spec": {"paramRef": {"name": "p"}}}));
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let fields = ["paramRef.parameterNotFoundAction", "policyName", "validationActions"];
        assert_eq!(texts, fields.map(|field| format!("spec.{field}: Required value")));
    }
}
