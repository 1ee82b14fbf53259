//! The folders that a volume had before, and holds that an operation has left.
//!
//! A folder is recorded before it can come to exist, and its record is removed after it. Nothing is set aside or expires unless the
//! volume's own folder is seen to exist: after a restore of the cluster's state, a former copy may be the only one.

use coracle_apimachinery::client::resource::PERSISTENT_VOLUMES;
use coracle_apimachinery::client::{Key, PatchKind};
use coracle_apimachinery::volume::{FORMER_COPIES, HELD_BY};
use coracle_volume_types::{Action, LEASE, Place, conversion};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Failure, Outcome, decode};
use crate::host;
use crate::node::found;
use crate::record::{Claim, NAMESPACE, Operation};
use crate::refusal::Refusal;
use crate::run::Run;
use crate::switch::aside_name;
use crate::volume::{FormerCopy, annotation, former_copies, place};

/// The value of [`FORMER_COPIES`].
pub(crate) fn encode(copies: &[FormerCopy]) -> Value {
    if copies.is_empty() { Value::Null } else { json!(copies).to_string().into() }
}

/// A folder of a conversion, which is removed as soon as no export is due.
pub(crate) fn leftover(volume: &str, node: &str, Place { base, folder }: Place) -> FormerCopy {
    let now = Timestamp::now();
    FormerCopy {
        node: node.to_owned(),
        base,
        aside: aside_name(volume),
        folder: Some(folder),
        since: now,
        expires: Some(now),
        exchange: None,
        interim: false,
    }
}

/// What is done to former copies.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Scope<'a> {
    /// They are set aside and removed when that is due.
    Due,
    /// Also, the records of those that do not exist are removed.
    Verify,
    /// Those with these names are removed, or else all.
    Release(Option<&'a [String]>),
}

impl Scope<'_> {
    fn releases(self, copy: &FormerCopy) -> bool {
        matches!(self, Self::Release(only) if only.is_none_or(|names| names.contains(&copy.aside)))
    }
}

/// Why a former copy is deleted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Removal {
    /// An administrator has run `coracle volume release`.
    Released,
    /// Its claim is gone, and the volume's reclaim policy is `Delete`.
    VolumeDeleted,
    /// It was the source of a move, or the leftover of an interruption.
    Expired,
}

fn removal(expires: Option<Timestamp>, is_named: bool, is_deleted: bool, now: Timestamp) -> Option<Removal> {
    match expires {
        _ if is_named => Some(Removal::Released),
        _ if is_deleted => Some(Removal::VolumeDeleted),
        Some(time) if time <= now => Some(Removal::Expired),
        _ => None,
    }
}

pub(crate) fn owner(volume: &PersistentVolume) -> Claim {
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    Claim { namespace: owner.namespace.unwrap_or_default(), name: owner.name.unwrap_or_default() }
}

fn is_released(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Released"))
}

impl Cluster {
    /// Ends the holds of operations that are over.
    pub async fn end_left_holds(&self) -> Outcome {
        let held: Vec<_> = self.volumes.read().iter().filter(|volume| volume.mentions(HELD_BY)).cloned().collect();
        for object in held {
            let Ok(volume) = decode::<PersistentVolume>(&PERSISTENT_VOLUMES, &object) else { continue };
            let Some(holder) = annotation(&volume.metadata.annotations, HELD_BY) else { continue };
            let exists = self.config_maps.get(&Key::new(NAMESPACE, holder)).is_some();
            let operation = if exists { self.config_map(holder).await?.as_ref().and_then(Operation::of) } else { None };
            // A cancelled operation still has its claims while it ends its switches.
            if operation.is_none_or(|it| it.is_finished() && (!it.status.is_holding || is_released(&volume)))
                && !self.is_reserved(&owner(&volume))
            {
                let metadata =
                    json!({"resourceVersion": volume.metadata.resource_version, "annotations": {HELD_BY: null}});
                self.api
                    .patch(&PERSISTENT_VOLUMES, &object.key, "", PatchKind::Merge, &json!({"metadata": metadata}))
                    .await?;
            }
        }
        Ok(())
    }

