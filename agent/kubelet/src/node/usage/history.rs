//! The last quarter of an hour of each container, so that the dashboard can show what happened before it was opened.

use std::collections::{BTreeMap, VecDeque};
use std::time::SystemTime;

use coracle_apimachinery::ordering::Gather;
use serde_json::{Value, json};

use super::{INTERVAL, Reading};

const SECONDS: u32 = 15 * 60;
const SAMPLES: usize = SECONDS as usize / INTERVAL.as_secs() as usize;

/// Twelve bytes, so that a container's history takes less than 1 KiB.
struct Sample {
    second: u32,
    /// NaN at a container's first reading, which has memory alone.
    cores: f32,
    kibibytes: u32,
}

/// Samples by namespace, pod and container name: a restarted container continues its series.
#[derive(Default)]
pub(super) struct History(BTreeMap<(String, String, String), VecDeque<Sample>>);

impl History {
    pub(super) fn add(&mut self, earlier: Option<&Reading>, reading: &Reading) {
        let since_epoch = reading.node.at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let second = u32::try_from(since_epoch.as_secs()).unwrap_or(u32::MAX);
        self.0.retain(|_, samples| {
            // Also those of the future, after the clock was set back.
            samples.retain(|sample| second.checked_sub(sample.second).is_some_and(|age| age < SECONDS));
            !samples.is_empty()
        });
        let known: BTreeMap<_, _> = earlier.iter().flat_map(|all| &all.pods).flat_map(|pod| &pod.containers).gather();
        for pod in &reading.pods {
            for (id, (name, counters)) in &pod.containers {
                let cores = known.get(id).and_then(|(_, earlier)| counters.cores_since(earlier));
                let kibibytes = u32::try_from(counters.memory >> 10).unwrap_or(u32::MAX);
                let samples = self.0.entry((pod.namespace.clone(), pod.name.clone(), name.clone())).or_default();
                if samples.len() == SAMPLES {
                    samples.pop_front();
                }
                samples.push_back(Sample { second, cores: cores.map_or(f32::NAN, |cores| cores as f32), kibibytes });
            }
        }
    }

    pub(super) fn of(&self, namespace: &str, pod: &str) -> Value {
        // JSON has null for NaN.
        let row = |sample: &Sample| json!([sample.second, sample.cores, u64::from(sample.kibibytes) << 10]);
        let own = self.0.iter().filter(|(key, _)| key.0 == namespace && key.1 == pod);
        Value::Object(own.map(|(key, samples)| (key.2.clone(), samples.iter().map(row).collect())).collect())
    }
}
