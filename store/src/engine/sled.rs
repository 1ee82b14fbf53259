//! sled as a rebuildable view. Never trusted with durability: its `flush` ends in `sync_file_range`.
//!
//! Neither sled nor the file of its long values (`values`) gives space back. So a tree that has outgrown its rows is written anew beside the old one, which stays until its
//! last reader is done. Trees are numbered folders; the newest that is complete counts.

use std::fs;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;

use super::values::ValueFile;
use super::{Batch, Engine, EngineError, Row, Write};
use crate::rows::UNFINISHED;

/// A tree that takes less space is not worth writing anew. Tests want to see it happen.
const LEAST: u64 = if cfg!(test) { 1 << 20 } else { 8 << 20 };
/// Bytes of a segment of sled's log, and of each of its write buffers. sled refuses a directory written with another size.
const SEGMENT: usize = 64 << 10;
/// Rounds of [`free_replaced_nodes`]. Garbage expires after two, and each frees up to 512 items.
const COLLECTION_ROUNDS: usize = 64;

/// The newest tree of a directory.
pub struct Sled {
    dir: PathBuf,
    cache_capacity: u64,
    tree: RwLock<Arc<Tree>>,
    /// Bytes on disk beyond which the rows are counted.
    limit: AtomicU64,
}

struct Tree {
    /// `None` only while it is dropped.
    db: Option<sled::Db>,
    values: ValueFile,
    number: u64,
    path: PathBuf,
    /// Another one took its place.
    abandoned: AtomicBool,
}

