//! `coracle node revoke`, and the admission of a node as far as revocations decide it. What a revocation covers is in
//! [`coracle_auth::pki::revocations`].

use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::status::Status;
use coracle_auth::node_claims::{self, Proof};
use coracle_auth::pki::revocations::Marker;
use coracle_auth::pki::{ClusterKeys, PkiError, record};
use coracle_storage::objects::Objects;
use coracle_storage::scan;
use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::admin::Admin;
use super::cluster::Cluster;
use super::keys::KeyState;
use super::own_node::ROLE;
use super::peering;

/// How long the other servers may take to confirm a revocation.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a revocation.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Revoked {
    /// Servers that have not confirmed it; they enforce it when they have caught up.
    pub unconfirmed: Vec<String>,
    /// `namespace/name` of the Secrets that its pods name.
    pub pod_secrets: Vec<String>,
    /// The same for ingress routes.
    pub route_secrets: Vec<String>,
    /// The steps after the revocation itself that are not complete.
    pub incomplete: Vec<String>,
}

/// Revokes the credentials of the node `name`, frees the name and deletes what the node has published.
///
/// # Errors
/// 404 for a name that was never a node's; 409 for a server's, or when the list is full.
pub async fn revoke(Admin { api, cluster, settings, .. }: &Admin, name: &str) -> Result<Revoked, Status> {
    let conflict = |why: String| Status::new(StatusCode::CONFLICT, "Conflict", why);
    let (node, keyring) = (&cluster.node, &cluster.keyring);
    // Only a server itself knows that it has no node, so that a Node of its name without its role is an agent's.
    let registered = api.authorizer().objects().row("", "nodes", "", name).map_err(Status::internal)?;
    let is_namesake = name == cluster.name
        && !settings.agent
        && registered.is_some_and(|row| scan::find(&row.value, &["metadata", "labels", ROLE]).is_none());
    if !is_namesake && node.members().iter().any(|member| member.name == name) {
        return Err(conflict(format!(
            "{name} is a server and holds the keys of the cluster: run `coracle member remove {name}` on another server, then \
             `coracle certificate rotate-ca --now`. If it has --disable-agent and an agent took its name, revoke that on {name}"
        )));
    }
    node.read_barrier().await.map_err(|error| Status::unavailable(explain(&error)))?;
    let secret = node_claims::secret_hash(node.store(), name)?;
    let object = Objects::new(node.store().clone()).row("", "nodes", "", name).map_err(Status::internal)?;
    if secret.is_none() && object.is_none() {
        let why = format!("there is no node {name:?}, and no machine has joined under that name");
        return Err(Status::new(StatusCode::NOT_FOUND, "NotFound", why));
    }
    let add = |keys: &mut ClusterKeys| keys.revoke(name, secret.clone(), clock::timestamp());
    record::change(node, &keyring.cluster_key, add).await.map_err(|error| match error {
        PkiError::TooManyRevocations => conflict(error.to_string()),
        error => Status::unavailable(explain(&error)),
    })?;
    let revision = keyring.take_over().map_err(Status::internal)?.unwrap_or_default();
    tracing::warn!(node = name, "the credentials of a node are revoked");
    node_claims::revoke(node, name).await?;
    let unconfirmed = unconfirmed_servers(cluster, revision).await;
    node.read_barrier().await.map_err(|error| Status::unavailable(explain(&error)))?;
    let pod_secrets = api.authorizer().pod_secrets(name).map_err(Status::internal)?;
    // The response may never arrive, and a repeated request finds no pods.
    tracing::warn!(node = name, secrets = ?pod_secrets, "deleting the pods of a revoked node; change their Secrets");
    let mut incomplete = crate::withdrawal::withdraw(api, name).await?;
    let route_secrets = crate::ingress_feed::secrets(api, node, settings).await.unwrap_or_else(|status| {
        incomplete.push(status.message().to_owned());
        Vec::new()
    });
    Ok(Revoked { unconfirmed, pod_secrets, route_secrets, incomplete })
}

/// Waits until the reachable servers use this revision of the record of the keys; returns the names of those that do not.
pub(crate) async fn unconfirmed_servers(cluster: &Cluster, revision: u64) -> Vec<String> {
    let deadline = tokio::time::Instant::now() + CONFIRM_TIMEOUT + cluster.node.write_slack();
    loop {
        let mut behind = key_states(cluster).await;
        behind.retain(|(_, state)| state.as_ref().is_none_or(|state| state.revision < revision));
        if behind.iter().all(|(_, state)| state.is_none()) || tokio::time::Instant::now() >= deadline {
            return behind.into_iter().map(|(server, _)| server).collect();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The other servers by name; `None` for one that is not reachable.
async fn key_states(cluster: &Cluster) -> Vec<(String, Option<KeyState>)> {
    let others = cluster.node.members().into_iter().filter(|member| member.id != cluster.node.id());
    let request = |member: coracle_raft::MemberState| async move {
        let state = peering::STATE.send(cluster.peers.to(member.id, &member.address)).await.ok();
        (member.name, state.map(|state| state.keys))
    };
    futures::future::join_all(others.map(request)).await
}

/// Gives the node name to the machine with this secret. Returns the marker for its certificate, which is no later than the
/// admission, so that a revocation in between covers it.
///
/// # Errors
/// 403 for a revoked machine; those of [`node_claims::claim`].
pub async fn admit_node(
    cluster: &Cluster,
    keys: &ClusterKeys,
    name: &str,
    secret: &str,
    proof: Proof,
) -> Result<Option<Marker>, Status> {
    if proof == Proof::Secret {
        node_claims::check_rejoin(cluster.node.store(), name, secret, keys.oldest_rejoinable()..=keys.generation)?;
    }
    let is_barred = keys.revocations.bars(name);
    if keys.revocations.bars_secret(&node_claims::hash(secret))
        || (is_barred && matches!(proof, Proof::Certificate | Proof::Secret))
    {
        let why = "the credentials of this machine were revoked; to join again run `coracle uninstall` on it, then start it with \
                   a valid token";
        return Err(Status::new(StatusCode::FORBIDDEN, "Forbidden", why));
    }
    let drawn = match proof {
        Proof::Secret => None,
        _ => node_claims::claim(&cluster.node, &cluster.keyring.cluster_key, name, secret, proof).await?,
    };
    let user = format!("system:node:{name}");
    if is_barred {
        let readmit = |current: &mut ClusterKeys| {
            if current.revocations.marker(&user) == keys.revocations.marker(&user) {
                current.revocations.readmit(name);
            }
            Ok(())
        };
        let changed = record::change(&cluster.node, &cluster.keyring.cluster_key, readmit).await;
        changed.map_err(|error| Status::unavailable(explain(&error)))?;
    }
    Ok(drawn.or_else(|| keys.revocations.marker(&user)))
}
