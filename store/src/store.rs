//! The read handle: ranges at a revision, leases, pinned snapshots.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::decoder::Decoder;
use crate::engine::memory::Memory;
use crate::engine::pages::Pages;
use crate::engine::sled::Sled;
use crate::engine::{Engine, EngineError, EngineKind};
use crate::hub::Hub;
use crate::index::WatchIndex;
use crate::rows;
use crate::spill::Spill;
use crate::types::{KeyValue, RangeRequest, RangeResponse};
use crate::view::{Pin, View};
use crate::writer::{BATCH_BYTES, Writer};

/// How to open a store.
#[derive(Debug, Clone)]
pub struct Options {
    /// The engine underneath.
    pub backend: EngineKind,
    /// Bytes of recent events kept in memory for each watched range; older ones are made anew from the history.
    pub watch_buffer: usize,
    /// Bytes of memory for what changed lately, about, or a sixteenth of the state if that is more.
    /// History that does not fit is compacted early, beginning with the oldest.
    pub memory: usize,
    /// What [`Store::watch_indexed`] selects by.
    pub watch_index: Option<WatchIndex>,
}

/// Rows that a range makes room for at once, at most.
const RESERVED_ROWS: usize = 32;
const WATCH_BUFFER: usize = 1 << 20;
/// sled's own cache, of the index of pages.
const SLED_CACHE: u64 = 1 << 20;
/// A busy server is to stay below 64 MiB, programs and caches included; `--example churn` of `coracle-raft` shows what it takes.
const MEMORY: usize = 10 << 20;
/// Bytes of unpacked rows.
pub const ROW_CACHE: u64 = 4 << 20;

impl Options {
    /// Everything in memory.
    pub fn memory() -> Self {
        Options { backend: EngineKind::Memory, watch_buffer: WATCH_BUFFER, memory: MEMORY, watch_index: None }
    }

    /// sled in `dir`.
    pub fn sled(dir: impl Into<std::path::PathBuf>) -> Self {
        let backend = EngineKind::Sled { dir: dir.into(), cache_capacity: ROW_CACHE };
        Options { backend, ..Options::memory() }
    }
}

/// A read, or the store itself, failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The revision asked for has been compacted; `compacted` is the oldest that can be read.
    #[error("required revision has been compacted")]
    Compacted { compacted: u64 },
    /// The revision asked for lies ahead; `revision` is the newest.
    #[error("required revision is a future revision")]
    FutureRevision { revision: u64 },
    /// A snapshot is taking the place of the state; nothing can be read for a moment.
    #[error("the state is being replaced by a snapshot from the leader; try again")]
    Restoring,
    /// A row does not have the form that this program writes.
    #[error("the materialised state is damaged at row {row:?}")]
    Damaged { row: Bytes },
    /// The decoder of [`Store::set_decoder`] refused a value.
    #[error("{key} cannot be read: {why}")]
    Undecodable { key: String, why: String },
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl StoreError {
    pub(crate) fn damaged(row: &Bytes) -> Self {
        StoreError::Damaged { row: row.clone() }
    }
}

pub(crate) struct Lease {
    pub ttl_seconds: u64,
    pub deadline: Instant,
}

impl Lease {
    pub(crate) fn new(ttl_seconds: u64) -> Self {
        Lease { ttl_seconds, deadline: Instant::now() + Duration::from_secs(ttl_seconds) }
    }
}

pub(crate) struct Shared {
    pub view: View,
    /// The newest revision that readers may see; advanced after its rows are in the view and its events in the rings.
    pub revision: AtomicU64,
    /// Revisions below this one are gone.
    pub compacted: AtomicU64,
    /// Odd while a snapshot takes the place of the state.
    pub generation: AtomicU64,
    pub hub: Hub,
    pub watch_index: Option<WatchIndex>,
    pub decoder: OnceLock<Decoder>,
    pub leases: Mutex<HashMap<u64, Lease>>,
}

/// The read handle; cheap to clone, usable from any thread.
#[derive(Clone)]
pub struct Store {
    pub(crate) shared: Arc<Shared>,
}

