//! A server whose clock is behind takes the time for credentials from the other servers. Otherwise it would accept credentials that
//! they refuse, and issue some that they find expired.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::clock::{self, TOLERANCE};
use coracle_auth::pki::authority::LEAF_LIFETIME;
use coracle_common::endpoint::CallError;
use coracle_http::tls::ClocksDiffer;
use coracle_node::clock::is_synchronized;
use coracle_status::member_health::date_of;
use http::{Response, StatusCode};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, Member, remembered};
use crate::peering;

/// Short at first, since the servers of a site start at about the same time.
const POLL_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// While the time is that of other servers, whose correction must arrive soon.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(10);

/// A server's own knowledge of the time. It omits what the server has from others, so that an error cannot circulate.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerTime {
    /// Its system clock.
    pub system: Timestamp,
    floor: Timestamp,
    /// It counts without a second server that agrees.
    is_authoritative: bool,
}

impl PeerTime {
    pub(crate) fn own() -> PeerTime {
        let clock::Reading { system, floor, .. } = clock::read();
        PeerTime { system, floor, is_authoritative: is_synchronized(system) }
    }

    fn is_behind(&self) -> bool {
        self.floor.duration_since(self.system) > TOLERANCE
    }
}

/// Runs until it is dropped.
pub(crate) async fn follow(cluster: Cluster, data_dir: PathBuf) {
    let (mut steps, mut interval) = (clock::steps(), Backoff::new(POLL_INTERVAL.0, POLL_INTERVAL.1));
    let mut is_following = false;
    loop {
        let mut members = cluster.members();
        if members.is_empty() {
            members = remembered::read(&data_dir);
        }
        if PeerTime::own().is_authoritative {
            members.clear();
        }
        let responses = futures::future::join_all(members.iter().map(|member| request(&cluster, member))).await;
        // The certificate of a server whose clock was corrected has expired by the time that was taken from it.
        let mut errors = responses.iter().flatten().filter_map(|response| response.as_ref().err());
        let is_contradicted = errors.any(CallError::is_caused_by::<ClocksDiffer>);
        let mut peers: Vec<PeerTime> = responses.iter().flatten().flatten().filter_map(time_of).collect();
        // By a later time, this server would refuse every certificate, including the administrator's.
        let end = cluster.keyring.keys.current().server_ca.not_after();
        peers.retain(|peer| SystemTime::from(peer.system.max(peer.floor)) < end);
        // A partition changes nothing.
        if !peers.is_empty() || members.len() <= 1 || is_contradicted {
            let time = choose(PeerTime::own(), &peers, is_following);
            is_following = time.is_some();
            clock::update(&mut |floor| floor.follow(time));
        }
        steps.sleep(if is_following { FOLLOW_INTERVAL } else { interval.delay() }).await;
    }
}

async fn request(cluster: &Cluster, member: &Member) -> Option<Result<Response<Bytes>, CallError>> {
    let peer = member.peer().filter(|peer| peer.id != cluster.node.id())?;
    Some(peering::STATE.call.exchange(cluster.peers.to(peer.id, &peer.address)).await)
}

fn time_of(response: &Response<Bytes>) -> Option<PeerTime> {
    if response.status() != StatusCode::UNAUTHORIZED {
        return Some(serde_json::from_slice::<peering::State>(response.body()).ok()?.time);
    }
    // Even a new certificate of this server has expired by that clock, but TLS has authenticated the date.
    let system = Timestamp::from_second(date_of(response.headers())?).ok()?;
    let is_cause = SystemTime::from(system) > clock::now() + LEAF_LIFETIME;
    is_cause.then_some(PeerTime { system, floor: system, is_authoritative: true })
}

/// The earliest of the plausible clocks, so that a single one that is ahead does not spread; without any, the latest floor.
fn choose(own: PeerTime, peers: &[PeerTime], is_following: bool) -> Option<Timestamp> {
    let plausible = || peers.iter().filter(|peer| !peer.is_behind());
    let is_outvoted = plausible().count() >= 2 || plausible().any(|peer| peer.is_authoritative);
    let time = match plausible().map(|peer| peer.system).min() {
        Some(time) => (own.is_behind() || is_outvoted || is_following).then_some(time),
        None => peers.iter().map(|peer| peer.floor).max().filter(|_| own.is_behind()),
    };
    time.filter(|time| own.is_behind() || time.duration_since(own.system) > TOLERANCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_follows_only_when_its_own_clock_is_the_wrong_one() {
        let day = |n: i64| Timestamp::from_second(n * 86_400).unwrap();
        let at = |n| PeerTime { system: day(n), floor: day(n), is_authoritative: false };
        let in_1970 = |n| PeerTime { system: day(0), ..at(n) };
        let synchronized = |n| PeerTime { is_authoritative: true, ..at(n) };
        for (own, peers, expected) in [
            (in_1970(10), vec![at(20), at(400)], Some(20)),
            (in_1970(10), vec![in_1970(15), in_1970(12)], Some(15)),
            (at(10), vec![at(20), at(20)], Some(20)),
            (at(10), vec![synchronized(20)], Some(20)),
            (at(10), vec![at(20)], None),
            (at(10), vec![at(10), synchronized(400)], None),
            (at(10), vec![in_1970(400), in_1970(400)], None),
        ] {
            assert_eq!(choose(own, &peers, false), expected.map(day), "{own:?} {peers:?}");
        }
    }
}
