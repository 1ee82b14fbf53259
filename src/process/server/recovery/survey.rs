//! Requests to the servers that this one has known, whichever incarnation of the cluster they are in now. They change nothing.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::endpoint::{Endpoint, SILENCE};
use coracle_common::routes;
use coracle_raft::id_text::to_text;
use serde::{Deserialize, Serialize};

use super::client_writes::{self, LastWrite};
use super::dispute::{self, Dispute};
use super::memo::Memo;
use super::order::{Order, fingerprint};
use super::rivals;
use crate::cluster::{Cluster, Member, remembered};
use crate::keys::Keyring;
use crate::peers::{Destination, Peers};
use crate::settings;

pub(crate) const LINEAGE: Endpoint<(), Lineage> = Endpoint::new(routes::PEER_LINEAGE);
/// With this query the response does not wait for a leader.
const UNCONFIRMED: &str = "unconfirmed";
/// With this query the caller waits up to [`MAX_SLACK`] longer for a slow majority.
const WITH_SLACK: &str = "slack";
const MAX_SLACK: Duration = Duration::from_secs(20);
/// It is shorter than the time for which a caller without slack waits.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(1500);
/// For this many seconds, the same snapshot on another server is taken for a repetition.
const REPETITION_WINDOW: u64 = 24 * 60 * 60;

/// A server's view of its cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Lineage {
    pub server: Member,
    pub voters: Vec<Member>,
    pub learners: Vec<Member>,
    /// It has a majority, and is not about to give way to another cluster.
    pub is_active: bool,
    pub order: Option<Order>,
    pub revision: u64,
    pub incarnation: Option<u64>,
    pub last_write: Option<LastWrite>,
    /// Only the server that was reset reports it.
    pub reset_age: Option<Duration>,
    pub dispute: Option<Dispute>,
    /// The IDs of the running members that a command may be unable to dial, because NAT is in the way.
    pub behind_nat: Vec<String>,
}

impl Lineage {
    pub fn of(cluster: &Cluster) -> Lineage {
        let (node, members) = (&cluster.node, cluster.node.members());
        let select = |learner: bool| {
            let selected = members.iter().filter(|it| it.learner == learner);
            selected.map(|it| Member::new(it.id, &it.name, &it.address)).collect()
        };
        let order = Order::current(cluster);
        let own_order = order.as_ref().filter(|it| it.is_own(cluster));
        let reset_age = own_order.and_then(|order| order.reset.as_ref()?.moment.age());
        let behind_nat = members.iter().filter(|it| it.reachable && cluster.peers.paths.get(it.id).is_indirect());
        Lineage {
            server: Member::new(node.id(), &cluster.name, &cluster.address.to_string()),
            voters: select(false),
            learners: select(true),
            behind_nat: behind_nat.map(|it| to_text(it.id)).collect(),
            is_active: cluster.leader().is_some()
                && node.has_majority()
                && !rivals::is_yielding()
                && !dispute::is_open(cluster),
            order,
            revision: node.store().revision(),
            incarnation: node.cluster(),
            last_write: client_writes::last(node),
            reset_age,
            dispute: Dispute::of(cluster),
        }
    }

    /// For another server. One that has just started assumes a majority, and must not pass for a running cluster.
    pub async fn confirmed(cluster: &Cluster, timeout: Duration) -> Lineage {
        let is_confirmed = matches!(tokio::time::timeout(timeout, cluster.node.read_barrier()).await, Ok(Ok(_)));
        let lineage = Lineage::of(cluster);
        Lineage { is_active: lineage.is_active && is_confirmed, ..lineage }
    }

    /// Whether another machine runs a cluster under this member's ID.
    pub fn is_twin_of(&self, peer: &Lineage) -> bool {
        peer.is_active && peer.server.id == self.server.id && peer.order != self.order
    }

    pub fn has_member(&self, id: &str) -> bool {
        self.voters.iter().chain(&self.learners).any(|member| member.id == id)
    }
}

/// How long a request with this query waits for the majority, if at all.
pub(crate) fn confirm_timeout(query: Option<&str>, slack: Duration) -> Option<Duration> {
    match query {
        Some(UNCONFIRMED) => None,
        Some(WITH_SLACK) => Some(CONFIRM_TIMEOUT + slack.min(MAX_SLACK)),
        _ => Some(CONFIRM_TIMEOUT),
    }
}

/// The responses of the servers at these addresses.
pub(crate) async fn collect(peers: &Peers, addresses: &[SocketAddr]) -> Vec<Lineage> {
    request_all(peers, addresses, || LINEAGE).await
}

/// As [`collect`], for a decision that must not mistake a slow majority for none.
pub(super) async fn collect_with_slack(peers: &Peers, addresses: &[SocketAddr]) -> Vec<Lineage> {
    request_all(peers, addresses, || LINEAGE.query(WITH_SLACK).following_link(SILENCE + MAX_SLACK, Duration::MAX)).await
}

