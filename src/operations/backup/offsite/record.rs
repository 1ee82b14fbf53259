//! The last good copy and the last failure of a server, in a file of its own: a restore must not turn them back, and they must be
//! readable without a majority. Staleness is computed when `coracle status` runs, so nothing polls.

use std::path::{Path, PathBuf};

use coracle_apimachinery::schedule::Schedule;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_common::status::snapshots::{OffsiteView, Snapshot};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Uploaded;
use super::destination::IN_REPOSITORY;
use super::name::CopyName;
use super::options::Options;
use crate::{Server, metrics};

/// How long after its scheduled time a copy may arrive, unless the next one is scheduled earlier.
const GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(1);

/// The content of the file, which exists from when uploads are enabled until [`disable`] removes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Record {
    /// When uploads were enabled.
    pub(super) since: Timestamp,
    pub(super) schedule: Option<String>,
    /// The Secret that holds the settings.
    pub(super) secret: Option<String>,
    pub(super) last_good: Option<Snapshot>,
    /// Takes the place of `last_good` in the file if that is in a folder. After a rollback, it would pass for a copy in S3.
    pub(super) last_in_folder: Option<Snapshot>,
    /// The point from which `coracle recover` has brought this server back, until it has taken one itself.
    pub(super) recovered_from: Option<Snapshot>,
    /// The folder of the last good copy, or else of the first one, if it is on this server's own disk.
    pub(super) on_own_disk: Option<PathBuf>,
    /// What the last good copy lacks, or else the point of the recovery.
    pub(super) omitted: Vec<String>,
    /// What it may lack until an upgrade has ended.
    pub(super) advice: Vec<String>,
    /// Why the last upload failed.
    pub(super) failure: Option<String>,
    /// Why the retention after the last scheduled upload failed.
    pub(super) prune_failure: Option<String>,
    /// Why that retention was not allowed to delete the files that no point needs.
    pub(super) collection_refusal: Option<String>,
    /// The oldest copies from before restores and resets, if that retention found too many.
    pub(super) surplus: Vec<String>,
    /// Deficiencies of the configuration.
    pub(super) warnings: Vec<Finding>,
}

/// In `DATA/server`.
const FILE: &str = "offsite.json";

fn path(server: &Server) -> PathBuf {
    server.cluster_key.path().with_file_name(FILE)
}

/// Records that the stopped server in this directory replaces a lost cluster, from the point with this URL and size,
/// which lacks what is `omitted`.
///
/// # Errors
/// The record cannot be written.
pub fn note_recovery(data_dir: &Path, origin: &str, size: u64, omitted: Vec<String>) -> std::io::Result<()> {
    let path = PathBuf::from(origin);
    // A copy that was renamed belongs to no history.
    let Some(name) = path.file_name().and_then(|name| CopyName::parse(name.to_str()?)) else { return Ok(()) };
    let point = Snapshot { name: name.snapshot_name(), path, size, created: name.created.to_string() };
    let omitted = super::upload::abridged(omitted);
    let record = Record { since: Timestamp::now(), recovered_from: Some(point), omitted, ..Record::default() };
    coracle_common::files::write_durably(&data_dir.join("server").join(FILE), &encode(record), 0o600)
}

/// Whether this server has replaced a lost cluster, and has not uploaded since. Blocks.
pub(super) fn is_recovered(server: &Server) -> bool {
    read(&path(server)).is_some_and(|record| record.recovered_from.is_some())
}

/// See [`Record::on_own_disk`]. Blocks.
pub(super) fn is_on_own_disk(server: &Server) -> bool {
    read(&path(server)).is_some_and(|record| record.on_own_disk.is_some())
}

fn read(path: &Path) -> Option<Record> {
    decode(&std::fs::read(path).ok()?)
}

fn decode(bytes: &[u8]) -> Option<Record> {
    let record: Record = serde_json::from_slice(bytes).ok()?;
    Some(Record { last_good: record.last_good.or(record.last_in_folder), last_in_folder: None, ..record })
}

