//! PersistentVolumes and PersistentVolumeClaims.
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`source`] | kinds of volumes, those of pods too |

pub mod source;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use coracle_apimachinery::volume::HELD_BY;
use coracle_volume_types::conversion::TWO;
use coracle_volume_types::replicated::{COPIES, RECORD};
use serde_json::{Value, json};

use super::field::Field;
use super::selector::{label_selector, node_selector};
use super::value::each_mut;
use super::{Context, Strategy, internal, node, warnings};

const ACCESS_MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
/// What named the storage class before `spec.storageClassName`.
pub(crate) const OLD_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const IMMUTABLE: &str = "field is immutable";

const SOURCES: source::Kinds = source::Kinds {
    own: &[source::also("local", &["path"], |local, _, errors| source::no_backsteps(&local.get("path"), errors))],
    order: "hostPath gcePersistentDisk awsElasticBlockStore glusterfs flocker nfs rbd quobyte cephfs iscsi cinder fc \
        flexVolume azureFile vsphereVolume photonPersistentDisk portworxVolume azureDisk scaleIO local storageos csi",
    persistent: true,
};

/// PersistentVolumes.
pub static VOLUME: Strategy = Strategy {
    warnings: warnings::storage::volume,
    prepare_create: |context, new| {
        new["status"] = json!({"phase": "Pending", "lastPhaseTransitionTime": context.now});
    },
    prepare_update: |context, new, old| {
        if context.subresource == "status" && new["status"]["phase"] != old["status"]["phase"] {
            new["status"]["lastPhaseTransitionTime"] = json!(context.now);
        }
    },
    validate_create: |_, new| {
        let mut errors = volume(&Field::new(&new["spec"], "spec"), false);
        errors.extend(copies(new));
        errors
    },
    validate_update: |context, new, old| match context.subresource {
        "" => volume_update(new, old),
        _ => ErrorList::new(),
    },
    ..Strategy::DEFAULT
};

/// The access modes of a claim or volume.
fn access_modes(modes: &Field, missing: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    if modes.is_empty() {
        errors.push(modes.required(missing));
    }
    for mode in modes.list().iter().filter_map(Value::as_str).filter(|mode| !ACCESS_MODES.contains(mode)) {
        errors.push(FieldError::not_supported(modes.to_string(), mode, &ACCESS_MODES));
    }
    let known = modes.list().iter().filter_map(Value::as_str).filter(|mode| ACCESS_MODES.contains(mode));
    let (exclusive, shared): (Vec<&str>, Vec<&str>) = known.partition(|mode| *mode == "ReadWriteOncePod");
    if !exclusive.is_empty() && !shared.is_empty() {
        errors.push(modes.forbidden("may not use ReadWriteOncePod with other access modes"));
    }
    errors
}

/// The spec of a PersistentVolume; `inline` in a VolumeAttachment, where only CSI volumes may stand.
pub fn volume(spec: &Field, inline: bool) -> ErrorList {
    let mut errors = ErrorList::new();
    if inline {
        for key in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
            if !spec.get(key).is_empty() {
                errors.push(spec.get(key).forbidden("may not be specified in the context of inline volumes"));
            }
        }
        if !spec.get("csi").is_set() {
            errors.push(spec.get("csi").required("has to be specified in the context of inline volumes"));
        }
    }
    errors.extend(access_modes(&spec.get("accessModes"), ""));
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !inline {
        errors.extend(capacity(&spec.get("capacity")));
        if !policy.is_empty() {
            policy.check_one_of(&mut errors, &["Delete", "Recycle", "Retain"]);
        }
        let affinity = spec.get("nodeAffinity");
        if affinity.is_set() {
            let required = affinity.get("required");
            if required.is_set() {
                errors.extend(node_selector(&required));
            } else {
                errors.push(required.required("must specify required node constraints"));
            }
        }
    } else if !policy.is_empty() && policy.text() != "Retain" {
        errors.push(policy.forbidden("may only be Retain in the context of inline volumes"));
    }
    source::check(spec, &SOURCES, &mut errors);
    if spec.get("local").is_set() && !spec.get("nodeAffinity").is_set() {
        errors.push(spec.get("nodeAffinity").required("Local volume requires node affinity"));
    }
    if spec.get("hostPath.path").text() == "/" && policy.text() == "Recycle" {
        errors.push(policy.forbidden("may not be 'recycle' for a hostPath mount of '/'"));
    }
    if !inline {
        spec.get("storageClassName").check_set(&mut errors, names::dns1123_subdomain);
        spec.get("volumeMode").check_one_of(&mut errors, &["Block", "Filesystem"]);
    }
    let attributes = spec.get("volumeAttributesClassName");
    if attributes.is_set() {
        if attributes.is_empty() {
            errors.push(attributes.required("an empty string is disallowed"));
        }
        attributes.check_set(&mut errors, names::dns1123_subdomain);
        if !spec.get("csi").is_set() {
            errors.push(spec.get("csi").required("has to be specified when using volumeAttributesClassName"));
        }
    }
    errors
}

