//! The record of the restore or reset that began the cluster's incarnation, and which of two such clusters prevails.

use std::cmp::Reverse;
use std::path::Path;

use anyhow::Context;
use coracle_auth::pki::record;
use coracle_raft::SnapshotHead;
use coracle_raft::id_text::{from_text, to_text};
use coracle_store::{Op, Txn};
use serde::{Deserialize, Serialize};

use super::memo::{Memo, Pending};
use super::moment::Moment;
use super::{client_writes, dispute, drill, unseen};
use crate::cluster::{Cluster, Member, REMOVED, remembered};
use crate::settings;

const KEY: &str = "/coracle/recovery";
const MAX_FORMER: usize = 16;
const MAX_EARLIER_RESETS: usize = 16;
/// Orders within this many seconds are one administrator going from server to server.
const SAME_SESSION: u64 = 60 * 60;

/// A restore or a reset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Order {
    /// The incarnation that it began. Snapshots carry the records of earlier ones.
    pub incarnation: Option<u64>,
    /// Where it was given; known from the next start on.
    pub server: Option<Member>,
    /// When it was given, in seconds since 1970.
    pub given: i64,
    /// See [`fingerprint`]; `None` for a reset.
    pub snapshot: Option<String>,
    /// No server had run in the data directory.
    pub is_new_machine: bool,
    /// The servers of before.
    pub former: Vec<Member>,
    /// IDs of those that an earlier order had left behind already. They are no evidence of a drill.
    pub superseded: Vec<String>,
    /// When the API first opened. Until then no client's write can be lost.
    pub opened: Option<i64>,
    /// The revision at the first start.
    pub revision: u64,
    /// `None` for a restore, and for a reset by an earlier version.
    pub reset: Option<Reset>,
    /// The resets that led up to this one, newest first. The servers that they left behind may still be running.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub earlier_resets: Vec<Reset>,
}

/// What separates the writes before a reset from those after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Reset {
    pub moment: Moment,
    /// The incarnation that was reset.
    pub replaced: Option<u64>,
    /// The revision of the last recorded write of a client that the reset state contains.
    pub known_write: u64,
}

/// Equal for all copies of one snapshot.
pub(crate) fn fingerprint(head: &SnapshotHead) -> String {
    format!("{:x}-{}", head.cluster.unwrap_or_default(), head.revision)
}

impl Order {
    /// The order of the current incarnation, without the servers that were removed.
    pub fn current(cluster: &Cluster) -> Option<Order> {
        let mut order = Order::stored(cluster)?;
        order.former.retain(|it| from_text(&it.id).is_some_and(|id| matches!(cluster.is_removed(id), Ok(false))));
        (order.incarnation == cluster.node.cluster()).then_some(order)
    }

    fn stored(cluster: &Cluster) -> Option<Order> {
        serde_json::from_slice(&cluster.node.store().get(KEY.as_bytes()).ok()??.value).ok()
    }

    /// The reset that left the servers of this incarnation behind.
    pub fn reset_of(&self, incarnation: u64) -> Option<&Reset> {
        self.reset.iter().chain(&self.earlier_resets).find(|reset| reset.replaced == Some(incarnation))
    }

    /// A restore inherits nothing, because it prevails over all writes.
    fn inherit_resets(&mut self, previous: &Order) {
        if self.reset.is_some() {
            self.earlier_resets.extend(previous.reset.iter().chain(&previous.earlier_resets).cloned());
            self.earlier_resets.truncate(MAX_EARLIER_RESETS);
        }
    }

    /// Stores the record in one transaction with `also`.
    pub async fn store(&self, cluster: &Cluster, mut also: Vec<Op>) -> anyhow::Result<()> {
        also.push(Op::Put { key: KEY.into(), value: serde_json::to_vec(self)?.into(), lease: 0 });
        cluster.node.txn(Txn { then: also, ..Txn::default() }).await.map(drop).context("record the restore or reset")
    }

    /// Whether it restored a snapshot of the same incarnation as `head`.
    pub fn restores_incarnation_of(&self, head: &SnapshotHead) -> bool {
        self.snapshot.as_ref().is_some_and(|own| own.split('-').next() == fingerprint(head).split('-').next())
    }

    /// Whether it was given on this server.
    pub fn is_own(&self, cluster: &Cluster) -> bool {
        self.server.as_ref().is_some_and(|server| server.id == to_text(cluster.node.id()))
    }

