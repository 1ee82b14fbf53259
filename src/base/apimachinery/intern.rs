//! Equal values share one allocation, which is freed with its last user.
//!
//! Sharing only saves memory: equality compares values, so a collision of hashes or a race of two threads costs a copy and
//! nothing else. No code of the value's type runs under the table's lock, so a budget may unwind through any call.

use std::any::{Any, TypeId};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::ops::Deref;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::budget::Lazy;
use crate::memory::Component;

/// The bytes of an entry with its reference counts, and of its place in the table.
const OVERHEAD: usize = 90;

/// A tree returns the memory of removed entries, and never stops its users to grow.
static TABLE: Mutex<BTreeMap<Slot, Weak<dyn Any + Send + Sync>>> = Mutex::new(BTreeMap::new());
/// Keyed at random, so that nobody can choose values that displace those of others.
static HASHER: Lazy<RandomState> = Lazy::new(RandomState::new);

/// A place in the table, which refers to a value without keeping it alive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot(u64);

impl Slot {
    /// The place for the value of type `T` that has this key.
    pub(crate) fn of<T: ?Sized + 'static>(key: impl Hash) -> Slot {
        Slot(HASHER.hash_one((TypeId::of::<T>(), key)))
    }

    pub(crate) fn get(self) -> Option<Arc<dyn Any + Send + Sync>> {
        TABLE.lock().get(&self)?.upgrade()
    }

    /// The destructor of `value` must call [`Slot::release`].
    pub(crate) fn set(self, value: Arc<dyn Any + Send + Sync>) {
        TABLE.lock().insert(self, Arc::downgrade(&value));
    }

    /// Frees the place, unless a live value has taken it.
    pub(crate) fn release(self) {
        let mut table = TABLE.lock();
        if table.get(&self).is_some_and(|value| value.strong_count() == 0) {
            table.remove(&self);
        }
    }
}

/// A shared, immutable value, of the size of one pointer. A value that has no equal takes about 90 bytes more than in a `Box`.
pub struct Interned<T: ?Sized>(Arc<Entry<T>>);

struct Entry<T: ?Sized> {
    slot: Slot,
    value: Box<T>,
}

impl<T: ?Sized> Drop for Entry<T> {
    fn drop(&mut self) {
        self.slot.release();
        Component::Interned.subtract(OVERHEAD + size_of_val(&*self.value));
    }
}

impl<T: ?Sized + PartialEq + Send + Sync + 'static> Interned<T> {
    /// Shares a `T`, or a `&str`, `String` or `Vec` as `str` or slice.
    pub fn new(value: impl Borrow<T> + Into<Box<T>>) -> Self
    where
        T: Hash,
    {
        Self::at(Slot::of::<T>(Borrow::<T>::borrow(&value)), value)
    }

    /// For types without `Hash`: shares the latest value that had this key, if it is equal.
    pub fn by_key(key: impl Hash, value: impl Borrow<T> + Into<Box<T>>) -> Self {
        Self::at(Slot::of::<T>(key), value)
    }

    fn at(slot: Slot, value: impl Borrow<T> + Into<Box<T>>) -> Self {
        if let Some(known) = slot.get().and_then(|known| known.downcast::<Entry<T>>().ok())
            && *known.value == *Borrow::<T>::borrow(&value)
        {
            return Self(known);
        }
        let entry: Arc<Entry<T>> = Arc::new(Entry { slot, value: value.into() });
        Component::Interned.add(OVERHEAD + size_of_val(&*entry.value));
        slot.set(entry.clone());
        Self(entry)
    }
}

impl<T: ?Sized> Clone for Interned<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: ?Sized> Deref for Interned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T: ?Sized> Borrow<T> for Interned<T> {
    fn borrow(&self) -> &T {
        self
    }
}

impl<T: ?Sized + PartialEq> PartialEq for Interned<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.value == other.0.value
    }
}

impl<T: ?Sized + Eq> Eq for Interned<T> {}

impl<T: ?Sized + Ord> PartialOrd for Interned<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T: ?Sized + Ord> Ord for Interned<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        T::cmp(self, other)
    }
}

impl<T: ?Sized + Hash> Hash for Interned<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        T::hash(self, state);
    }
}

impl<T: ?Sized + fmt::Debug> fmt::Debug for Interned<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}

impl fmt::Display for Interned<str> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self)
    }
}

impl From<&str> for Interned<str> {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

impl<'a, T> IntoIterator for &'a Interned<[T]> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.value.iter()
    }
}

impl<T: ?Sized + Hash + PartialEq + Send + Sync + 'static> Default for Interned<T>
where
    Box<T>: Default,
{
    fn default() -> Self {
        Self::new(Box::<T>::default())
    }
}

impl<T: ?Sized + Serialize> Serialize for Interned<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        T::serialize(self, serializer)
    }
}

impl<'de, T: ?Sized + Hash + PartialEq + Send + Sync + 'static> Deserialize<'de> for Interned<T>
where
    Box<T>: Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Box::<T>::deserialize(deserializer).map(Self::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_listed(text: &str) -> bool {
        TABLE.lock().contains_key(&Slot::of::<str>(text))
    }

    #[test]
    fn equal_values_are_shared_until_the_last_user_is_gone() {
        let first = Interned::<str>::new("shared text");
        let second = Interned::<str>::new(String::from("shared text"));
        assert!(Arc::ptr_eq(&first.0, &second.0));
        drop(first);
        assert!(is_listed("shared text"));
        drop(second);
        assert!(!is_listed("shared text"));
    }

    #[test]
    fn values_that_collide_stay_distinct() {
        let colliding = |text: &str| Interned::<str>::by_key("collision", text);
        let [first, other, last] = ["a", "b", "a"].map(colliding);
        assert_eq!([&*first, &*other, &*last], ["a", "b", "a"]);
        assert_eq!(first, last);
        drop((first, other));
        assert!(Arc::ptr_eq(&last.0, &colliding("a").0));
    }

    #[test]
    fn concurrent_users_of_nested_values_leave_no_entry() {
        let nested = || Interned::<[Interned<str>]>::new(vec![Interned::<str>::new("nested text")]);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..2000).for_each(|_| assert_eq!(&*nested()[0], "nested text")));
            }
        });
        assert!(!is_listed("nested text"));
    }
}
