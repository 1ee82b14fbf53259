//! Parts of a ResourceClaim that need more than the right to write it.

use std::collections::{BTreeSet, HashMap};

use coracle_apimachinery::device_claim::MAX_DEVICES;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_auth::token_nodes::NODE_NAME;
use coracle_auth::{Attributes, Decision, UserInfo};
use serde_json::Value;

use super::status::{DeviceId, device_id};
use crate::Context;
use crate::field::Field;
use crate::value::list;

/// Administrative access in `spec.devices` of a new claim or template.
pub(super) fn admin_request(context: &Context<'_>, devices: &Field) -> Option<FieldError> {
    let index = devices.get("requests").items().position(|request| request.get("exactly.adminAccess").truth())?;
    admin_access(context, "spec.devices.requests", index)
}

/// The same in a new allocation.
pub(super) fn admin_allocation(context: &Context<'_>, new: &Value, old: &Value) -> Option<FieldError> {
    let find = |claim: &Value| {
        list(claim, "/status/allocation/devices/results").iter().position(|result| result["adminAccess"] == true)
    };
    admin_access(context, "status.allocation.devices.results", find(new).filter(|_| find(old).is_none())?)
}

/// Administrative access reaches devices that others use, so the namespace must be labelled for it (KEP-5018).
fn admin_access(context: &Context<'_>, list: &str, index: usize) -> Option<FieldError> {
    const LABEL: &str = "resource.kubernetes.io/admin-access";
    let namespace = context.authorizer.objects().get::<Value>("", "namespaces", "", context.namespace);
    let is_allowed = namespace.ok().flatten().is_some_and(|found| found["metadata"]["labels"][LABEL] == "true");
    let why = format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace");
    (!is_allowed).then(|| FieldError::forbidden(format!("{list}[{index}].adminAccess"), why))
}

/// Allocating needs the synthetic subresource `binding`, and reporting on a device `driver` with its driver's name.
pub(super) fn of_status(context: &Context<'_>, new: &Value, old: &Value) -> ErrorList {
    if context.subresource != "status" {
        return ErrorList::new();
    }
    let decide = |attributes: &Attributes<'_>| context.authorizer.authorize(context.identity, attributes);
    let writer = Writer { user: context.identity.user(), verb: context.verb, decide: &decide };
    writer.refusals(context.namespace, &new["status"], &old["status"])
}

/// Who writes a status, and how.
pub(super) struct Writer<'a> {
    pub user: &'a UserInfo,
    pub verb: &'a str,
    pub decide: &'a dyn Fn(&Attributes<'_>) -> Decision,
}

impl Writer<'_> {
    pub fn refusals(&self, namespace: &str, new: &Value, old: &Value) -> ErrorList {
        let (mut errors, verb) = (ErrorList::new(), self.verb);
        if ["allocation", "reservedFor"].into_iter().any(|key| new[key] != old[key])
            && let Err(why) = self.check(verb, "binding", "", "")
        {
            let what = r#"changing status.allocation or status.reservedFor requires resource="resourceclaims/binding""#;
            errors.push(FieldError::forbidden(
                "status.allocation",
                format!(r#"{what}, verb="{verb}" permission: {why}"#),
            ));
        }
        // Deallocation removes the reports of all drivers.
        if new["allocation"].is_null() {
            return errors;
        }
        let mut verbs = vec![format!("arbitrary-node:{verb}")];
        if self.is_on_node_of(&new["allocation"]) {
            verbs.insert(0, format!("associated-node:{verb}"));
        }
        // Each check may call a webhook, and a status with more drivers is invalid anyway.
        for driver in changed_drivers(new, old).into_iter().take(2 * MAX_DEVICES) {
            let mut results = verbs.iter().map(|verb| self.check(verb, "driver", namespace, driver));
            if let Some(Err(why)) = results.next()
                && results.all(|result| result.is_err())
            {
                let what = r#"changing status.devices requires resource="resourceclaims/driver""#;
                let why = format!(r#"{what}, verb="[{}]" permission: {why}"#, verbs.join(" "));
                errors.push(FieldError::forbidden("status.devices", why));
            }
        }
        errors
    }

    /// The error is the message of a 403.
    fn check(&self, verb: &str, subresource: &str, namespace: &str, name: &str) -> Result<(), String> {
        let (group, version, resource) = ("resource.k8s.io", "v1", "resourceclaims");
        let of_kind = Attributes { group, version, resource, is_resource: true, ..Attributes::default() };
        let attributes = Attributes { verb, subresource, namespace, name, ..of_kind };
        let decision = (self.decide)(&attributes);
        if decision.allowed { Ok(()) } else { Err(attributes.forbidden_message(self.user, &decision.reason)) }
    }

    /// Whether the writer's token is bound to the only node that the allocation selects.
    fn is_on_node_of(&self, allocation: &Value) -> bool {
        let nodes = self.user.extra.get(NODE_NAME).filter(|_| self.user.as_service_account().is_some());
        let Some([node]) = nodes.map(Vec::as_slice) else { return false };
        let [term] = list(allocation, "/nodeSelector/nodeSelectorTerms") else { return false };
        let ([], [field]) = (list(term, "/matchExpressions"), list(term, "/matchFields")) else { return false };
        let is_only_value = matches!(list(field, "/values"), [value] if value.as_str() == Some(node.as_str()));
        field["key"] == "metadata.name" && field["operator"] == "In" && is_only_value
    }
}

/// The drivers of the entries of `status.devices` that are added, changed or removed.
fn changed_drivers<'a>(new: &'a Value, old: &'a Value) -> BTreeSet<&'a str> {
    let mut stored: HashMap<DeviceId<'a>, &Value> =
        list(old, "/devices").iter().map(|one| (device_id(one), one)).collect();
    let mut drivers = BTreeSet::new();
    for device in list(new, "/devices") {
        let id = device_id(device);
        if stored.remove(&id) != Some(device) {
            drivers.insert(id[0]);
        }
    }
    drivers.extend(stored.into_keys().map(|id| id[0]));
    drivers
}
