//! Confirms the snapshots of several groups with one `restic tag`, since each run of restic derives the repository's key anew.
//!
//! The upload cannot carry the tag: restic also saves a snapshot whose files changed, vanished or were unreadable, and the
//! cluster may be lost before it takes the tag back. Until its batch ends, a snapshot counts as not consistent, is not reported,
//! and keeps its claims reserved. Therefore a batch ends before anything that may take long.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_volume_types::Survey;
use futures::FutureExt;
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use crate::backup::{Attempt, Stored};
use crate::catalog::{Backup, CONFIRMS, CONSISTENT, OURS, ROOT};
use crate::cluster::{Failure, Outcome, Reservation};
use crate::job::{Invocation, TARGET};
use crate::node::within;
use crate::record::Claim;
use crate::refusal::Refusal;
use crate::restic::is_id;
use crate::run::{POLL_INTERVAL, Run};
use crate::volume::{self, BackupStatus};

/// The most groups in a batch.
pub(crate) const GROUPS_MAX: usize = 20;
/// A batch whose first snapshot has waited for so long takes no further group.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// All uploads wait for a tag.
const TAG_TIMEOUT: Duration = Duration::from_secs(600);
/// The limits of a small group.
const SMALL_BYTES: u64 = 256 << 20;
const SMALL_FILES: u64 = 20_000;

/// The groups of one namespace that wait for their confirmation, and those that have failed.
pub(crate) struct Batch<'a> {
    run: &'a Run,
    may_init: bool,
    waiting: Vec<Waiting<'a>>,
    failures: Failures,
}

/// A group whose snapshot has no flaw.
struct Waiting<'a> {
    claims: Vec<Claim>,
    stored: Stored,
    since: Instant,
    reservation: Reservation<'a>,
}

/// The groups without a consistent backup, and the causes.
pub(crate) type Failures = Vec<(Vec<Claim>, Failure)>;

/// Maps the ID of each snapshot that was tagged to its new one.
type NewIds = BTreeMap<String, String>;

impl<'a> Batch<'a> {
    pub fn new(run: &'a Run, may_init: bool) -> Self {
        Self { run, may_init, waiting: Vec::new(), failures: Vec::new() }
    }

    /// Backs up a group, or records its `refusal`.
    pub async fn add(&mut self, claims: Vec<Claim>, refusal: Option<Failure>) {
        let run = self.run;
        let mut reservation = match run.cluster.reserve(&claims, &run.name) {
            Ok(reservation) => reservation,
            Err(_) => {
                Box::pin(self.confirm()).await;
                run.reserve(&claims).await
            }
        };
        let result = Box::pin(self.upload(&claims, refusal, &mut reservation)).await;
        match result {
            Ok(stored) if stored.flaw.is_none() => {
                self.waiting.push(Waiting { claims, stored, since: Instant::now(), reservation });
            }
            result => self.record(claims, result).await,
        }
        let must_end = |group: &Waiting<'_>| !group.stored.is_quick || group.since.elapsed() >= WAIT_MAX;
        if self.waiting.len() >= GROUPS_MAX || self.waiting.iter().any(must_end) {
            Box::pin(self.confirm()).await;
        }
    }

    pub async fn finish(mut self) -> Failures {
        Box::pin(self.confirm()).await;
        self.failures
    }

    async fn upload(
        &mut self,
        claims: &[Claim],
        refusal: Option<Failure>,
        reservation: &mut Reservation<'a>,
    ) -> Outcome<Stored> {
        let run = self.run;
        let may_init = self.may_init;
        let begun = Timestamp::now();
        let begin = |status: &mut BackupStatus| status.attempted = Some(begun);
        run.attempts(&|| run.update(claims, &begin).boxed()).await?;
        if let Some(failure) = refusal {
            return Err(failure);
        }
        loop {
            let node = self.waiting.first().map(|group| group.stored.node.clone());
            let stored = run.attempts(&|| Attempt::run(run, claims, may_init, node.as_deref()).boxed()).await?;
            match stored {
                Some(stored) => return Ok(stored),
                None => Box::pin(self.confirm()).await,
            }
            if run.cluster.is_contested(claims) {
                reservation.release();
                // The other operation polls for the claims.
                tokio::time::sleep(2 * POLL_INTERVAL).await;
                *reservation = run.reserve(claims).await;
            }
        }
    }

    /// Afterwards no group waits.
    async fn confirm(&mut self) {
        let run = self.run;
        let Some(node) = self.waiting.first().map(|group| group.stored.node.clone()) else { return };
        let ids: Vec<String> = self.waiting.iter().map(|group| group.stored.id().to_owned()).collect();
        run.progress("Confirming the backups".to_owned());
        let offer = run.cluster.turns.offer(&ids);
        let tagged = run.attempts(&|| run.tag(&node, &ids).boxed()).await;
        drop(offer);
        for Waiting { claims, stored, reservation, .. } in std::mem::take(&mut self.waiting) {
            let result = match &tagged {
                Ok(new_ids) => stored.with_new_id(new_ids),
                Err(Failure::Refused(Refusal::Locked { .. } | Refusal::TooManyLocks(_))) => {
                    let confirmed = run.attempts(&|| run.confirm_beside(&stored).boxed()).await;
                    confirmed.map(|()| stored)
                }
                Err(failure) => Err(Refusal::NotConfirmed { cause: failure.to_string() }.into()),
            };
            self.record(claims, result).await;
            drop(reservation);
        }
    }

