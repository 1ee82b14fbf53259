//! A reset whose former servers have a majority that accepted later writes. Either state may be the wanted one, so the
//! reset cluster stops serving, which sends its agents to the majority, until `coracle member keep` decides.
//!
//! The dispute and a decision for the reset are records in the reset cluster's store, so they bind all its servers and
//! survive restarts. Each names its incarnation, so a restore voids them. The majority stores nothing.

use std::time::Duration;

use coracle_apimachinery::status::Status;
use coracle_apiserver::ApiServer;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_common::status::members::{Health, MemberHealth};
use coracle_raft::id_text::from_text;
use coracle_store::{Op, Txn};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::challengers;
use super::order::Order;
use super::survey::{self, Lineage};
use crate::RestartAction;
use crate::admin::Admin;
use crate::cluster::{Cluster, Member};

const OPENED: &str = "/coracle/reset/disputed";
const KEPT: &str = "/coracle/reset/kept";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Applies once every former server is back or removed. A challenger ends the wait.
const SETTLED_INTERVAL: Duration = Duration::from_secs(60);
/// Why the API is closed.
pub(crate) const REFUSAL: &str =
    "this server follows a reset, but a majority of the former servers accepted later writes; see `coracle status`";

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    incarnation: Option<u64>,
    /// The servers of the other side.
    servers: Vec<Member>,
}

impl Record {
    fn read(cluster: &Cluster, key: &str) -> Option<Record> {
        Record::of_incarnation(cluster, key, cluster.node.cluster())
    }

    fn of_incarnation(cluster: &Cluster, key: &str, incarnation: Option<u64>) -> Option<Record> {
        let row = cluster.node.store().get(key.as_bytes()).ok()??;
        serde_json::from_slice::<Record>(&row.value).ok().filter(|it| it.incarnation == incarnation)
    }

    async fn write(cluster: &Cluster, key: &'static str, servers: Vec<Member>) -> Result<(), Status> {
        let record = Record { incarnation: cluster.node.cluster(), servers };
        let value = serde_json::to_vec(&record).map_err(Status::internal)?;
        let then = vec![Op::Put { key: key.into(), value: value.into(), lease: 0 }];
        let written = cluster.node.txn(Txn { then, ..Txn::default() }).await;
        written.map(drop).map_err(|error| Status::unavailable(error.to_string()))
    }
}

/// What a server of the reset cluster reports.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Dispute {
    servers: Vec<Member>,
    /// False while these servers have shown no majority, so that the reset cluster is the only one that can serve.
    is_open: bool,
}

impl Dispute {
    pub fn of(cluster: &Cluster) -> Option<Dispute> {
        let dispute = match Record::read(cluster, OPENED) {
            Some(record) => Dispute { servers: record.servers, is_open: true },
            None => Dispute { servers: challengers::recent(), is_open: false },
        };
        (!dispute.servers.is_empty() && !is_reset_kept(cluster)).then_some(dispute)
    }

    fn finding(&self, reset: &str) -> Finding {
        let names = self.servers.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
        let (effect, first_step) = match self.is_open {
            true => (format!("{reset} has stopped serving, and agents follow the majority"), ""),
            false => (format!("{reset} serves until they have a majority again"), "start its servers and "),
        };
        let what = format!(
            "{reset} has the state of a --cluster-reset, but a majority of the former servers (with {names}) accepted \
             writes after the reset; {effect}"
        );
        let remedy = format!(
            "to keep the majority's state, {first_step}run `coracle member keep majority` on {reset}; to keep the state \
             of {reset}, run `coracle member keep reset` there. The other state is saved as a snapshot"
        );
        Finding::coded(Code::ResetDisputed, what, remedy)
            .with_severity(Severity::Critical)
            .about(Reference::node(reset))
    }
}

/// Whether this server must not serve.
pub(crate) fn is_open(cluster: &Cluster) -> bool {
    Dispute::of(cluster).is_some_and(|dispute| dispute.is_open)
}

pub(super) fn is_reset_kept(cluster: &Cluster) -> bool {
    Record::read(cluster, KEPT).is_some()
}

pub(super) fn was_reset_kept(cluster: &Cluster, incarnation: Option<u64>) -> bool {
    Record::of_incarnation(cluster, KEPT, incarnation).is_some()
}

