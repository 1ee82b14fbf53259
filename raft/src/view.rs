//! The materialised state on disk: which sled directory is used, and whether it can be trusted.
//!
//! sled is never trusted with durability. Its directory is used again only when a marker file says that it was closed
//! cleanly (everything synced by us), or that the kernel has not restarted since it was opened (its page cache is then
//! the truth). Anything else, a sled that fails or panics at open, or a state that doesn't fit the log, leads to a fresh
//! directory filled from the snapshot; the log does the rest.

use std::fs::{self, File};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use coracle_store::{EngineKind, Options, Store, StoreError, Writer};
use serde::{Deserialize, Serialize};

use crate::applied::Applied;
use crate::files;
use crate::snapshot::{Reader, SnapshotError, SnapshotFile};
use crate::wal::{LogId, Wal};

/// Where the state lives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ViewEngine {
    /// In memory: rebuilt from snapshot and log at each start.
    Memory,
    /// In a sled directory, with so much of it in memory.
    Sled {
        /// Bytes of rows that are kept in memory.
        cache_capacity: u64,
    },
}

/// The state couldn't be opened or rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum ViewError {
    /// The operating system refused.
    #[error("{action} {}", path.display())]
    Io {
        /// What was being done.
        action: &'static str,
        /// To which file.
        path: PathBuf,
        /// Its answer.
        #[source]
        source: io::Error,
    },
    /// The engine refused a fresh directory.
    #[error("opening the state")]
    Store(#[from] StoreError),
    /// The snapshot to rebuild from can't be read.
    #[error("rebuilding the state from the snapshot")]
    Snapshot(#[from] SnapshotError),
    /// A rebuild would undo acknowledged writes.
    #[error("the log in {} has lost its last entries", .0.display())]
    LogBehind(PathBuf),
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ViewError {
    let path = path.to_path_buf();
    move |source| ViewError::Io { action, path, source }
}

const MARKER: &str = "view.json";
const PREFIX: &str = "view-";

#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    directory: String,
    boot_id: String,
    clean: bool,
}

/// An open state.
pub(crate) struct Opened {
    pub store: Store,
    pub writer: Writer,
    pub applied: Applied,
    pub view: View,
}

/// The directory that belongs to an open state; does the marking. In memory there is none.
#[derive(Clone, Debug)]
pub(crate) struct View {
    parent: PathBuf,
    boot_id: String,
    directory: Option<String>,
}

impl View {
    fn new(node: &crate::Options, directory: Option<String>) -> View {
        View { parent: node.data_dir.clone(), boot_id: node.boot_id.clone().unwrap_or_else(boot_id), directory }
    }

    /// The state may be used at the next start: everything was handed to the operating system. Nothing may be written
    /// to it any more.
    pub fn close_cleanly(&self) -> Result<(), ViewError> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let path = self.parent.join(directory);
        sync_tree(&path).map_err(io_error("syncing", &path))?;
        self.mark(directory, true)
    }

    fn mark(&self, directory: &str, clean: bool) -> Result<(), ViewError> {
        let path = self.parent.join(MARKER);
        let marker = Marker { directory: directory.to_owned(), boot_id: self.boot_id.clone(), clean };
        let json = serde_json::to_vec(&marker).map_err(|error| io_error("encoding", &path)(error.into()))?;
        // After a power cut, a missing or torn marker means the same as one that is not clean.
        let must_last = clean || path.exists();
        let written = if must_last { files::write(&path, &json) } else { fs::write(&path, &json) };
        written.map_err(io_error("writing", &path))
    }

    /// The state must not be used again.
    pub fn distrust(&self) {
        if self.directory.is_none() {
            return;
        }
        if let Err(error) = fs::remove_file(self.parent.join(MARKER)) {
            tracing::warn!(%error, "removing the marker of a broken state failed");
        }
    }
}

