//! What selects and configures devices: DeviceClasses, and the spec of a ResourceClaim.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use coracle_cel::device::Selector;
use serde_json::Value;

use super::errors::Errors;
use super::{ITEMS_MAX, formats, taint};
use crate::field::Field;
use crate::gated::Gated;
use crate::value::list;

const SUBREQUESTS_MAX: usize = 8;
/// Bytes of an expression and of opaque parameters.
const TEXT_MAX: usize = 10 * 1024;

/// The fields that are still off upstream, in the claim at this path.
pub(super) const fn alpha(below: &'static str) -> Gated {
    const FIELDS: &[&str] = &["requests[].exactly.derivedAttributes", "requests[].firstAvailable[].derivedAttributes"];
    Gated::new(below, FIELDS)
}

/// `old` is the stored spec. Its selectors are not compiled again, so that they cannot prevent other changes.
pub(super) fn class(spec: &Field, old: Option<&Value>, errors: &mut Errors) {
    let selectors = spec.get("selectors");
    if old.is_none_or(|old| old["selectors"] != *selectors.value) {
        errors.items(&selectors, ITEMS_MAX, &selector);
    }
    errors.items(&spec.get("config"), ITEMS_MAX, &configuration);
    spec.each("extendedResourceName", &mut |name| {
        name.check(&mut errors.declared, formats::declared_extended_resource)
    });
}

pub(super) fn stricter_class(new: &Value, old: Option<&Value>) -> ErrorList {
    let (mut errors, spec) = (ErrorList::new(), Field::new(&new["spec"], "spec"));
    if old.is_none_or(|old| old["spec"]["selectors"] != new["spec"]["selectors"]) {
        costs(&spec, &mut errors);
    }
    errors
}

/// The rules for `spec.devices` that earlier releases lacked.
pub(super) fn stricter(devices: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    for request in devices.get("requests").items().take(ITEMS_MAX) {
        costs(&request.get("exactly"), &mut errors);
        request.get("firstAvailable").items().take(SUBREQUESTS_MAX).for_each(|one| costs(&one, &mut errors));
    }
    for path in ["constraints[].matchAttribute", "constraints[].distinctAttribute"] {
        devices.each(path, &mut |attribute| {
            if let Some((domain, _)) = attribute.text().split_once('/')
                && names::dns1123_subdomain(&domain.to_lowercase()).is_empty()
            {
                formats::declared_domain(attribute, domain, &mut errors);
            }
        });
    }
    errors
}

/// Refuses the selectors of a class or a request whose estimated cost exceeds that of one evaluation.
fn costs(owner: &Field, errors: &mut ErrorList) {
    for selector in owner.get("selectors").items().take(ITEMS_MAX) {
        let expression = selector.get("cel.expression");
        let text = expression.text();
        if text.len() <= TEXT_MAX && Selector::compile_new(text).is_ok_and(|compiled| compiled.is_too_complex()) {
            errors.push(expression.forbidden("too complex, exceeds cost limit"));
        }
    }
}

fn selector(selector: &Field, errors: &mut Errors) {
    let expression = selector.get("cel.expression");
    if !expression.is_set() {
        errors.written.push(selector.get("cel").required(""));
    } else if expression.text().len() > TEXT_MAX {
        errors.written.push(FieldError::too_long(expression.to_string(), TEXT_MAX));
    } else if let Err(why) = Selector::compile_new(expression.text()) {
        errors.written.push(expression.invalid(why));
    }
}

pub(super) fn configuration(configuration: &Field, errors: &mut Errors) {
    let (opaque, parameters) = (configuration.get("opaque"), configuration.get("opaque.parameters"));
    if !opaque.is_set() {
        return errors.written.push(opaque.required(""));
    }
    formats::declared_driver(&opaque.get("driver"), &mut errors.declared);
    if !parameters.is_set() {
        errors.written.push(parameters.required(""));
    } else {
        opaque_object(&parameters, &mut errors.written);
    }
}

