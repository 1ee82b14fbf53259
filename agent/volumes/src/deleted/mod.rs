//! Keeps the data of deleted `local-path` volumes for a day. Needs no API, and all calls that touch a disk block.
//!
//! | module | what it holds |
//! | --- | --- |
//! | here | [`DeletedVolumes`]: those of one node |
//! | `entry` | the record and the data of one, and their order on the disk |
//! | `policy` | what is purged, and why (pure) |
//! | `report` | findings and events |
//! | `running_time` | the clock by which they age |

mod entry;
mod policy;
mod report;
mod running_time;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_common::room::{Amount, Item, Kind, frees_space_for};
use coracle_volume_types::deleted::{DeletedVolume, Fate, Origin};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::entry::{Entry, Record};
use self::policy::{Candidate, KEPT_MAX, RETENTION, Reason, State};
use self::running_time::RunningTime;
use crate::VolumeError;

/// Beside the volumes of a disk: the data of the deleted ones.
pub(crate) const FOLDER: &str = ".deleted";
/// In the agent's folder.
const RECORDS: &str = "deleted-volumes";

/// Why a request about a deleted volume has failed.
#[derive(Debug, thiserror::Error)]
pub enum DeletedError {
    #[error("the node has no deleted volume {0:?}; it may have been purged")]
    Unknown(String),
    #[error("the volume is being brought back: finish that with `coracle volume undelete {0}`, and delete the claim")]
    Returned(String),
    #[error("the deleted volume {0:?} has not been brought back")]
    NotReturned(String),
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

/// The deleted volumes of a node.
pub struct DeletedVolumes {
    agent_dir: PathBuf,
    /// The oldest is the first.
    entries: Mutex<Vec<Arc<Entry>>>,
    time: RunningTime,
    added: Notify,
    early_purges: Mutex<Vec<String>>,
}

impl DeletedVolumes {
    /// Reads the records. The data of a damaged one is left alone.
    pub fn load(agent_dir: &Path) -> Self {
        let records = agent_dir.join(RECORDS);
        let mut entries = Vec::new();
        for file in fs::read_dir(&records).into_iter().flatten().flatten() {
            let name = file.file_name();
            let Some(id) = name.to_str().and_then(|name| name.strip_suffix(".json")) else { continue };
            if u64::from_str_radix(id, 16).is_err() {
                continue;
            }
            match Entry::load(&records, id) {
                Ok(entry) => entries.push(Arc::new(entry)),
                Err(error) => tracing::warn!(%error, id, "failed to read the record of a deleted volume"),
            }
        }
        entries.sort_by_key(|entry| entry.record.since);
        let latest = entries.last().map_or(Duration::ZERO, |entry| entry.record.since);
        Self {
            agent_dir: agent_dir.to_owned(),
            entries: Mutex::new(entries),
            time: RunningTime::load(&records, latest),
            added: Notify::new(),
            early_purges: Mutex::default(),
        }
    }

    /// Whether there is one on a shared file system, or else on a local one.
    pub fn has_any(&self, is_shared: bool) -> bool {
        self.entries.lock().iter().any(|entry| entry.record.origin.is_shared == is_shared)
    }

    /// Returns as soon as [`Self::has_any`] is true.
    pub async fn wait_for_any(&self, is_shared: bool) {
        loop {
            let added = self.added.notified();
            if self.has_any(is_shared) {
                return;
            }
            added.await;
        }
    }

    /// Takes the unused `folder` of a volume in `base`. With any other result than [`Fate::Kept`], the caller removes it.
    pub(crate) fn keep(&self, base: &Path, folder: &Path, origin: Origin) -> Result<Fate, VolumeError> {
        if !has_data(folder).map_err(VolumeError::io("open", folder))? {
            return Ok(Fate::NoData);
        }
        let date = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let deleted_at = i64::try_from(date.as_secs()).unwrap_or_default();
        let record = Record { origin, base: base.to_owned(), deleted_at, since: self.time.now() };
        let id = format!("{:012x}", rand::random::<u64>() >> 16);
        let entry = Arc::new(Entry::new(&self.agent_dir.join(RECORDS), id, record));
        let failed = |error: io::Error, is_own_disk| {
            policy::after_failure(error.kind(), is_own_disk).ok_or_else(|| VolumeError::io("keep", folder)(error))
        };
        if let Err(error) = entry.save() {
            return failed(error, frees_space_for(base, &self.agent_dir));
        }
        entry::sync(&self.agent_dir)?;
        if let Err(error) = entry.take(folder) {
            return failed(error, true);
        }
        self.entries.lock().push(entry.clone());
        self.added.notify_waiters();
        for changed in [entry.parent(), base.to_owned(), folder.with_file_name("")] {
            entry::sync(&changed)?;
        }
        Ok(Fate::Kept)
    }

    /// Those that can be brought back. A shared file system may hang, so its volumes appear as they were last observed.
    pub fn list(&self) -> Vec<DeletedVolume> {
        let describe = |entry: &Arc<Entry>| {
            let is_shared = entry.record.origin.is_shared;
            let state = if is_shared { entry.last_state().0 } else { entry.state().ok()? };
            let seconds_left = match state {
                State::Kept => Some(RETENTION.saturating_sub(self.age(entry)).as_secs()),
                State::Returned => None,
                State::Purging | State::Missing => return None,
            };
            let size = if is_shared { entry.last_size() } else { entry.size() };
            Some(DeletedVolume {
                id: entry.id.clone(),
                origin: entry.record.origin.clone(),
                deleted_at: entry.record.deleted_at,
                seconds_left,
                bytes: size.used_bytes,
            })
        };
        self.all().iter().filter_map(describe).collect()
    }

