//! Gives bound claims the data of a backup, of a former copy or none. Their pods run until the new data is complete.

use std::sync::atomic::Ordering;

use coracle_apimachinery::volume::HELD_BY;
use coracle_controller_runtime::EventType;
use coracle_volume_types::Contents;
use futures::FutureExt;
use jiff::Timestamp;
use serde_json::json;

use crate::catalog::{self, Backup, NoBackup, ROOT};
use crate::cluster::{Failure, Outcome, listed};
use crate::doubt::{self, Receiver};
use crate::host::{self, is_staging};
use crate::job::{Invocation, Mount, TARGET};
use crate::node::{Workspace, unexpected};
use crate::pods::{Tie, User, claims_of, require_controllers};
use crate::record::{Choice, Claim, GRANTS, Operation, Order, Restore, Source};
use crate::refusal::Refusal;
use crate::replicated::replicas;
use crate::run::Run;
use crate::switch::{Content, Target};
use crate::volume::{self, SWITCHED_BY, Volume, annotation, interim_mark};

/// What a volume gets.
struct Prepared {
    volume: Volume,
    target: Target,
    content: Content,
    backup: Option<Backup>,
    /// It stays on its node, where its folder is missing.
    is_missing: bool,
}

impl Run {
    /// `is_recovery`: pods have the statuses of a snapshot, and no administrator is there to decide.
    pub async fn restore(&self, order: &Restore, is_recovery: bool) -> Outcome {
        if order.claims.windows(2).any(|pair| pair[0].namespace != pair[1].namespace) {
            return Err(Failure::Refused(Refusal::SeveralNamespaces));
        }
        if let Some(claim) = order.claims.iter().find(|claim| self.cluster.request(claim).is_err()) {
            return Err(Failure::Refused(Refusal::NoClaimToRestore { claim: claim.clone() }));
        }
        let _reservation = self.reserve(&order.claims).await;
        // The holds outlast an attempt and end with the operation, so that no pod writes to data that the next one replaces.
        let result = self.attempts(&|| self.restore_once(order, is_recovery).boxed()).await;
        self.is_switching.store(false, Ordering::Relaxed);
        result?;
        let volumes = order.claims.iter().filter_map(|claim| self.cluster.volume(claim).ok());
        for volume in volumes.filter(|volume| self.has_switched(volume)) {
            if volume.is_host {
                let folder = self.attempts(&|| self.cluster.examine(&volume).boxed()).await?;
                self.attempts(&|| self.cluster.record_seen(&volume, &folder).boxed()).await?;
                // A backup that was refused for want of this data would keep advising a restore.
                let status = volume.status();
                if status.outcome == Some(crate::volume::Outcome::Failed) {
                    let status =
                        crate::volume::BackupStatus { outcome: None, message: String::new(), failures: 0, ..status };
                    self.attempts(&|| self.cluster.record_status(&volume, &status).boxed()).await?;
                }
            }
            self.settle(&volume.claim, None).await?;
        }
        Ok(())
    }

    /// Continues a failed restore that still holds some of the claims. An undo must not be applied to a volume twice.
    async fn take_over(&self, order: &Restore) -> Outcome {
        let mut held = Vec::new();
        for claim in &order.claims {
            let volume = self.cluster.volume(claim)?;
            let Some(holder) = volume.holder().filter(|holder| *holder != self.name) else { continue };
            let earlier = self.cluster.config_map(holder).await?.as_ref().and_then(Operation::of);
            if earlier.as_ref().is_some_and(|it| matches!(it.order, Order::Restore(_)) && !it.is_finished()) {
                return Err(Failure::Interrupted(format!("the operation {holder} has not recorded its end")));
            }
            let Some(Operation { uid, order: Order::Restore(earlier), .. }) = earlier.filter(|it| it.status.is_holding)
            else {
                continue;
            };
            if !earlier.claims.iter().all(|claim| order.claims.contains(claim)) {
                return Err(Failure::Refused(Refusal::HoldsMore { holder: holder.to_owned(), claims: earlier.claims }));
            }
            // The former copy of a volume that the restore did not reach is of another moment.
            if order.source == Source::Former && earlier.source != Source::Former {
                return Err(Failure::Refused(Refusal::UndoOfPartial {
                    holder: holder.to_owned(),
                    claims: earlier.claims,
                }));
            }
            held.push((volume, uid));
        }
        for (volume, uid) in held {
            self.status.lock().is_holding = true;
            self.save().await?;
            let was_switched = volume.switched_by().is_some_and(|by| by == uid || by == interim_mark(&uid))
                || self.has_exchanged(&volume, &uid, order.node.as_deref()).await?;
            let mark = if order.source == Source::Former { self.uid.clone() } else { interim_mark(&self.uid) };
            let switched_by = was_switched.then_some(mark);
            self.cluster.annotate(&volume.object, json!({HELD_BY: self.name, SWITCHED_BY: switched_by})).await?;
        }
        Ok(())
    }

