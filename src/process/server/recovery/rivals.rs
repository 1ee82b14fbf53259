//! Servers that were restored or reset separately are clusters that do not dial each other. Each therefore polls the servers
//! of before that it lacks, and gives way to a cluster that [prevails](super::order::prevails).
//!
//! The first round precedes the opening of the API, and follows that of the port. So of two servers that start at once on
//! a working network, at least one finds the other before it accepts a write.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_common::dns::resolve::Resolver;
use coracle_common::findings::{Code, Finding};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::memo;
use super::order::{Order, prevails};
use super::survey::{self, Lineage};
use super::{abandoned, drill, stragglers};
use crate::admin::Admin;
use crate::cluster::Cluster;
use crate::{RestartAction, Settings};

/// How long a first start waits for a rival to give way, and the delays between its rounds.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
const SETTLE_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
const MAX_SURVEY_INTERVAL: Duration = Duration::from_secs(600);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

type Restart = watch::Sender<Option<RestartAction>>;

/// Spaces the surveys by a tenth of the time for which no former server has responded, so that a short partition still ends soon.
struct Pace {
    silent_since: Instant,
    last_survey: Instant,
    hints: Vec<String>,
}

impl Pace {
    fn new(now: Instant) -> Self {
        Self { silent_since: now, last_survey: now, hints: Vec::new() }
    }

    /// Whether to survey now. New `hints` start over.
    fn take_turn(&mut self, hints: Vec<String>, now: Instant) -> bool {
        if hints != self.hints {
            (self.hints, self.silent_since) = (hints, now);
        }
        let interval = (self.last_survey.saturating_duration_since(self.silent_since) / 10).min(MAX_SURVEY_INTERVAL);
        let is_due = now >= self.last_survey + interval;
        if is_due {
            self.last_survey = now;
        }
        is_due
    }
}

/// Giving way ends the process, so this is a fact about the process.
static IS_YIELDING: AtomicBool = AtomicBool::new(false);

pub(super) fn is_yielding() -> bool {
    IS_YIELDING.load(Ordering::SeqCst)
}

/// The first start after a restore or reset. Returns whether the API may open; otherwise a restart is requested.
pub(crate) async fn settle(cluster: &Cluster, settings: &Settings, restart: &Restart) -> anyhow::Result<bool> {
    let Some(mut order) = Order::current(cluster).filter(|order| order.opened.is_none() && cluster.node.is_leader())
    else {
        return Ok(true);
    };
    let mut addresses = absent(&Lineage::of(cluster), settings).await;
    addresses.extend(settings.api_address.iter().map(|ip| SocketAddr::new(*ip, settings.port)));
    if let Some(server) = &settings.server {
        addresses.extend(resolve(server, settings).await);
    }
    let (deadline, mut delay) = (Instant::now() + SETTLE_TIMEOUT, Backoff::new(SETTLE_DELAY.0, SETTLE_DELAY.1));
    let mut also = Vec::new();
    while !drill::is_drill(cluster) && Instant::now() < deadline {
        let (own, peers) = (Lineage::of(cluster), survey::collect(&cluster.peers, &addresses).await);
        if give_way(cluster, &own, &peers, restart).await {
            return Ok(false);
        }
        if peers.iter().all(|peer| judge(cluster, &own, peer).is_none()) {
            let original =
                peers.iter().find(|peer| is_separate(&own, peer) && !order.superseded.contains(&peer.server.id));
            also.extend(original.map(|Lineage { server, .. }| {
                drill::mark(&format!("its cluster was still running on {} ({})", server.name, server.address))
            }));
            break;
        }
        tokio::time::sleep(delay.delay()).await;
    }
    order.opened = Some(coracle_apimachinery::clock::timestamp().as_second());
    order.store(cluster, also).await?;
    report(cluster, settings);
    Ok(true)
}

/// Keeps the memo and the findings current, and on the leader looks for rivals that were unreachable at first.
pub(crate) async fn run(Admin { cluster, settings, restart, .. }: Admin, shutdown: CancellationToken) {
    shutdown.run_until_cancelled(Box::pin(poll(&cluster, &settings, &restart))).await;
    memo::refresh(&cluster, &settings);
}

