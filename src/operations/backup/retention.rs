//! Which snapshots are deleted. Names and dates prove nothing: a file is this server's only if its header also names the present
//! incarnation of the cluster or this member, and its age is its revision.

use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Context;
use coracle_apimachinery::clock;
use coracle_apimachinery::ordering::Order;
use coracle_common::status::snapshots::Snapshot;
use coracle_raft::SnapshotPosition;
use jiff::Timestamp;

use crate::Server;
use crate::snapshots;

/// The least number of older snapshots that a pause holds.
const MIN_HELD: usize = 10;
/// A pause ends when the disk has room for fewer snapshots than this.
const MIN_FREE_SNAPSHOTS: u64 = 20;
/// Files that must pass their checksums before older ones are deleted.
const MAX_VERIFIED: usize = 5;
/// Snapshots from before restores and resets that stay beyond the retention, so that trying one after another displaces none.
pub(crate) const EXTRA_FORMER: usize = 20;

/// How many snapshots of a series stay.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The newest.
    pub(crate) keep: usize,
    /// Whether the oldest stay too.
    pub(crate) is_paused: bool,
    /// Whether files from before a restore or reset are counted separately.
    pub(crate) spares_former: bool,
}

impl Policy {
    /// For a command.
    pub fn exactly(keep: usize) -> Policy {
        Policy { keep, is_paused: false, spares_former: false }
    }

    /// A wrong clock may take snapshots in quick succession, and without a majority all are equal. Neither may displace earlier ones.
    pub fn automatic(server: &Server, keep: usize) -> Policy {
        Policy { keep, is_paused: !clock::is_trusted() || !server.node.has_majority(), spares_former: true }
    }

    /// The positions to delete among `count` snapshots, oldest first.
    pub(crate) fn expired(self, count: usize) -> Range<usize> {
        let end = count.saturating_sub(self.keep);
        let held = if self.is_paused { self.keep.max(MIN_HELD) } else { 0 };
        held.min(end)..end
    }

    /// As [`Policy::expired`], for the snapshots from before a restore or reset.
    fn expired_former(self, count: usize) -> Range<usize> {
        Policy { keep: self.keep.saturating_add(EXTRA_FORMER), ..self }.expired(count)
    }
}

/// Returns when the clock is trusted. A machine that is off every night takes its snapshot during a pause, and prunes after it.
pub(crate) async fn clock_trusted() {
    let mut steps = clock::steps();
    while !clock::is_trusted() {
        steps.next().await;
    }
}

/// The server whose snapshots are pruned.
pub struct Author {
    /// Its name.
    pub name: String,
    /// Its member ID, which a restore keeps only on the same machine.
    pub id: u64,
    /// Where its store is now.
    pub position: SnapshotPosition,
}

impl Author {
    pub(crate) fn of(server: &Server) -> Author {
        let position =
            SnapshotPosition { incarnation: server.node.cluster(), revision: server.node.store().revision() };
        Author { name: server.name.clone(), id: server.node.id(), position }
    }
}

/// A server's snapshots, oldest first.
pub(crate) struct Own {
    /// From before its last restore or reset.
    former: Vec<Snapshot>,
    pub(crate) present: Vec<Snapshot>,
}

