//! Secrets at rest. The only state is the list of data keys in the cluster's record: whichever server leads rewrites the Secrets that
//! are not under the first of them, so a rotation survives restarts, elections and restores without a phase of its own.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | here | [`status`] and [`add_key`] for the command line; [`start`], the leader's task; [`check_snapshot`] |
//! | [`cipher`] | encryption of writes, decryption of reads |
//! | [`kms`] | an external service guards the cluster key |
//! | [`node_cache`] | the Secrets that this server's node caches |

pub mod cipher;
pub mod kms;
pub mod node_cache;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::status::Status;
use coracle_auth::pki::data_keys::key_of;
use coracle_auth::pki::{ClusterKey, ClusterKeys, LiveKeys, record};
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::join::CaHash;
use coracle_controller_runtime::Term;
use coracle_storage::backend::StoreHandle;
use coracle_store::{Compare, Op, Store, Txn};
use futures::StreamExt;
use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::cluster::Cluster;
use super::peering;

/// The prefix of the store keys whose values are encrypted.
pub(crate) const SECRETS: &[u8] = b"/registry/core/secrets/";
/// The store key of a ConfigMap with the cluster's CAs.
const ROOT_CA: &str = "/registry/core/configmaps/kube-system/kube-root-ca.crt";
/// Secrets that are rewritten at once.
const CONCURRENCY: usize = 8;
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(60));

/// What `coracle secrets-encrypt status` shows.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EncryptionStatus {
    /// Id of the key that encrypts; none when encryption is off.
    pub active_key: Option<String>,
    /// How many Secrets there are.
    pub secrets: usize,
    /// How many of them are still to be encrypted with the active key.
    pub pending: usize,
    /// Id of the KMS key under which this server stores its cluster key.
    pub kms_key: Option<String>,
}

/// The backend of a server's API. `wanted` is `--secrets-encryption`, which decides only for a new cluster.
pub fn backend(cluster: &Cluster, wanted: bool) -> StoreHandle {
    let keys = cluster.keyring.keys.current().data.clone();
    match (wanted, keys.active()) {
        (true, None) => tracing::warn!("Secrets are not encrypted at rest; run `coracle secrets-encrypt enable`"),
        (false, Some(_)) => tracing::warn!("--secrets-encryption=false has no effect: this cluster encrypts Secrets"),
        _ => {}
    }
    let log = std::sync::Arc::new(cluster.node.clone());
    cipher::backend(cluster.node.store().clone(), log, cluster.keyring.cluster_key.clone(), keys)
}

/// Counts the Secrets as they are stored.
///
/// # Errors
/// 503 without a leader.
pub async fn status(cluster: &Cluster) -> Result<EncryptionStatus, Status> {
    cluster.node.read_barrier().await.map_err(|error| Status::unavailable(explain(&error)))?;
    let keys = cluster.keyring.current().map_err(Status::internal)?.data;
    let (secrets, pending) = scan(cluster.node.store(), keys.active()).await?;
    let kms_key = cluster.keyring.cluster_key.wrapped().map(|wrapped| wrapped.key_id);
    Ok(EncryptionStatus { active_key: keys.active().map(str::to_owned), secrets, pending: pending.len(), kms_key })
}

/// Adds the first key, or with `rotate` a further one. Changes nothing while Secrets are pending, so that repeating an interrupted
/// command resumes it.
///
/// # Errors
/// 409 when there is no key to rotate or a server might not be able to decrypt; 503 without a leader.
pub async fn add_key(cluster: &Cluster, rotate: bool) -> Result<(), Status> {
    let before = status(cluster).await?;
    match before.active_key {
        None if rotate => return Err(conflict("Secrets are not encrypted yet: run `coracle secrets-encrypt enable`")),
        Some(_) if !rotate || before.pending > 0 => return Ok(()),
        _ => {}
    }
    // Otherwise a server that is down can open the new record when it comes back.
    if !rotate || cluster.keyring.keys.current().rotation.is_some() {
        check_servers(cluster).await?;
    }
    let add = |keys: &mut ClusterKeys| {
        if keys.data.active() == before.active_key.as_deref() {
            keys.data.rotate()?;
            keys.data.prune();
        }
        Ok(())
    };
    let added = record::change(&cluster.node, &cluster.keyring.cluster_key, add).await;
    added.map_err(|error| Status::unavailable(explain(&error)))
}

fn conflict(why: impl Into<String>) -> Status {
    Status::new(StatusCode::CONFLICT, "Conflict", why)
}

async fn check_servers(cluster: &Cluster) -> Result<(), Status> {
    for member in cluster.node.members().into_iter().filter(|member| member.id != cluster.node.id()) {
        if peering::STATE.send(cluster.peers.to(member.id, &member.address)).await.is_err() {
            return Err(conflict(format!(
                "the server {} is not reachable: start it, or remove it with `coracle member remove`",
                member.name
            )));
        }
    }
    Ok(())
}

/// The number of Secrets, and the store keys of those that are not encrypted with `active`.
async fn scan(store: &Store, active: Option<&str>) -> Result<(usize, Vec<Bytes>), Status> {
    let reader = store.reader().map_err(Status::internal)?;
    let (mut total, mut pending) = (0, Vec::new());
    for row in reader.rows(SECRETS) {
        let row = row.map_err(Status::internal)?;
        total += 1;
        if key_of(&row.value) != active {
            // Copied: a key may share its buffer with a whole page of values.
            pending.push(Bytes::copy_from_slice(&row.key));
        }
        tokio::task::coop::consume_budget().await;
    }
    Ok((total, pending))
}

