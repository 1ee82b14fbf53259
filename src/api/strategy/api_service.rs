//! APIServices: `kube-aggregator/pkg/apis/apiregistration/validation`.

use super::field::Field;
use super::{NameRule, Strategy};
use coracle_apimachinery::conditions::set_json;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;

/// The groups of the API server itself, which nobody else can serve.
const OWN_GROUPS: [&str; 2] = ["", "apiregistration.k8s.io"];

/// APIServices.
pub static API_SERVICE: Strategy = Strategy {
    status_keeps_metadata: true,
    prepare_create: |_, new| {
        if new["spec"]["service"].is_null() {
            set_local(new);
        }
    },
    validate_create: |context, new| validate(context.name, new),
    validate_update: |context, new, _| match context.subresource {
        "status" => validate_status(new),
        _ => validate(context.name, new),
    },
    names: NameRule::PathSegment,
    unconditional_update: false,
    ..Strategy::DEFAULT
};

/// Says that this server answers for the group and version.
pub fn set_local(service: &mut Value) {
    set_json(service, "Available", true, "Local", "Local APIServices are always available");
}

fn validate(name: &str, object: &Value) -> ErrorList {
    let root = Field::new(object, "");
    let spec = root.get("spec");
    let (group, version) = (spec.get("group"), spec.get("version"));
    let mut errors = ErrorList::new();
    let wanted = format!("{}.{}", version.text(), group.text());
    if name != wanted && !name.is_empty() {
        let why = format!("must be `spec.version+\".\"+spec.group`: {wanted:?}");
        errors.push(FieldError::invalid("metadata.name", name, why));
    }
    if group.text().is_empty() && version.text() != "v1" {
        errors.push(group.required("only v1 may have an empty group and it better be legacy kube"));
    }
    group.check_set(&mut errors, names::dns1123_subdomain);
    version.check(&mut errors, names::dns1035_label);
    for (field, most) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1_000)] {
        let priority = spec.get(field);
        if !(1..=most).contains(&priority.int().unwrap_or(0)) {
            let value = priority.int().unwrap_or(0);
            let why = format!("must be positive and less than {most}");
            errors.push(FieldError::invalid(priority.to_string(), value, why));
        }
    }
    let (bundle, skips) = (spec.get("caBundle"), spec.get("insecureSkipTLSVerify"));
    let service = spec.get("service");
    if !service.is_set() {
        if !bundle.is_empty() {
            let size = format!("{} bytes", bundle.text().trim_end_matches('=').len() * 3 / 4);
            errors.push(FieldError::invalid(bundle.to_string(), size, "local APIServices may not have a caBundle"));
        }
        if skips.truth() {
            errors.push(skips.invalid("local APIServices may not have insecureSkipTLSVerify"));
        }
        return errors;
    }
    for part in ["namespace", "name"] {
        let part = service.get(part);
        if part.is_empty() {
            errors.push(part.required(""));
        }
    }
    let port = service.get("port");
    if !(1..=65_535).contains(&port.int().unwrap_or(0)) {
        errors.push(port.invalid("port is not valid: must be between 1 and 65535, inclusive"));
    }
    if skips.truth() && !bundle.is_empty() {
        errors.push(skips.invalid("may not be true if caBundle is present"));
    }
    if errors.is_empty() && OWN_GROUPS.contains(&group.text()) {
        errors.push(service.forbidden("this group is served by the API server itself"));
    }
    errors
}

fn validate_status(object: &Value) -> ErrorList {
    let root = Field::new(object, "");
    let conditions = root.get("status.conditions");
    let mut errors = ErrorList::new();
    for condition in conditions.items() {
        let (status, known) = (condition.get("status"), ["True", "False", "Unknown"]);
        if !known.contains(&status.text()) {
            errors.push(status.not_supported(&known));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn faults(name: &str, spec: Value) -> Vec<String> {
        validate(name, &json!({ "spec": spec })).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_api_service_is_named_for_its_group_and_leads_to_a_service() {
        let service = json!({ "namespace": "a", "name": "b", "port": 443 });
        let spec = |more: Value| {
            let mut spec = json!({ "group": "g.io", "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1 });
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            spec
        };
        assert!(faults("v1.g.io", spec(json!({}))).is_empty());
        assert!(faults("v1.g.io", spec(json!({ "service": service, "caBundle": "QUJD" }))).is_empty());
        for (more, fault) in [
            (
                json!({ "caBundle": "QUJD" }),
                r#"spec.caBundle: Invalid value: "3 bytes": local APIServices may not have a caBundle"#,
            ),
            (
                json!({ "service": service, "caBundle": "QUJD", "insecureSkipTLSVerify": true }),
                "spec.insecureSkipTLSVerify: Invalid value: true: may not be true if caBundle is present",
            ),
            (
                json!({ "versionPriority": 1001 }),
                "spec.versionPriority: Invalid value: 1001: must be positive and less than 1000",
            ),
            (json!({ "service": { "namespace": "a", "port": 443 } }), "spec.service.name: Required value"),
        ] {
            assert_eq!(faults("v1.g.io", spec(more)), [fault]);
        }
        let other = r#"metadata.name: Invalid value: "v2.g.io": must be `spec.version+"."+spec.group`: "v1.g.io""#;
        assert_eq!(faults("v2.g.io", spec(json!({}))), [other]);
        let taking = faults("v1.", spec(json!({ "group": "", "service": service })));
        assert_eq!(taking, ["spec.service: Forbidden: this group is served by the API server itself"]);
    }
}
