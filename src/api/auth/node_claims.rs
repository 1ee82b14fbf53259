//! A node's name belongs to the machine that had it first. The machine proves itself by a secret it made; the cluster keeps the
//! secret's hash. A name is free again as soon as its Node object is deleted. The claim outlasts the deletion: a machine that still
//! runs registers its Node again, and the name is then protected as before. But its certificate no longer proves that it is
//! wanted: it needs a token to get one of a new CA.
//!
//! The transaction that gives a name to another machine also revokes the certificates of the previous one.
//!
//! After a restore, the name of a node that has not reported yet is also open to a [`Proof::Replacement`]. That node may be alive, so
//! the tokens that all agents have are not enough.
//!
//! A Node that was taken over from k3s has no claim yet. Its machine announces the hash on it, with k3s's certificate of that node.

use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::conditions::find_json;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::failover::is_unseen_since_restore;
use coracle_apimachinery::json::text;
use coracle_apimachinery::migration::PENDING;
use coracle_apimachinery::status::Status;
use coracle_storage::objects::{Objects, prefix};
use coracle_store::{Compare, KeyValue, Op, Store, Txn};
use http::StatusCode;
use serde::{Deserialize, Serialize};

use crate::bootstrap_token::same;
use crate::pki::revocations::Marker;
use crate::pki::{ClusterKey, ClusterKeys, record};

/// What the records' keys begin with.
pub const PREFIX: &str = "/coracle/nodes/";
/// An annotation of a Node that still runs k3s, with the [`hash`] of the only secret that may claim its name.
pub const RESERVED_FOR: &str = "migration.coracle.io/node-secret-hash";
/// The group of a bootstrap token that is a [`Proof::Replacement`].
pub const REPLACEMENT_GROUP: &str = "system:bootstrappers:coracle:replacements";
/// So long a machine that was let in may take to register its Node; until then nobody else gets the name.
const GRACE: Duration = Duration::from_secs(300);
/// How often a claim is decided, since its records can change meanwhile.
const ATTEMPTS: usize = 5;
/// Bounds on the length of a secret, in bytes.
const LENGTHS: std::ops::RangeInclusive<usize> = 16..=256;

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    /// SHA-256 of the secret, hexadecimal.
    secret: String,
    /// When the machine was let in.
    at: jiff::Timestamp,
    /// An admission record was written with it, so that a missing one means a deletion. Earlier versions wrote none.
    #[serde(default)]
    tracked: bool,
    /// The latest generation of the CAs from which the machine is known to have a certificate.
    #[serde(default)]
    generation: u64,
    /// Outlasts the entry in the list of revocations, which is bounded.
    #[serde(default)]
    revoked: bool,
}

/// Why a machine may claim a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// It has a valid token, or is a server.
    Token,
    /// It has the server token, or one of the [`REPLACEMENT_GROUP`].
    Replacement,
    /// It has a certificate of that node.
    Certificate,
    /// It has only the secret with which it joined, and has passed [`check_rejoin`].
    Secret,
    /// It is a server that was restored from a snapshot, in place of the server of that name.
    Restore,
}

/// What is to be done about a claim.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// It stands already.
    Known,
    /// It is to be written.
    New,
    /// The name is another machine's.
    Taken,
}

/// The Node object of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Registration {
    /// Not created since the claim was made.
    Awaited,
    Exists,
    /// Deleted since the claim was made.
    Deleted,
}

/// The form in which a node secret is stored.
pub fn hash(secret: &str) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, secret.as_bytes()))
}

fn judge(stored: Option<&Claim>, node: Registration, secret: &str, now: jiff::Timestamp) -> Verdict {
    match stored {
        None => Verdict::New,
        Some(claim) if same(&claim.secret, &hash(secret)) => Verdict::Known,
        Some(claim) => {
            let fresh = now.duration_since(claim.at).unsigned_abs() < GRACE;
            match node {
                Registration::Exists => Verdict::Taken,
                Registration::Awaited if fresh => Verdict::Taken,
                Registration::Awaited | Registration::Deleted => Verdict::New,
            }
        }
    }
}

/// A record that cannot be read is an error: it must not give the name away.
fn read(store: &Store, name: &str) -> Result<Option<(Claim, u64)>, Status> {
    let row = store.get(format!("{PREFIX}{name}").as_bytes()).map_err(Status::internal)?;
    let decode = |row: KeyValue| serde_json::from_slice(&row.value).map(|claim| (claim, row.mod_revision));
    row.map(decode).transpose().map_err(Status::internal)
}