impl Store {
    /// Opens the engine and reads where it stands. There is exactly one [`Writer`] to a store.
    pub fn open(options: Options) -> Result<(Store, Writer), StoreError> {
        let engine: Box<dyn Engine> = match &options.backend {
            EngineKind::Memory => Box::new(Memory::default()),
            EngineKind::Sled { dir, cache_capacity } => {
                let capacity = usize::try_from(*cache_capacity).unwrap_or(usize::MAX);
                Box::new(Pages::open(Sled::open(dir, SLED_CACHE)?, capacity)?)
            }
        };
        let refused = |why: &str| EngineError { doing: "opening the state", source: why.into() };
        if engine.get(rows::UNFINISHED)?.is_some() {
            return Err(refused("the last checkpoint was interrupted").into());
        }
        let (format, meta) = (engine.get(rows::FORMAT)?, engine.get(rows::META)?);
        if meta.is_some() && format.as_deref() != Some(rows::VERSION) {
            return Err(refused("another version of this program wrote it").into());
        }
        let revision = rows::number(engine.get(rows::REVISION)?);
        let mut leases = HashMap::new();
        for row in engine.scan(Bytes::from_static(b"l/"), Bytes::from_static(b"l0")) {
            let (key, value) = row?;
            let id = rows::lease_of(&key).ok_or_else(|| StoreError::damaged(&key))?;
            leases.insert(id, Lease::new(rows::number(Some(value))));
        }
        let store = Store {
            shared: Arc::new(Shared {
                view: View::start(engine, options.memory)?,
                revision: AtomicU64::new(revision),
                // The engine has no history.
                compacted: AtomicU64::new(revision),
                generation: AtomicU64::new(0),
                hub: Hub::new(options.watch_buffer),
                watch_index: options.watch_index,
                leases: Mutex::new(leases),
                decoder: OnceLock::new(),
            }),
        };
        Ok((store.clone(), Writer::new(store, Spill::new(&options.backend), meta.unwrap_or_default())))
    }

    /// The newest revision that reads see; 0 before the first write.
    pub fn revision(&self) -> u64 {
        self.shared.revision.load(Ordering::Acquire)
    }

    /// The oldest revision that can be read.
    pub fn compacted_revision(&self) -> u64 {
        self.shared.compacted.load(Ordering::Acquire)
    }

    /// Bytes that the engine occupies.
    pub fn size(&self) -> Result<u64, StoreError> {
        Ok(self.shared.view.core.engine.size()?)
    }