    fn expects(&self, other: &Order) -> bool {
        let is_former =
            |server: &Member| self.former.iter().any(|it| it.id == server.id || it.address == server.address);
        other.server.as_ref().is_some_and(is_former)
    }

    fn is_same_session(&self, other: &Order) -> bool {
        self.given.abs_diff(other.given) <= SAME_SESSION
    }

    /// Whether both are meant to be the same cluster. A new machine may be a drill, so it needs more evidence.
    fn is_rival(&self, other: &Order) -> bool {
        let is_same_snapshot = self.snapshot.is_some() && self.snapshot == other.snapshot;
        let is_unused = self.opened.is_none() || other.opened.is_none();
        match (self.expects(other) && other.expects(self), self.is_new_machine, other.is_new_machine) {
            (true, false, false) => true,
            (true, ..) => self.is_same_session(other) || (is_same_snapshot && is_unused),
            (false, true, true) => self.is_same_session(other) && is_same_snapshot,
            (false, ..) => false,
        }
    }

    /// Whether this is a new decision of the administrator and no repetition of `other`.
    fn overrules(&self, other: &Order) -> bool {
        let is_later = other.opened.is_some_and(|opened| self.given > opened.max(other.given));
        let is_other_snapshot = self.snapshot.is_some() && self.snapshot != other.snapshot;
        let is_successor = self.opened.is_some() && !self.is_same_session(other);
        !self.is_new_machine && is_later && (is_other_snapshot || is_successor)
    }
}

/// Of two clusters, each given as its order and its revision: whether the first prevails. `None` if both continue.
pub(crate) fn prevails(own: (&Order, u64), other: (&Order, u64)) -> Option<bool> {
    let rank = |(order, revision): (&Order, u64), rival: &Order| {
        let writes = order.opened.map(|_| revision.saturating_sub(order.revision));
        // Of two resets, the one with the longer log; a restore outranks both.
        let position = if order.snapshot.is_none() { order.revision } else { u64::MAX };
        (order.overrules(rival), writes, position, Reverse(order.given), order.incarnation)
    };
    own.0.is_rival(other.0).then(|| rank(own, other.0) > rank(other, own.0))
}

/// Notes an order for the next start, before the store changes. `snapshot` is `None` for a reset.
pub(crate) fn prepare(data_dir: &Path, snapshot: Option<&SnapshotHead>, is_drill: bool) -> anyhow::Result<()> {
    let incarnation = coracle_raft::identity(&settings::db(data_dir)).and_then(|(_, cluster)| cluster);
    Ok(Memo::update(data_dir, &mut |memo| {
        let saved = snapshot.iter().flat_map(|head| &head.members).map(|it| Member::new(it.id, &it.name, &it.address));
        let (present, mut former) = (remembered::read(data_dir), Vec::new());
        for member in present.iter().cloned().chain(saved).chain(memo.former.clone()) {
            if former.len() < MAX_FORMER && !former.contains(&member) {
                former.push(member);
            }
        }
        let is_superseded = |id: &String| memo.is_successor && present.iter().all(|member| member.id != *id);
        let mut order = Order {
            given: coracle_apimachinery::clock::timestamp().as_second(),
            snapshot: snapshot.map(fingerprint),
            reset: snapshot.is_none().then(|| Reset { moment: Moment::now(), replaced: incarnation, known_write: 0 }),
            is_new_machine: !record::has_copy(data_dir),
            former,
            superseded: memo.former.iter().map(|member| member.id.clone()).filter(is_superseded).collect(),
            ..Order::default()
        };
        if let Some(earlier) = &memo.pending {
            order.inherit_resets(&earlier.order);
        }
        let replaced = memo.pending.as_ref().map_or(incarnation, |earlier| earlier.replaced);
        memo.pending = Some(Pending { replaced, is_drill, order });
    })?)
}

