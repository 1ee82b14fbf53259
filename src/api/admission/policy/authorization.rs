//! Nobody reads through a policy what they may not read: whoever names a kind of parameters, or the parameters themselves, must have
//! a right to them.

use crate::interfaces::GroupVersion;
use crate::{Request, World};
use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::status::Status;
use coracle_auth::Attributes;
use coracle_auth::identity::SYSTEM_MASTERS;
use serde_json::Value;

/// Refuses policies and bindings that refer to more than their writer may see.
///
/// # Errors
/// 422, in upstream's words.
pub fn check(world: &World, request: &Request<'_>) -> Result<(), Status> {
    let is_written = request.creates() || request.updates();
    if request.group != "admissionregistration.k8s.io" || !is_written || !request.subresource.is_empty() {
        return Ok(());
    }
    let user = request.identity.user();
    let (spec, old) = (&request.object["spec"], request.old.map_or(&Value::Null, |old| &old["spec"]));
    let keeps = |key: &str| spec[key] == old[key];
    let refused = match request.resource {
        _ if user.in_group(SYSTEM_MASTERS) => None,
        "validatingadmissionpolicies" | "mutatingadmissionpolicies"
            if spec["paramKind"].is_object() && !keeps("paramKind") =>
        {
            let (api_version, kind) = kind_of(&spec["paramKind"]);
            let may = may(world, request, &spec["paramKind"], ("get", "*", "*"));
            let why = "permission on all objects of the referenced paramKind";
            let name = &user.name;
            (!may).then(|| {
                let text = format!("user {name} must have \"get\" {why} (kind={kind}, apiVersion={api_version})");
                FieldError::forbidden("spec.paramKind", text)
            })
        }
        "validatingadmissionpolicybindings" | "mutatingadmissionpolicybindings"
            if spec["paramRef"].is_object() && !(keeps("paramRef") && keeps("policyName")) =>
        {
            let policies = request.resource.replace("policybindings", "policies");
            let policy_name = spec["policyName"].as_str().unwrap_or_default();
            let policy: Option<Value> = world.get(request.group, &policies, "", policy_name)?;
            let is_missing = policy.is_none();
            let text = |key: &str| spec["paramRef"][key].as_str().unwrap_or_default();
            let verb = if text("name").is_empty() { "list" } else { "get" };
            let kind = policy.map_or(Value::Null, |mut policy| policy["spec"]["paramKind"].take());
            let may = may(world, request, &kind, (verb, text("namespace"), text("name")));
            (!may).then(|| {
                let lack = format!("user {} does not have {verb:?} permission", user.name);
                let text = if is_missing {
                    let cause = format!("unable to get policy {policy_name} to determine minimum required permissions");
                    format!("{cause} and {lack} for all groups, versions and resources")
                } else {
                    format!("{lack} on the object referenced by paramRef")
                };
                FieldError::forbidden("spec.paramRef", text)
            })
        }
        _ => None,
    };
    refused.map_or(Ok(()), |error| Err(Status::invalid(request.group, request.kind, request.name, &[error])))
}

fn kind_of(kind: &Value) -> (&str, &str) {
    (kind["apiVersion"].as_str().unwrap_or_default(), kind["kind"].as_str().unwrap_or_default())
}

/// Whether the caller may read objects of a kind; a kind that nobody knows stands for all.
fn may(world: &World, request: &Request<'_>, kind: &Value, (verb, namespace, name): (&str, &str, &str)) -> bool {
    let (api_version, kind) = kind_of(kind);
    let kind = GroupVersion::parse(api_version, kind);
    let resource = request.interfaces.resource_of(&kind);
    let is_known = !kind.name.is_empty();
    let attributes = Attributes {
        verb,
        group: if is_known { &kind.group } else { "*" },
        version: if is_known { &kind.version } else { "*" },
        resource: resource.as_deref().unwrap_or("*"),
        namespace,
        name,
        is_resource: true,
        ..Attributes::default()
    };
    world.authorizer.authorize(request.identity, &attributes).allowed
}
