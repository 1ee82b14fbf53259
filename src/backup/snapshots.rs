//! Snapshots of the store as files: on demand, on a schedule, and how many are kept.
//!
//! A file holds everything that is replicated, the cluster's keys sealed: to restore it on another machine one needs
//! `DATA/server/cluster.key` too.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::schedule::Schedule;
use coracle_common::findings::{Finding, Findings};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Server;
use crate::offsite;

/// What snapshot files end with.
const SUFFIX: &str = ".snapshot";
/// What scheduled ones begin with unless configured otherwise; only they are pruned by the schedule.
pub const SCHEDULED: &str = "scheduled";
/// What those on demand begin with unless configured otherwise.
pub const ON_DEMAND: &str = "on-demand";
/// The clock may be set while we wait: never sleep longer at once.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// When snapshots are taken, and where they lie.
#[derive(Debug, Clone)]
pub struct Settings {
    /// A cron schedule; none: only on demand.
    pub schedule: Option<String>,
    /// What the names of scheduled ones begin with.
    pub name: String,
    /// How many scheduled ones are kept.
    pub retention: usize,
    /// The folder.
    pub dir: PathBuf,
    /// Where copies go.
    pub s3: offsite::options::Options,
}

/// The inputs of [`run`].
#[derive(Clone)]
pub struct Task {
    /// The server whose store is saved.
    pub server: Server,
    /// The schedule and the destinations.
    pub settings: Settings,
    /// Holds the temporary snapshot of a retried upload.
    pub data_dir: PathBuf,
    /// The resolver file for the name of the S3 endpoint.
    pub resolv_conf: PathBuf,
    /// Where a failed snapshot is reported.
    pub findings: Findings,
}

/// A file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// `<prefix>-<server>-<seconds since 1970>`
    pub name: String,
    /// Where it is.
    pub path: PathBuf,
    /// Its length in bytes.
    pub size: u64,
    /// When it was made.
    pub created: String,
}

/// Writes one now.
///
/// # Errors
/// The name is none, the file cannot be written, or the store has stopped.
pub async fn save(server: &Server, dir: &Path, prefix: &str) -> anyhow::Result<Snapshot> {
    if let Err(why) = check_name(prefix) {
        bail!("the name {prefix:?} {why}");
    }
    make_dir(dir)?;
    // One after the other: a name that is free stays free until its file is there.
    static WRITING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _writing = WRITING.lock().await;
    let path = free(dir, &format!("{prefix}-{}", server.name), Timestamp::now().as_second());
    server.node.save_snapshot(&path).await.with_context(|| format!("write {}", path.display()))?;
    describe(&path).with_context(|| format!("{} is missing after it was written", path.display()))
}

/// Whether the names of snapshots may begin with this.
///
/// # Errors
/// What would do.
pub fn check_name(prefix: &str) -> Result<(), &'static str> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if prefix.is_empty() || prefix.starts_with('.') || !prefix.chars().all(plain) {
        return Err("cannot be part of a file name: use letters, digits, '-', '_' and '.'");
    }
    Ok(())
}

/// The first path from a second on that no snapshot has.
fn free(dir: &Path, start: &str, second: i64) -> PathBuf {
    let at = |second: i64| dir.join(format!("{start}-{second}{SUFFIX}"));
    (second..).map(at).find(|path| !path.exists()).unwrap_or_else(|| at(second))
}

fn make_dir(dir: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.with_context(|| format!("create the directory {}", dir.display()))
}

pub(crate) fn describe(path: &Path) -> Option<Snapshot> {
    let name = path.file_name()?.to_str()?.strip_suffix(SUFFIX)?.to_owned();
    let metadata = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
    let seconds = name.rsplit_once('-').and_then(|(_, seconds)| seconds.parse().ok());
    let created = match seconds.and_then(|seconds| Timestamp::from_second(seconds).ok()) {
        Some(created) => created,
        None => Timestamp::try_from(metadata.modified().ok()?).ok()?,
    };
    let created = Timestamp::from_second(created.as_second()).ok()?.to_string();
    Some(Snapshot { name, path: path.to_owned(), size: metadata.len(), created })
}

/// The snapshots of a folder, the oldest first; a folder that is not there holds none.
///
/// # Errors
/// The folder cannot be read.
pub fn list(dir: &Path) -> anyhow::Result<Vec<Snapshot>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("read the directory {}", dir.display()))?,
    };
    let mut all: Vec<Snapshot> = entries.flatten().filter_map(|entry| describe(&entry.path())).collect();
    all.order_by(|a, b| (&a.created, &a.name).cmp(&(&b.created, &b.name)));
    Ok(all)
}

