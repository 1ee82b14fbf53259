//! `snapshots/s3`: the part of the snapshot commands that uses S3 or a passphrase, and the copies in `coracle status`.
//!
//! A transfer may outlast the timeout of API requests, so the response begins at once. Its body is whitespace while the work goes
//! on, and then an [`Outcome`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_backup::offsite::contents::{Contents, Source};
use coracle_backup::offsite::options::Options;
use coracle_backup::offsite::record::own_view;
use coracle_backup::offsite::{Offsite, Uploaded};
use coracle_backup::retention::Policy;
use coracle_common::endpoint::Endpoint;
use coracle_common::routes;
use coracle_common::status::members::MemberHealth;
use coracle_common::status::snapshots::{OffsiteView, Snapshot};
use coracle_http::server::respond;
use futures::FutureExt;
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};

use super::{Admin, backup_check, coverage};
use crate::cluster::Cluster;
use crate::recovery::{survey, verify};
use crate::{RestartAction, Settings, encryption, reset};

/// None from a server that does not upload.
pub(crate) const VIEW: Endpoint<(), Option<OffsiteView>> = Endpoint::new(routes::PEER_OFFSITE);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// The type of the result depends on the operation.
pub const fn endpoint<T>() -> Endpoint<OffsiteRequest, Outcome<T>> {
    Endpoint::new(routes::SNAPSHOTS_S3)
}

/// The copies that were affected, or the error message.
pub type Outcome<T = Vec<Snapshot>> = Result<T, String>;

/// The body of a request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct OffsiteRequest {
    /// The flags and the environment of the command.
    pub flags: Options,
    /// What to do.
    pub operation: Operation,
}

/// An operation. Except for a restore or a verification, it does nothing if S3 is disabled.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Operation {
    /// List the copies.
    #[default]
    List,
    /// Take a recovery point with this snapshot, and copy the pushed images beside it; the result is a list of [`Uploaded`].
    Upload(PathBuf),
    /// Delete this server's older copies.
    Prune {
        /// Their name prefix.
        name: Option<String>,
        /// How many to keep.
        keep: Option<usize>,
    },
    /// Delete the copies of this name.
    Delete(String),
    /// Restore this URL, name or absolute path.
    Restore(String),
    /// The same, unless another server has just restored it; then the result is empty.
    RestoreOnce(String),
    /// Report what the backups cover; the result is a [`coverage::Report`].
    Coverage,
    /// Take a recovery point without a local snapshot; the result is an [`Uploaded`].
    Take,
    /// Check the newest point of the configured destination; the result is a [`backup_check::Proof`].
    Check,
    /// Verify a snapshot; the result is a [`verify::Verified`].
    Verify {
        /// A URL, name or absolute path.
        source: String,
        /// The key to test.
        key_file: Option<PathBuf>,
    },
}

impl Admin {
    /// The destination of this server, with the flags of a command.
    pub(crate) fn offsite(&self, flags: Options) -> Offsite {
        of_server(&self.cluster, &self.settings, flags, Some(crate::saved_images::source(self)))
    }
}

/// `source` contributes the files of nodes.
pub(crate) fn of_server(
    cluster: &Cluster,
    settings: &Settings,
    flags: Options,
    source: Option<Arc<dyn Source>>,
) -> Offsite {
    let contents = Contents {
        data_dir: settings.data_dir.clone(),
        snapshot_dir: settings.snapshots.dir.clone(),
        settings: settings.snapshots.recorded.clone(),
        audit_log: settings.audit.as_ref().and_then(|audit| audit.log.as_ref()?.path.clone()),
        is_witness: settings.is_witness,
        source,
    };
    let (configured, resolv_conf) = (settings.snapshots.s3.clone(), settings.node.resolv_conf.clone());
    Offsite::of_server(cluster.for_backup(), configured, flags, resolv_conf).with_contents(contents)
}

/// The first entry is the local snapshot if images are missing beside it.
async fn upload(offsite: Offsite, file: PathBuf) -> anyhow::Result<Vec<Uploaded>> {
    let (omitted, mut all) = (offsite.copy_images(&file).await, Vec::new());
    if !omitted.is_empty()
        && let Some(copy) = coracle_backup::snapshots::describe(&file)
    {
        all.push(Uploaded {
            copy,
            omitted,
            advice: Vec::new(),
            is_sealed_with_token: false,
            totals: Default::default(),
        });
    }
    if offsite.is_enabled() {
        all.push(offsite.upload(&file).await?);
    }
    Ok(all)
}

