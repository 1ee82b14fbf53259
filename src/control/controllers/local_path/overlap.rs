//! Volumes whose folders coincide or are nested: a claim's author influences the result of a `pathPattern`.

use std::path::Path;

use coracle_volume_types::conversion::is_in_copies;
use k8s_openapi::api::core::v1::PersistentVolume;

use super::config::{Place, entry};
use super::reclaim::{VolumePlan, plan_volume};
use super::{FOLDER, NODE, is_ours};

/// A volume whose folder is, contains or lies in a [`Place`].
pub(super) struct Overlap {
    /// Its folder is about to be removed.
    pub is_released: bool,
    is_same: bool,
    namespace: Option<String>,
}

impl Overlap {
    /// Compares whole paths where it can: one base may lie in another, and a volume from k3s has no annotation for its base.
    pub fn of(volume: &PersistentVolume, node: &str, place: &Place) -> Option<Self> {
        let (spec, annotations) = (volume.spec.as_ref().filter(|_| is_ours(volume))?, &volume.metadata.annotations);
        if spec.node_affinity.is_some() && entry(annotations, NODE).is_some_and(|on| on != node) {
            return None;
        }
        if annotations.as_ref().is_some_and(is_in_copies) {
            return None;
        }
        let path = spec.local.as_ref().map(|local| &local.path).or(spec.host_path.as_ref().map(|host| &host.path))?;
        let own = Path::new(&place.base).join(&place.folder);
        // Only the node has the path of its own storage folder.
        let other =
            if own.is_absolute() { path.as_str() } else { entry(annotations, FOLDER).or(path.rsplit('/').next())? };
        let other = Path::new(other);
        (other.starts_with(&own) || own.starts_with(other)).then(|| Self {
            is_released: plan_volume(volume) == VolumePlan::Delete,
            is_same: own == other,
            namespace: spec.claim_ref.as_ref().and_then(|claim| claim.namespace.clone()),
        })
    }

    /// Whether a new volume of `namespace` (`None`: of any) may share the folder. A pod could replace a nested folder by a link,
    /// and a pending removal would take the new data.
    pub fn admits(&self, namespace: Option<&str>) -> bool {
        self.is_same && !self.is_released && (namespace.is_none() || namespace == self.namespace.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_path::NAME;
    use crate::volume::PROVISIONED_BY;

    #[test]
    fn a_folder_is_shared_only_whole_and_within_its_namespace() {
        let volume = serde_json::json!({"metadata": {"annotations": {PROVISIONED_BY: NAME}},
            "spec": {"local": {"path": "/mnt/ssd/bank/db"}, "claimRef": {"namespace": "bank"}}});
        let volume = serde_json::from_value(volume).unwrap();
        for (base, folder, namespace, expected) in [
            ("/mnt/ssd", "bank/db", "bank", Some(true)),
            ("/mnt/ssd", "bank/db", "shop", Some(false)),
            ("/mnt/ssd", "bank/db/wal", "bank", Some(false)),
            ("/mnt", "ssd/bank", "ssd", Some(false)),
            ("", "db", "shop", Some(false)),
            ("/mnt/ssd", "bank/db2", "bank", None),
        ] {
            let place = Place { base: base.to_owned(), folder: folder.to_owned(), is_custom: true };
            let found = Overlap::of(&volume, "n1", &place).map(|other| other.admits(Some(namespace)));
            assert_eq!(found, expected, "{base} {folder} {namespace}");
        }
    }
}
