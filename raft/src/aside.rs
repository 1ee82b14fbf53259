//! Copies of state that was replaced or discarded, in `replaced/` of the data directory.
//!
//! ```text
//! REASON-SEQUENCE-SECONDS.snapshot   the state with the whole log applied; restorable like any snapshot
//! REASON-SEQUENCE-SECONDS.files/     the files as they were, if they are evidence or no snapshot could be written
//! ```
//! A copy gets its name when it is complete and durable, and the state is removed only afterwards. The files are hard
//! links, so they need no space on a full disk. Copies are ordered by their sequence number, never by the clock.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Order;
use serde::{Deserialize, Serialize};

use crate::offline::OfflineError;
use crate::{export, files};

const DIR: &str = "replaced";
const UNFINISHED: &str = "unfinished.tmp";
const SNAPSHOT: &str = "snapshot";
const FILES: &str = "files";
/// How many of the newest copies stay, besides the first of the latest series.
const KEPT_SNAPSHOTS: usize = 4;
const KEPT_FILES: usize = 1;
/// Copies that follow each other within this many seconds are one series. An administrator who tries one snapshot after
/// another needs the first copy to get back.
const SERIES_GAP: u64 = 24 * 60 * 60;

/// Why a state was set aside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// A snapshot was restored on this member.
    Restore,
    /// This member was made a cluster of its own.
    Reset,
    /// Another member was restored or reset.
    Superseded,
    /// It differed from the state of the majority.
    Diverged,
    /// A file was damaged.
    Damaged,
    /// The member's identity may no longer be used.
    Retired,
}

impl Reason {
    const ALL: [Reason; 6] =
        [Reason::Restore, Reason::Reset, Reason::Superseded, Reason::Diverged, Reason::Damaged, Reason::Retired];

    fn prefix(self) -> &'static str {
        match self {
            Reason::Restore => "before-restore",
            Reason::Reset => "before-reset",
            Reason::Superseded => "before-rejoin",
            Reason::Diverged => "diverged",
            Reason::Damaged => "damaged",
            Reason::Retired => "retired",
        }
    }
}

/// One copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    /// A snapshot file or a directory.
    pub path: PathBuf,
    /// Why it was made.
    pub reason: Reason,
    /// Whether it can be restored.
    pub is_snapshot: bool,
    /// When it was made, in seconds since 1970 by the clock of that time.
    pub seconds: u64,
    sequence: u64,
}

impl Kept {
    fn parse(path: PathBuf) -> Option<Kept> {
        let (stem, kind) = path.file_name()?.to_str()?.rsplit_once('.')?;
        let mut parts = stem.rsplitn(3, '-');
        let (seconds, sequence, prefix) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?);
        let reason = Reason::ALL.into_iter().find(|reason| reason.prefix() == prefix)?;
        let is_snapshot = [SNAPSHOT, FILES].contains(&kind).then_some(kind == SNAPSHOT)?;
        Some(Kept { path, reason, is_snapshot, seconds, sequence })
    }
}

/// The directory of the copies.
pub fn dir(data_dir: &Path) -> PathBuf {
    data_dir.join(DIR)
}

/// All copies, the oldest first. Of two forms of one state, the snapshot comes last.
pub fn list(data_dir: &Path) -> Vec<Kept> {
    let entries = fs::read_dir(dir(data_dir)).into_iter().flatten().flatten();
    let mut all: Vec<Kept> = entries.filter_map(|entry| Kept::parse(entry.path())).collect();
    all.order_by(|a, b| (a.sequence, a.is_snapshot).cmp(&(b.sequence, b.is_snapshot)));
    all
}

