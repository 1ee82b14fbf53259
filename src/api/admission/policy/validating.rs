//! ValidatingAdmissionPolicy.

use super::definition::{Binding, Policy, Validation};
use super::{Bound, params};
use crate::expressions::{Context, Facts, POLICY_BUDGET};
use crate::{Request, Warnings, World};
use coracle_apimachinery::status::Status;
use coracle_cel::value::Value as Cel;
use coracle_cel::{Budget, Failure, Program};
use http::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Longest text of a message that an expression gives (upstream's `MaxEvaluatedMessageExpressionSizeBytes`).
const MESSAGE_MAX: usize = 5 * 1024;
/// What refuses a request when nothing is left to be spent on it.
const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";
/// Longest value of an audit annotation.
const ANNOTATION_MAX: usize = 10 * 1024;
/// Failures that the audit log lists for one request.
const AUDITED_MAX: usize = 50;

/// Why a request is refused.
struct Denial {
    policy: String,
    binding: Option<String>,
    message: String,
    reason: String,
}

/// What came of one policy with one parameter.
#[derive(Default)]
struct Outcome {
    /// Index of the validation that is not met, its message and reason.
    unmet: Vec<(usize, String, String)>,
    annotations: Vec<(String, String)>,
    /// An audit annotation that failed refuses whatever the binding says.
    failed_annotations: Vec<String>,
}

/// Has the policies decide about a request.
///
/// # Errors
/// A policy refuses it.
pub async fn validate(bound: &[Bound], world: &World, request: &Request<'_>) -> Result<Warnings, Status> {
    if bound.is_empty() {
        return Ok(Warnings::new());
    }
    let forms = request.interfaces.forms(request.subresource);
    let (mut denials, mut warnings, mut audited) = (Vec::new(), Warnings::new(), Vec::new());
    for Bound { policy, bindings } in bound {
        let mut denied = |binding: Option<&Binding>, message: String, reason: &str| {
            let binding = binding.map(|binding| binding.name.clone());
            denials.push(Denial { policy: policy.name.clone(), binding, message, reason: reason.to_owned() });
        };
        let form = match policy.criteria.matches(world, request, &forms) {
            Ok(Some(form)) => form,
            Ok(None) => continue,
            Err(_) if policy.ignores_failure => continue,
            Err(error) => {
                denied(None, format!("failed to configure policy: {error}"), "");
                continue;
            }
        };
        let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for binding in bindings {
            match binding.criteria.as_ref().map_or(Ok(Some(form)), |own| own.matches(world, request, &forms)) {
                Ok(Some(_)) => {}
                Ok(None) => continue,
                Err(_) if policy.ignores_failure => continue,
                Err(error) => {
                    denied(Some(binding), format!("failed to configure binding: {error}"), "");
                    continue;
                }
            }
            let params = match params::collect(policy, binding, request).await {
                Ok(params) => params,
                Err(_) if policy.ignores_failure => continue,
                Err(error) => {
                    denied(Some(binding), format!("failed to configure binding: {error}"), "");
                    continue;
                }
            };
            let context = Context::new(world, request, &forms[0], form).await?.with_namespace()?;
            for param in &params {
                let outcome = context.run(&policy.compiled().variables, param, |facts| judge(policy, facts)).await;
                for (index, message, reason) in outcome.unmet {
                    act(policy, binding, request, (index, &message), &mut warnings, &mut audited);
                    if binding.actions.iter().any(|action| action == "Deny") {
                        denied(Some(binding), message, &reason);
                    }
                }
                for message in outcome.failed_annotations {
                    denied(Some(binding), message, "");
                }
                for (key, value) in outcome.annotations {
                    let values = annotations.entry(key).or_default();
                    if !values.contains(&value) {
                        values.push(value);
                    }
                }
            }
        }
        for (key, values) in annotations {
            request.interfaces.annotate(&format!("{}/{key}", policy.name), values.join(", "));
        }
    }
    if !audited.is_empty() {
        let key = "validation.policy.admission.k8s.io/validation_failure";
        request.interfaces.annotate(key, Value::Array(audited).to_string());
    }
    match denials.into_iter().next() {
        None => Ok(warnings),
        Some(denial) => Err(refusal(request, denial)),
    }
}

/// Warns and notes the failure for the audit log, as the binding wants it.
fn act(
    policy: &Policy,
    binding: &Binding,
    request: &Request<'_>,
    (index, message): (usize, &str),
    warnings: &mut Warnings,
    audited: &mut Vec<Value>,
) {
    for action in &binding.actions {
        let (policy, name) = (&policy.name, &binding.name);
        match action.as_str() {
            "Warn" => warnings.push(format!(
                "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{name}': {message}"
            )),
            "Audit" if audited.len() < AUDITED_MAX => {
                // Errors of evaluation and message expressions quote the object.
                let is_withheld = request.is("", "secrets") && !request.interfaces.records_objects();
                let message = if is_withheld { "" } else { message };
                audited.push(json!({
                    "message": message, "policy": policy, "binding": name, "expressionIndex": index,
                    "validationActions": binding.actions,
                }));
            }
            _ => {}
        }
    }
}

fn refusal(request: &Request<'_>, denial: Denial) -> Status {
    let (policy, message) = (denial.policy, denial.message);
    let message = match denial.binding {
        Some(binding) => {
            format!("ValidatingAdmissionPolicy '{policy}' with binding '{binding}' denied request: {message}")
        }
        None => format!("ValidatingAdmissionPolicy '{policy}' denied request: {message}"),
    };
    let (code, reason) = match denial.reason.as_str() {
        "Forbidden" => (StatusCode::FORBIDDEN, "Forbidden"),
        "Unauthorized" => (StatusCode::UNAUTHORIZED, "Unauthorized"),
        "RequestEntityTooLarge" => (StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge"),
        _ => (StatusCode::UNPROCESSABLE_ENTITY, "Invalid"),
    };
    request.forbidden(&message).with_reason(code, reason).with_causes(vec![json!({ "message": message })])
}

/// Runs the expressions of a policy with one parameter.
fn judge(policy: &Policy, facts: &Facts<'_>) -> Outcome {
    let mut outcome = Outcome::default();
    match policy.conditions.hold(facts) {
        Ok(true) => {}
        Ok(false) => return outcome,
        Err(error) => {
            outcome.unmet.push((0, error, String::new()));
            return outcome;
        }
    }
    let compiled = policy.compiled();
    let mut budget = Budget::new(POLICY_BUDGET);
    for (index, (validation, (program, message))) in policy.validations.iter().zip(&compiled.validations).enumerate() {
        match evaluate(facts, program, &validation.expression, &mut budget) {
            Ok(Cel::Bool(true)) => {}
            Ok(_) => {
                let own = message
                    .as_ref()
                    .and_then(|program| program.as_ref().ok())
                    .and_then(|program| facts.evaluate(program, &mut budget).ok());
                outcome.unmet.push((index, text(validation, own), validation.reason.clone()));
            }
            Err(_) if policy.ignores_failure => {}
            Err(error) => outcome.unmet.push((index, error, String::new())),
        }
    }
    let mut budget = Budget::new(POLICY_BUDGET);
    for (annotation, program) in policy.annotations.iter().zip(&compiled.annotations) {
        match evaluate(facts, program, &annotation.value_expression, &mut budget) {
            Ok(Cel::Null) => {}
            Ok(Cel::String(text)) => {
                let text = text.trim();
                if !text.is_empty() {
                    outcome.annotations.push((annotation.key.clone(), cut(text, ANNOTATION_MAX).to_owned()));
                }
            }
            Err(_) if policy.ignores_failure => {}
            Err(error) => outcome.failed_annotations.push(error),
            Ok(other) => outcome.failed_annotations.push(format!(
                "valueExpression '{}' resulted in unsupported return type: {}. Return type must be either string or null.",
                annotation.value_expression,
                other.type_name()
            )),
        }
    }
    outcome
}

fn evaluate<'a>(
    facts: &Facts<'a>,
    program: &Result<Program, String>,
    source: &str,
    budget: &mut Budget,
) -> Result<Cel<'a>, String> {
    let program = program.as_ref().map_err(|error| format!("compilation error: {error}"))?;
    facts.evaluate(program, budget).map_err(|error| match error {
        Failure::Exceeded if budget.left() == 0 => OUT_OF_BUDGET.to_owned(),
        error => format!("expression '{source}' resulted in error: {error}"),
    })
}

/// What the client receives: the text that `messageExpression` gave if it is fit to be shown, else the message, else the expression.
fn text(validation: &Validation, own: Option<Cel<'_>>) -> String {
    if let Some(Cel::String(text)) = &own {
        let text = text.trim();
        if !text.is_empty() && text.len() <= MESSAGE_MAX && !text.contains('\n') {
            return text.to_owned();
        }
    }
    match validation.message.trim() {
        "" => format!("failed expression: {}", validation.expression.trim()),
        message => message.to_owned(),
    }
}

/// The first bytes of a text, without half a character.
fn cut(text: &str, length: usize) -> &str {
    &text[..text.floor_char_boundary(length)]
}