/// Whether the Node still runs k3s, and its machine has not announced this secret.
fn is_reserved(store: &Store, name: &str, secret: &str) -> Result<bool, Status> {
    let node = Objects::new(store.clone()).get::<serde_json::Value>("", "nodes", "", name).map_err(Status::internal)?;
    let annotations = &node.unwrap_or_default()["metadata"]["annotations"];
    Ok(annotations[PENDING].is_string() && !same(text(annotations, RESERVED_FOR), &hash(secret)))
}

/// The revision of the Node, if it has not reported since a restore.
fn unseen_revision(store: &Store, name: &str) -> Result<Option<u64>, Status> {
    let Some(row) = store.get(&node_key(name)).map_err(Status::internal)? else { return Ok(None) };
    let node: serde_json::Value = serde_json::from_slice(&row.value).unwrap_or_default();
    let reason = find_json(&node, "Ready").and_then(|ready| ready["reason"].as_str());
    Ok(is_unseen_since_restore(reason).then_some(row.mod_revision))
}

fn exists(store: &Store, key: &[u8]) -> Result<bool, Status> {
    store.get(key).map(|row| row.is_some()).map_err(Status::internal)
}

fn node_key(name: &str) -> Bytes {
    Bytes::from(prefix("", "nodes", "") + name)
}

fn unavailable(error: coracle_raft::ProposeError) -> Status {
    Status::unavailable(error.to_string())
}

/// The transaction that writes `claim` over the one of `revision`, with its admission record.
fn admission(name: &str, claim: &Claim, revision: u64) -> Result<Txn, Status> {
    let key = Bytes::from(format!("{PREFIX}{name}"));
    let value = serde_json::to_vec(claim).map_err(Status::internal)?.into();
    let compare = vec![Compare::ModRevision { key: key.clone(), equals: revision }];
    let admitted = Op::Put { key: admission_key(name), value: Bytes::from_static(b"{}"), lease: 0 };
    Ok(Txn { compare, then: vec![Op::Put { key, value, lease: 0 }, admitted], or_else: vec![] })
}

/// Key of the record that a machine was admitted under this name and its Node has not been deleted since.
pub fn admission_key(name: &str) -> Bytes {
    format!("/coracle/admitted/{name}").into()
}

/// The hash of the secret of the machine that has the name.
///
/// # Errors
/// The store cannot be read.
pub fn secret_hash(store: &Store, name: &str) -> Result<Option<String>, Status> {
    Ok(read(store, name)?.map(|(claim, _)| claim.secret))
}

/// Whether the name was last joined with this secret.
///
/// # Errors
/// The store cannot be read.
pub fn is_owner(store: &Store, name: &str, secret: &str) -> Result<bool, Status> {
    Ok(secret_hash(store, name)?.is_some_and(|known| same(&known, &hash(secret))))
}

/// Checks that the secret alone entitles a machine to a certificate from the last of `generations`. As with a valid certificate, a
/// deleted node cannot advance to a new CA.
///
/// # Errors
/// 401 for a wrong secret, 403 when the machine needs a token.
pub fn check_rejoin(
    store: &Store,
    name: &str,
    secret: &str,
    generations: std::ops::RangeInclusive<u64>,
) -> Result<(), Status> {
    let Some((claim, _)) = read(store, name)?.filter(|(claim, _)| same(&claim.secret, &hash(secret))) else {
        let why = format!("this is not the machine that last joined as {name:?}");
        return Err(Status::new(StatusCode::UNAUTHORIZED, "Unauthorized", why));
    };
    let why = if claim.revoked {
        "the credentials of this machine were revoked".to_owned()
    } else if !generations.contains(&claim.generation) {
        "the cluster no longer accepts machines from before the rotation of its CAs".to_owned()
    } else if claim.generation != *generations.end() && (was_deleted(store, name)? || !exists(store, &node_key(name))?)
    {
        deleted_message(name)
    } else {
        return Ok(());
    };
    Err(Status::new(StatusCode::FORBIDDEN, "Forbidden", why))
}

/// Records that the machine has a certificate from this generation of the CAs.
///
/// # Errors
/// 503 without a leader.
pub async fn record_generation(node: &coracle_raft::Node, name: &str, generation: u64) -> Result<(), Status> {
    let Some((claim, revision)) = read(node.store(), name)?.filter(|(claim, _)| claim.generation < generation) else {
        return Ok(());
    };
    amend(node, name, &Claim { generation, ..claim }, revision).await
}

