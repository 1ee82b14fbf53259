//! What the Node and its CSINode show of the drivers that have registered ([`crate::plugins`]).

use std::sync::Arc;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{CSI_NODES, NODES};
use coracle_apimachinery::client::{Client, PatchKind};
use serde_json::{Value, json};

use super::protocol::{Driver, Map};
use crate::VolumeError;
use crate::plugins::{Context, PluginInfo, Socket};

/// On the Node: its id for each driver, as a JSON object.
const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";

pub(crate) async fn register(context: &Context, socket: &Socket, info: PluginInfo) -> Result<(), VolumeError> {
    let driver = Arc::new(Driver::discover(&socket.path, info).await?);
    // Usable at once: volumes must unmount while no server answers.
    context.volumes.csi.drivers.send_modify(|drivers| drop(drivers.insert(socket.clone(), driver.clone())));
    announce(context, &driver.name).await?;
    tracing::info!(driver = driver.name, "CSI driver registered");
    Ok(())
}

/// Returns the name to [`announce`], if the socket was a CSI driver's.
pub(crate) fn deregister(context: &Context, socket: &Socket) -> Option<String> {
    let mut gone = None;
    context.volumes.csi.drivers.send_modify(|drivers| gone = drivers.remove(socket));
    let name = gone?.name.clone();
    tracing::info!(driver = name, "CSI driver deregistered");
    Some(name)
}

/// Makes Node and CSINode show the driver of this name as it is now, present or absent. Topology labels stay, as upstream.
pub(crate) async fn announce(context: &Context, name: &str) -> Result<(), VolumeError> {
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
