//! The log as openraft sees it: entries in the write-ahead log, the newest ones also in memory.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coracle_tasks::memory::{Charge, Component, Shrink};
use futures::{Stream, TryStreamExt};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::entry::{
    Entry, Proposal, RaftLogId, RaftVote, TypeConfig, from_raft_id, from_raft_vote, from_wal, to_raft_id, to_raft_vote,
    to_wal,
};
use crate::member::Hold;
use crate::wal::{Done, Wal};

/// Entries kept in memory after they are written, in bytes.
const CACHE: usize = 1 << 20;
/// After a pause of this length, followers and the state machine have read the cached entries.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// Bytes of entries handed out at once when the reader need not have them all.
const CHUNK: usize = 1 << 20;

/// The log; clones share it. It is its own reader.
#[derive(Clone)]
pub(crate) struct Log {
    shared: Arc<Shared>,
}

/// A [`Log`] that does not keep the directory locked.
#[derive(Clone)]
pub(crate) struct WeakLog(std::sync::Weak<Shared>);

impl WeakLog {
    pub fn new(log: &Log) -> WeakLog {
        WeakLog(Arc::downgrade(&log.shared))
    }

    pub fn upgrade(&self) -> Option<Log> {
        self.0.upgrade().map(|shared| Log { shared })
    }
}

struct Shared {
    /// Dropped first: its thread ends before the directory is free.
    wal: Wal,
    cache: Mutex<Cache>,
    growth: Arc<Growth>,
    _hold: Option<Arc<Hold>>,
}

/// How much was appended since the last snapshot; says when the next one is due.
#[derive(Default)]
pub(crate) struct Growth {
    bytes: AtomicU64,
    entries: AtomicU64,
    /// Bytes at which a snapshot is due; moves with the size of the state.
    limit: AtomicU64,
    pub due: Notify,
    /// Notified when a snapshot is written.
    pub taken: Notify,
}

/// Entries at which a snapshot is due whatever their size: each costs memory in the index of the log.
const MAX_ENTRIES: u64 = 100_000;

impl Growth {
    pub fn set_limit(&self, bytes: u64) {
        self.limit.store(bytes, Ordering::Relaxed);
    }

    /// A snapshot covers everything appended until `before` was taken.
    pub fn forget(&self, before: (u64, u64)) {
        self.bytes.fetch_sub(before.0, Ordering::Relaxed);
        self.entries.fetch_sub(before.1, Ordering::Relaxed);
        self.taken.notify_one();
    }

    pub fn now(&self) -> (u64, u64) {
        (self.bytes.load(Ordering::Relaxed), self.entries.load(Ordering::Relaxed))
    }

    pub fn is_due(&self) -> bool {
        let (bytes, entries) = self.now();
        bytes >= self.limit.load(Ordering::Relaxed) || entries >= MAX_ENTRIES
    }

    pub fn add(&self, bytes: u64, entries: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.entries.fetch_add(entries, Ordering::Relaxed);
        if self.is_due() {
            self.due.notify_one();
        }
    }
}

/// The tail of the log in memory: what is not on disk yet, and some more.
struct Cache {
    first: u64,
    entries: VecDeque<Entry>,
    bytes: usize,
    appended_at: Instant,
    charge: Charge,
}

impl Default for Cache {
    fn default() -> Self {
        let charge = Component::RaftLog.charge(0);
        Cache { first: 0, entries: VecDeque::new(), bytes: 0, appended_at: Instant::now(), charge }
    }
}

impl Cache {
    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn get(&self, index: u64) -> Option<&Entry> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    fn push(&mut self, entry: Entry) {
        if self.entries.is_empty() || self.end() != entry.log_id.index {
            self.entries.clear();
            self.bytes = 0;
            self.first = entry.log_id.index;
        }
        self.bytes += weight(&entry);
        self.entries.push_back(entry);
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.first += 1;
            self.bytes -= weight(&entry);
        }
    }

    fn evict(&mut self, wal: &Wal) {
        let limit = if self.appended_at.elapsed() < CACHE_TIME { CACHE } else { 0 };
        while self.bytes > limit
            && let Some(oldest) = self.entries.front()
            && wal.is_placed(oldest.log_id.index)
        {
            self.pop_front();
        }
        self.entries.shrink_if_sparse();
        self.charge.set(self.bytes);
    }

    fn truncate_from(&mut self, index: u64) {
        while self.end() > index.max(self.first) {
            if let Some(entry) = self.entries.pop_back() {
                self.bytes -= weight(&entry);
            }
        }
    }

    fn purge(&mut self, upto: u64) {
        while !self.entries.is_empty() && self.first <= upto {
            self.pop_front();
        }
    }
}

fn weight(entry: &Entry) -> usize {
    let payload = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.size() + 64 * proposal.commands.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 64,
    };
    payload + size_of::<Entry>()
}

impl Log {
    /// `hold` is kept until nobody writes the log any more: the engine's tasks may outlive the node by a little.
    pub fn new(wal: Wal, growth: Arc<Growth>, hold: Option<Arc<Hold>>) -> Self {
        Log { shared: Arc::new(Shared { wal, cache: Mutex::default(), growth, _hold: hold }) }
    }

