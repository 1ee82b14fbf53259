//! Rows packed into pages, which are the rows of another engine.
//!
//! Neighbours resemble each other: compressed together they take a fraction, and the index over them is small.
//!
//! A page is named by its lower bound and holds the rows up to the next one that begin with the same byte. The names are in
//! memory; a page is read and replaced under their lock, so that no reader misses a row that moves to a new page.

use std::collections::{BTreeSet, HashMap};
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use coracle_tasks::memory::{Charge, Component};
use parking_lot::{Mutex, RwLock};
use zstd::bulk::{Compressor, Decompressor};

use super::{Batch, Engine, EngineError, Row, Write};

/// Bytes of rows in a page: a longer one is cut into pieces of this size. What is read to get one row, and what is written
/// when one changes.
const PAGE: usize = 24 << 10;
/// The cache may hold one in so many pages, if that is more than its capacity.
const CACHED_SHARE: usize = 32;
/// The quickest level that finds whole repeated objects.
const LEVEL: i32 = 1;
/// What the names of pages begin with; the engine below has rows of its own.
const PREFIX: u8 = b'p';

/// An engine of pages over an engine of rows.
pub struct Pages<E> {
    below: E,
    names: RwLock<BTreeSet<Bytes>>,
    cache: Mutex<Cache>,
    /// Kept, for creating one costs as much as unpacking a page.
    decompressor: Mutex<Decompressor<'static>>,
}

struct Page {
    raw: Bytes,
    /// Where each row's key and value begin and end, in order.
    rows: Vec<[usize; 4]>,
    _charge: Charge,
}

/// Pages read lately. When the young half is full it becomes the old one, whose pages go unless they are read again.
struct Cache {
    young: HashMap<Bytes, Arc<Page>>,
    old: HashMap<Bytes, Arc<Page>>,
    bytes: usize,
    capacity: usize,
    /// Of all pages, cached or not.
    volume: usize,
}

impl Cache {
    fn get(&mut self, name: &Bytes) -> Option<Arc<Page>> {
        if let Some(page) = self.young.get(name) {
            return Some(page.clone());
        }
        let page = self.old.remove(name)?;
        self.insert(name.clone(), page.clone());
        Some(page)
    }

    fn insert(&mut self, name: Bytes, page: Arc<Page>) {
        let share = self.volume.min(coracle_tasks::capacity::memory()) / CACHED_SHARE;
        if self.bytes + page.raw.len() > self.capacity.max(share) / 2 {
            self.age();
        }
        self.bytes += page.raw.len();
        self.young.insert(name, page);
    }

    fn age(&mut self) {
        self.bytes = 0;
        self.old = std::mem::take(&mut self.young);
    }

    fn remove(&mut self, name: &Bytes) {
        if let Some(page) = self.young.remove(name) {
            self.bytes -= page.raw.len();
        }
        self.old.remove(name);
    }

    fn clear(&mut self) {
        *self = Cache { young: HashMap::new(), old: HashMap::new(), bytes: 0, ..*self };
    }
}

fn damaged() -> EngineError {
    EngineError { doing: "reading a page of rows", source: "it is damaged".into() }
}

fn not_packed(source: std::io::Error) -> EngineError {
    EngineError { doing: "packing a page of rows", source: source.into() }
}

impl Page {
    fn pack(rows: &[Row], compressor: &mut Compressor<'_>) -> Result<Bytes, EngineError> {
        let mut raw = Vec::with_capacity(2 * PAGE);
        for (key, value) in rows {
            for part in [key, value] {
                raw.put_u32_le(part.len() as u32);
                raw.put_slice(part);
            }
        }
        let packed = compressor.compress(&raw).map_err(not_packed)?;
        Ok([&(raw.len() as u32).to_le_bytes()[..], &packed].concat().into())
    }

