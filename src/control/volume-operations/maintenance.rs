//! Checks the repository, and removes what the retention does not keep.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_apimachinery::ordering::Gather;
use futures::FutureExt;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::RwLockWriteGuard;

use crate::catalog::{self, Backup, CONSISTENT};
use crate::cluster::{Failure, Outcome};
use crate::exclusion::Obstruction;
use crate::job::Invocation;
use crate::locks::LOCK_STALE;
use crate::record::{Maintenance, State};
use crate::refusal::Refusal;
use crate::restic::Exit;
use crate::run::Run;

const INTERVAL: SignedDuration = SignedDuration::from_hours(24);
const CHECK_INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Each check reads one of so many parts of the data, so all is read within half a year.
const PARTS: u32 = 26;
/// The interval while the locks of others prevent the pruning, or the index needs a repair.
const RETRY_INTERVAL: SignedDuration = SignedDuration::from_hours(1);

const DOWNLOAD_WAIT: Duration = Duration::from_secs(60);

impl State {
    fn is_listing_due(&self, now: Timestamp) -> bool {
        self.needs_listing || (self.listing_failed.is_some() && is_older(self.listing_failed, RETRY_INTERVAL, now))
    }

    /// A repair downloads the whole repository, so the schedule does that once a day, whatever the result.
    fn is_repair_paused(&self, now: Timestamp) -> bool {
        self.needs_repair && !is_older(self.read_in_full, INTERVAL, now)
    }

    /// The interval counts from here, so that backups get their turn after a run of any length.
    fn end_maintenance(&mut self, failure: Option<String>, now: Timestamp) {
        self.maintained = Some(now);
        self.failure = failure.filter(|_| self.node.is_some());
    }

    pub(crate) fn is_maintenance_due(&self, now: Timestamp) -> bool {
        let is_repairable = self.needs_repair && !self.has_broken_packs;
        // Until its first check, the repository is not proven to open.
        let is_waiting = self.postponed.is_some() || self.checked.is_none();
        let is_urgent = is_repairable || (is_waiting && self.failure.is_none());
        let interval = if is_urgent { RETRY_INTERVAL } else { INTERVAL };
        let has_elapsed = self.node.is_some() && is_older(self.maintained.or(self.since), interval, now);
        self.is_listing_due(now) || (has_elapsed && !self.is_repair_paused(now))
    }
}

/// A time in the future is of unknown age.
fn is_older(time: Option<Timestamp>, age: SignedDuration, now: Timestamp) -> bool {
    time.is_none_or(|time| now.duration_since(time).abs() >= age)
}

/// A check that has not opened the repository has downloaded nothing, so it must not delay the repair by a day.
fn may_have_read(has_started_job: bool, failure: Option<&Failure>) -> bool {
    use Refusal::{RepositoryGone, StartFailed, Unreachable, WrongPassphrase};
    match failure {
        Some(Failure::Refused(RepositoryGone { .. } | StartFailed { .. } | Unreachable { .. } | WrongPassphrase)) => {
            false
        }
        _ => has_started_job,
    }
}

impl Run {
    pub async fn maintain(&self, order: Maintenance) -> Outcome {
        let cluster = &self.cluster;
        if !cluster.settings.is_enabled() {
            return Err(Refusal::NotConfigured.into());
        }
        if cluster.situation.is_drill {
            return Err(Refusal::Drill.into());
        }
        cluster.create_namespace().await?;
        self.exclude_backups().await;
        if !order.must_check && cluster.state().await?.is_listing_due(Timestamp::now()) {
            let result = self.attempts(&|| self.take_stock().boxed()).await;
            // After a failure, the next backup reports the cause.
            let failed = result.is_err().then(Timestamp::now);
            cluster.update_state(&|state| (state.needs_listing, state.listing_failed) = (false, failed)).await?;
            return result;
        }
        cluster.update_state(&|state| state.maintained = Some(Timestamp::now())).await?;
        let result = self.attempts(&|| self.check_and_prune(order).boxed()).await;
        let failure = result.as_ref().err().map(Failure::to_string);
        cluster.update_state(&|state| state.end_maintenance(failure.clone(), Timestamp::now())).await?;
        result
    }

    /// It lasts until the operation ends.
    pub async fn exclude_backups(&self) {
        if self.maintaining.lock().is_none() {
            self.progress("Waiting for running uploads".to_owned());
            let maintaining = self.cluster.turns.exclusion.maintain().await;
            *self.maintaining.lock() = Some(maintaining);
        }
    }

