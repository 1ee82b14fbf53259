//! The parameters with which a binding runs its policy.

use super::definition::{Binding, Policy};
use crate::Request;
use coracle_apimachinery::selector::Selector;
use serde_json::Value;

/// The objects that a binding names: one run of the policy for each. A single `null` when the policy has no parameters.
///
/// # Errors
/// They cannot be found, in upstream's words.
pub async fn collect(policy: &Policy, binding: &Binding, request: &Request<'_>) -> Result<Vec<Value>, String> {
    let (Some(kind), Some(wanted)) = (&policy.param_kind, &binding.param_ref) else { return Ok(vec![Value::Null]) };
    let Some(is_namespaced) = request.interfaces.is_namespaced(kind) else {
        return Err(format!("paramKind kind `{}, Kind={}` not known", kind.api_version(), kind.name));
    };
    let namespace = match (is_namespaced, wanted.namespace.as_str(), request.namespace) {
        (false, "", _) => "",
        (false, ..) => {
            return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".to_owned());
        }
        (true, "", "") => {
            return Err(
                "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".to_owned()
            );
        }
        (true, "", own) => own,
        (true, named, _) => named,
    };
    let found = if wanted.name.is_empty() {
        let selector = wanted.selector.as_ref().ok_or("one of name or selector must be provided")?;
        let selector = Selector::from_json(selector).ok_or("the selector of paramRef is not valid")?;
        request.interfaces.select(kind, namespace, &selector).await
    } else {
        request.interfaces.get(kind, namespace, &wanted.name).await.map(|found| found.into_iter().collect())
    };
    let found = found.map_err(|status| status.to_string())?;
    if found.is_empty() && wanted.parameter_not_found_action == "Deny" {
        return Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned());
    }
    Ok(found)
}
