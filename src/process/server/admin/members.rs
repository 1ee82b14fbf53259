//! Who is in the cluster.

use coracle_apimachinery::status::Status;
use coracle_common::status::members::MemberView;
use coracle_raft::id_text::{from_text, to_text};
use http::StatusCode;

use crate::cluster::Cluster;

/// All servers.
pub fn list(cluster: &Cluster) -> Vec<MemberView> {
    let own = cluster.node.id();
    let (leads, witnesses) = (cluster.node.is_leader(), crate::witness::all(&cluster.node));
    let view = |member: coracle_raft::MemberState| MemberView {
        name: member.name,
        id: to_text(member.id),
        address: format!("https://{}", member.address),
        leader: member.leader,
        learner: member.learner,
        lag: member.lag,
        witness: witnesses.contains(&member.id),
        reachable: (leads || member.id == own).then_some(member.reachable),
    };
    cluster.node.members().into_iter().map(view).collect()
}

/// Removes the server of this name or id; returns those that are left.
///
/// # Errors
/// 404 when there is none, 409 when it is this one or the cluster would lose its majority, 503 without a leader.
pub async fn remove(super::Admin { cluster, images, .. }: &super::Admin, who: &str) -> Result<Vec<MemberView>, Status> {
    let members = cluster.node.members();
    let by_id = from_text(who);
    let mut found = members.iter().filter(|member| member.name == who || Some(member.id) == by_id);
    let member = found.next().ok_or_else(|| {
        let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
        let why = format!("there is no server {who:?}; the servers are {}", names.join(", "));
        Status::new(StatusCode::NOT_FOUND, "NotFound", why)
    })?;
    if found.next().is_some() {
        return Err(Status::bad_request(format!("several servers are named {who:?}; specify the ID")));
    }
    if member.id == cluster.node.id() && members.len() > 1 {
        let why = format!("server {} cannot remove itself: run this command on another server", member.name);
        return Err(Status::new(StatusCode::CONFLICT, "Conflict", why));
    }
    let witnesses = crate::witness::all(&cluster.node);
    if members.len() > 1 && members.iter().all(|other| other.id == member.id || witnesses.contains(&other.id)) {
        let why = format!("only witnesses would be left without {}: first restart one without --witness", member.name);
        return Err(Status::new(StatusCode::CONFLICT, "Conflict", why));
    }
    if members.len() > 1 {
        Box::pin(images.check_removal(member.id)).await?;
    }
    cluster.remove(member.id).await?;
    Ok(list(cluster))
}
