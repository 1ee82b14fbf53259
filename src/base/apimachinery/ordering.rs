//! Sorting with little machine code. The standard library compiles its algorithm for each comparison closure, about 7 KiB each
//! time, and `collect` into a `BTreeMap` or `BTreeSet` contains such a sort.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::hash::Hash;

/// Stable sorts that share one compiled algorithm, at the cost of an indirect call for each comparison.
pub trait Order<T> {
    /// As [`slice::sort_by`].
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// As [`slice::sort_by_key`].
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Puts the first item of each group first, then the second of each, and so on. No group can then fill a shortened list.
    fn take_turns<G: Eq + Hash>(&mut self, group: impl FnMut(&T) -> G);
}

impl<T> Order<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() > 1 {
            let sources = sorted_positions(self.len(), &mut |a, b| compare(&self[a], &self[b]));
            permute(sources, &mut |a, b| self.swap(a, b));
        }
    }

    fn take_turns<G: Eq + Hash>(&mut self, mut group: impl FnMut(&T) -> G) {
        let mut counts = HashMap::new();
        let turn = |item: &T| *counts.entry(group(item)).and_modify(|count| *count += 1).or_insert(0_usize);
        let turns: Vec<usize> = self.iter().map(turn).collect();
        let sources = sorted_positions(self.len(), &mut |a, b| turns[a].cmp(&turns[b]));
        permute(sources, &mut |a, b| self.swap(a, b));
    }
}

fn sorted_positions(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    crate::budget::checkpoint();
    let mut positions: Vec<usize> = (0..length).collect();
    positions.sort_by(|a, b| compare(*a, *b));
    positions
}

/// Moves the item at `sources[n]` to `n`, cycle by cycle. A finished position is marked as its own source.
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut at = start;
        loop {
            let source = std::mem::replace(&mut sources[at], at);
            if source == start {
                break;
            }
            swap(at, source);
            at = source;
        }
    }
}

/// Builds ordered collections without a sort.
pub trait Gather: Iterator + Sized {
    /// As [`Iterator::collect`], by insertion. Of equal keys in a map, the last value is kept.
    fn gather<C: Default + Extend<Self::Item> + FromIterator<Self::Item>>(self) -> C {
        crate::budget::checkpoint();
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> Gather for I {}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn all_short_lists_get_the_results_of_the_standard_library() {
        for length in 0..=6_u32 {
            for digits in 0..length.pow(length) {
                let list: Vec<_> = (0..length).map(|at| (digits / length.pow(at) % length, at)).collect();
                let (mut ours, mut theirs) = (list.clone(), list.clone());
                ours.order_by_key(|item| item.0);
                theirs.sort_by_key(|item| item.0);
                assert_eq!(ours, theirs);
                assert_eq!(list.iter().copied().gather::<BTreeMap<_, _>>(), BTreeMap::from_iter(list));
            }
        }
    }
}
