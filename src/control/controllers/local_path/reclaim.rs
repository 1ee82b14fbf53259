//! Removes released volumes and their folders.

use coracle_apimachinery::client::resource::{NODES, PERSISTENT_VOLUMES};
use coracle_apimachinery::client::{Key, Object, PatchKind, query_escape};
use coracle_apimachinery::volume::{FORMER_COPIES, HELD_BY};
use coracle_controller_runtime::{EventType, Next, ReconcileError};
use coracle_volume_types::conversion::RETIRED;
use coracle_volume_types::deleted::{KEEP, Removal};
use coracle_volume_types::replicated::{COPIES, RECORD};
use http::Method;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};

use super::config::{Config, ConfigError, entry};
use super::{FINALIZER, Provisioner, cause, copies, is_ours, keeping, script};
use crate::volume_hold;

/// What is to be done about a volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum VolumePlan {
    Nothing,
    /// Remove the folder, then the volume.
    Delete,
    /// The volume is being deleted, the folder stays.
    Release,
    /// It is replicated, and must be a folder again before it is deleted or released.
    Unreplicate,
}

pub(super) fn plan_volume(volume: &PersistentVolume) -> VolumePlan {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let finalizers = volume.metadata.finalizers.iter().flatten();
    let guarded = finalizers.into_iter().any(|finalizer| finalizer == FINALIZER);
    let has = |key: &str| entry(&volume.metadata.annotations, key).is_some();
    let is_in_work = has(HELD_BY) || has(FORMER_COPIES);
    let plan = match (phase, policy) {
        _ if !is_ours(volume) => VolumePlan::Nothing,
        // Its other folders go first, and only this record leads to them.
        ("Released", Some("Delete")) if is_in_work => VolumePlan::Nothing,
        ("Released", Some("Delete")) => VolumePlan::Delete,
        ("Bound", _) => VolumePlan::Nothing,
        _ if guarded && volume.metadata.deletion_timestamp.is_some() => VolumePlan::Release,
        _ => VolumePlan::Nothing,
    };
    match plan {
        VolumePlan::Delete | VolumePlan::Release if has(RECORD) && has(COPIES) => VolumePlan::Unreplicate,
        // Only this volume leads to its copies.
        _ if has(RECORD) || has(RETIRED) => VolumePlan::Nothing,
        plan => plan,
    }
}

impl Provisioner {
    pub(super) async fn sync_volume(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.volumes.get(key) else {
            self.last_claims.lock().remove(key);
            return Ok(Next::Done);
        };
        match plan_volume(&object.decode()?) {
            VolumePlan::Nothing => {}
            VolumePlan::Release => self.drop_finalizer(&object).await?,
            VolumePlan::Delete | VolumePlan::Unreplicate if volume_hold::is_active(&self.api)? => {
                return Ok(volume_hold::RECHECK);
            }
            VolumePlan::Unreplicate => self.unreplicate(&object).await?,
            VolumePlan::Delete => {
                // Data is at stake: the last word has the API, not the cache.
                let volume: PersistentVolume = match self.api.get(&PERSISTENT_VOLUMES, key).await {
                    Err(error) if error.is_not_found() => return Ok(Next::Done),
                    found => found?,
                };
                if plan_volume(&volume) != VolumePlan::Delete {
                    return Err(ReconcileError::NotYet("the cached volume is out of date".to_owned()));
                }
                if let Err(error) = self.remove_folder(&object, &volume).await {
                    let message = cause(&error);
                    self.events.record(&PERSISTENT_VOLUMES, &object, EventType::Warning, "VolumeFailedDelete", message);
                    return Err(error);
                }
                self.api.delete(&PERSISTENT_VOLUMES, key, &object.uid).await?;
                if let Some(object) = self.volumes.get(key) {
                    self.drop_finalizer(&object).await?;
                }
            }
        }
        Ok(Next::Done)
    }

    /// Has the replication controller export data that is to be kept, and otherwise remove the copies.
    async fn unreplicate(&self, object: &Object) -> Result<(), ReconcileError> {
        let volume: PersistentVolume = object.decode()?;
        let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        let is_discarded = object.phase() == "Released" && policy == Some("Delete") && self.origin(&volume).is_none();
        let mut patch = if is_discarded { copies::retirement(&volume, false) } else { json!({}) };
        patch["metadata"]["annotations"][COPIES] = Value::Null;
        patch["metadata"]["resourceVersion"] = object.resource_version.to_string().into();
        Ok(self.api.patch(&PERSISTENT_VOLUMES, &object.key, "", PatchKind::Merge, &patch).await.map(drop)?)
    }

