//! The figures of all objects of a node in one period.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_common::history::Figures;
use serde::{Deserialize, Serialize};

use super::timeline::Moment;

/// The most objects of one frame, which bounds its memory.
const ROWS_MAX: usize = 512;
/// What a row takes on disk beside its name, relative to one character of the name.
const ROW_WEIGHT: usize = 32;

/// Figures by the key of the namespace and by `KIND/NAME`.
pub(super) type Rows = BTreeMap<String, BTreeMap<String, Figures>>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Frame {
    /// Counts the frames of this node, whatever its clock shows.
    pub sequence: u64,
    pub moment: Moment,
    /// The seconds that were measured, over which the use of CPU is the mean.
    pub seconds: f64,
    pub rows: Rows,
}

impl Frame {
    /// Includes a sample that covers the time since the previous one.
    pub(super) fn absorb(&mut self, sample: Rows, elapsed: Duration) {
        self.seconds += elapsed.as_secs_f64();
        let weight = elapsed.as_secs_f64() / self.seconds;
        let scale = |microcores: u64, factor: f64| (microcores as f64 * factor).round() as u64;
        for figures in self.rows.values_mut().flat_map(BTreeMap::values_mut) {
            figures.microcores = scale(figures.microcores, 1.0 - weight);
        }
        for (namespace, objects) in sample {
            let known = self.rows.entry(namespace).or_default();
            for (object, new) in objects {
                let figures = known.entry(object).or_default();
                let peak = figures.memory_kib.max(new.memory_kib);
                figures.add(&Figures { microcores: scale(new.microcores, weight), ..new });
                figures.memory_kib = peak;
            }
        }
        self.shed(self.count_rows().saturating_sub(ROWS_MAX));
    }

    pub(super) fn count_rows(&self) -> usize {
        self.rows.values().map(BTreeMap::len).sum()
    }

    /// Removes rows, each from the namespace that takes the most room, so that no tenant displaces a smaller one.
    /// Within a namespace, Jobs and single pods go first.
    pub(super) fn shed(&mut self, count: usize) {
        let room = |name: &String| name.len() + ROW_WEIGHT;
        let tenants = self.rows.iter_mut().filter(|(namespace, _)| !namespace.is_empty());
        let mut tenants: Vec<(usize, _)> =
            tenants.map(|(_, objects)| (objects.keys().map(room).sum(), objects)).collect();
        for _ in 0..count {
            let Some((taken, objects)) = tenants.iter_mut().max_by_key(|(taken, _)| *taken) else { break };
            let first_of =
                |kind: &str| objects.range(kind.to_owned()..).next().filter(|(name, _)| name.starts_with(kind));
            let victim = first_of("Job/").or_else(|| first_of("Pod/")).or_else(|| objects.last_key_value());
            let Some(victim) = victim.map(|(name, _)| name.clone()) else { break };
            *taken -= room(&victim);
            objects.remove(&victim);
        }
        self.rows.retain(|_, objects| !objects.is_empty());
    }
}