    async fn restore_once(&self, order: &Restore, is_recovery: bool) -> Outcome {
        let cluster = &self.cluster;
        self.take_over(order).await?;
        let mut volumes = order.claims.iter().map(|claim| cluster.volume(claim)).collect::<Outcome<Vec<_>>>()?;
        volumes.retain(|volume| !self.has_switched(volume));
        let mut all = Vec::new();
        for volume in volumes {
            // An administrator may have restored it meanwhile.
            if is_recovery && self.has_data(&volume).await {
                continue;
            }
            if self.has_exchanged(&volume, &self.uid, None).await? {
                cluster.annotate(&volume.object, json!({SWITCHED_BY: self.uid})).await?;
                self.result(format!("{} is restored", volume.claim));
            } else {
                all.push(Box::pin(self.plan(order, volume, is_recovery)).await?);
            }
        }
        if all.is_empty() {
            return Ok(());
        }
        let claims: Vec<_> = all.iter().map(|one| one.volume.claim.clone()).collect();
        // They wait for the folder, and start when it appears.
        let is_waiting = all.iter().all(|one| one.is_missing);
        let is_spared = |user: &User| is_waiting && (is_recovery || user.object.phase() == "Pending");
        if !order.force {
            require_controllers(cluster.users(&claims).iter().filter(|user| !is_spared(user)))?;
        }
        if order.source != Source::Former {
            for one in &mut all {
                if let Source::Backup(choice) = &order.source {
                    let listing = self.backups_of(&one.target.site.node, &one.volume.claim).await?.unwrap_or_default();
                    one.backup = Some(self.choose(&listing, &one.volume.claim, choice, is_recovery).await?);
                }
            }
            if !order.force {
                self.require_one_backup(&all)?;
            }
        }
        for one in all.iter_mut().filter(|one| one.volume.is_host) {
            Box::pin(self.check_host(order, one, is_recovery)).await?;
        }
        // No pod may see the work inside a mount point. It is empty, so they have nothing to serve meanwhile.
        for Prepared { volume, .. } in all.iter().filter(|one| is_staging(&one.target.site.base)) {
            self.hold(&claims).await?;
            cluster.stop(std::slice::from_ref(&volume.claim), None, &is_spared).await?;
            Box::pin(self.require_no_files(volume, is_recovery)).await?;
        }
        if order.source != Source::Former {
            for one in &mut all {
                let blank = one.target.blank(&one.volume, one.backup.as_ref().map_or(0, |backup| backup.bytes));
                let workspace = self.open(&one.target.site.node, vec![blank]).await?;
                if is_recovery {
                    Box::pin(self.record_download(&one.volume.claim)).await?;
                }
                Box::pin(self.download(&workspace, one.backup.as_ref())).await?;
                one.content = Content::Prepared { workspace, is_same: false };
            }
        }
        // Its node may have returned during the download. A recovery restores one claim at a time.
        if is_recovery
            && let [one] = &all[..]
            && self.has_data(&one.volume).await
        {
            return Ok(());
        }
        self.progress(format!("Stopping the pods of {}", listed(&claims)));
        self.hold(&claims).await?;
        for Prepared { volume, target, .. } in &all {
            let node = &volume.site.node;
            let is_lost = !target.is_in_place && cluster.is_silent(node).await;
            cluster.stop(std::slice::from_ref(&volume.claim), is_lost.then_some(node), &is_spared).await?;
        }
        for Prepared { volume, .. } in all.iter().filter(|one| is_recovery && one.volume.is_host) {
            Box::pin(self.require_no_files(volume, is_recovery)).await?;
        }
        // A recovery has found that no copy is left.
        for one in all.iter_mut().filter(|one| !is_recovery && one.volume.record().is_some()) {
            one.volume = Box::pin(self.await_export(&one.volume)).await?;
        }
        self.is_switching.store(true, Ordering::Relaxed);
        for Prepared { volume, target, content, backup, is_missing } in &all {
            Box::pin(self.switch(volume, target, content)).await?;
            let what = match (backup, content) {
                (Some(backup), _) => describe(backup),
                (None, Content::Former(copy)) => format!("its data from before {:.0}", copy.since),
                (None, _) => "an empty directory".to_owned(),
            };
            let (claim, node) = (&volume.claim, &target.site.node);
            cluster.event(claim, EventType::Normal, "Restored", format!("The volume on node {node} has {what}"));
            let undo = match volume.filled_record() {
                Some(_) => {
                    "; it did not serve, so any copies that are left are only kept like deleted volumes".to_owned()
                }
                None => format!(
                    "; the replaced data stays until `coracle volume release {claim}`, and `--undo` brings it back"
                ),
            };
            self.result(format!(
                "{claim} on node {node} has {what}{}",
                if *is_missing || is_recovery || is_staging(&target.site.base) { "" } else { &undo }
            ));
            self.add_backups(backup.as_slice());
        }
        Ok(())
    }

