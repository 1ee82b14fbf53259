//! Requests for room. A request reclaims only what is expendable, and nothing if it cannot be met anyway.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::order::{Goal, Kind, Need};
use super::reclaim::{self, reclaim, survey};
use super::{Amount, Space, measure, remote};

/// A disk that is below the eviction threshold already keeps this fraction of it for the store, and at most so many bytes.
const LAST_DIVISOR: u64 = 8;
const LAST_SPACE: u64 = 64 << 20;
/// How long a thread waits for the consumers.
pub(super) const RECLAIM_TIMEOUT: Duration = Duration::from_secs(60);

/// The grants that are held, the oldest first.
static GRANTS: Mutex<Vec<Arc<Promise>>> = Mutex::new(Vec::new());
/// The device of the data directory, and the bytes below which its node evicts pods.
static PROTECTED: Mutex<Option<(u64, u64)>> = Mutex::new(None);

/// What room is requested for, which decides how much must stay available.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// A snapshot or a binary leaves the default eviction threshold. Below that, a refusal would save no pod and would stop the
    /// backups, so it leaves only the last space.
    File,
    /// A pull or an import causes no eviction.
    Image,
    /// A push also leaves room for the node to pull the image.
    Push,
    /// A copy of a volume leaves this amount.
    Copy(Amount),
}

/// The write would take space that the store or the pods need.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} has {} MiB free, which is too little to write {} MiB and leave {} MiB: free disk space",
    directory.display(), available.bytes >> 20, needed.bytes.div_ceil(1 << 20), kept.bytes.div_ceil(1 << 20)
)]
pub struct NoRoom {
    pub directory: PathBuf,
    /// This excludes what has been granted to others.
    pub available: Amount,
    pub needed: Amount,
    pub kept: Amount,
    /// What would have to be freed.
    pub lack: Amount,
}

struct Promise {
    device: u64,
    path: PathBuf,
    /// The length of the file at `path` when all granted bytes are written. A folder counts as empty.
    end: u64,
}

/// Room that later requests do not get until this is dropped.
#[must_use = "the room is promised only while the grant is held"]
pub struct Grant(Option<Arc<Promise>>);

impl Drop for Grant {
    fn drop(&mut self) {
        if let Some(own) = &self.0 {
            GRANTS.lock().retain(|other| !Arc::ptr_eq(other, own));
        }
    }
}

impl Purpose {
    /// Grants room that is available now. `path` is a folder, or the file that will grow; it need not exist. A file system that
    /// cannot be measured grants everything. This blocks.
    ///
    /// # Errors
    /// The room is not available.
    pub fn try_grant(self, path: &Path, needed: Amount) -> Result<Grant, NoRoom> {
        let existing = path.ancestors().find_map(|path| Some((path, fs::metadata(path).ok()?)));
        let Some((existing, metadata)) = existing else { return Ok(Grant(None)) };
        let (device, end) = (metadata.dev(), length(path).saturating_add(needed.bytes));
        let own = Arc::new(Promise { device, path: path.to_owned(), end });
        // The promise is entered before the measurement, so the later of two requests always sees the earlier.
        let earlier = {
            let mut grants = GRANTS.lock();
            grants.push(own.clone());
            grants[..grants.len() - 1].to_vec()
        };
        let grant = Grant(Some(own));
        let unwritten =
            earlier.iter().filter(|it| it.device == device).map(|it| it.end.saturating_sub(length(&it.path)));
        let promised = Amount::of_bytes(unwritten.fold(0, u64::saturating_add));
        let Ok(space) = measure(existing) else { return Ok(grant) };
        let protected = PROTECTED.lock().filter(|(own, _)| *own == device).map_or(0, |(_, bytes)| bytes);
        let kept = self.kept(&space, protected);
        let Some(lack) = space.lack(needed.plus(kept).plus(promised)) else { return Ok(grant) };
        let directory = if metadata.is_dir() { existing.to_owned() } else { folder_of(existing) };
        Err(NoRoom { directory, available: space.available.minus(promised), needed, kept, lack })
    }

    /// As [`Self::try_grant`], but reclaims what is missing.
    ///
    /// # Errors
    /// The room cannot be made.
    pub async fn grant(self, path: &Path, needed: Amount) -> Result<Grant, NoRoom> {
        let refusal = match self.attempt(path, needed).await {
            Err(refusal) => refusal,
            granted => return granted,
        };
        let NoRoom { directory, lack, .. } = refusal;
        match remote::OWNER.get() {
            Some(owner) => _ = reclaim::blocking(&directory, move |path| remote::request(owner, path, lack).ok()).await,
            None => Box::pin(make_room(directory, lack)).await,
        }
        self.attempt(path, needed).await
    }

