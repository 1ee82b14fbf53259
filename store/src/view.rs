//! The state as readers see it: recent versions in memory ([`Recent`]) over the engine, which has the newest version of each
//! key as of the last checkpoint.
//!
//! Rows go from memory to the engine, never back, so whoever reads checks memory first. A row of the engine that is newer
//! than the revision asked for was written after that first check; a second one finds what was there before.

use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, RwLock};

use crate::block::Blocks;
use crate::checkpoint::Control;
use crate::engine::{Engine, EngineError, Row};
use crate::recent::{Pins, Recent, Value};
use crate::rows::{self, decode};
use crate::store::StoreError;
use crate::types::KeyValue;

/// Keys of memory that a scan takes under one lock, at first and at most.
const FIRST: usize = 32;
const CHUNK: usize = 256;

pub(crate) struct View {
    pub(crate) core: Arc<Core>,
    pub(crate) thread: Option<JoinHandle<()>>,
}

/// What the readers, the writer and the thread `coracle-view` share.
pub(crate) struct Core {
    pub engine: Box<dyn Engine>,
    pub recent: RwLock<Recent>,
    pub blocks: Blocks,
    pub pins: Mutex<Pins>,
    pub control: Mutex<Control>,
    pub changed: Condvar,
    /// See [`crate::Options::memory`].
    pub memory: usize,
}

/// Keeps a revision readable.
pub(crate) struct Pin {
    core: Arc<Core>,
    pub revision: u64,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut pins = self.core.pins.lock();
        if let Some(readers) = pins.get_mut(&self.revision) {
            *readers -= 1;
            if *readers == 0 {
                pins.remove(&self.revision);
            }
        }
    }
}

impl View {
    /// From now on the versions of this revision stay, if they are still there: the caller checks that after this.
    pub fn pin(&self, revision: u64) -> Pin {
        *self.core.pins.lock().entry(revision).or_default() += 1;
        Pin { core: self.core.clone(), revision }
    }

    /// What a key held at a revision, which must not be compacted meanwhile.
    pub fn get(&self, key: &[u8], revision: u64) -> Result<Option<KeyValue>, StoreError> {
        if let Some(found) = self.core.recent_at(key, revision) {
            return found?.map_or(Ok(None), |row| decode(Bytes::copy_from_slice(key), row));
        }
        let Some(row) = self.core.engine.get(&rows::key_row(key))? else { return Ok(None) };
        self.core.settled_at(Bytes::copy_from_slice(key), row, revision)
    }

    /// The keys that exist in a range at a revision, in order. The revision must be pinned.
    pub fn live<'a>(&'a self, start: &[u8], end: &[u8], revision: u64) -> Live<'a> {
        Live {
            core: &self.core,
            next: Some(Bound::Included(Bytes::copy_from_slice(start))),
            end: Bytes::copy_from_slice(end),
            revision,
            most: FIRST,
            recent: Vec::new().into_iter().peekable(),
            engine: (Box::new(std::iter::empty()) as Scan<'a>).peekable(),
        }
    }
}

impl Core {
    /// Bytes of recent changes, packed or not.
    pub fn history_bytes(&self) -> usize {
        self.recent.read().weight() + self.blocks.bytes()
    }

    /// What memory has of a key at a revision; the outer `None` when it is the engine's.
    fn recent_at(&self, key: &[u8], revision: u64) -> Option<Result<Option<Bytes>, StoreError>> {
        let found = self.recent.read().at(key, revision)?;
        Some(found.map_or(Ok(None), |value| self.row(value)))
    }

    /// A version's row; `None` for a deletion.
    pub fn row(&self, value: Value) -> Result<Option<Bytes>, StoreError> {
        match value {
            Value::Gone => Ok(None),
            Value::Plain(row) => Ok(Some(row)),
            Value::Spilled(spilled) => Ok(Some(spilled.read()?)),
            Value::Packed(slot) => {
                let source = "out of memory".into();
                let failed = EngineError { doing: "unpacking a superseded value", source };
                Ok(Some(self.blocks.read(&slot).ok_or(failed)?))
            }
        }
    }

    /// What a key held at a revision, when memory had nothing of it and the engine had this row a moment later.
    fn settled_at(&self, key: Bytes, row: Bytes, revision: u64) -> Result<Option<KeyValue>, StoreError> {
        let written = rows::revision_of(&row).ok_or_else(|| StoreError::Damaged { row: key.clone() })?;
        if written <= revision {
            return decode(key, row);
        }
        match self.recent_at(&key, revision) {
            Some(found) => found?.map_or(Ok(None), |row| decode(key, row)),
            // Created later.
            None => Ok(None),
        }
    }
}

type Scan<'a> = Box<dyn Iterator<Item = Result<Row, EngineError>> + 'a>;

/// See [`View::live`].
pub(crate) struct Live<'a> {
    core: &'a Core,
    /// Where the next chunk of memory begins; `None` when all were taken.
    next: Option<Bound<Bytes>>,
    end: Bytes,
    revision: u64,
    most: usize,
    recent: Peekable<std::vec::IntoIter<(Bytes, Option<Value>)>>,
    /// Of the stretch of keys that `recent` covers, begun after it was taken.
    engine: Peekable<Scan<'a>>,
}

impl Live<'_> {
    fn advance(&mut self) -> bool {
        let Some(start) = self.next.take() else { return false };
        let chunk = self.core.recent.read().range(start.as_ref(), &self.end, self.revision, self.most);
        let (from, mut to) = match &start {
            Bound::Excluded(last) => {
                // The least key behind it.
                let behind = [last.as_ref(), b"\0"].concat();
                rows::key_bounds(&behind, &self.end)
            }
            Bound::Included(start) => rows::key_bounds(start, &self.end),
            Bound::Unbounded => rows::key_bounds(b"", &self.end),
        };
        if chunk.len() == self.most
            && let Some((last, _)) = chunk.last()
        {
            to = rows::key_row(&[last.as_ref(), b"\0"].concat());
            self.next = Some(Bound::Excluded(last.clone()));
        }
        self.most = CHUNK.min(4 * self.most);
        self.recent = chunk.into_iter().peekable();
        self.engine = self.core.engine.scan(from, to).peekable();
        true
    }

    /// How many keys are left.
    pub fn count_keys(&mut self) -> Result<u64, StoreError> {
        self.try_fold(0, |count, kv| kv.map(|_| count + 1))
    }

    /// The next key, whether it exists or not.
    fn step(&mut self) -> Result<Option<KeyValue>, StoreError> {
        let from_engine = match (self.recent.peek(), self.engine.peek()) {
            (None, _) => true,
            (Some((key, _)), Some(Ok((row, _)))) => row.get(2..) < Some(key),
            (Some(_), Some(Err(_))) => true,
            (Some(_), None) => false,
        };
        if from_engine {
            let Some(row) = self.engine.next() else { return Ok(None) };
            let (row, value) = row?;
            return self.core.settled_at(rows::key_of(row), value, self.revision);
        }
        let Some((key, value)) = self.recent.next() else { return Ok(None) };
        // What the engine has of it does not count.
        self.engine.next_if(|row| matches!(row, Ok((row, _)) if row.get(2..) == Some(&key)));
        match value {
            Some(value) => self.core.row(value)?.map_or(Ok(None), |row| decode(key, row)),
            None => Ok(None),
        }
    }
}

impl Iterator for Live<'_> {
    type Item = Result<KeyValue, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            while self.recent.peek().is_some() || self.engine.peek().is_some() {
                if let Some(kv) = self.step().transpose() {
                    return Some(kv);
                }
            }
            if !self.advance() {
                return None;
            }
        }
    }
}