    /// Refuses a host's folder that must not be written, and directs the data into one that cannot be exchanged.
    async fn check_host(&self, order: &Restore, one: &mut Prepared, is_recovery: bool) -> Outcome {
        let (volume, folder) = (&one.volume, self.cluster.examine(&one.volume).await?);
        if let Some(refusal) = host::refusal(volume, &folder, one.backup.as_ref(), is_recovery, order.force) {
            return Err(refusal.into());
        }
        if folder.is_fixed && order.source == Source::Former {
            return Err(Refusal::NoFormerCopy(volume.claim.clone()).into());
        }
        if folder.is_fixed {
            one.target.site = volume.staging();
            // Only then does the node keep pods off an unfinished restore.
            if volume.data_seen().is_none() {
                self.cluster.record_seen(volume, &folder).await?;
            }
        }
        Ok(())
    }

    /// The pods may have written to a host's empty folder until they stopped.
    async fn require_no_files(&self, volume: &Volume, is_recovery: bool) -> Outcome {
        let folder = self.cluster.examine_unused(volume).await?;
        host::refusal(volume, &folder, None, is_recovery, false).map_or(Ok(()), |refusal| Err(refusal.into()))
    }

    async fn has_data(&self, volume: &Volume) -> bool {
        if volume.is_host {
            return self.cluster.examine(volume).await.is_ok_and(|folder| folder.contents == Contents::Files);
        }
        if let Some(record) = volume.filled_record() {
            for replica in replicas(&record) {
                if matches!(self.cluster.has_copy(volume.name(), replica).await, Ok(true)) {
                    return true;
                }
            }
            return false;
        }
        let own = &volume.site.node;
        let node =
            if volume.site.is_shared { self.cluster.any_node(&[own]).await.unwrap_or_default() } else { own.clone() };
        self.cluster.inspect(&node, volume.place()).await.is_ok_and(|found| found.exists)
    }

    /// Checks all that can be checked before any data is read.
    async fn plan(&self, order: &Restore, volume: Volume, is_recovery: bool) -> Outcome<Prepared> {
        let volume = match &order.node {
            Some(node) if volume.is_host && *node != volume.site.node => self.cluster.relocate(&volume, node).await?,
            _ => volume,
        };
        let (cluster, claim, own) = (&self.cluster, &volume.claim, &volume.site);
        let former = if order.source == Source::Former { Some(self.newest_former(&volume).await?) } else { None };
        let node = match (&order.node, &former) {
            (Some(node), _) => node.clone(),
            _ if own.is_shared => cluster.any_node(&[&own.node]).await?,
            (None, Some(copy)) => copy.node.clone(),
            (None, None) if cluster.is_ready(&own.node) => own.node.clone(),
            (None, None) if volume.is_pinned_host() => {
                return Err(Refusal::HostLost { claim: claim.clone(), node: own.node.clone() }.into());
            }
            (None, None) => {
                return Err(Failure::Refused(Refusal::OwnNodeNotReady {
                    claim: claim.clone(),
                    node: own.node.clone(),
                }));
            }
        };
        if volume.is_host && node != own.node {
            return Err(volume.immovable());
        }
        if !is_recovery {
            if node != own.node && !own.is_shared {
                let group = claims_of(&cluster.group(claim, Tie::Node, &|_| true)?);
                if !group.iter().all(|other| order.claims.contains(other)) {
                    return Err(Refusal::SplitsNodes(group).into());
                }
                if !order.force
                    && let Some(why) = cluster.obstacle(&group, &node).await?
                {
                    return Err(Refusal::NotAdmitted(why).into());
                }
            }
            self.require_one_moment(order, &volume)?;
        }
        let target = self.target(&volume, &node, former.as_ref().map(|copy| copy.base.as_str())).await?;
        let is_missing = if volume.is_host {
            matches!(cluster.examine(&volume).await?.contents, Contents::Missing | Contents::Blank)
        } else if volume.filled_record().is_some() {
            false
        } else {
            (node == own.node || own.is_shared) && !cluster.inspect(&node, volume.place()).await?.exists
        };
        Ok(Prepared {
            volume,
            target,
            content: former.map_or(Content::Found, Content::Former),
            backup: None,
            is_missing,
        })
    }

