//! Backs up the claims that share pods, as one snapshot.
//!
//! restic reads volumes at rest in place, and others from a copy that the node makes with their pods frozen. Either way the
//! snapshot is tagged as consistent only afterwards, when the node has confirmed that its source did not change.
//! A partial copy has the parts that have rested since the previous backup mounted, so restic reads those in place.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::redact::mark;
use coracle_apimachinery::volume::LIVE_PREFIX;
use coracle_controller_runtime::EventType;
use coracle_controllers::local_path::class_of;
use coracle_tasks::fair::{Lane, Owner};
use coracle_volume_types::{Action, Blank, Contents, Hooks, Reply, Staged, Survey};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use jiff::Timestamp;
use serde_json::json;

use crate::batch::{self, Batch, Failures};
use crate::catalog::{self, Backup, Origin, ROOT};
use crate::cluster::{Failure, Outcome, listed};
use crate::exclusion::Writing;
use crate::hooks;
use crate::job::{Invocation, Mount};
use crate::node::{Workspace, bounded, unexpected};
use crate::pods::{Tie, User, claims_of};
use crate::record::{Claim, State};
use crate::refusal::Refusal;
use crate::restic::{INCOMPLETE, is_id};
use crate::run::{POLL_INTERVAL, Run};
use crate::turns::{LargeGroup, NAMESPACES_MAX};
use crate::volume::{self, BackupStatus, STATUS, Volume};

/// A volume in use that has not changed for so long is expected to stay at rest.
const QUIET_SECONDS: i64 = 60;

/// Holes cost their tenant nothing, but other backups wait while they are read.
const HOLES_MAX: u64 = 1 << 40;

/// A copy with hooks that makes no progress in so long is taken to be waiting for them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(120);

/// The backup of one group.
pub(crate) struct Attempt<'a> {
    run: &'a Run,
    volumes: Vec<Volume>,
    node: String,
    may_init: bool,
    large: Option<LargeGroup<'a>>,
    /// Those of the disks of its `local` and `hostPath` volumes.
    mount_points: BTreeMap<Claim, String>,
    /// One of those lies in another volume, whose pods could replace a copy beside it by a link.
    is_nested: bool,
}

/// What restic reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Volumes,
    FullCopy,
    PartialCopy,
}

/// A snapshot in the repository.
pub(crate) struct Stored {
    pub backups: Vec<Backup>,
    /// The node that has uploaded it.
    pub node: String,
    /// Its group is small and has no hooks.
    pub is_quick: bool,
    /// What kept it from being consistent.
    pub flaw: Option<(volume::Outcome, String)>,
    source: Source,
    /// restic has met files of the length that the node has counted.
    has_surveyed_length: bool,
    pause_milliseconds: Option<u64>,
    /// It has a flaw, and the copy of another group may have taken the disk space that its own needed.
    was_crowded: bool,
    _writing: Writing,
}

impl Run {
    /// Continues after a group has failed.
    pub async fn back_up(&self, named: &[Claim], may_init: bool) -> Outcome {
        if !self.cluster.settings.is_enabled() {
            return Err(Failure::Refused(Refusal::NotConfigured));
        }
        let mut all = named.to_vec();
        for claim in named {
            self.attempts(&|| self.cluster.locate_claim(claim).boxed()).await?;
        }
        if named.is_empty() {
            all.extend(self.cluster.all_volumes().filter(Volume::is_wanted).map(|volume| volume.claim));
        }
        let mut namespaces = BTreeMap::<String, BTreeSet<Claim>>::new();
        for claim in all {
            namespaces.entry(claim.namespace.clone()).or_default().insert(claim);
        }
        let lane = &Lane::new(NAMESPACES_MAX);
        let mut branches = Vec::new();
        for (namespace, claims) in namespaces {
            let branch = async move {
                let owner = Owner::new(&namespace, "");
                let others = format!("another backup in the namespace {namespace}");
                let _namespace = self.take_turn(&self.cluster.turns.namespaces, owner, &others).await;
                let _turn = lane.enter(owner).await;
                Box::pin(self.branch(&namespace).back_up_namespace(&claims, may_init)).await
            };
            branches.push(branch.boxed());
        }
        let failures: Failures = join_all(branches).await.into_iter().flatten().collect();
        if failures.is_empty() { Ok(()) } else { Err(Refusal::Groups(failures).into()) }
    }