fn encode(mut record: Record) -> Vec<u8> {
    record.last_in_folder = record.last_good.take_if(|copy| copy.path.is_absolute());
    serde_json::to_vec(&record).unwrap_or_default()
}

/// Changes the record, writes it if it differs, and returns it.
pub(super) async fn update(server: &Server, change: impl FnOnce(&mut Record) + Send + 'static) -> Record {
    static WRITER: Mutex<()> = Mutex::new(());
    let path = path(server);
    let updated = coracle_tasks::spawn_blocking(move || {
        let (_writer, before) = (WRITER.lock(), read(&path));
        let mut record = before.clone().unwrap_or_else(|| Record { since: Timestamp::now(), ..Record::default() });
        change(&mut record);
        // A date from a clock that was ahead would hide missing copies.
        record.since = record.since.min(Timestamp::now());
        *metrics::S3.lock() =
            Some(metrics::State { last_success: record.created(), is_failing: record.failure.is_some() });
        if before.as_ref() != Some(&record) {
            let bytes = encode(record.clone());
            if let Err(error) = coracle_common::files::write_durably(&path, &bytes, 0o600) {
                tracing::error!(%error, file = %path.display(), "failed to record the state of the S3 uploads");
            }
        }
        record
    });
    updated.await.unwrap_or_default()
}

pub(super) async fn note_upload(server: &Server, uploaded: &anyhow::Result<Uploaded>, on_own_disk: Option<PathBuf>) {
    let uploaded = uploaded.as_ref().cloned().map_err(one_line);
    match &uploaded {
        Ok(Uploaded { copy, omitted, .. }) => {
            tracing::info!(url = %copy.path.display(), bytes = copy.size, ?omitted, "snapshot uploaded");
        }
        Err(error) => tracing::warn!(error, "failed to upload a snapshot"),
    }
    update(server, move |record| match uploaded {
        Ok(Uploaded { copy, omitted, advice, .. }) => {
            (record.last_good, record.omitted, record.advice, record.failure) = (Some(copy), omitted, advice, None);
            record.recovered_from = None;
            record.on_own_disk = on_own_disk;
        }
        Err(failure) => record.failure = Some(failure),
    })
    .await;
}

pub(super) fn one_line(error: &anyhow::Error) -> String {
    format!("{error:#}").replacen(":\n  ", ": ", 1).replace("\n  ", "; ")
}

pub(super) fn last_good(server: &Server) -> Option<Snapshot> {
    read(&path(server))?.last_good
}

/// The name of the last good copy. Blocks.
pub(super) fn last_copy(server: &Server) -> Option<CopyName> {
    CopyName::parse(last_good(server)?.path.file_name()?.to_str()?)
}

/// Uploads are disabled. Unless that is explicit, a server that has made copies may have lost its configuration.
pub(super) async fn disable(server: &Server, is_explicit: bool) {
    let path = path(server);
    // Volume backups report the loss of their own setting.
    let is_implied = |copy: &Snapshot| copy.path.parent().is_some_and(|dir| dir.ends_with(IN_REPOSITORY));
    if !is_explicit
        && let Some(Record { since, last_good, .. }) = read(&path)
        && last_good.as_ref().is_some_and(|copy| !is_implied(copy))
    {
        let warnings = vec![Finding::coded(
            Code::OffsiteDisabled,
            "snapshots used to be uploaded, but no longer are: neither backup-to nor snapshot-s3 is set",
            "restore the settings, or set `backup-to: false` if this is intended; then restart",
        )];
        update(server, move |record| *record = Record { since, last_good, warnings, ..Record::default() }).await;
        return;
    }
    *metrics::S3.lock() = None;
    if path.exists()
        && let Err(error) = std::fs::remove_file(&path)
    {
        tracing::warn!(%error, file = %path.display(), "failed to remove the state of the S3 uploads");
    }
}

impl Record {
    fn created(&self) -> Option<Timestamp> {
        self.last_good.as_ref()?.created.parse().ok()
    }