    pub fn wal(&self) -> &Wal {
        &self.shared.wal
    }

    /// Frees the cached entries if nothing was appended lately.
    pub fn trim_cache(&self) {
        self.shared.cache.lock().evict(&self.shared.wal);
    }

    /// Returns when all earlier writes are durable.
    pub async fn flush(&self) -> io::Result<()> {
        // Only an entry that does not fit is rejected.
        durable(|done| drop(self.wal().append(Vec::new(), done))).await
    }

    /// Whether the entry is a membership. None if it is absent or unreadable.
    pub fn is_membership(&self, index: u64) -> Option<bool> {
        Some(matches!(self.entry(index).ok()??.payload, EntryPayload::Membership(_)))
    }

    fn entry(&self, index: u64) -> io::Result<Option<Entry>> {
        if let Some(entry) = self.shared.cache.lock().get(index) {
            return Ok(Some(entry.clone()));
        }
        match self.shared.wal.read(index)? {
            Some((id, payload)) => from_wal(id, payload).map(Some),
            None => Ok(None),
        }
    }

    /// Entries from `start` on, up to `end` or about [`CHUNK`] bytes; at least one if it is there.
    fn chunk(&self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in start..end {
            let Some(entry) = self.entry(index)? else { break };
            bytes += weight(&entry);
            entries.push(entry);
            if bytes >= CHUNK {
                break;
            }
        }
        Ok(entries)
    }

    /// Reads a range in chunks.
    pub fn stream(&self, range: impl RangeBounds<u64> + Clone) -> impl Stream<Item = io::Result<Entry>> {
        // What is applied is read here. What is known to be committed must be there: leaving it out would lose it for good.
        let needed = self.shared.wal.committed().map_or(0, |committed| committed.index + 1);
        let (first, last) = self.clamp(range.clone());
        let (start, end) = match (range.start_bound(), range.end_bound()) {
            (Bound::Included(start), Bound::Excluded(end)) if *start < needed => (*start, last.max(needed.min(*end))),
            _ => (first, last),
        };
        let state = (self.clone(), start, end, Vec::new().into_iter());
        futures::stream::unfold(state, move |(log, at, end, mut ready)| async move {
            if let Some(entry) = ready.next() {
                return Some((Ok(entry), (log, at, end, ready)));
            }
            if at >= end {
                return None;
            }
            if at > start {
                // A long range must not occupy the thread.
                tokio::task::yield_now().await;
            }
            match log.chunk(at, end) {
                Ok(chunk) => {
                    let next = at + chunk.len() as u64;
                    let mut ready = chunk.into_iter();
                    match ready.next() {
                        Some(entry) => Some((Ok(entry), (log, next, end, ready))),
                        None if at < needed => Some((Err(log.missing(at)), (log, end, end, ready))),
                        None => None,
                    }
                }
                Err(error) => Some((Err(error), (log, end, end, Vec::new().into_iter()))),
            }
        })
    }

    /// The commands of a committed entry.
    pub fn proposal(&self, index: u64) -> io::Result<Proposal> {
        match self.entry(index)? {
            Some(Entry { payload: EntryPayload::Normal(proposal), .. }) => Ok(proposal),
            _ => Err(self.missing(index)),
        }
    }

    fn missing(&self, index: u64) -> io::Error {
        let (first, end) = self.shared.wal.bounds();
        let cached = {
            let cache = self.shared.cache.lock();
            (cache.first, cache.end())
        };
        let purged = self.shared.wal.purged();
        tracing::error!(index, first, end, ?cached, ?purged, "an entry to be applied is missing");
        io::Error::other(format!("log entry {index} must be applied, but the log only holds entries {first} to {end}"))
    }

    fn clamp(&self, range: impl RangeBounds<u64>) -> (u64, u64) {
        let (first, end) = self.shared.wal.bounds();
        let start = match range.start_bound() {
            Bound::Included(at) => *at,
            Bound::Excluded(at) => at + 1,
            Bound::Unbounded => 0,
        };
        let stop = match range.end_bound() {
            Bound::Included(at) => at + 1,
            Bound::Excluded(at) => *at,
            Bound::Unbounded => u64::MAX,
        };
        (start.max(first), stop.min(end))
    }
}

