//! The check that proves a recovery point: it opens the newest one at the destination with the secret alone, as a new machine
//! would. The leader runs it, and `coracle backup --check` on request. The plain snapshot lies in the staging directory, which is
//! emptied afterwards and at every start.
//!
//! The repository of the volumes has its own weekly check, in [`coracle_volume_operations`].

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::clock;
use coracle_auth::Identity;
use coracle_backup::offsite::Offsite;
use coracle_backup::offsite::options::Options;
use coracle_backup::offsite::storage::is_denied;
use coracle_backup::proof::{self, Fault, Record};
use coracle_common::findings::{Code, Finding};
use coracle_common::room::{self, NoRoom};
use coracle_common::status::snapshots::Snapshot;
use coracle_volume_operations::record::{Maintenance, NAMESPACE, Order};
use jiff::Timestamp;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::{Admin, coverage};
use crate::cluster::Cluster;
use crate::recovery::{dispute, drill, verify};

const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// A weekly check finds every file, and reads one of so many shares of them, because a bucket charges for downloads.
const SHARES: u64 = 4;

/// What a check has opened.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Proof {
    pub snapshot: verify::Verified,
    /// The files of the point, which are all at the destination.
    pub files: usize,
    pub read_bytes: u64,
}

/// Nothing is damaged, but the check does not show that the cluster would come back.
#[derive(Debug, thiserror::Error)]
enum Incomplete {
    #[error("the destination has no recovery point yet; `coracle backup` takes one")]
    NoPoint,
    #[error("{0} has no index, so only the objects would come back")]
    NoIndex(String),
    #[error("the point that was last checked is incomplete: {0}")]
    Omitted(String),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Schedule,
    Command,
}

/// Runs the checks that are due while this server leads.
pub(crate) async fn run(admin: Admin) {
    let (cluster, offsite) = (&admin.cluster, admin.offsite(Options::default()));
    let mut leadership = cluster.node.leadership();
    while leadership.wait_for(|leads| *leads).await.is_ok() {
        tokio::time::sleep(POLL_INTERVAL).await;
        drill::decided(cluster).await;
        let is_paused = drill::is_drill(cluster) || dispute::is_open(cluster) || clock::is_behind();
        if is_paused || !cluster.node.is_leader() {
            continue;
        }
        // The uploads report settings that give no secret.
        let Ok(fingerprint) = proof::fingerprint(&offsite, &cluster.keyring.cluster_key) else { continue };
        let is_due = Record::read(&cluster.node).is_none_or(|record| record.is_due(&fingerprint, Timestamp::now()));
        if is_due && coverage::newest_point(cluster, "").await.is_some() {
            match Box::pin(check(&admin, Cause::Schedule)).await {
                Ok(proof) => tracing::info!(source = proof.snapshot.source, "the recovery point has passed its check"),
                Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to prove the recovery point"),
            }
        }
    }
}

/// Runs a check and records its result.
pub(super) async fn check(admin: &Admin, cause: Cause) -> anyhow::Result<Proof> {
    static RUNNING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let (cluster, offsite) = (&admin.cluster, admin.offsite(Options::default()));
    let _running = RUNNING.lock().await;
    let destination = offsite.destination().context("the destination is not usable; `coracle status` shows why")?;
    let fingerprint = proof::fingerprint(&offsite, &cluster.keyring.cluster_key)?;
    let record = Record::begin(Record::read(&cluster.node), fingerprint, Timestamp::now());
    record.write(&cluster.node).await.context("record the check")?;
    if cause == Cause::Schedule {
        let point = coverage::newest_point(cluster, &destination).await;
        Box::pin(follow_change(admin, &offsite, &record, point)).await;
    }
    let shares = if cause == Cause::Command || record.needs_all_files() { 1 } else { SHARES };
    let result = match coverage::newest_point(cluster, &destination).await {
        Some(point) => Box::pin(open(admin, &offsite, &point, shares)).await,
        None => Err(Incomplete::NoPoint.into()),
    };
    let fault = result.as_ref().err().map(|error| fault(error, record.passed.is_some()));
    let record = record.end(fault, Timestamp::now());
    record.write(&cluster.node).await.context("record the check")?;
    match record.fault {
        Some(Fault::Failed(_)) => result.context("the newest recovery point cannot be restored"),
        _ => result.context("the backup is not proven"),
    }
}

