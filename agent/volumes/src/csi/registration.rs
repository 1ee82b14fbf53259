//! A driver is registered for as long as its socket is in `plugins_registry`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{CSI_NODES, NODES};
use coracle_apimachinery::client::{Backoff, Client, PatchKind};
use coracle_common::files;
use coracle_host::events::EventType;
use nix::sys::inotify::AddWatchFlags;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Context;
use super::protocol::{self, Driver, Map};
use super::root;
use crate::VolumeError;

/// On the Node: its id for each driver, as a JSON object.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
/// Only so many, the newest, are followed.
const MAX_SOCKETS: usize = 64;

/// A driver that restarts creates another socket at the same path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Socket {
    /// Seconds and nanoseconds.
    created: (i64, i64),
    path: PathBuf,
}

/// Keeps one task for each socket.
pub(super) async fn run(context: &Arc<Context>) -> io::Result<()> {
    let folder = context.volumes.csi.root.join(root::REGISTRY);
    let changes = files::watch(&folder, AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE)?;
    let (mut known, mut tasks) = (BTreeMap::new(), JoinSet::new());
    loop {
        let present = sockets(&folder);
        known.retain(|socket, _| present.contains(socket));
        for socket in present {
            known.entry(socket.clone()).or_insert_with(|| {
                let removed = CancellationToken::new();
                tasks.spawn(follow(context.clone(), socket, removed.clone()));
                removed.drop_guard()
            });
        }
        while tasks.try_join_next().is_some() {}
        files::changed(&changes).await?;
    }
}

fn sockets(folder: &Path) -> Vec<Socket> {
    let found = std::fs::read_dir(folder).into_iter().flatten().flatten().filter_map(|entry| {
        let meta = entry.metadata().ok().filter(|meta| meta.file_type().is_socket())?;
        Some(Socket { created: (meta.mtime(), meta.mtime_nsec()), path: entry.path() })
    });
    found.collect::<BTreeSet<_>>().into_iter().rev().take(MAX_SOCKETS).collect()
}

async fn follow(context: Arc<Context>, socket: Socket, removed: CancellationToken) {
    let csi = &context.volumes.csi;
    let mut retry = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
    let keep_registered = async {
        let mut node_uid = csi.node_uid.subscribe();
        loop {
            while let Err(error) = register(&context, &socket).await {
                tracing::debug!(%error, socket = ?socket.path, "failed to register a plug-in");
                tokio::time::sleep(retry.delay()).await;
            }
            retry.reset();
            let _ = node_uid.changed().await;
        }
    };
    removed.run_until_cancelled(Box::pin(keep_registered)).await;
    let mut gone = None;
    csi.drivers.send_modify(|drivers| gone = drivers.remove(&socket));
    let Some(driver) = gone else { return };
    tracing::info!(driver = driver.name, "CSI driver deregistered");
    while announce(&context, &driver.name).await.is_err_and(|error| is_transient(&error)) {
        tokio::time::sleep(retry.delay()).await;
    }
}

/// The API is unreachable, or the Node is not there yet. A registrar that is notified of an error exits.
fn is_transient(error: &VolumeError) -> bool {
    matches!(error, VolumeError::Api(error) if error.is_no_answer() || error.is_not_found() || error.is_conflict())
}

async fn register(context: &Context, socket: &Socket) -> Result<(), VolumeError> {
    let attempt = async {
        let driver = Arc::new(Driver::discover(&socket.path).await?);
        // Usable at once: volumes must unmount while no server answers.
        context.volumes.csi.drivers.send_modify(|drivers| drop(drivers.insert(socket.clone(), driver.clone())));
        announce(context, &driver.name).await?;
        tracing::info!(driver = driver.name, "CSI driver registered");
        Ok(())
    };
    match attempt.await {
        Ok(()) => protocol::notify(&socket.path, None).await,
        // Nobody listens yet, or any more.
        Err(error @ VolumeError::Driver { method: "GetInfo", .. }) => Err(error),
        Err(error) if is_transient(&error) => Err(error),
        Err(error) => {
            let message = format!("Plug-in at {:?} not registered: {error}", socket.path);
            context.recorder.node(&context.node_name, EventType::Warning, "FailedPluginRegistration", message);
            protocol::notify(&socket.path, Some(&error)).await.and(Err(error))
        }
    }
}

/// Makes Node and CSINode show the driver of this name as it is now, present or absent. Topology labels stay, as upstream.
async fn announce(context: &Context, name: &str) -> Result<(), VolumeError> {
    let _guard = context.volumes.lock("CSINode").lock_owned().await;
    let driver = context.volumes.csi.driver(name).ok();
    let path = NODES.object("", &context.node_name);
    let node: Value = context.volumes.api.get(&path).await?;
    let patch = node_patch(&node["metadata"], name, driver.as_deref())?;
    let _: Value = context.volumes.api.patch(&path, PatchKind::Merge, &patch).await?;
    write_csi_node(&context.volumes.api, &node["metadata"], name, driver.as_deref()).await
}

fn node_patch(node: &Value, name: &str, driver: Option<&Driver>) -> Result<Value, VolumeError> {
    let mut ids: Map =
        node["annotations"][NODE_IDS].as_str().and_then(|ids| serde_json::from_str(ids).ok()).unwrap_or_default();
    ids.remove(name);
    ids.extend(driver.map(|driver| (name.to_owned(), driver.node_id.clone())));
    let labels = driver.map(|driver| driver.topology.clone()).unwrap_or_default();
    for (key, value) in &labels {
        if let Some(held) = node["labels"][key].as_str().filter(|held| held != value) {
            let why =
                format!("topology value collision: the driver reports {key}={value}, the node's label is {held:?}");
            return Err(VolumeError::Invalid(why));
        }
    }
    let ids = (!ids.is_empty()).then(|| json!(ids).to_string());
    Ok(json!({"metadata": {"labels": labels, "annotations": {NODE_IDS: ids}}}))
}

async fn write_csi_node(api: &Client, node: &Value, name: &str, driver: Option<&Driver>) -> Result<(), VolumeError> {
    let path = CSI_NODES.object("", node["name"].as_str().unwrap_or_default());
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": node["name"], "uid": node["uid"]});
    let object = |drivers: &[Value]| json!({"metadata": {"name": node["name"], "ownerReferences": [owner]}, "spec": {"drivers": drivers}});
    let held: Value = match optional(api.get(&path).await)? {
        Some(held) => held,
        None => api.create(&CSI_NODES.collection(""), &object(&[])).await?,
    };
    let mut drivers = held["spec"]["drivers"].as_array().cloned().unwrap_or_default();
    drivers.retain(|entry| entry["name"] != name);
    let without = object(&drivers);
    drivers.extend(driver.map(|driver| {
        let allocatable = driver.max_volumes.map(|count| json!({"count": count}));
        let keys: Vec<_> = driver.topology.keys().collect();
        json!({"name": name, "nodeID": driver.node_id, "topologyKeys": keys, "allocatable": allocatable})
    }));
    let with = object(&drivers);
    let write = |object| api.patch::<Value, Value>(&path, PatchKind::Merge, object);
    match write(&with).await {
        // Entries are immutable: one that has changed is removed first.
        Err(error) if error.is_invalid() => write(&without).await.and(write(&with).await)?,
        other => other?,
    };
    Ok(())
}
