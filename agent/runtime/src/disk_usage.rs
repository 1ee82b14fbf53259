//! How much containers store, measured now and then: a container may have a million files, and many want to know.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::FilesystemUsage;

/// A measurement is good for so long, and for so many times as long as it took: at most 5 % of the time are spent on it.
const VALIDITY: Duration = Duration::from_secs(5);
const VALIDITY_FACTOR: u32 = 20;
/// Who asks gets the last measurement when a new one takes longer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What one container stores.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    pub writable_layer: FilesystemUsage,
    pub logs: FilesystemUsage,
}

/// The last measurements, by container id.
#[derive(Default)]
pub(crate) struct DiskUsages {
    known: Arc<Mutex<BTreeMap<String, Measurement>>>,
}

#[derive(Default)]
struct Measurement {
    usage: DiskUsage,
    is_running: bool,
    valid_until: Option<Instant>,
}

impl DiskUsages {
    /// What the container stores; `measure` runs when that is not known well enough, never twice at once.
    pub(crate) async fn get(&self, id: &str, measure: impl FnOnce() -> DiskUsage + Send + 'static) -> DiskUsage {
        let last = {
            let mut known = self.known.lock();
            let measurement = known.entry(id.to_owned()).or_default();
            if measurement.is_running || measurement.valid_until.is_some_and(|until| until > Instant::now()) {
                return measurement.usage;
            }
            measurement.is_running = true;
            measurement.usage
        };
        let (known, id) = (self.known.clone(), id.to_owned());
        let work = coracle_tasks::spawn_blocking(move || {
            let begun = Instant::now();
            let usage = measure();
            let now = Instant::now();
            let valid_until = Some(now + VALIDITY.max((now - begun) * VALIDITY_FACTOR));
            known.lock().insert(id, Measurement { usage, is_running: false, valid_until });
            usage
        });
        match tokio::time::timeout(TIMEOUT, work).await {
            Ok(Ok(usage)) => usage,
            _ => last,
        }
    }

    /// Forgets the containers that are gone.
    pub(crate) fn retain(&self, exists: impl Fn(&str) -> bool) {
        self.known.lock().retain(|id, measurement| measurement.is_running || exists(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_measurement_serves_all_who_ask_for_a_while() {
        let usages = DiskUsages::default();
        let bytes =
            |used_bytes| DiskUsage { logs: FilesystemUsage { used_bytes, inodes_used: 1 }, ..DiskUsage::default() };
        assert_eq!(usages.get("a", move || bytes(1)).await, bytes(1));
        assert_eq!(usages.get("a", move || bytes(2)).await, bytes(1));
        assert_eq!(usages.get("b", move || bytes(3)).await, bytes(3));
        tokio::time::sleep(VALIDITY).await;
        assert_eq!(usages.get("a", move || bytes(2)).await, bytes(2));
        usages.retain(|id| id == "a");
        assert_eq!(usages.known.lock().len(), 1);
    }
}
