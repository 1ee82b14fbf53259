//! Kinds of `storage.k8s.io`.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use coracle_apimachinery::ordering::Gather;
use serde_json::{Value, json};

use super::device::formats::declared_driver;
use super::field::Field;
use super::gated::Gated;
use super::selector::label_selector;
use super::value::list;
use super::volume::{self, source::driver_name};
use super::{Context, Strategy, declarative, fixed, internal, warnings};

/// Parameters of a class: how many, and how many bytes together.
const PARAMETERS_MAX: usize = 512;
const PARAMETERS_SIZE_MAX: usize = 256 * 1024;
const ERROR_MAX: usize = 1024;
const NODE_ID_MAX: usize = 256;

/// What the kind says of a new object, and of a changed one beside the fields that stay.
macro_rules! checked {
    ($check:expr) => {
        Strategy {
            validate_create: |_, new| $check(&Field::new(new, "")),
            validate_update: |context: &Context<'_>, new, old| {
                ErrorList::from([$check(&Field::new(new, "")), fixed::changes(context, new, old)])
            },
            ..Strategy::DEFAULT
        }
    };
}

/// StorageClasses.
pub static CLASS: Strategy = Strategy { warnings: warnings::storage::class, ..checked!(storage_class) };
/// VolumeAttributesClasses.
pub static ATTRIBUTES_CLASS: Strategy = checked!(attributes_class);
/// CSIDrivers.
pub static DRIVER: Strategy = Strategy {
    warnings: warnings::storage::driver,
    unconditional_update: false,
    generation: true,
    counts_from_zero: true,
    ..checked!(driver)
};
/// CSINodes.
pub static NODE: Strategy = Strategy {
    gated: &[Gated::new("status", &["storageHealth"])],
    status_keeps_metadata: true,
    validate_update: |_, new, old| ErrorList::from([node(&Field::new(new, "")), changed_drivers(new, old)]),
    unconditional_update: false,
    ..checked!(node)
};
/// CSIStorageCapacities.
pub static CAPACITY: Strategy =
    Strategy { warnings: warnings::storage::capacity, unconditional_update: false, ..checked!(capacity) };
/// VolumeAttachments.
pub static ATTACHMENT: Strategy =
    Strategy { unconditional_update: false, status_keeps_metadata: true, ..checked!(attachment) };

fn storage_class(class: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    provisioner(&class.get("provisioner"), &mut errors);
    parameters(&class.get("parameters"), &mut errors);
    if !class.get("reclaimPolicy").is_empty() {
        class.get("reclaimPolicy").check_one_of(&mut errors, &["Delete", "Retain"]);
    }
    class.get("volumeBindingMode").check_one_of(&mut errors, &["Immediate", "WaitForFirstConsumer"]);
    let mut seen = BTreeSet::new();
    for term in class.get("allowedTopologies").items() {
        let labels = topology(&term.get("matchLabelExpressions"), &mut errors);
        if !seen.insert(labels) {
            errors.push(FieldError::duplicate(term.get("matchLabelExpressions").to_string(), ""));
        }
    }
    declarative::missing_last(errors, &["provisioner"])
}

fn topology<'v>(requirements: &Field<'v, '_>, errors: &mut ErrorList) -> BTreeMap<&'v str, BTreeSet<&'v str>> {
    let mut labels = BTreeMap::new();
    for requirement in requirements.items() {
        let (key, values) = (requirement.get("key"), requirement.get("values"));
        if values.is_empty() {
            errors.push(values.required(""));
        }
        let mut seen = BTreeSet::new();
        for value in values.items() {
            if !seen.insert(value.text()) {
                errors.push(value.duplicate());
            }
        }
        key.check(errors, names::qualified_name);
        if labels.insert(key.text(), seen).is_some() {
            errors.push(key.duplicate());
        }
    }
    labels
}

fn provisioner(provisioner: &Field, errors: &mut ErrorList) {
    provisioner.with(&provisioner.text().to_lowercase().into()).check_required(errors, names::qualified_name);
}