impl Drop for Tree {
    fn drop(&mut self) {
        drop(self.db.take());
        if self.abandoned.load(Ordering::Acquire) {
            // What is left is removed at the next opening.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Frees the copies of tree nodes that this thread's writes have replaced. sled does so only during later operations.
pub(crate) fn free_replaced_nodes() {
    for _ in 0..COLLECTION_ROUNDS {
        sled::crossbeam_pin().flush();
    }
}

fn failed(doing: &'static str) -> impl FnOnce(sled::Error) -> EngineError {
    move |source| EngineError { doing, source: source.into() }
}

fn io_failed(doing: &'static str) -> impl FnOnce(io::Error) -> EngineError {
    move |source| EngineError { doing, source: source.into() }
}

impl Tree {
    /// sled panics on some damaged directories; that is an error here.
    fn open(dir: &Path, number: u64, cache_capacity: u64) -> Result<Tree, EngineError> {
        let path = dir.join(number.to_string());
        let open = || {
            sled::Config::new()
                .path(&path)
                .cache_capacity(cache_capacity)
                .segment_size(SEGMENT)
                .flush_every_ms(None)
                .print_profile_on_drop(false)
                .open()
        };
        let db = catch_unwind(AssertUnwindSafe(open))
            .map_err(|_| EngineError { doing: "opening the sled directory", source: "sled panicked".into() })?
            .map_err(failed("opening the sled directory"))?;
        let values = ValueFile::open(&path.join("values")).map_err(io_failed("opening the file of values"))?;
        Ok(Tree { db: Some(db), values, number, path, abandoned: AtomicBool::new(false) })
    }

    fn db(&self) -> Result<&sled::Db, EngineError> {
        self.db.as_ref().ok_or_else(|| EngineError { doing: "using sled", source: "it is closed".into() })
    }

    fn is_complete(&self) -> Result<bool, EngineError> {
        Ok(!self.db()?.contains_key(UNFINISHED).map_err(failed("reading a row"))?)
    }

    fn size(&self) -> Result<u64, EngineError> {
        Ok(self.db()?.size_on_disk().map_err(failed("measuring the directory"))? + self.values.size())
    }

    fn write_value(&self, value: &[u8]) -> Result<Vec<u8>, EngineError> {
        self.values.write(value).map_err(io_failed("writing a value"))
    }

    fn read_value(&self, cell: &[u8]) -> Result<Bytes, EngineError> {
        self.values.read(cell).map_err(io_failed("reading a value"))
    }

    /// The row for an item of a scan.
    fn row(&self, item: sled::Result<(sled::IVec, sled::IVec)>) -> Result<Row, EngineError> {
        let (key, cell) = item.map_err(failed("scanning rows"))?;
        Ok((Bytes::copy_from_slice(&key), self.read_value(&cell)?))
    }
}

impl Sled {
    /// Opens the newest complete tree, or makes the first one.
    pub fn open(dir: &Path, cache_capacity: u64) -> Result<Self, EngineError> {
        let listing = || io_failed("listing the sled directory");
        fs::create_dir_all(dir).map_err(listing())?;
        let mut numbers = Vec::new();
        for item in fs::read_dir(dir).map_err(listing())? {
            numbers.extend(item.map_err(listing())?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        let mut tree = Tree::open(dir, numbers.pop().unwrap_or(1), cache_capacity)?;
        while let Some(before) = numbers.pop() {
            let spare = if tree.is_complete()? {
                dir.join(before.to_string())
            } else {
                let unfinished = std::mem::replace(&mut tree, Tree::open(dir, before, cache_capacity)?);
                unfinished.path.clone()
            };
            fs::remove_dir_all(spare).map_err(io_failed("removing an old sled tree"))?;
        }
        let (dir, tree) = (dir.to_path_buf(), RwLock::new(Arc::new(tree)));
        Ok(Sled { dir, cache_capacity, tree, limit: AtomicU64::new(LEAST) })
    }

    fn tree(&self) -> Arc<Tree> {
        self.tree.read().clone()
    }

    /// Copies all rows into a new tree, which takes the place of the old one.
    fn rewrite(&self, old: &Tree) -> Result<(), EngineError> {
        let new = Tree::open(&self.dir, old.number + 1, self.cache_capacity)?;
        let db = new.db()?;
        db.insert(UNFINISHED, sled::IVec::default()).map_err(failed("writing a row"))?;
        for row in old.db()?.iter() {
            let (key, value) = old.row(row)?;
            db.insert(key, new.write_value(&value)?).map_err(failed("writing a row"))?;
        }
        db.remove(UNFINISHED).map_err(failed("removing a row"))?;
        self.take_over(old, new)
    }

    /// From now on the new tree counts.
    fn take_over(&self, old: &Tree, new: Tree) -> Result<(), EngineError> {
        // A process that is killed from here on must leave all of it.
        new.db()?.flush().map_err(failed("flushing"))?;
        self.limit.store(LEAST.max(2 * new.size()?), Ordering::Relaxed);
        *self.tree.write() = Arc::new(new);
        old.abandoned.store(true, Ordering::Release);
        Ok(())
    }
}

impl Engine for Sled {
    fn get(&self, row: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let tree = self.tree();
        let cell = tree.db()?.get(row).map_err(failed("reading a row"))?;
        cell.map(|cell| tree.read_value(&cell)).transpose()
    }

    fn scan<'a>(&'a self, start: Bytes, end: Bytes) -> Box<dyn Iterator<Item = Result<Row, EngineError>> + 'a> {
        if start >= end {
            return Box::new(std::iter::empty());
        }
        let tree = self.tree();
        let rows = match tree.db() {
            Ok(db) => db.range(start..end),
            Err(error) => return Box::new(std::iter::once(Err(error))),
        };
        Box::new(rows.map(move |item| tree.row(item)))
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        let (tree, mut out) = (self.tree(), sled::Batch::default());
        for (row, write) in batch.rows {
            match write {
                Write::Put(value) => out.insert(row.as_ref(), tree.write_value(&value)?),
                Write::Remove => out.remove(row.as_ref()),
            }
        }
        tree.db()?.apply_batch(out).map_err(failed("writing a batch"))
    }

    fn write_rows(&self, batch: Batch) -> Result<(), EngineError> {
        let tree = self.tree();
        let db = tree.db()?;
        for (row, write) in batch.rows {
            match write {
                Write::Put(value) => db.insert(row, tree.write_value(&value)?).map_err(failed("writing a row"))?,
                Write::Remove => db.remove(row).map_err(failed("removing a row"))?,
            };
        }
        Ok(())
    }

    fn wipe(&self) -> Result<(), EngineError> {
        let old = self.tree();
        self.take_over(&old, Tree::open(&self.dir, old.number + 1, self.cache_capacity)?)
    }

    fn size(&self) -> Result<u64, EngineError> {
        self.tree().size()
    }

    fn tidy(&self) -> Result<(), EngineError> {
        let tree = self.tree();
        let size = tree.size()?;
        if size <= self.limit.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut live = 0;
        for row in tree.db()?.iter() {
            let (key, value) = tree.row(row)?;
            live += (key.len() + value.len()) as u64;
        }
        if size > 2 * live {
            return self.rewrite(&tree);
        }
        // Not at every checkpoint, while the size stays just below twice the rows.
        self.limit.store((2 * live).max(size + size / 8), Ordering::Relaxed);
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.tree().db()?.flush().map(|_| ()).map_err(failed("flushing"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_that_outgrew_its_rows_is_written_anew_under_its_readers() {
        let dir = tempfile::tempdir().unwrap();
        let sled = Sled::open(dir.path(), 1 << 20).unwrap();
        let names = || fs::read_dir(dir.path()).unwrap().map(|item| item.unwrap().file_name()).collect::<Vec<_>>();
        let put = |n: u32, value: Vec<u8>| {
            let mut batch = Batch::default();
            batch.put(format!("{n:05}"), value);
            sled.write_rows(batch).unwrap();
        };
        for round in 0..40 {
            (0..100).for_each(|n| put(n, vec![round; 2000]));
        }
        let mut reader = sled.scan("00000".into(), "1".into());
        assert_eq!(reader.next().unwrap().unwrap().0, "00000");
        let before = sled.size().unwrap();
        sled.tidy().unwrap();
        assert!(sled.size().unwrap() < before, "{} after {before}", sled.size().unwrap());
        assert_eq!(names().len(), 2);
        assert_eq!(reader.map(Result::unwrap).filter(|(_, value)| value == &vec![39; 2000]).count(), 99);
        assert_eq!(names(), ["2"]);
        put(7, b"new".to_vec());
        // One that a killed process did not finish does not count.
        sled.flush().unwrap();
        drop(sled);
        let unfinished = Tree::open(dir.path(), 3, 1 << 20).unwrap();
        unfinished.db().unwrap().insert(UNFINISHED, sled::IVec::default()).unwrap();
        drop(unfinished);
        let sled = Sled::open(dir.path(), 1 << 20).unwrap();
        assert_eq!(sled.get(b"00007").unwrap().unwrap(), "new");
        assert_eq!(names(), ["2"]);
    }

    #[test]
    fn long_values_stay_out_of_the_tree_that_sled_keeps_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let sled = Sled::open(dir.path(), 1 << 20).unwrap();
        let mut batch = Batch::default();
        (0..100u8).for_each(|n| batch.put(vec![n], vec![n; 20_000]));
        sled.write(batch).unwrap();
        assert_eq!(sled.get(&[7]).unwrap().unwrap(), vec![7; 20_000]);
        assert!(sled.tree().db().unwrap().iter().values().all(|cell| cell.unwrap().len() < 32));
    }
}
