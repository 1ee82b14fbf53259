//! Definitions in the groups of the Kubernetes project need an approval, or the statement that there is none (KEP-2337).

use coracle_apimachinery::conditions;
use coracle_apimachinery::field::{FieldError, quote};
use coracle_apimachinery::json::text;
use serde_json::Value;

const ANNOTATION: &str = "api-approved.kubernetes.io";

/// The names are part of the condition's reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Missing,
    Invalid,
    Unapproved,
    Approved,
}

fn annotation(definition: &Value) -> &str {
    text(&definition["metadata"]["annotations"], ANNOTATION)
}

/// The state and its message; none outside of the protected groups.
fn state(definition: &Value) -> Option<(State, String)> {
    let group = text(&definition["spec"], "group");
    let is_within = |domain| group.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    if !["k8s.io", "kubernetes.io"].into_iter().any(is_within) {
        return None;
    }
    let has_host = |(scheme, rest): (&str, &str)| !scheme.is_empty() && !rest.is_empty() && !rest.starts_with('/');
    let must = format!("protected groups must have approval annotation {}", quote(ANNOTATION));
    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    Some(match annotation(definition) {
        "" => (State::Missing, format!("{must}, {see}")),
        why if why.starts_with("unapproved") => (State::Unapproved, format!("not approved: {}", quote(why))),
        url if url.split_once("://").is_some_and(has_host) => (State::Approved, format!("approved in {url}")),
        _ => (State::Invalid, format!("{must} with either a URL or a reason starting with \"unapproved\", {see}")),
    })
}

/// What is wrong with the annotation, unless it was wrong in the same way before.
pub fn check(new: &Value, old: Option<&Value>) -> Option<FieldError> {
    let before = old.and_then(state).map(|(before, _)| before);
    let (now, message) = state(new).filter(|(now, _)| Some(*now) != before)?;
    let path = format!("metadata.annotations[{ANNOTATION}]");
    match now {
        State::Missing => Some(FieldError::required(path, message)),
        State::Invalid => Some(FieldError::invalid(path, annotation(new), message)),
        State::Unapproved | State::Approved => None,
    }
}

/// Reports the state in the status. A new definition gets it with the update that accepts its names.
pub fn set_condition(definition: &mut Value) {
    let Some((state, message)) = state(definition) else { return };
    let (kind, reason) = ("KubernetesAPIApprovalPolicyConformant", format!("{state:?}Annotation"));
    conditions::set_json(definition, kind, state == State::Approved, &reason, &message);
}
