//! Probes the servers: their health, and whether they are a majority.

use std::net::SocketAddr;

use coracle_apimachinery::status::Status;
use coracle_common::endpoint::Endpoint;
use coracle_common::findings::Finding;
use coracle_common::routes::Route;
use coracle_common::status::members::{Health, MemberHealth, MemberView};
use coracle_raft::MembershipStatus;
use coracle_status::member_health::{Role, clock_offset, date_of, no_leader, removed};
use http::StatusCode;
use jiff::Timestamp;

use super::members;
use crate::cluster::Cluster;
use crate::nat::listing::Reach;
use crate::peering;

const READINESS: Endpoint<(), ()> = Endpoint::new(Route::health("/readyz"));

/// Probes all servers. None is the leader unless a majority confirms it now.
pub(super) async fn collect(cluster: &Cluster) -> Vec<MemberHealth> {
    let has_majority = cluster.node.confirm_majority().await;
    let views =
        members::list(cluster).into_iter().map(|view| MemberView { leader: view.leader && has_majority, ..view });
    futures::future::join_all(views.map(|view| probe(cluster, view))).await
}

/// The role of this server.
pub(super) fn role(cluster: &Cluster, members: &[MemberHealth]) -> Role {
    let own_id = coracle_raft::id_text::to_text(cluster.node.id());
    let standing = *cluster.node.standing().borrow();
    match (standing, members.iter().find(|m| m.member.id == own_id)) {
        (MembershipStatus::Removed, _) => Role::Removed,
        (MembershipStatus::Superseded, _) => Role::Superseded,
        _ if crate::holder::own_problem(&cluster.node).is_some() => Role::NotAdmitted,
        (MembershipStatus::Member, Some(own)) if own.member.leader => Role::Leader,
        (MembershipStatus::Member, Some(own)) if own.member.learner => Role::Learner,
        (MembershipStatus::Member, Some(_)) => Role::Follower,
        (MembershipStatus::Member, None) => Role::NotAdmitted,
    }
}

/// For commands that need a majority: fails with what `status` reports, at once if the loss is known.
///
/// # Errors
/// 503.
pub(super) async fn require_majority(cluster: &Cluster) -> Result<(), Status> {
    if let Some(Finding { what, remedy, .. }) = crate::holder::own_problem(&cluster.node) {
        return Err(Status::unavailable(format!("{what}; {remedy}")));
    }
    if cluster.node.confirm_majority().await {
        return Ok(());
    }
    let voters: Vec<_> = cluster.node.members().into_iter().filter(|member| !member.learner).collect();
    let Finding { what, remedy, .. } = match *cluster.node.standing().borrow() {
        MembershipStatus::Removed => removed(),
        _ => no_leader(voters.iter().filter(|member| member.reachable).count(), voters.len()),
    };
    Err(Status::unavailable(format!("{what}; {remedy}")))
}

/// Requests a server's readiness; its clock is in the header of every response.
async fn probe(cluster: &Cluster, member: MemberView) -> MemberHealth {
    // Only other servers need the advertised address, at which the listener may not be.
    let address = match cluster.address.bound {
        ip if !ip.is_unspecified() && cluster.is_alone() => SocketAddr::new(ip, cluster.address.port).to_string(),
        _ => member.address.trim_start_matches("https://").to_owned(),
    };
    let Some(id) = coracle_raft::id_text::from_text(&member.id) else {
        return MemberHealth::new(member, Health::Other("unknown".to_owned()));
    };
    // It refuses its own certificate too, since the original may have the same ID.
    if crate::recovery::drill::is_drill(cluster) {
        let (health, version) = (Health::Other("drill".to_owned()), Some(crate::version().to_owned()));
        return MemberHealth { version, ..MemberHealth::new(member, health) };
    }
    let sent = Timestamp::now().as_second();
    let readiness = READINESS.call.exchange(cluster.peers.to(id, &address));
    let (response, state) = tokio::join!(readiness, peering::STATE.send(cluster.peers.to(id, &address)));
    let response = match response {
        Ok(response) => response,
        Err(error) => return MemberHealth::new(member, Health::Unreachable(error.to_string())),
    };
    let health = match response.status() {
        StatusCode::OK => Health::Ready,
        code => Health::NotReady(match reasons(&String::from_utf8_lossy(response.body())) {
            failed if failed.is_empty() => format!("its readiness check returns {code}"),
            failed => failed,
        }),
    };
    let state = state.ok();
    // hyper caches the header, which therefore stands still after the clock was set back.
    let date = state.as_ref().map(|state| state.time.system.as_second());
    let date = date.or_else(|| date_of(response.headers()));
    let clock_ahead = date.map(|there| clock_offset(there, sent, Timestamp::now().as_second()));
    let listings = state.iter().flat_map(|state| &state.listings);
    let cannot_reach = listings.filter(|it| it.reach == Reach::Unreachable).map(|it| it.member.id.clone()).collect();
    let version = state.map(|state| state.version);
    MemberHealth { member, health, clock_ahead, version, cannot_reach }
}

/// What failed, out of the text of `/readyz`.
fn reasons(text: &str) -> String {
    let failed = text.lines().filter_map(|line| line.strip_prefix("[-]")?.split_once(" failed: "));
    failed.map(|(name, why)| format!("{name}: {why}")).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_failed_checks_are_read() {
        assert_eq!(reasons("[+]ping ok\n[-]store failed: no leader\nreadyz check failed\n"), "store: no leader");
    }
}
