//! Returns the memory that a burst of writes has left behind. The bounds of [`crate::compact`] act only on further writes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::store::StoreError;
use crate::writer::Writer;

/// The time between two calls of [`Writer::release_idle_memory`].
pub const INTERVAL: Duration = Duration::from_secs(10);
/// An interval with no more revisions than this is quiet.
const QUIET_REVISIONS: u64 = 50;
/// After this many intervals every watcher has had a bookmark, so none would resume from before them.
pub const BOOKMARK_INTERVALS: usize = 7;
/// Deleted keys whose history is compacted early. Quiet intervals do not gather so many between two regular compactions.
const MASS_DELETION: usize = 2048;
/// Revisions since the last checkpoint that justify another. An idle server must not write to its disk.
const BURST_REVISIONS: u64 = 1000;
/// Bytes that are worth packing or writing.
const LEFTOVER_BYTES: usize = 256 << 10;
/// Deleted keys that are worth a checkpoint.
const LEFTOVER_GRAVES: usize = 512;

impl Writer {
    /// Frees cached rows that nobody has read since the last call. If writes are rare, it also packs and checkpoints what
    /// is left, and a minute after a mass deletion it compacts the history of that.
    pub fn release_idle_memory(&mut self) -> Result<(), StoreError> {
        let store = self.store.clone();
        let view = &store.shared.view;
        view.core.engine.age_cache();
        view.core.blocks.rest();
        let revision = store.revision();
        let is_quiet = self.quiet_since.back().is_some_and(|last| revision.abs_diff(*last) <= QUIET_REVISIONS);
        if !is_quiet {
            self.quiet_since = [revision].into();
            return Ok(());
        }
        self.quiet_since.push_back(revision);
        if self.quiet_since.len() > BOOKMARK_INTERVALS
            && let Some(floor) = self.quiet_since.pop_front()
            && view.core.recent.read().deleted_keys() >= MASS_DELETION
        {
            // A snapshot may have replaced the state by an earlier one.
            store.shared.compacted.fetch_max(floor.min(revision), Ordering::AcqRel);
        }
        self.finish_compaction();
        let (superseded, unsettled, graves) = {
            let recent = view.core.recent.read();
            (recent.superseded(), recent.unsettled(), recent.graves())
        };
        let (_, settled) = view.progress()?;
        let follows_burst = revision >= settled + BURST_REVISIONS && unsettled >= LEFTOVER_BYTES;
        if follows_burst || graves >= LEFTOVER_GRAVES {
            self.start_checkpoint()?;
        }
        if superseded >= LEFTOVER_BYTES {
            view.pack();
        }
        self.charge.set(view.core.history_bytes());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compact::tests::write;
    use crate::{Options, Store};

    fn pass_intervals(writer: &mut Writer, intervals: usize, writes_in_each: u64) {
        for _ in 0..intervals {
            (0..writes_in_each).for_each(|_| write(writer, 1, true));
            writer.release_idle_memory().unwrap();
            writer.store.shared.view.wait().unwrap();
        }
    }

    #[test]
    fn a_mass_deletion_leaves_memory_after_a_quiet_minute() {
        let (store, mut writer) = Store::open(Options::memory()).unwrap();
        write(&mut writer, 3000, true);
        writer.flush().unwrap();
        write(&mut writer, 3000, false);
        pass_intervals(&mut writer, 10, QUIET_REVISIONS + 1);
        let quiet_since = store.revision();
        pass_intervals(&mut writer, BOOKMARK_INTERVALS - 1, 1);
        assert_eq!(store.compacted_revision(), 0);
        pass_intervals(&mut writer, 1, 1);
        assert_eq!(store.compacted_revision(), quiet_since);
        assert!(store.shared.view.core.history_bytes() < 4096);
    }

    #[test]
    fn a_quiet_store_keeps_the_history_of_updates_and_takes_no_checkpoint() {
        let (store, mut writer) = Store::open(Options::memory()).unwrap();
        write(&mut writer, 3000, true);
        write(&mut writer, 3000, true);
        pass_intervals(&mut writer, 20, 1);
        assert_eq!(store.compacted_revision(), 0);
        assert_eq!(store.shared.view.progress().unwrap().1, 0);
    }
}
