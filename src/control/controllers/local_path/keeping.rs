//! Whether the node keeps the data of a deleted volume, and what it records about the claim.
//!
//! The claim is gone when its volume is reclaimed. The leader remembers its last state, and for the next leader the claim's
//! choice is also copied to the volume.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::client::{Informer, Key, Object, PatchKind, Subscription};
use coracle_controller_runtime::{EventType, ReconcileError};
use coracle_schema::text::parse_bool;
use coracle_volume_types::deleted::{Fate, Origin};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::json;

use super::config::entry;
use super::volume::{is_ours, is_shared};
use super::{BASE, Provisioner};

/// On a claim or a class: `false` has the data removed with the volume.
const KEEP: &str = "coracle.io/keep-deleted";
/// On a volume: the [`choice`] of its claim.
const CLAIM_CHOICE: &str = "coracle.io/claim-keeps-deleted";
/// The labels and annotations that the new claim gets, so that Helm adopts it. Others could have it pruned again.
const CARRIED: [&str; 8] = [
    "app.kubernetes.io/managed-by",
    "meta.helm.sh/release-name",
    "meta.helm.sh/release-namespace",
    "helm.sh/resource-policy",
    "coracle.io/backup",
    "coracle.io/backup-schedule",
    "volumeType",
    KEEP,
];
/// Bytes of such a value.
const CARRIED_MAX: usize = 63;

/// The last state of a deleted claim.
#[derive(Clone, Default)]
pub(super) struct LastClaim {
    uid: Option<String>,
    namespace_uid: Option<String>,
    choice: Option<bool>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

/// Why data is removed with its volume.
#[derive(Debug, PartialEq)]
enum OptOut {
    Claim,
    Class,
}

/// A value that is not a boolean keeps the data. A generic ephemeral volume is meant to go with its pod.
fn choice(claim: &PersistentVolumeClaim) -> Option<bool> {
    if let Some(value) = entry(&claim.metadata.annotations, KEEP) {
        return Some(parse_bool(value).unwrap_or(true));
    }
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.kind == "Pod" && owner.controller == Some(true)).then_some(false)
}

fn opt_out(of_claim: Option<bool>, of_class: Option<bool>) -> Option<OptOut> {
    match (of_claim, of_class) {
        (Some(false), _) => Some(OptOut::Claim),
        (None, Some(false)) => Some(OptOut::Class),
        _ => None,
    }
}

/// Why data that was to be kept is gone.
pub(super) fn loss(fate: Fate) -> Option<&'static str> {
    match fate {
        Fate::Kept | Fate::NotRequested | Fate::NoData => None,
        Fate::DiskFull => Some("its disk is full"),
        Fate::Unmovable => Some("its directory is on another file system than the configured path"),
    }
}

/// Remembers deleted claims for as long as their volumes exist.
pub(super) fn remember_claims(provisioner: &Arc<Provisioner>, namespaces: &Arc<Informer>) -> Subscription {
    let (own, namespaces) = (provisioner.clone(), namespaces.clone());
    provisioner.claims.subscribe(move |delta| {
        let Some(object) = delta.old.as_ref() else { return };
        if delta.new.as_ref().is_some_and(|new| new.uid == object.uid) {
            return;
        }
        let Ok(claim) = object.decode::<PersistentVolumeClaim>() else { return };
        let Some((key, _)) = own.own_volume(&claim) else { return };
        let last = LastClaim {
            uid: claim.metadata.uid.clone(),
            namespace_uid: namespaces.get(&Key::new("", object.key.namespace())).map(|it| it.uid.to_string()),
            choice: choice(&claim),
            labels: carried(claim.metadata.labels.unwrap_or_default()),
            annotations: carried(claim.metadata.annotations.unwrap_or_default()),
        };
        own.last_claims.lock().insert(key, last);
    })
}

impl Provisioner {
    /// Copies the choice of a claim to its volume.
    pub(super) async fn record_choice(
        &self,
        object: &Object,
        claim: &PersistentVolumeClaim,
    ) -> Result<(), ReconcileError> {
        let Some((key, volume)) = self.own_volume(claim) else { return Ok(()) };
        let class = self.class_setting(&volume);
        for (owner, value) in [("claim", entry(&claim.metadata.annotations, KEEP)), ("class", class.as_deref())] {
            if let Some(value) = value.filter(|value| parse_bool(value).is_none()) {
                let message =
                    format!("the annotation {KEEP} of the {owner} is \"{value:.63}\": expected true or false");
                self.events.record(&PERSISTENT_VOLUME_CLAIMS, object, EventType::Warning, "InvalidAnnotation", message);
            }
        }
        let wanted = choice(claim);
        if recorded_choice(&volume) != wanted {
            let value = wanted.map(|keeps| keeps.to_string());
            let patch = json!({"metadata": {"annotations": {CLAIM_CHOICE: value}}});
            self.api.patch(&PERSISTENT_VOLUMES, &key, "", PatchKind::Merge, &patch).await?;
        }
        Ok(())
    }

