//! What the provisioner knows of replicated volumes: which claims get one, and the writes that move one between a folder and its copies.
//!
//! The replication controller of the volume operations does the rest.

use coracle_apimachinery::client::Api;
use coracle_apimachinery::volume::backup_source;
use coracle_controller_runtime::ReconcileError;
use coracle_volume_types::conversion::{self, DEFERRED, RETIRED, Retired, TWO};
use coracle_volume_types::replicated::{self, PROMOTE, RECORD, STATUS};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use super::config::{Config, entry};
use super::placement::{Site, config_data, set_path};
use super::volume::{check_path, folder, node_term};
use super::{BASE, FOLDER, NAME, NODE, SELECTED_NODE};

/// The parameter of a class whose volumes are replicated.
pub const PARAMETER: &str = "copies";
/// On a new claim of such a class: the node on which its volume may be created. A tenant who sets it only skips the wait.
pub const APPROVED_NODE: &str = "coracle.io/replication-approved";
/// On the volume of such a claim, until its first import: no pod has used it, so it waits for both copies.
pub const UNUSED: &str = "coracle.io/replication-unused";

/// Why a class cannot have the parameter.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum ClassError {
    #[error("the parameter copies is \"{0:.20}\": expected \"2\", or no such parameter")]
    Value(String),
    #[error("the parameter copies cannot be combined with {0}: the copies lie in the storage folders of two nodes")]
    Conflict(&'static str),
}

/// Whether the volumes of a class are replicated.
pub(super) fn is_replicated(class: &StorageClass, is_shared: bool) -> Result<bool, ClassError> {
    let Some(value) = class.parameters.as_ref().and_then(|all| all.get(PARAMETER)) else { return Ok(false) };
    if value != TWO {
        return Err(ClassError::Value(value.clone()));
    }
    if is_shared {
        return Err(ClassError::Conflict("the sharedFileSystemPath of kube-system/local-path-config"));
    }
    let mut conflicts = ["pathPattern", "nodePath", "nodeAffinityKey"].into_iter();
    match conflicts.find(|key| entry(&class.parameters, key).is_some()) {
        Some(key) => Err(ClassError::Conflict(key)),
        None => Ok(true),
    }
}

/// Why a claim of a replicated class cannot have its access modes.
pub(super) fn access_refusal(claim: &PersistentVolumeClaim, class: &StorageClass) -> Option<String> {
    let mode = claim.spec.as_ref()?.access_modes.iter().flatten().find(|mode| mode.ends_with("Many"))?;
    (is_replicated(class, false) == Ok(true)).then(|| {
        format!(
            "spec.accessModes has {mode}, but one node mounts a replicated volume at a time: recreate the claim with \
             ReadWriteOnce, which pods on one node can share, or ReadWriteOncePod"
        )
    })
}

/// The selected node of a claim that waits for [`APPROVED_NODE`]. One that is filled from a backup does not wait.
pub fn unapproved_node<'a>(claim: &'a PersistentVolumeClaim, class: &StorageClass) -> Option<&'a str> {
    let annotations = &claim.metadata.annotations;
    let has_volume = claim.spec.as_ref().is_some_and(|spec| spec.volume_name.as_ref().is_some_and(|it| !it.is_empty()));
    if has_volume || class.provisioner != NAME || backup_source(claim).is_some() {
        return None;
    }
    let selected = entry(annotations, SELECTED_NODE)?;
    (is_replicated(class, false) == Ok(true) && entry(annotations, APPROVED_NODE) != Some(selected)).then_some(selected)
}

/// The merge patch that points a volume at the mount of its primary. `node` is the Node of that name, if it exists.
pub fn to_primary(volume: &PersistentVolume, name: &str, node: Option<&Node>) -> Value {
    let mut patch = json!({
        "metadata": {"annotations": {NODE: name, BASE: null, FOLDER: null, UNUSED: null}},
        "spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [node_term(name, node)]}}},
    });
    let place = replicated::place(volume.metadata.name.as_deref().unwrap_or_default());
    set_path(&mut patch, volume, &format!("{}/{}", place.base, place.folder).into());
    patch
}

/// The folder of a node into which a volume is exported: the usual one, unless that `is_taken`. The claim may be gone.
///
/// # Errors
/// `local-path-config` gives the node no path.
pub async fn export_site(
    api: &Api,
    volume: &PersistentVolume,
    node: &str,
    is_taken: &(dyn Fn(&str) -> bool + Sync),
) -> Result<Site, ReconcileError> {
    let class = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default();
    let bases = Config::parse(&config_data(api).await?, class)?.bases(node)?;
    let folder = (0..).map(|number| own_folder(volume, number)).find(|it| !is_taken(it)).unwrap_or_default();
    Ok(Site { node: node.to_owned(), base: bases.into_iter().next().unwrap_or_default(), folder, is_shared: false })
}

/// The merge patch that ends an export to the `site`, whose `path` the node has reported.
///
/// # Errors
/// That is not the path of the site.
pub fn to_folder(volume: &PersistentVolume, site: &Site, path: &str) -> Result<Value, ReconcileError> {
    let path = if site.base.is_empty() { path.to_owned() } else { format!("{}/{}", site.base, site.folder) };
    check_path(&path, &site.folder).map_err(ReconcileError::NotYet)?;
    let mut patch = retirement(volume, false);
    if !site.base.is_empty() || site.folder != own_folder(volume, 0) {
        patch["metadata"]["annotations"][BASE] = site.base.as_str().into();
        patch["metadata"]["annotations"][FOLDER] = site.folder.as_str().into();
    }
    set_path(&mut patch, volume, &path.into());
    Ok(patch)
}

