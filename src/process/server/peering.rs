//! What servers send each other beside consensus: where each is reached now, and how far each is.
//!
//! `POST /coracle/v1/peer/announce` notifies a server that another one is reached elsewhere than the membership has it, and brings
//! back a server that lost its data or its incarnation of the cluster; `GET /coracle/v1/peer/state` reports how far everyone is;
//! `GET /coracle/v1/peer/sealing-keys` gives a member the keys that it lacks to open the cluster's records. All demand the certificate of a server and work without a leader.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::status::Status;
use coracle_apiserver::transport::protocols::{self, UnauthenticatedHandler};
use coracle_auth::PeerCertificate;
use coracle_backup::offsite::record::own_view;
use coracle_common::dns::resolve::Resolver;
use coracle_common::endpoint::{self, CallError, Endpoint};
use coracle_common::routes::{self, Entrance};
use coracle_http::server::respond;
use coracle_raft::HolderState;
use coracle_status::member_health::OtherCa;
use futures::future::{FutureExt, join_all};
use http::{Request, Response, StatusCode};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::cluster::{self, Cluster, Member};
use super::keys::KeyState;
use super::nat::listing::{self, Listing};
use super::peers::Destination;
use super::recovery::survey::{self, Lineage};

pub(crate) const STATE: Endpoint<(), State> = Endpoint::new(routes::PEER_STATE);
pub(crate) const ANNOUNCE: Endpoint<Member, State> = Endpoint::new(routes::PEER_ANNOUNCE);
/// The response is plain text.
const SEALING_KEYS: Endpoint<(), ()> = Endpoint::new(routes::PEER_SEALING_KEYS);
/// The largest request, in bytes.
const MAX_REQUEST: usize = 16 * 1024;
/// A server whose leader is known this soon after the start has nothing to announce.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(2);
/// Delays between announcements.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));
/// How often the membership is compared with what is remembered.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How far a server is, as it sees itself and the others.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    /// Who says so.
    pub member: Member,
    /// Whom it takes for the leader.
    pub leader: Option<String>,
    /// All servers it knows, with what the log holds on each as far as the leader knows.
    pub members: Vec<(Member, Option<u64>)>,
    /// How far it has followed the cluster's keys.
    pub keys: KeyState,
    /// Version of its program.
    pub version: String,
    /// Its clock.
    pub time: crate::peer_time::PeerTime,
    /// How it reaches each member.
    pub listings: Vec<Listing>,
}

/// The handler of [`routes::PEER_PREFIX`].
pub fn handler(cluster: Cluster) -> UnauthenticatedHandler {
    Arc::new(move |request, certificate, source: SocketAddr| {
        let cluster = cluster.clone();
        async move { answer(&cluster, request, certificate, source.ip()).await.unwrap_or_else(Status::into_response) }
            .boxed()
    })
}

async fn answer(
    cluster: &Cluster,
    request: Request<Body>,
    certificate: PeerCertificate,
    source: IpAddr,
) -> Result<Response<Body>, Status> {
    let peer = protocols::identity(certificate).and_then(|identity| identity.server_id());
    let peer = peer.ok_or_else(Status::unauthorized)?;
    match routes::find(Entrance::Listener, request.method().as_str(), request.uri().path()) {
        Some(routes::PEER_STATE) => STATE.respond(&state(cluster)),
        Some(routes::PEER_OFFSITE) => crate::admin::offsite::VIEW.respond(&own_view(&cluster.for_backup())),
        Some(routes::PEER_RESEED) => crate::damage::respond(cluster, peer).await,
        Some(routes::PEER_LINEAGE) => {
            let timeout = survey::confirm_timeout(request.uri().query(), cluster.node.write_slack());
            let lineage = match timeout {
                Some(timeout) => Lineage::confirmed(cluster, timeout).await,
                None => Lineage::of(cluster),
            };
            survey::LINEAGE.respond(&lineage)
        }
        Some(routes::PEER_SEALING_KEYS) => {
            let member = cluster.node.members().iter().any(|member| member.id == peer);
            if !member {
                return Err(Status::new(
                    StatusCode::FORBIDDEN,
                    "Forbidden",
                    "only members of the cluster may fetch its keys",
                ));
            }
            Ok(respond(StatusCode::OK, "text/plain", cluster.keyring.cluster_key.text().into()))
        }
        Some(routes::PEER_ANNOUNCE) => {
            crate::recovery::drill::check_join(cluster)?;
            let body = request.into_body().collect(MAX_REQUEST).await?;
            announced(cluster, peer, ANNOUNCE.decode(&body)?, source).await?;
            ANNOUNCE.respond(&state(cluster))
        }
        _ => Err(Status::new(StatusCode::NOT_FOUND, "NotFound", "unknown peer API path")),
    }
}

