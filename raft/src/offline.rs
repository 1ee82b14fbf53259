//! What is done to a data directory while no process works in it: restore a snapshot, make one survivor a cluster again,
//! forget everything but who one is.
//!
//! Each makes a new incarnation of the cluster, or leaves the old one (see [`crate::member`]). A marker file lies in the
//! directory while one is under way: a member doesn't start on what a power cut left half done.
//! The state that is replaced is kept first (see [`crate::aside`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, SystemTime};

use coracle_store::{KeyValue, SnapshotMeta};
use openraft::EntryPayload;

use crate::applied::Applied;
use crate::aside::{self, Reason};
use crate::entry::{Membership, StoredMembership, from_wal, to_raft_id, to_wal};
use crate::files;
use crate::member::{self, Member};
use crate::membership::{Contact, Peer};
use crate::node::start::snapshot_dir;
use crate::snapshot::{self, Reader, SnapshotError};
use crate::view;
use crate::wal::{self, LogId, Vote, Wal, WalError, WalOptions};

const MARKER: &str = "unfinished";
const RESET: &str = "a reset";
const FORGET: &str = "removing the data of a former cluster";
const SET_ASIDE: &str = "setting the state aside";
const RESTORED: &str = "restored.tmp";
/// How far the revision jumps at a restore or reset: more than any cluster writes between a snapshot and its end, so
/// that no revision ever stands for two states.
pub(crate) const JUMP: u64 = 1_000_000_000;
/// Restores of one snapshot on several servers begin up to this far apart, even if the clock is behind the snapshot.
const SPREAD: u64 = JUMP / 100;
/// The clock of revisions begins in 2026 and runs faster than any cluster writes. It stays below 2^53, which JSON
/// numbers hold exactly, for 2,800 years.
const CLOCK_EPOCH: Duration = Duration::from_secs(1_767_225_600);
const REVISIONS_PER_SECOND: u64 = 100_000;

/// Nothing was done, or it must be done again.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// A process works in the directory.
    #[error("the data directory {} is in use: stop the server first", .0.display())]
    InUse(PathBuf),
    /// There is nothing in it.
    #[error("the data directory {} contains no cluster data", .0.display())]
    NoData(PathBuf),
    /// The member has no vote, so it may lack what was acknowledged.
    #[error(
        "this member was a learner or had been removed: it may lack writes that were acknowledged. Reset a voting \
         member, or restore a snapshot"
    )]
    NoVote,
    /// It is a cluster of one already.
    #[error("this member is already a single-member cluster; there is nothing to reset")]
    Alone,
    /// The snapshot file is not what was written.
    #[error("the snapshot {} can't be restored: {what}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        what: String,
    },
    /// The operating system refused.
    #[error("{action} {}", path.display())]
    Io {
        /// What was being done.
        action: &'static str,
        /// To which file.
        path: PathBuf,
        /// Its answer.
        #[source]
        source: io::Error,
    },
    /// The member's own snapshot can't be read.
    #[error("reading the snapshot")]
    Snapshot(#[from] SnapshotError),
    /// The log can't be read or written.
    #[error("reading the log")]
    Wal(#[from] WalError),
}

pub(crate) fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OfflineError {
    let path = path.to_path_buf();
    move |source| OfflineError::Io { action, path, source }
}

/// A member's ID and incarnation from a record outside its directory. Without them, the peers of a member whose identity
/// is lost would never learn that they are superseded.
pub type LastIdentity = Option<(u64, u64)>;

/// What [`restore`] made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The member, which is a cluster of its own now.
    pub id: u64,
    /// The revision that the cluster goes on from.
    pub revision: u64,
    /// Keys.
    pub keys: u64,
    /// The copy of the state that was replaced.
    pub kept: Option<PathBuf>,
}