    async fn back_up_namespace(&self, named: &BTreeSet<Claim>, may_init: bool) -> Failures {
        // A batch ends where the node changes.
        let node_of = |claim: &Claim| self.cluster.volume(claim).ok().map(|volume| volume.site.node);
        let by_node: BTreeSet<_> = named.iter().map(|claim| (node_of(claim), claim.clone())).gather();
        let mut done = BTreeSet::new();
        let mut batch = Batch::new(self, may_init);
        for (_, first) in by_node {
            if done.contains(&first) {
                continue;
            }
            let is_member = |other: &Volume| other.is_wanted() || named.contains(&other.claim);
            let mut group = self.cluster.group(&first, Tie::Moment, &is_member);
            let mut refusal = None;
            // A node that cannot back up a host's folder still backs up the other volumes of its pods.
            let host = group.as_ref().ok().and_then(|all| all.iter().find(|it| it.is_host)).cloned();
            if let Some(host) = host
                && Box::pin(self.cluster.is_too_old_for(&host)).await
            {
                let is_host = self.cluster.volume(&first).is_ok_and(|it| it.is_host);
                group = self.cluster.group(&first, Tie::Moment, &|it| it.is_host == is_host && is_member(it));
                refusal = is_host.then(|| Failure::Refused(Refusal::OldNode(host.site.node.clone())));
            }
            let claims = group.as_deref().map_or(vec![first], claims_of);
            done.extend(claims.clone());
            Box::pin(batch.add(claims, group.err().or(refusal))).await;
        }
        Box::pin(batch.finish()).await
    }

    /// Records and announces how the backup of a group has ended. Fails unless it is consistent.
    pub async fn record_result(&self, claims: &[Claim], result: Outcome<Stored>) -> Outcome {
        for claim in claims {
            let Ok(volume) = self.cluster.volume(claim) else { continue };
            let own =
                result.as_ref().ok().and_then(|stored| stored.backups.iter().find(|backup| backup.claim == *claim));
            // The claim may have been replaced while its backup waited.
            if own.is_some_and(|backup| volume.request.metadata.uid.as_ref() != Some(&backup.origin.claim)) {
                continue;
            }
            let message = match &result {
                Ok(stored) => stored.flaw.as_ref().map(|(_, why)| why.clone()).unwrap_or_default(),
                // A hook's output is for its tenant and the command.
                Err(failure) => failure.to_string().lines().next().unwrap_or_default().to_owned(),
            };
            let state = own.map_or(volume::Outcome::Failed, |backup| backup.state);
            let mut status = BackupStatus { outcome: Some(state), message, ..volume.status() };
            status.failures = match &result {
                Ok(stored) if !stored.was_crowded => 0,
                _ => volume.status().failures_in_a_row().saturating_add(1),
            };
            status.is_quick = result.as_ref().is_ok_and(|stored| stored.is_quick);
            status.stored = own.map(|backup| backup.time).or(status.stored);
            status.last_good = status.stored.filter(|_| state == volume::Outcome::Consistent).or(status.last_good);
            status.parent = own
                .filter(|_| result.as_ref().is_ok_and(|it| it.flaw.is_none() && it.source != Source::FullCopy))
                .map(|it| it.id.clone());
            self.attempts(&|| self.cluster.record_status(&volume, &status).boxed()).await?;
            self.announce(claim, own, &result);
        }
        let stored = result?;
        self.add_backups(&stored.backups);
        stored.flaw.map_or(Ok(()), |(state, why)| Err(Failure::Refused(Refusal::Flawed { state, why })))
    }