/// Ends the admission of a name, and the use of its secret for [`check_rejoin`].
///
/// # Errors
/// 503 without a leader.
pub async fn revoke(node: &coracle_raft::Node, name: &str) -> Result<(), Status> {
    release(node, name).await?;
    let Some((claim, revision)) = read(node.store(), name)? else { return Ok(()) };
    amend(node, name, &Claim { revoked: true, ..claim }, revision).await
}

/// Replaces a claim and leaves its admission record as it is.
async fn amend(node: &coracle_raft::Node, name: &str, claim: &Claim, revision: u64) -> Result<(), Status> {
    let mut txn = admission(name, claim, revision)?;
    txn.then.truncate(1);
    let succeeded = node.txn(txn).await.map_err(unavailable)?.succeeded;
    succeeded.then_some(()).ok_or_else(|| Status::unavailable("the node's claim was changed concurrently; retry"))
}

/// Whether the Node was deleted since its machine last joined with a token, even if it has registered again.
///
/// # Errors
/// The store cannot be read.
pub fn was_deleted(store: &Store, name: &str) -> Result<bool, Status> {
    Ok(read(store, name)?.is_some_and(|(claim, _)| claim.tracked) && !exists(store, &admission_key(name))?)
}

/// Why such a node gets no certificate of a new CA.
pub fn deleted_message(name: &str) -> String {
    format!(
        "the node {name:?} was deleted since it joined: a valid --token is required to get a certificate from the new CA"
    )
}

/// Claims a node's name for the machine with this secret. Returns the marker for its certificates if the claim has drawn one.
///
/// # Errors
/// 403 when the name is another machine's or `proof` is not enough, 400 for a secret that is none, 503 without a leader.
pub async fn claim(
    node: &coracle_raft::Node,
    cluster_key: &ClusterKey,
    name: &str,
    secret: &str,
    proof: Proof,
) -> Result<Option<Marker>, Status> {
    if !LENGTHS.contains(&secret.len()) {
        return Err(Status::bad_request("nodeSecret: expected 16 to 256 characters"));
    }
    for _ in 0..ATTEMPTS {
        node.read_barrier().await.map_err(unavailable)?;
        let Some((txn, marker)) = plan(node.store(), cluster_key, name, secret, proof)? else { return Ok(None) };
        if node.txn(txn).await.map_err(unavailable)?.succeeded {
            return Ok(marker);
        }
    }
    Err(Status::unavailable("the node was changed concurrently; retry"))
}

/// The transaction of a [`claim`], with its marker; `None` if the claim stands already.
fn plan(
    store: &Store,
    cluster_key: &ClusterKey,
    name: &str,
    secret: &str,
    proof: Proof,
) -> Result<Option<(Txn, Option<Marker>)>, Status> {
    let now = coracle_apimachinery::clock::timestamp();
    let forbidden = |why: String| Status::new(StatusCode::FORBIDDEN, "Forbidden", why);
    let (stored, revision) = read(store, name)?.unzip();
    let is_admitted = exists(store, &admission_key(name))?;
    if proof == Proof::Certificate && !is_admitted && stored.as_ref().is_some_and(|claim| claim.tracked) {
        return Err(forbidden(deleted_message(name)));
    }
    if matches!(proof, Proof::Token | Proof::Replacement) && stored.is_none() && is_reserved(store, name, secret)? {
        return Err(forbidden(format!(
            "the node name {name:?} belongs to a machine that still runs k3s: move it with `coracle migrate --join`, \
             or delete that node (kubectl delete node {name}) if the machine is gone"
        )));
    }
    let registration = match (exists(store, &node_key(name))?, is_admitted) {
        (true, _) => Registration::Exists,
        (false, true) => Registration::Awaited,
        (false, false) => Registration::Deleted,
    };
    let unseen = unseen_revision(store, name)?;
    let taken = || {
        let replacement = match unseen {
            Some(_) => "; to replace it after the restore, join with the command that `coracle recover` prints",
            None => "",
        };
        forbidden(format!(
            "the node name {name:?} belongs to another machine: choose another --node-name, or delete that node \
             (kubectl delete node {name}) if the machine is gone{replacement}"
        ))
    };
    let replaced = unseen.filter(|_| proof == Proof::Replacement);
    let mut txn = admission(
        name,
        &Claim { secret: hash(secret), at: now, tracked: true, ..Claim::default() },
        revision.unwrap_or(0),
    )?;
    match judge(stored.as_ref(), registration, secret, now) {
        Verdict::Known if is_admitted => return Ok(None),
        Verdict::Taken if proof != Proof::Restore => {
            // The previous owner may be reporting just now.
            txn.compare.push(Compare::ModRevision { key: node_key(name), equals: replaced.ok_or_else(taken)? });
        }
        // The previous owner may be registering again just now.
        Verdict::New if stored.is_some() => txn.compare.push(Compare::ModRevision { key: node_key(name), equals: 0 }),
        _ => {}
    }
    if stored.is_none_or(|claim| same(&claim.secret, &hash(secret))) {
        return Ok(Some((txn, None)));
    }
    let take_over = |keys: &mut ClusterKeys| keys.revocations.take_over(name, keys.generation, now);
    let (revocation, marker) =
        record::prepare(store, cluster_key, take_over).map_err(|error| Status::unavailable(explain(&error)))?;
    txn.compare.extend(revocation.compare);
    txn.then.extend(revocation.then);
    Ok(Some((txn, marker)))
}

