//! The PersistentVolume of a claim, and what it records about its folder.

use std::collections::BTreeMap;

use coracle_controller_runtime::ReconcileError;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};

use super::config::{Place, entry};
use super::{BASE, FINALIZER, FOLDER, NAME, NODE};
use crate::binding::class_of;
use crate::volume::PROVISIONED_BY;

pub(super) const HOSTNAME: &str = "kubernetes.io/hostname";
/// On a class or claim: `local` or `hostPath`.
const CLASS_TYPE: &str = "defaultVolumeType";
const CLAIM_TYPE: &str = "volumeType";
/// NAME_MAX
const FOLDER_MAX: usize = 255;

/// Whether this provisioner has made a volume.
pub fn is_ours(volume: &PersistentVolume) -> bool {
    volume.metadata.annotations.as_ref().and_then(|all| all.get(PROVISIONED_BY)).is_some_and(|by| by == NAME)
}

/// The folder of a volume, as k3s names it.
pub(super) fn folder(volume: &str, namespace: &str, claim: &str) -> String {
    let mut name = format!("{volume}_{namespace}_{claim}");
    // The uid of the claim in front keeps it unique.
    name.truncate(FOLDER_MAX);
    name
}

/// Why no volume can be made for a claim, in upstream's words where it has some.
pub(super) fn refusal(claim: &PersistentVolumeClaim, is_shared: bool) -> Option<String> {
    let spec = claim.spec.as_ref()?;
    let single = |mode: &String| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod");
    if spec.selector.is_some() {
        return Some("claim.Spec.Selector is not supported".to_owned());
    }
    if !is_shared && !spec.access_modes.iter().flatten().all(single) {
        return Some("NodePath only supports ReadWriteOnce and ReadWriteOncePod (1.22+) access modes".to_owned());
    }
    (spec.volume_mode.as_deref() == Some("Block")).then(|| "volumeMode Block is not supported".to_owned())
}

/// The volume for a claim: its folder has been made at `path`.
pub(super) fn volume_for(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
    path: &str,
) -> Result<Value, String> {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let annotation = |all: &Option<BTreeMap<String, String>>, name: &str| all.as_ref()?.get(name).cloned();
    let kind = annotation(&claim.metadata.annotations, CLAIM_TYPE)
        .or_else(|| annotation(&class.metadata.annotations, CLASS_TYPE));
    let (source, details) = match kind.as_deref().unwrap_or("hostPath").to_ascii_lowercase().as_str() {
        "local" => ("local", json!({"path": path})),
        "hostpath" => ("hostPath", json!({"path": path, "type": "Directory"})),
        other => return Err(format!("{other:?} is not a recognised volume type")),
    };
    let node_name = text(&node.metadata.name);
    let spec = claim.spec.clone().unwrap_or_default();
    let mut term = node_term(&node_name, Some(node));
    if let Some(key) = entry(&class.parameters, "nodeAffinityKey").filter(|key| *key != HOSTNAME)
        && let Some(value) = entry(&node.metadata.labels, key)
    {
        term = json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]});
    }
    Ok(json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {
            "name": volume_name(claim),
            "annotations": {PROVISIONED_BY: NAME, NODE: node_name},
            "finalizers": [FINALIZER],
        },
        "spec": {
            "capacity": {"storage": requested_size(claim)},
            "accessModes": spec.access_modes,
            "volumeMode": "Filesystem",
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class_of(claim),
            "mountOptions": class.mount_options,
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "claimRef": {
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.metadata.namespace,
                "name": claim.metadata.name, "uid": claim.metadata.uid, "resourceVersion": claim.metadata.resource_version,
            },
            source: details,
        },
    }))
}

/// The term of an affinity that admits only the node of this name.
pub(super) fn node_term(name: &str, node: Option<&Node>) -> Value {
    let only_this = |key: &str| json!([{"key": key, "operator": "In", "values": [name]}]);
    // A node chooses its own labels and could claim another's, so its name decides. Tools written for k3s read the label.
    let mut term = json!({"matchFields": only_this("metadata.name")});
    if node.and_then(|node| entry(&node.metadata.labels, HOSTNAME)) == Some(name) {
        term["matchExpressions"] = only_this(HOSTNAME);
    }
    term
}