    fn announce(&self, claim: &Claim, backup: Option<&Backup>, result: &Outcome<Stored>) {
        const SEE_STATUS: &str = "`coracle status` shows the cause to an administrator";
        let (kind, reason, message) = match (backup, result) {
            (Some(backup), Ok(Stored { flaw, pause_milliseconds, .. })) => {
                let pause = pause_milliseconds.map(pause_note).unwrap_or_default();
                let message = format!("Backup {} is {}{pause}", backup.short_id(), backup.state.as_str());
                self.result(format!("{claim}: {message}"));
                match flaw {
                    None => (EventType::Normal, "BackedUp", message),
                    Some(_) => (EventType::Warning, "BackupNotConsistent", format!("{message}; {SEE_STATUS}")),
                }
            }
            (_, Err(Failure::Hook(why))) => {
                (EventType::Warning, "BackupFailed", format!("The backup has failed: {}", with_marked_output(why)))
            }
            (_, Err(Failure::Refused(limit @ Refusal::OverLimit { .. }))) => {
                (EventType::Warning, "BackupFailed", format!("The backup has failed: {limit}"))
            }
            _ => (EventType::Warning, "BackupFailed", format!("The backup has failed; {SEE_STATUS}")),
        };
        self.cluster.event(claim, kind, reason, message);
    }

    pub async fn update(&self, claims: &[Claim], change: &(dyn Fn(&mut BackupStatus) + Sync)) -> Outcome {
        for claim in claims {
            let volume = self.cluster.volume(claim)?;
            let mut status = volume.status();
            change(&mut status);
            self.cluster.annotate(&volume.object, json!({STATUS: json!(status).to_string()})).await?;
        }
        Ok(())
    }
}

impl<'a> Attempt<'a> {
    /// Stores a snapshot, which is not confirmed yet. While snapshots from `batch_node` wait for that, it returns `None`
    /// instead of beginning a backup that may take long. It also does so if another operation needs the claims while it waits to begin.
    pub async fn run(
        run: &'a Run,
        claims: &[Claim],
        may_init: bool,
        batch_node: Option<&str>,
    ) -> Outcome<Option<Stored>> {
        let cluster = &run.cluster;
        let volumes = claims.iter().map(|claim| cluster.volume(claim)).collect::<Outcome<Vec<_>>>()?;
        run.require_free(&volumes)?;
        let result = Box::pin(Self::of_volumes(run, volumes.clone(), may_init, batch_node)).await;
        if matches!(result, Err(Failure::Refused(_)) | Ok(Some(Stored { flaw: Some(_), .. }))) {
            cluster.require_undisturbed(&volumes)?;
        }
        result
    }