    /// Refuses to give a pod data of two moments. A claim that has opted out of backups, such as a cache, has no moment.
    fn require_one_moment(&self, order: &Restore, volume: &Volume) -> Outcome {
        let is_member = |other: &Volume| match order.source {
            Source::Former => other.switched_by().is_some() && other.switched_by() == volume.switched_by(),
            Source::Backup(_) | Source::Empty => volume.is_wanted() && other.is_wanted(),
        };
        let group = claims_of(&self.cluster.group(&volume.claim, Tie::Moment, &is_member)?);
        if group.iter().all(|other| order.claims.contains(other)) {
            Ok(())
        } else if order.force {
            let others = listed(group.iter().filter(|other| !order.claims.contains(other)));
            self.result(format!("The pods of {} also use {others}, whose data stays of another time", volume.claim));
            Ok(())
        } else {
            Err(Refusal::SplitsMoments(group).into())
        }
    }

    /// The claims of a group may have been backed up apart.
    fn require_one_backup(&self, all: &[Prepared]) -> Outcome {
        let chosen: Vec<_> = all.iter().filter_map(|one| one.backup.as_ref()).collect();
        for one in all.iter().filter(|one| one.volume.is_wanted()) {
            let group = claims_of(&self.cluster.group(&one.volume.claim, Tie::Moment, &Volume::is_wanted)?);
            if !is_one_snapshot(&chosen, &group) {
                return Err(Refusal::BackedUpApart(group).into());
            }
        }
        Ok(())
    }

    /// Those that expire at once are leftovers of an interruption, and others may never have come to exist.
    async fn newest_former(&self, volume: &Volume) -> Outcome<volume::FormerCopy> {
        let cluster = &self.cluster;
        let mut copies = volume.former_copies();
        copies.retain(|copy| !copy.interim && copy.expires.is_none_or(|time| time > Timestamp::now()));
        for copy in copies.iter().rev() {
            if !cluster.is_ready(&copy.node) {
                return Err(Failure::Refused(Refusal::FormerNotReady {
                    claim: volume.claim.clone(),
                    node: copy.node.clone(),
                }));
            }
            let own = format!("{}/{}", volume.site.base, volume.site.folder);
            let own = (copy.node == volume.site.node).then_some(own.as_str());
            if let Some(copy) = cluster.advance(volume.name(), copy, &copy.node, own, None).await?
                && cluster.inspect(&copy.node, copy.place(&copy.aside)).await?.exists
            {
                return Ok(copy);
            }
        }
        Err(Failure::Refused(Refusal::NoFormerCopy(volume.claim.clone())))
    }

    /// `None` if there is no repository yet.
    pub async fn backups_of(&self, node: &str, claim: &Claim) -> Outcome<Option<Vec<Backup>>> {
        self.progress(format!("Listing the backups of {claim}"));
        self.list(node, &[format!("--host={}", claim.namespace), format!("--path={ROOT}/{}", claim.name)]).await
    }