/// Refuses a path in a node's response that is not the requested folder in some storage folder.
pub(super) fn check_path(path: &str, folder: &str) -> Result<(), String> {
    /// PATH_MAX
    const LENGTH_MAX: usize = 4096;
    let is_plain =
        path.len() < LENGTH_MAX && !path.contains(char::is_control) && path.split('/').all(|part| part != "..");
    if is_plain && path.starts_with('/') && path.strip_suffix(folder).is_some_and(|base| base.ends_with('/')) {
        return Ok(());
    }
    let shown: String = path.chars().take(FOLDER_MAX).collect();
    Err(format!("the node reports the path {shown:?}: expected an absolute path that ends in {folder:?}"))
}

/// The name of the volume that is made for a claim.
pub fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The size that a claim requests.
pub fn requested_size(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")
}

/// The node and the folder of a volume.
pub(super) fn location(volume: &PersistentVolume) -> Result<(&str, Place), ReconcileError> {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let node = volume.metadata.annotations.as_ref().and_then(|all| all.get(NODE)).map_or("", String::as_str);
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let (namespace, claim) = (claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default());
    if node.is_empty() || namespace.is_empty() || claim.is_empty() {
        return Err(ReconcileError::NotYet(format!("volume {name} does not name its node or claim")));
    }
    let [base, custom] = [BASE, FOLDER].map(|key| entry(&volume.metadata.annotations, key).map(str::to_owned));
    let is_custom = custom.is_some();
    let folder = custom.unwrap_or_else(|| folder(name, &namespace, &claim));
    Ok((node, Place { base: base.unwrap_or_default(), folder, is_custom }))
}

/// Whether a volume lies on a file system that all nodes mount.
pub(super) fn is_shared(volume: &PersistentVolume) -> bool {
    entry(&volume.metadata.annotations, BASE).is_some()
        && volume.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_tied_to_its_claim_and_to_the_node_of_its_folder() {
        let claim = |extra: Value| -> PersistentVolumeClaim {
            let mut claim = json!({"metadata": {"name": "data-db-0", "namespace": "shop", "uid": "u"}, "spec": {
                "storageClassName": "local-path", "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}}}});
            json_patch::merge(&mut claim, &extra);
            serde_json::from_value(claim).unwrap()
        };
        let class: StorageClass = serde_json::from_value(
            json!({"metadata": {"annotations": {CLASS_TYPE: "local"}}, "provisioner": NAME, "reclaimPolicy": "Retain"}),
        )
        .unwrap();
        let node: Node =
            serde_json::from_value(json!({"metadata": {"name": "n1", "labels": {HOSTNAME: "host-1"}}})).unwrap();
        let made = volume_for(&claim(json!({})), &class, &node, "/data/x").unwrap();
        assert_eq!(made["metadata"]["name"], "pvc-u");
        assert_eq!(made["spec"]["local"]["path"], "/data/x");
        assert_eq!(made["spec"]["capacity"]["storage"], "1Gi");
        assert_eq!(made["spec"]["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(made["spec"]["claimRef"]["uid"], "u");
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
        assert_eq!(
            made["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"],
            json!([term]),
            "not the label host-1"
        );
        assert_eq!(folder("pvc-u", "shop", "data-db-0"), "pvc-u_shop_data-db-0");
        assert_eq!(folder("pvc-u", "shop", &"x".repeat(253)).len(), 255);

        assert_eq!(refusal(&claim(json!({})), false), None);
        let shared = refusal(&claim(json!({"spec": {"accessModes": ["ReadWriteMany"]}})), false).unwrap();
        assert!(shared.starts_with("NodePath only supports ReadWriteOnce"), "{shared}");
    }

    #[test]
    fn a_node_cannot_name_another_path_than_the_requested_folder() {
        assert_eq!(check_path("/var/lib/coracle/storage/pvc-u_a_b", "pvc-u_a_b"), Ok(()));
        for path in ["/", "/etc", "pvc-u_a_b", "/s/pvc-u_a_b/..", "/s/../pvc-u_a_b", "/s/pvc-v_a_b", "/s\n/pvc-u_a_b"] {
            assert!(check_path(path, "pvc-u_a_b").is_err(), "{path}");
        }
    }
}