    /// Gives the data the folder of a volume, and returns that. May be repeated.
    pub fn bring_back(&self, id: &str) -> Result<PathBuf, DeletedError> {
        self.find(id)?.bring_back()
    }

    /// Removes the record of data that was brought back. May be repeated.
    pub fn forget(&self, id: &str) -> Result<(), DeletedError> {
        let Ok(entry) = self.find(id) else { return Ok(()) };
        if entry.state()? != State::Returned {
            return Err(DeletedError::NotReturned(id.to_owned()));
        }
        entry.remove_record()?;
        self.entries.lock().retain(|other| other.id != id);
        Ok(())
    }

    /// Purges one for an administrator.
    pub fn purge_now(&self, id: &str) -> Result<(), DeletedError> {
        let entry = self.find(id)?;
        self.purge(&entry, Reason::Requested)
    }

    /// The folders whose data could be brought back, on any disk.
    pub fn kept_folders(&self) -> Vec<PathBuf> {
        let all = self.all();
        all.iter().filter(|entry| matches!(entry.state(), Ok(State::Kept))).map(|entry| entry.kept()).collect()
    }

    /// Purges all, since nothing would do so later on the disks that an uninstall leaves. Returns the failures.
    pub fn uninstall(&self) -> Vec<DeletedError> {
        let all = self.all();
        let failures = all.iter().filter_map(|entry| self.purge(entry, Reason::Uninstall).err());
        failures.filter(|error| !matches!(error, DeletedError::Returned(_))).collect()
    }

    /// Purges what has expired and what exceeds the limit, and returns the base folders of the rest.
    /// One call touches either the shared file systems, which may hang, or the local ones.
    pub fn maintain(&self, is_shared: bool) -> BTreeSet<PathBuf> {
        self.time.save_if_due(self.time.now());
        let mut kept = Vec::new();
        for entry in self.all().into_iter().filter(|entry| entry.record.origin.is_shared == is_shared) {
            let Ok(state) = entry.state() else { continue };
            if let Some(reason) = policy::due(state, self.age(&entry)) {
                self.try_purge(&entry, reason);
            } else if state == State::Kept {
                kept.push(entry);
            }
        }
        for entry in in_order(&kept, |_| 1).take(kept.len().saturating_sub(KEPT_MAX)) {
            self.try_purge(&entry, Reason::TooMany);
        }
        if is_shared {
            // The list does not measure these itself.
            for entry in &kept {
                let _ = entry.size();
            }
        }
        kept.iter().map(|entry| entry.record.base.clone()).collect()
    }

    /// What could be purged on the disk of `path`, in order. A shared file system may hang, so it is not examined for the sake
    /// of a local one.
    pub fn items(self: &Arc<Self>, path: &Path, is_shared: bool) -> Vec<Item<'static>> {
        let mut entries = self.all();
        entries.retain(|entry| entry.record.origin.is_shared == is_shared && frees_space_for(&entry.record.base, path));
        entries.retain(|entry| matches!(entry.state(), Ok(State::Kept)));
        let item = |entry: Arc<Entry>| {
            let (this, size) = (self.clone(), entry.size());
            let purge = move || matches!(entry.state(), Ok(State::Kept)) && this.try_purge(&entry, Reason::Shortage);
            let size = Amount { bytes: size.used_bytes, inodes: size.inodes_used };
            Item::new(Kind::DeletedVolume, size, async move { drop(coracle_tasks::spawn_blocking(purge).await) })
        };
        in_order(&entries, |entry| entry.size().used_bytes).map(item).collect()
    }

    fn try_purge(&self, entry: &Entry, reason: Reason) -> bool {
        let Err(error) = self.purge(entry, reason) else { return true };
        if reason == Reason::Interrupted {
            tracing::debug!(%error, "failed again to purge a deleted volume");
        } else {
            tracing::warn!(%error, "failed to purge a deleted volume");
        }
        false
    }

    fn purge(&self, entry: &Entry, reason: Reason) -> Result<(), DeletedError> {
        let result = entry.purge(reason);
        if let Err(DeletedError::Volume(error)) = &result {
            *entry.failure.lock() = Some(error.to_string());
        }
        result?;
        self.record_if_early(entry, reason);
        self.entries.lock().retain(|other| other.id != entry.id);
        Ok(())
    }

    fn age(&self, entry: &Entry) -> Duration {
        self.time.now().saturating_sub(entry.record.since)
    }

    fn all(&self) -> Vec<Arc<Entry>> {
        self.entries.lock().clone()
    }

    fn find(&self, id: &str) -> Result<Arc<Entry>, DeletedError> {
        self.all().into_iter().find(|entry| entry.id == id).ok_or_else(|| DeletedError::Unknown(id.to_owned()))
    }
}

fn in_order(entries: &[Arc<Entry>], amount: fn(&Entry) -> u64) -> impl Iterator<Item = Arc<Entry>> {
    let candidates: Vec<_> =
        entries.iter().map(|it| Candidate { namespace: &it.record.origin.namespace, amount: amount(it) }).collect();
    policy::victims(&candidates).into_iter().map(move |index| entries[index].clone())
}

fn has_data(folder: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => Ok(found?.is_dir() && fs::read_dir(folder)?.next().is_some()),
    }
}
