//! What the command line requests of a running server: `/coracle/v1/...`, served also without a leader. Each path needs a row in
//! [`coracle_auth::routes`].
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`members`] | `members`: who is in the cluster, and removal |
//! | [`status`] | `status`: what is wrong and what to do |
//! | `checks` | runs the checks of [`coracle_status`] and of the server's parts, also for alerts and the metric |
//! | `member_probes` | the health of the servers, and whether they are a majority |
//! | [`disk_usage`] | what takes disk space |
//! | [`next_start`] | `next-start`: whether this server would start with other settings |
//! | `delegation` | which snapshot requests need `cluster-admin` |
//! | [`offsite`] | `snapshots/s3`: copies in S3 |
//! | [`certificates`] | `certificates`: when they end, and new ones |

pub mod certificates;
pub(crate) mod checks;
mod delegation;
pub mod disk_usage;
mod member_probes;
pub mod members;
pub mod next_start;
pub mod offsite;
pub mod status;

use std::path::PathBuf;
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::status::Status;
use coracle_apiserver::ApiServer;
use coracle_apiserver::nodes::links::NodeLinks;
use coracle_auth::node_claims;
use coracle_auth::pki::{ServerLeaf, record};
use coracle_backup::{retention, snapshots};
use coracle_common::query::Query;
use coracle_http::server::respond;
use coracle_status::{failover, network};
use futures::future::FutureExt;
use http::{Method, Request, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::cluster::Cluster;
use super::kubeconfigs;
use super::recovery::dispute;
use super::{RestartAction, Settings, encryption, revocation, rotation};

/// What all paths begin with.
pub const PREFIX: &str = "/coracle/v1/";
/// The largest request, in bytes.
const MAX_REQUEST: usize = 64 * 1024;

/// What the paths work on. Cheap to clone.
#[derive(Clone)]
pub struct Admin {
    /// The API.
    pub api: ApiServer,
    /// The cluster.
    pub cluster: Cluster,
    /// What the command line decided.
    pub settings: Settings,
    /// The listener's certificate.
    pub leaf: Arc<ServerLeaf>,
    /// The addresses of `--api-address`.
    pub api_addresses: crate::api_address::ApiAddresses,
    /// The ways to the nodes.
    pub links: NodeLinks,
    /// Which namespaces are at their limit.
    pub footprints: coracle_apiserver::footprint::Footprints,
    /// The ways to all machines, for upgrades.
    pub machines: coracle_upgrade::machines::Machines,
    /// The images that were pushed to the cluster.
    pub images: Arc<coracle_registry::Registry>,
    /// What the nodes last reported about their network.
    pub(crate) probes: network::History,
    /// The evidence that nodes and servers last reported.
    pub(crate) evidence: coracle_status::evidence::Responses,
    /// Ends this run of the server.
    pub restart: Arc<watch::Sender<Option<RestartAction>>>,
}

/// What `snapshots` takes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotRequest {
    /// What the file's name begins with.
    pub name: Option<String>,
    /// Another folder than the configured one.
    pub dir: Option<PathBuf>,
    /// How many to keep.
    pub keep: Option<usize>,
    /// The file to restore.
    pub file: Option<PathBuf>,
}

impl Admin {
    /// Serves the paths.
    pub fn attach(self, api: &ApiServer) {
        let admin = Arc::new(self);
        api.add_path(
            PREFIX,
            Arc::new(move |request| {
                let admin = admin.clone();
                async move { admin.answer(request).await.unwrap_or_else(Status::into_response) }.boxed()
            }),
        );
    }

    pub(crate) fn for_status(&self) -> coracle_status::Server {
        let settings = &self.settings;
        coracle_status::Server {
            name: settings.node.name.clone(),
            node: self.cluster.node.clone(),
            links: self.links.clone(),
            probes: self.probes.clone(),
            evidence: self.evidence.clone(),
            has_node: settings.agent,
            port: settings.port,
            cluster_ranges: [&settings.cluster_cidr[..], &settings.service_cidr].concat(),
            closed_port: coracle_network::diagnosis::Firewalls::closed_port,
            node_monitor: settings.node_monitor,
            failover_after: settings.failover_after,
        }
    }

