//! Keeps the status of each volume in line with what the repository can restore.

use std::collections::BTreeMap;

use coracle_apimachinery::client::PatchKind;
use coracle_apimachinery::client::resource::PERSISTENT_VOLUME_CLAIMS;
use serde_json::json;

use crate::catalog::Backup;
use crate::cluster::{Cluster, Outcome};
use crate::record::Claim;
use crate::volume::Outcome::{Consistent, Empty, Failed, Incomplete};
use crate::volume::{BackupStatus, STATUS, UNDELETED_FROM, Volume, annotation};

/// On a claim, for its tenant and the dashboard. Nothing relies on them.
const LAST_BACKUP: &str = "coracle.io/last-backup";
const BACKUP_STATE: &str = "coracle.io/backup-state";

impl Cluster {
    /// Records that the repository has these backups, oldest first, and no others.
    pub async fn record_backups(&self, all: &[Backup]) -> Outcome {
        let mut by_claim = BTreeMap::<&Claim, Vec<Backup>>::new();
        for backup in all {
            by_claim.entry(&backup.claim).or_default().push(backup.clone());
        }
        for volume in self.all_volumes() {
            let named = by_claim.get(&volume.claim).cloned().unwrap_or_default();
            self.record_backups_of(&volume, &named).await?;
        }
        Ok(())
    }

    pub async fn record_backups_of(&self, volume: &Volume, all: &[Backup]) -> Outcome {
        let own: Vec<_> = all.iter().filter(|backup| is_own(volume, backup)).collect();
        let status = corrected(volume.status(), &own);
        if status != volume.status()
            && let Err(failure) = self.record_status(volume, &status).await
            && self.volume(&volume.claim).is_ok()
        {
            return Err(failure);
        }
        Ok(())
    }

    /// Orders one listing for each undeleted volume, since its status was deleted with its predecessor.
    pub async fn seek_backups_of_undeleted(&self) -> Outcome {
        let has_any = self.volumes.read().iter().any(|it| it.mentions(UNDELETED_FROM) && !it.mentions(STATUS));
        if !has_any || !self.settings.is_enabled() {
            return Ok(());
        }
        for volume in self.all_volumes() {
            if volume.undeleted_from().is_some() && annotation(&volume.object.metadata.annotations, STATUS).is_none() {
                self.update_state(&|state| state.needs_listing |= state.node.is_some()).await?;
                self.record_status(&volume, &BackupStatus::default()).await?;
            }
        }
        Ok(())
    }

    pub async fn record_status(&self, volume: &Volume, status: &BackupStatus) -> Outcome {
        self.annotate(&volume.object, json!({STATUS: json!(status).to_string()})).await?;
        let patch = json!({"metadata": {"annotations": {LAST_BACKUP: status.last_good, BACKUP_STATE: status.outcome}}});
        // A policy of the tenant may refuse it.
        let _ = self.api.patch(&PERSISTENT_VOLUME_CLAIMS, &volume.claim.key(), "", PatchKind::Merge, &patch).await;
        Ok(())
    }
}

/// A restore finds the backups from before an undeletion only under the same name.
fn is_own(volume: &Volume, backup: &Backup) -> bool {
    let uid = Some(backup.origin.claim.as_str());
    let earlier = volume.undeleted_from().and_then(|name| name.strip_prefix("pvc-"));
    volume.request.metadata.uid.as_deref() == uid || (earlier == uid && backup.claim == volume.claim)
}

/// A backup that is gone counts as a failure, so it is reported and soon repeated.
fn corrected(mut status: BackupStatus, own: &[&Backup]) -> BackupStatus {
    let newest = own.iter().rfind(|backup| match backup.state {
        Failed => false,
        // Others were salvaged, or left by an interruption.
        Incomplete => !backup.is_salvaged && Some(backup.time) == status.stored,
        _ => true,
    });
    let stored = newest.map(|backup| backup.time);
    let state = newest.map(|backup| backup.state);
    if stored < status.stored {
        status.outcome = Some(Failed);
        status.message = "its last backup is damaged, or not in the present repository".to_owned();
        status.failures = status.failures.max(1);
    } else if stored > status.stored && matches!(state, Some(Consistent | Empty)) {
        status.outcome = state;
        status.message.clear();
        status.failures = 0;
    }
    status.stored = stored;
    status.last_good = own.iter().rfind(|backup| backup.state == Consistent).map(|backup| backup.time);
    status.parent = status.parent.filter(|id| newest.is_some_and(|backup| backup.id == *id));
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::backup;

    #[test]
    fn an_undeleted_volume_keeps_its_backups_under_the_same_name() {
        for (name, from, expected) in [("data", "pvc-u", true), ("copy", "pvc-u", false), ("data", "pvc-v", false)] {
            let mut volume = crate::testing::volume(name, &json!({}), &json!({}));
            volume.object.metadata.annotations.get_or_insert_default().insert(UNDELETED_FROM.into(), from.into());
            assert_eq!(is_own(&volume, &backup("06-01T03", Consistent)), expected, "{name} {from}");
        }
    }

    #[test]
    fn the_status_follows_backups_that_are_lost_and_found() {
        let older = backup("06-01T03", Consistent);
        let newer = backup("06-02T03", Consistent);
        let good = corrected(BackupStatus::default(), &[&older, &newer]);
        assert_eq!((good.outcome, good.last_good), (Some(Consistent), Some(newer.time)));
        assert_eq!(corrected(good.clone(), &[&newer, &backup("06-03T03", Incomplete)]), good);

        let salvaged = Backup { is_salvaged: true, ..backup("06-02T03", Incomplete) };
        let damaged = corrected(good.clone(), &[&older, &backup("06-02T03", Failed), &salvaged]);
        assert_eq!((damaged.outcome, damaged.last_good), (Some(Failed), Some(older.time)));
        assert_eq!(corrected(damaged.clone(), &[&older]), damaged);

        let gone = corrected(good.clone(), &[]);
        assert_eq!((gone.outcome, gone.last_good, gone.stored), (Some(Failed), None, None));
        assert_eq!(corrected(gone, &[&older, &newer]), good);
        assert_eq!(corrected(BackupStatus::default(), &[]), BackupStatus::default());
    }

    #[test]
    fn only_the_newest_backup_stays_the_parent_of_the_next() {
        let [older, newer] = ["06-01T03", "06-02T03"].map(|time| backup(time, Consistent));
        let parent_after = |parent: &Backup| {
            corrected(BackupStatus { parent: Some(parent.id.clone()), ..BackupStatus::default() }, &[&older, &newer])
                .parent
        };
        assert_eq!(parent_after(&newer), Some(newer.id.clone()));
        assert_eq!(parent_after(&older), None);
    }
}