async fn request_all(peers: &Peers, addresses: &[SocketAddr], endpoint: fn() -> Endpoint<(), Lineage>) -> Vec<Lineage> {
    let requests = addresses.iter().map(|address| endpoint().send(peers.at(Destination::any(*address))));
    futures::future::join_all(requests).await.into_iter().flatten().collect()
}

/// The response of one server, whose `is_active` may be outdated.
pub(super) async fn unconfirmed(peers: &Peers, to: Destination) -> Option<Lineage> {
    LINEAGE.query(UNCONFIRMED).send(peers.at(to)).await.ok()
}

pub(crate) fn addresses(members: &[Member]) -> Vec<SocketAddr> {
    members.iter().filter_map(|member| member.address.parse().ok()).collect()
}

/// The responses of the remembered servers, this one included. `None` without keys, and on a machine that has none of
/// their addresses: on another network those belong to strangers.
async fn of_remembered(data_dir: &Path, own: u64) -> Option<Vec<Lineage>> {
    let addresses = addresses(&remembered::read(data_dir));
    if addresses.len() < 2 || !addresses.iter().any(|address| UdpSocket::bind((address.ip(), 0)).is_ok()) {
        return None;
    }
    let peers = Peers::new(own);
    peers.set_keys(Arc::new(Keyring::cached(data_dir).ok()??)).ok()?;
    Some(collect(&peers, &addresses).await)
}

/// The name of another server whose restore of this snapshot the server in `data_dir` follows or will follow. With `None`
/// for a reset: whose restore or reset it has not followed yet.
pub(crate) async fn done_elsewhere(data_dir: &Path, snapshot: Option<&Path>) -> Option<String> {
    let last = || Memo::read(data_dir).identity.map(|(id, incarnation)| (id, Some(incarnation)));
    let (id, incarnation) = coracle_raft::identity(&settings::db(data_dir)).or_else(last)?;
    let snapshot = snapshot.map(coracle_raft::snapshot_head).transpose().ok()?.as_ref().map(fingerprint);
    let (own, now) = (to_text(id), coracle_apimachinery::clock::timestamp().as_second());
    let all = of_remembered(data_dir, id).await?;
    let orders = all.iter().filter_map(|peer| Some((peer, peer.order.as_ref()?)));
    // Without a majority and without the server that was restored, there is nothing to follow.
    let alive = orders.filter(|(peer, order)| peer.is_active || order.server.as_ref() == Some(&peer.server));
    let (peer, order) = alive.max_by_key(|(_, order)| order.given)?;
    let is_repeated = match snapshot {
        Some(_) => order.snapshot == snapshot && order.given.abs_diff(now) < REPETITION_WINDOW,
        None => peer.is_active && order.incarnation != incarnation,
    };
    let is_expected = !order.is_new_machine && order.former.iter().any(|member| member.id == own);
    let server = order.server.as_ref().filter(|server| server.id != own)?;
    (is_repeated && (is_expected || peer.has_member(&own))).then(|| server.name.clone())
}

/// A cluster that has no majority without one of its servers.
#[derive(Debug, PartialEq, Eq)]
pub struct LostMajority {
    /// The name of that server.
    pub server: String,
    /// The voters, that server included.
    pub voters: usize,
    /// How many of the others run.
    pub running: usize,
}

/// Whether the other servers lack a majority without the one in `data_dir`, running or not.
pub async fn majority_without(data_dir: &Path) -> Option<LostMajority> {
    let (id, _) = coracle_raft::identity(&settings::db(data_dir))?;
    let (own, all) = (to_text(id), of_remembered(data_dir, id).await);
    // A server that was removed may not know it.
    let informed = all.iter().flatten().max_by_key(|peer| (peer.is_active, peer.server.id != own));
    let voters = informed.map_or_else(|| remembered::read(data_dir), |peer| peer.voters.clone());
    let server = voters.iter().find(|voter| voter.id == own)?.name.clone();
    let confirms = |peer: &Lineage, id: &str| peer.server.id == id || peer.behind_nat.iter().any(|other| other == id);
    let runs = |id: &str| all.as_ref().is_none_or(|all| all.iter().any(|peer| confirms(peer, id)));
    let running = voters.iter().filter(|voter| voter.id != own && runs(&voter.id)).count();
    (voters.len() > 1 && running * 2 <= voters.len()).then_some(LostMajority { server, voters: voters.len(), running })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_majority_gets_as_much_time_as_the_caller_waits() {
        let slack = Duration::from_secs(4);
        assert_eq!(confirm_timeout(Some(UNCONFIRMED), slack), None);
        assert_eq!(confirm_timeout(None, slack), Some(CONFIRM_TIMEOUT));
        assert_eq!(confirm_timeout(Some(WITH_SLACK), slack), Some(CONFIRM_TIMEOUT + slack));
        assert_eq!(confirm_timeout(Some(WITH_SLACK), 2 * MAX_SLACK), Some(CONFIRM_TIMEOUT + MAX_SLACK));
    }
}