/// Refuses a change while the dispute is open.
pub(crate) fn check(cluster: &Cluster) -> Result<(), Status> {
    if is_open(cluster) { Err(Status::unavailable(REFUSAL)) } else { Ok(()) }
}

/// Returns when this server may serve.
pub(crate) async fn closed(cluster: &Cluster) {
    while is_open(cluster) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The findings of either side. To the majority, a reset server is a member that responds but takes no part in Raft.
pub(crate) async fn problems(cluster: &Cluster, members: &[MemberHealth]) -> Vec<Finding> {
    if let Some(dispute) = Dispute::of(cluster) {
        return vec![dispute.finding(&cluster.name)];
    }
    let mut apart = cluster.members();
    apart.retain(|it| from_text(&it.id).is_some_and(|id| cluster.node.latency(id).is_none()));
    apart
        .retain(|it| members.iter().any(|one| one.member.id == it.id && !matches!(one.health, Health::Unreachable(_))));
    let peers = survey::collect(&cluster.peers, &survey::addresses(&apart)).await;
    peers.iter().filter_map(|peer| Some(peer.dispute.as_ref()?.finding(&peer.server.name))).collect()
}

/// `coracle member keep reset`: the former servers follow when they next connect.
pub(crate) async fn keep_reset(cluster: &Cluster) -> Result<(), Status> {
    if is_reset_kept(cluster) {
        return Ok(());
    }
    let dispute = Dispute::of(cluster).ok_or_else(undisputed)?;
    Record::write(cluster, KEPT, dispute.servers).await
}

/// `coracle member keep majority`: this server rejoins the majority, and the other servers of the reset follow it.
pub(crate) async fn keep_majority(admin: &Admin) -> Result<(), Status> {
    let cluster = &admin.cluster;
    let dispute = Dispute::of(cluster).ok_or_else(undisputed)?;
    let mut addresses = survey::addresses(&dispute.servers);
    addresses.extend(super::rivals::absent(&Lineage::of(cluster), &admin.settings).await);
    let peers = survey::collect_with_slack(&cluster.peers, &addresses).await;
    let Some(action) = peers.iter().find_map(|peer| return_to(cluster, peer)) else {
        return Err(Status::unavailable(
            "the former servers confirm no majority, so nothing was changed: start them, or pass their new addresses to \
             `coracle member locate`. If too few are left, save a snapshot on one of them and restore it here",
        ));
    };
    let refuse = |obstacle| Status::bad_request(format!("nothing was changed, because {obstacle}"));
    coracle_node::restart::check().await.map_err(refuse)?;
    admin.restart.send_replace(Some(action));
    Ok(())
}

fn undisputed() -> Status {
    let why =
        "this server has no disputed reset; if `coracle status` reports one, run this on the server that it names";
    Status::new(StatusCode::CONFLICT, "Conflict", why)
}

/// `None` unless the peer has a majority in an incarnation that this server has left.
fn return_to(cluster: &Cluster, peer: &Lineage) -> Option<RestartAction> {
    if peer.is_active { way_back(cluster, peer) } else { None }
}

/// `None` unless the peer is in an incarnation that this server has left.
fn way_back(cluster: &Cluster, peer: &Lineage) -> Option<RestartAction> {
    let to = peer.incarnation.filter(|it| cluster.node.has_replaced(*it))?;
    Some(RestartAction::Return { servers: peer.voters.clone(), from: cluster.node.cluster()?, to })
}

/// Whether the peer is one of these voters under a new ID.
fn has_rejoined(voters: &[Member], peer: &Lineage) -> bool {
    voters.iter().any(|it| it.name == peer.server.name && it.id != peer.server.id)
}

/// Restarts a server that a peer has declared superseded. That peer may have returned to the majority, which a server that
/// only forgot its state would refuse for ever, as an incarnation that it has left.
pub(crate) async fn give_up_state(cluster: &Cluster, api: &ApiServer, restart: &watch::Sender<Option<RestartAction>>) {
    let is_returning = |action: &Option<RestartAction>| matches!(action, Some(RestartAction::Return { .. }));
    let mut back = None;
    let is_decided = is_returning(&restart.borrow());
    if !is_decided && Order::current(cluster).is_some_and(|order| order.reset.is_some()) && !is_reset_kept(cluster) {
        api.close("this server is about to rejoin its cluster");
        let own = Lineage::of(cluster);
        let mut peers = departed_voters(cluster, &own).await;
        peers.retain(|peer| has_rejoined(&own.voters, peer));
        back = peers.iter().find_map(|peer| way_back(cluster, peer));
    }
    restart.send_modify(|action| {
        if !is_returning(action) {
            *action = Some(back.unwrap_or(RestartAction::Forget));
        }
    });
}

/// The voters that are now in another incarnation. One has just responded, so a survey without any is repeated.
async fn departed_voters(cluster: &Cluster, own: &Lineage) -> Vec<Lineage> {
    const ATTEMPTS: usize = 5;
    for _ in 0..ATTEMPTS {
        let mut peers = survey::collect(&cluster.peers, &survey::addresses(&own.voters)).await;
        peers.retain(|peer| peer.incarnation != own.incarnation && !peer.voters.is_empty());
        if !peers.is_empty() {
            return peers;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Vec::new()
}

/// Opens the dispute, stops this server for it, and follows a decision that was made on another server.
pub(crate) async fn run(admin: Admin) {
    let cluster = &admin.cluster;
    // A server that is joining has the order at the latest when its API opens.
    while Order::current(cluster).is_none() && admin.api.check_open().is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    while Order::current(cluster).is_some_and(|order| order.reset.is_some()) && !is_reset_kept(cluster) {
        if let Err(status) = open_if_challenged(cluster).await {
            tracing::warn!(error = status.message(), "failed to record the disputed reset");
        }
        if is_open(cluster) && admin.api.check_open().is_ok() {
            tracing::error!("{REFUSAL}");
            admin.api.close(REFUSAL);
            // The restart ends watches, tunnels, controllers and the announcement of the API address.
            admin.restart.send_modify(|action| _ = action.get_or_insert(RestartAction::Reload));
        }
        if let Some(action) = decided_elsewhere(cluster).await {
            admin.restart.send_replace(Some(action));
            return;
        }
        let interval = if is_settled(&Lineage::of(cluster)) { SETTLED_INTERVAL } else { POLL_INTERVAL };
        let _ = tokio::time::timeout(interval, challengers::FOUND.notified()).await;
    }
}

fn is_settled(own: &Lineage) -> bool {
    own.is_active && own.dispute.is_none() && super::stragglers::missing(own).is_empty()
}

async fn open_if_challenged(cluster: &Cluster) -> Result<(), Status> {
    let Some(Dispute { servers, is_open: false }) = Dispute::of(cluster) else { return Ok(()) };
    let peers = survey::collect_with_slack(&cluster.peers, &survey::addresses(&servers)).await;
    let Some(peer) = peers.into_iter().find(|peer| return_to(cluster, peer).is_some()) else { return Ok(()) };
    let own = Lineage::of(cluster);
    let mut servers = peer.voters;
    servers.retain(|it| it.id != peer.server.id && own.voters.iter().all(|voter| voter.id != it.id));
    servers.push(peer.server);
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    Record::write(cluster, OPENED, servers).await
}

/// A voter of this cluster may have returned to the majority, and the majority may have been restored or reset in turn.
/// A server that was off during the dispute has no record of it, and only finds that it has no majority.
async fn decided_elsewhere(cluster: &Cluster) -> Option<RestartAction> {
    let opponents = Dispute::of(cluster).filter(|it| it.is_open).map(|it| it.servers).unwrap_or_default();
    if opponents.is_empty() && cluster.node.has_majority() {
        return None;
    }
    let own = Lineage::of(cluster);
    let mut servers = [&own.voters[..], &opponents[..]].concat();
    servers.retain(|it| it.id != own.server.id);
    let peers = survey::collect_with_slack(&cluster.peers, &survey::addresses(&servers)).await;
    peers.iter().find_map(|peer| {
        if has_rejoined(&own.voters, peer) {
            return return_to(cluster, peer);
        }
        let is_new = peer.incarnation != own.incarnation && !cluster.node.has_replaced(peer.incarnation?);
        let is_successor = is_new && peer.is_active && opponents.contains(&peer.server);
        let servers = vec![peer.server.clone(), own.server.clone()];
        is_successor.then_some(RestartAction::Follow { servers, had_opened: true })
    })
}