/// This server's snapshots with this prefix, or with an empty one all of them. Blocks.
pub(crate) fn own(author: &Author, dir: &Path, prefix: &str) -> anyhow::Result<Own> {
    let (suffix, now) = (format!("-{}", author.name), Timestamp::now());
    let ranked = snapshots::list(dir)?.into_iter().filter_map(|snapshot| {
        let (series, seconds) = snapshot.name.rsplit_once('-')?;
        series.strip_suffix(&suffix).filter(|found| prefix.is_empty() || *found == prefix)?;
        let (seconds, head) = (seconds.parse::<i64>().ok()?, coracle_raft::snapshot_head(&snapshot.path).ok()?);
        let is_present = head.cluster == author.position.incarnation;
        let is_member = is_present || head.members.iter().any(|member| member.id == author.id);
        // A later revision than the store's is from a clone, or from before the disk was rolled back.
        let is_own = is_member && head.revision <= author.position.revision;
        let is_plausible = seconds <= now.as_second() + snapshots::MAX_POSTDATING;
        is_own.then_some(((is_present, head.revision, is_plausible, seconds), snapshot))
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.order_by(|a, b| a.0.cmp(&b.0));
    let boundary = ranked.partition_point(|((is_present, ..), _)| !is_present);
    let mut former: Vec<_> = ranked.into_iter().map(|(_, snapshot)| snapshot).collect();
    Ok(Own { present: former.split_off(boundary), former })
}

/// Deletes this server's older snapshots with this prefix, and returns them. `newest` has just been written.
///
/// # Errors
/// The directory cannot be read, or a file cannot be deleted; the others are deleted regardless.
pub async fn prune(
    server: &Server,
    dir: &Path,
    prefix: &str,
    policy: Policy,
    newest: Option<PathBuf>,
) -> anyhow::Result<Vec<Snapshot>> {
    let (author, dir, prefix) = (Author::of(server), dir.to_owned(), prefix.to_owned());
    coracle_tasks::spawn_blocking(move || prune_files(&author, &dir, &prefix, policy, newest.as_deref())).await?
}

/// As [`prune`], also for a stopped server. Blocks.
///
/// # Errors
/// As [`prune`].
pub fn prune_files(
    author: &Author,
    dir: &Path,
    prefix: &str,
    mut policy: Policy,
    newest: Option<&Path>,
) -> anyhow::Result<Vec<Snapshot>> {
    if policy.keep == usize::MAX {
        return Ok(Vec::new());
    }
    let Own { mut former, present: mut all } = own(author, dir, prefix)?;
    if !policy.spares_former {
        all = [std::mem::take(&mut former), all].concat();
    }
    if let Some(at) = all.iter().position(|snapshot| Some(snapshot.path.as_path()) == newest) {
        all[at..].rotate_left(1);
    }
    if let (Ok(disk), Some(last)) = (coracle_common::room::measure(dir), all.last()) {
        let free = disk.available.bytes;
        policy.is_paused &= free / MIN_FREE_SNAPSHOTS >= last.size;
    }
    let range = expired(all.len(), policy, &|at| coracle_raft::check_snapshot(&all[at].path).is_ok());
    let deleted = [&former[policy.expired_former(former.len())], &all[range]].concat();
    let mut result = Ok(());
    for Snapshot { path, .. } in &deleted {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            removed => result = result.and(removed.with_context(|| format!("delete {}", path.display()))),
        }
    }
    result.map(|()| deleted)
}

/// As [`Policy::expired`], but damaged files do not count as kept.
fn expired(count: usize, mut policy: Policy, is_intact: &dyn Fn(usize) -> bool) -> Range<usize> {
    let mut missing = policy.keep.min(MAX_VERIFIED);
    for at in (0..count).rev() {
        if missing == 0 || policy.expired(count).is_empty() {
            break;
        }
        if is_intact(at) { missing -= 1 } else { policy.keep += 1 }
    }
    policy.expired(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_files_do_not_displace_good_ones() {
        assert_eq!(expired(6, Policy::exactly(2), &|_| true), 0..4);
        assert_eq!(expired(6, Policy::exactly(2), &|at| at < 3 || at == 5), 0..2);
        assert_eq!(expired(6, Policy::exactly(2), &|_| false), 0..0);
        assert_eq!(expired(6, Policy::exactly(0), &|_| false), 0..6);
    }

    #[test]
    fn a_pause_holds_the_oldest_and_is_bounded() {
        let paused = |keep, count| Policy { keep, is_paused: true, spares_former: true }.expired(count);
        assert!(paused(5, 15).is_empty() && paused(usize::MAX, 15).is_empty());
        assert_eq!([paused(5, 16), paused(5, 100), paused(30, 100)], [10..11, 10..95, 30..70]);
    }

    #[test]
    fn trying_one_restore_after_another_displaces_no_former_snapshot() {
        assert_eq!([25, 27].map(|count| Policy::exactly(5).expired_former(count)), [0..0, 0..2]);
    }
}
