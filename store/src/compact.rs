//! What keeps memory bounded: history before the floor goes in small steps between applied batches, so that no write waits
//! for a long one; values are packed, taken down to the engine, and in the end history is forgotten early.

use std::sync::atomic::Ordering;

use crate::checkpoint::Limits;
use crate::store::StoreError;
use crate::writer::Writer;

/// Times of its bound that memory may take before the writer waits.
const MOST: usize = 2;
/// Deleted keys for whose sake alone a checkpoint is taken.
const GRAVES: usize = 4096;

impl Writer {
    /// Forgets up to `events` events before the floor and the versions they superseded. Returns whether more are left.
    pub fn compact_step(&mut self, events: usize) -> bool {
        let view = &self.store.shared.view.core;
        let events = events.max(2 * std::mem::take(&mut self.added));
        let floor = self.store.compacted_revision();
        let mut recent = view.recent.write();
        // Taken after the floor was set: whoever pins a revision later sees the floor.
        let pins = view.pins.lock();
        recent.prune(floor, &pins, events)
    }

    /// Begins whatever has to be done about the memory that recent changes take. Waits when it takes too much.
    pub(crate) fn relieve_memory(&mut self) -> Result<(), StoreError> {
        let store = self.store.clone();
        let view = &store.shared.view;
        let limits = Limits::new(view.core.memory, view.core.engine.volume());
        let (superseded, unsettled, graves, all) = {
            let recent = view.core.recent.read();
            (recent.superseded(), recent.unsettled(), recent.graves(), recent.weight() + view.core.blocks.bytes())
        };
        let (idle, _) = view.progress()?;
        if superseded >= limits.superseded {
            view.pack();
        }
        if self.due && idle || unsettled >= limits.unsettled || graves >= GRAVES {
            self.start_checkpoint()?;
        }
        if all >= MOST * limits.all {
            view.wait()?;
        }
        // What can be had without a loss comes first. Then the oldest quarter of the history goes: as much as possible stays for
        // those who watch, or read page by page.
        if all >= MOST * limits.all || all >= limits.all && idle {
            let floor = view.core.recent.read().quarter();
            store.shared.compacted.fetch_max(floor, Ordering::AcqRel);
        }
        Ok(())
    }
}