/// After a change of the secret, a new machine can open neither the last point nor, until its next Job, the repository.
/// What fails here shows in the result of the checks.
async fn follow_change(admin: &Admin, offsite: &Offsite, record: &Record, point: Option<Snapshot>) {
    let settings = &admin.settings.snapshots;
    if settings.schedule.is_some()
        && (offsite.has_used_former_token() || record.outdates(point.and_then(|point| point.created.parse().ok())))
        && let Err(error) = offsite.take(&settings.name).await
    {
        tracing::warn!(error = format!("{error:#}"), "failed to take a recovery point with the new settings");
    }
    let volumes = coverage::of_volumes(admin).await.unwrap_or_default();
    if volumes.backed_up > 0 && record.outdates(volumes.checked) {
        let order = Order::Maintain(Maintenance { must_check: true, ..Maintenance::default() }).config_map(None);
        let api = coracle_apiserver::client(&admin.api, Identity::apiserver());
        if let Err(error) = api.create::<_, IgnoredAny>(&CONFIG_MAPS.collection(NAMESPACE), &order).await {
            tracing::warn!(%error, "failed to start the check of the volume backups");
        }
    }
}

/// The point is opened by its name, because for a week after a recovery the folder alone may stand for several histories.
async fn open(admin: &Admin, offsite: &Offsite, copy: &Snapshot, shares: u64) -> anyhow::Result<Proof> {
    let (data_dir, origin) = (admin.settings.data_dir.clone(), copy.path.display().to_string());
    let grant = room::grant(&data_dir, copy.size).await?;
    let fetched = offsite.fetch(&origin, &data_dir).await?;
    // This server also knows former tokens, which its administrator need not have kept.
    let secret = offsite.secret()?.text;
    let has_present_secret = fetched.secret.as_ref().is_none_or(|used| used.text == secret);
    ensure!(has_present_secret, "{origin} is sealed with a former token");
    let point = fetched.point(&data_dir).await.with_context(|| origin.clone())?;
    let snapshot = coracle_tasks::spawn_blocking(move || verify::verify(&fetched, None, &data_dir)).await?;
    drop(grant);
    let snapshot = snapshot.with_context(|| origin.clone())?;
    let point = point.ok_or_else(|| Incomplete::NoIndex(origin.clone()))?;
    let week = Timestamp::now().as_second() / proof::INTERVAL.as_secs();
    let checked = point.check(week.unsigned_abs(), shares).await.with_context(|| origin.clone())?;
    ensure!(checked.faults.is_empty(), "{origin}: {}", first_of(&checked.faults));
    if !point.index.omitted.is_empty() {
        bail!(Incomplete::Omitted(first_of(&point.index.omitted)));
    }
    Ok(Proof { snapshot, files: checked.files, read_bytes: checked.read_bytes })
}

fn first_of(all: &[String]) -> String {
    match all {
        [first, rest @ ..] if !rest.is_empty() => format!("{first} (and {} more)", rest.len()),
        _ => all.concat(),
    }
}

/// What a point omits has a finding of its own. Earlier releases wrote no index, so its absence is a loss only after a point had one.
fn fault(error: &anyhow::Error, has_passed_before: bool) -> Fault {
    let text = format!("{error:#}").replace("\n  ", " ");
    let is_inconclusive = match error.downcast_ref() {
        Some(Incomplete::NoIndex(_)) => !has_passed_before,
        Some(Incomplete::NoPoint | Incomplete::Omitted(_)) => true,
        None => error.chain().any(|cause| cause.is::<NoRoom>()),
    };
    if is_inconclusive || is_denied(error) { Fault::Unproven(text) } else { Fault::Failed(text) }
}

/// The finding of a failed check.
pub(super) fn problem(cluster: &Cluster) -> Option<Finding> {
    let Fault::Failed(cause) = Record::read(&cluster.node)?.fault? else { return None };
    let what = format!("the newest recovery point has failed its check: {cause}");
    let remedy = "correct the cause, take a new point with `coracle backup`, and check it";
    Some(Finding::coded(Code::BackupCheckFailed, what, remedy).with_command("coracle backup --check".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fault_of_the_point_fails_the_check() {
        let no_room = room::check(&std::env::temp_dir(), u64::MAX).unwrap_err();
        let denied = std::io::Error::from(std::io::ErrorKind::PermissionDenied);
        for error in [anyhow::Error::from(no_room), denied.into(), Incomplete::Omitted("a".into()).into()] {
            assert!(matches!(fault(&error.context("open the point"), true), Fault::Unproven(_)));
        }
        let missing = anyhow::Error::from(std::io::Error::from(std::io::ErrorKind::NotFound));
        assert_eq!(fault(&missing.context("open"), false), Fault::Failed("open: entity not found".to_owned()));
    }

    #[test]
    fn the_copy_of_an_earlier_release_is_no_failure_but_a_lost_index_is() {
        let error = Incomplete::NoIndex("a".into()).into();
        assert!(matches!(fault(&error, false), Fault::Unproven(_)));
        assert!(matches!(fault(&error, true), Fault::Failed(_)));
    }
}
