//! Snapshots of the store as files.
//!
//! A file holds everything that is replicated, the cluster's keys sealed: to restore it on another machine one needs
//! `DATA/server/cluster.key` too.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use coracle_apimachinery::ordering::Order;
use coracle_common::findings::Findings;
use coracle_common::status::snapshots::Snapshot;
use jiff::Timestamp;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{Server, metrics, offsite, schedule};

/// What snapshot files end with.
const SUFFIX: &str = ".snapshot";
/// What scheduled ones begin with unless configured otherwise; only they are pruned by the schedule.
pub const SCHEDULED: &str = "scheduled";
/// What those on demand begin with unless configured otherwise.
pub const ON_DEMAND: &str = "on-demand";
/// Seconds by which a name may be ahead of a correct clock: snapshots of one second take the following ones.
pub(crate) const MAX_POSTDATING: i64 = 60;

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
    /// The server's settings, which go there too.
    pub recorded: offsite::index::ServerSettings,
}

/// The inputs of [`run`].
#[derive(Clone)]
pub struct Task {
    /// The server whose store is saved.
    pub server: Server,
    /// The schedule and the destinations.
    pub settings: Settings,
    /// Takes the recovery points.
    pub offsite: offsite::Offsite,
    /// Where a failed snapshot is reported.
    pub findings: Findings,
}

/// Writes one now.
///
/// # Errors
/// The name is none, the file cannot be written, or the store has stopped.
pub async fn save(server: &Server, dir: &Path, prefix: &str) -> anyhow::Result<Snapshot> {
    let snapshot = write(server, dir, prefix).await?;
    metrics::LOCAL.lock().last_success = snapshot.created.parse().ok();
    Ok(snapshot)
}

/// As [`save`], for a file that does not count as a backup.
pub(crate) async fn write(server: &Server, dir: &Path, prefix: &str) -> anyhow::Result<Snapshot> {
    // One after the other: a name that is free stays free until its file is there.
    static WRITING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    if let Err(why) = check_name(prefix) {
        bail!("the name {prefix:?} {why}");
    }
    let (node, dir, series) = (server.node.clone(), dir.to_owned(), format!("{prefix}-{}", server.name));
    let writing = WRITING.lock().await;
    // In a task, so that a cancelled request holds the lock until its file is closed.
    let written = coracle_tasks::spawn(async move {
        let (_writing, created, store) = (writing, dir.clone(), node.store().clone());
        let size = coracle_tasks::spawn_blocking(move || prepare(&created, store.size()?)).await??;
        // The next snapshot overwrites what a crash leaves under this name.
        let unfinished = dir.join(format!(".unfinished-{:016x}", node.id()));
        let _grant = coracle_common::room::grant(&unfinished, size).await?;
        let saved = node.save_snapshot(&unfinished).await;
        let named = coracle_tasks::spawn_blocking(move || {
            let path = free(&dir, &series, Timestamp::now().as_second());
            let named = saved.map_err(anyhow::Error::from).and_then(|_| Ok(rename_durably(&unfinished, &path, &dir)?));
            let named = named.inspect_err(|_| drop(std::fs::remove_file(&unfinished)));
            named.with_context(|| format!("write {}", path.display()))?;
            describe(&path).with_context(|| format!("{} is missing after it was written", path.display()))
        });
        named.await?
    });
    written.await?
}

/// Creates the directory and estimates the size. The store is not compressed, so an earlier snapshot is the better estimate.
fn prepare(dir: &Path, store_size: u64) -> anyhow::Result<u64> {
    make_dir(dir)?;
    let size = list(dir).unwrap_or_default().pop().map_or(store_size, |last| last.size.min(store_size));
    Ok(size.max(1))
}

/// The new name must be durable before retention deletes older files. Some network file systems cannot sync a directory.
pub(crate) fn rename_durably(from: &Path, to: &Path, dir: &Path) -> std::io::Result<()> {
    use std::io::ErrorKind::{InvalidInput, Unsupported};
    std::fs::rename(from, to)?;
    match std::fs::File::open(dir)?.sync_all() {
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported) => Ok(()),
        synced => synced,
    }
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
pub(crate) fn free(dir: &Path, start: &str, second: i64) -> PathBuf {
    let at = |second: i64| dir.join(format!("{start}-{second}{SUFFIX}"));
    (second..).map(at).find(|path| !path.exists()).unwrap_or_else(|| at(second))
}

pub(crate) fn make_dir(dir: &Path) -> anyhow::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.with_context(|| format!("create the directory {}", dir.display()))
}

/// The snapshot at this path, if it is a file with the name of one.
pub fn describe(path: &Path) -> Option<Snapshot> {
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
    let (written, to_upload) = watch::channel(None);
    let uploads = Box::pin(offsite::schedule::run(&task, to_upload));
    let local = Box::pin(schedule::run(&task, &written));
    tokio::join!(shutdown.run_until_cancelled(uploads), shutdown.run_until_cancelled(local));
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
    fn snapshots_are_listed_by_date_and_deleted_by_name() {
        let dir = tempfile::tempdir().unwrap();
        assert!(list(&dir.path().join("none")).unwrap().is_empty());
        for name in ["scheduled-n1-100", "scheduled-n1-300", "scheduled-n1-200", "on-demand-n1-50"] {
            std::fs::write(dir.path().join(format!("{name}.snapshot")), name).unwrap();
        }
        std::fs::write(dir.path().join("scheduled-n1-10.snapshot.tmp"), "").unwrap();
        let names = |all: Vec<Snapshot>| all.into_iter().map(|s| s.name).collect::<Vec<_>>();
        let gone = names(delete(dir.path(), "scheduled-n1-100").unwrap());
        assert_eq!(gone, ["scheduled-n1-100"]);
        let left = list(dir.path()).unwrap();
        assert_eq!(left[0].created, "1970-01-01T00:00:50Z");
        assert_eq!(names(left), ["on-demand-n1-50", "scheduled-n1-200", "scheduled-n1-300"]);
        assert_eq!(delete(dir.path(), "scheduled-n1").unwrap(), []);
        assert_eq!(names(delete(dir.path(), "scheduled-n1-200.snapshot").unwrap()), ["scheduled-n1-200"]);
        assert_eq!(list(dir.path()).unwrap().len(), 2);
        assert!(dir.path().join("scheduled-n1-10.snapshot.tmp").exists());
    }
}
