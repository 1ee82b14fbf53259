//! The state machine: committed entries go to the apply thread, which owns the store's writer.
//!
//! The async side ([`StateMachine`]) is what openraft talks to; it gathers entries into batches. The thread applies each
//! batch with one atomic write that also holds the new position, answers the waiting clients, and uses idle moments to
//! remove compacted history.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::thread::JoinHandle;
use std::time::Instant;

use bytes::Bytes;
use coracle_store::writer::BATCH_BYTES;
use coracle_store::{Pinned, StoreError, Writer, idle};
use futures::{Stream, StreamExt, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::applied::Applied;
use crate::entry::{Proposal, RaftLogId, SnapshotMeta, StoredMembership, TypeConfig, from_raft_id, to_raft_id};
use crate::log::{Growth, Log};
use crate::member::Identity;
use crate::pending::Pending;
use crate::snapshot::{self, Reader, SnapshotError, SnapshotFile};
use crate::wal::LogId;

/// Commands in one batch, about: more means fewer writes to the engine, fewer means answers sooner.
const BATCH: usize = 1024;
/// Events forgotten by one step of a compaction; a step takes well under a millisecond.
const COMPACT_STEP: usize = 128;

/// What the snapshot files and everyone who needs them share.
pub(crate) struct Snapshots {
    pub dir: PathBuf,
    pub current: Mutex<Option<SnapshotFile>>,
    pub growth: Arc<Growth>,
    /// Bytes of log from one snapshot to the next, at least.
    distance: u64,
}

impl Snapshots {
    pub fn new(dir: PathBuf, distance: u64, current: Option<SnapshotFile>, growth: Arc<Growth>) -> Self {
        let snapshots = Snapshots { dir, current: Mutex::new(None), growth, distance };
        snapshots.growth.set_limit(distance);
        if let Some(current) = current {
            snapshots.advance(current);
        }
        snapshots
    }

    /// Index of the last entry that the current snapshot covers.
    pub fn covered(&self) -> Option<u64> {
        self.current.lock().as_ref().and_then(|file| file.applied.last).map(|id| id.index)
    }

    /// A file was completed: it becomes the current one and takes the place of older ones. A build that began before a
    /// newer snapshot came from the leader may end after it; its file goes.
    fn advance(&self, file: SnapshotFile) {
        let newest = {
            let mut current = self.current.lock();
            if current.as_ref().is_none_or(|known| known.applied.last <= file.applied.last) {
                self.growth.set_limit(self.distance.max(file.live_bytes));
                *current = Some(file);
            }
            current.as_ref().map(|newest| newest.path.clone())
        };
        // Without the lock: the disk may take its time, and nothing as new as the current one goes.
        if let Some(newest) = newest
            && let Err(error) = snapshot::remove_before(&self.dir, &newest)
        {
            tracing::warn!(%error, "removing old snapshots failed");
        }
    }
}

/// Consecutive entries. Only the last one may change the membership.
struct Batch {
    before: Applied,
    proposals: Vec<(LogId, Proposal)>,
    /// The encoded position after all entries.
    after: Bytes,
}

impl Batch {
    /// The encoded position after the first `count` proposals.
    fn position(&self, count: usize) -> Bytes {
        if count == self.proposals.len() {
            return self.after.clone();
        }
        let last = self.proposals[..count].last().map(|(id, _)| *id).or(self.before.last);
        Applied { last, ..self.before.clone() }.encode()
    }
}

enum Job {
    Apply {
        batch: Box<Batch>,
        done: oneshot::Sender<io::Result<()>>,
    },
    Pin(oneshot::Sender<Pinned>),
    /// Without the checkpoint that a snapshot needs.
    PinForHash(oneshot::Sender<Pinned>),
    Restore {
        path: PathBuf,
        done: oneshot::Sender<io::Result<()>>,
    },
    Stop,
}

/// Handle to the apply thread.
pub(crate) struct ApplyThread {
    jobs: Sender<Job>,
    thread: Mutex<Option<JoinHandle<io::Result<()>>>>,
    /// Has a receiver while the [`StateMachine`] exists.
    machine: watch::Sender<()>,
}

impl ApplyThread {
    /// Starts the thread. `broken` is called once if the engine fails: the state must not be used after a restart.
    pub fn start(
        writer: Writer,
        pending: Arc<Pending>,
        broken: impl FnOnce() + Send + 'static,
    ) -> io::Result<ApplyThread> {
        let (jobs, queue) = mpsc::channel();
        let thread = std::thread::Builder::new().name("coracle-apply".to_owned()).spawn(move || {
            let served = catch_unwind(AssertUnwindSafe(|| serve(writer, &pending, &queue)));
            let served = served.unwrap_or_else(|_| Err(io::Error::other("the engine panicked")));
            if let Err(error) = &served {
                tracing::error!(%error, "the state engine failed; the state is rebuilt at the next start");
                broken();
            }
            served
        })?;
        Ok(ApplyThread { jobs, thread: Mutex::new(Some(thread)), machine: watch::Sender::new(()) })
    }

    /// The state as it is now, held readable.
    pub async fn pin(&self) -> io::Result<Pinned> {
        self.submit(Job::Pin).await
    }

    async fn submit<T>(&self, job: impl FnOnce(oneshot::Sender<T>) -> Job) -> io::Result<T> {
        let (sender, receiver) = oneshot::channel();
        let gone = || io::Error::other("the apply thread has exited");
        self.jobs.send(job(sender)).map_err(|_| gone())?;
        receiver.await.map_err(|_| gone())
    }

    /// Waits until openraft has dropped the state machine. Its worker outlives `Raft::shutdown` to apply the entries
    /// that were committed last, and reports a storage failure if this thread has stopped by then.
    pub async fn drained(&self) {
        self.machine.closed().await;
    }

    /// Ends the thread after what is queued; the state is handed to the operating system. Blocks.
    pub fn stop(&self) -> io::Result<()> {
        // An error means that it ended already; joining says why.
        let _ = self.jobs.send(Job::Stop);
        match self.thread.lock().take() {
            Some(thread) => thread.join().unwrap_or_else(|_| Err(io::Error::other("the apply thread panicked"))),
            None => Ok(()),
        }
    }
}

fn serve(mut writer: Writer, pending: &Pending, jobs: &Receiver<Job>) -> io::Result<()> {
    let mut compacting = false;
    let mut next_release = Instant::now() + idle::INTERVAL;
    loop {
        let now = Instant::now();
        if now >= next_release {
            next_release = now + idle::INTERVAL;
            writer.release_idle_memory().map_err(io::Error::other)?;
            coracle_tasks::memory::release();
        }
        let job = match jobs.try_recv() {
            Ok(job) => job,
            Err(TryRecvError::Empty) if compacting => {
                compacting = writer.compact_step(COMPACT_STEP);
                continue;
            }
            Err(TryRecvError::Empty) => match jobs.recv_timeout(next_release - now) {
                Ok(job) => job,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            },
            Err(TryRecvError::Disconnected) => return Ok(()),
        };
        match job {
            Job::Apply { batch, done } => {
                let applied = apply(&mut writer, pending, &batch);
                let failed = applied.is_err();
                // Nobody waits when the node is being stopped.
                let _ = done.send(applied);
                if failed {
                    return Err(io::Error::other("a batch could not be applied"));
                }
                compacting = writer.compact_step(COMPACT_STEP);
            }
            Job::Pin(done) => {
                // The log before the snapshot will go: the state on disk must not stay behind it.
                writer.start_checkpoint().map_err(io::Error::other)?;
                drop(done.send(writer.pin()));
            }
            Job::PinForHash(done) => drop(done.send(writer.pin())),
            Job::Restore { path, done } => drop(done.send(restore(&mut writer, &path))),
            Job::Stop => return writer.flush().map_err(io::Error::other),
        }
    }
}

/// Applies and answers, in as many steps as the size of the values requires.
fn apply(writer: &mut Writer, pending: &Pending, batch: &Batch) -> io::Result<()> {
    let decoded = batch.proposals.iter().map(|(_, proposal)| proposal.decoded().collect::<Result<Vec<_>, _>>());
    let mut entries = decoded.collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?.into_iter();
    let mut start = 0;
    loop {
        let responses = writer.apply_some(&mut entries, &|taken| batch.position(start + taken));
        let mut responses = responses.map_err(io::Error::other)?.into_iter();
        let end = batch.proposals.len() - entries.len();
        for (_, proposal) in &batch.proposals[start..end] {
            let mut own = responses.by_ref().take(proposal.commands.len());
            if let Some(ticket) = proposal.ticket {
                pending.answer(ticket, own.by_ref());
            }
            own.for_each(drop);
        }
        if end == batch.proposals.len() {
            return Ok(());
        }
        start = end;
    }
}

/// Replaces the state by a snapshot.
pub(crate) fn restore(writer: &mut Writer, path: &Path) -> io::Result<()> {
    let reader = Reader::open(path).map_err(io::Error::other)?;
    writer.restore(reader.meta.clone(), reader).map_err(io::Error::other)
}

/// openraft's side of the state.
pub(crate) struct StateMachine {
    thread: Arc<ApplyThread>,
    snapshots: Arc<Snapshots>,
    pending: Arc<Pending>,
    identity: Arc<Identity>,
    log: Log,
    applied: Applied,
    _in_use: watch::Receiver<()>,
}

impl StateMachine {
    pub fn new(
        thread: Arc<ApplyThread>,
        snapshots: Arc<Snapshots>,
        pending: Arc<Pending>,
        identity: Arc<Identity>,
        log: Log,
        applied: Applied,
    ) -> Self {
        StateMachine { _in_use: thread.machine.subscribe(), thread, snapshots, pending, identity, log, applied }
    }

    /// Applies the entries that were committed before the start. openraft would read 64 at once, whatever their size.
    pub async fn replay(&mut self) -> io::Result<()> {
        let after = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
        let log = self.log.clone();
        let entries = log.stream(after(self.applied.last)..after(log.wal().committed()));
        self.apply(entries.map_ok(|entry| (entry, None)).boxed()).await
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembership), io::Error> {
        Ok((self.applied.last.map(to_raft_id), self.applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut ended = false;
        while !ended {
            let (mut proposals, mut responders, mut commands, mut any) = (Vec::new(), Vec::new(), 0, false);
            let mut applied = Applied { cluster: self.identity.cluster(), ..self.applied.clone() };
            let mut comparisons = Vec::new();
            let mut bytes = 0;
            while commands < BATCH && bytes < BATCH_BYTES && comparisons.is_empty() {
                let Some(next) = entries.next().await else {
                    ended = true;
                    break;
                };
                let (entry, responder) = next?;
                any = true;
                responders.extend(responder);
                applied.last = Some(from_raft_id(entry.log_id));
                match entry.payload {
                    EntryPayload::Blank => {}
                    EntryPayload::Normal(mut proposal) => {
                        // The entries that come through the engine lack their commands; see `Log::entries_stream`.
                        if proposal.commands.is_empty() {
                            proposal = self.log.proposal(entry.log_id.index)?;
                        }
                        commands += proposal.commands.len();
                        comparisons = self.pending.markers.reached(&proposal);
                        bytes += proposal.size();
                        proposals.push((from_raft_id(entry.log_id), proposal));
                    }
                    EntryPayload::Membership(membership) => {
                        applied.membership = StoredMembership::new(Some(entry.log_id), membership);
                        break;
                    }
                }
            }
            if !any {
                break;
            }
            let before = Applied { cluster: applied.cluster, ..self.applied.clone() };
            let batch = Box::new(Batch { before, proposals, after: applied.encode() });
            self.thread.submit(|done| Job::Apply { batch, done }).await??;
            for comparison in comparisons {
                // Queued before the next batch, which reports a thread that has exited.
                let _ = self.thread.jobs.send(Job::PinForHash(comparison));
            }
            self.applied = applied;
            self.pending.advance(self.applied.last);
            for responder in responders {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // Pinned here, between two batches; an apply thread that is gone shows when the snapshot is built.
        let grown = self.snapshots.growth.now();
        let pinned = self.thread.submit(Job::Pin).await;
        SnapshotBuilder { pinned: Some(pinned), grown, snapshots: self.snapshots.clone() }
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let dir = self.snapshots.dir.clone();
        let file = if snapshot::is_kept(&dir, &snapshot.path) {
            snapshot
        } else {
            let adopt = move || snapshot::adopt(&dir, &snapshot.path);
            coracle_tasks::spawn_blocking(adopt).await.map_err(io::Error::other)?.map_err(io::Error::other)?
        };
        // It is durable, so it is the current one: whoever reads the state while it is replaced falls back on the file.
        self.snapshots.advance(file.clone());
        let path = file.path.clone();
        self.thread.submit(|done| Job::Restore { path, done }).await??;
        self.pending.forget_all();
        self.applied = file.applied.clone();
        self.pending.advance(self.applied.last);
        tracing::info!(file = %file.path.display(), bytes = file.live_bytes, "the state was replaced by a snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshots.current.lock().clone().map(to_raft))
    }
}

pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>;

pub(crate) fn to_raft(file: SnapshotFile) -> Snapshot {
    let last_log_id = file.applied.last.map(to_raft_id);
    let meta = SnapshotMeta { last_log_id, last_membership: file.applied.membership.clone() };
    Snapshot { meta, snapshot: file }
}

/// Writes the state, as it was when this was made, to a file.
pub(crate) struct SnapshotBuilder {
    pinned: Option<io::Result<Pinned>>,
    /// How far the log had grown by then.
    grown: (u64, u64),
    snapshots: Arc<Snapshots>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let pinned = self.pinned.take().ok_or_else(|| io::Error::other("the snapshot was already built"))??;
        let dir = self.snapshots.dir.clone();
        let write = move || snapshot::write(&dir, &pinned);
        let file = match coracle_tasks::spawn_blocking(write).await.map_err(io::Error::other)? {
            Ok(file) => {
                tracing::info!(file = %file.path.display(), bytes = file.live_bytes, "snapshot written");
                self.snapshots.advance(file.clone());
                file
            }
            // One of the leader's, which holds more, takes the state's place.
            Err(error @ SnapshotError::Store(StoreError::Restoring)) => {
                self.snapshots.current.lock().clone().ok_or_else(|| io::Error::other(error))?
            }
            Err(error) => return Err(io::Error::other(error)),
        };
        self.snapshots.growth.forget(self.grown);
        Ok(to_raft(file))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use coracle_store::{Command, Op, Options, Response, Store, Txn};

    use super::*;

    #[test]
    fn a_build_that_ends_late_leaves_the_newer_snapshot_alone() {
        let dir = tempfile::tempdir().unwrap();
        let taken = |index| {
            let (_store, mut writer) = Store::open(Options::memory()).unwrap();
            let last = Some(crate::wal::LogId { term: 2, index });
            writer.apply(Vec::new(), Applied { last, ..Applied::default() }.encode()).unwrap();
            snapshot::write(dir.path(), &writer.pin()).unwrap()
        };
        let snapshots = Snapshots::new(dir.path().to_owned(), 1 << 20, None, Arc::default());
        let (own, from_leader) = (taken(29), taken(196));
        // The leader's has its name already, but is not the current one yet.
        snapshots.advance(own.clone());
        assert!(from_leader.path.exists());
        snapshots.advance(from_leader.clone());
        assert!(!own.path.exists());
        // Or it is.
        snapshots.advance(taken(29));
        assert_eq!(snapshots.covered(), Some(196));
        assert_eq!(snapshot::newest(dir.path()).unwrap().unwrap().path, from_leader.path);
        assert!(!own.path.exists());
    }

    #[tokio::test]
    async fn a_build_whose_state_is_replaced_yields_what_replaced_it() {
        let dir = tempfile::tempdir().unwrap();
        let position = |index| Applied { last: Some(crate::wal::LogId { term: 2, index }), ..Applied::default() };
        let (_other, mut leaders) = Store::open(Options::memory()).unwrap();
        leaders.apply(Vec::new(), position(196).encode()).unwrap();
        let from_leader = snapshot::write(dir.path(), &leaders.pin()).unwrap();
        let (_store, mut writer) = Store::open(Options::memory()).unwrap();
        writer.apply(Vec::new(), position(29).encode()).unwrap();
        let snapshots = Arc::new(Snapshots::new(dir.path().to_owned(), 1 << 20, None, Arc::default()));
        let pinned = Some(Ok(writer.pin()));
        snapshots.advance(from_leader.clone());
        restore(&mut writer, &from_leader.path).unwrap();
        let mut builder = SnapshotBuilder { pinned, grown: (0, 0), snapshots };
        let built = builder.build_snapshot().await.unwrap();
        assert_eq!(built.snapshot.path, from_leader.path);
    }

    #[tokio::test]
    async fn what_can_not_be_applied_ends_the_thread_and_the_trust_in_its_state() {
        let (_store, writer) = Store::open(Options::memory()).unwrap();
        let broken = Arc::new(AtomicBool::new(false));
        let thread = {
            let broken = broken.clone();
            ApplyThread::start(writer, Arc::new(Pending::new(1, None)), move || broken.store(true, Ordering::SeqCst))
                .unwrap()
        };
        let unknown = Bytes::from_static(&[2, 0, 0, 0, 77, 0]);
        let proposals = vec![(LogId { term: 1, index: 0 }, Proposal { ticket: None, commands: Arc::new([unknown]) })];
        let batch = Box::new(Batch { before: Applied::default(), proposals, after: Bytes::new() });
        let job = |done| Job::Apply { batch, done };
        let error = thread.submit(job).await.unwrap().unwrap_err();
        assert!(error.to_string().contains("newer version"), "{error}");
        assert!(thread.submit(Job::Pin).await.is_err());
        assert!(thread.stop().is_err());
        assert!(broken.load(Ordering::SeqCst));
    }

    #[test]
    fn a_batch_that_is_split_answers_each_client_and_has_a_position_after_each_step() {
        let (_store, mut writer) = Store::open(Options::memory()).unwrap();
        let pending = Pending::new(1, None);
        let mut batch = Batch { before: Applied::default(), proposals: Vec::new(), after: "end".into() };
        let mut answers = Vec::new();
        for index in 1..=5_u64 {
            let put = Op::Put { key: index.to_string().into(), value: vec![0; BATCH_BYTES / 2].into(), lease: 0 };
            let command = crate::entry::frame_command(&Command::Txn(Txn { then: vec![put], ..Txn::default() }));
            let (reply, answer) = oneshot::channel();
            let ticket = Some(pending.register(vec![reply]).0);
            batch.proposals.push((LogId { term: 1, index }, Proposal { ticket, commands: Arc::new([command]) }));
            answers.push((index, answer));
        }
        apply(&mut writer, &pending, &batch).unwrap();
        for (index, mut answer) in answers {
            assert!(matches!(answer.try_recv(), Ok(Ok(Response::Txn(txn))) if txn.revision == index));
        }
        assert_eq!(writer.meta(), "end");
        assert_eq!(Applied::decode(batch.position(2)).unwrap().last, Some(LogId { term: 1, index: 2 }));
    }
}