/// Replaces everything in a data directory by a snapshot, as a new cluster of this one member (whose identity stays).
/// The revision jumps far ahead and all history is gone: every watch has to start over. The other members of the old
/// cluster have to [`forget`] what they have.
///
/// # Errors
/// The directory is in use, or the file isn't a whole snapshot; then nothing was done. If the disk fails half-way the
/// member doesn't start until it is done again.
pub fn restore(data_dir: &Path, snapshot_file: &Path, last: LastIdentity) -> Result<Restored, OfflineError> {
    let keys = check_snapshot(snapshot_file)?;
    files::create_dir(data_dir).map_err(io_error("creating", data_dir))?;
    let _lock = lock(data_dir)?;
    let known = if data_dir.join("wal").is_dir() || last.is_none() { load(data_dir)? } else { None };
    let mut member = recall(data_dir, known, last);
    let reader = Reader::open(snapshot_file).map_err(damaged)?;
    member.reincarnate(reader.file.applied.cluster);
    let known = reader.file.applied.membership.membership().get_node(&member.id).cloned();
    let position = LogId { term: 1, index: 1 };
    let applied = Applied {
        last: Some(position),
        membership: StoredMembership::new(Some(to_raft_id(position)), alone(member.id, known.unwrap_or_default())?),
        cluster: member.cluster,
    };
    let revision = revision_after(reader.meta.revision.max(own_revision(data_dir)), SystemTime::now());
    let meta = SnapshotMeta { revision, leases: reader.meta.leases.clone(), meta: applied.encode() };
    let restored = data_dir.join(RESTORED);
    let written = snapshot::write_rows(&restored, &meta, applied, reader).map_err(OfflineError::from);
    // The part that was written must not keep a full disk full.
    let kept = written.and_then(|_| keep(data_dir, Reason::Restore)).inspect_err(|_| drop(remove(&restored)))?;
    let unfinished = begin(data_dir, "a restore").inspect_err(|_| drop(remove(&restored)))?;
    wipe(data_dir)?;
    let dir = snapshot_dir(data_dir);
    files::create_dir(&dir).map_err(io_error("creating", &dir))?;
    snapshot::adopt(&dir, &restored)?;
    // A member of a cluster has a log, be it empty.
    open_log(data_dir)?;
    member.save(data_dir).map_err(io_error("writing the identity in", data_dir))?;
    remove(&restored)?;
    end(data_dir, &unfinished)?;
    Ok(Restored { id: member.id, revision, keys, kept })
}

/// The first revision of a restored cluster. It must exceed those of earlier restores too, so that it counts as
/// the newer state. A new machine has no record of them, so the clock orders them; `known` covers a clock
/// that is behind.
pub fn revision_after(known: u64, now: SystemTime) -> u64 {
    let elapsed = now.duration_since(SystemTime::UNIX_EPOCH + CLOCK_EPOCH).unwrap_or_default();
    let fraction = u64::from(elapsed.subsec_micros()) * REVISIONS_PER_SECOND / 1_000_000;
    let clock = elapsed.as_secs() * REVISIONS_PER_SECOND + fraction;
    clock.max(known + clock % SPREAD) + JUMP
}

/// The revision of the member's own snapshot, which is not older than its last restore. 0 if it cannot be read:
/// damage must not prevent a restore.
fn own_revision(data_dir: &Path) -> u64 {
    let newest = snapshot::newest(&snapshot_dir(data_dir)).ok().flatten();
    newest.and_then(|file| Reader::open(&file.path).ok()).map_or(0, |reader| reader.meta.revision)
}

/// Reads a snapshot to its end and answers how many keys it holds.
///
/// # Errors
/// The file isn't a whole snapshot.
pub fn check_snapshot(snapshot_file: &Path) -> Result<u64, OfflineError> {
    read_snapshot(snapshot_file, |_| ())
}

/// Hands out every row of a snapshot, by key, and answers how many there were.
///
/// # Errors
/// The file isn't a whole snapshot; some rows were handed out before that was found.
pub fn read_snapshot(snapshot_file: &Path, mut each: impl FnMut(&KeyValue)) -> Result<u64, OfflineError> {
    let mut keys = 0;
    for row in Reader::open(snapshot_file).map_err(damaged)? {
        each(&row.map_err(damaged)?);
        keys += 1;
    }
    Ok(keys)
}

fn damaged(error: SnapshotError) -> OfflineError {
    match error {
        SnapshotError::Damaged { path, what } => OfflineError::Damaged { path, what: what.to_owned() },
        other => OfflineError::Snapshot(other),
    }
}

