//! The thread `coracle-view`: packs superseded values, and takes the state as of one revision down to the engine.
//!
//! A checkpoint writes what the engine lacks, in key order: so a key that changes all the time costs one row, and what came
//! and went since the last one costs nothing. It goes down row by row, for no reader could read during a batch; a marker
//! reports that one was cut off. What a killed process had in memory, the consensus log brings back.

use std::collections::HashMap;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::block::Blocks;
use crate::engine::{Batch, Engine, EngineError};
use crate::recent::{Recent, Unsettled};
use crate::rows;
use crate::store::StoreError;
use crate::view::{Core, Pin, View};

/// Superseded bytes that are packed at once: enough that many versions of an object meet.
const PACK: usize = 1 << 20;
/// A checkpoint that is wanted does not wait for more rounds of packing.
const ROUNDS: usize = 16;
/// History may take this part of the size of the state, but no more of the memory.
const HISTORY_SHARE: usize = 16;
/// Keys checked under one lock.
const STEP: usize = 256;
/// After this time without work the thread returns the memory that it has freed.
const RELEASE_DELAY: Duration = Duration::from_secs(2);

/// When what is in memory has to go somewhere, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Superseded values are packed.
    pub superseded: usize,
    /// A checkpoint is taken for the newest values.
    pub unsettled: usize,
    /// History is forgotten early.
    pub all: usize,
}

impl Limits {
    /// For a state of `volume` bytes. A large cluster changes faster and takes longer to list, so it gets more history.
    pub fn new(least: usize, volume: usize) -> Self {
        let memory = least.max(volume.min(coracle_tasks::capacity::memory()) / HISTORY_SHARE);
        Limits { superseded: PACK.min(memory / 8), unsettled: memory / 3, all: memory }
    }
}

/// The moment that a checkpoint is of.
pub(crate) struct Cut {
    pub pin: Pin,
    pub meta: Bytes,
    /// Leases and their durations in seconds.
    pub leases: Vec<(u64, u64)>,
}

/// What the thread has to do, and how it went.
#[derive(Default)]
pub(crate) struct Control {
    pack: bool,
    cut: Option<Cut>,
    busy: bool,
    stop: bool,
    failed: Option<String>,
    /// The revision of the last checkpoint.
    settled: u64,
}

impl Control {
    fn check(&self) -> Result<(), EngineError> {
        match &self.failed {
            Some(reason) => Err(EngineError { doing: "writing a checkpoint", source: reason.clone().into() }),
            None => Ok(()),
        }
    }

    fn is_idle(&self) -> bool {
        !self.busy && !self.pack && self.cut.is_none()
    }
}

impl View {
    /// Starts the thread over an engine that was opened.
    pub fn start(engine: Box<dyn Engine>, memory: usize) -> Result<View, StoreError> {
        let core = Arc::new(Core {
            engine,
            recent: RwLock::default(),
            blocks: Blocks::default(),
            pins: Mutex::default(),
            control: Mutex::default(),
            changed: Condvar::new(),
            memory,
        });
        let worker = core.clone();
        let thread = std::thread::Builder::new().name("coracle-view".to_owned()).spawn(move || worker.serve());
        let thread = thread.map_err(|source| EngineError { doing: "starting a thread", source: source.into() })?;
        Ok(View { core, thread: Some(thread) })
    }

    /// Has superseded values packed, unless the thread is at it.
    pub fn pack(&self) {
        let mut control = self.core.control.lock();
        if !control.pack {
            control.pack = true;
            self.core.changed.notify_all();
        }
    }

    /// Has a checkpoint taken; false while the one before is under way.
    pub fn checkpoint(&self, cut: impl FnOnce() -> Cut) -> Result<bool, EngineError> {
        let mut control = self.core.control.lock();
        control.check()?;
        if control.busy || control.cut.is_some() {
            return Ok(false);
        }
        control.cut = Some(cut());
        self.core.changed.notify_all();
        Ok(true)
    }

    /// Returns when the thread has nothing to do.
    pub fn wait(&self) -> Result<(), EngineError> {
        let mut control = self.core.control.lock();
        while !control.is_idle() && !control.stop {
            self.core.changed.wait(&mut control);
        }
        control.check()
    }

    /// Whether the thread has nothing to do, and the revision of the last checkpoint.
    pub fn progress(&self) -> Result<(bool, u64), EngineError> {
        let control = self.core.control.lock();
        control.check()?;
        Ok((control.is_idle(), control.settled))
    }

    /// Forgets everything. Nobody may write meanwhile.
    pub fn wipe(&self) -> Result<(), EngineError> {
        self.wait()?;
        self.core.control.lock().settled = 0;
        *self.core.recent.write() = Recent::default();
        self.core.blocks.rest();
        self.core.engine.wipe()
    }
}

impl Drop for View {
    fn drop(&mut self) {
        self.core.control.lock().stop = true;
        self.core.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // A panic in the engine was caught and is the writer's error.
            let _ = thread.join();
        }
    }
}

