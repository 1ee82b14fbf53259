//! Syncs the files that a boot without a server needs, soon after they were written. The writer does not wait for the disk, and a
//! file that keeps changing is synced once for each batch.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

const BATCH_DELAY: Duration = Duration::from_secs(1);

/// `Some` while the thread runs.
static PENDING: Mutex<Option<BTreeSet<PathBuf>>> = Mutex::new(None);

/// Has a file that was written or removed synced, with its folder.
pub fn schedule(path: &Path) {
    let mut pending = PENDING.lock();
    // Without a thread, the kernel's own writeback remains.
    if pending.is_some() || std::thread::Builder::new().name("writeback".into()).spawn(run).is_ok() {
        pending.get_or_insert_default().extend(path.ancestors().take(2).map(Path::to_owned));
    }
}

fn run() {
    loop {
        std::thread::sleep(BATCH_DELAY);
        let mut pending = PENDING.lock();
        let Some(batch) = pending.take().filter(|batch| !batch.is_empty()) else { return };
        *pending = Some(BTreeSet::new());
        drop(pending);
        // Files before their folders.
        for path in batch.iter().rev() {
            if let Err(error) = File::open(path).and_then(|file| file.sync_all())
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::debug!(%error, path = %path.display(), "failed to sync a cached file");
            }
        }
    }
}