/// Deletes all but the newest `keep` of those whose names begin with `prefix`; returns what went.
///
/// # Errors
/// The folder cannot be read, or a file not be deleted.
pub fn prune(dir: &Path, prefix: &str, keep: usize) -> anyhow::Result<Vec<Snapshot>> {
    let mut all = list(dir)?;
    all.retain(|snapshot| prefix.is_empty() || snapshot.name.starts_with(&format!("{prefix}-")));
    all.truncate(all.len().saturating_sub(keep));
    for snapshot in &all {
        std::fs::remove_file(&snapshot.path).with_context(|| format!("delete {}", snapshot.path.display()))?;
    }
    Ok(all)
}

/// Deletes the snapshot with this name, file name or path, if the directory has it, and returns it.
///
/// # Errors
/// The directory cannot be read, or the file cannot be deleted.
pub fn delete(dir: &Path, name: &str) -> anyhow::Result<Vec<Snapshot>> {
    let mut all = list(dir)?;
    all.retain(|snapshot| snapshot.name == name || snapshot.path == dir.join(name));
    for snapshot in &all {
        std::fs::remove_file(&snapshot.path).with_context(|| format!("delete {}", snapshot.path.display()))?;
    }
    Ok(all)
}

/// Takes snapshots by the schedule and uploads them until `shutdown`; every server takes its own.
pub async fn run(task: Task, shutdown: CancellationToken) {
    let (written, to_upload) = watch::channel(PathBuf::new());
    let uploads = Box::pin(offsite::schedule::run(&task, to_upload));
    let local = follow_schedule(&task, &written, &shutdown);
    tokio::join!(shutdown.run_until_cancelled(uploads), local);
}

async fn follow_schedule(task: &Task, written: &watch::Sender<PathBuf>, shutdown: &CancellationToken) {
    let Task { server, settings, findings, .. } = task;
    let Some(text) = &settings.schedule else { return };
    let schedule = match Schedule::parse(text, TimeZone::system()) {
        Ok(schedule) => schedule,
        // The command line has checked it.
        Err(error) => return tracing::error!(%error, "invalid snapshot schedule"),
    };
    while let Some(next) = schedule.next(Timestamp::now()) {
        loop {
            let left = next.duration_since(Timestamp::now());
            if !left.is_positive() {
                break;
            }
            let sleep = left.unsigned_abs().min(CLOCK_CHECK_INTERVAL);
            if shutdown.run_until_cancelled(tokio::time::sleep(sleep)).await.is_none() {
                return;
            }
        }
        let saved = scheduled(server, settings).await;
        if let Ok(snapshot) = &saved {
            tracing::info!(path = %snapshot.path.display(), bytes = snapshot.size, "snapshot written");
            written.send_replace(snapshot.path.clone());
        }
        let remedy = "free up space in --snapshot-dir or correct the path; test it with `coracle snapshot save`; the next scheduled snapshot clears this problem";
        findings.set(
            "snapshots",
            saved.err().map(|error| Finding::new(format!("the last scheduled snapshot failed: {error:#}"), remedy)),
        );
    }
}

async fn scheduled(server: &Server, settings: &Settings) -> anyhow::Result<Snapshot> {
    let snapshot = save(server, &settings.dir, &settings.name).await?;
    prune(&settings.dir, &settings.name, settings.retention)?;
    Ok(snapshot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_of_one_second_have_names_of_their_own() {
        let dir = tempfile::tempdir().unwrap();
        let first = free(dir.path(), "x-n1", 5);
        std::fs::write(&first, "").unwrap();
        let second = free(dir.path(), "x-n1", 5);
        assert_eq!([first, second], ["x-n1-5", "x-n1-6"].map(|name| dir.path().join(format!("{name}{SUFFIX}"))));
    }

    #[test]
    fn the_newest_are_kept_and_other_files_stay() {
        let dir = tempfile::tempdir().unwrap();
        assert!(list(&dir.path().join("none")).unwrap().is_empty());
        for name in ["scheduled-n1-100", "scheduled-n1-300", "scheduled-n1-200", "on-demand-n1-50"] {
            std::fs::write(dir.path().join(format!("{name}.snapshot")), name).unwrap();
        }
        std::fs::write(dir.path().join("scheduled-n1-10.snapshot.tmp"), "").unwrap();
        let names = |all: Vec<Snapshot>| all.into_iter().map(|s| s.name).collect::<Vec<_>>();
        let gone = names(prune(dir.path(), SCHEDULED, 2).unwrap());
        assert_eq!(gone, ["scheduled-n1-100"]);
        let left = list(dir.path()).unwrap();
        assert_eq!(left[0].created, "1970-01-01T00:00:50Z");
        assert_eq!(names(left), ["on-demand-n1-50", "scheduled-n1-200", "scheduled-n1-300"]);
        assert_eq!(delete(dir.path(), "scheduled-n1").unwrap(), []);
        assert_eq!(names(delete(dir.path(), "scheduled-n1-200.snapshot").unwrap()), ["scheduled-n1-200"]);
        assert_eq!(names(prune(dir.path(), "", 0).unwrap()).len(), 2);
        assert!(dir.path().join("scheduled-n1-10.snapshot.tmp").exists());
    }
}
