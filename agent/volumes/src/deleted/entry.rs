//! One deleted volume: its record in the agent's folder, and its data in `BASE/.deleted/ID`.
//!
//! The record is durable before the data moves, and is removed after the data. Each change of [`State`] is one system call, and
//! the state is read from the disk, so a crash needs no recovery.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use coracle_common::files;
use coracle_runtime::{FilesystemUsage, project_quota, stats};
use coracle_volume_types::deleted::{Origin, volume_name};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::policy::{Reason, State};
use super::{DeletedError, FOLDER};
use crate::{VolumeError, remove_folder};

const MODE: u32 = 0o600;
/// In the mode of a record: its purge has begun. Unlike a write or a rename, this needs no room on the disk.
pub(super) const PURGING: u32 = 0o1000;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    pub origin: Origin,
    pub base: PathBuf,
    /// Seconds since the epoch, for people.
    pub deleted_at: i64,
    /// The running time at the deletion.
    pub since: Duration,
}

pub(super) struct Entry {
    pub id: String,
    pub record: Record,
    file: PathBuf,
    size: OnceLock<FilesystemUsage>,
    /// Held while the state changes.
    change: Mutex<()>,
    /// The state that was last observed, and since when.
    observed: Mutex<(State, Instant)>,
    /// Why the last purge has failed.
    pub failure: Mutex<Option<String>>,
}

impl Entry {
    pub fn new(records: &Path, id: String, record: Record) -> Self {
        let file = records.join(format!("{id}.json"));
        let observed = Mutex::new((State::Kept, Instant::now()));
        Self { id, record, file, size: OnceLock::new(), change: Mutex::new(()), observed, failure: Mutex::new(None) }
    }

    pub fn load(records: &Path, id: &str) -> io::Result<Self> {
        let record = serde_json::from_slice(&fs::read(records.join(format!("{id}.json")))?)?;
        Ok(Self::new(records, id.to_owned(), record))
    }

    pub fn save(&self) -> io::Result<()> {
        files::write_durably(&self.file, &serde_json::to_vec(&self.record)?, MODE)
    }

    /// Moves the folder of the volume here, with its quota. After a failure the record is gone.
    pub fn take(&self, folder: &Path) -> io::Result<()> {
        let moved = files::private_folder(&self.parent()).and_then(|()| fs::rename(folder, self.kept()));
        // On NFS, a rename can fail although it has happened.
        if moved.is_err() && self.kept().exists() {
            return Ok(());
        }
        moved.inspect_err(|_| drop(self.remove_record()))
    }

    pub fn state(&self) -> Result<State, VolumeError> {
        self.read_state().inspect(|state| self.observe(*state))
    }

    /// Touches no disk.
    pub fn last_state(&self) -> (State, Instant) {
        *self.observed.lock()
    }

    /// Touches no disk, and is zero until the data is measured.
    pub fn last_size(&self) -> FilesystemUsage {
        self.size.get().copied().unwrap_or_default()
    }

    fn observe(&self, state: State) {
        let mut observed = self.observed.lock();
        if observed.0 != state {
            *observed = (state, Instant::now());
        }
    }

    fn read_state(&self) -> Result<State, VolumeError> {
        let exists = |path: PathBuf| path.try_exists().map_err(VolumeError::io("open", &path));
        let mode = match fs::metadata(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(State::Missing),
            found => found.map_err(VolumeError::io("open", &self.file))?.permissions().mode(),
        };
        Ok(if mode & PURGING != 0 {
            State::Purging
        } else if exists(self.kept())? {
            State::Kept
        } else if exists(self.returned())? {
            State::Returned
        } else {
            State::Missing
        })
    }

    /// Measured once, since kept data does not change.
    pub fn size(&self) -> FilesystemUsage {
        *self.size.get_or_init(|| {
            let mut size = FilesystemUsage::default();
            stats::measure(&self.kept(), &mut size);
            stats::measure(&self.returned(), &mut size);
            size
        })
    }

    pub fn bring_back(&self) -> Result<PathBuf, DeletedError> {
        let _change = self.change.lock();
        let path = self.returned();
        match self.state()? {
            State::Kept => fs::rename(self.kept(), &path).map_err(VolumeError::io("create", &path))?,
            State::Returned => {}
            State::Purging | State::Missing => return Err(DeletedError::Unknown(self.id.clone())),
        }
        self.observe(State::Returned);
        sync(&self.record.base)?;
        Ok(path)
    }

    pub fn purge(&self, reason: Reason) -> Result<(), DeletedError> {
        let _change = self.change.lock();
        match self.state()? {
            State::Returned => return Err(DeletedError::Returned(self.id.clone())),
            State::Missing => return Ok(self.remove_record()?),
            State::Purging => {}
            State::Kept => {
                let Origin { namespace, claim, .. } = &self.record.origin;
                tracing::info!(%namespace, %claim, ?reason, "purging the data of a deleted volume");
                fs::set_permissions(&self.file, Permissions::from_mode(MODE | PURGING))
                    .map_err(VolumeError::io("chmod", &self.file))?;
                self.observe(State::Purging);
                sync(&self.file)?;
            }
        }
        let data = self.kept();
        project_quota::clear_limit(&data).map_err(VolumeError::io("clear the quota of", &data))?;
        remove_folder(&data)?;
        sync(&self.parent())?;
        Ok(self.remove_record()?)
    }

    pub fn remove_record(&self) -> Result<(), VolumeError> {
        // This fails while other data is kept there.
        let _ = fs::remove_dir(self.parent());
        remove_folder(&self.file)
    }

    pub fn parent(&self) -> PathBuf {
        self.record.base.join(FOLDER)
    }

    pub fn kept(&self) -> PathBuf {
        self.parent().join(&self.id)
    }

    fn returned(&self) -> PathBuf {
        self.record.base.join(volume_name(&self.id))
    }
}

/// Makes a file or the entries of a folder durable, if it exists.
pub(super) fn sync(path: &Path) -> Result<(), VolumeError> {
    match File::open(path).and_then(|file| file.sync_all()) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(VolumeError::io("sync", path)(error)),
        _ => Ok(()),
    }
}
