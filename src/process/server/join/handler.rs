//! `POST /coracle/v1/join/{agent,server}`: who shows a good token gets what it needs to be one of us. A node that is one already shows
//! its certificate, and gets what a newcomer gets: the CAs are being replaced.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::clock;
use coracle_apimachinery::names;
use coracle_apimachinery::status::Status;
use coracle_apiserver::transport::protocols::{self, UnauthenticatedHandler};
use coracle_auth::PeerCertificate;
use coracle_auth::bootstrap_token::BootstrapTokens;
use coracle_auth::certificates::{self, CertificateRequest, KUBELET_CLIENT};
use coracle_auth::jwt;
use coracle_auth::node_claims::{self, Proof};
use coracle_auth::pki::revocations::Marker;
use coracle_auth::pki::{ClusterKeys, files, sign};
use coracle_common::join::exchange::SessionBinding;
use coracle_common::join::protocol::{AgentRequest, AgentResponse, ClusterSettings};
use coracle_common::join::token::AGENT_USER;
use coracle_common::routes::{self, Entrance};
use coracle_http::places::network;
use coracle_http::server::respond;
use coracle_storage::objects::Objects;
use coracle_storage::scan;
use coracle_system_controllers::server_aliases;
use coracle_tasks::fair::{Lane, Owner, Turn};
use coracle_upgrade::cluster_version;
use futures::future::FutureExt;
use http::{Method, Request, Response, StatusCode};
use serde::de::DeserializeOwned;

use super::grade::{TokenRole, login, refused};
use super::limiter::Limiter;
use super::protocol::{ServerRequest, ServerResponse};
use super::{holders, short_token};
use crate::cluster::Cluster;
use crate::cluster_settings::{self, change};
use crate::nat::{self, listing};
use crate::own_node::ROLE;
use crate::recovery::client_writes;
use crate::revocation;
use crate::rotation::missed;

/// The largest request, in bytes.
const MAX_REQUEST: usize = 64 * 1024;
/// The same for a key exchange, which needs no credentials.
const MAX_EXCHANGE: usize = 1024;
/// The same for the requests of members.
const MAX_MEMBER_REQUEST: usize = 4096;
/// Requests worked on at once. One network gets half of them.
const AT_ONCE: usize = 64;
/// Life of a node's certificate, and how far its beginning lies in the past: clocks of machines differ.
const LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);
const BACKDATE: Duration = Duration::from_secs(2 * 24 * 60 * 60);

struct JoinHandler {
    cluster: Cluster,
    bootstrap: BootstrapTokens,
    limiter: Limiter,
    /// Every key exchange counts: the server does not learn whether its guess was right.
    exchanges: Limiter,
    turns: Lane,
}

/// The handler of [`routes::JOIN_PREFIX`].
pub fn handler(cluster: Cluster) -> UnauthenticatedHandler {
    let bootstrap = BootstrapTokens::new(Objects::new(cluster.node.store().clone()));
    let turns = Lane::new(AT_ONCE);
    let handler =
        Arc::new(JoinHandler { cluster, bootstrap, limiter: Limiter::default(), exchanges: Limiter::default(), turns });
    Arc::new(move |request, certificate, address| {
        let handler = handler.clone();
        async move { handler.answer(request, certificate, address).await.unwrap_or_else(Status::into_response) }.boxed()
    })
}

