//! Volumes of pods.

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;

use super::env::{field_reference, resource_reference};
use crate::certificate::{pod_request, trust_bundle};
use crate::field::Field;
use crate::selector::template_metadata;
use crate::volume::claim;
use crate::volume::source::{self, Kinds, Source, also, needs, no_backsteps};

const MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";
/// Field paths that a file may take from the pod.
const FILE_FIELDS: [&str; 5] =
    ["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

const SOURCES: Kinds = Kinds {
    own: OF_PODS,
    order: "emptyDir hostPath gitRepo gcePersistentDisk awsElasticBlockStore secret nfs iscsi glusterfs flocker \
        persistentVolumeClaim rbd cinder cephfs quobyte downwardAPI fc flexVolume configMap azureFile vsphereVolume \
        photonPersistentDisk portworxVolume azureDisk storageos projected scaleIO csi ephemeral image",
    persistent: false,
};

/// What only pods have.
const OF_PODS: &[Source] = &[
    also("emptyDir", &[], |source, _, errors| {
        let limit = source.get("sizeLimit");
        if limit.quantity().is_some_and(|limit| limit.nanos() < 0) {
            errors.push(limit.forbidden("SizeLimit field must be a valid resource quantity"));
        }
    }),
    also("gitRepo", &["repository"], |source, _, errors| descending_path(&source.get("directory"), errors)),
    also("secret", &["secretName"], |source, _, errors| keys(source, errors)),
    also("configMap", &["name"], |source, _, errors| keys(source, errors)),
    needs("persistentVolumeClaim", &["claimName"]),
    also("downwardAPI", &[], |source, _, errors| {
        mode(&source.get("defaultMode"), errors);
        // Upstream leaves the index of the file out.
        source.get("items").items().for_each(|file| pod_file(&source.with(file.value), errors));
    }),
    also("projected", &[], |source, _, errors| projected(source, errors)),
    also("ephemeral", &[], |source, _, errors| {
        let template = source.get("volumeClaimTemplate");
        if !template.is_set() {
            errors.push(template.required(""));
            return;
        }
        errors.extend(template_metadata(&template.get("metadata")));
        errors.extend(claim(&template.get("spec")));
    }),
    also("image", &[], |source, _, errors| {
        source.get("pullPolicy").check_required_one_of(errors, &["Always", "IfNotPresent", "Never"]);
    }),
];

/// Checks all volumes of a pod (`pod` is its name, empty in a template) and returns those that mounts may name.
pub(super) fn all<'v>(volumes: &Field<'v, '_>, pod: &str, errors: &mut ErrorList) -> HashMap<&'v str, &'v Value> {
    // A longer name is refused anyway, and would be copied for each volume.
    let pod = &pod[..pod.floor_char_boundary(2 * names::SUBDOMAIN_MAX)];
    let mut valid = HashMap::new();
    let made: HashSet<String> = volumes
        .items()
        .filter(|volume| !pod.is_empty() && volume.get("ephemeral").is_set())
        .map(|volume| format!("{pod}-{}", volume.get("name").text()))
        .collect();
    for volume in volumes.items() {
        let name = volume.get("name");
        let mut faults = ErrorList::new();
        source::check(&volume, &SOURCES, &mut faults);
        if !pod.is_empty() {
            of_pod(&volume, pod, &mut faults);
        }
        name.check_required(&mut faults, names::dns1123_label);
        if valid.contains_key(name.text()) {
            faults.push(name.duplicate());
        }
        if faults.is_empty() {
            valid.insert(name.text(), volume.value);
        }
        errors.extend(faults);
        let claimed = volume.get("persistentVolumeClaim.claimName");
        if made.contains(claimed.text()) {
            errors.push(claimed.invalid("must not reference a PVC that gets created for an ephemeral volume"));
        }
    }
    valid
}

/// A relative path that does not climb.
pub(super) fn descending_path(path: &Field, errors: &mut ErrorList) {
    if path.text().starts_with('/') {
        errors.push(path.invalid("must be a relative path"));
    }
    no_backsteps(path, errors);
}

/// Where a file lies in a volume: not where the kubelet keeps its own.
fn file_path(path: &Field, errors: &mut ErrorList) {
    descending_path(path, errors);
    if path.text().starts_with("..") && !path.text().starts_with("../") {
        errors.push(path.invalid("must not start with '..'"));
    }
}

fn mode(mode: &Field, errors: &mut ErrorList) {
    if mode.int().is_some_and(|bits| !(0..=0o777).contains(&bits)) {
        errors.push(mode.invalid(MODE));
    }
}

/// Mode and items of a Secret or ConfigMap.
fn keys(source: &Field, errors: &mut ErrorList) {
    mode(&source.get("defaultMode"), errors);
    for item in source.get("items").items() {
        for field in [item.get("key"), item.get("path")].iter().filter(|field| field.is_empty()) {
            errors.push(field.required(""));
        }
        file_path(&item.get("path"), errors);
        mode(&item.get("mode"), errors);
    }
}

/// A file with something of the pod in it.
fn pod_file(file: &Field, errors: &mut ErrorList) {
    let (path, of_pod, of_container) = (file.get("path"), file.get("fieldRef"), file.get("resourceFieldRef"));
    if path.is_empty() {
        errors.push(path.required(""));
    }
    file_path(&path, errors);
    match (of_pod.is_set(), of_container.is_set()) {
        (true, both) => {
            field_reference(&of_pod, &FILE_FIELDS, errors);
            if both {
                let why = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.push(FieldError::invalid(file.to_string(), "resource", why));
            }
        }
        (false, true) => resource_reference(&of_container, true, errors),
        (false, false) => errors.push(file.required("one of fieldRef and resourceFieldRef is required")),
    }
    mode(&file.get("mode"), errors);
}

