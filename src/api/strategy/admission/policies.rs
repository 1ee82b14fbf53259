//! ValidatingAdmissionPolicies and MutatingAdmissionPolicies. All expressions are compiled here: what this server could not run is
//! refused with the reason.

use super::rules::{choice, match_resources};
use super::webhooks::{compiles, conditions};
use crate::field::Field;
use crate::value::list;
use coracle_admission::policy::definition::{Patch, Policy};
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::names;
use coracle_cel::types::Type;
use coracle_cel::{Program, Scope};
use serde_json::Value;
use std::collections::HashSet;

const FAILURE_POLICIES: [&str; 2] = ["Fail", "Ignore"];
const REINVOCATION_POLICIES: [&str; 2] = ["IfNeeded", "Never"];
const PATCH_TYPES: [&str; 2] = ["ApplyConfiguration", "JSONPatch"];
const REASONS: [&str; 3] = ["Forbidden", "Invalid", "RequestEntityTooLarge"];
const ANNOTATIONS_MAX: usize = 20;
const VALUE_EXPRESSION_MAX: usize = 5 * 1024;

/// Everything wrong with a policy.
pub fn validate(mutates: bool, name: &str, new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let spec = &new["spec"];
    Field::new(spec, "spec").get("failurePolicy").check_one_of(&mut errors, &FAILURE_POLICIES);
    if spec["paramKind"].is_object() {
        param_kind(&spec["paramKind"], &mut errors);
    }
    if spec["matchConstraints"].is_object() {
        match_resources(&spec["matchConstraints"], "spec.matchConstraints", mutates, &mut errors);
        if list(spec, "/matchConstraints/resourceRules").is_empty() {
            errors.push(FieldError::required("spec.matchConstraints.resourceRules", ""));
        }
    } else {
        errors.push(FieldError::required("spec.matchConstraints", ""));
    }
    // What was valid when it was written stays so.
    let keeps = |key: &str| old.is_some_and(|old| old["spec"][key] == spec[key]);
    let has_params = spec["paramKind"].is_object();
    if !(keeps("matchConditions") && keeps("paramKind")) {
        conditions(list(spec, "/matchConditions"), "spec.matchConditions", has_params, &mut errors);
    }
    let Some(policy) = Policy::new(new) else { return errors };
    let (compiled, faults) = policy.compile_new();
    for (i, variable) in list(spec, "/variables").iter().enumerate() {
        let (at, name) = (format!("spec.variables[{i}]"), text_at(variable, "/name"));
        if name.trim().is_empty() {
            errors.push(FieldError::required(format!("{at}.name"), "name is not specified"));
        } else if !is_identifier(name) {
            errors.push(FieldError::invalid(format!("{at}.name"), name, "must be a valid CEL identifier"));
        }
        let expression = text_at(variable, "/expression");
        if expression.trim().is_empty() {
            errors.push(FieldError::required(format!("{at}.expression"), "expression is not specified"));
        } else if let Some(fault) = faults.get(name) {
            let why = format!("compilation failed: {fault}");
            errors.push(FieldError::invalid(format!("{at}.expression"), expression, why));
        }
    }
    if mutates {
        mutations(spec, &compiled.mutations, &mut errors);
        choice(&spec["reinvocationPolicy"], "spec.reinvocationPolicy", &REINVOCATION_POLICIES, &mut errors);
        return errors;
    }
    let validations = list(spec, "/validations");
    let annotations = list(spec, "/auditAnnotations");
    if validations.is_empty() && annotations.is_empty() {
        let why = "validations or auditAnnotations must contain at least one item";
        errors.push(FieldError::required("spec.validations", why));
        errors.push(FieldError::required("spec.auditAnnotations", why));
        return errors;
    }
    for (i, (own, (program, message))) in validations.iter().zip(&compiled.validations).enumerate() {
        let at = format!("spec.validations[{i}]");
        let expression = text_at(own, "/expression");
        if expression.trim().is_empty() {
            errors.push(FieldError::required(format!("{at}.expression"), "expression is not specified"));
        } else {
            errors.extend(compiles(program, expression, &format!("{at}.expression"), &[Type::Bool]));
        }
        validation(own, message.as_ref(), &at, &mut errors);
    }
    if annotations.len() > ANNOTATIONS_MAX {
        let why = format!("must not have more than {ANNOTATIONS_MAX} auditAnnotations");
        errors.push(FieldError::invalid("spec.auditAnnotations", spec["auditAnnotations"].clone(), why));
    }
    let mut seen = HashSet::new();
    for (i, (own, program)) in annotations.iter().zip(&compiled.annotations).enumerate() {
        let (at, key) = (format!("spec.auditAnnotations[{i}]"), text_at(own, "/key"));
        Field::new(&format!("{name}/{key}").into(), &format!("{at}.key")).check(&mut errors, names::qualified_name);
        let (path, expression) = (format!("{at}.valueExpression"), text_at(own, "/valueExpression").trim());
        if expression.is_empty() {
            errors.push(FieldError::required(path, "valueExpression is not specified"));
        } else if expression.len() > VALUE_EXPRESSION_MAX {
            errors.push(FieldError::required(path, format!("must not exceed {VALUE_EXPRESSION_MAX} bytes in length")));
        } else {
            errors.extend(compiles(program, expression, &path, &[Type::STRING, Type::Null]));
        }
        if !seen.insert(key) {
            errors.push(FieldError::duplicate(format!("{at}.key"), key));
        }
    }
    errors
}