/// Makes the member of a data directory a cluster of its own, with everything in its log, whether the others had
/// confirmed it or not. For the case that a majority of the members is gone for good.
///
/// Only a snapshot with the new membership remains. Former members rejoin under their old IDs, and one that received an
/// earlier membership would vote by it: the founder would even elect itself.
///
/// # Errors
/// The directory is in use or empty, or the member had no vote, or is alone already.
pub fn reset(data_dir: &Path, last: LastIdentity) -> Result<u64, OfflineError> {
    if !data_dir.join("wal").is_dir() || is_wiping(data_dir) {
        return Err(OfflineError::NoData(data_dir.to_path_buf()));
    }
    let _lock = lock(data_dir)?;
    let known = load(data_dir)?;
    let is_known = known.is_some() || last.is_some();
    let mut member = recall(data_dir, known, last);
    if member.cluster.is_some() {
        wal::must_exist(&data_dir.join("wal"))?;
    }
    let wal = open_log(data_dir)?;
    let snapshot = crate::repair::base_snapshot(data_dir, &wal)?;
    let wrong = || io_error("reading or writing the log in", data_dir);
    let membership = last_membership(&wal).map_err(wrong())?;
    let stored = snapshot.as_ref().map(|file| file.applied.membership.membership().clone());
    let membership = membership.or(stored).ok_or_else(|| OfflineError::NoData(data_dir.to_path_buf()))?;
    // An interrupted reset may have written its membership already.
    let is_checked = is_known && unfinished(data_dir).is_none_or(|what| what != RESET);
    if is_checked && !membership.voter_ids().any(|id| id == member.id) {
        return Err(OfflineError::NoVote);
    }
    if is_checked && membership.nodes().count() == 1 {
        return Err(OfflineError::Alone);
    }
    let contact = membership.get_node(&member.id).cloned().unwrap_or_default();
    let last = wal.last().or(snapshot.and_then(|file| file.applied.last));
    let term = last.map_or(0, |last| last.term).max(wal.vote().map_or(0, |vote| vote.term)) + 1;
    let id = LogId { term, index: last.map_or(0, |last| last.index + 1) };
    drop(wal);
    keep(data_dir, Reason::Reset)?;
    member.reincarnate(None);
    let alone = alone(member.id, contact)?;
    let membership = StoredMembership::new(Some(to_raft_id(id)), alone.clone());
    let (dir, position) = (snapshot_dir(data_dir), Applied { last: Some(id), membership, cluster: member.cluster });
    let state = dir.join(RESTORED);
    crate::export::write(data_dir, &state, Some(&position)).inspect_err(|_| drop(remove(&state)))?;
    let wal = open_log(data_dir)?;
    let unfinished = begin(data_dir, RESET)?;
    let entry = openraft::Entry { log_id: to_raft_id(id), payload: EntryPayload::Membership(alone) };
    let vote = Vote { term, member: member.id, committed: false };
    wait(|done| wal.save_vote(vote, done)).map_err(wrong())?;
    wait(|done| {
        // An entry that doesn't fit drops `done`, which is an error to whoever waits.
        let _ = wal.append(vec![to_wal(&entry)], done);
    })
    .map_err(wrong())?;
    snapshot::adopt(&dir, &state)?;
    wal.save_committed(id);
    wait(|done| wal.purge(id, done)).map_err(wrong())?;
    member.save(data_dir).map_err(io_error("writing the identity in", data_dir))?;
    end(data_dir, &unfinished)?;
    Ok(member.id)
}

/// Removes everything from a data directory but the member's identity, so that it can join a cluster anew. Does nothing
/// where there is nothing. Returns the copy of the state.
///
/// # Errors
/// The directory is in use, or the disk failed; then it must be done again.
pub fn forget(data_dir: &Path) -> Result<Option<PathBuf>, OfflineError> {
    if !data_dir.is_dir() {
        return Ok(None);
    }
    let _lock = lock(data_dir)?;
    let mut member = load(data_dir)?.unwrap_or_else(|| successor(data_dir));
    let kept = keep(data_dir, Reason::Superseded)?;
    let unfinished = begin(data_dir, FORGET)?;
    wipe(data_dir)?;
    // It must not be drawn back in by those who haven't forgotten yet.
    member.leave();
    member.save(data_dir).map_err(io_error("writing the identity in", data_dir))?;
    end(data_dir, &unfinished).map(|()| kept)
}