/// Opens the member's state, or rebuilds it as of `snapshot` (empty without one).
pub(crate) fn open(node: &crate::Options, snapshot: Option<&SnapshotFile>, wal: &Wal) -> Result<Opened, ViewError> {
    if node.backend == ViewEngine::Memory {
        return fill(Store::open(store_options(node, ""))?, snapshot, View::new(node, None));
    }
    if let Some(opened) = reuse(node, snapshot, wal)? {
        return Ok(opened);
    }
    match rebuild(node, snapshot) {
        // The disk may have no room for two. Beside an unreadable snapshot, the old one stays as the last copy.
        Err(ViewError::Store(_) | ViewError::Snapshot(SnapshotError::Store(_))) => {
            if let Some(snapshot) = snapshot {
                Reader::open(&snapshot.path)?.try_for_each(|row| row.map(drop))?;
            }
            remove_all(&node.data_dir).map_err(io_error("removing the old state in", &node.data_dir))?;
            rebuild(node, snapshot)
        }
        rebuilt => rebuilt,
    }
}

fn rebuild(node: &crate::Options, snapshot: Option<&SnapshotFile>) -> Result<Opened, ViewError> {
    let directory = fresh_name(&node.data_dir)?;
    let view = View::new(node, Some(directory.clone()));
    let store = Store::open(store_options(node, &directory)).map_err(ViewError::from);
    let filled = store.and_then(|store| fill(store, snapshot, view));
    let opened = filled.inspect_err(|_| drop(fs::remove_dir_all(node.data_dir.join(&directory))))?;
    opened.view.mark(&directory, false)?;
    remove_others(&node.data_dir, &directory);
    Ok(opened)
}

/// The state as it was left, if it can be trusted.
pub(crate) fn reuse(
    node: &crate::Options,
    snapshot: Option<&SnapshotFile>,
    wal: &Wal,
) -> Result<Option<Opened>, ViewError> {
    let Some(marker) = read_marker(&node.data_dir) else { return Ok(None) };
    let view = View::new(node, Some(marker.directory.clone()));
    if !marker.clean && marker.boot_id != view.boot_id {
        return Ok(None);
    }
    // A power cut from here on must not find the word "clean".
    view.mark(&marker.directory, false)?;
    let reopening = || reopen(store_options(node, &marker.directory), snapshot);
    let reason = match catch_unwind(AssertUnwindSafe(reopening)).unwrap_or(Err("reading it panicked")) {
        Ok((store, writer, applied)) if fits(applied.last, snapshot.and_then(|file| file.applied.last), wal) => {
            remove_others(&node.data_dir, &marker.directory);
            return Ok(Some(Opened { store, writer, applied, view }));
        }
        // A sole member applies only what its own log has synced. With peers, their logs can be the majority.
        Ok((store, writer, applied))
            if marker.clean && applied.last > wal.last() && applied.membership.nodes().count() == 1 =>
        {
            drop((store, writer));
            view.close_cleanly()?;
            return Err(ViewError::LogBehind(node.data_dir.join("wal")));
        }
        Ok(_) => "it does not match the log",
        Err(reason) => reason,
    };
    tracing::info!(reason, "rebuilding the state from snapshot and log");
    Ok(None)
}

/// The directory that holds everything that was applied before a clean stop.
pub(crate) fn cleanly_closed(parent: &Path) -> Option<PathBuf> {
    read_marker(parent).filter(|marker| marker.clean).map(|marker| parent.join(marker.directory))
}

fn store_options(node: &crate::Options, directory: &str) -> Options {
    let backend = match node.backend {
        ViewEngine::Memory => EngineKind::Memory,
        ViewEngine::Sled { cache_capacity } => EngineKind::Sled { dir: node.data_dir.join(directory), cache_capacity },
    };
    Options { backend, watch_index: node.watch_index, ..Options::memory() }
}

fn fill(
    (store, mut writer): (Store, Writer),
    snapshot: Option<&SnapshotFile>,
    view: View,
) -> Result<Opened, ViewError> {
    let mut applied = Applied::default();
    if let Some(snapshot) = snapshot {
        let reader = Reader::open(&snapshot.path)?;
        writer.restore::<SnapshotError>(reader.meta.clone(), reader)?;
        applied = snapshot.applied.clone();
    }
    Ok(Opened { store, writer, applied, view })
}