    /// When the copy after the last good one is scheduled, and when it is overdue.
    pub(super) fn next_due(&self) -> Option<(Timestamp, Timestamp)> {
        let schedule = Schedule::parse(self.schedule.as_deref()?, TimeZone::system()).ok()?;
        let due = schedule.next(self.created().unwrap_or(self.since))?;
        let deadline = due.checked_add(GRACE_PERIOD).ok()?;
        Some((due, schedule.next(due).map_or(deadline, |following| following.min(deadline))))
    }

    fn view(self, server: &str, now: Timestamp) -> OffsiteView {
        let named =
            |warning: &Finding| Finding { what: format!("server {server}: {}", warning.what), ..warning.clone() };
        let mut problems: Vec<Finding> = self.warnings.iter().map(named).collect();
        let missed = self.next_due().filter(|(_, deadline)| now > *deadline);
        if let Some((due, _)) = missed {
            let last = self.created().map_or_else(|| "there is none".to_owned(), |at| format!("the last is from {at}"));
            problems.push(Finding::coded(
                Code::OffsiteStale,
                format!("the off-site snapshot of server {server} is stale: one was due at {due:.0}, and {last}"),
                "run `coracle snapshot save` on that server; it uploads one or shows the cause",
            ));
        }
        if let Some(failure) = &self.failure {
            problems.push(Finding::coded(
                Code::OffsiteUploadFailed,
                format!("server {server} cannot upload snapshots: {failure}"),
                "correct the cause, restart the server if its settings changed, and test with `coracle snapshot save`",
            )
            .with_severity(Severity::Critical));
        }
        if let Some(folder) = &self.on_own_disk {
            // Whoever has set only volume-backup has not asked for a protection of the whole machine.
            let severity = if folder.ends_with(IN_REPOSITORY) { Severity::Advice } else { Severity::Warning };
            let what = format!("{} is on the own disk of server {server}, and is lost with it", folder.display());
            let remedy = "mount another disk or a network share there, and run `coracle backup` on that server";
            problems.push(Finding::coded(Code::OffsiteSameDisk, what, remedy).with_severity(severity));
        }
        if !self.omitted.is_empty() {
            problems.push(Finding::coded(
                Code::OffsiteIncomplete,
                format!("the last backup of server {server} lacks {}", self.omitted.join("; ")),
                "correct the cause, and run `coracle backup` on that server",
            ));
        } else if !self.advice.is_empty() {
            let what = format!("the last backup of server {server} may be incomplete: {}", self.advice.join("; "));
            let remedy = "finish the upgrade, and run `coracle backup` on that server";
            problems.push(Finding::coded(Code::OffsiteIncomplete, what, remedy).with_severity(Severity::Advice));
        }
        if let Some(failure) = &self.prune_failure {
            problems.push(Finding::coded(
                Code::OffsiteRetentionFailed,
                format!("server {server} cannot delete its old backups: {failure}"),
                "allow it to list, read and delete at the destination, or set snapshot-s3-retention to 0",
            ));
        }
        if let (Some(refusal), None) = (&self.collection_refusal, &self.prune_failure) {
            let what = format!("server {server} cannot delete the files of its old backups: {refusal}");
            let remedy = "allow it to read and delete at the destination";
            problems.push(Finding::coded(Code::OffsiteRetentionFailed, what, remedy).with_severity(Severity::Advice));
        }
        if !self.surplus.is_empty() {
            let names = self.surplus.join(" ");
            problems.push(Finding::coded(
                Code::OffsiteSurplus,
                format!(
                    "the destination holds many snapshots of server {server} from before restores or resets, which retention skips"
                ),
                "if you no longer need the oldest, run on that server",
            )
            .with_command(format!("coracle snapshot delete {names}")));
        }
        let last_good = self.last_good.or(self.recovered_from);
        let created = last_good.as_ref().and_then(|point| point.created.parse::<Timestamp>().ok());
        let age_seconds = created.map(|created| now.duration_since(created).as_secs().abs());
        OffsiteView {
            server: server.to_owned(),
            last_good,
            age_seconds,
            stale: missed.is_some(),
            problems: problems.into_iter().map(|problem| problem.about(Reference::node(server))).collect(),
        }
    }
}

