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

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Command, Op, Options, Store, Txn};

    fn write(writer: &mut Writer, keys: usize, exists: bool) {
        let ops = (0..keys).map(|n| match Bytes::from(n.to_string()) {
            key if exists => Op::Put { key, value: Bytes::new(), lease: 0 },
            key => Op::Delete { key },
        });
        let txn = Txn { compare: Vec::new(), then: ops.collect(), or_else: Vec::new() };
        writer.apply(vec![Command::Txn(txn)], Bytes::new()).unwrap();
    }

    /// After a checkpoint one small write is no reason for another.
    fn assert_checkpoints_end(writer: &mut Writer) {
        writer.flush().unwrap();
        let settled = writer.store.revision();
        write(writer, 1, true);
        let view = &writer.store.shared.view;
        view.wait().unwrap();
        assert_eq!(view.progress().unwrap().1, settled);
    }

    #[test]
    fn deleted_keys_cause_one_checkpoint_and_not_one_for_each_later_write() {
        let (store, mut writer) = Store::open(Options::memory()).unwrap();
        for exists in [true, true, false] {
            write(&mut writer, GRAVES, exists);
            writer.flush().unwrap();
        }
        writer.apply(vec![Command::Compact { revision: store.revision() }], Bytes::new()).unwrap();
        while writer.compact_step(GRAVES) {}
        assert_checkpoints_end(&mut writer);
    }

    #[test]
    fn keys_that_came_and_went_between_checkpoints_cause_none() {
        let (store, mut writer) = Store::open(Options::memory()).unwrap();
        write(&mut writer, 100, true);
        write(&mut writer, 100, false);
        assert_eq!(store.shared.view.core.recent.read().unsettled(), 0);
    }
}
