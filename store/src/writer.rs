//! The only one that changes state. Commands are applied in log order, a batch at a time: first their versions go into the
//! view, then events to the watchers, then the new revision to the readers.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use coracle_tasks::memory::{Charge, Component};

use crate::checkpoint::Cut;
use crate::engine::Batch;
use crate::index::Tags;
use crate::recent::{Change, Value};
use crate::rows;
use crate::spill::Spill;
use crate::store::{Lease, Pinned, SnapshotMeta, Store, StoreError};
use crate::types::{
    Command, Compare, Event, EventKind, KeyValue, Op, OpResponse, Refusal, Response, Txn, TxnResponse, in_range,
};

/// Rows written at once while a snapshot is restored.
const RESTORE_BATCH: usize = 1000;
/// A batch ends once the values that it reads and writes have this many bytes.
pub const BATCH_BYTES: usize = 4 << 20;

/// The exclusive right to write. An error of [`Writer::apply`] means that the engine failed: the state must be rebuilt.
pub struct Writer {
    pub(crate) store: Store,
    /// The consensus layer's record as of the last applied batch.
    meta: Bytes,
    /// Keys that were bound to a lease since the last checkpoint, and when.
    pub(crate) bound: BTreeMap<(u64, Bytes), u64>,
    /// Changes since the last [`Writer::compact_step`].
    pub(crate) added: usize,
    /// A checkpoint was wanted while another was under way.
    pub(crate) due: bool,
    /// The revisions at the last calls of [`Writer::release_idle_memory`] between which little was written, oldest first.
    pub(crate) quiet_since: VecDeque<u64>,
    pub(crate) charge: Charge,
    pub(crate) spill: Spill,
}

impl Writer {
    pub(crate) fn new(store: Store, spill: Spill, meta: Bytes) -> Self {
        Writer {
            store,
            meta,
            bound: BTreeMap::new(),
            added: 0,
            due: false,
            quiet_since: VecDeque::new(),
            charge: Component::StoreHistory.charge(0),
            spill,
        }
    }

    /// Applies commands in order, atomically together with `meta` (opaque; [`Writer::meta`] returns it), and returns one
    /// response for each.
    pub fn apply(&mut self, commands: Vec<Command>, meta: Bytes) -> Result<Vec<Response>, StoreError> {
        self.apply_some(&mut std::iter::once(commands), &|_| meta.clone())
    }

    /// Applies the commands of the next log entries as one batch of about [`BATCH_BYTES`], and leaves the other entries in the
    /// iterator. The caller cannot choose that batch, because a short command may delete a large value. `meta` gets the
    /// number of applied entries.
    pub fn apply_some(
        &mut self,
        entries: &mut dyn Iterator<Item = Vec<Command>>,
        meta: &dyn Fn(usize) -> Bytes,
    ) -> Result<Vec<Response>, StoreError> {
        let revision = self.store.revision();
        let mut pending = Pending::new(&self.store, &self.bound, revision);
        let mut responses = Vec::new();
        let mut taken = 0;
        while pending.bytes < BATCH_BYTES
            && let Some(commands) = entries.next()
        {
            taken += 1;
            responses.reserve(commands.len());
            for command in commands {
                responses.push(pending.command(command)?);
            }
        }
        let Pending { changes, events, revision: after, compacted, leases, restarted, .. } = pending;
        for change in &changes {
            if let Value::Plain(row) = &change.value
                && let lease @ 1.. = rows::lease_in(row)
            {
                self.bound.insert((lease, change.key.clone()), change.revision);
            }
        }
        self.added += changes.len();
        let shared = self.store.shared.clone();
        if !changes.is_empty() {
            let mut recent = shared.view.core.recent.write();
            changes.into_iter().for_each(|change| recent.push(change));
        }
        self.meta = meta(taken);
        if let Some(compacted) = compacted {
            shared.compacted.fetch_max(compacted, Ordering::AcqRel);
        }
        if !leases.is_empty() {
            let mut live = shared.leases.lock();
            for (id, ttl) in leases {
                match ttl {
                    Some(ttl) => live.insert(id, Lease::new(ttl)),
                    None => live.remove(&id),
                };
            }
        }
        let publish = || shared.revision.store(after, Ordering::Release);
        if restarted {
            shared.hub.restart(after, publish);
        } else {
            shared.hub.publish(&events, publish);
        }
        self.relieve_memory()?;
        Ok(responses)
    }

    /// The consensus layer's record as of the last applied batch; empty before the first.
    pub fn meta(&self) -> &Bytes {
        &self.meta
    }