fn negative(amount: &Field) -> Option<FieldError> {
    let nanos = amount.quantity()?.nanos();
    let whole = i64::try_from(nanos.div_euclid(1_000_000_000)).unwrap_or(i64::MIN);
    (nanos < 0).then(|| FieldError::invalid(amount.to_string(), whole, "must be a valid resource quantity"))
}

fn capacity(capacity: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    if capacity.is_empty() {
        errors.push(capacity.required(""));
    }
    let resources = capacity.entries().count();
    if !capacity.key("storage").is_set() || resources > 1 {
        let value = if resources == 0 { Value::Null } else { capacity.value.clone() };
        errors.push(FieldError::not_supported(capacity.to_string(), value, &["storage"]));
    }
    for (_, amount) in capacity.entries() {
        errors.extend(negative(&amount));
        if amount.quantity().is_some_and(|amount| amount.nanos() <= 0) {
            errors.push(amount.invalid("must be greater than zero"));
        }
    }
    errors
}

/// What of a PersistentVolume's spec is not its source.
const NO_SOURCE: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

/// Readers of the annotation only check that it exists.
fn copies(volume: &Value) -> Option<FieldError> {
    let value = volume["metadata"]["annotations"][COPIES].as_str().filter(|value| *value != TWO)?;
    Some(FieldError::not_supported(format!("metadata.annotations[{COPIES}]"), value, &[TWO]))
}

fn volume_update(new: &Value, old: &Value) -> ErrorList {
    let (is, was) = (&new["spec"], &old["spec"]);
    let mut errors = volume(&Field::new(is, "spec"), false);
    errors.extend(copies(new));
    let source = |spec: &Value| {
        let mut source = spec.clone();
        if let Some(fields) = source.as_object_mut() {
            fields.retain(|key, _| !NO_SOURCE.contains(&key.as_str()));
        }
        source
    };
    let (mut now, before) = (source(is), source(was));
    // The secret for growing may be added later.
    if before["csi"].is_object() && before["csi"]["controllerExpandSecretRef"].is_null() {
        now["csi"].as_object_mut().map(|csi| csi.remove("controllerExpandSecretRef"));
    }
    // A move or restore switches a held local-path volume to its new folder in one write. So do a failover and a conversion.
    let may_move = [HELD_BY, RECORD].iter().any(|key| old["metadata"]["annotations"][*key].is_string());
    if now != before && !may_move {
        let changes = internal::diff("core.PersistentVolumeSource", &before, &now);
        let why = format!("spec.persistentvolumesource is immutable after creation\n{changes}");
        errors.push(FieldError::forbidden("spec.persistentvolumesource", why));
    }
    if is["volumeMode"] != was["volumeMode"] {
        errors.push(FieldError::invalid("volumeMode", is["volumeMode"].clone(), IMMUTABLE));
    }
    if !may_move && was["nodeAffinity"].is_object() && !same_affinity(&is["nodeAffinity"], &was["nodeAffinity"]) {
        let why = format!("{IMMUTABLE}, except for updating from beta label to GA");
        let error = FieldError::invalid("nodeAffinity", is["nodeAffinity"].clone(), why);
        errors.push(internal::shown_as("core.VolumeNodeAffinity", error));
    }
    if was["volumeAttributesClassName"].is_string() && is["volumeAttributesClassName"].is_null() {
        let why = "update from non-nil value to nil is forbidden";
        errors.push(FieldError::forbidden("spec.volumeAttributesClassName", why));
    }
    errors
}

