//! ResourceSlices: devices, the nodes that reach them, and the counters that their partitions share (KEP-4815).

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;

use super::errors::{Errors, fits};
use super::{ITEMS_MAX, capacity, formats, taint};
use crate::field::Field;
use crate::gated::Gated;
use crate::selector::node_selector;
use crate::volume::source::driver_name;

const DEVICES_MAX: usize = 128;
/// In a slice where one has taints or consumes counters.
const LARGE_DEVICES_MAX: usize = 64;
/// Bytes of a value.
const ATTRIBUTE_MAX: usize = 64;
const TAINTS_MAX: usize = 16;
const COUNTER_SETS_MAX: usize = 8;
const CONSUMED_SETS_MAX: usize = 2;
const COUNTERS_MAX: usize = 32;
const BINDING_CONDITIONS_MAX: usize = 4;
/// What earlier releases took for a version.
const LOOSE_SEMVER: &str = r"^(0|[1-9]\d*)(\.(0|[1-9]\d*)){2}(-[-.0-9A-Za-z]+)?(\+[-.0-9A-Za-z]+)?$";
const NO_SEMVER: &str = "must be a string compatible with semver.org spec 2.0.0";
const ONLY_TRUE: &str = "must be either unset or set to true";

pub(super) const GATED: &[Gated] = &[
    Gated::new("spec", &["partitionTypeAttribute", "skipNodeOperations"]),
    Gated::new(
        "spec.devices[]",
        &[
            "nodeAllocatableResources",
            "consumesCounters[].compatibilityGroups",
            "attributes[].bools",
            "attributes[].ints",
            "attributes[].strings",
            "attributes[].versions",
        ],
    ),
];

/// `changes` are the refusals for fixed fields. `old` is the stored spec, or null.
pub(super) fn validate(spec: &Field, old: &Value, changes: ErrorList, errors: &mut Errors) {
    driver_name(&spec.get("driver"), &mut errors.written);
    pool(&spec.get("pool"), &mut errors.written);
    errors.written.extend(changes);
    slice_nodes(spec, &mut errors.written);
    let (devices, sets) = (spec.get("devices"), spec.get("sharedCounters"));
    if devices.is_set() && sets.is_set() {
        errors.written.push(FieldError::invalid("spec", "", "only one of `sharedCounters` or `devices` is allowed"));
    }
    let is_large = devices.items().any(|one| !one.get("taints").is_empty() || !one.get("consumesCounters").is_empty());
    if fits(&devices, if is_large { LARGE_DEVICES_MAX } else { DEVICES_MAX }, &mut errors.written) {
        let selects_nodes = spec.get("perDeviceNodeSelection").truth();
        for one in devices.items() {
            let stored = old["devices"].as_array().into_iter().flatten().find(|old| old["name"] == one.value["name"]);
            device(&one, stored, selects_nodes, errors);
        }
        let mut seen = HashSet::new();
        for one in devices.items().filter(|one| !seen.insert(one.value["name"].as_str())) {
            errors.written.push(one.with(&one.value["name"]).duplicate());
        }
    }
    errors.map(&sets, COUNTER_SETS_MAX, "resource.CounterSet", &["name"], &|set, errors| counters(set, "name", errors));
}

/// Versions with an empty identifier, or with a leading zero in a numeric one.
pub(super) fn stricter(spec: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    spec.each("devices[].attributes[].version", &mut |version| {
        let (release, build) = version.text().split_once('+').unwrap_or((version.text(), "0"));
        let pre_release = release.split_once('-').map_or("0", |(_, rest)| rest);
        let is_padded = |id: &str| id.len() > 1 && id.starts_with('0') && id.bytes().all(|c| c.is_ascii_digit());
        let is_wrong =
            pre_release.split('.').any(|id| id.is_empty() || is_padded(id)) || build.split('.').any(str::is_empty);
        if is_wrong && version.matches(LOOSE_SEMVER) {
            errors.push(version.invalid(NO_SEMVER));
        }
    });
    errors
}

fn pool(pool: &Field, errors: &mut ErrorList) {
    formats::pool(&pool.get("name"), errors);
    let (count, generation) = (pool.get("resourceSliceCount"), pool.get("generation"));
    if count.int() < Some(1) {
        errors.push(count.invalid("must be greater than zero"));
    }
    if generation.int() < Some(0) {
        errors.push(generation.invalid("must be greater than or equal to zero"));
    }
}

fn slice_nodes(spec: &Field, errors: &mut ErrorList) {
    const ONE: &str = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    node_name_and_selector(spec, "must be either unset or set to a non-empty string", errors);
    let terms = spec.get("nodeSelector.nodeSelectorTerms");
    if spec.get("nodeSelector").is_set() && terms.list().len() != 1 {
        errors.push(terms.invalid("must have exactly one node selector term"));
    }
    let several = format!("{ONE}, but multiple fields are set");
    one_way_to_nodes(spec, &["allNodes", "perDeviceNodeSelection"], [ONE, several.as_str()], errors);
}

fn device_nodes(device: &Field, selects_nodes: bool, errors: &mut ErrorList) {
    const ONE: &str = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
    if selects_nodes {
        node_name_and_selector(device, "must not be empty", errors);
        one_way_to_nodes(device, &["allNodes"], [ONE, ONE], errors);
    } else if ["nodeName", "nodeSelector", "allNodes"].iter().any(|name| device.get(name).is_set()) {
        let why = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        errors.push(FieldError::invalid(device.to_string(), (), why));
    }
}

