//! Servers of before a reset that connect to the reset cluster. One is told to give up its state only after it and its
//! reachable peers have reported that no client wrote to them since the reset. Otherwise it is a challenger, and is
//! refused as if this server were down. [`super::dispute`] acts on challengers that have a majority.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_raft::{Peer, SupersessionCheck};
use futures::future::{FutureExt, join_all};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::client_writes::LastWrite;
use super::dispute;
use super::order::Order;
use super::survey::{self, Lineage};
use crate::cluster::{Cluster, Member};
use crate::peers::Destination;

/// A verdict is reused for this long, since the handshake that asked for it may have timed out on a slow link.
const VERDICT_LIFETIME: Duration = Duration::from_secs(5);
/// A challenger that has not connected for this long is forgotten.
const CALLER_LIFETIME: Duration = Duration::from_secs(30);
/// The peers of a caller without a majority get twice its response time and this. Waiting longer for dead ones would
/// give servers that have just booted the time to form a majority.
const PEER_GRACE: Duration = Duration::from_millis(200);

static CALLERS: Mutex<Vec<Caller>> = Mutex::new(Vec::new());
/// Signals a new verdict against a caller.
pub(super) static FOUND: Notify = Notify::const_new();

struct Caller {
    server: Member,
    is_challenger: bool,
    examined: Instant,
}

/// The challengers that have connected lately.
pub(super) fn recent() -> Vec<Member> {
    let callers = CALLERS.lock();
    let challengers = callers.iter().filter(|it| it.is_challenger && it.examined.elapsed() < CALLER_LIFETIME);
    challengers.map(|it| it.server.clone()).collect()
}

/// Decides whether a member of a replaced incarnation must give up its state.
pub(crate) fn check(cluster: Cluster) -> SupersessionCheck {
    Arc::new(move |caller, incarnation| {
        let verdict = coracle_tasks::spawn(must_follow(cluster.clone(), caller, incarnation));
        verdict.map(|verdict| verdict.unwrap_or(false)).boxed()
    })
}

async fn must_follow(cluster: Cluster, caller: Peer, incarnation: u64) -> bool {
    let Some(order) = Order::current(&cluster) else {
        // A server that is still joining does not know yet whether it follows a reset or a restore.
        return cluster.own_state().is_some_and(|own| !own.learner);
    };
    if order.reset.is_none() {
        return true;
    }
    if dispute::is_open(&cluster) {
        return false;
    }
    // This server has left a rival of the reset, and the rest of that cluster must come along.
    let is_former_rival = order.reset_of(incarnation).is_none() && !order.is_own(&cluster);
    if is_former_rival || dispute::is_reset_kept(&cluster) {
        return true;
    }
    let id = coracle_raft::id_text::to_text(caller.id);
    let is_fresh = |it: &&Caller| it.server.id == id && it.examined.elapsed() < VERDICT_LIFETIME;
    let known = CALLERS.lock().iter().find(is_fresh).map(|it| it.is_challenger);
    if let Some(is_challenger) = known {
        return !is_challenger;
    }
    let Some(examined) = examine(&cluster, &order, &caller, incarnation).await else { return false };
    let is_challenger = examined.is_challenger;
    let mut callers = CALLERS.lock();
    callers.retain(|it| it.server.id != id && it.examined.elapsed() < CALLER_LIFETIME);
    callers.push(examined);
    if is_challenger {
        FOUND.notify_one();
    }
    !is_challenger
}

/// `None` if the caller does not respond. Its peers are asked too, because it may lag behind them.
async fn examine(cluster: &Cluster, order: &Order, caller: &Peer, incarnation: u64) -> Option<Caller> {
    let begin = Instant::now();
    let destination = Destination { id: Some(caller.id), address: caller.address.parse().ok()? };
    let first = survey::unconfirmed(&cluster.peers, destination).await?;
    let server = first.server.clone();
    let limit = peer_timeout(first.is_active, begin.elapsed());
    let mut others = first.voters.clone();
    others.retain(|it| it.id != server.id && it.name != cluster.name);
    let request = |address: SocketAddr| {
        tokio::time::timeout(limit, survey::unconfirmed(&cluster.peers, Destination::any(address)))
    };
    let requests: Vec<_> = survey::addresses(&others).into_iter().map(request).collect();
    let mut peers: Vec<Lineage> = join_all(requests).await.into_iter().flatten().flatten().collect();
    if first.is_active {
        // The majority has kept serving while a silent peer was awaited.
        peers.push(survey::unconfirmed(&cluster.peers, destination).await?);
    }
    peers.push(first);

    let latest = order.reset.as_ref()?;
    let reset = order.reset_of(incarnation).unwrap_or(latest);
    let first_hand = peers.iter().filter(|it| it.incarnation == order.incarnation).find_map(|it| it.reset_age);
    let age = first_hand.filter(|_| reset == latest).or_else(|| reset.moment.age());
    let writes: Vec<_> =
        peers.iter().filter(|it| it.incarnation == Some(incarnation)).filter_map(|it| it.last_write).collect();
    Some(Caller { server, is_challenger: has_later_write(&writes, reset.known_write, age), examined: Instant::now() })
}

/// A member of a running majority may be the only one that knows of a write, so only the request's own timeout applies.
fn peer_timeout(has_majority: bool, response_time: Duration) -> Duration {
    if has_majority { Duration::MAX } else { 2 * response_time + PEER_GRACE }
}

/// If no clock can order a write and the reset, the write counts unless the reset server has it.
fn has_later_write(writes: &[LastWrite], known_revision: u64, reset_age: Option<Duration>) -> bool {
    let Some(last) = writes.iter().max_by_key(|write| (write.revision, write.is_first_hand)) else { return false };
    last.revision > known_revision && last.age.zip(reset_age).is_none_or(|(write, reset)| write <= reset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quick_caller_does_not_shorten_the_wait_for_a_running_majority() {
        assert_eq!(peer_timeout(true, Duration::from_millis(5)), Duration::MAX);
        assert_eq!(peer_timeout(false, Duration::from_millis(5)), Duration::from_millis(210));
    }

    #[test]
    fn the_newest_write_is_dated_by_the_server_that_accepted_it() {
        let own =
            |revision, age: Option<u64>| LastWrite { revision, age: age.map(Duration::from_secs), is_first_hand: true };
        let other = |revision, age| LastWrite { is_first_hand: false, ..own(revision, age) };
        for (what, writes, reset_age, expected) in [
            ("no write", vec![], None, false),
            ("before the reset", vec![own(20, Some(90))], Some(60), false),
            ("after the reset", vec![own(20, Some(30))], Some(60), true),
            ("a lagging member", vec![other(30, Some(30)), own(20, Some(90))], Some(60), true),
            ("a clock that is ahead", vec![own(20, Some(30)), other(20, Some(900))], Some(60), true),
            ("a clock that is behind", vec![own(20, Some(90)), other(20, None)], Some(60), false),
            ("an undated write", vec![own(20, None)], Some(60), true),
            ("an undated reset", vec![own(20, Some(90))], None, true),
            ("a write that the reset server has", vec![own(10, None)], None, false),
        ] {
            assert_eq!(has_later_write(&writes, 10, reset_age.map(Duration::from_secs)), expected, "{what}");
        }
    }
}