fn projected(volume: &Field, errors: &mut ErrorList) {
    const KINDS: [&str; 6] =
        ["secret", "configMap", "downwardAPI", "serviceAccountToken", "clusterTrustBundle", "podCertificate"];
    mode(&volume.get("defaultMode"), errors);
    let mut paths = HashSet::new();
    for projection in volume.get("sources").items() {
        let kinds = KINDS.into_iter().filter(|kind| projection.get(kind).is_set());
        for kind in kinds.clone() {
            let source = projection.get(kind);
            match kind {
                "secret" | "configMap" => {
                    if source.get("name").is_empty() {
                        errors.push(source.get("name").required(""));
                    }
                    keys(&source, errors);
                }
                "downwardAPI" => {
                    source.get("items").items().for_each(|file| pod_file(&source.with(file.value), errors));
                }
                "serviceAccountToken" => token(volume, &source, errors),
                "clusterTrustBundle" => trust_bundle(&source, errors),
                _ => certificate(&source, errors),
            }
            let items = source.get("items");
            let files = items.list().iter().map(|item| &item["path"]);
            let own = ["path", "credentialBundlePath", "keyPath", "certificateChainPath"];
            let own = own.iter().filter(|_| kind != "serviceAccountToken").map(|key| source.get(key).value);
            for path in files.chain(own).filter_map(Value::as_str).filter(|path| !path.is_empty()) {
                if !paths.insert(path) && !errors.is_full() {
                    let blamed = if matches!(kind, "secret" | "configMap") { source.get("name").text() } else { path };
                    errors.push(FieldError::invalid(volume.to_string(), blamed, "conflicting duplicate paths"));
                }
            }
        }
        if kinds.count() > 1 {
            errors.push(projection.forbidden("may not specify more than 1 volume type per source"));
        }
    }
}

fn token(volume: &Field, source: &Field, errors: &mut ErrorList) {
    let seconds = source.get("expirationSeconds");
    match seconds.int() {
        Some(..600) => errors.push(seconds.invalid("may not specify a duration less than 10 minutes")),
        Some(0x1_0000_0001..) => errors.push(seconds.invalid("may not specify a duration larger than 2^32 seconds")),
        _ => {}
    }
    // Upstream reports the path as one of the volume.
    let path = source.get("path").below(volume);
    if path.is_empty() {
        errors.push(path.required(""));
    }
    file_path(&path, errors);
}

fn trust_bundle(source: &Field, errors: &mut ErrorList) {
    trust_bundle::projection(source, errors);
    let path = source.get("path");
    if path.is_empty() {
        errors.push(path.required(""));
    }
    file_path(&path, errors);
}

fn certificate(source: &Field, errors: &mut ErrorList) {
    pod_request::projection(source, errors);
    let paths = ["credentialBundlePath", "keyPath", "certificateChainPath"];
    if paths.iter().all(|key| source.get(key).is_empty()) {
        let why = "specify at least one of credentialBundlePath, keyPath, and certificateChainPath";
        errors.push(source.required(why));
    }
    paths.iter().for_each(|key| file_path(&source.get(key), errors));
}

/// What a template may still leave open.
fn of_pod(volume: &Field, pod: &str, errors: &mut ErrorList) {
    let (name, reference) = (volume.get("name"), volume.get("image.reference"));
    if volume.get("ephemeral").is_set() && !name.is_empty() {
        let claim = format!("{pod}-{}", name.text());
        errors.extend(
            names::dns1123_subdomain(&claim).iter().map(|why| name.invalid(format!("PVC name {claim:?}: {why}"))),
        );
    }
    if volume.get("image").is_set() && reference.is_empty() {
        errors.push(reference.required(""));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn texts(volume: Value) -> Vec<String> {
        let mut errors = ErrorList::new();
        all(&Field::new(&json!([volume]), "volumes"), "pod", &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_volume_has_one_source_with_what_it_needs() {
        assert!(texts(json!({"name": "a", "emptyDir": {}})).is_empty());
        assert!(texts(json!({"name": "a", "nfs": {"server": "s", "path": "/"}})).is_empty());
        assert_eq!(texts(json!({"name": "a"})), ["volumes[0]: Required value: must specify a volume type"]);
        assert_eq!(
            texts(json!({"name": "a", "emptyDir": {}, "hostPath": {"path": "/"}})),
            ["volumes[0].hostPath: Forbidden: may not specify more than 1 volume type"]
        );
        assert_eq!(texts(json!({"name": "a", "rbd": {"image": "i"}})), ["volumes[0].rbd.monitors: Required value"]);
        assert_eq!(texts(json!({"name": "a", "csi": {}})), ["volumes[0].csi.driver: Required value"]);
    }

    #[test]
    fn projected_files_do_not_cover_each_other() {
        let item = json!([{"key": "k", "path": "p"}]);
        let sources = json!([{"secret": {"name": "s", "items": item}}, {"configMap": {"name": "c", "items": item}}]);
        assert_eq!(
            texts(json!({"name": "a", "projected": {"sources": sources}})),
            ["volumes[0].projected: Invalid value: \"c\": conflicting duplicate paths"]
        );
    }
}