    async fn answer(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let path = parts.uri.path().strip_prefix(PREFIX).unwrap_or_default().trim_end_matches('/');
        let parts_of_path: Vec<&str> = path.split('/').collect();
        if needs_majority(&parts.method, &parts_of_path) {
            dispute::check(&self.cluster)?;
            member_probes::require_majority(&self.cluster).await?;
        }
        match (&parts.method, &parts_of_path[..]) {
            (&Method::GET, ["majority"]) => json(&serde_json::json!({})),
            (&Method::POST, ["nodes", name, "revoke"]) => json(&revocation::revoke(self, name).await?),
            (&Method::GET, ["nodes", name, "secret-hash"]) => {
                json(&node_claims::secret_hash(self.cluster.node.store(), name)?)
            }
            (&Method::GET, ["kubeconfigs"]) => json(&kubeconfigs::list(&self.cluster).await?),
            (&Method::POST, ["kubeconfigs"]) => {
                let request = parse(&body.collect(MAX_REQUEST).await?)?;
                json(&kubeconfigs::issue(self, request).await?)
            }
            (&Method::POST, ["kubeconfigs", "revoke"]) => {
                let request = parse(&body.collect(MAX_REQUEST).await?)?;
                json(&kubeconfigs::revoke(&self.cluster, &request).await?)
            }
            (&Method::GET, ["holder"]) => json(&crate::holder::own_problem(&self.cluster.node)),
            (&Method::GET, ["time"]) => json(&coracle_apimachinery::clock::timestamp()),
            (&Method::GET, ["members"]) => json(&members::list(&self.cluster)),
            (&Method::DELETE, ["members", who]) => json(&members::remove(self, who).await?),
            (&Method::POST, ["keep", "majority"]) => {
                Box::pin(dispute::keep_majority(self)).await?;
                json(&serde_json::json!({}))
            }
            (&Method::POST, ["keep", "reset"]) => {
                dispute::keep_reset(&self.cluster).await?;
                json(&serde_json::json!({}))
            }
            (&Method::POST, ["state-hash"]) => json(&crate::divergence::compare(&self.cluster.node).await?),
            (&Method::GET, ["url"]) => json(&crate::address::JoinUrls::of(&self.settings, &self.cluster)),
            (&Method::POST, ["next-start"]) => {
                parse::<next_start::NextStart>(&body.collect(MAX_REQUEST).await?)?.check(self)?;
                json(&serde_json::json!({}))
            }
            (&Method::GET, ["status"]) => {
                json(&status::collect(self, &Query::parse(parts.uri.query().unwrap_or_default())).await)
            }
            (&Method::GET, ["outages", name @ ..]) => {
                let members = Box::pin(member_probes::collect(&self.cluster)).await;
                json(&Box::pin(failover::outages(self.for_status(), members, name.first().copied())).await?)
            }
            (&Method::POST, ["alerts", "test"]) => json(&Box::pin(crate::alerts::test(self)).await?),
            (&Method::POST, ["alerts", "heartbeat"]) => json(&Box::pin(crate::alerts::test_heartbeat(self)).await?),
            (method, ["upgrade", rest @ ..]) => {
                let body = body.collect(MAX_REQUEST).await?;
                json(&Box::pin(coracle_upgrade::commands::serve(&self.machines, method, rest, &body)).await?)
            }
            (&Method::POST, ["tokens", "rotate"]) => self.rotate_tokens().await,
            (&Method::GET, ["certificates"]) => json(&certificates::list(self)),
            (&Method::POST, ["certificates", "rotate"]) => {
                certificates::rotate(self).map_err(Status::internal)?;
                json(&certificates::list(self))
            }
            (&Method::GET, ["certificates", "rotation"]) => {
                json(&rotation::followers::view(self).await.map_err(Status::internal)?)
            }
            (&Method::POST, ["certificates", "rotation"]) => {
                let request = parse(&body.collect(MAX_REQUEST).await?)?;
                rotation::begin(self, &request).await?;
                json(&rotation::followers::view(self).await.map_err(Status::internal)?)
            }
            (&Method::GET, ["secrets-encrypt"]) => json(&encryption::status(&self.cluster).await?),
            (&Method::POST, ["secrets-encrypt", what @ ("enable" | "rotate-keys")]) => {
                json(&encryption::add_key(&self.cluster, *what == "rotate-keys").await?)
            }
            (&Method::GET, ["snapshots"]) => {
                json(&snapshots::list(&self.settings.snapshots.dir).map_err(|e| Status::internal(format!("{e:#}")))?)
            }
            (&Method::POST, ["snapshots", "s3"]) => {
                let request = parse(&body.collect(MAX_REQUEST).await?)?;
                self.authorize(parts.extensions.get(), delegation::of_offsite(&self.settings.snapshots, &request))
                    .await?;
                Ok(offsite::respond_to(self, request))
            }
            (&Method::POST, ["snapshots", what @ ("save" | "prune" | "delete" | "restore")]) => {
                let request = parse(&body.collect(MAX_REQUEST).await?)?;
                self.authorize(parts.extensions.get(), delegation::of_local(&self.settings.snapshots, &request))
                    .await?;
                self.snapshots(what, request).await
            }
            _ => Err(Status::new(StatusCode::NOT_FOUND, "NotFound", "unknown administration endpoint")),
        }
    }

