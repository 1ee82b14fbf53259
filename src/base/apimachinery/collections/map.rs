//! The map, and the search for a key's place in it.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Bound, Index, RangeBounds};

use super::{Entry, IntoKeys, Iter, IterMut, Keys, OccupiedEntry, VacantEntry, Values};

/// An insertion moves at most this many entries. A split also moves the list of chunks, but only once in half as many insertions.
const CHUNK_MAX: usize = 64;

/// An ordered map with the methods of [`std::collections::BTreeMap`].
#[derive(Clone)]
pub struct OrdMap<K, V> {
    /// No chunk is empty, and the keys ascend through all chunks.
    pub(super) chunks: Vec<Vec<(K, V)>>,
    length: usize,
}

/// The position of an entry, or the one that a missing key would take. Only the last chunk has a place after its last entry.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) chunk: usize,
    pub(super) index: usize,
}

impl<K, V> OrdMap<K, V> {
    pub const fn new() -> Self {
        Self { chunks: Vec::new(), length: 0 }
    }

    pub fn len(&self) -> usize {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter::new(&self.chunks, self.length)
    }

    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut::new(&mut self.chunks)
    }

    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.iter())
    }

    pub fn values(&self) -> Values<'_, K, V> {
        Values(self.iter())
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    pub fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter())
    }

    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        (!self.is_empty()).then_some(OccupiedEntry { map: self, place: Place::default() })
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        self.first_entry().map(OccupiedEntry::remove_entry)
    }

    pub fn pop_last(&mut self) -> Option<(K, V)> {
        let end = self.end();
        let index = end.index.checked_sub(1)?;
        Some(self.remove_at(Place { index, ..end }))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.sift(&mut keep, &mut drop);
    }

    /// Removes the entries that match, and returns them in their order.
    pub fn extract(&mut self, mut matches: impl FnMut(&K, &mut V) -> bool) -> Vec<(K, V)> {
        let mut extracted = Vec::new();
        self.sift(&mut |key, value| !matches(key, value), &mut |entry| extracted.push(entry));
        extracted
    }

    /// The closures are dynamic, so that all callers share one instance. The map stays valid if one of them panics.
    fn sift(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool, removed: &mut dyn FnMut((K, V))) {
        let mut place = Place::default();
        while let Some(chunk) = self.chunks.get_mut(place.chunk) {
            let Some((key, value)) = chunk.get_mut(place.index) else {
                place = Place { chunk: place.chunk + 1, index: 0 };
                continue;
            };
            if keep(key, value) {
                place.index += 1;
            } else {
                removed(self.remove_at(place));
            }
        }
    }

    fn end(&self) -> Place {
        Place { chunk: self.chunks.len().saturating_sub(1), index: self.chunks.last().map_or(0, Vec::len) }
    }

    pub(super) fn at(&self, place: Place) -> &(K, V) {
        &self.chunks[place.chunk][place.index]
    }

    pub(super) fn value_at(&mut self, place: Place) -> &mut V {
        &mut self.chunks[place.chunk][place.index].1
    }

    pub(super) fn insert_at(&mut self, mut place: Place, entry: (K, V)) -> &mut V {
        if self.chunks.is_empty() {
            // Many maps never get a second entry.
            self.chunks = vec![Vec::with_capacity(1)];
        }
        if self.chunks[place.chunk].len() == CHUNK_MAX {
            let upper = self.chunks[place.chunk].split_off(CHUNK_MAX / 2);
            self.chunks.insert(place.chunk + 1, upper);
            if place.index >= CHUNK_MAX / 2 {
                place = Place { chunk: place.chunk + 1, index: place.index - CHUNK_MAX / 2 };
            }
        }
        self.chunks[place.chunk].insert(place.index, entry);
        self.length += 1;
        self.value_at(place)
    }

    pub(super) fn remove_at(&mut self, place: Place) -> (K, V) {
        let chunk = &mut self.chunks[place.chunk];
        let entry = chunk.remove(place.index);
        self.length -= 1;
        if chunk.is_empty() {
            self.chunks.remove(place.chunk);
            release_spare(&mut self.chunks);
        } else {
            release_spare(chunk);
        }
        entry
    }

    fn locate<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Place, Place>
    where
        K: Borrow<Q>,
    {
        let Some(last) = self.chunks.len().checked_sub(1) else { return Err(Place::default()) };
        let is_before = |chunk: &Vec<(K, V)>| chunk.last().is_some_and(|(other, _)| other.borrow() < key);
        let chunk = self.chunks[..last].partition_point(is_before);
        match self.chunks[chunk].binary_search_by(|(other, _)| other.borrow().cmp(key)) {
            Ok(index) => Ok(Place { chunk, index }),
            Err(index) => Err(Place { chunk, index }),
        }
    }
}