    async fn of_volumes(
        run: &'a Run,
        volumes: Vec<Volume>,
        may_init: bool,
        batch_node: Option<&str>,
    ) -> Outcome<Option<Stored>> {
        let (cluster, claims) = (&run.cluster, &claims_of(&volumes)[..]);
        let (users, site) = (cluster.users(claims), &volumes.first().ok_or_else(unexpected)?.site);
        let nearest = users.iter().find_map(|user| user.object.node.as_deref()).unwrap_or(&site.node);
        let node = if site.is_shared { cluster.any_node(&[nearest]).await? } else { site.node.clone() };
        if !cluster.is_ready(&node) {
            return Err(Failure::Refused(Refusal::NodeNotReady(node)));
        }
        // Another node may have to pull restic's image first.
        if batch_node.is_some_and(|other| other != node) {
            return Ok(None);
        }
        // Before any pod is paused in vain.
        cluster.access().await?;
        let mut this =
            Self { run, node, may_init, volumes, large: None, mount_points: BTreeMap::new(), is_nested: false };
        Box::pin(this.examine_hosts()).await?;
        // Its copy would age, and occupy the node, during a maintenance.
        if this.unless_contested(this.begin_writing().boxed()).await.is_none() {
            return Ok(None);
        }
        this.progress("Reading");
        let watch = run.open(&this.node, Vec::new()).await?;
        let mut surveys = this.survey(&watch).await?;
        let surveyed = tokio::time::Instant::now();
        if surveys.iter().fold(0, |sum: u64, survey| sum.saturating_add(survey.holes)) > HOLES_MAX {
            return Err(Failure::Refused(Refusal::TooSparse { gibibytes: HOLES_MAX >> 30 }));
        }
        let is_small = batch::is_small(&surveys);
        this.large = match (is_small, batch_node) {
            (true, _) => None,
            (false, Some(_)) => return Ok(None),
            (false, None) => match this.unless_contested(LargeGroup::begin(run, &this.node).boxed()).await {
                None => return Ok(None),
                large => large,
            },
        };
        let is_crowded = || this.large.as_ref().is_some_and(LargeGroup::is_crowded);
        let was_crowded = is_crowded();
        // Files and pods may have changed during the wait.
        if surveyed.elapsed().as_secs() > QUIET_SECONDS.unsigned_abs() {
            surveys = this.survey(&watch).await?;
        }
        let users = cluster.users(claims);
        // A `hostPath` volume without an affinity may be a share that all nodes mount.
        let may_be_shared = this.volumes.iter().any(|it| it.site.is_shared || (it.is_host && !it.is_pinned_host()));
        let is_remote = |user: &User| may_be_shared && user.object.node.as_deref().is_some_and(|own| own != this.node);
        let (remote, local): (Vec<_>, Vec<_>) = users.iter().partition(|user| is_remote(user));
        let (hooks, warnings) = hooks::of(local.iter().map(|user| &user.pod))?;
        if hooks::of(remote.iter().map(|user| &user.pod))?.0 != Hooks::default() {
            return Err(Failure::Hook(format!(
                "hooks run only on the node of the backup, {}, but pods on others have some",
                this.node
            )));
        }
        let is_quick = hooks == Hooks::default() && is_small;
        if batch_node.is_some() && !is_quick {
            return Ok(None);
        }
        this.warn(&warnings);
        let mut stored = Box::pin(this.store(watch, surveys, hooks, !users.is_empty(), !remote.is_empty())).await?;
        stored.is_quick = is_quick;
        stored.was_crowded = stored.flaw.is_some() && (was_crowded || is_crowded());
        if !remote.is_empty() || (may_be_shared && cluster.users(claims).iter().any(is_remote)) {
            stored.flaw = Some((volume::Outcome::Inconsistent, "pods on other nodes cannot be paused".to_owned()));
        }
        // restic stores nothing that the index lists, even if that is lost.
        if cluster.state().await?.needs_repair {
            let why = "it may rely on damaged data of the repository, which `coracle volume check` repairs";
            stored.flaw = Some((volume::Outcome::Incomplete, why.to_owned()));
        }
        for backup in &mut stored.backups {
            let good = if backup.files == 0 { volume::Outcome::Empty } else { volume::Outcome::Consistent };
            backup.state = stored.flaw.as_ref().map_or(good, |(state, _)| *state);
        }
        Ok(Some(stored))
    }