async fn poll(cluster: &Cluster, settings: &Settings, restart: &Restart) {
    let mut delay = Backoff::new(POLL_INTERVAL.0, POLL_INTERVAL.1);
    let (mut announced, mut pace) = (Vec::new(), Pace::new(Instant::now()));
    loop {
        report(cluster, settings);
        tokio::time::sleep(delay.delay()).await;
        memo::refresh(cluster, settings);
        if let Err(error) = Box::pin(abandoned::refresh(cluster, &settings.data_dir)).await {
            tracing::debug!(%error, "failed to record the abandoned writes");
        }
        let own = Lineage::of(cluster);
        let is_open = own.order.as_ref().is_some_and(|order| order.opened.is_some());
        let (mut twin, mut missing) = (None, None);
        if is_open && own.is_active && cluster.node.is_leader() && !drill::is_drill(cluster) {
            let mut peers = Vec::new();
            if pace.take_turn(hints(settings), Instant::now()) {
                peers = survey::collect(&cluster.peers, &absent(&own, settings).await).await;
            }
            // Hints may lead to present members.
            if peers.iter().any(|peer| peer.order != own.order || !own.has_member(&peer.server.id)) {
                pace.silent_since = Instant::now();
            }
            if !give_way(cluster, &own, &peers, restart).await {
                Box::pin(stragglers::recall(cluster, &own, &peers, &mut announced)).await;
            }
            missing = stragglers::finding(cluster, &own);
            twin = peers.into_iter().find(|peer| is_separate(&own, peer) && judge(cluster, &own, peer).is_none());
        }
        settings.node.findings.set(Code::FormerServers, missing);
        settings.node.findings.set(Code::SecondCluster, twin.as_ref().map(second_cluster));
    }
}

/// A cluster that counts this server as a member dials it, and so learns that it is superseded.
fn is_separate(own: &Lineage, peer: &Lineage) -> bool {
    own.is_twin_of(peer) || peer.is_active && !peer.has_member(&own.server.id) && !own.has_member(&peer.server.id)
}

fn second_cluster(Lineage { server, .. }: &Lineage) -> Finding {
    Finding::new(
        format!("a second cluster with this cluster's keys is running on {} ({})", server.name, server.address),
        "stop the servers of the cluster that you do not want, since agents cannot tell the two apart; save its \
         state and volumes, then uninstall them and join them again",
    )
}

pub(super) async fn absent(own: &Lineage, settings: &Settings) -> Vec<SocketAddr> {
    let mut former = own.order.as_ref().map(|order| order.former.clone()).unwrap_or_default();
    former.retain(|it| own.voters.iter().chain([&own.server]).all(|voter| voter.address != it.address));
    let mut addresses = survey::addresses(&former);
    if !stragglers::missing(own).is_empty() {
        for hint in hints(settings) {
            addresses.extend(resolve(&hint, settings).await);
        }
    }
    addresses
}

fn hints(settings: &Settings) -> Vec<String> {
    coracle_common::server_hints::read(&settings.data_dir.join("server"))
}

async fn resolve(server: &str, settings: &Settings) -> Vec<SocketAddr> {
    let resolver = Resolver::new(settings.node.resolv_conf.clone());
    let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, resolver.resolve(server)).await;
    resolved.into_iter().flatten().flatten().collect()
}

/// Whether this cluster prevails over the peer's; `None` if that is no rival.
fn judge(cluster: &Cluster, own: &Lineage, peer: &Lineage) -> Option<bool> {
    let (order, other) = (own.order.as_ref()?, peer.order.as_ref()?);
    // A member never returns to an incarnation that it has left.
    if !peer.is_active || other.incarnation == order.incarnation || cluster.node.has_replaced(other.incarnation?) {
        return None;
    }
    prevails((order, own.revision), (other, peer.revision))
}

/// Withdraws first and then confirms that the winner has not, so that clusters never give way to each other.
async fn give_way(cluster: &Cluster, own: &Lineage, peers: &[Lineage], restart: &Restart) -> bool {
    let wins = |peer: &&Lineage| judge(cluster, own, peer) == Some(false);
    let winners: Vec<_> = peers.iter().filter(wins).map(|peer| peer.server.clone()).collect();
    if winners.is_empty() {
        return false;
    }
    IS_YIELDING.store(true, Ordering::SeqCst);
    let confirmed = survey::collect(&cluster.peers, &survey::addresses(&winners)).await;
    let Some(winner) = confirmed.iter().find(wins) else {
        IS_YIELDING.store(false, Ordering::SeqCst);
        return false;
    };
    tracing::warn!(server = winner.server.name, "another server was restored or reset too; joining its cluster");
    let had_opened = own.order.as_ref().is_some_and(|order| order.opened.is_some());
    let servers = winners.into_iter().chain([own.server.clone()]).collect();
    restart.send_replace(Some(RestartAction::Follow { servers, had_opened }));
    true
}

fn report(cluster: &Cluster, settings: &Settings) {
    settings.node.findings.set(Code::Drill, drill::finding(cluster));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_servers_are_surveyed_ever_less_often_until_they_are_located() {
        let mut now = Instant::now();
        let mut pace = Pace::new(now);
        let mut surveys = |minutes: usize, hint: &str| {
            let poll = |_: &usize| {
                now += POLL_INTERVAL.1;
                pace.take_turn(vec![hint.to_owned()], now)
            };
            (0..minutes * 6).filter(poll).count()
        };
        assert_eq!(surveys(1, "old"), 6);
        surveys(120, "old");
        assert_eq!([surveys(60, "old"), surveys(1, "new")], [6, 6]);
    }
}