/// Rewrites pending Secrets for a term of leadership: at its start, and whenever the keys change.
pub fn start(term: &Term, backend: &StoreHandle, keys: &LiveKeys, findings: &Findings) {
    let (backend, keys, findings) = (backend.clone(), keys.clone(), findings.clone());
    term.start_task("secrets-encryption", move || run(backend.clone(), keys.clone(), TermFinding(findings.clone())));
}

/// The finding of the leader's task; it ends with the term.
struct TermFinding(Findings);

impl TermFinding {
    fn set(&self, finding: Option<Finding>) {
        self.0.set(Code::SecretsEncryption, finding);
    }
}

impl Drop for TermFinding {
    fn drop(&mut self) {
        self.set(None);
    }
}

async fn run(backend: StoreHandle, keys: LiveKeys, finding: TermFinding) {
    let (mut changes, mut retry) = (keys.changes(), Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1));
    loop {
        let current = changes.borrow_and_update().clone();
        if let Some(active) = current.data.active()
            && let Err(status) = rewrite_pending(&backend, active).await
        {
            let what = format!("Secrets cannot be encrypted with the current key: {}", status.message());
            finding.set(Some(Finding::new(
                what,
                "retrying automatically; `coracle secrets-encrypt status` shows how many are left",
            )));
            tokio::time::sleep(retry.delay()).await;
            continue;
        }
        finding.set(None);
        retry.reset();
        // Cannot fail: `keys` holds the sender.
        let _ = changes.changed().await;
    }
}

/// One Secret that fails does not hold up the others.
async fn rewrite_pending(backend: &StoreHandle, active: &str) -> Result<(), Status> {
    let (_, pending) = scan(backend.store(), Some(active)).await?;
    let results = futures::stream::iter(pending).map(|key| rewrite(backend, key)).buffer_unordered(CONCURRENCY);
    results.fold(Ok(()), |all, one| std::future::ready(all.and(one))).await
}

/// A conflict needs no retry: the write that won used the active key.
async fn rewrite(backend: &StoreHandle, key: Bytes) -> Result<(), Status> {
    let Some(kv) = backend.get(&key)? else { return Ok(()) };
    let compare = vec![Compare::ModRevision { key: key.clone(), equals: kv.mod_revision }];
    let then = vec![Op::Put { key, value: kv.value, lease: kv.lease }];
    backend.txn(Txn { compare, then, or_else: Vec::new() }).await.map(drop)
}

/// The keys that the server in `data_dir` had last.
pub(crate) fn own_keys(data_dir: &Path, cluster_key: &ClusterKey) -> Option<ClusterKeys> {
    let own = record::read_cache(data_dir, cluster_key).transpose();
    own.or_else(|| record::read_aside(data_dir, cluster_key).transpose())?.ok()
}

/// Whether the ConfigMap holds a CA that the cluster has or had.
fn publishes_ca_of(keys: &ClusterKeys, config_map: &[u8]) -> bool {
    let config_map: serde_json::Value = serde_json::from_slice(config_map).unwrap_or_default();
    let bundle = config_map["data"]["ca.crt"].as_str().unwrap_or_default();
    bundle.split_inclusive("-----END CERTIFICATE-----\n").any(|pem| keys.knows_ca(&CaHash::of_pem(pem)))
}

/// Reads a whole snapshot before it replaces the state in `data_dir`. Blocks.
///
/// # Errors
/// It is no snapshot, or its keys or Secrets cannot be opened with `cluster_key` and what this server knows.
pub fn check_snapshot(data_dir: &Path, cluster_key: &ClusterKey, file: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(!coracle_backup::offsite::source::is_sealed(file)?, "it is sealed with a passphrase");
    let own = own_keys(data_dir, cluster_key);
    let mut keys = own.as_ref().map(|own| own.data.clone()).unwrap_or_default();
    let (mut needed, mut has_keys, mut has_own_ca) = (BTreeSet::new(), false, false);
    coracle_raft::read_snapshot(file, |kv| {
        if kv.key.starts_with(SECRETS) {
            needed.extend(key_of(&kv.value).map(str::to_owned));
        } else if kv.key == ROOT_CA {
            has_own_ca = own.as_ref().is_some_and(|own| publishes_ca_of(own, &kv.value));
        } else if kv.key == record::KEYS_RECORD
            && let Ok(carried) = record::open(cluster_key, &kv.value)
        {
            keys.merge(&carried.data);
            has_keys = true;
        }
    })?;
    // After a rotation the cluster key no longer opens the cluster's own earlier snapshots; the current keys replace theirs. Such a
    // snapshot is recognized by its CA or by its data keys.
    let is_earlier = own.is_some_and(|own| own.generation > 0) && (has_own_ca || !needed.is_empty());
    anyhow::ensure!(
        (has_keys || is_earlier) && needed.iter().all(|id| keys.has(id)),
        "the snapshot cannot be decrypted with {}: it belongs to another cluster, or to other keys of this one; nothing \
         was changed. Find its key with `coracle snapshot verify FILE --cluster-key KEY`, and restore with that key into an \
         empty --data-dir. A sealed snapshot needs no key",
        cluster_key.path().display()
    );
    Ok(())
}