/// The state of this server; `None` if it does not upload.
pub fn own_view(server: &Server) -> Option<OffsiteView> {
    let mut record = read(&path(server))?;
    // The Secret can change at any time, and the next upload may be hours away.
    if let Some(name) = &record.secret
        && let Err(error) = Options::from_secret(name, |plural, name| server.system_object(plural, name))
    {
        record.failure = Some(format!("{error:#}"));
    }
    Some(record.view(&server.name, Timestamp::now()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_may_not_read_gets_only_advice() {
        let record = Record { collection_refusal: Some("AccessDenied".into()), ..Record::default() };
        let findings = record.view("n1", Timestamp::now()).problems;
        assert_eq!(Vec::from_iter(findings.iter().map(Finding::is_problem)), [false]);
    }

    #[test]
    fn a_destination_on_the_own_disk_is_a_problem_if_it_was_named() {
        for (folder, is_problem) in [("/srv/backups", true), ("/srv/backups/recovery-points", false)] {
            let record = Record { on_own_disk: Some(folder.into()), ..Record::default() };
            let findings = record.view("n1", Timestamp::now()).problems;
            assert_eq!(Vec::from_iter(findings.iter().map(Finding::is_problem)), [is_problem]);
        }
    }

    #[test]
    fn the_gaps_of_the_point_of_a_recovery_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        note_recovery(dir.path(), "/nas/s-n1-1.aaaaaaaa-00000001.sealed", 1, vec!["an image".into()]).unwrap();
        let view = read(&dir.path().join("server").join(FILE)).unwrap().view("n1", Timestamp::now());
        assert_eq!(view.problems[0].code, Code::OffsiteIncomplete);
    }

    #[test]
    fn a_node_of_an_older_version_gets_only_advice() {
        let record = Record { advice: vec!["node a1 runs an older version".into()], ..Record::default() };
        let findings = record.view("n1", Timestamp::now()).problems;
        assert_eq!(Vec::from_iter(findings.iter().map(Finding::is_problem)), [false]);
    }

    #[test]
    fn only_a_copy_in_s3_is_saved_where_the_previous_release_reads_it() {
        for (path, is_visible) in [("s3://b/a", true), ("/nas/a", false)] {
            let copy = Snapshot { name: "a".into(), path: path.into(), size: 1, created: String::new() };
            let record = Record { last_good: Some(copy), ..Record::default() };
            let bytes = encode(record.clone());
            assert_eq!(serde_json::from_slice::<Record>(&bytes).unwrap().last_good.is_some(), is_visible);
            assert_eq!(decode(&bytes), Some(record));
        }
    }

    #[test]
    fn a_copy_is_stale_when_its_successor_is_overdue() {
        let start: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let copy = Snapshot { name: "a".into(), path: "s3://b/a".into(), size: 1, created: start.to_string() };
        for (schedule, minutes, is_stale) in [
            (Some("@every 12h"), 12 * 60 + 59, false),
            (Some("@every 12h"), 13 * 60 + 1, true),
            (Some("@every 5m"), 9, false),
            (Some("@every 5m"), 11, true),
            (None, 100_000, false),
        ] {
            let now = start + SignedDuration::from_mins(minutes);
            let schedule = schedule.map(str::to_owned);
            let never = Record { since: start, schedule: schedule.clone(), ..Record::default() }.view("n1", now);
            let once = Record { schedule, last_good: Some(copy.clone()), ..Record::default() }.view("n1", now);
            assert_eq!((never.age_seconds, once.age_seconds), (None, Some(minutes * 60)));
            for view in [never, once] {
                assert_eq!((view.stale, view.problems.len()), (is_stale, usize::from(is_stale)), "{view:?}");
            }
        }
    }
}