    /// Has the node remove the folder of a volume. One on a node that has left the cluster is out of reach, and left to it.
    async fn remove_folder(&self, object: &Object, volume: &PersistentVolume) -> Result<(), ReconcileError> {
        let (node, place) = self.locate(volume)?;
        let (node, folder) = (node.as_str(), place.folder.as_str());
        match self.api.get::<Value>(&NODES, &Key::new("", node)).await {
            Ok(_) => {}
            Err(error) if error.is_not_found() => {
                tracing::info!(
                    node,
                    folder,
                    "the node no longer exists; the directory of a deleted volume remains on it"
                );
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        }
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        // The data goes with the last volume that has it.
        if self.overlapping(name, node, &place).iter().any(|other| !other.is_released) {
            return Ok(());
        }
        let data = super::placement::config_data(&self.api).await?;
        if script::TEARDOWN.is_custom(&data) {
            let why = "the teardown script of local-path-config is not run, so the data is kept: remove the script or set Retain";
            return Err(ReconcileError::NotYet(why.to_owned()));
        }
        if !place.base.is_empty() {
            let class = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
            let config = Config::parse(&data, class.unwrap_or_default())?;
            // Annotations alone must not name any folder of a node.
            if !folder.starts_with("pvc-") && !config.bases(node)?.contains(&place.base) {
                return Err(ConfigError::Lacks("the path", place.base).into());
            }
        }
        let Some(origin) = self.origin(volume) else {
            return self.request(Method::DELETE, node, &place.target("")).await.map(drop);
        };
        let target = place.target(&format!("{KEEP}={}", query_escape(&serde_json::to_string(&origin)?)));
        let removal: Removal = serde_json::from_slice(&self.request(Method::DELETE, node, &target).await?)?;
        if let Some(why) = keeping::loss(removal.fate) {
            let message = format!("The deleted volume cannot be brought back, because {why}");
            self.events.record(&PERSISTENT_VOLUMES, object, EventType::Warning, "VolumeNotKept", message);
        }
        Ok(())
    }

    async fn drop_finalizer(&self, object: &Object) -> Result<(), ReconcileError> {
        let left: Vec<&str> = object.finalizers.iter().map(|one| &**one).filter(|one| *one != FINALIZER).collect();
        if left.len() == object.finalizers.len() {
            return Ok(());
        }
        let version = object.resource_version.to_string();
        let patch = json!({"metadata": {"resourceVersion": version, "uid": &*object.uid, "finalizers": left}});
        match self.api.patch(&PERSISTENT_VOLUMES, &object.key, "", PatchKind::Merge, &patch).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_path::NAME;
    use crate::volume::PROVISIONED_BY;

    fn volume(phase: &str, policy: &str, deleted: bool) -> PersistentVolume {
        let at = deleted.then_some("2026-01-01T00:00:00Z");
        serde_json::from_value(json!({
            "metadata": {"name": "v", "annotations": {PROVISIONED_BY: NAME}, "finalizers": [FINALIZER], "deletionTimestamp": at},
            "spec": {"persistentVolumeReclaimPolicy": policy}, "status": {"phase": phase},
        }))
        .unwrap()
    }

    #[test]
    fn a_folder_goes_only_when_its_claim_is_gone_and_the_policy_says_so() {
        for (phase, policy, deleted, expected) in [
            ("Bound", "Delete", false, VolumePlan::Nothing),
            ("Bound", "Delete", true, VolumePlan::Nothing),
            ("Released", "Delete", false, VolumePlan::Delete),
            ("Released", "Delete", true, VolumePlan::Delete),
            ("Released", "Retain", false, VolumePlan::Nothing),
            ("Released", "Retain", true, VolumePlan::Release),
            ("Available", "Delete", true, VolumePlan::Release),
        ] {
            assert_eq!(plan_volume(&volume(phase, policy, deleted)), expected, "{phase} {policy} {deleted}");
        }
        let mut foreign = volume("Released", "Delete", false);
        foreign.metadata.annotations = None;
        assert_eq!(plan_volume(&foreign), VolumePlan::Nothing);
    }

    #[test]
    fn a_replicated_volume_outlasts_its_copies() {
        let cases: [(_, _, &[&str], _); 6] = [
            ("Bound", "Delete", &[COPIES, RECORD], VolumePlan::Nothing),
            ("Released", "Delete", &[COPIES, RECORD], VolumePlan::Unreplicate),
            ("Released", "Retain", &[COPIES, RECORD], VolumePlan::Unreplicate),
            ("Released", "Delete", &[RECORD], VolumePlan::Nothing),
            ("Released", "Retain", &[RETIRED], VolumePlan::Nothing),
            ("Released", "Delete", &[COPIES], VolumePlan::Delete),
        ];
        for (phase, policy, keys, expected) in cases {
            let mut volume = volume(phase, policy, true);
            volume.metadata.annotations.as_mut().unwrap().extend(keys.iter().map(|key| ((*key).into(), "x".into())));
            assert_eq!(plan_volume(&volume), expected, "{phase} {policy} {keys:?}");
        }
    }
}
