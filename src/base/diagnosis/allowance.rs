//! How much memory the objects of a snapshot may take. Ordinary objects always fit, so that a large cluster is fully examined.

use std::collections::HashMap;

use coracle_apimachinery::memory::{Charge, Component};

use crate::model::Text;
use crate::model::pool::{Part, Pool};

/// Bytes that each object may take. A pod without siblings needs about half of that.
const ORDINARY: usize = 4 << 10;
/// Bytes by which the objects of a namespace may exceed that together.
pub(crate) const NAMESPACE_EXCESS: usize = 4 << 20;
/// Bytes by which an object outside namespaces may exceed it. These have no common owner, so they share nothing.
const OBJECT_EXCESS: usize = 512 << 10;

/// The account of one snapshot.
pub(crate) struct Allowance {
    pool: Pool,
    /// By namespace.
    excess: HashMap<Text, usize>,
    charge: Charge,
}

/// Why an object is not in the snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Omission {
    #[error(transparent)]
    Undecodable(#[from] serde_json::Error),
    #[error("the object is too large")]
    TooLarge,
}

impl Default for Allowance {
    fn default() -> Self {
        Self { pool: Pool::default(), excess: HashMap::new(), charge: Component::Diagnosis.charge(0) }
    }
}

impl Allowance {
    /// Compacts an object and charges its namespace for it.
    pub(crate) fn admit<T: Part>(&mut self, namespace: &str, mut object: T) -> Result<T, Omission> {
        let bytes = self.pool.compact(&mut object);
        if bytes > ORDINARY && !self.take_excess(namespace, bytes - ORDINARY) {
            // Otherwise its siblings would get its parts for free.
            self.pool.clear();
            return Err(Omission::TooLarge);
        }
        self.charge.set(self.bytes() + bytes);
        Ok(object)
    }

    /// The size of all admitted objects.
    pub(crate) fn bytes(&self) -> usize {
        self.charge.bytes()
    }

    fn take_excess(&mut self, namespace: &str, bytes: usize) -> bool {
        if namespace.is_empty() {
            return bytes <= OBJECT_EXCESS;
        }
        let taken = self.excess.entry(namespace.into()).or_default();
        let fits = *taken + bytes <= NAMESPACE_EXCESS;
        if fits {
            *taken += bytes;
        }
        fits
    }
}
