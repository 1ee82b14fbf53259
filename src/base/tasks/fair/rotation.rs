//! The order in which owners are served.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

/// A round-robin queue. The items of one owner keep their order.
#[derive(Debug)]
pub struct Rotation<O, T> {
    /// No list is empty.
    items: BTreeMap<O, VecDeque<T>>,
    /// The owner that was served last.
    last: Option<O>,
    len: usize,
}

impl<O, T> Default for Rotation<O, T> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), last: None, len: 0 }
    }
}

impl<O: Ord + Clone, T> Rotation<O, T> {
    /// Adds an item behind the others of its owner.
    pub fn push(&mut self, owner: O, item: T) {
        self.items.entry(owner).or_default().push_back(item);
        self.len += 1;
    }

    /// Takes the first item of the next owner that is eligible.
    pub fn pop(&mut self, is_eligible: impl Fn(&O) -> bool) -> Option<T> {
        let start = self.last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.items.range::<O, _>((start, Bound::Unbounded));
        let owner = later.chain(&self.items).map(|(owner, _)| owner).find(|owner| is_eligible(owner))?.clone();
        let item = self.remove(&owner, |_| true);
        self.last = Some(owner);
        item
    }

    /// Takes the first item of `owner` that matches, out of turn.
    pub fn remove(&mut self, owner: &O, matches: impl Fn(&T) -> bool) -> Option<T> {
        let items = self.items.get_mut(owner)?;
        let item = items.remove(items.iter().position(matches)?);
        if items.is_empty() {
            self.items.remove(owner);
        }
        self.len -= 1;
        item
    }

    /// The number of all items.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}