/// Chunks are never merged, so this keeps the memory of a map in proportion to its entries.
fn release_spare<T>(list: &mut Vec<T>) {
    if list.len() < list.capacity() / 4 {
        list.shrink_to_fit();
    }
}

impl<K: Ord, V> OrdMap<K, V> {
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (key, value) = self.at(self.locate(key).ok()?);
        Some((key, value))
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(self.get_key_value(key)?.1)
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let place = self.locate(key).ok()?;
        Some(self.value_at(place))
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.locate(key).is_ok()
    }

    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let place = self.locate(key).ok()?;
        Some(self.remove_at(place))
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_entry(key)?.1)
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        match self.locate(&key) {
            Ok(place) => Entry::Occupied(OccupiedEntry { map: self, place }),
            Err(place) => Entry::Vacant(VacantEntry { map: self, place, key }),
        }
    }

    /// If the map has an equal key, that key is kept.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.entry(key) {
            Entry::Occupied(mut entry) => Some(entry.insert(value)),
            Entry::Vacant(entry) => {
                entry.insert(value);
                None
            }
        }
    }

    pub fn append(&mut self, other: &mut Self) {
        self.extend(std::mem::take(other));
    }

    /// A range that ends before its start is empty.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let place_of = |key: &Q, is_after: bool| match self.locate(key) {
            Ok(place) => Place { index: place.index + usize::from(is_after), ..place },
            Err(place) => place,
        };
        let start = match range.start_bound() {
            Bound::Included(key) => place_of(key, false),
            Bound::Excluded(key) => place_of(key, true),
            Bound::Unbounded => Place::default(),
        };
        let end = match range.end_bound() {
            Bound::Included(key) => place_of(key, true),
            Bound::Excluded(key) => place_of(key, false),
            Bound::Unbounded => self.end(),
        };
        Iter::between(&self.chunks, start, end)
    }
}

impl<K, V> Default for OrdMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V> Extend<(K, V)> for OrdMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<'a, K: Ord + Copy, V: Copy> Extend<(&'a K, &'a V)> for OrdMap<K, V> {
    fn extend<I: IntoIterator<Item = (&'a K, &'a V)>>(&mut self, entries: I) {
        self.extend(entries.into_iter().map(|(key, value)| (*key, *value)));
    }
}

/// Of equal keys, the first is kept with the last value. `BTreeMap` also keeps the last key.
impl<K: Ord, V> FromIterator<(K, V)> for OrdMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for OrdMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for OrdMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).unwrap_or_else(|| panic!("no entry found for key"))
    }
}

// Equal maps can be split into chunks differently, so none of these can be derived.
impl<K: PartialEq, V: PartialEq> PartialEq for OrdMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.length == other.length && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for OrdMap<K, V> {}

impl<K: PartialOrd, V: PartialOrd> PartialOrd for OrdMap<K, V> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        self.iter().partial_cmp(other)
    }
}

impl<K: Ord, V: Ord> Ord for OrdMap<K, V> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().cmp(other)
    }
}

impl<K: Hash, V: Hash> Hash for OrdMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_usize(self.length);
        for entry in self {
            entry.hash(state);
        }
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for OrdMap<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self).finish()
    }
}