/// Copies the state of a locked directory, if it has any.
pub(crate) fn keep(data_dir: &Path, reason: Reason) -> io::Result<Option<PathBuf>> {
    let is_empty = |name: &String| fs::read_dir(data_dir.join(name)).is_ok_and(|mut entries| entries.next().is_none());
    if state_files(data_dir)?.iter().all(is_empty) {
        return Ok(None);
    }
    let (dir, unfinished) = (dir(data_dir), dir(data_dir).join(UNFINISHED));
    files::create_dir(&dir)?;
    remove(&unfinished)?;
    let sequence = list(data_dir).last().map_or(1, |last| last.sequence.saturating_add(1));
    let seconds = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let publish = |kind: &str| {
        let path = dir.join(format!("{}-{sequence}-{seconds}.{kind}", reason.prefix()));
        fs::rename(&unfinished, &path).and_then(|()| files::sync_dir(&dir)).map(|()| path)
    };
    let is_evidence = matches!(reason, Reason::Diverged | Reason::Damaged);
    let mut kept = match export::write(data_dir, &unfinished, None) {
        Ok(()) => Some(publish(SNAPSHOT)?),
        Err(OfflineError::NoData(_)) if !is_evidence => return Ok(None),
        Err(error) => {
            tracing::warn!(error = explain(&error), "failed to save the replaced state as a snapshot");
            remove(&unfinished)?;
            None
        }
    };
    // A reset continues to write to the files, and discards nothing.
    if (is_evidence || kept.is_none()) && reason != Reason::Reset {
        files::create_dir(&unfinished)?;
        for name in state_files(data_dir)? {
            link(&data_dir.join(&name), &unfinished.join(&name))?;
        }
        files::sync_dir(&unfinished)?;
        kept.get_or_insert(publish(FILES)?);
    }
    Ok(kept)
}

/// Enforces the bound. Not before the operation has ended: a restore that is repeated may read the oldest copy.
pub(crate) fn prune(data_dir: &Path) {
    for path in surplus(&list(data_dir)) {
        if let Err(error) = remove(path) {
            tracing::warn!(%error, path = %path.display(), "failed to remove an old copy of the state");
        }
    }
}

fn surplus(all: &[Kept]) -> Vec<&Path> {
    let mut paths = Vec::new();
    for (is_snapshot, count) in [(true, KEPT_SNAPSHOTS), (false, KEPT_FILES)] {
        let copies: Vec<&Kept> = all.iter().filter(|kept| kept.is_snapshot == is_snapshot).collect();
        let gap = copies.windows(2).rposition(|pair| pair[1].seconds.saturating_sub(pair[0].seconds) > SERIES_GAP);
        let first_of_series = gap.map_or(0, |at| at + 1);
        let older = (0..copies.len().saturating_sub(count)).filter(|at| *at != first_of_series);
        paths.extend(older.map(|at| copies[at].path.as_path()));
    }
    paths
}

fn state_files(data_dir: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(data_dir)?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| name == "wal" || name == "snapshot" || name.starts_with("view")).collect())
}

/// Links a tree without the log's spare segments; copies where the file system has no hard links.
fn link(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::hard_link(from, to).or_else(|_| fs::copy(from, to).and_then(|_| File::open(to)?.sync_all()));
    }
    files::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if !name.as_encoded_bytes().starts_with(b"spare") {
            link(&from.join(&name), &to.join(&name))?;
        }
    }
    files::sync_dir(to)
}

/// Removes a file or a tree, if it exists.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_copies_and_the_first_of_the_latest_series_stay() {
        let seconds = [5, 900_000, 900_010, 900_020, 7, 8, 9];
        let name = |at: usize| PathBuf::from(format!("before-restore-{at}-{}.snapshot", seconds[at]));
        let mut all: Vec<Kept> = (0..seconds.len()).filter_map(|at| Kept::parse(name(at))).collect();
        all.extend((7..10).filter_map(|at| Kept::parse(format!("damaged-{at}-9.files").into())));
        assert_eq!(surplus(&all), [name(0), name(2), "damaged-8-9.files".into()]);
        assert_eq!(Kept::parse("mine-1-5.snapshot".into()), None);
    }
}
