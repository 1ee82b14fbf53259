//! `snapshots/s3`: the part of the snapshot commands that uses S3 or a passphrase, and the copies in `coracle status`.
//!
//! A transfer may outlast the timeout of API requests, so the response begins at once. Its body is whitespace while the work goes
//! on, and then an [`Outcome`].

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_backup::offsite::Offsite;
use coracle_backup::offsite::options::Options;
use coracle_backup::offsite::record::own_view;
use coracle_backup::retention::Policy;
use coracle_common::endpoint::Endpoint;
use coracle_common::routes;
use coracle_common::status::members::MemberHealth;
use coracle_common::status::snapshots::{OffsiteView, Snapshot};
use coracle_http::server::respond;
use futures::FutureExt;
use http::{Response, StatusCode};
use serde::{Deserialize, Serialize};

use super::Admin;
use crate::cluster::Cluster;
use crate::recovery::{survey, verify};
use crate::{RestartAction, encryption, reset};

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
    /// Upload this snapshot.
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
    /// Verify a snapshot; the result is a [`verify::Verified`].
    Verify {
        /// A URL, name or absolute path.
        source: String,
        /// The key to test.
        key_file: Option<PathBuf>,
    },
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
    let (settings, resolv_conf) = (&admin.settings.snapshots, admin.settings.node.resolv_conf.clone());
    let offsite = Offsite::of_server(admin.cluster.for_backup(), settings.s3.clone(), request.flags, resolv_conf);
    let copies = match request.operation {
        Operation::Restore(source) => restore(&admin, &offsite, &source, true).await,
        Operation::RestoreOnce(source) => restore(&admin, &offsite, &source, false).await,
        Operation::Verify { source, key_file } => {
            let data_dir = admin.settings.data_dir.clone();
            let fetched = offsite.fetch(&source, &data_dir).await?;
            let verify = move || verify::verify(&fetched, key_file.as_deref(), &data_dir);
            return Ok(serde_json::to_value(coracle_tasks::spawn_blocking(verify).await??)?);
        }
        _ if !offsite.is_enabled() => Ok(Vec::new()),
        Operation::List => offsite.list().await,
        // In a task: a cancelled multipart upload would leave its parts in the bucket.
        Operation::Upload(file) => {
            Ok(vec![coracle_tasks::spawn(async move { offsite.upload_and_record(&file).await }).await??])
        }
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
    let (key, file, carried) = (admin.cluster.keyring.cluster_key.clone(), fetched.file.clone(), fetched.cluster_key);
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
