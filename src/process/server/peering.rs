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

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::status::Status;
use coracle_apiserver::transport::protocols::{self, UnauthenticatedHandler};
use coracle_auth::PeerCertificate;
use coracle_common::dns::resolve::Resolver;
use coracle_http::server::respond;
use coracle_raft::HolderState;
use coracle_status::member_health::OtherCa;
use futures::future::{FutureExt, join_all};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::cluster::{self, Cluster, Member};
use super::keys::KeyState;
use super::nat::listing::{self, Listing};
use super::recovery::survey::{self, Lineage};

/// What all paths between servers begin with.
pub const PREFIX: &str = "/coracle/v1/peer/";
const ANNOUNCE: &str = "/coracle/v1/peer/announce";
pub(crate) const STATE: &str = "/coracle/v1/peer/state";
const SEALING_KEYS: &str = "/coracle/v1/peer/sealing-keys";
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

/// The handler of [`PREFIX`].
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
    match (request.method(), request.uri().path()) {
        (&Method::GET, STATE) => {}
        (&Method::GET, crate::admin::offsite::PEER_PATH) => {
            let view = coracle_backup::offsite::record::own_view(&cluster.for_backup());
            let view = serde_json::to_string(&view).map_err(Status::internal)?;
            return Ok(respond(StatusCode::OK, "application/json", view.into()));
        }
        (&Method::GET, crate::damage::PEER_PATH) => return crate::damage::respond(cluster, peer).await,
        (&Method::GET, survey::PEER_PATH) => {
            let timeout = survey::confirm_timeout(request.uri().query(), cluster.node.write_slack());
            let lineage = match timeout {
                Some(timeout) => Lineage::confirmed(cluster, timeout).await,
                None => Lineage::of(cluster),
            };
            let lineage = serde_json::to_string(&lineage);
            return Ok(respond(StatusCode::OK, "application/json", lineage.map_err(Status::internal)?.into()));
        }
        (&Method::GET, SEALING_KEYS) => {
            let member = cluster.node.members().iter().any(|member| member.id == peer);
            if !member {
                return Err(Status::new(
                    StatusCode::FORBIDDEN,
                    "Forbidden",
                    "only members of the cluster may fetch its keys",
                ));
            }
            return Ok(respond(StatusCode::OK, "text/plain", cluster.keyring.cluster_key.text().into()));
        }
        (&Method::POST, ANNOUNCE) => {
            crate::recovery::drill::check_join(cluster)?;
            let body = request.into_body().collect(MAX_REQUEST).await?;
            let member: Member = serde_json::from_slice(&body).map_err(|e| Status::bad_request(e.to_string()))?;
            announced(cluster, peer, member, source).await?;
        }
        _ => return Err(Status::new(StatusCode::NOT_FOUND, "NotFound", "unknown peer API path")),
    }
    let state = serde_json::to_string(&state(cluster)).map_err(Status::internal)?;
    Ok(respond(StatusCode::OK, "application/json", state.into()))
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

/// What another member says of itself.
pub async fn state_of(cluster: &Cluster, id: u64, address: &str) -> std::io::Result<State> {
    let request =
        Request::get(STATE).header("host", "kubernetes").body(Full::default()).map_err(std::io::Error::other)?;
    let answer = cluster.peers.request(id, address, request).await?;
    serde_json::from_slice(answer.body()).map_err(std::io::Error::other)
}

/// Asks the other members for sealing keys that this one lacks, and keeps them.
pub async fn fetch_sealing_keys(cluster: &Cluster) {
    for member in cluster.node.members().into_iter().filter(|member| member.id != cluster.node.id()) {
        let request = Request::get(SEALING_KEYS).header("host", "kubernetes").body(Full::default());
        let Ok(request) = request else { return };
        match cluster.peers.request(member.id, &member.address, request).await {
            Ok(answer) if answer.status() == StatusCode::OK => {
                let text = String::from_utf8_lossy(answer.body()).into_owned();
                if let Err(error) = cluster.keyring.cluster_key.accept(&text) {
                    tracing::error!(error = explain(&error), "failed to save the sealing keys of another server");
                }
            }
            Ok(answer) => {
                tracing::warn!(server = member.name, code = answer.status().as_u16(), "no sealing keys were provided")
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
    let request = || match cluster.node.holder().state {
        HolderState::Refused(_) => Request::get(STATE).header("host", "kubernetes").body(Full::default()).ok(),
        _ => announcement(&own),
    };
    let requests: Vec<_> = known.into_iter().filter_map(|address| Some((address, request()?))).collect();
    join_all(requests.into_iter().map(|(address, request)| async move {
        apply_answer(cluster, &address.to_string(), cluster.peers.request_any(address, request).await);
    }))
    .await;
}

pub(crate) fn announcement(own: &Member) -> Option<Request<Full<Bytes>>> {
    let body = serde_json::to_vec(own).ok()?;
    Request::post(ANNOUNCE).header("host", "kubernetes").body(Full::new(Bytes::from(body))).ok()
}

/// Takes over where the other server says it is.
fn apply_answer(cluster: &Cluster, from: &str, answer: std::io::Result<Response<Bytes>>) {
    match answer {
        Ok(response) if response.status() == StatusCode::OK => {
            let Ok(state) = serde_json::from_slice::<State>(response.body()) else { return };
            if let Some(id) = coracle_raft::id_text::from_text(&state.member.id).filter(|id| *id != cluster.node.id()) {
                cluster.node.learn_address(id, &state.member.address);
                cluster.peers.referrals.record(from, state.listings);
            }
        }
        Ok(response) => {
            let status: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
            let message = status["message"].as_str().unwrap_or_default();
            if response.status() == StatusCode::FORBIDDEN && message.starts_with(cluster::BARRED) {
                cluster.node.note_barred();
            }
            tracing::warn!(
                server = from,
                code = response.status().as_u16(),
                message,
                "another server rejected this server"
            );
        }
        Err(error) if error.get_ref().is_some_and(|inner| inner.is::<OtherCa>()) => {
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
    percent(&state_of(cluster, leader, &address).await.ok()?, &own)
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
