//! Servers of before a restore or reset that have not followed it. They do so by dialling this server, which fails if its
//! address has changed.

use coracle_apimachinery::conditions::is_true_json;
use coracle_common::findings::Finding;
use coracle_storage::objects::Objects;
use serde_json::Value;

use super::survey::Lineage;
use crate::cluster::{Cluster, Member};
use crate::peering;

/// A server ignores the new address while it reaches this member at the old one. This server is then a copy, and must not
/// replace the cluster at the original's next reboot.
const MAX_ANNOUNCEMENTS: usize = 4;

/// The servers of before that are no members, under their ID or their name.
pub(super) fn missing(own: &Lineage) -> Vec<&Member> {
    let is_back = |it: &Member| own.has_member(&it.id) || own.voters.iter().any(|voter| voter.name == it.name);
    own.order.iter().flat_map(|order| &order.former).filter(|it| !is_back(it)).collect()
}

/// Announces this server to those that count it as a member, and admits those that have set their state aside. `announced`
/// gets the ID of the recipient of each announcement.
pub(super) async fn recall(cluster: &Cluster, own: &Lineage, peers: &[Lineage], announced: &mut Vec<String>) {
    // Either may be a drill.
    if own.order.as_ref().is_none_or(|order| order.is_new_machine) || peers.iter().any(|peer| own.is_twin_of(peer)) {
        return;
    }
    let missing = missing(own);
    for peer in peers {
        let Member { id, address, .. } = &peer.server;
        let Some(member) = peer.server.peer().filter(|_| missing.iter().any(|it| it.id == *id)) else { continue };
        if peer.voters.is_empty() {
            // It was a member beside the others before, so an equal address is one in another network.
            if let Err(status) = cluster.admit(member, true).await {
                tracing::debug!(address, error = status.message(), "failed to admit a former server");
            }
        } else if peer.has_member(&own.server.id) && announced.iter().filter(|it| *it == id).count() < MAX_ANNOUNCEMENTS
        {
            announced.push(id.clone());
            if let Err(error) = peering::ANNOUNCE.with(&own.server).send(cluster.peers.to(member.id, address)).await {
                tracing::debug!(address, %error, "failed to announce this server to a former one");
            }
        }
    }
}

/// One whose Node is deleted is gone for good, and one whose Node is ready has returned as an agent.
pub(super) fn finding(cluster: &Cluster, own: &Lineage) -> Option<Finding> {
    let (objects, mut names) = (Objects::new(cluster.node.store().clone()), Vec::new());
    for Member { name, .. } in missing(own) {
        let node = objects.get::<Value>("", "nodes", "", name).ok().flatten();
        if node.is_some_and(|node| !is_true_json(&node, "Ready")) && !names.contains(name) {
            names.push(name.clone());
        }
    }
    let what = format!(
        "these servers have not followed the restore or reset, and may run as a separate cluster: {}",
        names.join(", ")
    );
    let remedy = "start them; if addresses have changed, run `coracle member locate ADDRESS...` on each server with \
                  the addresses of the others; delete the Nodes of those that are gone";
    (!names.is_empty()).then(|| Finding::new(what, remedy))
}