async fn announced(cluster: &Cluster, certified: u64, member: Member, source: IpAddr) -> Result<(), Status> {
    let peer = member.peer().filter(|peer| peer.id == certified);
    let peer = peer.ok_or_else(|| Status::bad_request("a server may only announce itself"))?;
    let own = peer.address.parse::<SocketAddr>().map_err(|_| Status::bad_request("address: expected IP:PORT"))?;
    let may_share_address = crate::nat::is_translated(own.ip(), source);
    if cluster.is_removed(peer.id)? {
        // The refusal in words.
        return cluster.admit(peer, may_share_address).await;
    }
    cluster.node.learn_address(peer.id, &peer.address);
    // A member registers its address over a connection that has verified its holder; this caller may be a copy.
    if cluster.node.members().iter().any(|member| member.id == peer.id && !member.address.is_empty()) {
        return Ok(());
    }
    // Without a leader that is all that can be done; it lets one be elected.
    if cluster.leader().is_some() { cluster.admit(peer, may_share_address).await } else { Ok(()) }
}

fn state(cluster: &Cluster) -> State {
    let members = cluster.node.members();
    State {
        member: own_member(cluster),
        leader: cluster.leader().map(coracle_raft::id_text::to_text),
        members: members.iter().map(|m| (Member::new(m.id, &m.name, &m.address), m.matched)).collect(),
        keys: cluster.keyring.state(),
        version: super::version().to_owned(),
        time: crate::peer_time::PeerTime::own(),
        listings: listing::own(cluster),
    }
}

/// Asks the other members for sealing keys that this one lacks, and keeps them.
pub async fn fetch_sealing_keys(cluster: &Cluster) {
    for member in cluster.node.members().into_iter().filter(|member| member.id != cluster.node.id()) {
        let response = SEALING_KEYS.call.exchange(cluster.peers.to(member.id, &member.address)).await;
        match response.and_then(endpoint::success) {
            Ok(body) => {
                let text = String::from_utf8_lossy(&body);
                if let Err(error) = cluster.keyring.cluster_key.accept(&text) {
                    tracing::error!(error = explain(&error), "failed to save the sealing keys of another server");
                }
            }
            Err(error @ CallError::Status { .. }) => {
                tracing::warn!(server = member.name, %error, "no sealing keys were provided")
            }
            Err(error) => tracing::debug!(server = member.name, %error, "no sealing keys were provided"),
        }
    }
}