    async fn record(&mut self, claims: Vec<Claim>, result: Outcome<Stored>) {
        let recorded = Box::pin(self.run.record_result(&claims, result)).await;
        if let Err(failure) = recorded {
            self.failures.push((claims, failure));
        }
    }
}

impl Stored {
    fn id(&self) -> &str {
        self.backups.first().map_or("", |backup| &backup.id)
    }

    fn with_new_id(mut self, new_ids: &NewIds) -> Outcome<Self> {
        let id = new_ids.get(self.id()).ok_or(Refusal::NotTagged)?;
        for backup in &mut self.backups {
            backup.id.clone_from(id);
        }
        Ok(self)
    }
}

impl Run {
    /// Also tags what the batches of other namespaces have offered, as they do with these `ids`.
    async fn tag(&self, node: &str, ids: &[String]) -> Outcome<NewIds> {
        let turns = &self.cluster.turns;
        let exclusive = turns.begin_tag().await;
        let mut new_ids = NewIds::new();
        let mut untagged = Vec::new();
        for (id, new_id) in turns.offered.lock().clone() {
            match new_id {
                Some(new_id) => drop(new_ids.insert(id, new_id)),
                None => untagged.push(id),
            }
        }
        // Without any ID, restic would tag all snapshots.
        if !ids.iter().any(|id| untagged.contains(id)) {
            return Ok(new_ids);
        }
        if !self.cluster.is_ready(node) {
            return Err(Refusal::NodeNotReady(node.to_owned()).into());
        }
        let exclusive = exclusive.ok_or_else(|| Refusal::Locked { holder: "another backup".to_owned() })?;
        let mut command = Invocation::writing(node, &["tag", &format!("--add={CONSISTENT}")]);
        command.arguments.extend(untagged);
        command.gives_way = true;
        let exit = within(TAG_TIMEOUT, node, self.restic(command, false).boxed()).await?.success("tag")?;
        for message in exit.messages().filter(|message| is_id(&message.new_snapshot_id)) {
            if let Some(offered) = turns.offered.lock().get_mut(&message.old_snapshot_id) {
                *offered = Some(message.new_snapshot_id.clone());
            }
            new_ids.insert(message.old_snapshot_id, message.new_snapshot_id);
        }
        drop(exclusive);
        if ids.iter().all(|id| new_ids.contains_key(id)) {
            return Ok(new_ids);
        }
        // An interrupted attempt may have tagged the others.
        for backup in self.list_whole(node).await? {
            if let (Some(first_id), volume::Outcome::Consistent | volume::Outcome::Empty) =
                (backup.first_id, backup.state)
            {
                new_ids.insert(first_id, backup.id);
            }
        }
        Ok(new_ids)
    }

    /// A tag needs the repository for itself. While others use it, an empty snapshot confirms the backups instead.
    async fn confirm_beside(&self, Stored { backups, node, .. }: &Stored) -> Outcome {
        let Some(Backup { id, time, claim, .. }) = backups.first() else { return Ok(()) };
        // The maintenance now tries every hour to replace the confirmation with the tag.
        self.cluster.update_state(&|state| state.postponed = state.postponed.or(Some(*time))).await?;
        // With the same host and paths, every filter that lists the backups lists it too. One more path keeps it from
        // displacing them in `--latest`, and an earlier time from being restic's `latest`.
        let mut command = Invocation::writing(node, &["backup", "--force", TARGET]);
        command.empty_folders = backups.iter().map(|backup| format!("{ROOT}/{}", backup.claim.name)).collect();
        command.arguments.extend_from_slice(&command.empty_folders);
        command.arguments.extend([
            format!("--host={}", claim.namespace),
            format!("--tag={OURS},{CONFIRMS}{id}"),
            (*time - SignedDuration::from_secs(1)).strftime("--time=%F %T").to_string(),
        ]);
        let _upload = self.cluster.turns.begin_upload().await;
        self.restic(command, false).await?.success("backup").map(drop)
    }
}

/// restic reads holes like data.
pub(crate) fn is_small(surveys: &[Survey]) -> bool {
    let bytes = surveys.iter().flat_map(|survey| [survey.bytes, survey.holes]).fold(0, u64::saturating_add);
    let files = surveys.iter().map(|survey| survey.files).fold(0, u64::saturating_add);
    bytes <= SMALL_BYTES && files <= SMALL_FILES
}