    async fn rotate_tokens(&self) -> Result<Response<Body>, Status> {
        let keyring = &self.cluster.keyring;
        let rotated = record::rotate_secrets(&self.cluster.node, &keyring.cluster_key).await;
        rotated.map_err(|error| Status::unavailable(explain(&error)))?;
        // The others follow the record; whoever asked finds the files here changed already.
        keyring.take_over().map_err(Status::internal)?;
        tracing::info!("rotated the join tokens");
        json(&serde_json::json!({}))
    }

    async fn snapshots(&self, what: &str, request: SnapshotRequest) -> Result<Response<Body>, Status> {
        let dir = request.dir.unwrap_or_else(|| self.settings.snapshots.dir.clone());
        let failed = |error: anyhow::Error| Status::internal(format!("{error:#}"));
        match what {
            "save" => {
                let name = request.name.as_deref().unwrap_or(snapshots::ON_DEMAND);
                json(&snapshots::save(&self.cluster.for_backup(), &dir, name).await.map_err(failed)?)
            }
            "delete" => json(&snapshots::delete(&dir, &request.name.unwrap_or_default()).map_err(failed)?),
            "prune" => {
                let keep = request.keep.unwrap_or(self.settings.snapshots.retention);
                let name = request.name.as_deref().unwrap_or(&self.settings.snapshots.name);
                let (server, policy) = (self.cluster.for_backup(), retention::Policy::exactly(keep));
                json(&retention::prune(&server, &dir, name, policy, None).await.map_err(failed)?)
            }
            _ => {
                let file = request.file.ok_or_else(|| Status::bad_request("file: a snapshot file is required"))?;
                // Before the server stops for it.
                let refuse = |obstacle| Status::bad_request(format!("the server keeps running, because {obstacle}"));
                coracle_node::restart::check().await.map_err(refuse)?;
                let (checked, data_dir) = (file.clone(), self.settings.data_dir.clone());
                let key = self.cluster.keyring.cluster_key.clone();
                let checked =
                    coracle_tasks::spawn_blocking(move || encryption::check_snapshot(&data_dir, &key, &checked)).await;
                let checked = checked.map_err(Status::internal)?;
                checked.map_err(|error| Status::bad_request(explain(error.as_ref())))?;
                tracing::warn!(file = %file.display(), "restarting with the state of a snapshot");
                self.restart.send_replace(Some(RestartAction::Restore(file)));
                json(&serde_json::json!({}))
            }
        }
    }
}

/// `majority` is for commands that go on to the Kubernetes API, which waits for a leader before it fails.
fn needs_majority(method: &Method, path: &[&str]) -> bool {
    match path {
        ["majority" | "kubeconfigs" | "tokens" | "nodes" | "secrets-encrypt" | "state-hash", ..] => true,
        ["members", _] | ["certificates", "rotation"] | ["upgrade", ..] => method != Method::GET,
        _ => false,
    }
}

fn json(value: &impl Serialize) -> Result<Response<Body>, Status> {
    let text = serde_json::to_string(value).map_err(Status::internal)?;
    Ok(respond(StatusCode::OK, "application/json", text.into()))
}

fn parse<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T, Status> {
    if body.is_empty() {
        return Ok(T::default());
    }
    serde_json::from_slice(body).map_err(|error| Status::bad_request(format!("invalid request body: {error}")))
}
