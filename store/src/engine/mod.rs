//! The ordered byte map underneath. Two of them: [`memory`] (tests, clusters on tmpfs) and [`sled`], whose rows are [`pages`]
//! of ours (default). One thread writes.

pub mod memory;
pub mod pages;
pub mod sled;
mod values;

use std::path::PathBuf;

use bytes::Bytes;

/// Which engine to open.
#[derive(Debug, Clone)]
pub enum EngineKind {
    /// Everything in memory.
    Memory,
    /// A sled tree in a directory.
    Sled {
        /// The directory; made if it is not there.
        dir: PathBuf,
        /// Bytes of rows that are kept in memory, unpacked; more for a large state.
        cache_capacity: u64,
    },
}

/// The engine failed. The state behind it must be thrown away and rebuilt from snapshot and log.
#[derive(Debug, thiserror::Error)]
#[error("the key-value engine failed while {doing}")]
pub struct EngineError {
    /// What was being done.
    pub doing: &'static str,
    /// The engine's own error.
    #[source]
    pub source: Box<dyn std::error::Error + Send + Sync>,
}

/// What is done to a row.
#[derive(Debug)]
pub enum Write {
    /// Sets a row.
    Put(Bytes),
    /// Removes a row.
    Remove,
}

/// Writes that become visible together. A later write to the same row wins.
#[derive(Debug, Default)]
pub struct Batch {
    /// In the order in which they were asked for.
    pub rows: Vec<(Bytes, Write)>,
}

impl Batch {
    /// Sets a row.
    pub fn put(&mut self, row: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.rows.push((row.into(), Write::Put(value.into())));
    }

    /// Removes a row.
    pub fn remove(&mut self, row: impl Into<Bytes>) {
        self.rows.push((row.into(), Write::Remove));
    }
}

/// A row: its key and its value.
pub type Row = (Bytes, Bytes);

/// An ordered map of bytes. A scan need not be isolated from writes: rows that are newer than the reader wants show that.
pub trait Engine: Send + Sync + 'static {
    /// Reads one row.
    fn get(&self, row: &[u8]) -> Result<Option<Bytes>, EngineError>;
    /// The rows of `start..end` in order.
    fn scan<'a>(&'a self, start: Bytes, end: Bytes) -> Box<dyn Iterator<Item = Result<Row, EngineError>> + 'a>;
    /// Applies a batch atomically.
    fn write(&self, batch: Batch) -> Result<(), EngineError>;
    /// Applies a batch in any number of steps, so that readers are not held up.
    fn write_rows(&self, batch: Batch) -> Result<(), EngineError> {
        self.write(batch)
    }
    /// Removes everything.
    fn wipe(&self) -> Result<(), EngineError>;
    /// Bytes that the engine occupies on disk (or in memory).
    fn size(&self) -> Result<u64, EngineError>;
    /// Bytes of all rows, roughly and at no cost; 0 if unknown.
    fn volume(&self) -> usize {
        0
    }
    /// Gives back the space that removed rows left behind, when it is worth the work. Nobody may write meanwhile.
    fn tidy(&self) -> Result<(), EngineError> {
        Ok(())
    }
    /// Frees the rows that are cached.
    fn drop_cache(&self) {}
    /// Frees the cached rows that were not read since the last call.
    fn age_cache(&self) {}
    /// Hands everything to the operating system, for a clean stop. No promise of durability.
    fn flush(&self) -> Result<(), EngineError>;
}