/// Moves the state aside, damaged or not, so that the directory can join its cluster again. The member has forgotten its
/// votes, so it gets a new ID. Returns the copy of the state.
///
/// # Errors
/// The directory is in use, or the disk failed; then [`resume`] completes it.
pub fn set_aside(data_dir: &Path, reason: Reason) -> Result<Option<PathBuf>, OfflineError> {
    files::create_dir(data_dir).map_err(io_error("creating", data_dir))?;
    let _lock = lock(data_dir)?;
    let replaces = load(data_dir)?.map(|member| member.replaces).unwrap_or_default();
    let member = Member { cluster: None, replaces, ..successor(data_dir) };
    let kept = keep(data_dir, reason)?;
    let unfinished = begin(data_dir, SET_ASIDE)?;
    wipe(data_dir)?;
    member.save(data_dir).map_err(io_error("writing the identity in", data_dir))?;
    end(data_dir, &unfinished).map(|()| kept)
}

/// Gives up the incarnation `from`, so that the directory can join `to` again, which that had replaced. As after
/// [`set_aside`], the member has a new ID. Returns the copy of the state.
///
/// # Errors
/// The directory is in use, or the disk failed; then it must be done again.
pub fn revert(data_dir: &Path, from: u64, to: u64) -> Result<Option<PathBuf>, OfflineError> {
    let kept = set_aside(data_dir, Reason::Superseded)?;
    let _lock = lock(data_dir)?;
    let mut member = Member::load(data_dir).map_err(io_error("reading the identity in", data_dir))?;
    member.replaces.retain(|incarnation| ![from, to].contains(incarnation));
    member.replaces.push(from);
    member.save(data_dir).map_err(io_error("writing the identity in", data_dir))?;
    Ok(kept)
}

/// Completes an interrupted [`forget`] or [`set_aside`], which no administrator is there to repeat.
///
/// # Errors
/// As theirs.
pub fn resume(data_dir: &Path) -> Result<(), OfflineError> {
    match unfinished(data_dir).as_deref() {
        Some(FORGET) => forget(data_dir).map(drop),
        // The copy exists already, so the reason is not used.
        Some(SET_ASIDE) => set_aside(data_dir, Reason::Retired).map(drop),
        _ => Ok(()),
    }
}

/// Writes the state of a member that does not run to a snapshot file. Its contents are durable afterwards.
///
/// # Errors
/// The directory is in use, empty or damaged, or the file cannot be written.
pub fn export(data_dir: &Path, file: &Path) -> Result<(), OfflineError> {
    if !data_dir.join("wal").is_dir() || is_wiping(data_dir) {
        return Err(OfflineError::NoData(data_dir.to_path_buf()));
    }
    let _lock = lock(data_dir)?;
    crate::export::write(data_dir, file, None)
}

/// The member's ID and the incarnation of its cluster, if the directory has a log and they can be read.
pub fn identity(data_dir: &Path) -> Option<(u64, Option<u64>)> {
    let member = data_dir.join("wal").is_dir().then(|| Member::load(data_dir))?.ok()?;
    Some((member.id, member.cluster))
}

/// Where the state in a snapshot comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotHead {
    /// The incarnation of the cluster.
    pub cluster: Option<u64>,
    /// The revision of the state.
    pub revision: u64,
    /// The members at that time.
    pub members: Vec<Peer>,
}

/// Reads the header of a snapshot.
///
/// # Errors
/// The file isn't a snapshot.
pub fn snapshot_head(snapshot_file: &Path) -> Result<SnapshotHead, OfflineError> {
    let Reader { file, meta, .. } = Reader::open(snapshot_file).map_err(damaged)?;
    let members = file.applied.membership.membership().nodes().map(|(id, contact)| Peer::new(*id, contact)).collect();
    Ok(SnapshotHead { cluster: file.applied.cluster, revision: meta.revision, members })
}

/// The identity; `None` if it is damaged.
fn load(data_dir: &Path) -> Result<Option<Member>, OfflineError> {
    match Member::load(data_dir) {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => Ok(None),
        loaded => loaded.map(Some).map_err(io_error("reading the identity in", data_dir)),
    }
}

/// A new identity, in the incarnation that the member's snapshot names.
fn successor(data_dir: &Path) -> Member {
    let cluster = snapshot::newest(&snapshot_dir(data_dir)).ok().flatten().and_then(|file| file.applied.cluster);
    Member { id: member::random(), cluster, replaces: Vec::new() }
}

/// The identity from which a new incarnation begins. Votes do not carry over, so an ID may be used again.
fn recall(data_dir: &Path, known: Option<Member>, last: LastIdentity) -> Member {
    match (known, last) {
        (Some(known), _) => Member { cluster: known.cluster.or(last.map(|(_, cluster)| cluster)), ..known },
        (None, Some((id, cluster))) => Member { id, cluster: Some(cluster), replaces: Vec::new() },
        (None, None) => successor(data_dir),
    }
}

