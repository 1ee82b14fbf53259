//! The slices of one pool taken together: whether they can be used, and the counters that their devices share (KEP-4815).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use coracle_apimachinery::quantity::Quantity;
use coracle_cel::{Budget, Failure};

use super::slice::Slice;

/// Slices by name.
pub type Slices = BTreeMap<Box<str>, Arc<Slice>>;

/// Devices are allocated only from pools that are complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolState {
    /// All slices of the newest generation exist.
    Complete,
    /// The driver is still publishing them.
    Incomplete,
    /// Two devices or counter sets have one name, or a device names a counter that does not exist.
    Invalid,
}

/// The slices of all generations.
#[derive(Default)]
pub struct Pool {
    slices: Slices,
    /// Computed on first use after a change.
    summary: OnceLock<Summary>,
}

impl Pool {
    /// Adds a slice.
    pub fn insert(&mut self, slice: Arc<Slice>) {
        self.summary.take();
        self.slices.insert(slice.name.clone(), slice);
    }

    /// Removes a slice. True if it was the last one.
    pub fn remove(&mut self, name: &str) -> bool {
        self.summary.take();
        self.slices.remove(name);
        self.slices.is_empty()
    }

    /// Of the newest generation.
    pub fn summary(&self) -> &Summary {
        self.summary.get_or_init(|| Summary::new(&self.slices))
    }
}

/// What holds for the newest generation of a pool.
pub struct Summary {
    /// That generation.
    pub generation: i64,
    /// Whether it can be used.
    pub state: PoolState,
    /// Some device has them.
    pub has_binding_conditions: bool,
    /// Empty unless it is complete.
    pub counters: Counters,
}

impl Summary {
    fn new(slices: &Slices) -> Summary {
        let generation = slices.values().map(|slice| slice.pool.generation).max().unwrap_or(0);
        let current: Vec<&Slice> =
            slices.values().map(|slice| &**slice).filter(|slice| slice.pool.generation == generation).collect();
        let devices = || current.iter().flat_map(|slice| &slice.devices);
        let has_binding_conditions = devices().any(|device| !device.binding_conditions.is_empty());
        let summary = |state, counters| Summary { generation, state, has_binding_conditions, counters };
        if current.iter().any(|slice| usize::try_from(slice.pool.resource_slice_count) != Ok(current.len())) {
            return summary(PoolState::Incomplete, Counters::default());
        }
        let mut names = HashSet::new();
        let are_unique = devices().all(|device| names.insert(&device.name));
        match Counters::new(&current) {
            Some(counters) if are_unique => summary(PoolState::Complete, counters),
            _ => summary(PoolState::Invalid, Counters::default()),
        }
    }
}

/// The counters of all sets of a pool, numbered. Amounts are in units of 10⁻⁹.
#[derive(Default)]
pub struct Counters {
    totals: Vec<i128>,
    /// By the id of a device: the counters that it needs, and how much of each.
    needs: HashMap<String, Vec<(usize, i128)>>,
}

impl Counters {
    /// None if they are inconsistent.
    fn new(slices: &[&Slice]) -> Option<Counters> {
        let mut counters = Counters::default();
        let mut sets: HashMap<&str, HashMap<&str, usize>> = HashMap::new();
        for set in slices.iter().flat_map(|slice| &slice.counter_sets) {
            let mut numbers = HashMap::new();
            for (name, counter) in &set.counters {
                numbers.insert(name.as_str(), counters.totals.len());
                counters.totals.push(Quantity::from(&counter.value).nanos());
            }
            if sets.insert(&set.name, numbers).is_some() {
                return None;
            }
        }
        for device in slices.iter().flat_map(|slice| &slice.devices).filter(|device| !device.counters.is_empty()) {
            let mut needs = Vec::new();
            for consumption in &device.counters {
                let numbers = sets.get(consumption.counter_set.as_str())?;
                for (name, counter) in &consumption.counters {
                    needs.push((*numbers.get(name.as_str())?, Quantity::from(&counter.value).nanos().max(0)));
                }
            }
            counters.needs.insert(device.id.clone(), needs);
        }
        Some(counters)
    }

    /// The numbers of the counters that a device needs, with the amounts.
    pub fn of(&self, device: &str) -> &[(usize, i128)] {
        self.needs.get(device).map(Vec::as_slice).unwrap_or_default()
    }

    /// What the allocated devices leave of each counter, on whichever node they are.
    pub fn left(&self, is_allocated: &dyn Fn(&str) -> bool, budget: &mut Budget) -> Result<Vec<i128>, Failure> {
        budget.spend((self.totals.len() + self.needs.len()) as u64)?;
        let mut left = self.totals.clone();
        for (_, needs) in self.needs.iter().filter(|(device, _)| is_allocated(device)) {
            budget.spend(needs.len() as u64 / 8)?;
            for (number, amount) in needs {
                left[*number] = left[*number].saturating_sub(*amount);
            }
        }
        Ok(left)
    }
}