/// Runs the operation for as long as the client waits.
pub(super) fn respond_to(admin: &Admin, request: OffsiteRequest) -> Response<Body> {
    let work = run(admin.clone(), request).boxed();
    let body = futures::stream::unfold(Some(work), |work| async move {
        let mut work = work?;
        let (bytes, work) = match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut work).await {
            Ok(result) => {
                let outcome: Outcome<serde_json::Value> = result.map_err(|error| format!("{error:#}"));
                (Bytes::from(serde_json::to_vec(&outcome).unwrap_or_default()), None)
            }
            Err(_) => (Bytes::from_static(b" "), Some(work)),
        };
        Some((Ok(bytes), work))
    });
    respond(StatusCode::OK, "application/json", Body::stream(body))
}

async fn run(admin: Admin, request: OffsiteRequest) -> anyhow::Result<serde_json::Value> {
    let (settings, offsite) = (&admin.settings.snapshots, admin.offsite(request.flags));
    let copies = match request.operation {
        Operation::Restore(source) => restore(&admin, &offsite, &source, true).await,
        Operation::RestoreOnce(source) => restore(&admin, &offsite, &source, false).await,
        Operation::Verify { source, key_file } => {
            let data_dir = admin.settings.data_dir.clone();
            let fetched = offsite.with_cluster_key(key_file.clone()).fetch(&source, &data_dir).await?;
            let verify = move || verify::verify(&fetched, key_file.as_deref(), &data_dir);
            return Ok(serde_json::to_value(coracle_tasks::spawn_blocking(verify).await??)?);
        }
        // In a task: a cancelled multipart upload would leave its parts in the bucket.
        Operation::Upload(file) => {
            return Ok(serde_json::to_value(coracle_tasks::spawn(upload(offsite, file)).await??)?);
        }
        Operation::Coverage => return Ok(serde_json::to_value(Box::pin(coverage::report(&admin)).await?)?),
        _ if !offsite.is_enabled() => Ok(Vec::new()),
        Operation::Take => {
            let taken = coracle_tasks::spawn(async move { offsite.take(coracle_backup::snapshots::ON_DEMAND).await });
            return Ok(serde_json::to_value(taken.await??)?);
        }
        Operation::Check => {
            return Ok(serde_json::to_value(
                Box::pin(backup_check::check(&admin, backup_check::Cause::Command)).await?,
            )?);
        }
        Operation::List => offsite.list().await,
        Operation::Prune { name, keep } => {
            offsite.prune(name.as_deref().unwrap_or(&settings.name), keep, Policy::exactly(settings.retention)).await
        }
        Operation::Delete(name) => offsite.delete(&name).await,
    };
    Ok(serde_json::to_value(copies?)?)
}

async fn restore(admin: &Admin, offsite: &Offsite, source: &str, force: bool) -> anyhow::Result<Vec<Snapshot>> {
    let data_dir = admin.settings.data_dir.clone();
    coracle_node::restart::check().await.context("the server keeps running")?;
    let fetched = offsite.fetch(source, &data_dir).await?;
    let (key, file, carried) =
        (admin.cluster.keyring.cluster_key.clone(), fetched.file.clone(), fetched.cluster_key.clone());
    let checked = coracle_tasks::spawn_blocking(move || {
        encryption::check_snapshot(&data_dir, &key, &file).map_err(|error| {
            match carried.is_some_and(|text| reset::has_later_keys(&data_dir, &key, &text, &file)) {
                true => {
                    anyhow::anyhow!("its keys are newer than this server's; stop the server and repeat the command")
                }
                false => error,
            }
        })?;
        anyhow::Ok(std::fs::metadata(&file)?.len())
    });
    let size = checked.await?.with_context(|| format!("restore {}", fetched.origin))?;
    if !force && Box::pin(survey::done_elsewhere(&admin.settings.data_dir, Some(&fetched.file))).await.is_some() {
        return Ok(Vec::new());
    }
    for failure in fetched.restore_images(&admin.settings.data_dir).await {
        tracing::warn!(failure, "failed to restore a pushed image");
    }
    tracing::warn!(source = fetched.origin, "restarting with the state of a snapshot");
    if let Some(staging) = fetched.staging {
        staging.keep();
    }
    admin.restart.send_replace(Some(RestartAction::Restore(fetched.file)));
    Ok(vec![Snapshot { name: source.to_owned(), path: fetched.origin.into(), size, created: String::new() }])
}

/// The state of all reachable servers that upload.
pub(super) async fn collect(cluster: &Cluster, members: &[MemberHealth]) -> Vec<OffsiteView> {
    let of_peer = |health: &MemberHealth| {
        let (member, is_reachable) = (health.member.clone(), health.version.is_some());
        async move {
            let id = coracle_raft::id_text::from_text(&member.id);
            let id = id.filter(|id| is_reachable && *id != cluster.node.id())?;
            VIEW.send(cluster.peers.to(id, member.address.trim_start_matches("https://"))).await.ok()?
        }
    };
    let peers = futures::future::join_all(members.iter().map(of_peer)).await;
    own_view(&cluster.for_backup()).into_iter().chain(peers.into_iter().flatten()).collect()
}
