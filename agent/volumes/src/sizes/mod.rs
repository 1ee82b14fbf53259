//! Whether the folders of claims exist on this node, and how much they hold. One measurement serves every reader.
//!
//! A probe of existence costs a few system calls. A size needs a walk, so walks take a bounded share of one core, and a volume
//! whose file system has not changed is not walked again. Small and large volumes take turns separately, so that millions of files
//! delay no small volume. A call that hangs on a dead mount holds one thread, and makes only its own volume unknown.
//! Nothing is written.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `sources` | how the node learns of its volumes |
//! | `ledger` | what is known, and what is due |
//! | `walk` | the calls to the file system |

mod ledger;
mod sources;
#[cfg(test)]
mod tests;
mod walk;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_apimachinery::budget::Lazy;
use coracle_common::room::Space;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::ledger::{Lane, Ledger};
pub use self::sources::{Stored, of_pod};

/// How long a caller waits for a round. It is below the time that a source of evidence may take.
const ROUND_TIMEOUT: Duration = Duration::from_millis(700);
/// An older probe proves nothing.
const PROBE_LIFETIME: Duration = Duration::from_secs(60);
/// A lane works this long at full speed. Afterwards it pauses for [`PAUSE_FACTOR`] times as long as it works.
const BURST: Duration = Duration::from_millis(200);
const PAUSE_FACTOR: u32 = 9;

/// The volumes of this node.
#[derive(Default)]
pub struct Sizes {
    ledger: Mutex<Ledger>,
    wake: Notify,
}

/// The folder of a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measured {
    pub path: PathBuf,
    pub namespace: String,
    pub claim: String,
    /// The latest known resource version of the claim or its pods. A namespace that was created later is not theirs.
    pub revision: Option<u64>,
    /// The capacity of the claim in bytes. It is known once a pod has mounted the volume, or a server has named it.
    pub requested: Option<u64>,
    /// The uids of the unfinished pods that may write to it.
    pub pods: Vec<String>,
    /// Whether the claim is known to exist. A retained folder outlives its claim, whose name another can take.
    pub is_bound: bool,
    pub presence: Presence,
    /// The device of its file system.
    pub device: Option<u64>,
    /// `None` before the first walk, on a network file system, and unless it is known to exist.
    pub size: Option<Size>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Presence {
    Exists,
    Missing,
    /// Its file system has not responded, or has reported an error.
    #[default]
    Unknown,
}

/// What the files of a volume take on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub bytes: u64,
    pub inodes: u64,
    /// The bytes that it has gained since the previous measurement.
    pub growth: u64,
    pub at: Instant,
}

/// The file system of the node's storage folder.
#[derive(Clone, Debug)]
pub struct Storage {
    pub path: PathBuf,
    pub device: u64,
    pub space: Space,
}

impl Sizes {
    /// A process has at most one node, and the watch of its disk runs outside that node.
    pub fn global() -> &'static Self {
        static SIZES: Lazy<Sizes> = Lazy::new(Sizes::default);
        &SIZES
    }

    /// The latest results. It makes no system call.
    pub fn all(&self) -> Vec<Measured> {
        self.ledger.lock().all(PROBE_LIFETIME)
    }

    /// The latest result for one folder.
    pub fn of(&self, path: &Path) -> Option<Measured> {
        self.ledger.lock().of(path, PROBE_LIFETIME)
    }

    /// `None` while the storage folder has no volumes.
    pub fn storage(&self) -> Option<Storage> {
        self.ledger.lock().storage.clone()
    }

    /// Starts a round, and has the next ones take a larger share of the time. It does not wait.
    pub fn hurry(&self) {
        self.ledger.lock().hurried = Some(Instant::now());
        self.wake.notify_one();
    }

    /// Records that the provisioner has created or expanded a folder.
    pub(crate) fn note_request(&self, path: &Path, bytes: u64) {
        self.ledger.lock().raise_request(path, bytes);
        self.wake.notify_one();
    }

    /// Probes all volumes, and walks those that are due. The work continues when the wait for it ends.
    async fn round(&'static self) {
        let deadline = tokio::time::Instant::now() + ROUND_TIMEOUT;
        let probes = coracle_tasks::spawn_blocking(move || self.probe_all());
        drop(tokio::time::timeout_at(deadline, probes).await);
        let walks = coracle_tasks::spawn_blocking(move || self.walk_due(Lane::Small));
        drop(tokio::time::timeout_at(deadline, walks).await);
        drop(coracle_tasks::spawn_blocking(move || self.walk_due(Lane::Large)));
    }

    /// Does nothing while an earlier call for this path, or too many for its neighbours, have not returned. Blocks.
    fn guarded<T>(&self, path: &Path, call: impl FnOnce() -> T) -> Option<T> {
        if !self.ledger.lock().enter(path) {
            return None;
        }
        let result = call();
        self.ledger.lock().leave(path);
        Some(result)
    }

    fn probe_all(&self) {
        let paths = self.ledger.lock().paths();
        for path in paths {
            if let Some(probe) = self.guarded(&path, || walk::probe(&path)) {
                self.ledger.lock().record_probe(&path, probe, Instant::now());
            }
        }
    }

    fn walk_due(&self, lane: Lane) {
        let Some((walker, due)) = self.ledger.lock().begin(lane, Instant::now()) else { return };
        let mut spent = Duration::ZERO;
        for (path, folder) in due {
            if !self.ledger.lock().proceed(walker, &path, Instant::now()) {
                continue;
            }
            let mut cost = Duration::ZERO;
            let total = walk::total(&folder.real_path, &mut |slice| {
                cost += slice;
                spent += slice;
                if spent > BURST {
                    std::thread::sleep(slice.min(BURST) * PAUSE_FACTOR);
                }
                Lane::of(cost) <= lane && self.ledger.lock().proceed(walker, &path, Instant::now())
            });
            self.ledger.lock().record_walk(&path, folder, total.ok(), cost, Instant::now());
        }
        self.ledger.lock().end(walker);
    }
}
