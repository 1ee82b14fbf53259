//! What servers report about their peers. A server behind NAT needs this before it has the log, because the leader cannot dial it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use coracle_raft::MemberState;
use coracle_raft::id_text::from_text;
use coracle_system_controllers::server_aliases;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::paths::OfferState;
use crate::cluster::{Cluster, Member};

/// A server that needs referrals receives new ones with each of its announcements, which are more frequent.
const REFERRAL_LIFETIME: Duration = Duration::from_secs(30);

/// A member as one server sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Listing {
    pub(crate) member: Member,
    /// The addresses of its `--node-external-ip`.
    pub(crate) external: Vec<SocketAddr>,
    pub(crate) reach: Reach,
}

/// How one server reaches another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Reach {
    Callback,
    /// Neither has succeeded in dialling the other.
    Unreachable,
    /// It dials the other, or has no evidence against that.
    #[serde(other)]
    Direct,
}

/// The recent listings of other servers, by the address that responded.
#[derive(Debug, Default)]
pub(crate) struct Referrals(Mutex<BTreeMap<String, (Instant, Vec<Listing>)>>);

impl Referrals {
    pub fn record(&self, source: &str, listings: Vec<Listing>) {
        self.0.lock().insert(source.to_owned(), (Instant::now(), listings));
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }

    pub fn current(&self) -> Vec<Listing> {
        let mut sources = self.0.lock();
        sources.retain(|_, (received, _)| received.elapsed() < REFERRAL_LIFETIME);
        sources.values().flat_map(|(_, listings)| listings.clone()).collect()
    }
}

impl Listing {
    pub(crate) fn id(&self) -> Option<u64> {
        from_text(&self.member.id)
    }
}

/// The members as this server sees them.
pub(crate) fn own(cluster: &Cluster) -> Vec<Listing> {
    let mut external = server_aliases::external(&cluster.node);
    let listing = |member: MemberState| Listing {
        member: Member::new(member.id, &member.name, &member.address),
        external: external.remove(&member.id).unwrap_or_default(),
        reach: reach(cluster, &member),
    };
    cluster.node.members().into_iter().map(listing).collect()
}

fn reach(cluster: &Cluster, member: &MemberState) -> Reach {
    let path = cluster.peers.paths.get(member.id);
    match cluster.peers.offers.has(member.id) {
        true if path.calls_back => Reach::Callback,
        false if path.offer == OfferState::Failed && !member.reachable => Reach::Unreachable,
        _ => Reach::Direct,
    }
}

/// Whether this server takes a Raft connection that has arrived in this way.
///
/// The leader promotes every learner that has the log. But two voters without a path can block an election that would succeed
/// without one of them, so a joining server first needs its paths. Once it is in its own membership it may have a vote, and
/// refuses nothing.
pub(crate) fn accepts_log(cluster: &Cluster, arrival: Reach) -> bool {
    if cluster.own_state().is_some() {
        return true;
    }
    if arrival == Reach::Callback && cluster.peers.referrals.current().is_empty() {
        return false;
    }
    let has_path = |id: u64| id == cluster.node.id() || has_path(cluster, id);
    lacking(&cluster.peers.referrals.current(), arrival, &has_path).is_empty()
}

/// Why this server cannot complete its join, if a path is lacking.
pub(crate) fn join_obstacle(cluster: &Cluster) -> Option<String> {
    if cluster.own_state().is_some() {
        return None;
    }
    let may_have_path = |id: u64| cluster.peers.paths.get(id).offer != OfferState::Failed || has_path(cluster, id);
    let names = lacking(&cluster.peers.referrals.current(), Reach::Callback, &may_have_path);
    let remedy = "forward the API port to one of them, and set its --node-external-ip";
    (!names.is_empty()).then(|| format!("this server and {} cannot reach each other; {remedy}", names.join(", ")))
}

fn has_path(cluster: &Cluster, id: u64) -> bool {
    let path = cluster.peers.paths.get(id);
    path.offer == OfferState::Open || path.has_inbound() || cluster.peers.offers.has(id)
}

/// The names of the running members to which a path must still be proved. That is necessary where either side needs callbacks.
fn lacking(referrals: &[Listing], arrival: Reach, has_path: &dyn Fn(u64) -> bool) -> Vec<String> {
    let needs_proof = |listing: &&Listing| match listing.reach {
        Reach::Callback => true,
        Reach::Direct => arrival == Reach::Callback,
        Reach::Unreachable => false,
    };
    let unproved = referrals.iter().filter(needs_proof).filter(|listing| !listing.id().is_some_and(has_path));
    let mut names: Vec<String> = unproved.map(|listing| listing.member.name.clone()).collect();
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listings() -> Vec<Listing> {
        let all = [(1, "public", Reach::Direct), (2, "hidden", Reach::Callback), (3, "dead", Reach::Unreachable)];
        all.map(|(id, name, reach)| Listing { member: Member::new(id, name, ""), external: Vec::new(), reach }).into()
    }

    #[test]
    fn a_join_needs_a_path_to_each_running_member_where_nat_is_involved() {
        assert_eq!(lacking(&listings(), Reach::Callback, &|_| false), ["hidden", "public"]);
        assert_eq!(lacking(&listings(), Reach::Direct, &|_| false), ["hidden"]);
        assert!(lacking(&listings(), Reach::Callback, &|id| id != 3).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_referrals_of_a_silent_server_expire() {
        let referrals = Referrals::default();
        referrals.record("a:1", listings());
        assert_eq!(referrals.current().len(), 3);
        tokio::time::advance(REFERRAL_LIFETIME).await;
        assert!(referrals.current().is_empty());
    }
}