    /// One round over the volumes that no operation works on.
    pub async fn tidy_all(&self) {
        let all: Vec<_> = self.volumes.read().iter().filter(|volume| volume.mentions(FORMER_COPIES)).cloned().collect();
        for object in all {
            let Some(volume) = self.volumes.get(&object.key).filter(|now| !now.mentions(HELD_BY)) else { continue };
            let Ok(volume) = volume.decode::<PersistentVolume>() else { continue };
            let Ok(_reservation) = self.reserve(&[owner(&volume)], "the removal of former copies") else { continue };
            if let Err(error) = self.tidy(object.key.name(), Scope::Due).await {
                tracing::debug!(%error, volume = object.key.name(), "failed to process the former copies of a volume");
            }
        }
    }

    /// Returns the copies that are left, and the first failure.
    pub async fn tidy(&self, name: &str, scope: Scope<'_>) -> Outcome<(Vec<FormerCopy>, Option<Failure>)> {
        let volume: PersistentVolume = self.api.get(&PERSISTENT_VOLUMES, &Key::new("", name)).await?;
        // One of the folders may be the target of the export, and become the volume at any moment.
        if volume
            .metadata
            .annotations
            .as_ref()
            .is_some_and(|it| conversion::is_in_copies(it) && conversion::is_held(it))
        {
            return Err(Failure::Interrupted(format!("volume {name} is being converted to a folder")));
        }
        let (spec, before) = (volume.spec.clone().unwrap_or_default(), former_copies(&volume));
        let is_deleted = is_released(&volume) && spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
        let due = |copy: &FormerCopy| removal(copy.expires, scope.releases(copy), is_deleted, Timestamp::now());
        // After an interrupted exchange, any of them may not exist.
        let is_doubtful = scope == Scope::Verify || before.iter().any(|copy| copy.exchange.is_some());
        let Some(site) = host::site(&volume)
            .filter(|_| is_doubtful || before.iter().any(|copy| copy.folder.is_some() || due(copy).is_some()))
        else {
            return Ok((before, None));
        };
        let own_node = if site.is_shared { self.any_node(&[&site.node]).await? } else { site.node.clone() };
        // Without the volume's node, a copy elsewhere may be the only one, so only those on deleted nodes are forgotten.
        if matches!(scope, Scope::Release(_)) && !is_deleted && !self.has_node(&own_node) {
            let mut left = before.clone();
            left.retain(|copy| !scope.releases(copy) || self.has_node(&copy.node));
            self.replace_former_copies(name, &before, &left).await?;
            let failure = left.iter().any(|copy| scope.releases(copy)).then(|| Refusal::NoNode(own_node).into());
            return Ok((left, failure));
        }
        let own = match self.inspect(&own_node, place(&site)).await {
            Ok(own) if own.exists || is_deleted => own.path,
            Err(_) if is_deleted && !self.has_node(&own_node) => String::new(),
            Ok(own) => {
                return Err(Failure::Refused(Refusal::OwnFolderMissing(own.path)));
            }
            Err(failure) => return Err(failure),
        };
        let (mut left, mut failure) = (Vec::new(), None);
        for copy in &before {
            let node = if site.is_shared { &own_node } else { &copy.node };
            let own = (*node == own_node).then_some(own.as_str());
            match self.has_node(node) {
                // It is out of reach, and left to its machine.
                false if scope.releases(copy) || is_deleted => {}
                _ => match self.advance(name, copy, node, own, due(copy)).await {
                    Ok(Some(copy)) if is_doubtful => match self.inspect(node, copy.place(&copy.aside)).await {
                        Ok(found) => left.extend(found.exists.then_some(FormerCopy { exchange: None, ..copy })),
                        Err(_) => left.push(copy),
                    },
                    Ok(copy) => left.extend(copy),
                    Err(error) => {
                        left.push(copy.clone());
                        failure.get_or_insert(error);
                    }
                },
            }
        }
        if left != before {
            self.replace_former_copies(name, &before, &left).await?;
        }
        Ok((left, failure))
    }

