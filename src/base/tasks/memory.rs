//! Which component holds how much memory, for `/metrics`, and how memory is returned.
//!
//! A component reports what grows with the cluster. Reporting takes one atomic addition, and a scrape visits no object.

use std::cell::Cell;
use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, Hash};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// A collection with no more places than this is not worth shrinking.
const SMALL_CAPACITY: usize = 16;
/// How often a busy thread empties its cache of free blocks.
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);

static RELEASE: OnceLock<fn()> = OnceLock::new();

thread_local! {
    static RELEASED_AT: Cell<Instant> = Cell::new(Instant::now());
}

macro_rules! components {
    ($($variant:ident = $name:literal,)*) => {
        /// A holder of memory. docs/monitoring.md describes each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Component {
            $($variant,)*
        }

        impl Component {
            /// All components.
            pub const ALL: &[Component] = &[$(Component::$variant,)*];

            /// The value of the metric's label.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Component::$variant => $name,)*
                }
            }
        }
    };
}

components! {
    Informers = "informers",
    Interned = "interned",
    GarbageCollector = "garbage-collector",
    Diagnosis = "diagnosis",
    Scheduler = "scheduler",
    NodeAuthorizer = "node-authorizer",
    Connections = "connections",
    RaftLog = "raft-log",
    StoreHistory = "store-history",
    StoreCache = "store-cache",
    WatchEvents = "watch-events",
}

static HELD: [AtomicUsize; Component::ALL.len()] = [const { AtomicUsize::new(0) }; Component::ALL.len()];

impl Component {
    /// The bytes that it holds now.
    #[must_use]
    pub fn bytes(self) -> usize {
        HELD[self as usize].load(Ordering::Relaxed)
    }

    /// Counts a value that is too numerous to carry a [`Charge`]. Its destructor must [`Component::subtract`] the same amount.
    pub fn add(self, bytes: usize) {
        HELD[self as usize].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Reverses [`Component::add`].
    pub fn subtract(self, bytes: usize) {
        HELD[self as usize].fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Counts `bytes` until the result is dropped.
    #[must_use]
    pub fn charge(self, bytes: usize) -> Charge {
        self.add(bytes);
        Charge { component: self, bytes }
    }
}

/// The memory of one data structure, which counts for its component until this is dropped.
#[derive(Debug)]
pub struct Charge {
    component: Component,
    bytes: usize,
}

impl Charge {
    /// The current amount.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Replaces the amount.
    pub fn set(&mut self, bytes: usize) {
        // The atomic addition wraps too.
        self.component.add(bytes.wrapping_sub(self.bytes));
        self.bytes = bytes;
    }

    /// Adds what `change` allocates and subtracts what it frees. The amount drifts if the structure shares memory with others.
    pub fn measure<T>(&mut self, change: impl FnOnce() -> T) -> T {
        let before = crate::budget::allocated();
        let result = change();
        let growth = isize::try_from(crate::budget::allocated().wrapping_sub(before)).unwrap_or(0);
        self.set(self.bytes.saturating_add_signed(growth));
        result
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.component.subtract(self.bytes);
    }
}

/// A collection that keeps its largest capacity unless it is shrunk.
pub trait Shrink {
    /// Frees capacity if less than a quarter is used. A call after each removal takes amortized constant time.
    fn shrink_if_sparse(&mut self);
}

fn is_sparse(length: usize, capacity: usize) -> bool {
    capacity > SMALL_CAPACITY && length < capacity / 4
}

impl<K: Eq + Hash, V, S: BuildHasher> Shrink for HashMap<K, V, S> {
    fn shrink_if_sparse(&mut self) {
        if is_sparse(self.len(), self.capacity()) {
            self.shrink_to(2 * self.len());
        }
    }
}

impl<T: Eq + Hash, S: BuildHasher> Shrink for HashSet<T, S> {
    fn shrink_if_sparse(&mut self) {
        if is_sparse(self.len(), self.capacity()) {
            self.shrink_to(2 * self.len());
        }
    }
}

impl<T> Shrink for Vec<T> {
    fn shrink_if_sparse(&mut self) {
        if is_sparse(self.len(), self.capacity()) {
            self.shrink_to(2 * self.len());
        }
    }
}

impl<T> Shrink for VecDeque<T> {
    fn shrink_if_sparse(&mut self) {
        if is_sparse(self.len(), self.capacity()) {
            self.shrink_to(2 * self.len());
        }
    }
}

/// Sets the allocator's implementation of [`release`].
pub fn set_release(release: fn()) {
    RELEASE.get_or_init(|| release);
}

/// Returns this thread's cache of free blocks to the allocator, and the allocator's free pages to the kernel. The allocator does
/// either only while the thread allocates, and each cached block keeps its whole slab resident.
pub fn release() {
    if let Some(release) = RELEASE.get() {
        release();
    }
}

/// Calls [`release`] unless this thread has done so lately. For long-lived threads that are about to wait.
pub fn release_if_due() {
    if RELEASED_AT.get().elapsed() >= RELEASE_INTERVAL {
        release();
        RELEASED_AT.set(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_component_holds_the_sum_of_its_live_charges() {
        let mut first = Component::Scheduler.charge(100);
        let mut second = Component::Scheduler.charge(20);
        first.set(50);
        second.measure(|| crate::budget::count(-5));
        assert_eq!(Component::Scheduler.bytes(), 65);
        drop(first);
        assert_eq!(Component::Scheduler.bytes(), 15);
    }

    #[test]
    fn an_emptied_table_returns_its_capacity() {
        let mut table: HashSet<u32> = (0..10_000).collect();
        for number in 0..10_000 {
            table.remove(&number);
            table.shrink_if_sparse();
        }
        assert!(table.capacity() <= SMALL_CAPACITY, "{}", table.capacity());
    }
}