/// Keeps this server known to the others until `shutdown`: announces where it is while the membership has it elsewhere or
/// nowhere, and remembers who they are.
pub async fn stay_known(
    cluster: Cluster,
    data_dir: PathBuf,
    resolver: Resolver,
    server: Option<String>,
    shutdown: CancellationToken,
) {
    let mut moves = cluster.address.machine.changes();
    let work = async {
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        tokio::time::sleep(ANNOUNCE_DELAY).await;
        loop {
            cluster::remember(&cluster, &data_dir);
            cluster.address.machine.set_only_server(cluster.is_alone());
            if is_known(&cluster) {
                retry.reset();
                cluster.peers.referrals.clear();
                tokio::select! {
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                    Ok(()) = moves.changed() => {}
                }
                continue;
            }
            announce_to_all(&cluster, &data_dir, &resolver, server.as_ref()).await;
            tokio::time::sleep(retry.delay()).await;
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// Whether the others find this server: it has a leader, and the membership has its address.
fn is_known(cluster: &Cluster) -> bool {
    cluster.leader().is_some()
        && cluster.node.has_majority()
        && cluster.own_state().is_some_and(|own| own.address == cluster.address.to_string())
}

fn own_member(cluster: &Cluster) -> Member {
    Member::new(cluster.node.id(), &cluster.name, &cluster.address.to_string())
}

/// Each `host:port` that is known without the store: of the remembered members, `coracle member locate` and `--server`.
pub(crate) fn saved_addresses(data_dir: &std::path::Path, server: Option<&String>) -> Vec<String> {
    let remembered = cluster::remembered::read(data_dir).into_iter().map(|member| member.address);
    remembered.chain(coracle_common::server_hints::read(&data_dir.join("server"))).chain(server.cloned()).collect()
}

async fn announce_to_all(cluster: &Cluster, data_dir: &std::path::Path, resolver: &Resolver, server: Option<&String>) {
    let own = own_member(cluster);
    // Whoever is there now: a server that lost its data has another id than is remembered.
    let mut known: BTreeSet<SocketAddr> = cluster.members().iter().filter_map(|it| it.address.parse().ok()).gather();
    for name in saved_addresses(data_dir, server) {
        known.extend(resolver.resolve(&name).await.unwrap_or_default());
    }
    known.remove(&cluster.address.now());
    // A refused server still needs the addresses of the others, for a takeover, but must not be admitted.
    let is_refused = matches!(cluster.node.holder().state, HolderState::Refused(_));
    join_all(known.into_iter().map(|address| {
        let request = if is_refused { STATE } else { ANNOUNCE.with(&own) };
        let response = request.send(cluster.peers.at(Destination::any(address)));
        response.map(move |response| apply_answer(cluster, &address.to_string(), response))
    }))
    .await;
}

/// Takes over where the other server says it is.
fn apply_answer(cluster: &Cluster, from: &str, answer: Result<State, CallError>) {
    match answer {
        Ok(state) => {
            if let Some(id) = coracle_raft::id_text::from_text(&state.member.id).filter(|id| *id != cluster.node.id()) {
                cluster.node.learn_address(id, &state.member.address);
                cluster.peers.referrals.record(from, state.listings);
            }
        }
        Err(CallError::Status { code, message }) => {
            if code == StatusCode::FORBIDDEN && message.starts_with(cluster::BARRED) {
                cluster.node.note_barred();
            }
            tracing::warn!(server = from, code = code.as_u16(), message, "another server rejected this server");
        }
        Err(error) if error.is_caused_by::<OtherCa>() => {
            tracing::error!(server = from, %error, "another server no longer recognizes this server");
        }
        Err(error) => tracing::debug!(server = from, %error, "another server is unreachable"),
    }
}

/// How far this server is in catching up, in percent, as the leader sees it; none while that is not known.
pub async fn progress(cluster: &Cluster) -> Option<u64> {
    let own = coracle_raft::id_text::to_text(cluster.node.id());
    let leader = cluster.leader()?;
    let address = cluster.node.members().into_iter().find(|m| m.id == leader)?.address;
    percent(&STATE.send(cluster.peers.to(leader, &address)).await.ok()?, &own)
}

fn percent(state: &State, own: &str) -> Option<u64> {
    let of = |id: &str| state.members.iter().find(|(member, _)| member.id == id).and_then(|(_, matched)| *matched);
    let end = of(state.leader.as_deref()?)?;
    let here = of(own).unwrap_or(0);
    Some((here.min(end) * 100).checked_div(end).unwrap_or(100))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_what_the_leader_has_seen_arrive() {
        let member = |id: u64| Member::new(id, "", "");
        let state = |own: Option<u64>| State {
            member: member(1),
            leader: Some(coracle_raft::id_text::to_text(1)),
            members: vec![(member(1), Some(200)), (member(2), own)],
            keys: KeyState::default(),
            version: String::new(),
            time: crate::peer_time::PeerTime::own(),
            listings: Vec::new(),
        };
        let own = coracle_raft::id_text::to_text(2);
        assert_eq!(percent(&state(None), &own), Some(0));
        assert_eq!(percent(&state(Some(84)), &own), Some(42));
        assert_eq!(percent(&state(Some(300)), &own), Some(100));
        assert_eq!(percent(&State { leader: None, ..state(Some(1)) }, &own), None);
    }
}