    /// Holds the present state readable for a snapshot, while commands go on being applied.
    pub fn pin(&self) -> Pinned {
        Pinned::new(self.store.clone(), self.snapshot_meta())
    }

    fn snapshot_meta(&self) -> SnapshotMeta {
        let leases = self.store.shared.leases.lock().iter().map(|(id, lease)| (*id, lease.ttl_seconds)).collect();
        SnapshotMeta { revision: self.store.revision(), leases, meta: self.meta.clone() }
    }

    /// Replaces everything by a snapshot. Watchers are notified that their revisions are compacted.
    pub fn restore<E: From<StoreError>>(
        &mut self,
        snapshot: SnapshotMeta,
        kvs: impl Iterator<Item = Result<KeyValue, E>>,
    ) -> Result<(), E> {
        let shared = self.store.shared.clone();
        // Stays odd if this fails: what is there then must not be read.
        shared.generation.fetch_add(1, Ordering::AcqRel);
        self.bound.clear();
        shared.view.wipe().map_err(StoreError::from)?;
        let engine = &shared.view.core.engine;
        let mut batch = Batch::default();
        batch.put(rows::UNFINISHED, Bytes::new());
        engine.write(std::mem::take(&mut batch)).map_err(StoreError::from)?;
        let mut bytes = 0;
        for kv in kvs {
            let kv = kv?;
            if kv.lease != 0 {
                batch.put(rows::lease_key_row(kv.lease, &kv.key), Bytes::new());
            }
            batch.put(rows::key_row(&kv.key), rows::encode(&kv));
            bytes += kv.value.len();
            if batch.rows.len() >= RESTORE_BATCH || bytes >= BATCH_BYTES {
                bytes = 0;
                engine.write_rows(std::mem::take(&mut batch)).map_err(StoreError::from)?;
            }
        }
        for (id, ttl) in &snapshot.leases {
            batch.put(rows::lease_row(*id), ttl.to_le_bytes().to_vec());
        }
        engine.write_rows(std::mem::take(&mut batch)).map_err(StoreError::from)?;
        batch.put(rows::FORMAT, rows::VERSION);
        batch.put(rows::REVISION, snapshot.revision.to_le_bytes().to_vec());
        batch.put(rows::META, snapshot.meta.clone());
        batch.remove(rows::UNFINISHED);
        engine.write(batch).map_err(StoreError::from)?;
        *shared.leases.lock() = snapshot.leases.iter().map(|(id, ttl)| (*id, Lease::new(*ttl))).collect();
        shared.compacted.store(snapshot.revision, Ordering::Release);
        shared.hub.restart(snapshot.revision, || shared.revision.store(snapshot.revision, Ordering::Release));
        shared.generation.fetch_add(1, Ordering::AcqRel);
        self.meta = snapshot.meta;
        Ok(())
    }

    /// Begins to take what was applied so far down to the engine, after the checkpoint that may be under way. Does not wait
    /// for it.
    pub fn start_checkpoint(&mut self) -> Result<(), StoreError> {
        let view = &self.store.shared.view;
        let (_, settled) = view.progress()?;
        self.bound.retain(|_, revision| *revision > settled);
        let started = view.checkpoint(|| {
            let SnapshotMeta { revision, leases, meta } = self.snapshot_meta();
            Cut { pin: view.pin(revision), meta, leases }
        })?;
        self.due = !started;
        Ok(())
    }

    /// Hands everything to the operating system before a clean stop.
    pub fn flush(&mut self) -> Result<(), StoreError> {
        self.store.shared.view.wait()?;
        self.start_checkpoint()?;
        self.store.shared.view.wait()?;
        Ok(self.store.shared.view.core.engine.flush()?)
    }
}

/// The effect of a batch of commands that is not written yet; later commands see what earlier ones did.
struct Pending<'a> {
    store: &'a Store,
    bound: &'a BTreeMap<(u64, Bytes), u64>,
    /// The revision that readers see; what the batch starts from.
    base: u64,
    revision: u64,
    compacted: Option<u64>,
    /// Keys that the batch read or wrote; `None` for absent ones.
    heads: HashMap<Bytes, Option<KeyValue>>,
    /// Leases that the batch granted (duration) or ended (`None`).
    leases: BTreeMap<u64, Option<u64>>,
    changes: Vec<Change>,
    events: Vec<(Arc<Event>, Tags)>,
    restarted: bool,
    /// The size of the values that were read and written.
    bytes: usize,
}