fn node_name_and_selector(owner: &Field, if_empty: &str, errors: &mut ErrorList) {
    let name = owner.get("nodeName");
    if name.value == "" {
        errors.push(name.invalid(if_empty));
    }
    name.check_set(errors, names::dns1123_subdomain);
    owner.each("nodeSelector", &mut |selector| errors.extend(node_selector(selector)));
}

/// Requires exactly one of the node's name, a selector and `flags`.
fn one_way_to_nodes(owner: &Field, flags: &[&str], [if_none, if_several]: [&str; 2], errors: &mut ErrorList) {
    let mut used = Vec::new();
    used.extend((!owner.get("nodeName").is_empty()).then_some("nodeName"));
    used.extend(owner.get("nodeSelector").is_set().then_some("nodeSelector"));
    for name in flags {
        let flag = owner.get(name);
        match flag.value.as_bool() {
            Some(true) => used.push(*name),
            Some(false) => errors.push(flag.invalid(ONLY_TRUE)),
            None => {}
        }
    }
    match used.len() {
        0 => errors.push(owner.required(if_none)),
        1 => {}
        _ => errors.push(FieldError::invalid(owner.to_string(), braced(&used), if_several)),
    }
}

/// Names of fields as errors list them.
fn braced(names: &[&str]) -> String {
    format!("{{`{}`}}", names.join("`, `"))
}

fn device(device: &Field, old: Option<&Value>, selects_nodes: bool, errors: &mut Errors) {
    device.get("name").check(&mut errors.written, names::dns1123_label);
    let (attributes, capacities) = (device.get("attributes"), device.get("capacity"));
    let count = attributes.entries().chain(capacities.entries()).count();
    if count > ITEMS_MAX {
        let why = format!("the total number of attributes and capacities must not exceed {ITEMS_MAX}");
        return errors.written.push(FieldError::invalid(device.to_string(), count, why));
    }
    for (name, one) in attributes.entries() {
        formats::attribute(&attributes, name, &mut errors.written);
        attribute(&one, errors);
    }
    // A driver may stop sharing a device and keep its policies, which then have no effect.
    let is_changed = old.is_none_or(|old| old["capacity"] != device.value["capacity"]);
    for (name, one) in capacities.entries().filter(|_| is_changed) {
        formats::attribute(&capacities, name, &mut errors.written);
        capacity::validate(&one, device.get("allowMultipleAllocations").truth(), &mut errors.written);
    }
    errors.map(
        &device.get("consumesCounters"),
        CONSUMED_SETS_MAX,
        "resource.DeviceCounterConsumption",
        &["counterSet"],
        &|set, errors| counters(set, "counterSet", errors),
    );
    let taints = device.get("taints");
    if fits(&taints, TAINTS_MAX, &mut errors.written) {
        taints.items().for_each(|one| taint::taint(&one, errors));
    }
    device_nodes(device, selects_nodes, &mut errors.written);
    binding_conditions(device, errors);
}

fn attribute(attribute: &Field, errors: &mut Errors) {
    const ALL: &str = "`int`, `bool`, `string`, `version`, `ints`, `bools`, `strings`, `versions`";
    for name in ["string", "version"] {
        let text = attribute.get(name);
        if name == "version" && text.is_set() && !text.matches(LOOSE_SEMVER) {
            errors.written.push(text.invalid(NO_SEMVER));
        }
        if text.text().len() > ATTRIBUTE_MAX {
            errors.written.push(FieldError::too_long(text.to_string(), ATTRIBUTE_MAX));
        }
    }
    let used: Vec<&str> =
        ["int", "bool", "string", "version"].into_iter().filter(|name| attribute.get(name).is_set()).collect();
    let (shown, why) = match used.len() {
        0 => (String::new(), format!("must specify one of: {ALL}")),
        1 => return,
        _ => (braced(&used), format!("must specify exactly one of: {ALL}")),
    };
    errors.declared.push(FieldError::invalid(attribute.to_string(), shown, why));
}

/// A set of shared counters, or what a device consumes of one. `name` is the field that names the set.
fn counters(set: &Field, name: &str, errors: &mut Errors) {
    set.get(name).check_required(&mut errors.declared, formats::declared_label);
    let counters = set.get("counters");
    match counters.entries().count() {
        0 => errors.declared.push(counters.required("")),
        1..=COUNTERS_MAX => {
            for (key, _) in counters.entries() {
                counters.with(&Value::from(key)).check(&mut errors.declared, formats::declared_label);
            }
        }
        count => errors.written.push(FieldError::too_many(counters.to_string(), count, COUNTERS_MAX)),
    }
}

/// Of a device, or of its copy in an allocation (KEP-5007).
pub(super) fn binding_conditions(owner: &Field, errors: &mut Errors) {
    let lists = [owner.get("bindingConditions"), owner.get("bindingFailureConditions")];
    for list in &lists {
        errors
            .items(list, BINDING_CONDITIONS_MAX, &|one, errors| one.check(&mut errors.written, names::qualified_name));
    }
    let ([success, failure], errors) = (&lists, &mut errors.written);
    let (mut awaited, mut feared) = (HashSet::new(), HashSet::new());
    errors.extend(success.items().filter(|one| !awaited.insert(one.text())).map(|one| one.duplicate()));
    for one in failure.items() {
        if !feared.insert(one.text()) {
            errors.push(one.duplicate());
        }
        if awaited.contains(one.text()) {
            errors.push(one.invalid("bindingFailureConditions must not overlap with bindingConditions"));
        }
    }
    match (success.is_empty(), failure.is_empty()) {
        (true, false) => errors.push(success.invalid("bindingConditions are required to use bindingFailureConditions")),
        (false, true) => errors.push(failure.invalid("bindingFailureConditions are required to use bindingConditions")),
        _ => {}
    }
}