/// The merge patch that drops the record of a volume and retires its copies. It must be sent with the volume's `resourceVersion`.
pub fn retirement(volume: &PersistentVolume, is_kept: bool) -> Value {
    let annotations = volume.metadata.annotations.clone().unwrap_or_default();
    let Some(record) = conversion::record(&annotations) else { return json!({"metadata": {"annotations": {}}}) };
    let mut retired = conversion::retired(&annotations);
    retired.extend([record.primary].into_iter().chain(record.secondary).map(|replica| Retired { replica, is_kept }));
    let retired = json!(retired).to_string();
    json!({"metadata": {"annotations": {RECORD: null, STATUS: null, PROMOTE: null, DEFERRED: null, RETIRED: retired}}})
}

/// A folder into which the volume is exported. Number 0 is the usual one.
#[must_use]
pub fn own_folder(volume: &PersistentVolume, number: u32) -> String {
    let name = volume.metadata.name.clone().unwrap_or_default();
    let name = if number == 0 { name } else { format!("{name}-{number}") };
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    folder(&name, &claim.namespace.unwrap_or_default(), &claim.name.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use coracle_volume_types::replicated::COPIES;

    use super::*;
    use crate::local_path::relocation;
    use crate::local_path::volume::location;
    use crate::volume::PROVISIONED_BY;

    fn class(parameters: Value) -> StorageClass {
        serde_json::from_value(json!({"metadata": {}, "provisioner": NAME, "parameters": parameters})).unwrap()
    }

    fn patched(volume: &PersistentVolume, patch: &Value) -> PersistentVolume {
        let mut value = json!(volume);
        json_patch::merge(&mut value, patch);
        serde_json::from_value(value).unwrap()
    }

    /// Its primary is `n2`, and it was imported from a folder of `n1`.
    fn replicated() -> PersistentVolume {
        let record = json!({"serial": 1, "incarnation": 1, "standing": "both", "bytes": 1,
            "primary": {"node": "n2", "id": "b"}, "secondary": {"node": "n1", "id": "a"}});
        let annotations = json!({PROVISIONED_BY: NAME, NODE: "n1", BASE: "/ssd", FOLDER: "db", COPIES: TWO, RECORD: record.to_string()});
        let volume = json!({"metadata": {"name": "pvc-u", "annotations": annotations},
            "spec": {"local": {"path": "/ssd/db"}, "claimRef": {"namespace": "shop", "name": "db"}}});
        let volume = serde_json::from_value(volume).unwrap();
        patched(&volume, &to_primary(&volume, "n2", None))
    }

    #[test]
    fn a_class_has_two_copies_in_the_storage_folders_or_none() {
        assert_eq!(is_replicated(&class(json!({})), true), Ok(false));
        assert_eq!(is_replicated(&class(json!({"copies": "2"})), false), Ok(true));
        for value in ["", "1", "3", "two"] {
            assert_eq!(is_replicated(&class(json!({"copies": value})), false), Err(ClassError::Value(value.into())));
        }
        assert!(is_replicated(&class(json!({"copies": "2"})), true).is_err());
        let with_pattern = class(json!({"copies": "2", "pathPattern": "a"}));
        assert_eq!(is_replicated(&with_pattern, false), Err(ClassError::Conflict("pathPattern")));
    }

    #[test]
    fn a_new_claim_waits_until_its_selected_node_is_approved() {
        let waits = |annotations: Value, spec: Value| {
            let claim = json!({"metadata": {"annotations": annotations}, "spec": spec});
            unapproved_node(&serde_json::from_value(claim).unwrap(), &class(json!({"copies": "2"}))).is_some()
        };
        assert!(waits(json!({SELECTED_NODE: "a"}), json!({})));
        assert!(waits(json!({SELECTED_NODE: "a", APPROVED_NODE: "b"}), json!({})));
        assert!(!waits(json!({SELECTED_NODE: "a", APPROVED_NODE: "a"}), json!({})));
        assert!(!waits(json!({}), json!({})));
        let backup = json!({"dataSourceRef": {"apiGroup": "coracle.io", "kind": "VolumeBackup", "name": "db"}});
        assert!(!waits(json!({SELECTED_NODE: "a"}), backup));
    }

    #[test]
    fn the_site_of_a_replicated_volume_is_its_mount_which_is_never_removed_as_a_folder() {
        let volume = replicated();
        let site = Site::of(&volume).unwrap();
        assert_eq!([site.node, site.base, site.folder], ["n2", "/run/coracle-replicated/pvc-u", "data"]);
        assert_eq!(location(&volume).unwrap().1.folder, "pvc-u_shop_db");
    }

    #[test]
    fn one_write_gives_a_volume_a_folder_and_retires_both_copies() {
        let volume = replicated();
        let site = Site { node: "n2".into(), folder: own_folder(&volume, 0), ..Site::default() };
        assert!(to_folder(&volume, &site, "/etc").is_err());
        let wanted =
            json!({"metadata": {"annotations": {NODE: "n2"}}, "spec": {"local": {"path": "/s/pvc-u_shop_db"}}});
        let exported = to_folder(&volume, &site, "/s/pvc-u_shop_db").unwrap();
        for (patch, is_kept) in [(exported, false), (relocation(&volume, &wanted), true)] {
            let after = patched(&volume, &patch);
            assert_eq!(Site::of(&after).unwrap(), Site { base: "/s".into(), ..site.clone() });
            let annotations = after.metadata.annotations.unwrap();
            assert!(annotations.contains_key(COPIES));
            assert!(!annotations.contains_key(RECORD));
            let kept: Vec<_> = conversion::retired(&annotations).iter().map(|it| it.is_kept).collect();
            assert_eq!(kept, [is_kept; 2]);
        }
    }
}
