//! Bounds the memory of an owner's concurrent units: the largest has its budget, and all others share one pool.
//!
//! A unit that finds the pool full ends and is retried. It cannot wait, because it may hold a lock that the largest needs.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use parking_lot::Mutex;

use super::{Budget, Exceeded};

/// What a unit holds outside the pool, besides the room for its input. Ordinary work never takes the lock and is never refused.
pub(super) const EXEMPT: Budget = Budget { memory: 2 << 20, ..Budget::OBJECT };

/// The sizes of all shares that are not empty.
static SHARES: Mutex<BTreeMap<Owner, Vec<usize>>> = Mutex::new(BTreeMap::new());

/// The namespace that work is done for, or outside namespaces its user or component.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner(pub u64);

impl Owner {
    /// The owner of work in `namespace`, or `otherwise` if that is empty.
    #[must_use]
    pub fn new(namespace: &str, otherwise: &str) -> Self {
        let name = if namespace.is_empty() { (false, otherwise) } else { (true, namespace) };
        Self(BuildHasherDefault::<DefaultHasher>::default().hash_one(name))
    }

    /// A client that is known only by its address.
    #[must_use]
    pub fn of_address(address: std::net::IpAddr) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::default().hash_one(address.to_canonical()))
    }
}

/// The bytes of one unit that count for its owner.
pub(super) struct Share {
    pub(super) owner: Owner,
    bytes: usize,
}

impl Share {
    pub(super) fn new(owner: Owner) -> Self {
        Self { owner, bytes: 0 }
    }

    /// Only growth is refused, and never that of the largest unit, so one always makes progress.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<(), Exceeded> {
        if bytes == self.bytes {
            return Ok(());
        }
        let mut all = SHARES.lock();
        let sizes = all.entry(self.owner).or_default();
        let largest = sizes.iter().copied().max().unwrap_or(0);
        if bytes > self.bytes && self.bytes < largest {
            let pooled = sizes.iter().sum::<usize>() - largest - self.bytes + bytes.min(largest);
            if pooled > Budget::OBJECT.with_cluster().memory / 4 {
                return Err(Exceeded::Pool);
            }
        }
        if let Some(own) = sizes.iter().position(|size| *size == self.bytes) {
            sizes.swap_remove(own);
        }
        self.bytes = bytes;
        if bytes > 0 {
            sizes.push(bytes);
        } else if sizes.is_empty() {
            all.remove(&self.owner);
        }
        Ok(())
    }

    pub(super) fn shrink_to(&mut self, bytes: usize) {
        // Only growth fails.
        let _ = self.resize(bytes.min(self.bytes));
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}