/// Runs a request of the log and waits until it is durable.
async fn durable(request: impl FnOnce(Done)) -> io::Result<()> {
    let (sender, receiver) = oneshot::channel();
    request(Box::new(move |result| {
        // Nobody listens any more when the node stopped meanwhile.
        let _ = sender.send(result);
    }));
    receiver.await.unwrap_or_else(|_| Err(io::Error::other("the log thread has exited")))
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = self.clamp(range);
        let mut entries = Vec::new();
        for index in start..end {
            // Purged meanwhile: the reader gets what is left, as openraft wants it.
            if let Some(entry) = self.entry(index)? {
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = self.clamp(start..end);
        self.chunk(start, end)
    }

    /// Omits the commands, which the state machine reads with [`Log::proposal`]. The engine collects 1024 entries or more before it
    /// applies them, whatever their size.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.stream(range).map_ok(|mut entry| {
            if let EntryPayload::Normal(proposal) = &mut entry.payload {
                proposal.commands = Arc::default();
            }
            entry
        })
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.shared.wal.vote().map(to_raft_vote))
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let wal = &self.shared.wal;
        Ok(LogState { last_purged_log_id: wal.purged().map(to_raft_id), last_log_id: wal.last().map(to_raft_id) })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        self.wal().times().begin_vote();
        durable(|done| self.shared.wal.save_vote(from_raft_vote(vote), done)).await?;
        self.wal().times().end_vote();
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            self.shared.wal.save_committed(from_raft_id(committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<RaftLogId>, io::Error> {
        Ok(self.shared.wal.committed().map(to_raft_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let records: Vec<_> = entries.iter().map(to_wal).collect();
        let bytes = entries.iter().map(weight).sum::<usize>() as u64;
        self.shared.growth.add(bytes, entries.len() as u64);
        {
            let mut cache = self.shared.cache.lock();
            entries.into_iter().for_each(|entry| cache.push(entry));
            cache.evict(&self.shared.wal);
            cache.appended_at = Instant::now();
        }
        self.shared.wal.append(records, Box::new(|result| callback.io_completed(result)))
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> Result<(), io::Error> {
        let from = last.map_or(0, |last| last.index + 1);
        self.shared.cache.lock().truncate_from(from);
        durable(|done| self.shared.wal.truncate_from(from, done)).await
    }

    async fn purge(&mut self, upto: RaftLogId) -> Result<(), io::Error> {
        self.shared.cache.lock().purge(upto.index);
        let upto = from_raft_id(upto);
        if !self.wal().has_synced(upto) {
            return durable(|done| self.shared.wal.purge(upto, done)).await;
        }
        // The engine sends no heartbeat while it waits here. If this record is lost, the log only keeps some old entries, and
        // if the write fails, so does the next one.
        self.wal().purge(upto, Box::new(drop));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;
    use crate::wal::{LogId, WalOptions};

    #[tokio::test]
    async fn a_committed_entry_that_is_missing_is_an_error_and_others_just_end() {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open(dir.path(), WalOptions::new(1 << 20)).unwrap();
        let mut log = Log::new(wal, Arc::default(), None);
        let blank = |index| Entry { log_id: to_raft_id(LogId { term: 1, index }), payload: EntryPayload::Blank };
        log.append((0..10).map(blank), IOFlushed::noop()).await.unwrap();
        let read = async |log: &mut Log| log.entries_stream(5..13).await.collect::<Vec<_>>().await;
        let found = read(&mut log).await;
        assert!(found.len() == 5 && found.iter().all(Result::is_ok), "{found:?}");
        log.save_committed(Some(to_raft_id(LogId { term: 1, index: 12 }))).await.unwrap();
        let found = read(&mut log).await;
        let error = found.last().unwrap().as_ref().unwrap_err().to_string();
        assert!(found.len() == 6 && error.contains("log entry 10 must be applied"), "{found:?}");
        log.purge(to_raft_id(LogId { term: 1, index: 7 })).await.unwrap();
        let found = read(&mut log).await;
        assert!(found.len() == 1 && found[0].is_err(), "{found:?}");
    }

    #[tokio::test]
    async fn entries_that_wait_to_be_applied_hold_no_commands() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::new(Wal::open(dir.path(), WalOptions::new(1 << 20)).unwrap(), Arc::default(), None);
        let command = crate::entry::frame_command(&coracle_store::Command::Compact { revision: 7 });
        let proposal = Proposal { ticket: None, commands: Arc::new([command]) };
        let log_id = to_raft_id(LogId { term: 1, index: 0 });
        log.append([Entry { log_id, payload: EntryPayload::Normal(proposal.clone()) }], IOFlushed::noop())
            .await
            .unwrap();
        let found: Vec<_> = log.entries_stream(0..1).await.try_collect().await.unwrap();
        assert_eq!(found[0].payload, EntryPayload::Normal(Proposal { ticket: None, commands: Arc::default() }));
        assert_eq!(log.proposal(0).unwrap(), proposal);
        assert!(log.proposal(1).is_err());
    }

    #[tokio::test]
    async fn an_idle_log_frees_its_cache_and_reads_from_disk() {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open(dir.path(), WalOptions::new(1 << 20)).unwrap();
        let mut log = Log::new(wal, Arc::default(), None);
        let blank = |index| Entry { log_id: to_raft_id(LogId { term: 1, index }), payload: EntryPayload::Blank };
        log.append((0..10).map(blank), IOFlushed::noop()).await.unwrap();
        log.flush().await.unwrap();
        assert_eq!(log.shared.cache.lock().entries.len(), 10);
        log.shared.cache.lock().appended_at -= CACHE_TIME;
        log.trim_cache();
        assert_eq!(log.shared.cache.lock().entries.len(), 0);
        let found: Vec<_> = log.entries_stream(0..10).await.collect().await;
        assert_eq!(found.iter().flatten().count(), 10);
    }
}
