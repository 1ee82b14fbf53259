//! Kinds of `resource.k8s.io` (dynamic resource allocation).

mod status;

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use coracle_cel::device::Selector;
use coracle_storage::objects::Objects;
use serde_json::Value;

use super::field::Field;
use super::gated::{self, Gated};
use super::selector::{node_selector, template_metadata};
use super::volume::source::driver_name;
use super::{Context, Strategy, fixed, warnings};

/// Requests, constraints, selectors and configurations; attributes and capacities of one device.
const ITEMS_MAX: usize = 32;
const SUBREQUESTS_MAX: usize = 8;
const DEVICES_MAX: usize = 128;
/// Bytes of an expression and of opaque parameters.
const TEXT_MAX: usize = 10 * 1024;
const IDENTIFIER_MAX: usize = 32;
const ATTRIBUTE_MAX: usize = 64;

/// DeviceClasses.
pub static CLASS: Strategy = Strategy {
    gated: &[Gated::new("spec", &["extendedResourceName"])],
    validate_create: |_, new| class(&Field::new(&new["spec"], "spec")),
    // A stored selector that does not compile must not prevent changes of the metadata.
    validate_update: |_, new, old| match new["spec"] == old["spec"] {
        true => ErrorList::new(),
        false => class(&Field::new(&new["spec"], "spec")),
    },
    generation: true,
    ..Strategy::DEFAULT
};

/// ResourceClaims.
pub static CLAIM: Strategy = Strategy {
    gated: &[gated::device_claim("spec.devices"), gated::DEVICE_STATUS],
    validate_create: |context, new| claim(context, &Field::new(new, "").get("spec.devices")),
    prepare_update: |_, new, old| status::drop_deallocated(new, old),
    validate_update: |context, new, old| match context.subresource {
        "status" => status::validate(context, new, old),
        _ => fixed::changes(context, new, old),
    },
    status_keeps_metadata: true,
    ..Strategy::DEFAULT
};

/// ResourceClaimTemplates.
pub static TEMPLATE: Strategy = Strategy {
    gated: &[gated::device_claim("spec.spec.devices")],
    validate_create: |context, new| {
        let spec = Field::new(&new["spec"], "spec");
        ErrorList::from([template_metadata(&spec.get("metadata")), claim(context, &spec.get("spec.devices"))])
    },
    ..Strategy::DEFAULT
};

/// ResourceSlices.
pub static SLICE: Strategy = Strategy {
    gated: gated::DEVICE_SLICE,
    validate_create: |_, new| slice(&Field::new(&new["spec"], "spec")),
    validate_update: |context, new, old| {
        ErrorList::from([fixed::changes(context, new, old), slice(&Field::new(&new["spec"], "spec"))])
    },
    warnings: warnings::cluster::resource_slice,
    generation: true,
    ..Strategy::DEFAULT
};

/// Checks the items of a list unless they are too many. Those that are or have names must be unique.
fn items(list: &Field, most: usize, errors: &mut ErrorList, check: &dyn Fn(&Field, &mut ErrorList)) {
    if list.list().len() > most {
        return errors.push(FieldError::too_many(list.to_string(), list.list().len(), most));
    }
    for item in list.items() {
        item.each("name", &mut |name| name.check(errors, names::dns1123_label));
        check(&item, errors);
    }
    let mut seen = HashSet::new();
    for item in list.items() {
        let name = item.value.get("name").unwrap_or(item.value);
        if name.as_str().is_some_and(|name| !seen.insert(name)) {
            errors.push(item.with(name).duplicate());
        }
    }
}

fn class(spec: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    items(&spec.get("selectors"), ITEMS_MAX, &mut errors, &selector);
    items(&spec.get("config"), ITEMS_MAX, &mut errors, &configuration);
    errors
}

fn selector(selector: &Field, errors: &mut ErrorList) {
    let expression = selector.get("cel.expression");
    if !expression.is_set() {
        errors.push(selector.get("cel").required(""));
    } else if expression.text().len() > TEXT_MAX {
        errors.push(FieldError::too_long(expression.to_string(), TEXT_MAX));
    } else if let Err(why) = Selector::compile(expression.text()) {
        errors.push(expression.invalid(why));
    }
}

fn configuration(configuration: &Field, errors: &mut ErrorList) {
    let (opaque, parameters) = (configuration.get("opaque"), configuration.get("opaque.parameters"));
    if !opaque.is_set() {
        return errors.push(opaque.required(""));
    }
    driver_name(&opaque.get("driver"), errors);
    if !parameters.is_set() {
        errors.push(parameters.required(""));
    } else {
        opaque_object(&parameters, errors);
    }
}

