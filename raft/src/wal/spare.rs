//! Keeps one zero-filled segment ready, filled by a short-lived thread in the background.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use parking_lot::Mutex;

use super::segment;

/// Decides when a spare segment is filled, and runs the thread that does it.
pub(crate) struct Preallocator {
    dir: PathBuf,
    size: u64,
    /// False until the server is ready: filling competes with the start for the disk.
    allowed: AtomicBool,
    wanted: AtomicBool,
    stopping: Arc<AtomicBool>,
    filling: Mutex<Option<JoinHandle<()>>>,
}

impl Preallocator {
    pub fn new(dir: PathBuf, size: u64) -> Self {
        Preallocator {
            dir,
            size,
            allowed: AtomicBool::new(false),
            wanted: AtomicBool::new(false),
            stopping: Arc::default(),
            filling: Mutex::new(None),
        }
    }

    /// From now on spares may be filled.
    pub fn allow(&self) {
        self.allowed.store(true, Ordering::Relaxed);
        if self.wanted.load(Ordering::Relaxed) {
            self.want();
        }
    }

    /// A spare will be needed soon. Cheap when one is there or on its way.
    pub fn want(&self) {
        self.wanted.store(true, Ordering::Relaxed);
        if !self.allowed.load(Ordering::Relaxed) || segment::spare_exists(&self.dir) || !self.has_room() {
            return;
        }
        let mut filling = self.filling.lock();
        if filling.as_ref().is_some_and(|thread| !thread.is_finished()) || self.stopping.load(Ordering::Relaxed) {
            return;
        }
        let (dir, size, stopping) = (self.dir.clone(), self.size, self.stopping.clone());
        let thread = std::thread::Builder::new().name("coracle-wal-fill".to_owned()).spawn(move || {
            if let Err(error) = segment::fill_spare(&dir, size, &|| stopping.load(Ordering::Relaxed)) {
                let _ = std::fs::remove_file(dir.join(segment::SPARE_UNFINISHED));
                tracing::warn!(%error, "failed to preallocate a log segment; appending to a growing file instead");
            }
        });
        match thread {
            Ok(thread) => *filling = Some(thread),
            Err(error) => {
                tracing::warn!(%error, "failed to start the thread that preallocates log segments; appending to a growing file instead")
            }
        }
    }

    /// A spare only saves time, so it does not take the space that the active segment or a snapshot needs.
    fn has_room(&self) -> bool {
        let wanted = coracle_common::room::Amount::of_bytes(self.size.saturating_mul(4));
        coracle_common::room::measure(&self.dir).ok().and_then(|space| space.lack(wanted)).is_none()
    }

    /// Ends a fill that is under way and waits for its thread.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
        let thread = self.filling.lock().take();
        if let Some(thread) = thread {
            // A panic there has been printed; there is nothing to clean up that the next start doesn't.
            let _ = thread.join();
        }
    }
}
