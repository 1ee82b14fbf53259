//! The iterators of maps and sets. They do not use `flatten`, whose specialized loops are compiled for each caller.

use std::{slice, vec};

use super::OrdMap;
use super::map::Place;

/// The entries of a map or of a range.
pub struct Iter<'a, K, V> {
    front: &'a [(K, V)],
    middle: &'a [Vec<(K, V)>],
    back: &'a [(K, V)],
    /// It is unknown for a range, because counting its entries would cost more than finding it.
    remaining: Option<usize>,
}

impl<'a, K, V> Iter<'a, K, V> {
    pub(super) fn new(chunks: &'a [Vec<(K, V)>], length: usize) -> Self {
        Self { front: &[], middle: chunks, back: &[], remaining: Some(length) }
    }

    pub(super) fn between(chunks: &'a [Vec<(K, V)>], start: Place, end: Place) -> Self {
        let mut entries = Self { front: &[], middle: &[], back: &[], remaining: None };
        if start.chunk < end.chunk {
            entries.front = &chunks[start.chunk][start.index..];
            entries.middle = &chunks[start.chunk + 1..end.chunk];
            entries.back = &chunks[end.chunk][..end.index];
        } else if start < end {
            entries.front = &chunks[start.chunk][start.index..end.index];
        }
        entries
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty() {
            self.front = self.middle.split_off_first().map_or_else(|| std::mem::take(&mut self.back), Vec::as_slice);
        }
        let (key, value) = self.front.split_off_first()?;
        self.remaining = self.remaining.map(|count| count - 1);
        Some((key, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining.unwrap_or(0), self.remaining)
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty() {
            self.back = self.middle.split_off_last().map_or_else(|| std::mem::take(&mut self.front), Vec::as_slice);
        }
        let (key, value) = self.back.split_off_last()?;
        self.remaining = self.remaining.map(|count| count - 1);
        Some((key, value))
    }
}

/// Defines an iterator over one half of each entry.
macro_rules! halves {
    ($(#[$doc:meta])* $name:ident, $item:ident, $half:tt) => {
        $(#[$doc])*
        pub struct $name<'a, K, V>(pub(super) Iter<'a, K, V>);

        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                Self(self.0.clone())
            }
        }

        impl<'a, K, V> Iterator for $name<'a, K, V> {
            type Item = &'a $item;

            fn next(&mut self) -> Option<Self::Item> {
                Some(self.0.next()?.$half)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                self.0.size_hint()
            }
        }

        impl<K, V> DoubleEndedIterator for $name<'_, K, V> {
            fn next_back(&mut self) -> Option<Self::Item> {
                Some(self.0.next_back()?.$half)
            }
        }
    };
}

halves! {
    /// The keys of a map, or the items of a set.
    Keys, K, 0
}
halves! {
    /// The values of a map.
    Values, V, 1
}

/// The entries of a map, with mutable values.
pub struct IterMut<'a, K, V> {
    front: slice::IterMut<'a, (K, V)>,
    rest: slice::IterMut<'a, Vec<(K, V)>>,
}

impl<'a, K, V> IterMut<'a, K, V> {
    pub(super) fn new(chunks: &'a mut [Vec<(K, V)>]) -> Self {
        Self { front: slice::IterMut::default(), rest: chunks.iter_mut() }
    }
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.len() == 0 {
            self.front = self.rest.next()?.iter_mut();
        }
        let (key, value) = self.front.next()?;
        Some((key, value))
    }
}

/// The entries of a consumed map.
pub struct IntoIter<K, V> {
    front: vec::IntoIter<(K, V)>,
    rest: vec::IntoIter<Vec<(K, V)>>,
}

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        if self.front.len() == 0 {
            self.front = self.rest.next()?.into_iter();
        }
        self.front.next()
    }
}

/// The keys of a consumed map, or the items of a consumed set.
pub struct IntoKeys<K, V>(pub(super) IntoIter<K, V>);

impl<K, V> Iterator for IntoKeys<K, V> {
    type Item = K;

    fn next(&mut self) -> Option<K> {
        Some(self.0.next()?.0)
    }
}

impl<K, V> IntoIterator for OrdMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        IntoIter { front: vec::IntoIter::default(), rest: self.chunks.into_iter() }
    }
}

impl<'a, K, V> IntoIterator for &'a OrdMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut OrdMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}
