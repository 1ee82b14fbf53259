//! Who has followed a rotation. Servers answer over their own connections, nodes over their links, so that any server can say it.

use std::time::Duration;

use coracle_apiserver::nodes::links::NodeLinks;
use coracle_auth::node_claims;
use coracle_auth::pki::{ClusterKeys, PkiError, record};
use coracle_common::endpoint::Endpoint;
use coracle_common::routes;
use coracle_common::status::rotation::{Follower, Kind, Phase, Progress, RotationView};
use coracle_storage::objects::Objects;
use futures::StreamExt;

use crate::admin::Admin;
use crate::cluster::Cluster;
use crate::keys::KeyState;
use crate::peering;

/// Names a generation of the keys to a node, and returns the one that it has.
const KEYS: Endpoint<(), u64> = Endpoint::new(routes::NODE_KEYS)
    .method("POST")
    .following_link(Duration::from_secs(3), Duration::from_secs(3))
    .limit(64);
/// Nodes that are asked at once; each that is notified of new keys fetches them.
const AT_ONCE: usize = 16;

/// How the rotation stands.
///
/// # Errors
/// The store cannot be read.
pub async fn view(admin: &Admin) -> Result<RotationView, PkiError> {
    let keys = admin.cluster.keyring.keys.current();
    let followers = if keys.rotation.is_some() { all(admin, &keys).await? } else { Vec::new() };
    let rotation = keys.rotation.as_ref();
    Ok(RotationView {
        generation: keys.generation,
        phase: rotation.map(|rotation| rotation.phase),
        started: rotation.map(|rotation| rotation.started),
        ends: rotation.and_then(|rotation| rotation.ends),
        early: rotation.is_some_and(|rotation| rotation.early),
        followers,
    })
}

/// All servers and, once the new authorities sign on every server that is there, all nodes.
///
/// # Errors
/// The store cannot be read.
pub async fn all(admin: &Admin, keys: &ClusterKeys) -> Result<Vec<Follower>, PkiError> {
    let row = admin.cluster.node.store().get(record::KEYS_RECORD.as_bytes()).map_err(PkiError::Store)?;
    let mut all = servers(&admin.cluster, keys, row.map_or(0, |row| row.mod_revision)).await;
    let issues = keys.rotation.as_ref().is_some_and(|rotation| rotation.phase == Phase::Issue);
    // A node that asked a server which is behind would get the old ones again.
    let ready = issues && !all.iter().any(|server| server.progress == Progress::Behind);
    // No node connects to a witness.
    let mut nodes = if admin.settings.is_witness { Vec::new() } else { nodes(admin, keys.generation, ready).await };
    if keys.rotation.as_ref().is_some_and(|rotation| rotation.early) {
        // A deleted node needs a token to follow, and the tokens have ended: it must not keep the old keys trusted.
        let store = admin.cluster.node.store();
        let is_server = |name: &str| all.iter().any(|server| server.name == name);
        nodes.retain(|node| is_server(&node.name) || !node_claims::was_deleted(store, &node.name).unwrap_or(false));
    }
    all.extend(nodes);
    Ok(all)
}

/// How far the servers are with the record of this revision.
pub async fn servers(cluster: &Cluster, keys: &ClusterKeys, revision: u64) -> Vec<Follower> {
    let seal = keys.rotation.as_ref().is_some_and(|rotation| rotation.phase == Phase::Seal);
    let judge = |state: KeyState| match state {
        KeyState { revision: known, sealing_key, .. } if known >= revision && (sealing_key || !seal) => {
            Progress::Followed
        }
        _ => Progress::Behind,
    };
    let ask = |member: coracle_raft::MemberState| async move {
        let progress = match member.id == cluster.node.id() {
            true => judge(cluster.keyring.state()),
            false => match peering::STATE.send(cluster.peers.to(member.id, &member.address)).await {
                Ok(state) => judge(state.keys),
                Err(_) => Progress::Away,
            },
        };
        Follower { kind: Kind::Server, name: member.name, progress }
    };
    futures::future::join_all(cluster.node.members().into_iter().map(ask)).await
}

async fn nodes(admin: &Admin, generation: u64, ready: bool) -> Vec<Follower> {
    let objects = Objects::new(admin.cluster.node.store().clone());
    let mut nodes = Vec::new();
    if let Err(error) = objects.scan("", "nodes", "").names(|_, name| nodes.push(name.to_owned())) {
        tracing::warn!(%error, "failed to list the nodes");
    }
    let ask = |name: String| async move {
        let progress = if ready { request_progress(&admin.links, &name, generation).await } else { Progress::Behind };
        Follower { kind: Kind::Node, name, progress }
    };
    futures::stream::iter(nodes).map(ask).buffered(AT_ONCE).collect().await
}

/// Names the generation to a node, which follows if it has not yet.
async fn request_progress(links: &NodeLinks, node: &str, generation: u64) -> Progress {
    match KEYS.at(generation).send(links.to(node)).await {
        Err(_) => Progress::Away,
        Ok(known) if known >= generation => Progress::Followed,
        Ok(_) => Progress::Behind,
    }
}