    fn unpack(mut packed: Bytes, decompressor: &mut Decompressor<'_>) -> Result<Page, EngineError> {
        let length = packed.try_get_u32_le().map_err(|_| damaged())?;
        let raw = Bytes::from(decompressor.decompress(&packed, length as usize).map_err(|_| damaged())?);
        let (mut rows, mut rest) = (Vec::new(), raw.clone());
        while !rest.is_empty() {
            let mut part = || {
                let length = rest.try_get_u32_le().ok()? as usize;
                let start = raw.len() - rest.len();
                (length <= rest.len()).then(|| rest.advance(length))?;
                Some((start, start + length))
            };
            let (Some(key), Some(value)) = (part(), part()) else { return Err(damaged()) };
            rows.push([key.0, key.1, value.0, value.1]);
        }
        Ok(Page { _charge: Component::StoreCache.charge(raw.len() + size_of_val(&rows[..])), raw, rows })
    }

    fn key(&self, at: usize) -> &[u8] {
        let [start, end, ..] = self.rows[at];
        &self.raw[start..end]
    }

    /// The place of the first row that is not before `key`.
    fn place(&self, key: &[u8]) -> usize {
        self.rows.partition_point(|[start, end, ..]| &self.raw[*start..*end] < key)
    }

    fn value(&self, key: &[u8]) -> Option<&[u8]> {
        let [start, end, from, to] = *self.rows.get(self.place(key))?;
        (self.raw[start..end] == *key).then(|| &self.raw[from..to])
    }

    fn row(&self, at: usize) -> Option<Row> {
        let [start, end, from, to] = *self.rows.get(at)?;
        Some((self.raw.slice(start..end), self.raw.slice(from..to)))
    }
}

/// The name of a page in the engine below.
fn below(name: &[u8]) -> Bytes {
    [&[PREFIX], name].concat().into()
}

/// The page that a row belongs to.
fn page_of<'a>(names: &'a BTreeSet<Bytes>, row: &[u8]) -> Option<&'a Bytes> {
    let before = names.range::<[u8], _>((Bound::Unbounded, Bound::Included(row))).next_back();
    before.filter(|name| name.first() == row.first())
}

fn after<'a>(names: &'a BTreeSet<Bytes>, name: &[u8]) -> Option<&'a Bytes> {
    names.range::<[u8], _>((Bound::Excluded(name), Bound::Unbounded)).next()
}

impl<E: Engine> Pages<E> {
    /// Reads the names of all pages. Up to `cache` bytes of rows are kept unpacked.
    pub fn open(engine: E, cache: usize) -> Result<Self, EngineError> {
        let mut names = BTreeSet::new();
        for page in engine.scan(below(b""), Bytes::from_static(&[PREFIX + 1])) {
            names.insert(Bytes::copy_from_slice(&page?.0[1..]));
        }
        let cache =
            Cache { young: HashMap::new(), old: HashMap::new(), bytes: 0, capacity: cache, volume: names.len() * PAGE };
        Ok(Pages { below: engine, names: RwLock::new(names), cache: Mutex::new(cache), decompressor: Mutex::default() })
    }

    /// Reads a page. The names must be locked.
    fn page(&self, name: &Bytes) -> Result<Arc<Page>, EngineError> {
        if let Some(page) = self.cache.lock().get(name) {
            return Ok(page);
        }
        let packed = self.below.get(&below(name))?.ok_or_else(damaged)?;
        let page = Arc::new(Page::unpack(packed, &mut self.decompressor.lock())?);
        self.cache.lock().insert(name.clone(), page.clone());
        Ok(page)
    }

    /// Names and contents of the pages that take the place of `name` when `writes` are done to it.
    fn rewritten(
        &self,
        name: &Bytes,
        known: bool,
        writes: Vec<(Bytes, Write)>,
        compressor: &mut Compressor<'_>,
    ) -> Result<Vec<Row>, EngineError> {
        let mut rows: Vec<Row> = Vec::new();
        let page = if known { Some(self.page(name)?) } else { None };
        let mut next = 0;
        for (key, write) in writes {
            if let Some(page) = &page {
                let place = page.place(&key);
                rows.extend((next..place).filter_map(|at| page.row(at)));
                next = place + usize::from(place < page.rows.len() && page.key(place) == key);
            }
            if let Write::Put(value) = write {
                rows.push((key, value));
            }
        }
        if let Some(page) = &page {
            rows.extend((next..page.rows.len()).filter_map(|at| page.row(at)));
        }
        let (mut pages, mut first, mut bytes) = (Vec::new(), 0, 0);
        for at in 0..rows.len() {
            bytes += rows[at].0.len() + rows[at].1.len();
            if bytes >= PAGE || at + 1 == rows.len() {
                let name = if first == 0 { name.clone() } else { Bytes::copy_from_slice(&rows[first].0) };
                pages.push((name, Page::pack(&rows[first..=at], compressor)?));
                (first, bytes) = (at + 1, 0);
            }
        }
        Ok(pages)
    }

