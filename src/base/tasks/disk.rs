//! Syncs that are called from tasks. A small machine has two workers, so two syncs on a slow card would stop all heartbeats.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::workers;

/// Handing a worker over costs a thread, which a shorter wait is not worth.
const SLOW: Duration = Duration::from_millis(50);

/// A card that was slow once will be slow again, so this is never reset.
static WAS_SLOW: AtomicBool = AtomicBool::new(false);

/// Calls [`File::sync_all`]. On a slow disk, another thread runs the other tasks meanwhile.
///
/// # Errors
/// The sync fails.
pub fn sync(file: &File) -> io::Result<()> {
    wait(&WAS_SLOW, || file.sync_all())
}

fn wait<T>(was_slow: &AtomicBool, work: impl FnOnce() -> T) -> T {
    if was_slow.load(Ordering::Relaxed) {
        return workers::off_workers(work);
    }
    let begin = Instant::now();
    let result = work();
    was_slow.fetch_or(begin.elapsed() >= SLOW, Ordering::Relaxed);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_the_syncs_of_a_slow_disk() {
        let syncing = crate::spawn(async {
            let was_slow = AtomicBool::new(false);
            wait(&was_slow, || std::thread::sleep(SLOW));
            let (sender, receiver) = std::sync::mpsc::channel();
            crate::spawn(async move { sender.send("heartbeat") });
            wait(&was_slow, || receiver.recv_timeout(Duration::from_secs(30)))
        });
        assert_eq!(syncing.await.unwrap(), Ok("heartbeat"));
    }
}