/// Whether an interrupted operation has removed a part of the state.
fn is_wiping(data_dir: &Path) -> bool {
    unfinished(data_dir).is_some_and(|what| what != RESET)
}

/// An interrupted operation has made its copy already.
fn keep(data_dir: &Path, reason: Reason) -> Result<Option<PathBuf>, OfflineError> {
    if is_wiping(data_dir) {
        return Ok(aside::list(data_dir).pop().map(|kept| kept.path));
    }
    aside::keep(data_dir, reason).map_err(io_error("keeping the current state in", &aside::dir(data_dir)))
}

pub(crate) fn open_log(data_dir: &Path) -> Result<Wal, WalError> {
    let sync = std::sync::Arc::new(|file: &File| file.sync_data());
    Wal::open(&data_dir.join("wal"), WalOptions { segment_size: 8 << 20, sync })
}

/// What was left half done in a data directory, if anything.
pub(crate) fn unfinished(data_dir: &Path) -> Option<String> {
    fs::read_to_string(data_dir.join(MARKER)).ok()
}

fn lock(data_dir: &Path) -> Result<File, OfflineError> {
    let lock = member::lock(data_dir).map_err(io_error("locking", data_dir))?;
    lock.ok_or_else(|| OfflineError::InUse(data_dir.to_path_buf()))
}

fn begin(data_dir: &Path, what: &str) -> Result<PathBuf, OfflineError> {
    let path = data_dir.join(MARKER);
    files::write(&path, what.as_bytes()).map_err(io_error("writing", &path))?;
    Ok(path)
}

fn end(data_dir: &Path, unfinished: &Path) -> Result<(), OfflineError> {
    remove(unfinished)?;
    aside::prune(data_dir);
    files::sync_dir(data_dir).map_err(io_error("syncing", data_dir))
}

fn remove(path: &Path) -> Result<(), OfflineError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("removing", path)(error)),
        _ => Ok(()),
    }
}

/// Log, snapshots and state go.
fn wipe(data_dir: &Path) -> Result<(), OfflineError> {
    view::remove_all(data_dir).map_err(io_error("removing the state in", data_dir))?;
    for name in ["wal", "snapshot"] {
        let path = data_dir.join(name);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error("removing", &path)(error)),
            _ => {}
        }
    }
    files::sync_dir(data_dir).map_err(io_error("syncing", data_dir))
}

fn alone(id: u64, contact: Contact) -> Result<Membership, OfflineError> {
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, contact)]));
    membership.map_err(|error| io_error("creating a membership for", Path::new(""))(io::Error::other(error)))
}

/// The newest membership in the log.
fn last_membership(wal: &Wal) -> io::Result<Option<Membership>> {
    let (first, end) = wal.bounds();
    for index in (first..end).rev() {
        let Some((id, payload)) = wal.read(index)? else { continue };
        if let EntryPayload::Membership(membership) = from_wal(id, payload)?.payload {
            return Ok(Some(membership));
        }
    }
    Ok(None)
}

fn wait(request: impl FnOnce(crate::wal::Done)) -> io::Result<()> {
    let (sender, receiver) = mpsc::channel();
    request(Box::new(move |result| drop(sender.send(result))));
    receiver.recv().unwrap_or_else(|_| Err(io::Error::other("the log did not accept the entry")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_restore_begins_above_the_writes_since_an_earlier_one() {
        let first = SystemTime::UNIX_EPOCH + CLOCK_EPOCH + Duration::from_secs(86_400);
        let reached = revision_after(500, first) + 60 * 10_000;
        assert!(revision_after(500, first + Duration::from_secs(60)) > reached, "on a new machine");
        assert!(revision_after(revision_after(500, first), SystemTime::UNIX_EPOCH) > reached, "without a clock");
    }

    #[test]
    fn restores_on_two_servers_begin_at_different_revisions() {
        let first = SystemTime::UNIX_EPOCH + CLOCK_EPOCH + Duration::from_secs(86_400);
        for known in [500, revision_after(500, first)] {
            let second = revision_after(known, first + Duration::from_millis(200));
            assert_eq!(second - revision_after(known, first), 20_000);
        }
    }
}