pub(super) fn opaque_object(data: &Field, errors: &mut ErrorList) {
    if data.value.to_string().len() > TEXT_MAX {
        errors.push(FieldError::too_long(data.to_string(), TEXT_MAX));
    } else if !data.value.is_object() {
        errors.push(FieldError::invalid(data.to_string(), "<value omitted>", "must be a valid JSON object"));
    }
}

/// `spec.devices` of a claim.
pub(super) fn devices(devices: &Field, errors: &mut Errors) {
    let requests = devices.get("requests");
    errors.map(&requests, ITEMS_MAX, "resource.DeviceRequest", &["name"], &request);
    errors.items(&devices.get("constraints"), ITEMS_MAX, &|constraint, errors| {
        references(requests.list(), constraint, errors);
        let attributes = [constraint.get("matchAttribute"), constraint.get("distinctAttribute")];
        for attribute in attributes.iter().filter(|attribute| attribute.is_set()) {
            formats::declared_attribute(attribute, &mut errors.declared);
        }
        if !attributes.iter().any(Field::is_set) {
            let why =
                r#"exactly one of "matchAttribute" or "distinctAttribute" is required, but multiple fields are set"#;
            errors.written.push(constraint.required(why));
        }
    });
    errors.items(&devices.get("config"), ITEMS_MAX, &|one, errors| {
        references(requests.list(), one, errors);
        configuration(one, errors);
    });
}

/// The `requests` to which a constraint or a configuration applies.
pub(super) fn references(requests: &[Value], owner: &Field, errors: &mut Errors) {
    errors.set(&owner.get("requests"), ITEMS_MAX, &|name, errors| reference(requests, name, &mut errors.written));
}

pub(super) fn reference(requests: &[Value], reference: &Field, errors: &mut ErrorList) {
    let mut candidates = (reference.text().matches('/').count() < 2).then_some(requests);
    if candidates.is_some() {
        for name in reference.text().split('/') {
            reference.with(&name.into()).check(errors, names::dns1123_label);
            let found = candidates.and_then(|all| all.iter().take(ITEMS_MAX).find(|one| one["name"] == name));
            candidates = found.map(|one| list(one, "/firstAvailable"));
        }
    }
    if candidates.is_none() {
        errors.push(reference.invalid(
            "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'",
        ));
    }
}

fn request(request: &Field, errors: &mut Errors) {
    const ONE: &str = "exactly one of `exactly` or `firstAvailable` is required";
    request.get("name").check(&mut errors.written, names::dns1123_label);
    let (exactly, first) = (request.get("exactly"), request.get("firstAvailable"));
    match (exactly.is_set(), !first.is_empty()) {
        (false, false) => errors.written.push(request.required(ONE)),
        (true, true) => {
            let why = format!("{ONE}, but multiple fields are set");
            errors.written.push(FieldError::invalid(request.to_string(), (), why));
        }
        (true, false) => {
            exactly.get("deviceClassName").check_required(&mut errors.written, names::dns1123_subdomain);
            selection(&exactly, errors);
        }
        (false, true) => errors.map(&first, SUBREQUESTS_MAX, "resource.DeviceSubRequest", &["name"], &subrequest),
    }
}

fn subrequest(request: &Field, errors: &mut Errors) {
    request.get("name").check(&mut errors.written, names::dns1123_label);
    request.get("deviceClassName").check_required(&mut errors.declared, formats::declared_subdomain);
    selection(request, errors);
}

/// What an exact request and a subrequest have in common.
fn selection(request: &Field, errors: &mut Errors) {
    errors.items(&request.get("selectors"), ITEMS_MAX, &selector);
    let (mode, count) = (request.get("allocationMode"), request.get("count"));
    match mode.text() {
        "All" if count.is_set() => {
            errors.written.push(count.invalid("must not be specified when allocationMode is 'All'"))
        }
        "ExactCount" if count.int() < Some(1) => errors.written.push(count.invalid("must be greater than zero")),
        _ => mode.check_one_of(&mut errors.declared, &["All", "ExactCount"]),
    }
    taint::tolerations(&request.get("tolerations"), errors);
}