    /// It gives way to a long download, since all backups and new downloads wait meanwhile.
    pub async fn exclude_downloads(&self) -> Outcome<RwLockWriteGuard<'_, ()>> {
        let exclusive = tokio::time::timeout(DOWNLOAD_WAIT, self.cluster.pruning.write()).await;
        let mut obstruction = self.cluster.turns.obstruction.lock();
        match &exclusive {
            Ok(_) => *obstruction = Obstruction::default(),
            Err(_) => obstruction.record(self.cluster.filling_namespaces()),
        }
        exclusive.map_err(|_| Refusal::Locked { holder: "a restore of this cluster".to_owned() }.into())
    }

    async fn take_stock(&self) -> Outcome {
        self.progress("Listing the backups".to_owned());
        let all = self.list_whole(&self.repository_node().await?).await?;
        self.cluster.record_backups(&all).await
    }

    async fn check_and_prune(&self, order: Maintenance) -> Outcome {
        // An earlier attempt may have ended during the backups of a repair.
        self.exclude_backups().await;
        let (cluster, now) = (&self.cluster, Timestamp::now());
        let (node, state) = (self.repository_node().await?, cluster.state().await?);
        if order.must_check
            || state.needs_repair
            || state.failure.is_some()
            || is_older(state.checked, CHECK_INTERVAL, now)
        {
            Box::pin(self.check_and_repair(&node, &state, order)).await?;
        }
        self.progress("Applying the retention".to_owned());
        let (all, failure) = self.list_all(&node).await?;
        if failure.is_none() {
            cluster.record_backups(&all).await?;
        }
        if !clock::is_trusted() || !is_older(state.abandoned, LOCK_STALE * 2, now) {
            self.result(
                "Nothing is pruned now: the clock is not trusted, or a Job on a lost node may still run".to_owned(),
            );
            return Ok(());
        }
        let since = state.postponed.unwrap_or(now);
        let postponed = match Box::pin(self.prune(&node, &all)).await {
            Err(Failure::Refused(locked @ Refusal::Locked { .. })) if !is_older(Some(since), CHECK_INTERVAL, now) => {
                self.result(format!("Nothing is pruned now: {locked}"));
                Some(since)
            }
            pruned => pruned.map(|()| None)?,
        };
        cluster.update_state(&|state| state.postponed = postponed).await?;
        failure.map_or(Ok(()), Err)
    }

    async fn check_and_repair(&self, node: &str, state: &State, order: Maintenance) -> Outcome {
        if state.node.is_some() {
            Box::pin(self.require_present_password(node)).await?;
        }
        let part = format!("{}/{PARTS}", state.checks % PARTS + 1);
        let reads_all = order.reads_all || state.needs_repair;
        let (option, extent) = if reads_all {
            ("--read-data".to_owned(), "all".to_owned())
        } else {
            (format!("--read-data-subset={part}"), format!("part {part}"))
        };
        let report = if state.needs_repair && !order.must_check {
            Box::pin(self.check_unattended(node, state)).await?
        } else {
            self.check(node, &[option.as_str()]).await?
        };
        self.cluster
            .update_state(&|state| {
                state.checked = Some(Timestamp::now());
                state.checks = state.checks.wrapping_add(1);
                state.needs_repair = report.as_ref().is_some_and(|it| state.needs_repair || it.may_concern_packs());
                state.has_broken_packs = reads_all && report.as_ref().is_some_and(|it| !it.broken_packs().is_empty());
            })
            .await?;
        if let Some(report) = report {
            return Box::pin(self.repair(node, &report, order)).await;
        }
        self.result(format!("The repository's structure and {extent} of its data are intact"));
        // A later backup may have stored what a damaged one lacked.
        if state.failure.is_some() {
            Box::pin(self.salvage(node, &[])).await?;
        }
        Ok(())
    }

    /// A check would also pass with the previous password, which a new machine lacks. Only a writing command adds the present one.
    async fn require_present_password(&self, node: &str) -> Outcome {
        if self.cluster.access().await?.previous_password.is_none() {
            return Ok(());
        }
        self.restic(Invocation::writing(node, &["key", "list"]), false).await?.success("key list")?;
        let has_previous = self.cluster.access().await?.previous_password.is_some();
        if has_previous { Err(Refusal::WrongPassphrase.into()) } else { Ok(()) }
    }

    /// Reads all data. Further attempts and leaders of the same operation count against the daily limit too.
    async fn check_unattended(&self, node: &str, state: &State) -> Outcome<Option<Exit>> {
        if state.is_repair_paused(Timestamp::now()) {
            return Err(Refusal::ReadRecently.into());
        }
        // While no repair is possible, the hourly attempt must fail before it reads all data.
        Box::pin(self.rebuild_index(node)).await?;
        // The term may end during the check.
        self.cluster.update_state(&|state| state.read_in_full = Some(Timestamp::now())).await?;
        self.has_started_job.store(false, Ordering::Relaxed);
        let report = self.check(node, &["--read-data"]).await;
        let may_have_read = may_have_read(self.has_started_job.load(Ordering::Relaxed), report.as_ref().err());
        let read_in_full = if may_have_read { Some(Timestamp::now()) } else { state.read_in_full };
        self.cluster.update_state(&|state| state.read_in_full = read_in_full).await?;
        report
    }

    /// It does not wait for a lock, since backups would wait for it.
    async fn prune(&self, node: &str, all: &[Backup]) -> Outcome {
        let cluster = &self.cluster;
        let own = cluster.namespace_uid("kube-system")?;
        let existing: BTreeSet<_> = cluster.claims.read().iter().map(|claim| claim.uid.clone()).gather();
        let unclaimed = cluster.unclaimed().await?.entries;
        let exists = |uid: &str| existing.contains(uid) || unclaimed.iter().any(|entry| entry.uid == uid);
        let expired =
            catalog::expired(all, &own, cluster.settings.retention, &exists, Timestamp::now(), &TimeZone::system());
        let command = |verb: &str| Invocation { gives_way: true, ..Invocation::writing(node, &[verb]) };
        let (confirmed, spent) = catalog::confirmed(all, &own, &expired);
        let ids = [expired.clone(), spent].concat();
        let _exclusive = self.exclude_downloads().await?;
        let mut tag = command("tag");
        tag.arguments.push(format!("--add={CONSISTENT}"));
        self.for_ids(tag, "tag", &confirmed).await?;
        self.for_ids(command("forget"), "forget", &ids).await?;
        self.progress("Pruning the repository".to_owned());
        self.restic(command("prune"), false).await?.success("prune")?;
        self.result(format!("Expired backups removed: {}", expired.len()));
        Ok(())
    }

    /// Fails unless the backups of all namespaces can be listed.
    pub async fn list_whole(&self, node: &str) -> Outcome<Vec<Backup>> {
        let (all, failure) = Box::pin(self.list_all(node)).await?;
        failure.map_or(Ok(all), Err)
    }

    /// A list that is too long for a log is read by namespace. Also returns the failure of one, which must not stop the others.
    async fn list_all(&self, node: &str) -> Outcome<(Vec<Backup>, Option<Failure>)> {
        match self.list(node, &[]).await {
            Err(Failure::Refused(Refusal::ListTooLong)) => {}
            all => return Ok((all?.unwrap_or_default(), None)),
        }
        let newest = self.list(node, &["--latest=1".to_owned()]).await?.into_iter().flatten();
        let (mut all, mut failure) = (Vec::new(), None);
        for namespace in newest.map(|backup| backup.claim.namespace).gather::<BTreeSet<_>>() {
            match self.list(node, &[format!("--host={namespace}")]).await {
                Ok(own) => all.extend(own.into_iter().flatten()),
                Err(error) => failure = Some(error),
            }
        }
        Ok((all, failure))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at;

    #[test]
    fn a_failed_listing_is_repeated_after_an_hour() {
        let then = at("2026-01-01T00:00:00Z");
        let state = State { listing_failed: Some(then), ..State::default() };
        assert!(!state.is_maintenance_due(then));
        assert!(state.is_maintenance_due(then + RETRY_INTERVAL));
    }

    #[test]
    fn the_first_check_follows_an_hour_after_the_first_backup() {
        let then = at("2026-01-01T00:00:00Z");
        let state = State { node: Some("s1".into()), since: Some(then), ..State::default() };
        assert!(!state.is_maintenance_due(then));
        assert!(state.is_maintenance_due(then + RETRY_INTERVAL));
        assert!(!State { checked: Some(then), ..state }.is_maintenance_due(then + RETRY_INTERVAL));
    }

    #[test]
    fn a_failed_repair_is_repeated_after_an_hour() {
        let then = at("2026-01-01T00:00:00Z");
        let mut state = State {
            node: Some("s1".into()),
            maintained: Some(then),
            failure: Some("locked".into()),
            ..State::default()
        };
        assert!(!state.is_maintenance_due(then + RETRY_INTERVAL));
        state.needs_repair = true;
        assert!(!state.is_maintenance_due(then));
        assert!(state.is_maintenance_due(then + RETRY_INTERVAL));
        state.has_broken_packs = true;
        assert!(!state.is_maintenance_due(then + RETRY_INTERVAL));
    }

    #[test]
    fn a_long_repair_leaves_time_for_backups_and_reads_all_data_once_a_day() {
        let begun = at("2026-01-01T00:00:00Z");
        let ended = at("2026-01-01T03:00:00Z");
        let mut state =
            State { node: Some("s1".into()), maintained: Some(begun), needs_repair: true, ..State::default() };
        state.end_maintenance(Some("locked".into()), ended);
        assert!(!state.is_maintenance_due(ended));
        assert!(state.is_maintenance_due(ended + RETRY_INTERVAL));
        state.read_in_full = Some(ended);
        assert!(!state.is_maintenance_due(ended + INTERVAL - RETRY_INTERVAL));
        assert!(state.is_maintenance_due(ended + INTERVAL));
    }

    #[test]
    fn only_a_check_that_has_opened_the_repository_counts_against_the_daily_limit() {
        let lost = Failure::Interrupted("the node is not ready".into());
        assert!(may_have_read(true, None));
        assert!(may_have_read(true, Some(&lost)));
        assert!(!may_have_read(false, Some(&lost)));
        assert!(!may_have_read(true, Some(&Failure::Refused(Refusal::WrongPassphrase))));
    }
}