    /// A conversion reserves no claim, so it may have changed the list since that was read.
    async fn replace_former_copies(&self, name: &str, before: &[FormerCopy], left: &[FormerCopy]) -> Outcome {
        let key = Key::new("", name);
        let latest: PersistentVolume = self.api.get(&PERSISTENT_VOLUMES, &key).await?;
        if former_copies(&latest) != before {
            return Err(Failure::Interrupted(format!("the former copies of volume {name} have changed")));
        }
        let annotations = json!({FORMER_COPIES: encode(left)});
        let patch =
            json!({"metadata": {"resourceVersion": latest.metadata.resource_version, "annotations": annotations}});
        Ok(self.api.patch(&PERSISTENT_VOLUMES, &key, "", PatchKind::Merge, &patch).await.map(drop)?)
    }

    /// Returns what remains of the copy. `own`: the path of the volume, if that is on the node.
    pub async fn advance(
        &self,
        volume: &str,
        copy: &FormerCopy,
        node: &str,
        own: Option<&str>,
        removal: Option<Removal>,
    ) -> Outcome<Option<FormerCopy>> {
        if let Some(folder) = &copy.folder {
            let path = self.inspect(node, copy.place(folder)).await?.path;
            match self.require_own_folder(volume, node, &path) {
                _ if own == Some(&path) => return Ok(None),
                Err(Failure::Refused(Refusal::Overlap { .. })) => return Ok(None),
                checked => checked?,
            }
            let action = Action::SetAside { place: copy.place(folder), aside: copy.aside.clone() };
            if !self.call(node, "", action).await.and_then(found)?.exists {
                return Ok(None);
            }
        }
        let Some(reason) = removal else {
            return Ok(Some(FormerCopy { folder: None, ..copy.clone() }));
        };
        let late = |_| Failure::Interrupted(format!("node {node} is still removing {}", copy.aside));
        let release = self.call(node, "", Action::Release { place: copy.place(&copy.aside) });
        tokio::time::timeout(LEASE * 2, release).await.map_err(late)??;
        tracing::info!(volume, node, folder = copy.aside, ?reason, "deleted a former copy of a volume");
        Ok(None)
    }
}

impl Run {
    pub async fn release(&self, claims: &[Claim], only: Option<&[String]>) -> Outcome {
        for claim in claims {
            let _reservation = self.reserve(std::slice::from_ref(claim)).await;
            let volume = self.cluster.volume(claim)?;
            self.require_free(std::slice::from_ref(&volume))?;
            self.progress(format!("Removing the former copies of {claim}"));
            let (left, failure) = self.cluster.tidy(volume.name(), Scope::Release(only)).await?;
            self.result(format!(
                "{claim}: former copies removed: {}",
                volume.former_copies().len().saturating_sub(left.len())
            ));
            for copy in left.iter().filter(|copy| !Scope::Release(only).releases(copy)) {
                self.result(format!("{claim}: {} on {} stays, because it was not confirmed", copy.aside, copy.node));
            }
            failure.map_or(Ok(()), Err)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_data_is_deleted_only_for_a_reason() {
        let now = Timestamp::UNIX_EPOCH;
        assert_eq!(removal(None, false, false, Timestamp::MAX), None);
        assert_eq!(removal(Some(Timestamp::MAX), false, false, now), None);
        assert_eq!(removal(Some(now), false, false, now), Some(Removal::Expired));
        assert_eq!(removal(None, false, true, now), Some(Removal::VolumeDeleted));
        assert_eq!(removal(None, true, false, now), Some(Removal::Released));
    }

    #[test]
    fn a_release_spares_the_copies_that_were_not_confirmed() {
        let copy = json!({"node": "a1", "base": "", "aside": ".replaced-b", "since": Timestamp::UNIX_EPOCH});
        let copy: FormerCopy = serde_json::from_value(copy).unwrap();
        let names = [".replaced-a", ".replaced-b"].map(str::to_owned);
        for scope in [Scope::Due, Scope::Verify, Scope::Release(Some(&[])), Scope::Release(Some(&names[..1]))] {
            assert!(!scope.releases(&copy));
        }
        assert!(Scope::Release(Some(&names)).releases(&copy));
        assert!(Scope::Release(None).releases(&copy));
    }
}