fn parameters(parameters: &Field, errors: &mut ErrorList) {
    if parameters.entries().count() > PARAMETERS_MAX {
        errors.push(FieldError::too_long(parameters.to_string(), PARAMETERS_MAX));
        return;
    }
    for (key, _) in parameters.entries().filter(|(key, _)| key.is_empty()) {
        errors.push(FieldError::invalid(parameters.to_string(), key, "field can not be empty."));
    }
    if size(parameters) > PARAMETERS_SIZE_MAX {
        errors.push(FieldError::too_long(parameters.to_string(), PARAMETERS_SIZE_MAX));
    }
}

/// Bytes of a map of texts.
fn size(map: &Field) -> usize {
    map.entries().map(|(key, value)| key.len() + value.text().len()).sum()
}

fn attributes_class(class: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let map = class.get("parameters");
    provisioner(&class.get("driverName"), &mut errors);
    parameters(&map, &mut errors);
    if map.is_empty() {
        errors.push(map.required("must contain at least one key/value pair"));
    }
    errors
}

fn driver(driver: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let spec = driver.get("spec");
    spec.get("fsGroupPolicy").check_one_of(&mut errors, &["File", "None", "ReadWriteOnceWithFSType"]);
    let (requests, modes) = (spec.get("tokenRequests"), spec.get("volumeLifecycleModes"));
    let mut audiences = BTreeSet::new();
    for request in requests.items() {
        let (audience, seconds) = (request.get("audience"), request.get("expirationSeconds"));
        if !audiences.insert(audience.text()) {
            errors.push(FieldError::duplicate(audience.to_string(), audience.text()));
            continue;
        }
        match seconds.int() {
            Some(..600) => errors.push(seconds.invalid("may not specify a duration less than 10 minutes")),
            Some(0x1_0000_0001..) => {
                errors.push(seconds.invalid("may not specify a duration larger than 2^32 seconds"))
            }
            _ => {}
        }
    }
    for mode in modes.list().iter().filter_map(Value::as_str).filter(|mode| !["Persistent", "Ephemeral"].contains(mode))
    {
        errors.push(FieldError::not_supported(modes.to_string(), mode, &["Persistent", "Ephemeral"]));
    }
    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.int().is_some_and(|seconds| seconds < 10) {
        errors.push(period.invalid("must be greater than or equal to 10 seconds"));
    }
    let secrets = spec.get("serviceAccountTokenInSecrets");
    if secrets.is_set() && requests.is_empty() {
        errors.push(secrets.invalid("serviceAccountTokenInSecrets is set but no tokenRequests are specified"));
    }
    errors
}

fn node(node: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let drivers = node.get("spec.drivers");
    let mut names_seen = BTreeSet::new();
    for driver in drivers.items() {
        let (name, id) = (driver.get("name"), driver.get("nodeID"));
        driver_name(&name, &mut errors);
        if id.is_empty() {
            errors.push(id.required(""));
        }
        if id.text().len() > NODE_ID_MAX {
            errors.push(id.invalid(format!("must be {NODE_ID_MAX} characters or less")));
        }
        driver.get("allocatable.count").check_not_negative(&mut errors);
        if !names_seen.insert(name.text()) {
            errors.push(name.duplicate());
        }
        let mut keys = BTreeSet::new();
        for key in driver.get("topologyKeys").list().iter().filter_map(Value::as_str) {
            if key.is_empty() {
                errors.push(driver.required(""));
            }
            if !keys.insert(key) {
                errors.push(FieldError::duplicate(driver.to_string(), key));
            }
            let faults = names::qualified_name(key).into_iter();
            errors.extend(faults.map(|why| FieldError::invalid(driver.to_string(), key, why)));
        }
    }
    errors
}