impl<'a> Pending<'a> {
    fn new(store: &'a Store, bound: &'a BTreeMap<(u64, Bytes), u64>, base: u64) -> Self {
        Pending {
            store,
            bound,
            base,
            revision: base,
            compacted: None,
            heads: HashMap::new(),
            leases: BTreeMap::new(),
            changes: Vec::new(),
            events: Vec::new(),
            restarted: false,
            bytes: 0,
        }
    }

    fn command(&mut self, command: Command) -> Result<Response, StoreError> {
        match command {
            Command::Txn(txn) => return self.txn(txn),
            Command::Compact { revision } => {
                if revision > self.revision {
                    return Ok(Response::Refused(Refusal::FutureRevision));
                }
                if revision <= self.compacted.unwrap_or_else(|| self.store.compacted_revision()) {
                    return Ok(Response::Refused(Refusal::Compacted));
                }
                self.compacted = Some(revision);
            }
            Command::LeaseGrant { id, ttl_seconds } => {
                self.leases.insert(id, Some(ttl_seconds));
            }
            Command::LeaseKeepAlive { id } => match self.lease(id) {
                None => return Ok(Response::Refused(Refusal::LeaseNotFound)),
                Some(ttl) => {
                    self.leases.insert(id, Some(ttl));
                }
            },
            Command::LeaseRevoke { id } => {
                if self.lease(id).is_none() {
                    return Ok(Response::Refused(Refusal::LeaseNotFound));
                }
                self.revoke(id)?;
            }
            Command::BumpRevision { by } => {
                self.revision += by;
                self.compacted = Some(self.revision);
                self.restarted = true;
            }
        }
        Ok(Response::Done { revision: self.revision })
    }

    fn lease(&self, id: u64) -> Option<u64> {
        match self.leases.get(&id) {
            Some(ttl) => *ttl,
            None => self.store.shared.leases.lock().get(&id).map(|lease| lease.ttl_seconds),
        }
    }

    fn revoke(&mut self, id: u64) -> Result<(), StoreError> {
        self.leases.insert(id, None);
        let mut keys = BTreeSet::new();
        let (start, end) = rows::lease_key_bounds(id);
        let prefix = start.len();
        for row in self.store.shared.view.core.engine.scan(start, end) {
            keys.insert(row?.0.slice(prefix..));
        }
        let since = self.bound.range((id, Bytes::new())..).take_while(|((lease, _), _)| *lease == id);
        keys.extend(since.map(|((_, key), _)| key.clone()));
        keys.extend(
            self.heads.iter().filter(|(_, kv)| kv.as_ref().is_some_and(|kv| kv.lease == id)).map(|(k, _)| k.clone()),
        );
        let mut write = Write::at(self.revision + 1);
        for key in keys {
            // It may have been bound anew since.
            if let Some(prev) = self.head(&key)?
                && prev.lease == id
            {
                self.delete(prev, &mut write);
            }
        }
        self.finish(write);
        Ok(())
    }

    fn head(&mut self, key: &Bytes) -> Result<Option<KeyValue>, StoreError> {
        Ok(match self.heads.entry(key.clone()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(unknown) => {
                let found = self.store.shared.view.get(key, self.base)?;
                self.bytes += found.as_ref().map_or(0, |kv| kv.value.len());
                unknown.insert(found).clone()
            }
        })
    }

