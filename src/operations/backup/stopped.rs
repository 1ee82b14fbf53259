//! Snapshots of a server that does not run. `db` is the directory of its store, and `server` its name.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, anyhow};
use coracle_common::status::snapshots::Snapshot;

use crate::retention::{self, Author, Policy};
use crate::snapshots;

/// Writes a snapshot of everything in the server's log.
///
/// # Errors
/// The name is invalid, the store is in use or damaged, or the file cannot be written.
pub fn save(db: &Path, server: &str, dir: &Path, prefix: &str) -> anyhow::Result<Snapshot> {
    snapshots::check_name(prefix).map_err(|why| anyhow!("the name {prefix:?} {why}"))?;
    snapshots::make_dir(dir)?;
    let path = snapshots::free(dir, &format!("{prefix}-{server}"), jiff::Timestamp::now().as_second());
    let unfinished = path.with_extension("snapshot.tmp");
    let write = || {
        File::options().write(true).create_new(true).mode(0o600).open(&unfinished)?;
        coracle_raft::export(db, &unfinished)?;
        fs::rename(&unfinished, &path)?;
        anyhow::Ok(File::open(dir)?.sync_all()?)
    };
    write().inspect_err(|_| drop(fs::remove_file(&unfinished))).with_context(|| format!("write {}", path.display()))?;
    snapshots::describe(&path).with_context(|| format!("{} is missing after it was written", path.display()))
}

/// As [`retention::prune`].
///
/// # Errors
/// The server's identity or the directory cannot be read, or a file cannot be deleted.
pub fn prune(db: &Path, server: &str, dir: &Path, prefix: &str, keep: usize) -> anyhow::Result<Vec<Snapshot>> {
    let (id, incarnation) = coracle_raft::identity(db).with_context(|| {
        format!("{} does not show which snapshots are this server's: use `coracle snapshot delete NAME`", db.display())
    })?;
    let author = Author {
        name: server.to_owned(),
        id,
        position: coracle_raft::SnapshotPosition { incarnation, revision: u64::MAX },
    };
    retention::prune_files(&author, dir, prefix, Policy::exactly(keep), None)
}