/// Ends the admission of a name, as the deletion of its Node does.
///
/// # Errors
/// 503 without a leader.
async fn release(node: &coracle_raft::Node, name: &str) -> Result<(), Status> {
    let txn = Txn { then: vec![Op::Delete { key: admission_key(name) }], ..Txn::default() };
    node.txn(txn).await.map(drop).map_err(unavailable)
}

/// Writes admission records for the registered nodes that joined under an earlier version.
///
/// # Errors
/// The store cannot be read; 503 without a leader.
pub async fn migrate(node: &coracle_raft::Node) -> Result<(), Status> {
    for row in Objects::new(node.store().clone()).records(PREFIX).map_err(Status::internal)? {
        let name = String::from_utf8_lossy(&row.key[PREFIX.len()..]);
        let claim: Claim = serde_json::from_slice(&row.value).map_err(Status::internal)?;
        if !claim.tracked && exists(node.store(), &node_key(&name))? {
            node.txn(admission(&name, &Claim { tracked: true, ..claim }, row.mod_revision)?)
                .await
                .map_err(unavailable)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::JoinSecrets;

    async fn start(dir: &std::path::Path) -> (coracle_raft::Node, ClusterKey) {
        let node = coracle_raft::Node::start(coracle_raft::Options::new(dir)).await.unwrap();
        let key = ClusterKey::load_or_create(&dir.join("cluster.key")).unwrap();
        record::create(dir, &node, &key, &JoinSecrets::default(), false, coracle_apimachinery::clock::now())
            .await
            .unwrap();
        (node, key)
    }

    #[test]
    fn a_name_stays_with_its_machine_until_the_node_is_deleted() {
        let now: jiff::Timestamp = "2026-01-01T01:00:00Z".parse().unwrap();
        let claim =
            |at: &str| Claim { secret: hash("mine"), at: at.parse().unwrap(), tracked: true, ..Claim::default() };
        let old = claim("2026-01-01T00:00:00Z");
        assert_eq!(judge(None, Registration::Awaited, "mine", now), Verdict::New);
        assert_eq!(judge(Some(&old), Registration::Exists, "mine", now), Verdict::Known);
        assert_eq!(judge(Some(&old), Registration::Exists, "other", now), Verdict::Taken);
        assert_eq!(judge(Some(&old), Registration::Awaited, "other", now), Verdict::New);
        let fresh = claim("2026-01-01T00:59:00Z");
        assert_eq!(
            judge(Some(&fresh), Registration::Awaited, "other", now),
            Verdict::Taken,
            "it may still be registering"
        );
        assert_eq!(judge(Some(&fresh), Registration::Deleted, "other", now), Verdict::New);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_name_of_a_node_under_k3s_needs_the_secret_that_it_has_announced() {
        const SECRET: &str = "0123456789abcdef";
        let dir = tempfile::tempdir().unwrap();
        let (node, key) = start(dir.path()).await;
        for (announced, expected) in [(None, Err(403)), (Some("other"), Err(403)), (Some(SECRET), Ok(None))] {
            let annotations = serde_json::json!({PENDING: "true", RESERVED_FOR: announced.map(hash)});
            let value = format!(r#"{{"metadata":{{"annotations":{annotations}}}}}"#).into();
            let then = vec![Op::Put { key: node_key("a1"), value, lease: 0 }];
            node.txn(Txn { then, ..Txn::default() }).await.unwrap();
            assert_eq!(
                claim(&node, &key, "a1", SECRET, Proof::Token).await.map_err(|refusal| refusal.code()),
                expected
            );
        }
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_replacement_gets_the_name_of_a_node_and_only_until_that_reports_after_a_restore() {
        let dir = tempfile::tempdir().unwrap();
        let (node, key) = start(dir.path()).await;
        claim(&node, &key, "a1", "the first machine's", Proof::Token).await.unwrap();
        for (reason, proof, expected) in [
            ("KubeletReady", Proof::Replacement, Err(403)),
            ("NodeStatusUnknown", Proof::Replacement, Err(403)),
            ("NotSeenSinceRestore", Proof::Token, Err(403)),
            ("NotSeenSinceRestore", Proof::Replacement, Ok(true)),
        ] {
            let object = serde_json::json!({"status": {"conditions": [{"type": "Ready", "reason": reason}]}});
            let then = vec![Op::Put { key: node_key("a1"), value: object.to_string().into(), lease: 0 }];
            node.txn(Txn { then, ..Txn::default() }).await.unwrap();
            let claimed = claim(&node, &key, "a1", "another machine's", proof).await;
            let revocations = record::load(node.store(), &key).unwrap().unwrap().revocations;
            assert_eq!(claimed.as_ref().ok().copied().flatten(), revocations.marker("system:node:a1"));
            let has_marker = claimed.map(|marker| marker.is_some());
            assert_eq!(has_marker.map_err(|refusal| refusal.code()), expected, "{reason} {proof:?}");
        }
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_secret_readmits_only_a_machine_that_is_still_wanted() {
        const SECRET: &str = "0123456789abcdef";
        let dir = tempfile::tempdir().unwrap();
        let (node, key) = start(dir.path()).await;
        let code = |secret, generations| {
            check_rejoin(node.store(), "a1", secret, generations).map_or_else(|no| no.code(), |()| 200)
        };
        assert_eq!(code(SECRET, 0..=0), 401);
        claim(&node, &key, "a1", SECRET, Proof::Token).await.unwrap();
        assert_eq!([code(SECRET, 0..=0), code("wrong", 0..=0), code(SECRET, 0..=1)], [200, 401, 403]);
        let then = vec![Op::Put { key: node_key("a1"), value: "{}".into(), lease: 0 }];
        node.txn(Txn { then, ..Txn::default() }).await.unwrap();
        assert_eq!([code(SECRET, 0..=1), code(SECRET, 1..=1)], [200, 403]);
        release(&node, "a1").await.unwrap();
        record_generation(&node, "a1", 1).await.unwrap();
        assert_eq!([code(SECRET, 1..=1), code(SECRET, 1..=2)], [200, 403]);
        revoke(&node, "a1").await.unwrap();
        assert_eq!(code(SECRET, 1..=1), 403);
        node.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_of_an_earlier_version_counts_as_deleted_only_after_a_deletion() {
        const SECRET: &str = "0123456789abcdef";
        let dir = tempfile::tempdir().unwrap();
        let (node, key) = start(dir.path()).await;
        let earlier = format!(r#"{{"secret":"{}","at":"2026-01-01T00:00:00Z"}}"#, hash(SECRET));
        let put = |key: Bytes, value: String| Op::Put { key, value: value.into(), lease: 0 };
        let then = vec![put(format!("{PREFIX}a1").into(), earlier), put(node_key("a1"), "{}".into())];
        node.txn(Txn { then, ..Txn::default() }).await.unwrap();
        let deleted = || was_deleted(node.store(), "a1").unwrap();
        assert!(!deleted());
        migrate(&node).await.unwrap();
        assert!(!deleted());
        release(&node, "a1").await.unwrap();
        migrate(&node).await.unwrap();
        assert!(deleted());
        assert_eq!(claim(&node, &key, "a1", SECRET, Proof::Certificate).await.unwrap_err().code(), 403);
        claim(&node, &key, "a1", SECRET, Proof::Token).await.unwrap();
        assert!(!deleted());
        assert_eq!(claim(&node, &key, "a1", "another machine's", Proof::Token).await.unwrap_err().code(), 403);
        claim(&node, &key, "a1", "another machine's", Proof::Restore).await.unwrap();
        node.shutdown().await;
    }
}