fn opaque_object(data: &Field, errors: &mut ErrorList) {
    if data.value.to_string().len() > TEXT_MAX {
        errors.push(FieldError::too_long(data.to_string(), TEXT_MAX));
    } else if !data.value.is_object() {
        errors.push(FieldError::invalid(data.to_string(), "<value omitted>", "must be a valid JSON object"));
    }
}

/// Administrative access reaches devices that others use, so the namespace must be labelled for it (KEP-5018).
fn admin_access(context: &Context<'_>, list: &str, index: Option<usize>) -> Option<FieldError> {
    const LABEL: &str = "resource.kubernetes.io/admin-access";
    let index = index?;
    let namespace = Objects::new(context.backend.store().clone()).get::<Value>("", "namespaces", "", context.namespace);
    let is_allowed = namespace.ok().flatten().is_some_and(|found| found["metadata"]["labels"][LABEL] == "true");
    let why = format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace");
    (!is_allowed).then(|| FieldError::forbidden(format!("{list}[{index}].adminAccess"), why))
}

fn claim(context: &Context<'_>, devices: &Field) -> ErrorList {
    let requests = devices.get("requests");
    let admin = requests.items().position(|request| request.get("exactly.adminAccess").truth());
    let mut errors = ErrorList::from_iter(admin_access(context, "spec.devices.requests", admin));
    items(&requests, ITEMS_MAX, &mut errors, &request);
    let reference = |reference: &Field, errors: &mut ErrorList| request_reference(requests.list(), reference, errors);
    items(&devices.get("constraints"), ITEMS_MAX, &mut errors, &|constraint, errors| {
        items(&constraint.get("requests"), ITEMS_MAX, errors, &reference);
        let attribute = constraint.get("matchAttribute");
        if !attribute.is_set() {
            return errors.push(attribute.required(""));
        }
        attribute_name(&attribute, attribute.text(), errors);
        if !attribute.text().contains('/') {
            errors.push(attribute.invalid("a fully qualified name must be a domain and a name separated by a slash"));
        }
    });
    items(&devices.get("config"), ITEMS_MAX, &mut errors, &|one, errors| {
        items(&one.get("requests"), ITEMS_MAX, errors, &reference);
        configuration(one, errors);
    });
    errors
}

fn request_reference(requests: &[Value], reference: &Field, errors: &mut ErrorList) {
    let mut candidates = Some(requests);
    for name in reference.text().splitn(3, '/') {
        reference.with(&name.into()).check(errors, names::dns1123_label);
        let found = candidates.and_then(|all| all.iter().take(ITEMS_MAX).find(|one| one["name"] == name));
        candidates = found.map(|one| super::value::list(one, "/firstAvailable"));
    }
    if candidates.is_none() {
        errors.push(reference.invalid(
            "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'",
        ));
    }
}

fn request(request: &Field, errors: &mut ErrorList) {
    const ONE: &str = "exactly one of `exactly` or `firstAvailable` is required";
    let (exactly, first) = (request.get("exactly"), request.get("firstAvailable"));
    match (exactly.is_set(), first.is_set()) {
        (false, false) => errors.push(request.required(ONE)),
        (true, true) => {
            errors.push(FieldError::invalid(request.to_string(), (), format!("{ONE}, but multiple fields are set")))
        }
        (true, false) => exact_request(&exactly, errors),
        (false, true) => items(&first, SUBREQUESTS_MAX, errors, &exact_request),
    }
}

fn exact_request(request: &Field, errors: &mut ErrorList) {
    request.get("deviceClassName").check_required(errors, names::dns1123_subdomain);
    items(&request.get("selectors"), ITEMS_MAX, errors, &selector);
    let (mode, count) = (request.get("allocationMode"), request.get("count"));
    match mode.text() {
        "All" if count.is_set() => errors.push(count.invalid("must not be specified when allocationMode is 'All'")),
        "ExactCount" if count.int() < Some(1) => errors.push(count.invalid("must be greater than zero")),
        _ => mode.check_one_of(errors, &["All", "ExactCount"]),
    }
}