/// At the first start after an order: stores it, and the removals of servers and purges of images that the snapshot predates.
/// The port must not be open yet.
pub(crate) async fn publish(cluster: &Cluster, data_dir: &Path) -> anyhow::Result<()> {
    let Memo { pending: Some(pending), removed, .. } = Memo::read(data_dir) else { return Ok(()) };
    let node = &cluster.node;
    if pending.replaced != node.cluster() && node.is_leader() {
        if pending.order.snapshot.is_some() {
            unseen::mark(node, pending.order.is_new_machine).await.context("mark the restored nodes as unknown")?;
        }
        let server = Some(Member::new(node.id(), &cluster.name, &cluster.address.to_string()));
        let mut order =
            Order { incarnation: node.cluster(), server, revision: node.store().revision(), ..pending.order };
        for reset in order.reset.iter_mut().chain(&mut order.earlier_resets) {
            reset.known_write = client_writes::last(node).map_or(0, |write| write.revision);
        }
        if let Some(previous) = Order::stored(cluster)
            && previous.incarnation == pending.replaced
            && !dispute::was_reset_kept(cluster, previous.incarnation)
        {
            order.inherit_resets(&previous);
        }
        let record = |id: &String| Op::Put { key: format!("{REMOVED}{id}").into(), value: "{}".into(), lease: 0 };
        let mut also: Vec<Op> = removed.iter().filter(|id| **id != to_text(node.id())).map(record).collect();
        also.push(if pending.is_drill { drill::mark("it was restored with --drill") } else { drill::unmark() });
        let (store, images) = (node.store().clone(), data_dir.join(coracle_registry::FOLDER));
        let purges = coracle_tasks::spawn_blocking(move || coracle_registry::repeat_purges(&store, &images)).await?;
        for purge in purges.context("read the purges of images")? {
            node.txn(purge).await.context("repeat the purges of images")?;
        }
        order.store(cluster, also).await?;
    }
    Ok(Memo::update(data_dir, &mut |memo| memo.pending = None)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    /// An order on server `n` of a cluster of the servers 1 to 3; an empty snapshot is a reset.
    fn order(n: u64, snapshot: &str, given: i64, opened: Option<i64>) -> Order {
        let member = |n: u64| Member::new(n, "", &format!("10.0.0.{n}:6443"));
        let snapshot = (!snapshot.is_empty()).then(|| snapshot.to_owned());
        let (server, former) = (Some(member(n)), (1..=3).map(member).collect());
        Order { incarnation: Some(n), server, given, snapshot, former, opened, ..Order::default() }
    }

    #[test]
    fn each_incarnation_is_judged_by_the_reset_that_left_it_behind() {
        let repeat = |previous: Order, n: u64| {
            let reset = Reset { moment: Moment::default(), replaced: Some(n), known_write: 10 * n };
            let mut next = Order { reset: Some(reset), ..Order::default() };
            next.inherit_resets(&previous);
            next
        };
        let third = (1..=3).fold(Order::default(), repeat);
        let known = [1, 2, 3, 4].map(|n| third.reset_of(n).map(|reset| reset.known_write));
        assert_eq!(known, [Some(10), Some(20), Some(30), None]);

        let mut restore = order(1, "a", 0, None);
        restore.inherit_resets(&third);
        assert_eq!(restore.reset_of(1), None);
        assert_eq!((4..40).fold(third, repeat).earlier_resets.len(), MAX_EARLIER_RESETS);
    }

    #[test]
    fn both_sides_agree_on_which_cluster_prevails() {
        let new = |order| Order { is_new_machine: true, ..order };
        let first = order(1, "a", 0, Some(60));
        for (what, second, writes, expected) in [
            ("the same snapshot", order(2, "a", 9 * DAY, None), 0, Some(false)),
            ("its own snapshot, while all were stopped", order(2, "b", 30, None), 0, Some(false)),
            ("another snapshot afterwards", order(2, "b", 90, None), 0, Some(true)),
            ("a reset of a server that returns", order(2, "", DAY, None), 0, Some(false)),
            ("a reset after the first was lost", order(2, "", DAY, Some(DAY)), 5, Some(true)),
            ("a partition, fewer writes", order(2, "a", 30, Some(40)), 5, Some(false)),
            ("a partition, more writes", order(2, "a", 30, Some(90)), 500, Some(true)),
            ("a new machine at a server's address", new(order(2, "b", 90, None)), 0, Some(false)),
            ("a drill", new(order(9, "a", 30, Some(40))), 500, None),
            ("a later drill at a server's address", new(order(2, "b", DAY, Some(DAY))), 500, None),
        ] {
            assert_eq!(prevails((&second, writes), (&first, 100)), expected, "{what}");
            assert_eq!(prevails((&first, 100), (&second, writes)), expected.map(|wins| !wins), "{what}");
        }
    }
}
