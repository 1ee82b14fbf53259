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
/// Events that are forgotten under one lock when the writer waits for a compaction.
const STEP: usize = 256;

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

    /// Forgets all history before the floor.
    pub(crate) fn finish_compaction(&mut self) {
        while self.compact_step(STEP) {}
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
        self.charge.set(all);
        if all >= MOST * limits.all {
            return self.shrink_history(MOST * limits.all);
        }
        // What can be had without a loss comes first. Then the oldest quarter of the history goes: as much as possible stays for
        // those who watch, or read page by page.
        if all >= limits.all && idle {
            let floor = view.core.recent.read().quarter();
            store.shared.compacted.fetch_max(floor, Ordering::AcqRel);
        }
        Ok(())
    }

    /// Returns when recent changes take less than `limit` bytes, or a pin holds some. One compaction may not do, because
    /// the oldest events may be small and the newest large.
    fn shrink_history(&mut self, limit: usize) -> Result<(), StoreError> {
        let shared = self.store.shared.clone();
        shared.view.wait()?;
        if self.due {
            self.start_checkpoint()?;
            shared.view.wait()?;
        }
        loop {
            let floor = shared.view.core.recent.read().quarter();
            shared.compacted.fetch_max(floor, Ordering::AcqRel);
            self.finish_compaction();
            let has_spilled = self.spill_pinned()?;
            // Further rounds could end every watch and list, and free nothing.
            let is_pinned = !has_spilled && shared.view.core.recent.read().holds_for_pins();
            if floor == 0 || is_pinned || shared.view.core.history_bytes() < limit {
                return Ok(());
            }
        }
    }

    /// Moves versions that only a pin keeps to a file, as far as they endanger the process. Returns whether it moved any.
    fn spill_pinned(&mut self) -> Result<bool, StoreError> {
        let core = &self.store.shared.view.core;
        let mut has_spilled = false;
        while core.history_bytes() >= self.spill.threshold {
            let Some((key, revision, value)) = core.recent.write().take_spillable() else { break };
            let row = core.row(value)?.unwrap_or_default();
            // Deletions must work on a full disk, so the value then stays in memory.
            let Ok(spilled) = self.spill.write(&row) else { break };
            core.recent.write().spill(&key, revision, spilled);
            has_spilled = true;
        }
        Ok(has_spilled)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Command, Op, Options, Store, Txn};

    pub(crate) fn write(writer: &mut Writer, keys: usize, exists: bool) {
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

    #[test]
    fn large_values_behind_many_small_events_keep_to_the_bound() {
        const MEMORY: usize = 1 << 20;
        let (store, mut writer) = Store::open(Options { memory: MEMORY, ..Options::memory() }).unwrap();
        (0..4000).for_each(|_| write(&mut writer, 1, true));
        for _ in 0..16 {
            let value: Vec<u8> = (0..MEMORY / 32).flat_map(|_| rand::random::<u128>().to_le_bytes()).collect();
            let put = Op::Put { key: "large".into(), value: value.into(), lease: 0 };
            writer.apply(vec![Command::Txn(Txn { then: vec![put], ..Txn::default() })], Bytes::new()).unwrap();
            writer.compact_step(128);
            store.shared.view.wait().unwrap();
            let bytes = store.shared.view.core.history_bytes();
            assert!(bytes < (MOST + 1) * MEMORY, "{bytes}");
        }
    }

    #[test]
    fn a_state_that_is_deleted_during_its_snapshot_does_not_fill_the_memory() {
        const MEMORY: usize = 256 << 10;
        let dir = tempfile::tempdir().unwrap();
        let (store, mut writer) = Store::open(Options { memory: MEMORY, ..Options::sled(dir.path()) }).unwrap();
        writer.spill.threshold = MOST * MEMORY;
        let apply = |writer: &mut Writer, op| {
            writer.apply(vec![Command::Txn(Txn { then: vec![op], ..Txn::default() })], Bytes::new()).unwrap();
        };
        let value = |_| (0..MEMORY / 64).flat_map(|_| rand::random::<u128>().to_le_bytes()).collect::<Bytes>();
        let values: Vec<Bytes> = (0..64).map(value).collect();
        for (n, value) in values.iter().enumerate() {
            apply(&mut writer, Op::Put { key: format!("{n:02}").into(), value: value.clone(), lease: 0 });
        }
        writer.flush().unwrap();
        let pinned = writer.pin();
        for n in 0..values.len() {
            apply(&mut writer, Op::Delete { key: format!("{n:02}").into() });
            store.shared.view.wait().unwrap();
            let bytes = store.shared.view.core.history_bytes();
            assert!(bytes < (MOST + 1) * MEMORY, "{bytes}");
        }
        writer.flush().unwrap();
        assert!(pinned.rows().map(|row| row.unwrap().value).eq(values));
        drop(pinned);
        writer.finish_compaction();
        assert!(!store.shared.view.core.recent.read().holds_for_pins());
    }

    #[test]
    fn a_pin_does_not_cost_all_history_at_once_and_its_versions_go_with_it() {
        let (store, mut writer) = Store::open(Options::memory()).unwrap();
        write(&mut writer, 500, true);
        let pinned = writer.pin();
        (0..8).for_each(|_| write(&mut writer, 500, true));
        writer.shrink_history(0).unwrap();
        assert_eq!(store.compacted_revision(), 3);
        drop(pinned);
        writer.finish_compaction();
        assert!(!store.shared.view.core.recent.read().holds_for_pins());
    }
}
