//! The node for a second copy, and when a volume gets another one.

use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_volume_types::conversion;
use coracle_volume_types::replicated::{Disk, Link, Live, Record, Replica};
use tokio::time::Instant;

use super::nodes::{NewCopy, Unfit};
use super::worker::{Current, Worker};
use crate::cluster::{Cluster, Failure};
use crate::placement::NoNode;
use crate::record::Claim;
use crate::replicated::replicas;

/// With fewer, the loss of one machine also stops the store that must decide the failover.
const VOTERS_MIN: usize = 3;
/// A volume with so many retired copies gets no new one.
const RETIRED_MAX: usize = 8;
/// How long a volume waits for its second copy before it is rebuilt on another node.
const REBUILD_DELAY: Duration = Duration::from_secs(600);
/// How long a chosen node stays the choice.
const CHOICE_MAX: Duration = Duration::from_secs(60);
const SEARCH_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));

/// Why a volume cannot get a copy now.
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error(
        "the cluster version does not allow replicated volumes yet: upgrade all servers, and run `coracle upgrade --finalize`"
    )]
    Version,
    #[error("two copies need three voting servers, of which one may be a witness, and the cluster has {0}")]
    Voters(usize),
    #[error("a migration from k3s is open: run `coracle migrate --finish`")]
    Migration,
    #[error("only a local-path volume in a folder of one node can be replicated")]
    Unsupported,
    #[error("node {0} has yet to remove an earlier copy of the volume")]
    Retired(String),
    #[error(transparent)]
    Unfit(#[from] Unfit),
    #[error("no node can hold the second copy: {0}")]
    NoNode(#[from] NoNode),
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// The search for a new secondary.
pub(super) struct Search {
    /// Since when the primary has reported no working secondary.
    deserted_since: Option<Instant>,
    chosen: Option<(Replica, Instant)>,
    pub obstacle: Option<String>,
    next: Instant,
    backoff: Backoff,
}

impl Default for Search {
    fn default() -> Self {
        Self { deserted_since: None, chosen: None, obstacle: None, next: Instant::now(), backoff: SEARCH_BACKOFF }
    }
}

impl Search {
    /// Takes in the primary's report, and returns whether the volume needs another secondary.
    /// `is_absent`: the record has none, or its Node is deleted.
    pub fn observe(&mut self, primary: Option<&Live>, is_absent: bool, now: Instant) -> bool {
        let is_deserted = primary.is_some_and(|it| match it.link {
            Link::Connected { peer_disk, .. } => peer_disk == Disk::Absent,
            Link::Standalone | Link::Waiting => true,
        });
        let deserted_since = is_deserted.then(|| self.deserted_since.unwrap_or(now));
        let is_due = is_absent || deserted_since.is_some_and(|since| now - since >= REBUILD_DELAY);
        if !is_due {
            *self = Self::default();
        }
        self.deserted_since = deserted_since;
        self.chosen.take_if(|(_, since)| now - *since > CHOICE_MAX);
        is_due
    }

    /// The plan needs it in several passes in a row.
    pub fn chosen(&self) -> Option<Replica> {
        self.chosen.as_ref().map(|(replica, _)| replica.clone())
    }
}

impl Worker {
    /// Chooses a node for the next pass, unless it is too early for another attempt.
    pub(super) async fn seek_secondary(&mut self, current: &Current, record: &Record) {
        if self.search.chosen.is_some() || Instant::now() < self.search.next {
            return;
        }
        match self.cluster.new_secondary(current, &record.primary.node, record.bytes).await {
            Ok(replica) => (self.search.chosen, self.search.obstacle) = (Some((replica, Instant::now())), None),
            Err(obstacle) => self.search.obstacle = Some(obstacle.to_string()),
        }
        self.search.next = Instant::now() + self.search.backoff.delay();
    }
}

impl Cluster {
    pub(super) fn require_version(&self) -> Result<(), Obstacle> {
        if !self.host.allows_replication() {
            return Err(Obstacle::Version);
        }
        // k3s's datastore still has the folders, and knows no copies.
        if self.is_migrating() { Err(Obstacle::Migration) } else { Ok(()) }
    }

    pub(super) fn require_quorum(&self) -> Result<(), Obstacle> {
        self.require_version()?;
        match self.host.voters() {
            voters if voters < VOTERS_MIN => Err(Obstacle::Voters(voters)),
            _ => Ok(()),
        }
    }

    /// A copy on a node that has none of this volume, not even a retired one. It needs no three voters: a second copy protects the
    /// data even where no failover could be decided.
    pub(super) async fn new_secondary(
        &self,
        current: &Current,
        primary: &str,
        bytes: u64,
    ) -> Result<Replica, Obstacle> {
        self.require_version()?;
        let mut except = retired_nodes(current)?;
        except.extend(conversion::record(&current.annotations).and_then(|record| record.secondary).map(|it| it.node));
        let group = current.claim.as_ref().map(|claim| self.replicated_group(claim)).unwrap_or_default();
        self.second_node(&group, primary, except, bytes).await.map(new_replica)
    }

    pub(super) async fn second_node(
        &self,
        group: &[Claim],
        primary: &str,
        mut except: Vec<String>,
        bytes: u64,
    ) -> Result<String, Obstacle> {
        except.push(primary.to_owned());
        let records: Vec<_> = group.iter().filter_map(|claim| self.record_of(claim)).collect();
        let preferred: Vec<_> = records.iter().flat_map(replicas).map(|replica| replica.node.clone()).collect();
        let copy = NewCopy { bytes, peer: Some(primary), preferred: &preferred };
        Ok(self.search_node(group, &except, Some(&copy)).await??)
    }
}

/// The nodes that have yet to remove a copy of the volume. It fails if they are too many.
pub(super) fn retired_nodes(current: &Current) -> Result<Vec<String>, Obstacle> {
    let mut nodes: Vec<_> = conversion::retired(&current.annotations).into_iter().map(|it| it.replica.node).collect();
    if nodes.len() >= RETIRED_MAX { Err(Obstacle::Retired(nodes.swap_remove(0))) } else { Ok(nodes) }
}

pub(super) fn new_replica(node: String) -> Replica {
    Replica { node, id: random_name() }
}

/// Sixteen hexadecimal digits.
pub(super) fn random_name() -> String {
    format!("{:016x}", rand::random::<u64>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn primary(link: Link) -> Live {
        Live {
            is_primary: true,
            is_frozen: false,
            is_mounted: true,
            disk: Disk::UpToDate,
            link,
            own: None,
            peer: None,
            backing_bytes: 1,
            mounted_bytes: 1,
            transfer: None,
        }
    }

    #[test]
    fn a_secondary_is_given_up_after_ten_unbroken_minutes_or_with_its_node() {
        let (mut search, start) = (Search::default(), Instant::now());
        let mut is_due = |link, is_absent, minutes: u64| {
            search.observe(Some(&primary(link)), is_absent, start + Duration::from_secs(60 * minutes))
        };
        let connected = |peer_disk| Link::Connected { peer_disk, percent: None };
        assert!(!is_due(Link::Waiting, false, 0));
        assert!(!is_due(Link::Waiting, false, 9));
        assert!(!is_due(connected(Disk::Inconsistent), false, 10));
        assert!(!is_due(connected(Disk::Absent), false, 11));
        assert!(is_due(Link::Standalone, false, 21));
        assert!(!is_due(connected(Disk::UpToDate), false, 22));
        assert!(is_due(connected(Disk::UpToDate), true, 22));
    }
}
