//! The names and the encryption of the files of recovery points.
//!
//! The key is derived from the private key of the server CA. Every server and every snapshot has that, so no server needs a majority
//! to agree on it, and whatever opens a snapshot opens its files. A CA rotation replaces it, and the files are sent again.
//! The cluster keeps the former keys, because only the destination may have the files of a node that is away.
//!
//! The names of contents depend only on the cluster, so a purge finds an image under every key.

use std::path::Path;

use coracle_auth::pki::{ClusterKey, record};
use coracle_registry::Inventory;
use coracle_storage::objects::{self, Metadata};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use super::index::{File, Kind, Part};
use super::name::Owner;
use super::seal::SealError;

/// Bytes that sealing adds: the nonce and the tag.
pub(super) const OVERHEAD: u64 = NONCE_LEN as u64 + 16;

pub(super) struct Keys {
    /// As in the names of copies.
    pub(super) cluster: String,
    /// Tells this key from the cluster's earlier ones.
    pub(super) id: String,
    names: hmac::Key,
    checksums: hmac::Key,
    cipher: LessSafeKey,
}

/// What a point needs from its snapshot.
pub(super) struct Scanned {
    pub(super) keys: Keys,
    /// The secret of the server token.
    pub(super) token: String,
    pub(super) pushed: Inventory,
}

impl Keys {
    pub(super) fn new(cluster_uid: &str, secret: &str) -> Result<Keys, SealError> {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let derive =
            |purpose| hmac::sign(&key(secret.as_bytes()), format!("coracle files {purpose} {cluster_uid}").as_bytes());
        let cipher = UnboundKey::new(&AES_256_GCM, derive("cipher").as_ref()).map_err(|_| SealError::Crypto)?;
        Ok(Keys {
            cluster: Owner::new(cluster_uid, String::new()).cluster,
            id: hex::encode(&derive("id").as_ref()[..4]),
            names: key(cluster_uid.as_bytes()),
            checksums: key(derive("checksums").as_ref()),
            cipher: LessSafeKey::new(cipher),
        })
    }

    /// The checksum of a part with this SHA-256. That of a small file is keyed, because its name could confirm a guessed password.
    pub(super) fn checksum(&self, kind: Kind, sha256: &[u8]) -> String {
        if kind.is_addressed() { hex::encode(sha256) } else { hex::encode(hmac::sign(&self.checksums, sha256)) }
    }

    /// The name of a part's content. Namespaces share no pushed file, so that each can purge its own.
    pub(super) fn content(&self, file: &File, part: &Part) -> String {
        let identity =
            if file.kind == Kind::Pushed { file.name.clone() } else { format!("{} {}", part.checksum, part.size) };
        hex::encode(&hmac::sign(&self.names, identity.as_bytes()).as_ref()[..16])
    }

    /// The result opens only as the object of this name.
    pub(super) fn seal(&self, name: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>, SealError> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(|_| SealError::Crypto)?;
        let sealed =
            self.cipher.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut bytes);
        sealed.map_err(|_| SealError::Crypto)?;
        bytes.extend_from_slice(&nonce);
        Ok(bytes)
    }

    pub(super) fn open(&self, name: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>, SealError> {
        let (sealed, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>().ok_or(SealError::Damaged)?;
        let plain = self.cipher.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), sealed);
        let length = plain.map_err(|_| SealError::Damaged)?.len();
        bytes.truncate(length);
        Ok(bytes)
    }
}

/// Reads a whole snapshot; `None` if the key does not open it. Blocks.
pub(super) fn scan(file: &Path, key: &ClusterKey) -> anyhow::Result<Option<Scanned>> {
    let namespace = objects::prefix("", "namespaces", "") + "kube-system";
    let (mut keys, mut uid, mut pushed) = (None, String::new(), Inventory::default());
    coracle_raft::read_snapshot(file, |row| {
        if row.key == record::KEYS_RECORD {
            keys = record::open(key, &row.value).ok();
        } else if row.key == namespace {
            uid = objects::decode::<Metadata>(row).map(|it| it.metadata.uid).unwrap_or_default();
        } else {
            pushed.add(&row.key, &row.value);
        }
    })?;
    let Some(keys) = keys else { return Ok(None) };
    Ok(Some(Scanned { keys: Keys::new(&uid, &keys.backup_secret())?, token: keys.server_secret, pushed }))
}
