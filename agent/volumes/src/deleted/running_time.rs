//! The clock by which deleted volumes age. It advances only while the agent runs, so no date, right or wrong, purges anything.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

pub(super) const FILE: &str = "running-seconds";
/// A restart keeps data longer by at most this.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);

pub(super) struct RunningTime {
    file: PathBuf,
    at_start: Duration,
    started: Instant,
    saved: Mutex<Duration>,
}

impl RunningTime {
    /// Continues from the saved time, or from the `latest` time of a record if that is later.
    pub fn load(records: &Path, latest: Duration) -> Self {
        let file = records.join(FILE);
        let seconds = std::fs::read_to_string(&file).ok().and_then(|text| text.trim().parse::<u32>().ok());
        let at_start = Duration::from_secs(seconds.unwrap_or(0).into()).max(latest);
        Self { file, at_start, started: Instant::now(), saved: Mutex::new(at_start) }
    }

    pub fn now(&self) -> Duration {
        self.at_start.saturating_add(self.started.elapsed())
    }

    pub fn save_if_due(&self, now: Duration) {
        let mut saved = self.saved.lock();
        if now.saturating_sub(*saved) < SAVE_INTERVAL {
            return;
        }
        *saved = now;
        if let Err(error) =
            coracle_common::files::write_durably(&self.file, now.as_secs().to_string().as_bytes(), 0o600)
        {
            tracing::warn!(%error, "failed to save the age of deleted volumes");
        }
    }
}