    /// What the node records about a released volume; `None` if it is to keep nothing.
    pub(super) fn origin(&self, volume: &PersistentVolume) -> Option<Origin> {
        let name = volume.metadata.name.clone().unwrap_or_default();
        let spec = volume.spec.clone().unwrap_or_default();
        let claim = spec.claim_ref.unwrap_or_default();
        let last = self.last_claims.lock().get(&Key::new("", &name)).filter(|last| last.uid == claim.uid).cloned();
        let last = last.unwrap_or_else(|| LastClaim { choice: recorded_choice(volume), ..LastClaim::default() });
        if let Some(by) = opt_out(last.choice, self.class_setting(volume).as_deref().and_then(parse_bool)) {
            tracing::debug!(volume = %name, ?by, "a deleted volume has opted out of being kept");
            return None;
        }
        Some(Origin {
            namespace: claim.namespace.unwrap_or_default(),
            namespace_uid: last.namespace_uid,
            claim: claim.name.unwrap_or_default(),
            volume: name,
            storage_class: spec.storage_class_name.unwrap_or_default(),
            capacity: spec.capacity.and_then(|mut all| all.remove("storage")).unwrap_or_default().0,
            access_modes: access_modes(spec.access_modes.unwrap_or_default()),
            labels: last.labels,
            annotations: last.annotations,
            base: entry(&volume.metadata.annotations, BASE).unwrap_or_default().to_owned(),
            is_shared: is_shared(volume),
            is_image: false,
        })
    }

    /// A claim can name any volume; only the volume's reference shows that it is its own.
    fn own_volume(&self, claim: &PersistentVolumeClaim) -> Option<(Key, PersistentVolume)> {
        let key = Key::new("", claim.spec.as_ref()?.volume_name.as_deref()?);
        let volume: PersistentVolume = self.volumes.get(&key)?.decode().ok()?;
        let is_own = volume.spec.as_ref()?.claim_ref.as_ref()?.uid == claim.metadata.uid;
        (is_own && is_ours(&volume)).then_some((key, volume))
    }

    fn class_setting(&self, volume: &PersistentVolume) -> Option<String> {
        let name = volume.spec.as_ref()?.storage_class_name.as_deref()?;
        let class: StorageClass = self.classes.get(&Key::new("", name))?.decode().ok()?;
        class.metadata.annotations?.remove(KEEP)
    }
}

fn recorded_choice(volume: &PersistentVolume) -> Option<bool> {
    entry(&volume.metadata.annotations, CLAIM_CHOICE).and_then(parse_bool)
}

/// A claim may repeat a mode more often than a query has room for.
fn access_modes(mut modes: Vec<String>) -> Vec<String> {
    modes.sort();
    modes.dedup();
    modes
}

/// Those of a deleted claim's labels or annotations that the new claim gets.
pub fn carried(mut all: BTreeMap<String, String>) -> BTreeMap<String, String> {
    all.retain(|key, value| CARRIED.contains(&key.as_str()) && value.len() <= CARRIED_MAX);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_kept_unless_its_claim_or_else_its_class_opts_out() {
        let pod = json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true}]);
        for (metadata, class, expected) in [
            (json!({}), None, None),
            (json!({}), Some(false), Some(OptOut::Class)),
            (json!({"annotations": {KEEP: "false"}}), Some(true), Some(OptOut::Claim)),
            (json!({"annotations": {KEEP: "ture"}}), Some(false), None),
            (json!({"ownerReferences": pod}), None, Some(OptOut::Claim)),
            (json!({"ownerReferences": pod, "annotations": {KEEP: "true"}}), None, None),
        ] {
            let claim: PersistentVolumeClaim = serde_json::from_value(json!({"metadata": metadata})).unwrap();
            assert_eq!(opt_out(choice(&claim), class), expected, "{metadata}");
        }
    }

    #[test]
    fn the_new_claim_keeps_its_backup_schedule() {
        let own = BTreeMap::from([("coracle.io/backup-schedule".to_owned(), "0 * * * *".to_owned())]);
        assert_eq!(carried(own.clone()), own);
    }

    #[tokio::test]
    async fn a_released_volume_follows_the_recorded_choice_of_its_claim_or_else_its_class() {
        use coracle_apimachinery::client::resource::{NODES, STORAGE_CLASSES};

        let (api, events, _) = crate::testing::scripted(Vec::new());
        let [claims, volumes, classes, nodes] =
            [&PERSISTENT_VOLUME_CLAIMS, &PERSISTENT_VOLUMES, &STORAGE_CLASSES, &NODES]
                .map(|kind| api.informers().of(kind));
        let class = json!({"metadata": {"annotations": {KEEP: "false"}}, "provisioner": "p"});
        crate::testing::cache(&api, &STORAGE_CLASSES, "scratch", class);
        let (creation, repeats, copies, last_claims) = Default::default();
        let provisioner =
            Provisioner { api, events, claims, volumes, classes, nodes, creation, repeats, copies, last_claims };
        for (annotations, class, is_kept) in [
            (json!({}), "usual", true),
            (json!({}), "scratch", false),
            (json!({CLAIM_CHOICE: "false"}), "usual", false),
            (json!({CLAIM_CHOICE: "true"}), "scratch", true),
        ] {
            let volume =
                json!({"metadata": {"name": "v", "annotations": annotations}, "spec": {"storageClassName": class}});
            let origin = provisioner.origin(&serde_json::from_value(volume).unwrap());
            assert_eq!(origin.is_some(), is_kept, "{annotations} {class}");
        }
    }
}
