//! The machines of the cluster, and requests to them: to servers over the peer API, to agents over their tunnels.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::failover::LEASE_NAMESPACE;
use coracle_apimachinery::kubernetes::BUILD_SUFFIX;
use coracle_apimachinery::status::Status;
use coracle_apiserver::nodes::links::NodeLinks;
use coracle_apiserver::transport::protocols::{self, UnauthenticatedHandler};
use coracle_auth::PeerCertificate;
use coracle_common::endpoint::{CallError, Endpoint};
use coracle_common::routes;
use coracle_common::upgrade::Agent;
use coracle_common::upgrade::protocol::{CHUNK, MAX_REQUEST, Request, State};
use coracle_common::upgrade::release::{self, Signed};
use coracle_raft::MemberState;
use coracle_storage::objects::{Objects, required};
use futures::{FutureExt, StreamExt};
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};

use super::host::Host;
use super::plan::conflict;

const TO_SERVER: Endpoint<Vec<u8>, State> = Endpoint::new(routes::PEER_UPGRADE);
const TO_AGENT: Endpoint<Vec<u8>, State> = Endpoint::new(routes::NODE_UPGRADE).method("POST").limit(16 << 10);
const PEER_COPY: Endpoint<Transfer, u64> =
    Endpoint::new(routes::PEER_UPGRADE_COPY).following_link(PART_TIMEOUT, Duration::MAX);
/// How long a request may make no progress.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a part of a binary. After the last one, the machine verifies and syncs the file.
const PART_TIMEOUT: Duration = Duration::from_secs(60);
/// Other streams of an agent's tunnel count as progress too, so a request ends after this multiple of its timeout.
const MAX_EXTENSION: u32 = 4;
/// How long one call of [`Machines::copy`] begins further parts.
const COPY_TIME: Duration = Duration::from_secs(2);
/// The first part of each call is small, so that the call ends within the deadline of an API request also on a thin link.
const FIRST_PART: u64 = CHUNK / 4;
/// Machines that are probed at once.
const AT_ONCE: usize = 16;

/// A server or an agent.
#[derive(Clone, Debug)]
pub struct Machine {
    /// Its name.
    pub name: String,
    /// Its membership, if it is a server.
    pub member: Option<MemberState>,
    /// As its Node has it, under the name that releases use.
    pub architecture: Option<String>,
    /// The API has its Node as Ready.
    pub is_ready_in_api: bool,
}

/// A machine with its response.
#[derive(Clone, Debug)]
pub struct Observed {
    /// Which.
    pub machine: Machine,
    /// What it reports.
    pub state: Result<State, Fault>,
}

/// Why a request has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The request may or may not have arrived.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// Its binary predates the protocol.
    #[error("its version has no `coracle upgrade`: upgrade it once with install.sh or its package")]
    TooOld,
    /// It has refused the request.
    #[error("{0}")]
    Refused(String),
}

/// A request to copy a binary from the server that receives it to another machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Transfer {
    /// The name of that machine.
    pub to: String,
    /// The release.
    pub release: Signed,
    /// Which of its binaries.
    pub architecture: String,
}

/// Reaches the machines. Cheap to clone.
#[derive(Clone)]
pub struct Machines {
    /// The name of this server.
    pub name: String,
    /// Its store and the membership.
    pub node: coracle_raft::Node,
    /// Reaches the other servers and this machine.
    pub host: Arc<dyn Host>,
    /// The agents.
    pub links: NodeLinks,
}

#[derive(Deserialize)]
struct Node {
    metadata: Name,
    #[serde(default)]
    status: NodeStatus,
}

