//! Warnings about volumes, claims, storage classes and CSI drivers.

use serde_json::Value;

use super::{COMPARED_MAX, Warnings, cluster};
use crate::field::Field;
use crate::volume::OLD_CLASS;

const USE_CLASS_NAME: &str = "deprecated since v1.8; use \"storageClassName\" attribute instead";
/// Removed volume plug-ins: field, its name in the warning, and the minor versions that deprecated and removed it.
/// Upstream does not warn about the first two in PersistentVolumes.
const REMOVED: [(&str, &str, u8, u8); 8] = [
    ("flocker", "flocker", 22, 25),
    ("quobyte", "quobyte", 22, 25),
    ("photonPersistentDisk", "photonPersistentDisk", 11, 16),
    ("scaleIO", "scaleIO", 16, 22),
    ("storageos", "storageOS", 22, 25),
    ("glusterfs", "glusterfs", 25, 26),
    ("cephfs", "cephfs", 28, 31),
    ("rbd", "rbd", 28, 31),
];

fn removed_plugins(volume: &Field, plugins: &[(&str, &str, u8, u8)], out: &mut Warnings) {
    for (_, name, deprecated, removed) in plugins.iter().filter(|(key, ..)| volume.get(key).is_set()) {
        out.at(&volume.get(name), &format_args!("deprecated in v1.{deprecated}, non-functional in v1.{removed}+"));
    }
}

/// The volumes in a pod's spec.
pub(super) fn pod_volumes(spec: &Field, out: &mut Warnings) {
    let volumes = spec.get("volumes");
    for volume in volumes.items() {
        out.if_set(&volume.get("gitRepo"), "deprecated in v1.11, and disabled by default in v1.33+");
        removed_plugins(&volume, &REMOVED, out);
        volume.each("ephemeral.volumeClaimTemplate.spec", &mut |claim| claim_spec(claim, out));
    }
    volumes.items().for_each(|volume| overlapping_files(&volume, out));
}

/// What puts files into a volume: field, name in the warning, and where its paths are.
const FILE_SOURCES: [(&str, &str, &str); 4] = [
    ("configMap", "ConfigMap", "items[].path"),
    ("secret", "Secret", "items[].path"),
    ("downwardAPI", "DownwardAPI", "items[].path"),
    ("serviceAccountToken", "ServiceAccountToken", "path"),
];

/// A file of a volume. It displays as its source: `ConfigMap "settings"`.
struct File<'v> {
    path: &'v str,
    kind: &'static str,
    source: &'v Value,
}

impl std::fmt::Display for File<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.source.get("name").or(self.source.get("secretName")).and_then(Value::as_str) {
            Some(name) => write!(f, "{} {name:?}", self.kind),
            None => f.write_str(self.kind),
        }
    }
}

fn overlapping_files(volume: &Field, out: &mut Warnings) {
    let (name, projections) = (volume.get("name").value, volume.get("projected.sources"));
    let mut files = Vec::new();
    for holder in projections.items().chain([*volume]) {
        if holder.is_empty() {
            out.add(&format_args!("volume {name} (Projected) has no sources provided"));
        }
        for (key, kind, paths) in FILE_SOURCES {
            let source = holder.get(key);
            source.each(paths, &mut |path| {
                files.push(File { path: path.text().trim_end_matches('/'), kind, source: source.value })
            });
        }
    }
    let contains = |outer: &str, inner: &str| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    for (index, file) in files.iter().enumerate().take(COMPARED_MAX) {
        for other in
            files[..index].iter().filter(|other| contains(other.path, file.path) || contains(file.path, other.path))
        {
            let (path, with) = (file.path, other.path);
            if projections.is_set() {
                out.add(&format_args!(
                    "volume {name} (Projected): overlapping paths: {path:?} ({file}) with {with:?} ({other})"
                ));
            } else {
                out.add(&format_args!("volume {name} ({file}): overlapping paths: {path:?} with {with:?}"));
            }
        }
    }
}

/// PersistentVolumes.
pub fn volume(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    let (annotations, policy) = (new.get("metadata.annotations"), new.get("spec.persistentVolumeReclaimPolicy"));
    out.if_set(&annotations.key(OLD_CLASS), USE_CLASS_NAME);
    let options = annotations.key("volume.beta.kubernetes.io/mount-options");
    out.if_set(&options, "deprecated since v1.31; use \"mountOptions\" attribute instead");
    if policy.text() == "Recycle" {
        out.at(&policy, &"The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.");
    }
    let keys = "spec.nodeAffinity.required.nodeSelectorTerms[].matchExpressions[].key";
    new.each(keys, &mut |key| cluster::node_label_key(key, out));
    removed_plugins(&new.get("spec"), &REMOVED[2..], out);
}

/// PersistentVolumeClaims.
pub fn claim(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    out.if_set(&new.get("metadata.annotations").key(OLD_CLASS), USE_CLASS_NAME);
    claim_spec(&new.get("spec"), out);
}

pub(super) fn claim_spec(spec: &Field, out: &mut Warnings) {
    out.if_fractional(&spec.get("resources.requests").key("storage"));
    out.if_fractional(&spec.get("resources.limits").key("storage"));
}

/// StorageClasses.
pub fn class(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    new.each("allowedTopologies[].matchLabelExpressions[].key", &mut |key| cluster::node_label(key, key.text(), out));
}

/// CSIStorageCapacities.
pub fn capacity(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    new.each("nodeTopology.matchExpressions[].key", &mut |key| cluster::node_label_key(key, out));
    let labels = new.get("nodeTopology.matchLabels");
    labels.entries().for_each(|(key, _)| cluster::node_label(&labels.get(key), key, out));
}

/// CSIDrivers. The warning about a field without effect is not upstream's.
pub fn driver(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    let requests = new.get("spec.tokenRequests");
    let are_new = !requests.is_empty() && old.is_none_or(|old| old["spec"]["tokenRequests"] != *requests.value);
    if are_new && !new.get("spec.serviceAccountTokenInSecrets").is_set() {
        out.add(&"spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to prevent possible logging of tokens in volume attributes");
    }
    let period = new.get("spec.nodeAllocatableUpdatePeriodSeconds");
    out.if_set(&period, "has no effect; Coracle reads a driver's volume limit only when it registers");
}