    /// The newest value of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, StoreError> {
        self.undisturbed(|| {
            loop {
                let revision = self.revision();
                let mut found = self.shared.view.get(key, revision)?;
                // Else history may have passed the revision meanwhile.
                if self.compacted_revision() <= revision {
                    found.iter_mut().try_for_each(|kv| self.decode(kv))?;
                    return Ok(found);
                }
            }
        })
    }

    /// Reads; fails when a snapshot takes the place of the state meanwhile.
    pub(crate) fn undisturbed<T, E: From<StoreError>>(&self, read: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let generation = self.shared.generation.load(Ordering::Acquire);
        if generation % 2 == 1 {
            return Err(StoreError::Restoring.into());
        }
        let result = read();
        // The reads above must not be seen to happen after this one.
        std::sync::atomic::fence(Ordering::Acquire);
        if self.shared.generation.load(Ordering::Relaxed) == generation {
            result
        } else {
            Err(StoreError::Restoring.into())
        }
    }

    /// Reads the keys of a range as of one revision.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        let mut response = self.range_stored(request)?;
        if self.decodes(&request.start, &request.end) {
            response.kvs.iter_mut().try_for_each(|kv| self.decode(kv))?;
        }
        Ok(response)
    }

    /// As [`Store::range`], with the values as they are stored.
    pub fn range_stored(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.undisturbed(|| self.read_range(request))
    }

    fn read_range(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        let (revision, _pin) = loop {
            let newest = self.revision();
            let revision = request.revision.unwrap_or(newest);
            if revision > newest {
                return Err(StoreError::FutureRevision { revision: newest });
            }
            // Pinned first: what is there after that stays.
            let pin = self.shared.view.pin(revision);
            match self.check_not_compacted(revision) {
                Ok(()) => break (revision, pin),
                // The newest one grew old in between.
                Err(_) if request.revision.is_none() => {}
                Err(error) => return Err(error),
            }
        };
        let limit = if request.limit == 0 { usize::MAX } else { request.limit };
        let mut bytes = if request.bytes == 0 { usize::MAX } else { request.bytes };
        let mut answer = RangeResponse { revision, kvs: Vec::new(), more: false, count: 0 };
        let mut live = self.shared.view.live(&request.start, &request.end, revision);
        while let Some(kv) = live.next() {
            let mut kv = kv?;
            if answer.kvs.len() == limit || bytes == 0 {
                answer.more = true;
                if request.count {
                    answer.count = 1 + live.count_keys()?;
                }
                break;
            }
            bytes = bytes.saturating_sub(kv.value.len());
            if request.keys_only {
                kv.value = Bytes::new();
                // A part of a page would keep the values of that page in memory.
                kv.key = Bytes::copy_from_slice(&kv.key);
            }
            if answer.kvs.is_empty() && request.bytes != 0 {
                answer.kvs.reserve_exact((bytes / kv.value.len().max(1) + 2).min(limit).min(RESERVED_ROWS));
            }
            answer.kvs.push(kv);
        }
        answer.count += answer.kvs.len() as u64;
        Ok(answer)
    }

    fn check_not_compacted(&self, revision: u64) -> Result<(), StoreError> {
        let compacted = self.compacted_revision();
        if revision < compacted { Err(StoreError::Compacted { compacted }) } else { Ok(()) }
    }

    /// Leases whose time is up. Only a leader acts on them, by [`crate::Command::LeaseRevoke`]; after a restart every
    /// lease has its full duration again, as in etcd.
    pub fn expired_leases(&self, now: Instant) -> Vec<u64> {
        let leases = self.shared.leases.lock();
        leases.iter().filter(|(_, lease)| lease.deadline <= now).map(|(id, _)| *id).collect()
    }

    /// Keys of a lease, in groups whose values fill a batch. A revocation holds all values of its lease in memory at once, so
    /// these must be deleted before it. The rest are less than a batch, or in memory already.
    pub fn lease_overflow(&self, id: u64) -> Result<Vec<Vec<Bytes>>, StoreError> {
        let (start, end) = rows::lease_key_bounds(id);
        let prefix = start.len();
        let mut groups = Vec::new();
        let mut keys = Vec::new();
        let mut bytes = 0;
        for row in self.shared.view.core.engine.scan(start, end) {
            let found = self.shared.view.get(&row?.0[prefix..], self.revision())?;
            let Some(kv) = found.filter(|kv| kv.lease == id) else { continue };
            // A transaction names each key twice, and must fit into a log entry.
            bytes += kv.value.len().max(8 * kv.key.len());
            keys.push(kv.key);
            if bytes >= BATCH_BYTES {
                groups.push(std::mem::take(&mut keys));
                bytes = 0;
            }
        }
        Ok(groups)
    }

    /// When the next lease runs out.
    pub fn next_lease_deadline(&self) -> Option<Instant> {
        self.shared.leases.lock().values().map(|lease| lease.deadline).min()
    }

    /// Gives every lease its full duration again: a new leader has not seen the renewals of the old one.
    pub fn renew_leases(&self) {
        for lease in self.shared.leases.lock().values_mut() {
            *lease = Lease::new(lease.ttl_seconds);
        }
    }
}

/// What a snapshot must carry beside the rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The revision of the rows.
    pub revision: u64,
    /// Leases and their durations in seconds.
    pub leases: Vec<(u64, u64)>,
    /// The consensus layer's own record.
    pub meta: Bytes,
}

/// The state at one revision, kept readable until this is dropped.
pub struct Pinned {
    store: Store,
    meta: SnapshotMeta,
    generation: u64,
    _pin: Pin,
}

impl Drop for Pinned {
    fn drop(&mut self) {
        // Reading all rows has filled the cache with some that nobody else wants.
        self.store.shared.view.core.engine.drop_cache();
    }
}

impl Pinned {
    pub(crate) fn new(store: Store, meta: SnapshotMeta) -> Self {
        let pin = store.shared.view.pin(meta.revision);
        let generation = store.shared.generation.load(Ordering::Acquire);
        Pinned { store, meta, generation, _pin: pin }
    }

    /// What goes with the rows.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Every key that exists at the revision, in order; an error if a snapshot took the place of the state meanwhile.
    pub fn rows(&self) -> impl Iterator<Item = Result<KeyValue, StoreError>> + '_ {
        let replaced = || self.store.shared.generation.load(Ordering::Acquire) != self.generation;
        let end = std::iter::once_with(move || replaced().then_some(Err(StoreError::Restoring))).flatten();
        self.store.shared.view.live(b"", b"", self.meta.revision).chain(end)
    }
}