#[derive(Deserialize)]
struct Name {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeStatus {
    node_info: NodeInfo,
    conditions: Vec<Condition>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeInfo {
    architecture: String,
    kubelet_version: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

impl NodeStatus {
    fn is_ready(&self) -> bool {
        self.conditions.iter().any(|it| it.r#type == "Ready" && it.status == "True")
    }

    /// Other programs register Nodes too, such as a virtual kubelet. They never open a tunnel.
    fn is_from_coracle(&self) -> bool {
        self.node_info.kubelet_version.ends_with(BUILD_SUFFIX)
    }
}

impl Observed {
    /// Whether it is a server whose readiness checks pass and that is not about to restart.
    pub fn is_serving(&self) -> bool {
        self.machine.member.is_some() && self.state.as_ref().is_ok_and(|state| state.unready.is_none() && !state.busy)
    }

    /// Its architecture, if it has ever reported one.
    pub fn architecture(&self) -> Option<&str> {
        self.state.as_ref().map(|state| state.architecture.as_str()).ok().or(self.machine.architecture.as_deref())
    }
}

impl Machines {
    /// The servers.
    pub fn servers(&self) -> Vec<Machine> {
        let server = |member: MemberState| Machine {
            name: member.name.clone(),
            member: Some(member),
            architecture: None,
            is_ready_in_api: false,
        };
        self.node.members().into_iter().map(server).collect()
    }

    /// The servers, then the agents.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn all(&self) -> Result<Vec<Machine>, Status> {
        let mut all = self.servers();
        let nodes = self.nodes_except(&all)?;
        all.extend(nodes.into_iter().map(|Node { metadata, status }| {
            let architecture = release::architecture(&status.node_info.architecture);
            Machine {
                name: metadata.name,
                member: None,
                architecture: (!architecture.is_empty()).then(|| architecture.to_owned()),
                is_ready_in_api: status.is_ready(),
            }
        }));
        Ok(all)
    }

    fn nodes_except(&self, servers: &[Machine]) -> Result<Vec<Node>, Status> {
        let other = |node: Node| servers.iter().all(|server| server.name != node.metadata.name).then_some(node);
        required(Objects::new(self.node.store().clone()).scan("", "nodes", "").project(other))
    }

    /// The agents, as the trial of this server needs them.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn agents(&self) -> anyhow::Result<Vec<Agent>> {
        let objects = Objects::new(self.node.store().clone());
        let servers = self.servers();
        let is_alone = servers.len() == 1;
        let agent = |Node { metadata: Name { name }, status }| {
            let lease =
                if is_alone { None } else { objects.row("coordination.k8s.io", "leases", LEASE_NAMESPACE, &name)? };
            let (is_connected, lease_revision) = (self.links.get(&name).is_some(), lease.map(|row| row.mod_revision));
            Ok(Agent { name, is_connected, is_ready: status.is_ready(), lease_revision })
        };
        let nodes = self.nodes_except(&servers).map_err(|status| anyhow::anyhow!("{}", status.message()))?;
        nodes.into_iter().filter(|node| node.status.is_from_coracle()).map(agent).collect()
    }

    /// Sends each machine its request.
    pub async fn observe(&self, machines: Vec<Machine>, request: impl Fn(&Machine) -> Request) -> Vec<Observed> {
        let requests: Vec<_> = machines.into_iter().map(|machine| (request(&machine), machine)).collect();
        let probe = |(request, machine): (Request, Machine)| async move {
            Observed { state: self.send(&machine, &request, &[]).await, machine }
        };
        futures::stream::iter(requests).map(probe).buffered(AT_ONCE).collect().await
    }

    /// One request.
    ///
    /// # Errors
    /// The machine refuses it or does not respond.
    pub async fn send(&self, machine: &Machine, request: &Request, bytes: &[u8]) -> Result<State, Fault> {
        let body = request.encode(bytes).map_err(unreachable)?;
        let limit = if bytes.is_empty() { REQUEST_TIMEOUT } else { PART_TIMEOUT };
        let (endpoint, channel) = match &machine.member {
            Some(member) if member.id == self.node.id() => {
                return self.host.request_own(body.into()).await.map_err(|error| Fault::Refused(format!("{error:#}")));
            }
            Some(member) => (TO_SERVER.following_link(limit, Duration::MAX), self.host.to_peer(member)),
            None => (TO_AGENT.following_link(limit, limit * MAX_EXTENSION), self.links.to(&machine.name)),
        };
        endpoint.with_bytes(body).send(channel).await.map_err(|error| match error {
            CallError::Status { code: StatusCode::NOT_FOUND, .. } => Fault::TooOld,
            CallError::Status { code: StatusCode::CONFLICT, message } => Fault::Refused(message),
            error => unreachable(error.brief()),
        })
    }

    /// Continues to copy a binary of this server for a short time. Returns the percentage that the machine has; 100 means verified.
    ///
    /// # Errors
    /// The machine refuses the binary or does not respond, or this server lacks it.
    pub async fn copy(&self, transfer: &Transfer) -> Result<u64, Status> {
        let Transfer { to, release, architecture } = transfer;
        let machine = self.all()?.into_iter().find(|machine| machine.name == *to);
        let machine = machine.ok_or_else(|| conflict(format!("{to:?} is not a machine of this cluster")))?;
        let manifest = release.parse().map_err(|error| Status::bad_request(explain(&error)))?;
        let binary = manifest.binary(architecture).map_err(|error| conflict(error.to_string()))?;
        let failed = |fault: Fault| match fault {
            Fault::Unreachable(_) => Status::unavailable(format!("copy the binary to {to}: {fault}")),
            _ => conflict(format!("copy the binary to {to}: {fault}")),
        };
        let part = |offset| Request::Receive { release: release.clone(), architecture: architecture.clone(), offset };
        // An empty first part announces the release, and its response has the offset to continue at.
        let mut state = self.send(&machine, &part(0), &[]).await.map_err(failed)?;
        // On a slow link, the announcement alone can take all of the time.
        let begin = Instant::now();
        let mut length = FIRST_PART;
        while !state.complete.contains(architecture) {
            let offset = state.partial.get(architecture).copied().unwrap_or(0);
            if begin.elapsed() > COPY_TIME {
                return Ok((offset.saturating_mul(100) / binary.size).min(99));
            }
            let (host, binary) = (self.host.clone(), binary.clone());
            let bytes = coracle_tasks::spawn_blocking(move || host.read_binary(&binary, offset, length)).await;
            let bytes = bytes.map_err(Status::internal)?.map_err(|error| Status::internal(format!("{error:#}")))?;
            state = self.send(&machine, &part(offset), &bytes).await.map_err(failed)?;
            length = CHUNK;
        }
        Ok(100)
    }

    /// Has another server copy a binary to this one, which joined after the plan began or has lost the file.
    ///
    /// # Errors
    /// None of them does.
    pub async fn fetch(&self, release: &Signed, architecture: &str) -> Result<(), Status> {
        let transfer =
            Transfer { to: self.name.clone(), release: release.clone(), architecture: architecture.to_owned() };
        for member in self.node.members().into_iter().filter(|member| member.id != self.node.id()) {
            if PEER_COPY.with(&transfer).send(self.host.to_peer(&member)).await.is_ok() {
                return Ok(());
            }
        }
        Err(Status::unavailable(format!("no reachable server has the binary for {architecture}")))
    }

    /// The handler of [`routes::PEER_UPGRADE`] and the paths below it.
    pub fn peer_handler(&self) -> UnauthenticatedHandler {
        let machines = self.clone();
        Arc::new(move |request, certificate, _| {
            let machines = machines.clone();
            async move { machines.serve_peer(request, certificate).await.unwrap_or_else(Status::into_response) }.boxed()
        })
    }

    async fn serve_peer(&self, request: http::Request<Body>, peer: PeerCertificate) -> Result<Response<Body>, Status> {
        let peer = protocols::identity(peer).and_then(|identity| identity.server_id());
        let peer = peer.ok_or_else(Status::unauthorized)?;
        // The certificate of a removed server stays valid.
        if self.host.is_removed(peer)? || self.node.members().iter().all(|member| member.id != peer) {
            return Err(Status::new(StatusCode::FORBIDDEN, "Forbidden", "only members of the cluster may upgrade it"));
        }
        let is_copy = request.uri().path() == routes::PEER_UPGRADE_COPY.path;
        let body = request.into_body().collect(MAX_REQUEST).await?;
        if is_copy {
            return PEER_COPY.respond(&self.copy(&PEER_COPY.decode(&body)?).await?);
        }
        TO_SERVER.respond(&self.host.request_own(body).await.map_err(|error| conflict(format!("{error:#}")))?)
    }
}

fn unreachable(why: impl std::fmt::Display) -> Fault {
    Fault::Unreachable(why.to_string())
}