    /// The blank disk of a new machine must not pass for a volume that its application has emptied.
    async fn examine_hosts(&mut self) -> Outcome {
        let (cluster, mut unrestored) = (&self.run.cluster, None);
        for volume in self.volumes.iter().filter(|volume| volume.is_host) {
            let (claim, node, path) = (volume.claim.clone(), self.node.clone(), volume.path());
            let users = cluster.users(std::slice::from_ref(&claim));
            let nodes: Vec<_> = users.iter().filter_map(|user| user.object.node.as_deref()).collect();
            if !nodes.is_empty() && !nodes.contains(&node.as_str()) {
                return Err(Refusal::PodsElsewhere { claim, node }.into());
            }
            let folder = cluster.examine(volume).await?;
            if !matches!(folder.contents, Contents::Files | Contents::Empty) {
                return Err(Refusal::NoHostData { claim, node, path }.into());
            }
            // First, since a recovery lists the claim before it is done with it.
            let is_recovering = Box::pin(cluster.awaits_recovery(&claim)).await?;
            // The search lists only the backups of a folder whose data was never seen.
            if is_recovering || (volume.data_seen().is_none() && cluster.unclaimed().await?.since.is_some()) {
                return Err(Refusal::HostRecovering(claim).into());
            }
            // A machine can be replaced without a recovery.
            if volume.is_on_new_machine(&folder) {
                Box::pin(cluster.list_unrestored(volume, &folder)).await?;
            }
            let uid = volume.request.metadata.uid.as_ref();
            if cluster.unclaimed().await?.entries.iter().any(|entry| Some(&entry.uid) == uid) {
                // The rest of the group is listed too, so that one command restores all of it.
                unrestored.get_or_insert(claim);
                continue;
            }
            cluster.record_seen(volume, &folder).await?;
            self.is_nested |= cluster.overlapping(volume)?.iter().any(|(_, other)| other.len() < path.len());
            self.mount_points.insert(claim, bounded(&folder.mount_point));
        }
        unrestored.map_or(Ok(()), |claim| Err(Refusal::HostUnrestored(claim).into()))
    }

    /// A maintenance or the uploads of other namespaces can take hours, and a restore of these claims must not wait for them.
    async fn unless_contested<T>(&self, wait: BoxFuture<'_, T>) -> Option<T> {
        let claims = claims_of(&self.volumes);
        let contested = async {
            while !self.run.cluster.is_contested(&claims) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            result = wait => Some(result),
            () = contested => None,
        }
    }