impl JoinHandler {
    async fn answer(
        &self,
        request: Request<Body>,
        certificate: PeerCertificate,
        address: SocketAddr,
    ) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let posted = if parts.method == Method::POST { parts.uri.path() } else { "" };
        // Neither guesses a secret, so a neighbour's wrong tokens must not delay them.
        if posted == routes::JOIN_HOLDER.path {
            return self.holder(certificate, body, address).await;
        } else if posted == routes::JOIN_SUCCESSION.path {
            body.collect(MAX_EXCHANGE).await?;
            return json(serde_json::to_vec(&self.cluster.keyring.keys.current().succession));
        }
        if let Some(seconds) = self.limiter.wait(address.ip(), Instant::now()) {
            return Err(Status::too_many_requests("too many wrong tokens from this address", seconds));
        }
        if posted == routes::JOIN_EXCHANGE.path {
            return self.exchange(parts.extensions.get().copied(), body, address).await;
        }
        if [routes::JOIN_REJOIN_AGENT.path, routes::JOIN_REJOIN_SERVER.path].contains(&posted) {
            let response = self.rejoin(posted, body, address).await;
            if response.as_ref().is_err_and(|status| matches!(status.code(), 400 | 401 | 409)) {
                self.limiter.failed(address.ip(), Instant::now());
            }
            return response;
        }
        let _turn = self.turn(address)?;
        let grade = self.grade(&parts.headers, certificate);
        if grade.as_ref().is_err_and(|status| status.code() == 401) {
            self.limiter.failed(address.ip(), Instant::now());
        }
        let grade = grade?;
        crate::recovery::drill::check_join(&self.cluster)?;
        if parts.method == Method::GET && parts.uri.path() == routes::JOIN_SETTINGS.path {
            // A server that lags behind would make the node return to earlier settings.
            self.cluster.node.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;
            let settings = serde_json::to_vec(&self.node_settings(&self.cluster.keyring.keys.current())?);
            return json(settings);
        }
        if parts.method != Method::POST {
            return Err(Status::method_not_allowed());
        }
        let body = body.collect(MAX_REQUEST).await?;
        let answer = match routes::find(Entrance::Listener, "POST", posted) {
            Some(routes::JOIN_SERVER) => {
                grade.admits_server()?;
                serde_json::to_vec(&self.server(parse(&body)?, address).await?)
            }
            Some(routes::JOIN_AGENT_TOKEN) => {
                grade.admits_server()?;
                let keys = self.stored_keys()?;
                serde_json::to_vec(&files::join_token(&keys, AGENT_USER, &keys.agent_secret))
            }
            Some(routes::JOIN_AGENT) => {
                let request: AgentRequest = parse(&body)?;
                if matches!(&grade, TokenRole::Node(name) if *name != request.node_name) {
                    let why = "nodeName: the certificate belongs to another node";
                    return Err(Status::new(StatusCode::FORBIDDEN, "Forbidden", why));
                }
                let objects = Objects::new(self.cluster.node.store().clone());
                let row = objects.row("", "nodes", "", &request.node_name).map_err(Status::internal)?;
                let is_server = row.is_some_and(|row| scan::find(&row.value, &["metadata", "labels", ROLE]).is_some());
                serde_json::to_vec(&self.agent(request, grade.proof(is_server)).await?)
            }
            _ => {
                return Err(Status::new(
                    StatusCode::NOT_FOUND,
                    "NotFound",
                    "this server does not accept join requests",
                ));
            }
        };
        json(answer)
    }

    fn turn(&self, address: SocketAddr) -> Result<Turn, Status> {
        self.turns
            .try_enter(Owner::of_address(network(address.ip())))
            .ok_or_else(|| Status::too_many_requests("too many machines are joining at once", 1))
    }

    async fn holder(
        &self,
        certificate: PeerCertificate,
        body: Body,
        address: SocketAddr,
    ) -> Result<Response<Body>, Status> {
        let identity = protocols::identity(certificate);
        let name = identity.as_ref().and_then(|identity| identity.node_name());
        let name = name.ok_or_else(|| refused("the certificate of a node is required".to_owned()))?;
        let request = parse(&body.collect(MAX_MEMBER_REQUEST).await?)?;
        json(serde_json::to_vec(&holders::claim(&self.cluster, name, &request, address.ip()).await?))
    }

    /// The credential is in the body, which is read before a turn is taken.
    async fn rejoin(&self, path: &str, body: Body, address: SocketAddr) -> Result<Response<Body>, Status> {
        let body = body.collect(MAX_MEMBER_REQUEST).await?;
        crate::recovery::drill::check_join(&self.cluster)?;
        let _turn = self.turn(address)?;
        json(match path {
            _ if path == routes::JOIN_REJOIN_AGENT.path => {
                serde_json::to_vec(&self.agent(parse(&body)?, Proof::Secret).await?)
            }
            _ => serde_json::to_vec(&missed::respond(&self.cluster, &self.newest_keys().await?, &parse(&body)?)?),
        })
    }

    /// Takes no turn: a stranger who is slow to send the body must not keep others from joining.
    async fn exchange(
        &self,
        session: Option<SessionBinding>,
        body: Body,
        address: SocketAddr,
    ) -> Result<Response<Body>, Status> {
        let session =
            session.ok_or_else(|| Status::bad_request("a short token needs TLS 1.3 without a client certificate"))?;
        let request = parse(&body.collect(MAX_EXCHANGE).await?)?;
        if let Some(seconds) = self.exchanges.take(address.ip(), Instant::now()) {
            return Err(Status::too_many_requests("too many short tokens from this address", seconds));
        }
        let response = short_token::respond(&request, session, &self.stored_keys()?, &self.bootstrap)?;
        json(serde_json::to_vec(&response))
    }

    fn stored_keys(&self) -> Result<ClusterKeys, Status> {
        self.cluster
            .keyring
            .current()
            .map_err(|_| Status::unavailable("this server has not caught up with its cluster yet"))
    }

    /// With every revocation that was acknowledged before this call.
    async fn newest_keys(&self) -> Result<ClusterKeys, Status> {
        self.cluster.node.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;
        self.stored_keys()
    }

    fn grade(&self, headers: &http::HeaderMap, certificate: PeerCertificate) -> Result<TokenRole, Status> {
        let Some(login) = login(headers) else {
            let identity = protocols::identity(certificate);
            let node = identity.as_ref().and_then(|identity| identity.node_name()).map(str::to_owned);
            return node.map(TokenRole::Node).ok_or_else(|| refused("a token is needed to join".to_owned()));
        };
        TokenRole::of(&login, &self.stored_keys()?, &self.bootstrap, clock::timestamp())
    }

    async fn server(&self, request: ServerRequest, source: SocketAddr) -> Result<ServerResponse, Status> {
        let Some(supported) = request.cluster_versions else {
            let why =
                "this server's binary is too old for the cluster: install the release that the cluster's servers run";
            return Err(Status::new(StatusCode::CONFLICT, "Conflict", why));
        };
        if let Some(why) = cluster_version::mismatch(cluster_version::current(&self.cluster.node)?, supported) {
            return Err(Status::new(StatusCode::CONFLICT, "Conflict", why));
        }
        let settings = cluster_settings::current(&self.cluster).map_err(Status::internal)?;
        let differences = change::join_refusals(&settings, &request.settings, &request.named);
        if !differences.is_empty() {
            let why = format!("all servers of a cluster need the same settings: {}", differences.join("; "));
            return Err(Status::new(StatusCode::CONFLICT, "Conflict", why));
        }
        let peer = request.member.peer().ok_or_else(|| Status::bad_request("id: expected 16 hexadecimal digits"))?;
        let ip = peer.address.parse::<SocketAddr>().map_err(|_| Status::bad_request("address: expected IP:PORT"))?.ip();
        if settings.api_address.contains(&ip) {
            let why = format!("this server's address {ip} is the cluster's --api-address; give the server another one");
            return Err(Status::new(StatusCode::CONFLICT, "Conflict", why));
        }
        check_name("name", &peer.name)?;
        let may_share_address = nat::is_translated(ip, source.ip());
        if may_share_address && !request.is_witness {
            self.check_distinct(&peer)?;
        }
        if let Some(secret) = &request.node_secret {
            self.admit_node(&self.newest_keys().await?, &peer.name, secret, Proof::Replacement).await?;
        }
        self.cluster.admit(peer.clone(), may_share_address).await?;
        // A leader behind NAT can reach the new server only there.
        let recorded = server_aliases::set_external(&self.cluster.node, peer.id, &request.external).await;
        recorded.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut members = self.cluster.members();
        if !members.contains(&request.member) {
            members.retain(|member| member.id != request.member.id);
            members.push(request.member);
        }
        Ok(ServerResponse {
            cluster_key: self.cluster.keyring.cluster_key.text(),
            keys: STANDARD.encode(self.cluster.keyring.sealed().map_err(Status::internal)?),
            members,
            settings,
            listings: listing::own(&self.cluster),
        })
    }

    /// Agents and the `kubernetes` Service distinguish full servers by their addresses.
    fn check_distinct(&self, peer: &coracle_raft::Peer) -> Result<(), Status> {
        let witnesses = crate::witness::all(&self.cluster.node);
        let mut servers = self.cluster.node.members().into_iter().filter(|member| !witnesses.contains(&member.id));
        let Some(other) = servers.find(|member| member.address == peer.address && member.name != peer.name) else {
            return Ok(());
        };
        let why = format!(
            "the server {0} also has the address {1}; give this one another address or --https-listen-port, or run \
             `coracle member remove {0}` if it replaces that server",
            other.name, peer.address
        );
        Err(Status::new(StatusCode::CONFLICT, "Conflict", why))
    }

    async fn agent(&self, request: AgentRequest, proof: Proof) -> Result<AgentResponse, Status> {
        check_name("nodeName", &request.node_name)?;
        let asked = CertificateRequest::from_pem(request.csr.as_bytes());
        let asked = asked.map_err(|error| Status::bad_request(format!("csr: {error}")))?;
        let usages = ["digital signature", "client auth"];
        certificates::check(KUBELET_CLIENT, &asked, &usages)
            .map_err(|error| Status::bad_request(format!("csr: {error}")))?;
        if asked.common_name != format!("system:node:{}", request.node_name) {
            return Err(Status::bad_request("csr: its common name is not system:node:<nodeName>"));
        }
        let (keys, now) = (self.cluster.keyring.keys.current(), clock::now());
        if !request.known_cas.is_empty() && !request.known_cas.iter().any(|hash| keys.knows_ca(hash)) {
            let why = "the node's data directory belongs to another cluster: choose another --data-dir, or remove \
                       that instance with `coracle uninstall --data-dir`";
            return Err(Status::new(StatusCode::CONFLICT, "Conflict", why));
        }
        let newest = self.newest_keys().await?;
        let marker = self.admit_node(&newest, &request.node_name, &request.node_secret, proof).await?;
        node_claims::record_generation(&self.cluster.node, &request.node_name, keys.generation).await?;
        let certificate =
            sign::sign_between(&keys.client_ca, &asked, &usages, (now - BACKDATE, now + LIFETIME), marker);
        let certificate = certificate.map_err(Status::internal)?;
        tracing::info!(name = request.node_name, "an agent is joining");
        let witnesses = crate::witness::all(&self.cluster.node);
        let servers = self.cluster.node.members().into_iter().filter(|member| !witnesses.contains(&member.id));
        Ok(AgentResponse {
            certificate: jwt::pem("CERTIFICATE", &certificate),
            ca: keys.server_ca.certificate_pem().to_owned(),
            settings: self.node_settings(&keys)?,
            servers: servers.map(|member| member.address).filter(|address| !address.is_empty()).collect(),
            aliases: server_aliases::for_agents(&self.cluster.node),
        })
    }

    /// Only a new claim counts as a client's write, since known machines repeat their join unattended.
    async fn admit_node(
        &self,
        keys: &ClusterKeys,
        name: &str,
        secret: &str,
        proof: Proof,
    ) -> Result<Option<Marker>, Status> {
        let node = &self.cluster.node;
        let key = format!("{}{name}", node_claims::PREFIX);
        let claim_revision = || node.store().get(key.as_bytes()).ok().flatten().map(|row| row.mod_revision);
        let before = claim_revision();
        let marker = revocation::admit_node(&self.cluster, keys, name, secret, proof).await?;
        if matches!(proof, Proof::Token | Proof::Replacement) && claim_revision() != before {
            client_writes::note_accepted(node);
        }
        Ok(marker)
    }

    fn node_settings(&self, keys: &ClusterKeys) -> Result<ClusterSettings, Status> {
        let shared = cluster_settings::current(&self.cluster).map_err(Status::internal)?;
        Ok(ClusterSettings {
            disable_dns: shared.disables_dns(),
            cluster_cidrs: shared.cluster_cidr,
            service_cidrs: shared.service_cidr,
            cluster_dns: shared.cluster_dns,
            api_address: shared.api_address,
            cluster_domain: shared.cluster_domain,
            flannel_backend: shared.flannel_backend,
            flannel_external_ip: shared.flannel_external_ip,
            key_generation: keys.generation,
            former_cas: keys.former_cas.clone(),
        })
    }
}

/// Names of nodes and servers are those of objects.
fn check_name(field: &str, name: &str) -> Result<(), Status> {
    match names::dns1123_subdomain(name).as_slice() {
        [] => Ok(()),
        errors => Err(Status::bad_request(format!("{field}: {}", errors.join("; ")))),
    }
}

fn json(body: serde_json::Result<Vec<u8>>) -> Result<Response<Body>, Status> {
    Ok(respond(StatusCode::OK, "application/json", body.map_err(Status::internal)?.into()))
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(body).map_err(|error| Status::bad_request(format!("the request cannot be parsed: {error}")))
}
