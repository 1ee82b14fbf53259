//! What the command line requests of a running server: `/coracle/v1/...`, served also without a leader. Each path needs a row in
//! [`coracle_common::routes`].
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`endpoints`] | the request and the response of each route |
//! | [`members`] | `members`: who is in the cluster, and removal |
//! | [`status`] | `status`: what is wrong and what to do |
//! | `checks` | runs the checks of [`coracle_status`] and of the server's parts, also for alerts and the metric |
//! | `member_probes` | the health of the servers, and whether they are a majority |
//! | [`disk_usage`] | what takes disk space |
//! | [`next_start`] | `next-start`: whether this server would start with other settings |
//! | `delegation` | which snapshot requests need `cluster-admin` |
//! | [`offsite`] | `snapshots/s3`: copies in S3 |
//! | [`coverage`] | what a recovery would bring back |
//! | [`backup_check`] | opens the newest recovery point as a new machine would |
//! | [`certificates`] | `certificates`: when they end, and new ones |

pub mod backup_check;
pub mod certificates;
pub(crate) mod checks;
pub mod coverage;
mod delegation;
pub mod disk_usage;
pub mod endpoints;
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
use coracle_common::endpoint::Endpoint;
use coracle_common::query::Query;
use coracle_common::routes::{self, Entrance, Route};
use coracle_status::{failover, network};
use futures::future::FutureExt;
use http::{Request, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::endpoints::*;
use super::cluster::Cluster;
use super::kubeconfigs;
use super::recovery::dispute;
use super::{RestartAction, Settings, encryption, revocation, rotation};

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
    /// Which imported images the backup has.
    pub(crate) saved_images: Arc<crate::saved_images::CatalogCache>,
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
            routes::ADMIN_PREFIX,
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
            is_witness: settings.is_witness,
            port: settings.port,
            cluster_ranges: [&settings.cluster_cidr[..], &settings.service_cidr].concat(),
            closed_port: coracle_network::diagnosis::Firewalls::closed_port,
            node_monitor: settings.node_monitor,
            failover_after: settings.failover_after,
        }
    }

    async fn answer(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (parts, body) = request.into_parts();
        let unknown = || Status::new(StatusCode::NOT_FOUND, "NotFound", "unknown administration endpoint");
        let route = routes::find(Entrance::Api, parts.method.as_str(), parts.uri.path()).ok_or_else(unknown)?;
        let parameter = route.parameters(parts.uri.path()).pop();
        let name = parameter.unwrap_or_default();
        if needs_majority(route) {
            dispute::check(&self.cluster)?;
            member_probes::require_majority(&self.cluster).await?;
        }
        let body = body.collect(MAX_REQUEST).await?;
        let cluster = &self.cluster;
        match route {
            routes::MAJORITY => MAJORITY.respond(&Done {}),
            routes::REVOKE_NODE => REVOKE_NODE.respond(&revocation::revoke(self, name).await?),
            routes::SECRET_HASH => SECRET_HASH.respond(&node_claims::secret_hash(cluster.node.store(), name)?),
            routes::KUBECONFIGS => KUBECONFIGS.respond(&kubeconfigs::list(cluster).await?),
            routes::ISSUE_KUBECONFIG => {
                ISSUE_KUBECONFIG.respond(&kubeconfigs::issue(self, parse(ISSUE_KUBECONFIG, &body)?).await?)
            }
            routes::KUBECONFIGS_REVOKE => {
                KUBECONFIGS_REVOKE.respond(&kubeconfigs::revoke(cluster, &parse(KUBECONFIGS_REVOKE, &body)?).await?)
            }
            routes::HOLDER => HOLDER.respond(&crate::holder::own_problem(&cluster.node)),
            routes::TIME => TIME.respond(&coracle_apimachinery::clock::timestamp()),
            routes::MEMBERS => MEMBERS.respond(&members::list(cluster)),
            routes::REMOVE_MEMBER => REMOVE_MEMBER.respond(&members::remove(self, name).await?),
            routes::KEEP_MAJORITY => {
                Box::pin(dispute::keep_majority(self)).await?;
                KEEP_MAJORITY.respond(&Done {})
            }
            routes::KEEP_RESET => {
                dispute::keep_reset(cluster).await?;
                KEEP_RESET.respond(&Done {})
            }
            routes::STATE_HASH => STATE_HASH.respond(&crate::divergence::compare(&cluster.node).await?),
            routes::URL => URL.respond(&crate::address::JoinUrls::of(&self.settings, cluster)),
            routes::NEXT_START => {
                parse(NEXT_START, &body)?.check(self)?;
                NEXT_START.respond(&Done {})
            }
            routes::STATUS => {
                STATUS.respond(&status::collect(self, &Query::parse(parts.uri.query().unwrap_or_default())).await)
            }
            routes::OUTAGES | routes::OUTAGES_OF_NODE => {
                let members = Box::pin(member_probes::collect(cluster)).await;
                OUTAGES.respond(&Box::pin(failover::outages(self.for_status(), members, parameter)).await?)
            }
            routes::ALERTS_TEST => ALERTS_TEST.respond(&Box::pin(crate::alerts::test(self)).await?),
            routes::ALERTS_HEARTBEAT => ALERTS_HEARTBEAT.respond(&Box::pin(crate::alerts::test_heartbeat(self)).await?),
            routes::TOKENS_ROTATE => self.rotate_tokens().await,
            routes::CERTIFICATES => CERTIFICATES.respond(&certificates::list(self)),
            routes::CERTIFICATES_ROTATE => {
                certificates::rotate(self).map_err(Status::internal)?;
                CERTIFICATES_ROTATE.respond(&certificates::list(self))
            }
            routes::ROTATION => ROTATION.respond(&rotation::followers::view(self).await.map_err(Status::internal)?),
            routes::BEGIN_ROTATION => {
                rotation::begin(self, &parse(BEGIN_ROTATION, &body)?).await?;
                BEGIN_ROTATION.respond(&rotation::followers::view(self).await.map_err(Status::internal)?)
            }
            routes::SECRETS_ENCRYPT => SECRETS_ENCRYPT.respond(&encryption::status(cluster).await?),
            routes::SECRETS_ENCRYPT_ENABLE | routes::SECRETS_ENCRYPT_ROTATE_KEYS => {
                encryption::add_key(cluster, route == routes::SECRETS_ENCRYPT_ROTATE_KEYS).await?;
                SECRETS_ENCRYPT_ENABLE.respond(&())
            }
            routes::SNAPSHOTS => SNAPSHOTS.respond(&snapshots::list(&self.settings.snapshots.dir).map_err(failed)?),
            routes::SNAPSHOTS_S3 => {
                let request = parse(offsite::endpoint::<()>(), &body)?;
                self.authorize(parts.extensions.get(), delegation::of_offsite(&self.settings.snapshots, &request))
                    .await?;
                Ok(offsite::respond_to(self, request))
            }
            routes::SNAPSHOTS_SAVE | routes::SNAPSHOTS_PRUNE | routes::SNAPSHOTS_DELETE | routes::SNAPSHOTS_RESTORE => {
                let request = parse(SNAPSHOTS_SAVE, &body)?;
                self.authorize(parts.extensions.get(), delegation::of_local(&self.settings.snapshots, &request))
                    .await?;
                self.snapshots(route, request).await
            }
            _ if is_upgrade(route) => Box::pin(coracle_upgrade::commands::serve(&self.machines, route, &body)).await,
            _ => Err(unknown()),
        }
    }

    async fn rotate_tokens(&self) -> Result<Response<Body>, Status> {
        let keyring = &self.cluster.keyring;
        let rotated = record::rotate_secrets(&self.cluster.node, &keyring.cluster_key).await;
        rotated.map_err(|error| Status::unavailable(explain(&error)))?;
        // The others follow the record; whoever asked finds the files here changed already.
        keyring.take_over().map_err(Status::internal)?;
        tracing::info!("rotated the join tokens");
        TOKENS_ROTATE.respond(&Done {})
    }

    async fn snapshots(&self, route: Route, request: SnapshotRequest) -> Result<Response<Body>, Status> {
        let dir = request.dir.unwrap_or_else(|| self.settings.snapshots.dir.clone());
        match route {
            routes::SNAPSHOTS_SAVE => {
                let name = request.name.as_deref().unwrap_or(snapshots::ON_DEMAND);
                SNAPSHOTS_SAVE.respond(&snapshots::save(&self.cluster.for_backup(), &dir, name).await.map_err(failed)?)
            }
            routes::SNAPSHOTS_DELETE => {
                SNAPSHOTS_DELETE.respond(&snapshots::delete(&dir, &request.name.unwrap_or_default()).map_err(failed)?)
            }
            routes::SNAPSHOTS_PRUNE => {
                let keep = request.keep.unwrap_or(self.settings.snapshots.retention);
                let name = request.name.as_deref().unwrap_or(&self.settings.snapshots.name);
                let (server, policy) = (self.cluster.for_backup(), retention::Policy::exactly(keep));
                SNAPSHOTS_PRUNE.respond(&retention::prune(&server, &dir, name, policy, None).await.map_err(failed)?)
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
                SNAPSHOTS_RESTORE.respond(&Done {})
            }
        }
    }
}

/// `majority` is for commands that go on to the Kubernetes API, which waits for a leader before it fails.
fn needs_majority(route: Route) -> bool {
    use routes::*;
    let keys = [TOKENS_ROTATE, BEGIN_ROTATION, SECRETS_ENCRYPT, SECRETS_ENCRYPT_ENABLE, SECRETS_ENCRYPT_ROTATE_KEYS];
    let members = [MAJORITY, STATE_HASH, REMOVE_MEMBER, REVOKE_NODE, SECRET_HASH];
    let users = [KUBECONFIGS, ISSUE_KUBECONFIG, KUBECONFIGS_REVOKE];
    [&keys[..], &members, &users].concat().contains(&route) || (is_upgrade(route) && route.method != "GET")
}

fn is_upgrade(route: Route) -> bool {
    route.path.starts_with(routes::UPGRADE.path)
}

fn failed(error: anyhow::Error) -> Status {
    Status::internal(format!("{error:#}"))
}

fn parse<Req: DeserializeOwned + Default, Resp>(endpoint: Endpoint<Req, Resp>, body: &[u8]) -> Result<Req, Status> {
    if body.is_empty() { Ok(Req::default()) } else { endpoint.decode(body) }
}