    /// As [`Self::grant`], for a thread that may block.
    ///
    /// # Errors
    /// The room cannot be made.
    pub fn grant_blocking(self, path: &Path, needed: Amount) -> Result<Grant, NoRoom> {
        self.try_grant(path, needed).or_else(|refusal| {
            if remote::OWNER.get().is_some_and(|owner| remote::request(owner, &refusal.directory, refusal.lack).is_ok())
            {
                return self.try_grant(path, needed);
            }
            let Some(runtime) = reclaim::runtime() else { return Err(refusal) };
            let (running, ended) = std::sync::mpsc::channel::<()>();
            let _context = runtime.enter();
            coracle_tasks::spawn(async move {
                make_room(refusal.directory, refusal.lack).await;
                drop(running);
            });
            let _ = ended.recv_timeout(RECLAIM_TIMEOUT);
            self.try_grant(path, needed)
        })
    }

    /// Checks that [`Self::grant`] could succeed, and removes nothing.
    ///
    /// # Errors
    /// The room could not be made.
    pub async fn check_possible(self, path: &Path, needed: Amount) -> Result<(), NoRoom> {
        let Err(refusal) = self.attempt(path, needed).await else { return Ok(()) };
        let items = survey(&refusal.directory, Kind::EXPENDABLE).await;
        let rest = items.iter().fold(refusal.lack, |lack, item| lack.minus(item.size));
        if rest == Amount::default() { Ok(()) } else { Err(refusal) }
    }

    async fn attempt(self, path: &Path, needed: Amount) -> Result<Grant, NoRoom> {
        reclaim::blocking(path, move |path| Some(self.try_grant(path, needed))).await.unwrap_or(Ok(Grant(None)))
    }

    /// A configured threshold that the disk is below already does not count, because a refusal would save no pod.
    pub(super) fn kept(self, space: &Space, protected: u64) -> Amount {
        let default = space.default_threshold();
        let threshold = if space.available.bytes >= protected { default.bytes.max(protected) } else { default.bytes };
        match self {
            Self::File if space.available.bytes < default.bytes => {
                Amount::of_bytes((default.bytes / LAST_DIVISOR).min(LAST_SPACE))
            }
            Self::File => Amount::of_bytes(default.bytes),
            Self::Image => Amount { bytes: threshold, ..default },
            Self::Push => Amount::of_bytes(threshold.max(2 * default.bytes)),
            Self::Copy(kept) => kept,
        }
    }
}

pub(super) async fn make_room(directory: PathBuf, lack: Amount) {
    let Some(space) = reclaim::blocking(&directory, |path| measure(path).ok()).await else { return };
    let wanted = lack.combine(space.available, |lack, there| if lack == 0 { 0 } else { there.saturating_add(lack) });
    let need = Need { wanted, reach: Kind::EXPENDABLE, goal: Goal::Whole };
    reclaim(&directory, need, survey(&directory, need.reach).await).await;
}

/// Keeps pushes and pulls from taking the disk of the data directory below the configured eviction threshold. This blocks.
pub fn protect(data_dir: &Path, bytes: u64) {
    let device = fs::metadata(data_dir).map(|found| found.dev());
    *PROTECTED.lock() = device.ok().map(|device| (device, bytes));
}

/// [`Purpose::grant`] for a [`Purpose::File`].
///
/// # Errors
/// The room cannot be made.
pub async fn grant(path: &Path, bytes: u64) -> Result<Grant, NoRoom> {
    if bytes == 0 { Ok(Grant(None)) } else { Purpose::File.grant(path, Amount::of_bytes(bytes)).await }
}

/// [`Purpose::grant_blocking`] for a [`Purpose::File`].
///
/// # Errors
/// The room cannot be made.
pub fn grant_blocking(path: &Path, bytes: u64) -> Result<Grant, NoRoom> {
    if bytes == 0 { Ok(Grant(None)) } else { Purpose::File.grant_blocking(path, Amount::of_bytes(bytes)) }
}

/// As [`grant_blocking`], but holds nothing.
///
/// # Errors
/// The room cannot be made.
pub fn check(path: &Path, bytes: u64) -> Result<(), NoRoom> {
    grant_blocking(path, bytes).map(drop)
}

fn length(path: &Path) -> u64 {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).map_or(0, |file| file.len())
}

/// The link of a descriptor in /proc also names the folder of a file that has been deleted.
fn folder_of(file: &Path) -> PathBuf {
    fs::read_link(file).unwrap_or_else(|_| file.to_owned()).with_file_name("")
}