    fn txn(&mut self, txn: Txn) -> Result<Response, StoreError> {
        let mut succeeded = true;
        for compare in &txn.compare {
            if !self.holds(compare)? {
                succeeded = false;
                break;
            }
        }
        let ops = if succeeded { txn.then } else { txn.or_else };
        if let Err(refusal) = self.check(&ops) {
            return Ok(Response::Refused(refusal));
        }
        let mut write = Write::at(self.revision + 1);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            responses.push(match op {
                Op::Put { key, value, lease } => OpResponse::Put { prev: self.put(key, value, lease, &mut write)? },
                Op::Delete { key } => match self.head(&key)? {
                    Some(prev) => {
                        self.delete(prev.clone(), &mut write);
                        OpResponse::Delete { prev: vec![prev] }
                    }
                    None => OpResponse::Delete { prev: Vec::new() },
                },
                Op::DeleteRange { start, end } => {
                    OpResponse::Delete { prev: self.delete_range(&start, &end, &mut write)? }
                }
                Op::Get { key } => OpResponse::Get { kv: self.head(&key)? },
            });
        }
        self.finish(write);
        Ok(Response::Txn(TxnResponse { revision: self.revision, succeeded, responses }))
    }

    fn holds(&mut self, compare: &Compare) -> Result<bool, StoreError> {
        Ok(match compare {
            Compare::ModRevision { key, equals } => self.head(key)?.map_or(0, |kv| kv.mod_revision) == *equals,
            Compare::CreateRevision { key, equals } => self.head(key)?.map_or(0, |kv| kv.create_revision) == *equals,
            Compare::Version { key, equals } => self.head(key)?.map_or(0, |kv| kv.version) == *equals,
            Compare::Lease { key, equals } => self.head(key)?.map_or(0, |kv| kv.lease) == *equals,
            Compare::Value { key, equals } => self.head(key)?.is_some_and(|kv| kv.value == *equals),
        })
    }

    /// What must hold before the first operation, so that a transaction is refused whole.
    fn check(&self, ops: &[Op]) -> Result<(), Refusal> {
        let mut written = BTreeSet::new();
        for op in ops {
            if let Op::Put { key, lease, .. } = op {
                if key.is_empty() || key.contains(&0) {
                    return Err(Refusal::InvalidKey);
                }
                if *lease != 0 && self.lease(*lease).is_none() {
                    return Err(Refusal::LeaseNotFound);
                }
            }
            if let Op::Put { key, .. } | Op::Delete { key } = op
                && !written.insert(key)
            {
                return Err(Refusal::DuplicateKey);
            }
        }
        let ranges: Vec<&Op> = ops.iter().filter(|op| matches!(op, Op::DeleteRange { .. })).collect();
        let deleted = |key: &Bytes| {
            ranges.iter().any(|op| matches!(op, Op::DeleteRange { start, end } if in_range(key, start, end)))
        };
        if written.into_iter().any(deleted) { Err(Refusal::DuplicateKey) } else { Ok(()) }
    }

    fn put(&mut self, key: Bytes, value: Bytes, lease: u64, write: &mut Write) -> Result<Option<KeyValue>, StoreError> {
        let prev = self.head(&key)?;
        // A copy: a part of the command would keep all of it in memory.
        let key = prev.as_ref().map_or_else(|| Bytes::copy_from_slice(&key), |prev| prev.key.clone());
        let kv = KeyValue {
            key: key.clone(),
            value,
            create_revision: prev.as_ref().map_or(write.revision, |p| p.create_revision),
            mod_revision: write.revision,
            version: prev.as_ref().map_or(1, |p| p.version + 1),
            lease,
        };
        let row = rows::encode(&kv);
        let kv = KeyValue { value: row.slice(rows::HEADER..), ..kv };
        self.heads.insert(key, Some(kv.clone()));
        self.change(EventKind::Put, kv, prev.clone(), Value::Plain(row), write);
        Ok(prev)
    }

    fn delete(&mut self, prev: KeyValue, write: &mut Write) {
        // A copy: that of a row that was scanned would keep its page in memory.
        let key = Bytes::copy_from_slice(&prev.key);
        let gone = KeyValue {
            key: key.clone(),
            value: Bytes::new(),
            create_revision: 0,
            mod_revision: write.revision,
            version: 0,
            lease: 0,
        };
        self.heads.insert(key, None);
        self.change(EventKind::Delete, gone, Some(prev), Value::Gone, write);
    }

    fn delete_range(&mut self, start: &[u8], end: &[u8], write: &mut Write) -> Result<Vec<KeyValue>, StoreError> {
        let mut live = BTreeMap::new();
        for kv in self.store.shared.view.live(start, end, self.base) {
            let kv = kv?;
            live.insert(kv.key.clone(), kv);
        }
        for (key, head) in self.heads.iter().filter(|(key, _)| in_range(key, start, end)) {
            match head {
                Some(kv) => live.insert(key.clone(), kv.clone()),
                None => live.remove(key),
            };
        }
        let prev: Vec<KeyValue> = live.into_values().collect();
        for kv in &prev {
            self.delete(kv.clone(), write);
        }
        Ok(prev)
    }

    fn change(&mut self, kind: EventKind, kv: KeyValue, prev: Option<KeyValue>, value: Value, write: &mut Write) {
        write.events += 1;
        self.bytes += kv.value.len();
        let tags = self.store.shared.watch_index.map(|index| index.tags(&kv, prev.as_ref())).unwrap_or_default();
        self.changes.push(Change { key: kv.key.clone(), revision: write.revision, prev: prev.clone(), value, tags });
        self.events.push((Arc::new(Event::new(kind, kv, prev)), tags));
    }

    /// The revision is taken only if something was written.
    fn finish(&mut self, write: Write) {
        if write.events > 0 {
            self.revision = write.revision;
        }
    }
}

/// The revision that a transaction writes at, and how many events it has.
struct Write {
    revision: u64,
    events: u32,
}

impl Write {
    fn at(revision: u64) -> Self {
        Write { revision, events: 0 }
    }
}