    /// Reports the backup and what it passes over. If that is doubtful and the restore `is_unattended`, it fails instead.
    pub async fn choose(&self, all: &[Backup], claim: &Claim, choice: &Choice, is_unattended: bool) -> Outcome<Backup> {
        let (uid, grants) = (self.cluster.namespace_uid(&claim.namespace)?, self.cluster.config_map(GRANTS).await?);
        let grant = grants.as_ref().and_then(|grants| annotation(&grants.data, &claim.namespace));
        let only = Some(uid.as_str()).filter(|uid| !grant.is_some_and(|grant| grant == "*" || grant == *uid));
        let own = self.cluster.namespace_uid("kube-system")?;
        let all =
            if matches!(choice, Choice::Id(_)) { all.to_vec() } else { catalog::without_rivals(all, claim, &own) };
        // A recovery brings back what this cluster had.
        let receiver =
            catalog::Receiver { cluster: &own, namespace: only, needs_own: self.name.starts_with("recover-") };
        let chosen = catalog::choose(&all, claim, receiver, choice, Timestamp::now())?;
        let allowed: Vec<_> =
            all.iter().filter(|it| it.claim == *claim && only.is_none_or(|uid| it.origin.namespace == uid)).collect();
        let claim_uid = self.cluster.request(claim).ok().and_then(|request| request.metadata.uid);
        let others =
            doubt::alternatives(&allowed, chosen, choice, Receiver { cluster: &own, claim: claim_uid.as_deref() });
        if is_unattended && let Some(other) = others.iter().find(|other| other.reason.is_doubt()) {
            return Err(NoBackup::Doubtful {
                claim: claim.clone(),
                id: chosen.short_id().into(),
                chosen: describe(chosen).into(),
                other: other.to_string().into(),
            }
            .into());
        }
        let origin = if chosen.origin.cluster != own {
            format!("the other cluster {}", chosen.origin.cluster)
        } else if claim_uid.as_ref() != Some(&chosen.origin.claim) {
            "another claim of this name in this cluster".to_owned()
        } else {
            "this claim in this cluster".to_owned()
        };
        self.result(format!("{claim}: using {}, from {origin}", describe(chosen)));
        for other in others {
            self.result(format!("{other}; `--backup {}` restores that", other.backup.short_id()));
        }
        Ok(chosen.clone())
    }

    /// Fills the workspace's folder with the backup. Without one, it gets the mode of a new volume.
    pub async fn download(&self, workspace: &Workspace, backup: Option<&Backup>) -> Outcome {
        let Some(backup) = backup else {
            return self.cluster.work(workspace, coracle_volume_types::Action::Share).await.map(drop);
        };
        self.note_download(backup).await?;
        if self.cluster.pruning.try_read().is_err() {
            self.progress("Waiting for the pruning of the repository".to_owned());
        }
        let _shared = self.cluster.pruning.read().await;
        self.progress(format!("Restoring {} from backup {}", backup.claim, backup.short_id()));
        let name = &backup.claim.name;
        // One level above the claim, since restic leaves the attributes of its target alone.
        let (snapshot, target, include) =
            (format!("{}:{ROOT}", backup.id), format!("--target={TARGET}"), format!("--include=/{name}"));
        let of_place =
            ["--exclude-xattr=trusted.coracle.*", "--exclude-xattr=security.selinux", "--exclude-xattr=btrfs.*"];
        let arguments = [&["restore", &snapshot, &target, &include, "--sparse", "--verify"][..], &of_place].concat();
        let mut command = Invocation::new(&workspace.node, &arguments);
        let host_path = workspace.folders.first().ok_or_else(unexpected)?.clone();
        command.mounts.push(Mount {
            name: "data".to_owned(),
            host_path,
            path: format!("{TARGET}/{name}"),
            is_writable: true,
        });
        self.has_downloaded.store(true, Ordering::Relaxed);
        let exit = self.restic(command, false).await?;
        if let Some(cause) = Box::pin(self.find_damage(&workspace.node, backup, &exit)).await {
            Box::pin(self.record_damage(&workspace.node, backup)).await?;
            return Err(Refusal::BackupDamaged { backup: backup.short_id().to_owned(), cause }.into());
        }
        let exit = exit.success("restore")?;
        // The claim's own directory counts.
        if exit.messages().all(|message| message.message_type != "summary" || message.files_restored == 0) {
            return Err(Failure::Refused(Refusal::PathMissing {
                backup: backup.short_id().to_owned(),
                path: format!("{ROOT}/{name}"),
            }));
        }
        Ok(())
    }
}

pub(crate) fn describe(backup: &Backup) -> String {
    let flaw = match backup.state {
        volume::Outcome::Consistent => String::new(),
        _ => format!(", which is {}", backup.state_name()),
    };
    format!("backup {} of {:.0}{flaw}", backup.short_id(), backup.time)
}

fn is_one_snapshot(chosen: &[&Backup], group: &[Claim]) -> bool {
    let mut members = chosen.iter().filter(|backup| group.contains(&backup.claim));
    members.next().is_none_or(|first| members.all(|other| other.id == first.id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::backup;

    #[test]
    fn only_the_claims_of_a_group_need_the_same_snapshot() {
        let [first, mut second] = ["01-01T00", "01-02T00"].map(|time| backup(time, volume::Outcome::Consistent));
        second.claim.name = "journal".into();
        let group = [first.claim.clone(), second.claim.clone()];
        assert!(!is_one_snapshot(&[&first, &second], &group));
        assert!(is_one_snapshot(&[&first, &second], &group[..1]));
    }
}
