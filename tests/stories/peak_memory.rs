//! The most memory that a server has had, without the pages of its binary.
//!
//! The kernel's high-water mark includes those pages, and the server unmaps most of them some seconds after its start. They must
//! therefore be subtracted when the mark rises, not when it is read.

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_millis(50);

pub struct PeakMemory(Arc<Mutex<Samples>>);

/// In KiB.
#[derive(Default)]
struct Samples {
    status_file: String,
    mark: usize,
    file_pages: usize,
    peak: usize,
}

impl Samples {
    /// `None` if the process has ended.
    fn take(&mut self) -> Option<usize> {
        let status = fs::read_to_string(&self.status_file).ok()?;
        let kib = |field: &str| status.split_once(field)?.1.split_whitespace().next()?.parse::<usize>().ok();
        let (mark, file_pages) = (kib("VmHWM:")?, kib("RssFile:")?);
        if mark > self.mark {
            self.peak = self.peak.max(mark.saturating_sub(file_pages.max(self.file_pages)));
        }
        // After the unmapping, a new peak can stay below the mark.
        self.peak = self.peak.max(kib("VmRSS:")? - file_pages);
        (self.mark, self.file_pages) = (mark, file_pages);
        Some(self.peak)
    }
}

impl PeakMemory {
    /// Samples the server until the result is dropped.
    pub fn watch(data_dir: &Path) -> Self {
        let pid = fs::read_to_string(data_dir.join("server/coracle.pid")).unwrap();
        let status_file = format!("/proc/{}/status", pid.trim());
        let samples = Arc::new(Mutex::new(Samples { status_file, ..Samples::default() }));
        let watched = Arc::downgrade(&samples);
        std::thread::spawn(move || {
            while watched.upgrade().is_some_and(|samples| samples.lock().unwrap().take().is_some()) {
                std::thread::sleep(INTERVAL);
            }
        });
        Self(samples)
    }

    pub fn mebibytes(&self) -> usize {
        self.0.lock().unwrap().take().expect("the server has ended") / 1024
    }
}
