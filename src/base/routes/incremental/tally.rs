//! Counts the users of values.

use std::collections::BTreeMap;

/// A set in which a value stays until it was removed as often as it was added.
#[derive(Debug)]
pub(crate) struct Tally<T>(pub BTreeMap<T, usize>);

impl<T> Default for Tally<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord> Tally<T> {
    /// Returns whether the value is new.
    pub(crate) fn add(&mut self, value: T) -> bool {
        let count = self.0.entry(value).or_default();
        *count += 1;
        *count == 1
    }

    /// Returns whether the value is gone.
    pub(crate) fn remove(&mut self, value: &T) -> bool {
        let Some(count) = self.0.get_mut(value) else { return false };
        *count -= 1;
        *count == 0 && self.0.remove(value).is_some()
    }

    pub(crate) fn count(&self, value: &T) -> usize {
        self.0.get(value).copied().unwrap_or_default()
    }
}