    /// Does the writes that belong to one page after the other; `together` all at once.
    fn change(&self, batch: Batch, together: bool) -> Result<(), EngineError> {
        // A later write to the same row wins.
        let mut writes = batch.rows;
        writes.reverse();
        writes.sort_by(|a, b| a.0.cmp(&b.0));
        writes.dedup_by(|a, b| a.0 == b.0);
        let mut writes = writes.into_iter().peekable();
        let mut all = Vec::new();
        let mut compressor = Compressor::new(LEVEL).map_err(not_packed)?;
        while let Some((row, _)) = writes.peek() {
            let (known, end) = {
                let names = self.names.read();
                let known = page_of(&names, row);
                (known.cloned(), after(&names, known.unwrap_or(row)).cloned())
            };
            let kind = row.first().copied();
            // The first page of a kind begins before all its rows.
            let name = known.clone().unwrap_or_else(|| Bytes::copy_from_slice(&row[..1.min(row.len())]));
            let mut own = Vec::new();
            while let Some(write) =
                writes.next_if(|(row, _)| row.first().copied() == kind && end.as_ref().is_none_or(|end| row < end))
            {
                own.push(write);
            }
            let pages = self.rewritten(&name, known.is_some(), own, &mut compressor)?;
            all.push((name, pages));
            if !together {
                self.replace(std::mem::take(&mut all), false)?;
            }
        }
        self.replace(all, true)
    }

    fn replace(&self, changed: Vec<(Bytes, Vec<Row>)>, together: bool) -> Result<(), EngineError> {
        if changed.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::default();
        let mut names = self.names.write();
        let mut cache = self.cache.lock();
        for (name, pages) in changed {
            cache.remove(&name);
            if pages.is_empty() && names.remove(&name) {
                batch.remove(below(&name));
            }
            for (name, page) in pages {
                batch.put(below(&name), page);
                names.insert(name);
            }
        }
        cache.volume = names.len() * PAGE;
        drop(cache);
        if together { self.below.write(batch) } else { self.below.write_rows(batch) }
    }
}

impl<E: Engine> Engine for Pages<E> {
    fn get(&self, row: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let page = {
            let names = self.names.read();
            let Some(name) = page_of(&names, row) else { return Ok(None) };
            self.page(name)?
        };
        // A copy: a part would keep the whole page for as long as somebody holds it.
        Ok(page.value(row).map(Bytes::copy_from_slice))
    }

