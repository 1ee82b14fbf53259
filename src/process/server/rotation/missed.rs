//! A server that was off during a whole rotation gets the new keys, if it is still a member.
//!
//! The old keys prove nothing, since every former server has them. So each server registers a credential of its own for each
//! generation of the keys. The next registration replaces it, which makes an old copy of the disk worthless.

use std::time::Duration;

use anyhow::Context;
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::status::Status;
use coracle_auth::bootstrap_token::same;
use coracle_auth::node_claims::hash;
use coracle_auth::pki::{ClusterKeys, files};
use coracle_common::dns::resolve::Resolver;
use coracle_common::findings::{Code, Finding};
use coracle_common::join::pinned::{self, ConnectError};
use coracle_common::join::{CaHash, rejoin};
use coracle_common::routes;
use coracle_raft::id_text::to_text;
use coracle_store::{Op, Txn};
use coracle_system_controllers::server_aliases;
use serde::{Deserialize, Serialize};

use crate::admin::{Admin, certificates};
use crate::cluster::Cluster;
use crate::join::grade::refused;

const SECRET_FILE: &str = "server/rejoin.secret";
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const FINDING: Code = Code::MissedRotation;

#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Registration {
    id: String,
    generation: u64,
    /// Of the credential.
    hash: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Request {
    id: String,
    credential: String,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Response {
    cluster_key: String,
    /// The sealed record in base64.
    keys: String,
}

/// By name, so that a server's replacement overwrites its record.
fn key(cluster: &Cluster, id: &str) -> Option<Bytes> {
    let member = cluster.members().into_iter().find(|member| member.id == id)?;
    Some(format!("/coracle/rejoin/{}", member.name).into())
}

fn registered(cluster: &Cluster, id: &str) -> Option<Registration> {
    let row = cluster.node.store().get(&key(cluster, id)?).ok()??;
    serde_json::from_slice::<Registration>(&row.value).ok().filter(|found| found.id == id)
}

/// The keys for a member that lacks them. `keys` were read after a read barrier.
pub(crate) fn respond(cluster: &Cluster, keys: &ClusterKeys, request: &Request) -> Result<Response, Status> {
    let is_valid = registered(cluster, &request.id).is_some_and(|known| {
        let missed = keys.oldest_rejoinable()..keys.generation;
        same(&known.hash, &hash(&request.credential)) && missed.contains(&known.generation)
    });
    if !is_valid {
        return Err(refused("this server was removed, or its credential is not the registered one".to_owned()));
    }
    tracing::warn!(id = request.id, "a server that missed a rotation receives the cluster's keys");
    let sealed = cluster.keyring.sealed().map_err(Status::internal)?;
    Ok(Response { cluster_key: cluster.keyring.cluster_key.text(), keys: STANDARD.encode(sealed) })
}

/// Keeps this server's credential registered, and uses it while the server is cut off from a majority.
pub(crate) async fn run(admin: Admin) {
    let node = &admin.cluster.node;
    let (mut changes, mut leader, mut voter) = (admin.cluster.keyring.keys.changes(), node.leader(), node.voter());
    let mut registered = None;
    loop {
        let keys = changes.borrow_and_update().clone();
        let is_connected = leader.borrow_and_update().is_some() && node.has_majority();
        let outcome = if !is_connected {
            Box::pin(fetch(&admin, &keys)).await
        } else {
            admin.settings.node.findings.set(FINDING, None);
            match registered == Some(keys.generation) {
                true => Ok(()),
                false => register(&admin, &keys).await.map(|()| registered = Some(keys.generation)),
            }
        };
        if let Err(error) = outcome {
            tracing::debug!(error = explain(error.as_ref()), "failed to register or use the rejoin credential");
        }
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            Ok(()) = changes.changed() => {}
            Ok(()) = leader.changed() => {}
            Ok(()) = voter.changed() => {}
        }
    }
}

fn own_request(admin: &Admin, keys: &ClusterKeys) -> anyhow::Result<Request> {
    let path = admin.settings.data_dir.join(SECRET_FILE);
    let mut secret = std::fs::read_to_string(&path).unwrap_or_default();
    if secret.len() != 32 || !secret.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        secret = format!("{:032x}", rand::random::<u128>());
        files::write_durably(&path, secret.as_bytes(), 0o600)?;
    }
    Ok(Request { id: to_text(admin.cluster.node.id()), credential: hash(&(secret + &keys.client_ca.key_pem())) })
}

async fn register(admin: &Admin, keys: &ClusterKeys) -> anyhow::Result<()> {
    let cluster = &admin.cluster;
    cluster.node.read_barrier().await?;
    // The previous credential is needed until the new keys are on this disk.
    let saved = crate::keys::Keyring::cached(&admin.settings.data_dir)?;
    anyhow::ensure!(saved.is_some_and(|saved| saved.generation == keys.generation), "the keys are not saved yet");
    let Request { id, credential } = own_request(admin, keys)?;
    let wanted = Registration { id, generation: keys.generation, hash: hash(&credential) };
    if registered(cluster, &wanted.id).as_ref() != Some(&wanted) {
        let key = key(cluster, &wanted.id).context("this server is not a member")?;
        let then = vec![Op::Put { key, value: serde_json::to_vec(&wanted)?.into(), lease: 0 }];
        cluster.node.txn(Txn { then, ..Txn::default() }).await?;
    }
    Ok(())
}

async fn fetch(admin: &Admin, keys: &ClusterKeys) -> anyhow::Result<()> {
    let (cluster, settings, root) = (&admin.cluster, &admin.settings, keys.server_ca.certificate());
    let resolver = Resolver::new(settings.node.resolv_conf.clone());
    let others = cluster.node.members().into_iter().filter(|member| member.id != cluster.node.id());
    let mut addresses: Vec<String> = others.map(|member| member.address).chain(settings.server.clone()).collect();
    let mut external = server_aliases::external(&cluster.node);
    external.remove(&cluster.node.id());
    addresses.extend(external.values().flatten().map(ToString::to_string));
    let mut refusal = None;
    for address in addresses {
        let probe = tokio::time::timeout(PROBE_TIMEOUT, pinned::connect(&resolver, &address, CaHash::of(root)));
        if !matches!(probe.await, Ok(Err(ConnectError::OtherCluster(_)))) {
            continue;
        }
        let request = serde_json::to_value(own_request(admin, keys)?)?;
        match rejoin::post(&resolver, &address, root, routes::JOIN_REJOIN_SERVER.path, &request).await {
            Ok(response) => {
                let Response { cluster_key, keys } = serde_json::from_value(response)?;
                cluster.keyring.adopt(&cluster_key, &STANDARD.decode(keys)?)?;
                tracing::info!(server = address, "received the keys of a rotation that this server missed");
                return Ok(certificates::renew_due(admin, clock::now())?);
            }
            Err(error) if error.is_refusal() => refusal = Some(explain(&error)),
            Err(error) => tracing::debug!(error = explain(&error), server = address, "failed to request the keys"),
        }
    }
    let remedy = "if the other servers have a majority, run `coracle reset-identity` here and start with --server and a current --token";
    let finding =
        refusal.map(|why| Finding::new(format!("another server has keys that this one cannot get: {why}"), remedy));
    settings.node.findings.set(FINDING, finding);
    Ok(())
}