/// Whether expressions can use a variable of this name.
fn is_identifier(name: &str) -> bool {
    let scope = Scope::default().with(name, Type::Dyn);
    name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && Program::compile(name, &scope).is_ok_and(|program| program.uses(name))
}

type Compiled = Result<Program, String>;

fn validation(own: &Value, message: Option<&Compiled>, at: &str, errors: &mut ErrorList) {
    let has_newline = |text: &str| text.trim().contains(['\n', '\r']);
    if let Some(expression) = own["messageExpression"].as_str().filter(|text| !text.is_empty()) {
        let path = format!("{at}.messageExpression");
        match message {
            _ if expression.trim().is_empty() => {
                errors.push(FieldError::invalid(path, expression, "must be non-empty if specified"));
            }
            Some(program) => errors.extend(compiles(program, expression, &path, &[Type::STRING])),
            None => {}
        }
    }
    if let Some(text) = own["message"].as_str().filter(|text| !text.is_empty()) {
        let path = format!("{at}.message");
        if text.trim().is_empty() {
            errors.push(FieldError::invalid(path, text, "must be non-empty if specified"));
        } else if has_newline(text) {
            errors.push(FieldError::invalid(path, text, "must not contain line breaks"));
        }
    }
    if let Some(reason) = own["reason"].as_str().filter(|reason| !REASONS.contains(reason)) {
        errors.push(FieldError::not_supported(format!("{at}.reason"), reason, &REASONS));
    }
}

fn mutations(spec: &Value, programs: &[Compiled], errors: &mut ErrorList) {
    let all = list(spec, "/mutations");
    if all.is_empty() {
        errors.push(FieldError::required("spec.mutations", "mutations must contain at least one item"));
    }
    for (i, (own, program)) in all.iter().zip(programs).enumerate() {
        let (at, kind) = (format!("spec.mutations[{i}]"), text_at(own, "/patchType"));
        let (key, other, wanted) = match kind {
            "JSONPatch" => ("jsonPatch", "applyConfiguration", vec![]),
            "ApplyConfiguration" => ("applyConfiguration", "jsonPatch", vec![Type::object("Object", [])]),
            _ => {
                choice(&own["patchType"], &format!("{at}.patchType"), &PATCH_TYPES, errors);
                continue;
            }
        };
        let path = format!("{at}.{key}");
        if !own[key].is_object() {
            errors.push(FieldError::required(path, format!("must be specified when patchType is {kind}")));
        } else {
            let expression = text_at(&own[key], "/expression").trim();
            if expression.is_empty() {
                errors.push(FieldError::required(format!("{path}.expression"), ""));
            } else {
                errors.extend(compiles(program, expression, &format!("{path}.expression"), &wanted));
            }
        }
        if own[other].is_object() {
            let why = format!("must not be specified when patchType is {kind}");
            errors.push(FieldError::invalid(format!("{at}.{other}"), format!("{{{other}}}"), why));
        }
    }
}

/// The JSON patches of a mutating policy that are known to be something else than a list of operations.
pub fn patch_types(new: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let has_patch = |policy: &Policy| policy.mutations.iter().any(|(patch, _)| *patch == Patch::JsonPatch);
    let Some(policy) = Policy::new(new).filter(has_patch) else { return errors };
    let wanted = Type::list(Type::object("JSONPatch", []));
    for (i, ((patch, source), program)) in policy.mutations.iter().zip(&policy.compiled().mutations).enumerate() {
        if let (Patch::JsonPatch, Ok(program)) = (patch, program)
            && !program.ty.fits(&wanted)
        {
            let why = format!("must evaluate to {wanted} but got {}", program.ty);
            errors.push(FieldError::invalid(format!("spec.mutations[{i}].jsonPatch.expression"), source.trim(), why));
        }
    }
    errors
}

fn param_kind(kind: &Value, errors: &mut ErrorList) {
    let (api_version, name) = (text_at(kind, "/apiVersion"), text_at(kind, "/kind"));
    let path = "spec.paramKind.apiVersion";
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    if api_version.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if version.contains('/') {
        errors.push(FieldError::invalid(path, api_version, format!("unexpected GroupVersion string: {api_version}")));
    } else {
        let wrong = if group.is_empty() { vec![] } else { names::dns1123_subdomain(group) };
        errors.extend((!wrong.is_empty()).then(|| FieldError::invalid(path, group, wrong.join(","))));
        let wrong = names::dns1035_label(version);
        errors.extend((!wrong.is_empty()).then(|| FieldError::invalid(path, version, wrong.join(","))));
    }
    let path = "spec.paramKind.kind";
    if name.is_empty() {
        return errors.push(FieldError::required(path, ""));
    }
    let wrong = names::dns1035_label(&name.to_lowercase());
    if !wrong.is_empty() {
        let why = format!("may have mixed case, but should otherwise match: {}", wrong.join(","));
        errors.push(FieldError::invalid(path, name, why));
    }
}

/// Everything wrong with the status of a policy.
pub fn validate_status(new: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    for (i, warning) in list(new, "/status/typeChecking/expressionWarnings").iter().enumerate() {
        for key in ["warning", "fieldRef"] {
            if text_at(warning, &format!("/{key}")).trim().is_empty() {
                let at = format!("status.typeChecking.expressionWarnings[{i}].{key}");
                errors.push(FieldError::required(at, ""));
            }
        }
    }
    errors
}