    fn scan<'a>(&'a self, start: Bytes, end: Bytes) -> Box<dyn Iterator<Item = Result<Row, EngineError>> + 'a> {
        let mut next = Some(start);
        let mut page: Option<(Arc<Page>, Range<usize>)> = None;
        Box::new(std::iter::from_fn(move || {
            loop {
                if let Some((rows, places)) = &mut page
                    && let Some(at) = places.next()
                {
                    return rows.row(at).map(Ok);
                }
                let from = next.take().filter(|from| *from < end)?;
                let names = self.names.read();
                // Pages may have been cut since the last one was read: the rows behind it count, not its name.
                let name = page_of(&names, &from).or_else(|| after(&names, &from))?;
                let read = match self.page(name) {
                    Ok(read) => read,
                    Err(error) => return Some(Err(error)),
                };
                next = after(&names, name).cloned();
                // Most pages of a long scan lie in the range whole, and their keys need no comparison.
                let first = if *name >= from { 0 } else { read.place(&from) };
                let last =
                    if next.as_ref().is_some_and(|next| *next <= end) { read.rows.len() } else { read.place(&end) };
                page = Some((read, first..last));
            }
        }))
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.change(batch, true)
    }

    fn write_rows(&self, batch: Batch) -> Result<(), EngineError> {
        self.change(batch, false)
    }

    fn wipe(&self) -> Result<(), EngineError> {
        let mut names = self.names.write();
        names.clear();
        self.drop_cache();
        self.cache.lock().volume = 0;
        self.below.wipe()
    }

    fn size(&self) -> Result<u64, EngineError> {
        self.below.size()
    }

    fn volume(&self) -> usize {
        self.cache.lock().volume
    }

    fn tidy(&self) -> Result<(), EngineError> {
        self.below.tidy()
    }

    fn drop_cache(&self) {
        self.cache.lock().clear();
    }

    fn age_cache(&self) {
        self.cache.lock().age();
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.below.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::engine::memory::Memory;

    fn rows_of(engine: &impl Engine, start: &str, end: &str) -> Vec<Row> {
        engine
            .scan(Bytes::copy_from_slice(start.as_bytes()), Bytes::copy_from_slice(end.as_bytes()))
            .map(Result::unwrap)
            .collect()
    }

    #[test]
    fn pages_are_a_map_of_rows_whatever_is_written() {
        let mut rng = StdRng::seed_from_u64(3);
        // Hardly anything stays unpacked.
        let pages = Pages::open(Memory::default(), 100_000).unwrap();
        let mut model: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        for round in 0..300u32 {
            let mut batch = Batch::default();
            for _ in 0..rng.random_range(1..40) {
                let kind = ["a", "v/", "w"][rng.random_range(0..3)];
                let row = Bytes::from(format!("{kind}{:03}", rng.random_range(0..400)));
                // Now and then whole stretches go.
                if round % 50 > 40 || rng.random_ratio(1, 4) {
                    model.remove(&row);
                    batch.remove(row);
                } else {
                    let value = Bytes::from(format!("{round} ").repeat(rng.random_range(0..1500)));
                    model.insert(row.clone(), value.clone());
                    batch.put(row, value);
                }
            }
            if round % 2 == 0 { pages.write(batch) } else { pages.write_rows(batch) }.unwrap();
            assert!(rows_of(&pages, "", "z") == model.clone().into_iter().collect::<Vec<_>>(), "round {round}");
            let (start, end) =
                (format!("v/{:03}", rng.random_range(0..400)), format!("w{:03}", rng.random_range(0..400)));
            let range = model.range(Bytes::from(start.clone())..Bytes::from(end.clone()));
            assert!(rows_of(&pages, &start, &end) == range.map(|(k, v)| (k.clone(), v.clone())).collect::<Vec<_>>());
            assert_eq!(pages.get(start.as_bytes()).unwrap(), model.get(start.as_bytes()).cloned());
        }
        let reopened = Pages::open(pages.below, 0).unwrap();
        assert!(rows_of(&reopened, "", "z") == model.into_iter().collect::<Vec<_>>());
    }

    #[test]
    fn a_scan_misses_nothing_while_pages_are_cut() {
        let pages = Pages::open(Memory::default(), 1 << 20).unwrap();
        let put = |n: u32, length: usize| {
            let mut batch = Batch::default();
            batch.put(format!("v/{n:04}"), vec![b'x'; length]);
            pages.write_rows(batch).unwrap();
        };
        (0..400).step_by(2).for_each(|n| put(n, 500));
        let mut even = 0;
        for (at, row) in pages.scan("v/".into(), "v0".into()).enumerate() {
            let number: u32 = std::str::from_utf8(&row.unwrap().0[2..]).unwrap().parse().unwrap();
            even += u32::from(number.is_multiple_of(2));
            // Behind and before the reader.
            put(at as u32 * 37 % 400 / 2 * 2 + 1, 3000);
        }
        assert_eq!(even, 200);
    }

    #[test]
    fn only_pages_that_are_read_outlast_the_aging_of_the_cache() {
        let pages = Pages::open(Memory::default(), 1 << 20).unwrap();
        let mut batch = Batch::default();
        batch.put("a", "hot");
        batch.put("b", "cold");
        pages.write(batch).unwrap();
        pages.get(b"b").unwrap();
        for _ in 0..2 {
            pages.get(b"a").unwrap();
            pages.age_cache();
        }
        assert!(pages.cache.lock().get(&"a".into()).is_some());
        assert!(pages.cache.lock().get(&"b".into()).is_none());
    }
}