/// Whether two node affinities are equal but for beta labels that were replaced by their successors.
fn same_affinity(new: &Value, old: &Value) -> bool {
    const KEYS: &str = "required.nodeSelectorTerms[].matchExpressions[].key";
    let mut keys = Vec::new();
    Field::new(new, "").each(KEYS, &mut |key| keys.push(key.text()));
    let (mut keys, mut upgraded) = (keys.into_iter(), old.clone());
    each_mut(&mut upgraded, KEYS, &mut |key| {
        let successor = key.as_str().and_then(node::label_successor).map(|(label, _)| label);
        if let Some(now) = keys.next().filter(|now| Some(*now) == successor) {
            *key = now.into();
        }
    });
    upgraded == *new
}

/// PersistentVolumeClaims: pending until bound, and a spec that only grows.
pub static CLAIM: Strategy = Strategy {
    gated: &[crate::gated::Gated::new("status", &["healthStatus"])],
    warnings: warnings::storage::claim,
    prepare_create: |_, new| {
        new["status"] = json!({"phase": "Pending"});
        agree_on_source(&mut new["spec"], None);
    },
    prepare_update: |context: &Context<'_>, new, old| {
        if context.subresource.is_empty() {
            agree_on_source(&mut new["spec"], Some(&old["spec"]));
        }
    },
    validate_create: |_, new| claim(&Field::new(&new["spec"], "spec")),
    validate_update: |context, new, old| match context.subresource {
        "" => claim_update(new, old),
        _ => claim_status(&Field::new(&new["status"], "status")),
    },
    ..Strategy::DEFAULT
};

/// `dataSource` is the older form of `dataSourceRef`: each follows the other. What only the newer one may name is dropped, as are
/// references into other namespaces (an alpha feature).
fn agree_on_source(spec: &mut Value, old: Option<&Value>) {
    let Some(fields) = spec.as_object_mut() else { return };
    let group = |source: &Value| source["apiGroup"].as_str().unwrap_or_default().to_owned();
    let is_used = |key: &str| old.is_some_and(|old| old.get(key).is_some_and(Value::is_object));
    if fields
        .get("dataSourceRef")
        .is_some_and(|source| source["namespace"].as_str().is_some_and(|name| !name.is_empty()))
        && !is_used("dataSourceRef")
    {
        fields.remove("dataSourceRef");
    }
    match (fields.get("dataSource").cloned(), fields.get("dataSourceRef").cloned()) {
        (Some(source), None) => {
            let known = matches!(
                (source["kind"].as_str(), &*group(&source)),
                (Some("PersistentVolumeClaim"), "") | (Some("VolumeSnapshot"), "snapshot.storage.k8s.io")
            );
            if known || is_used("dataSource") || is_used("dataSourceRef") {
                fields.insert("dataSourceRef".to_owned(), source);
            } else {
                fields.remove("dataSource");
            }
        }
        (None, Some(mut reference)) if reference["namespace"].as_str().is_none_or(str::is_empty) => {
            reference.as_object_mut().map(|reference| reference.remove("namespace"));
            fields.insert("dataSource".to_owned(), reference);
        }
        _ => {}
    }
}

/// The spec of a claim, also of a template.
pub fn claim(spec: &Field) -> ErrorList {
    let modes = spec.get("accessModes");
    let mut errors = access_modes(&modes, "at least 1 access mode is required");
    // Upstream's order: missing modes, the selector, wrong modes.
    let place = usize::from(modes.is_empty());
    errors.insert_all(place, label_selector(&spec.get("selector")));
    let size = spec.get("resources.requests.storage");
    let at = format!("{spec}.resources[storage]");
    if !size.is_set() {
        errors.push(FieldError::required(at, ""));
    } else if size.quantity().is_some_and(|size| size.nanos() <= 0) {
        errors.push(FieldError::invalid(at, size.value.clone(), "must be greater than zero"));
    }
    spec.get("storageClassName").check_set(&mut errors, names::dns1123_subdomain);
    spec.get("volumeMode").check_one_of(&mut errors, &["Block", "Filesystem"]);
    let (source, reference) = (spec.get("dataSource"), spec.get("dataSourceRef"));
    for one in [&source, &reference].into_iter().filter(|one| one.is_set()) {
        errors.extend(data_source(one));
    }
    let same = |key: &str| source.value.get(key) == reference.value.get(key);
    let foreign = !reference.get("namespace").is_empty();
    let why = match (source.is_set(), reference.is_set()) {
        (true, true) if foreign => Some("may not be specified when dataSourceRef.namespace is specified"),
        (true, true) if !["apiGroup", "kind", "name"].into_iter().all(same) => Some("must match dataSourceRef"),
        _ => None,
    };
    errors.extend(why.map(|why| FieldError::invalid(spec.to_string(), json!({}), why)));
    spec.get("volumeAttributesClassName").check_set(&mut errors, names::dns1123_subdomain);
    errors
}

