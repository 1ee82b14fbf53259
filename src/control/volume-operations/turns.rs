//! What backups that run at the same time share.
//!
//! A backup waits in this order, so none waits in a circle: its namespace, its claims, a turn for large groups, the
//! [`Exclusion`], the lock of the repository, and a turn for small uploads. Its batch ends before it returns to an earlier one.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_tasks::fair::{Lane, Owner, Turn};
use parking_lot::Mutex;
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::{Instant, timeout_at};

use crate::exclusion::{Exclusion, Obstruction};
use crate::run::Run;
use crate::space::Space;

/// The namespaces that the schedule, or one command, backs up at once.
pub(crate) const NAMESPACES_MAX: usize = 8;
/// With two, no single namespace can occupy a node. More would multiply the disk space of copies and the memory of restic.
const TURNS_PER_NODE: usize = 2;
/// A tag does not wait for an upload that has taken longer, because new uploads wait behind the tag.
const SHORT_UPLOAD: Duration = Duration::from_secs(30);

pub(crate) struct Turns {
    /// Each namespace has one turn.
    pub namespaces: Lane,
    /// The turns of each node for the copy and upload of a large group.
    large: Lane,
    /// The node of each [`LargeGroup`].
    large_groups: Mutex<Vec<String>>,
    /// The turns of each node for the upload of a small group.
    pub small: Lane,
    pub exclusion: Exclusion,
    pub space: Space,
    /// Counts the keys that were added to the repository. It is held while one is added, and while locks are removed.
    pub remedies: tokio::sync::Mutex<u64>,
    /// Each node has one turn to remove locks, so that the backups of a slow one do not all queue for `remedies`.
    pub unlocking: Lane,
    /// The snapshots that the next `restic tag` of any backup may confirm, with their new IDs afterwards.
    pub offered: Mutex<BTreeMap<String, Option<String>>>,
    pub obstruction: Mutex<Obstruction>,
    /// It mirrors restic's lock, so an exclusive lock of this cluster that a Job meets was left behind.
    lock: RwLock<()>,
    uploads: Mutex<Vec<Instant>>,
}

/// The backup of a large group. It can release its turn during hooks, while its copy still takes disk space.
pub(crate) struct LargeGroup<'a> {
    run: &'a Run,
    node: String,
    turn: Mutex<Option<Turn>>,
}

/// While it lives, no backup runs `restic tag`.
pub(crate) struct Upload<'a> {
    turns: &'a Turns,
    begun: Instant,
    _shared: RwLockReadGuard<'a, ()>,
}

/// While it lives, its snapshots are in [`Turns::offered`].
pub(crate) struct Offer<'a> {
    turns: &'a Turns,
    ids: &'a [String],
}

impl Default for Turns {
    fn default() -> Self {
        Self {
            namespaces: Lane::per_owner(1),
            large: Lane::per_owner(TURNS_PER_NODE),
            large_groups: Mutex::default(),
            small: Lane::per_owner(TURNS_PER_NODE),
            exclusion: Exclusion::default(),
            space: Space::default(),
            remedies: tokio::sync::Mutex::default(),
            unlocking: Lane::per_owner(1),
            offered: Mutex::default(),
            obstruction: Mutex::default(),
            lock: RwLock::default(),
            uploads: Mutex::default(),
        }
    }
}

impl Turns {
    pub async fn begin_upload(&self) -> Upload<'_> {
        let shared = self.lock.read().await;
        let begun = Instant::now();
        self.uploads.lock().push(begun);
        Upload { turns: self, begun, _shared: shared }
    }

    /// Returns `None` beside a long upload.
    pub async fn begin_tag(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        let oldest = self.uploads.lock().first().copied().unwrap_or_else(Instant::now);
        timeout_at(oldest + SHORT_UPLOAD, self.lock.write()).await.ok()
    }

    pub fn offer<'a>(&'a self, ids: &'a [String]) -> Offer<'a> {
        self.offered.lock().extend(ids.iter().map(|id| (id.clone(), None)));
        Offer { turns: self, ids }
    }
}

impl<'a> LargeGroup<'a> {
    /// Waits for a turn of the node.
    pub async fn begin(run: &'a Run, node: &str) -> Self {
        let turn = large_turn(run, node).await;
        run.cluster.turns.large_groups.lock().push(node.to_owned());
        Self { run, node: node.to_owned(), turn: Mutex::new(Some(turn)) }
    }

    pub fn release_turn(&self) {
        *self.turn.lock() = None;
    }

    pub async fn regain_turn(&self) {
        if self.turn.lock().is_some() {
            return;
        }
        let turn = large_turn(self.run, &self.node).await;
        *self.turn.lock() = Some(turn);
    }

    /// Whether another large group may have a copy on the node.
    pub fn is_crowded(&self) -> bool {
        self.run.cluster.turns.large_groups.lock().iter().filter(|node| **node == self.node).count() > 1
    }
}

async fn large_turn(run: &Run, node: &str) -> Turn {
    run.take_turn(&run.cluster.turns.large, Owner::new("", node), "other large backups of the node").await
}

impl Drop for LargeGroup<'_> {
    fn drop(&mut self) {
        let mut nodes = self.run.cluster.turns.large_groups.lock();
        if let Some(at) = nodes.iter().position(|node| *node == self.node) {
            nodes.swap_remove(at);
        }
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        let mut uploads = self.turns.uploads.lock();
        if let Some(at) = uploads.iter().position(|begun| *begun == self.begun) {
            uploads.remove(at);
        }
    }
}

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        self.turns.offered.lock().retain(|id, _| !self.ids.contains(id));
    }
}