    async fn begin_writing(&self) -> Writing {
        loop {
            if let Some(writing) = self.run.cluster.turns.exclusion.try_write(self.namespace()) {
                return writing;
            }
            self.run.progress("Waiting for the maintenance of the repository".to_owned());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn store(
        &self,
        watch: Workspace,
        surveys: Vec<Survey>,
        hooks: Hooks,
        is_used: bool,
        is_used_elsewhere: bool,
    ) -> Outcome<Stored> {
        let is_quiet = |it: &Survey| it.fingerprint.is_some() && (!is_used || it.quiet_seconds >= QUIET_SECONDS);
        // A partial copy may have to be repeated, and hooks must run only once.
        let mut resting_seconds = self.seconds_since_backup().filter(|_| hooks == Hooks::default());
        if hooks == Hooks::default() && !is_used_elsewhere && surveys.iter().all(is_quiet) {
            let stored = self.in_place(&watch, surveys, String::new()).await?;
            if stored.flaw.is_none() {
                return Ok(stored);
            }
            resting_seconds = None;
        }
        let mut paused = 0_u64;
        let (workspace, reason) = loop {
            let seconds = resting_seconds.take();
            let (workspace, staged) = self.copy(hooks.clone(), !is_used_elsewhere && !self.is_nested, seconds).await?;
            let (surveys, source) = match staged {
                Staged::Impossible { .. } if self.is_nested => {
                    break (workspace, "its directory lies in another volume, where no copy is made".to_owned());
                }
                Staged::Impossible { reason } => break (workspace, bounded(&reason)),
                Staged::Copied { pause_milliseconds, surveys, is_partial } => {
                    paused = paused.saturating_add(pause_milliseconds);
                    (surveys, if is_partial { Source::PartialCopy } else { Source::FullCopy })
                }
            };
            if surveys.len() != self.volumes.len() || (source == Source::PartialCopy && seconds.is_none()) {
                return Err(unexpected());
            }
            if let Some(mut stored) = self.upload_copy(&workspace, &surveys, source).await? {
                stored.pause_milliseconds = is_used.then_some(paused);
                return Ok(stored);
            }
            let namespace = self.namespace();
            tracing::info!(
                namespace,
                "files that were read in place have changed; repeating the backup with a full copy"
            );
        };
        let stored = self.in_place(&watch, self.survey(&watch).await?, reason).await?;
        if let Some(large) = &self.large {
            large.release_turn();
        }
        // Only now, since they may remove a dump.
        if let Reply::Warnings(warnings) = self.run.cluster.work(&workspace, Action::Conclude).await? {
            self.warn(&warnings);
        }
        Ok(stored)
    }

    /// What has not changed since the previous backup is expected to stay at rest during this one.
    fn seconds_since_backup(&self) -> Option<i64> {
        let oldest = self.volumes.iter().map(|volume| volume.status().stored).min().flatten()?;
        Some(Timestamp::now().duration_since(oldest).as_secs())
    }

    /// Uploads a copy and closes its workspace. Returns `None` if a partial one has not given a consistent snapshot.
    async fn upload_copy(&self, workspace: &Workspace, surveys: &[Survey], source: Source) -> Outcome<Option<Stored>> {
        let stored = self.upload(&workspace.folders, surveys, source).await?;
        // Both actions fail if the workspace is closed, and only then does the node remove the copy.
        let is_valid = if source == Source::PartialCopy {
            let reply = self.run.cluster.work(workspace, Action::Verify).await?;
            // The length is less if the container runtime has not passed the mounts on to restic.
            matches!(reply, Reply::Verified { is_unchanged: true })
                && stored.has_surveyed_length
                && stored.flaw.is_none()
        } else {
            self.run.cluster.work(workspace, Action::Renew).await?;
            true
        };
        self.run.close(workspace).await;
        Ok(is_valid.then_some(stored))
    }

    /// Without `is_possible`, only the hooks run.
    async fn copy(
        &self,
        hooks: Hooks,
        is_possible: bool,
        resting_seconds: Option<i64>,
    ) -> Outcome<(Workspace, Staged)> {
        self.progress("Copying");
        let blanks = self.volumes.iter().filter(|_| is_possible).map(|volume| Blank {
            place: volume.place(),
            quota: 0,
            needed: 0,
        });
        let (workspace, refusal) = match self.run.open(&self.node, blanks.collect()).await {
            // The disk may be full or read-only.
            Err(Failure::Refused(reason)) => {
                (self.run.open(&self.node, Vec::new()).await?, Some(Staged::Impossible { reason: reason.to_string() }))
            }
            opened => (opened?, None),
        };
        let namespace = self.namespace().to_owned();
        let claims = self.volumes.iter().map(|volume| volume.claim.name.clone()).collect();
        let has_hooks = hooks != Hooks::default();
        let mut staging =
            self.run.cluster.work(&workspace, Action::Stage { namespace, claims, hooks, resting_seconds }).boxed();
        let reply = tokio::select! {
            biased;
            reply = &mut staging => reply,
            () = self.release_turn_when_stalled(&workspace).boxed(), if has_hooks => (&mut staging).await,
        };
        drop(staging);
        let Reply::Staged { copy, warnings } = reply? else { return Err(unexpected()) };
        self.warn(&warnings);
        Ok((workspace, refusal.unwrap_or(copy)))
    }

    /// The node runs the hooks in the middle of the copy, and reports only the progress of the copy.
    async fn release_turn_when_stalled(&self, workspace: &Workspace) {
        let Some(large) = &self.large else { return };
        let mut reached = 0;
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            match self.run.cluster.work(workspace, Action::Renew).await {
                Ok(Reply::Progress { percent }) if percent > reached => reached = percent,
                Ok(_) => return large.release_turn(),
                // The attempt ends if the node keeps failing.
                Err(_) => {}
            }
        }
    }

    /// Reports what has gone wrong with hooks.
    fn warn(&self, warnings: &[String]) {
        let Some(Volume { claim, .. }) = self.volumes.first() else { return };
        for warning in warnings.iter().take(10).map(|warning| bounded(warning)) {
            self.run.result(format!("{claim}: {}", warning.replace('\n', ": ")));
            self.run.cluster.event(claim, EventType::Warning, "BackupHookFailed", with_marked_output(&warning));
        }
    }

    /// Uploads the volumes themselves. `reason`: why no copy is read.
    async fn in_place(&self, watch: &Workspace, before: Vec<Survey>, reason: String) -> Outcome<Stored> {
        let mut paths = Vec::new();
        for volume in &self.volumes {
            paths.push(self.run.cluster.inspect(&self.node, volume.place()).await?.path);
        }
        let mut stored = self.upload(&paths, &before, Source::Volumes).await?;
        let is_same = |(before, after): (&Survey, Survey)| {
            before.fingerprint.is_some() && before.fingerprint == after.fingerprint
        };
        if !before.iter().zip(self.survey(watch).await?).all(is_same) {
            stored.flaw = Some((
                volume::Outcome::Inconsistent,
                format!("files may have changed while they were read, because {reason}"),
            ));
        }
        Ok(stored)
    }

    async fn upload(&self, folders: &[String], surveys: &[Survey], source: Source) -> Outcome<Stored> {
        let is_of_copy = source != Source::Volumes;
        let (cluster, claims) = (&self.run.cluster, claims_of(&self.volumes));
        let time = Timestamp::from_second(Timestamp::now().as_second()).unwrap_or_default();
        let writing = if is_of_copy {
            if let Some(large) = &self.large {
                large.regain_turn().await;
            }
            self.begin_writing().await
        } else {
            // The post hooks are still to run, so a wait could keep the application locked. The end of this attempt runs them.
            let begun = || Failure::Interrupted("the maintenance of the repository has begun".to_owned());
            cluster.turns.exclusion.try_write(self.namespace()).ok_or_else(begun)?
        };
        let _upload = cluster.turns.begin_upload().await;
        let _turn = if batch::is_small(surveys) {
            Some(cluster.turns.small.enter(Owner::new("", &self.node)).await)
        } else {
            None
        };
        self.progress("Uploading");
        let parents =
            claims.iter().map(|claim| Ok(cluster.volume(claim)?.status().parent)).collect::<Outcome<Vec<_>>>()?;
        // The files of a full copy are all new, so its parent would only be loaded in vain.
        let parent = parents
            .first()
            .cloned()
            .flatten()
            .filter(|id| source != Source::FullCopy && is_id(id) && parents.iter().all(|it| *it == parents[0]));
        for (claim, survey) in claims.iter().zip(surveys) {
            let begin = |status: &mut BackupStatus| {
                status.parent = None;
                status.bytes = survey.bytes;
            };
            self.run.update(std::slice::from_ref(claim), &begin).await?;
        }
        let mut backups = self
            .volumes
            .iter()
            .zip(surveys)
            .map(|(volume, survey)| self.describe(volume, survey, time))
            .collect::<Outcome<Vec<_>>>()?;
        let mut command = Invocation::writing(&self.node, &["backup", &format!("--host={}", self.namespace())]);
        let length = surveys.iter().map(|survey| survey.length).fold(0, u64::saturating_add);
        command.length = NonZeroU64::new(length);
        command.arguments.push(time.strftime("--time=%F %T").to_string());
        command.arguments.extend(catalog::tags(&backups, is_of_copy).iter().map(|tag| format!("--tag={tag}")));
        command.arguments.push(parent.as_ref().map_or("--force".to_owned(), |id| format!("--parent={id}")));
        for (at, (claim, folder)) in claims.iter().zip(folders).enumerate() {
            let (name, path) =
                (format!("{}{at}", if is_of_copy { "copy-" } else { LIVE_PREFIX }), format!("{ROOT}/{}", claim.name));
            command.arguments.push(path.clone());
            command.mounts.push(Mount { name, host_path: folder.clone(), path, is_writable: false });
        }
        let may_init = self.may_init || cluster.state().await?.node.is_none();
        let exit = Box::pin(self.run.upload_within_limit(self.namespace(), command, surveys, may_init)).await?;
        let id = exit.messages().map(|message| message.snapshot_id).find(|id| is_id(id));
        let (Some(id), 0 | INCOMPLETE) = (id, exit.code) else {
            if exit.is_without_repository() {
                self.run.require_new_repository(&self.node).await?;
            }
            if parent.is_some() {
                return Err(Failure::Interrupted(format!(
                    "restic backup has failed, perhaps for want of its parent: {}",
                    exit.cause()
                )));
            }
            return exit.success("backup").and(Err(Failure::Refused(Refusal::NoSnapshot)));
        };
        let record = |state: &mut State| {
            state.node = Some(self.node.clone());
            state.last_upload = Some(Timestamp::now());
        };
        cluster.update_state(&record).await?;
        backups.iter_mut().for_each(|backup| backup.id.clone_from(&id));
        let flaw = (exit.code == INCOMPLETE).then(|| (volume::Outcome::Incomplete, exit.cause()));
        Ok(Stored {
            backups,
            node: self.node.clone(),
            is_quick: false,
            flaw,
            source,
            has_surveyed_length: exit.messages().any(|message| message.total_bytes_processed == Some(length)),
            pause_milliseconds: None,
            was_crowded: false,
            _writing: writing,
        })
    }

    fn describe(&self, volume: &Volume, survey: &Survey, time: Timestamp) -> Outcome<Backup> {
        let cluster = &self.run.cluster;
        let (own, namespace) = (cluster.namespace_uid("kube-system")?, cluster.namespace_uid(self.namespace())?);
        // An annotation can name the class, with any text.
        let class = Some(class_of(&volume.request))
            .filter(|class| coracle_apimachinery::names::dns1123_subdomain(class).is_empty());
        Ok(Backup {
            id: String::new(),
            time,
            claim: volume.claim.clone(),
            state: volume::Outcome::Incomplete,
            files: survey.files,
            bytes: survey.bytes,
            capacity: volume.capacity(),
            is_salvaged: false,
            confirmation: None,
            first_id: None,
            former_state: None,
            mount_point: self.mount_points.get(&volume.claim).cloned(),
            node: (!volume.site.is_shared).then(|| volume.site.node.clone()),
            storage_class: class.unwrap_or_default().to_owned(),
            origin: Origin { cluster: own, namespace, claim: volume.request.metadata.uid.clone().unwrap_or_default() },
        })
    }

    async fn survey(&self, watch: &Workspace) -> Outcome<Vec<Survey>> {
        self.run.cluster.survey(watch, self.volumes.iter().map(Volume::place).collect()).await
    }

    fn namespace(&self) -> &str {
        self.volumes.first().map_or("", |volume| &volume.claim.namespace)
    }

    fn progress(&self, verb: &str) {
        self.run.progress(format!("{verb} {}", listed(claims_of(&self.volumes))));
    }
}

/// The failure of a hook for an event, which reports include. The lines after the first are the hook's output.
fn with_marked_output(message: &str) -> String {
    match message.split_once('\n') {
        Some((failure, "")) => failure.to_owned(),
        Some((failure, output)) => format!("{failure}: {}", mark(output)),
        None => message.to_owned(),
    }
}

/// The node rounds the pause down.
fn pause_note(milliseconds: u64) -> String {
    let bound = if milliseconds == 0 { "less than " } else { "" };
    format!("; its pods were paused for {bound}{} ms", milliseconds.max(1))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_pause_is_never_reported_as_zero() {
        assert_eq!(super::pause_note(0), "; its pods were paused for less than 1 ms");
        assert_eq!(super::pause_note(21), "; its pods were paused for 21 ms");
    }
}