fn data_source(source: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let (kind, group) = (source.get("kind"), source.get("apiGroup"));
    for field in [&source.get("name"), &kind].into_iter().filter(|field| field.is_empty()) {
        errors.push(field.required(""));
    }
    if group.is_empty() && kind.text() != "PersistentVolumeClaim" {
        let why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        errors.push(FieldError::invalid(source.to_string(), kind.text(), why));
    }
    group.check_set(&mut errors, names::dns1123_subdomain);
    source.get("namespace").check_set(&mut errors, names::dns1123_label);
    errors
}

fn claim_status(status: &Field) -> ErrorList {
    const RESIZE: [&str; 5] = [
        "ControllerResizeInProgress",
        "ControllerResizeInfeasible",
        "NodeResizeInProgress",
        "NodeResizeInfeasible",
        "NodeResizePending",
    ];
    let mut errors = ErrorList::new();
    let states = status.get("allocatedResourceStatuses");
    for amounts in [status.get("capacity"), status.get("allocatedResources")] {
        errors.extend(amounts.entries().filter_map(|(_, amount)| negative(&amount)));
    }
    for (resource, _) in states.entries().filter(|(_, state)| !RESIZE.contains(&state.text())) {
        errors.push(FieldError::not_supported(states.to_string(), resource, &RESIZE));
    }
    errors
}

fn claim_update(new: &Value, old: &Value) -> ErrorList {
    let mut errors = claim(&Field::new(&new["spec"], "spec"));
    let class = |claim: &Value| claim["metadata"]["annotations"].get(OLD_CLASS).cloned();
    let mut now = new["spec"].clone();
    let mut before = old["spec"].clone();
    if before["volumeName"].as_str().is_none_or(str::is_empty) {
        before["volumeName"] = now["volumeName"].clone();
    }
    // A class may be named where there was none, or move from the old annotation into the field.
    let moved = class(old).is_none_or(|class| class == now["storageClassName"]);
    if before["storageClassName"].is_null() && now["storageClassName"].is_string() && moved {
        before["storageClassName"] = now["storageClassName"].clone();
    } else if class(new) != class(old) {
        let at = format!("metadata.annotations.{OLD_CLASS}");
        errors.push(FieldError::invalid(at, class(new).unwrap_or_else(|| json!("")), IMMUTABLE));
    }
    if new["status"]["phase"] == "Bound" {
        now["resources"]["requests"]["storage"] = before["resources"]["requests"]["storage"].clone();
        now["volumeAttributesClassName"] = before["volumeAttributesClassName"].clone();
    }
    for spec in [&mut now, &mut before] {
        if let Some(fields) = spec.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
    }
    if now != before {
        let text =
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        errors.push(FieldError::forbidden(
            "spec",
            format!("{text}\n{}", internal::diff("core.PersistentVolumeClaimSpec", &before, &now)),
        ));
    }
    let size = |claim: &Value, at: &str| {
        let amount = claim.pointer(at).unwrap_or(&Value::Null);
        Field::new(amount, "").quantity().map_or(0, |size| size.nanos())
    };
    let wanted = "/spec/resources/requests/storage";
    if size(new, wanted) < size(old, wanted) && size(new, wanted) <= size(old, "/status/capacity/storage") {
        let why = "field can not be less than status.capacity";
        errors.push(FieldError::forbidden("spec.resources.requests.storage", why));
    }
    if new["spec"]["volumeMode"] != old["spec"]["volumeMode"] {
        errors.push(FieldError::invalid("volumeMode", new["spec"]["volumeMode"].clone(), IMMUTABLE));
    }
    errors
}