/// The state as it was left, or why it can't be used.
fn reopen(options: Options, snapshot: Option<&SnapshotFile>) -> Result<(Store, Writer, Applied), &'static str> {
    let (store, writer) = Store::open(options).map_err(|error| {
        tracing::warn!(?error, "the state directory can't be opened; it is rebuilt from snapshot and log");
        "the state directory can't be opened"
    })?;
    let applied = Applied::decode(writer.meta().clone()).map_err(|_| "its position can't be read")?;
    let behind = snapshot.is_some_and(|snapshot| snapshot.applied.last > applied.last);
    if behind {
        return Err("it is behind the snapshot");
    }
    Ok((store, writer, applied))
}

/// True when the log (or the snapshot) holds the very entry that was applied last.
fn fits(applied: Option<LogId>, snapshot: Option<LogId>, wal: &Wal) -> bool {
    match applied {
        None => wal.purged().is_none(),
        Some(id) => wal.id(id.index) == Some(id) || snapshot == Some(id),
    }
}

fn read_marker(parent: &Path) -> Option<Marker> {
    let marker: Marker = serde_json::from_slice(&fs::read(parent.join(MARKER)).ok()?).ok()?;
    let plain = marker.directory.starts_with(PREFIX) && !marker.directory.contains('/');
    plain.then_some(marker)
}

/// The kernel's id of this boot; where there is none, one that fits no marker.
pub(crate) fn boot_id() -> String {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    if id.trim().is_empty() { format!("unknown-{}", rand::random::<u64>()) } else { id.trim().to_owned() }
}

fn numbered(parent: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for item in fs::read_dir(parent)? {
        let name = item?.file_name();
        numbers.extend(name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u64>().ok()));
    }
    Ok(numbers)
}

fn fresh_name(parent: &Path) -> Result<String, ViewError> {
    let numbers = numbered(parent).map_err(io_error("listing", parent))?;
    Ok(format!("{PREFIX}{}", numbers.into_iter().max().unwrap_or(0) + 1))
}

/// Abandoned directories go, in the background: they may be large.
fn remove_others(parent: &Path, keep: &str) {
    let Ok(numbers) = numbered(parent) else { return };
    let others: Vec<PathBuf> = numbers
        .into_iter()
        .map(|number| format!("{PREFIX}{number}"))
        .filter(|name| name != keep)
        .map(|name| parent.join(name))
        .collect();
    if others.is_empty() {
        return;
    }
    let remove = move || {
        for path in others {
            if let Err(error) = fs::remove_dir_all(&path) {
                tracing::warn!(%error, path = %path.display(), "removing an abandoned state directory failed");
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("coracle-clean".to_owned()).spawn(remove) {
        tracing::warn!(%error, "failed to start the thread that removes abandoned state directories; retrying at the next start");
    }
}

/// Removes every state directory and the marker.
pub(crate) fn remove_all(parent: &Path) -> io::Result<()> {
    match fs::remove_file(parent.join(MARKER)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    for number in numbered(parent)? {
        fs::remove_dir_all(parent.join(format!("{PREFIX}{number}")))?;
    }
    Ok(())
}

fn sync_tree(path: &Path) -> io::Result<()> {
    for item in fs::read_dir(path)? {
        let item = item?;
        if item.file_type()?.is_dir() {
            sync_tree(&item.path())?;
        } else {
            File::open(item.path())?.sync_all()?;
        }
    }
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_can_not_name_a_directory_elsewhere() {
        let dir = tempfile::tempdir().unwrap();
        for (name, plain) in [("view-3", true), ("view-../../etc", false), ("other", false)] {
            let marker = Marker { directory: name.to_owned(), boot_id: "b".to_owned(), clean: true };
            fs::write(dir.path().join(MARKER), serde_json::to_vec(&marker).unwrap()).unwrap();
            assert_eq!(read_marker(dir.path()).is_some(), plain, "{name}");
        }
    }
}
