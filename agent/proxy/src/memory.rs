//! The memory for bodies that are buffered, compressed or paused. A namespace holds at most as much as stays free for the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::proxy::Shared;
use crate::record::Record;

/// Bytes that the buffers of a paused download count as.
const PAUSED: usize = 512 << 10;

/// Bytes in use.
#[derive(Default)]
pub(crate) struct Usage {
    total: usize,
    by_namespace: BTreeMap<String, usize>,
}

/// What one body holds until it is dropped.
pub(crate) struct Share {
    shared: Arc<Shared>,
    namespace: String,
    bytes: usize,
}

impl Share {
    pub(crate) fn new(record: &Record) -> Self {
        Self { shared: record.connection.shared().clone(), namespace: record.namespace().to_owned(), bytes: 0 }
    }

    /// Paused downloads count as one namespace, since a connection can serve several.
    pub(crate) fn for_pause(shared: &Arc<Shared>) -> Option<Self> {
        let mut share = Self { shared: shared.clone(), namespace: String::new(), bytes: 0 };
        share.grow(PAUSED).then_some(share)
    }

    /// Returns whether there was room.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let Usage { total, by_namespace } = &mut *self.shared.memory.lock();
        let own = by_namespace.entry(self.namespace.clone()).or_default();
        let fits = *total + *own + 2 * bytes <= self.shared.options.limits.bodies;
        if fits {
            (*total, *own, self.bytes) = (*total + bytes, *own + bytes, self.bytes + bytes);
        }
        fits
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut usage = self.shared.memory.lock();
        usage.total -= self.bytes;
        if let Some(own) = usage.by_namespace.remove(&self.namespace).filter(|own| *own > self.bytes) {
            usage.by_namespace.insert(std::mem::take(&mut self.namespace), own - self.bytes);
        }
    }
}