impl Core {
    fn serve(&self) {
        let mut control = self.control.lock();
        let mut has_worked = false;
        while !control.stop {
            let (pack, cut) = (std::mem::take(&mut control.pack), control.cut.take());
            if !pack && cut.is_none() {
                if !has_worked {
                    self.changed.wait(&mut control);
                } else if self.changed.wait_for(&mut control, RELEASE_DELAY).timed_out() {
                    has_worked = false;
                    MutexGuard::unlocked(&mut control, || {
                        crate::engine::sled::free_replaced_nodes();
                        coracle_tasks::memory::release();
                    });
                }
                continue;
            }
            has_worked = true;
            control.busy = true;
            let (failed, settled) = MutexGuard::unlocked(&mut control, || {
                let settled = cut.as_ref().map(|cut| cut.pin.revision);
                let done = catch_unwind(AssertUnwindSafe(|| {
                    if pack {
                        self.pack();
                    }
                    cut.map_or(Ok(()), |cut| self.write_checkpoint(&cut))
                }));
                let failed = match done {
                    Ok(Ok(())) => None,
                    Ok(Err(StoreError::Engine(error))) => Some(error.source.to_string()),
                    Ok(Err(error)) => Some(error.to_string()),
                    Err(_) => Some("the engine panicked".to_owned()),
                };
                (failed, settled)
            });
            control.busy = false;
            control.stop |= failed.is_some();
            control.failed = failed;
            control.settled = settled.unwrap_or(control.settled);
            self.changed.notify_all();
        }
        // It holds the core, which holds it.
        control.cut = None;
    }

    fn pack(&self) {
        for _ in 0..ROUNDS {
            let (mut superseded, upto) = self.recent.read().to_pack(PACK);
            let more = !superseded.is_empty();
            // Versions of one object next to each other.
            superseded.sort_by(|a, b| (&a.key, a.revision).cmp(&(&b.key, b.revision)));
            let slots = self.blocks.pack(superseded.iter().map(|old| &old.row));
            self.recent.write().pack(superseded, slots, upto);
            if !more {
                break;
            }
        }
    }

    fn write_checkpoint(&self, cut: &Cut) -> Result<(), StoreError> {
        self.recent.write().reset_graves();
        let mut begin = Batch::default();
        begin.put(rows::UNFINISHED, Bytes::new());
        self.engine.write(begin)?;
        let mut start = Bound::Unbounded;
        loop {
            let (unsettled, last) = self.recent.read().to_settle(start.as_ref(), cut.pin.revision, STEP);
            let mut batch = Batch::default();
            for row in &unsettled {
                self.settle(row, &mut batch)?;
            }
            self.engine.write_rows(batch)?;
            self.recent.write().settle(unsettled);
            let Some(last) = last else { break };
            start = Bound::Excluded(last);
        }
        let mut end = Batch::default();
        self.settle_leases(&cut.leases, &mut end)?;
        end.put(rows::FORMAT, rows::VERSION);
        end.put(rows::REVISION, cut.pin.revision.to_le_bytes().to_vec());
        end.put(rows::META, cut.meta.clone());
        end.remove(rows::UNFINISHED);
        self.engine.write(end)?;
        Ok(self.engine.tidy()?)
    }

    fn settle(&self, version: &Unsettled, batch: &mut Batch) -> Result<(), StoreError> {
        let row = rows::key_row(&version.key);
        match self.row(version.value.clone())? {
            _ if version.buried => batch.remove(row),
            None => batch.put(row, rows::tombstone(version.revision)),
            Some(value) => {
                let lease = rows::lease_in(&value);
                if lease != 0 {
                    batch.put(rows::lease_key_row(lease, &version.key), Bytes::new());
                }
                batch.put(row, value);
            }
        }
        Ok(())
    }

    /// What the engine has of leases becomes what they were; bindings go with their lease.
    fn settle_leases(&self, leases: &[(u64, u64)], batch: &mut Batch) -> Result<(), StoreError> {
        let mut leases: HashMap<u64, u64> = leases.iter().copied().collect();
        for row in self.engine.scan(Bytes::from_static(b"l/"), Bytes::from_static(b"l0")) {
            let (row, seconds) = row?;
            let id = rows::lease_of(&row).ok_or_else(|| StoreError::Damaged { row: row.clone() })?;
            match leases.get(&id) {
                Some(known) if *known == rows::number(Some(seconds)) => {
                    leases.remove(&id);
                    continue;
                }
                Some(_) => continue,
                None => {}
            }
            let (start, end) = rows::lease_key_bounds(id);
            for bound in self.engine.scan(start, end) {
                batch.remove(bound?.0);
            }
            batch.remove(row);
        }
        for (id, seconds) in leases {
            batch.put(rows::lease_row(id), seconds.to_le_bytes().to_vec());
        }
        Ok(())
    }
}