/// Of a driver that stays on a node only `allocatable` may change.
fn changed_drivers(new: &Value, old: &Value) -> ErrorList {
    let identity = |driver: &Value| json!({"name": driver["name"], "nodeID": driver["nodeID"], "topologyKeys": list(driver, "/topologyKeys")});
    let before: BTreeMap<_, _> =
        list(old, "/spec/drivers").iter().map(|one| (one["name"].as_str(), identity(one))).gather();
    let mut errors = ErrorList::new();
    for driver in list(new, "/spec/drivers") {
        if before.get(&driver["name"].as_str()).is_some_and(|was| *was != identity(driver)) {
            let mut shown = driver.clone();
            shown["allocatable"] = Value::Null;
            let error = FieldError::invalid("spec.drivers", shown, "field is immutable");
            errors.push(internal::shown_as("storage.CSINodeDriver", error));
        }
    }
    errors
}

fn capacity(capacity: &Field) -> ErrorList {
    let mut errors = label_selector(&capacity.get("nodeTopology"));
    capacity.get("storageClassName").check(&mut errors, names::dns1123_subdomain);
    let amount = capacity.get("capacity");
    if amount.quantity().is_some_and(|amount| amount.nanos() < 0) {
        errors.push(amount.invalid("must be greater than or equal to 0"));
    }
    errors
}

fn attachment(attachment: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let (spec, status) = (attachment.get("spec"), attachment.get("status"));
    let (attacher, source) = (spec.get("attacher"), spec.get("source"));
    let (volume, inline) = (source.get("persistentVolumeName"), source.get("inlineVolumeSpec"));
    const ONE: &str = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (volume.is_set(), inline.is_set()) {
        (false, false) => errors.push(source.required(ONE)),
        (true, true) => errors.push(source.forbidden(ONE)),
        (true, false) if volume.is_empty() => {
            errors.push(volume.required("must specify non empty persistentVolumeName"));
        }
        (true, false) => {}
        (false, true) => errors.extend(volume::volume(&inline, true)),
    }
    spec.get("nodeName").check(&mut errors, names::dns1123_subdomain);
    let metadata = status.get("attachmentMetadata");
    if size(&metadata) > PARAMETERS_SIZE_MAX {
        errors.push(FieldError::too_long(metadata.to_string(), PARAMETERS_SIZE_MAX));
    }
    for key in ["attachError", "detachError"] {
        let message = status.get(key);
        if message.get("message").text().len() > ERROR_MAX {
            errors.push(FieldError::too_long(message.get("message").to_string(), ERROR_MAX));
        }
    }
    if volume.is_set() {
        volume.check(&mut errors, names::dns1123_subdomain);
    }
    declared_driver(&attacher, &mut errors);
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn texts(check: fn(&Field) -> ErrorList, object: Value) -> Vec<String> {
        check(&Field::new(&object, "")).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_class_names_its_provisioner() {
        assert!(texts(storage_class, json!({"provisioner": "Example.com/nfs"})).is_empty());
        assert_eq!(texts(storage_class, json!({})), ["provisioner: Required value"]);
        let odd = json!({"provisioner": "a", "reclaimPolicy": "Recycle", "volumeBindingMode": "Later"});
        assert_eq!(texts(storage_class, odd).len(), 2);
    }

    #[test]
    fn an_attachment_has_one_source() {
        let with =
            |source: Value| texts(attachment, json!({"spec": {"attacher": "a", "nodeName": "n", "source": source}}));
        assert!(with(json!({"persistentVolumeName": "pv"})).is_empty());
        assert!(with(json!({}))[0].starts_with("spec.source: Required value: must specify exactly one"));
    }

    #[test]
    fn a_driver_is_listed_once_on_a_node() {
        let driver = json!({"name": "csi.example.com", "nodeID": "n"});
        assert!(texts(node, json!({"spec": {"drivers": [driver]}})).is_empty());
        assert_eq!(
            texts(node, json!({"spec": {"drivers": [driver, driver]}})),
            ["spec.drivers[1].name: Duplicate value: \"csi.example.com\""]
        );
    }
}