/// A C identifier, with or without a driver's domain.
fn attribute_name(field: &Field, name: &str, errors: &mut ErrorList) {
    let (domain, name) = name.split_once('/').map_or((None, name), |(domain, name)| (Some(domain), name));
    if let Some(domain) = domain {
        driver_name(&field.with(&domain.into()), errors);
    }
    if name.len() > IDENTIFIER_MAX {
        errors.push(FieldError::too_long(field.to_string(), IDENTIFIER_MAX));
    }
    if !field.with(&name.into()).matches("^[A-Za-z_][A-Za-z0-9_]*$") {
        let why = "a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')";
        errors.push(FieldError::invalid(field.to_string(), name, why));
    }
}

fn slice(spec: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    driver_name(&spec.get("driver"), &mut errors);
    pool_name(&spec.get("pool.name"), &mut errors);
    let (count, generation) = (spec.get("pool.resourceSliceCount"), spec.get("pool.generation"));
    if count.int() < Some(1) {
        errors.push(count.invalid("must be greater than zero"));
    }
    if generation.int() < Some(0) {
        errors.push(generation.invalid("must be greater than or equal to zero"));
    }
    nodes(spec, &mut errors);
    items(&spec.get("devices"), DEVICES_MAX, &mut errors, &device);
    errors
}

fn pool_name(pool: &Field, errors: &mut ErrorList) {
    match pool.text().len() {
        0 => errors.push(pool.required("")),
        length if length > names::SUBDOMAIN_MAX => {
            errors.push(FieldError::too_long(pool.to_string(), names::SUBDOMAIN_MAX))
        }
        _ => pool.text().split('/').for_each(|part| pool.with(&part.into()).check(errors, names::dns1123_subdomain)),
    }
}

/// The nodes that can use a slice's devices.
fn nodes(spec: &Field, errors: &mut ErrorList) {
    const ONE: &str = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    let (name, selector, all) = (spec.get("nodeName"), spec.get("nodeSelector"), spec.get("allNodes"));
    if name.value == "" {
        errors.push(name.invalid("must be either unset or set to a non-empty string"));
    }
    name.check_set(errors, names::dns1123_subdomain);
    if selector.is_set() {
        errors.extend(node_selector(&selector));
        let terms = selector.get("nodeSelectorTerms");
        if terms.list().len() != 1 {
            errors.push(terms.invalid("must have exactly one node selector term"));
        }
    }
    if all.is_set() && !all.truth() {
        errors.push(all.invalid("must be either unset or set to true"));
    }
    let ways = [("`nodeName`", !name.is_empty()), ("`nodeSelector`", selector.is_set()), ("`allNodes`", all.truth())];
    let used: Vec<&str> = ways.iter().filter(|(_, is_used)| *is_used).map(|(name, _)| *name).collect();
    match used.len() {
        0 => errors.push(spec.required(ONE)),
        1 => {}
        _ => errors.push(FieldError::invalid(
            "spec",
            format!("{{{}}}", used.join(", ")),
            format!("{ONE}, but multiple fields are set"),
        )),
    }
}

fn device(device: &Field, errors: &mut ErrorList) {
    const ONE: &str = "exactly one value must be specified";
    const SEMVER: &str = r"^(0|[1-9]\d*)(\.(0|[1-9]\d*)){2}(-[-.0-9A-Za-z]+)?(\+[-.0-9A-Za-z]+)?$";
    let (attributes, capacity) = (device.get("attributes"), device.get("capacity"));
    let count = attributes.entries().chain(capacity.entries()).count();
    if count > ITEMS_MAX {
        let why = format!("the total number of attributes and capacities must not exceed {ITEMS_MAX}");
        return errors.push(FieldError::invalid(device.to_string(), count, why));
    }
    for (name, attribute) in attributes.entries() {
        attribute_name(&attribute, name, errors);
        let version = attribute.get("version");
        if version.is_set() && !version.matches(SEMVER) {
            errors.push(version.invalid("must be a string compatible with semver.org spec 2.0.0"));
        }
        for text in [attribute.get("string"), version].iter().filter(|text| text.text().len() > ATTRIBUTE_MAX) {
            errors.push(FieldError::too_long(text.to_string(), ATTRIBUTE_MAX));
        }
        match attribute.entries().count() {
            0 => errors.push(FieldError::invalid(attribute.to_string(), "", ONE)),
            1 => {}
            _ => errors.push(super::internal::shown_as("resource.DeviceAttribute", attribute.invalid(ONE))),
        }
    }
    capacity.entries().for_each(|(name, amount)| attribute_name(&amount, name, errors));
}
