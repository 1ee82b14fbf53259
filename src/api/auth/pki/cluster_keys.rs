//! Everything secret that the servers of a cluster share.

use super::revocations::Revocations;
use super::rotation::Rotation;
use super::user_tokens::UserTokens;
use super::{Authority, DataKeys, PkiError};
use crate::jwt::SigningKey;
use coracle_common::join::CaHash;
use coracle_common::status::rotation::Phase;
use ring::rand::{SecureRandom, SystemRandom};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use std::time::SystemTime;

/// Precedes a record that has data keys. Versions that do not know them cannot parse it, and so cannot write it back without them.
const WITH_DATA_KEYS: &[u8] = b"v2";

/// The authorities, the service-account key and the secrets of the join tokens.
#[derive(Debug)]
pub struct ClusterKeys {
    /// Signs serving certificates; clients trust it.
    pub server_ca: Authority,
    /// Signs client certificates: what it signs names a user.
    pub client_ca: Authority,
    /// Signs the front proxy's certificate towards aggregated API servers.
    pub request_header_ca: Authority,
    /// Keys of service-account tokens; the first signs, all verify.
    pub service_account: Vec<SigningKey>,
    /// Encrypt Secrets at rest.
    pub data: DataKeys,
    /// Secret of the token that servers and agents join with.
    pub server_secret: String,
    /// Secret of the token that only agents join with.
    pub agent_secret: String,
    /// Server and agent secret of before, good until the rotation ends.
    pub old_secrets: Option<(String, String)>,
    /// How often the secrets were replaced. A server that restores a snapshot may be ahead of it or behind it.
    secret_renewals: u64,
    /// The rotation that is under way.
    pub rotation: Option<Rotation>,
    /// Authorities that are trusted too during a rotation: those to come, then those of before.
    pub other: Option<Authorities>,
    /// How often the authorities were replaced.
    pub generation: u64,
    /// Hashes of the server CAs of before and of a supplied chain, as join tokens carry them.
    pub former_cas: Vec<CaHash>,
    /// The [`backup_secret`] of each of the latest server CAs of before, oldest first.
    pub(super) former_backup_secrets: Vec<String>,
    /// The cross-signed server CAs of the latest rotations, in base64; see [`coracle_common::join::rejoin`].
    pub succession: Vec<String>,
    /// Nodes whose credentials are revoked.
    pub revocations: Revocations,
    /// The tokens of `coracle kubeconfig`.
    pub user_tokens: UserTokens,
    /// The cluster began with a [supplied](super::supplied) CA, with which others may have issued certificates.
    pub is_supplied: bool,
    /// Certificates by the old server, client and request-header CA for the new ones.
    pub(super) vouched: Option<[CertificateDer<'static>; 3]>,
}

/// Secrets for the tokens of a new cluster that somebody chose; others are drawn.
#[derive(Clone, Default)]
pub struct JoinSecrets {
    /// See [`ClusterKeys::server_secret`].
    pub server: Option<String>,
    /// See [`ClusterKeys::agent_secret`].
    pub agent: Option<String>,
}

/// Three authorities that are replaced together.
#[derive(Debug)]
pub struct Authorities {
    /// See [`ClusterKeys::server_ca`].
    pub server_ca: Authority,
    /// See [`ClusterKeys::client_ca`].
    pub client_ca: Authority,
    /// See [`ClusterKeys::request_header_ca`].
    pub request_header_ca: Authority,
}

/// The record form; JSON inside the seal.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    #[serde(flatten)]
    authorities: Pairs,
    /// PKCS#8 PEM.
    service_account: Vec<String>,
    #[serde(default)]
    data: Vec<String>,
    server_secret: String,
    agent_secret: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    old_secrets: Option<(String, String)>,
    #[serde(default)]
    secret_renewals: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rotation: Option<Rotation>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    other: Option<Pairs>,
    #[serde(default)]
    generation: u64,
    #[serde(default)]
    former_cas: Vec<CaHash>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_backup_secrets: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    succession: Vec<String>,
    #[serde(default, skip_serializing_if = "Revocations::is_empty")]
    revocations: Revocations,
    #[serde(default, skip_serializing_if = "UserTokens::is_unused")]
    user_tokens: UserTokens,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_supplied: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pairs {
    server_ca: Pair,
    client_ca: Pair,
    request_header_ca: Pair,
}

impl Pairs {
    fn of(server_ca: &Authority, client_ca: &Authority, request_header_ca: &Authority) -> Pairs {
        Pairs {
            server_ca: Pair::of(server_ca),
            client_ca: Pair::of(client_ca),
            request_header_ca: Pair::of(request_header_ca),
        }
    }

    fn open(&self) -> Result<Authorities, PkiError> {
        Ok(Authorities {
            server_ca: self.server_ca.open()?,
            client_ca: self.client_ca.open()?,
            request_header_ca: self.request_header_ca.open()?,
        })
    }
}

#[derive(Serialize, Deserialize)]
struct Pair {
    certificate: String,
    key: String,
}

impl Pair {
    fn of(authority: &Authority) -> Pair {
        Pair { certificate: authority.chain_pem(), key: authority.key_pem() }
    }

    fn open(&self) -> Result<Authority, PkiError> {
        Authority::from_pem(&self.certificate, &self.key)
    }
}

fn random_secret() -> Result<String, PkiError> {
    let mut bytes = [0u8; 16];
    SystemRandom::new().fill(&mut bytes).map_err(|_| PkiError::Random)?;
    Ok(hex::encode(bytes))
}

impl Authorities {
    /// New ones. Their names carry the time, so that those of two clusters never look alike.
    pub(super) fn generate(now: SystemTime) -> Result<Authorities, PkiError> {
        let seconds = now.duration_since(SystemTime::UNIX_EPOCH).map(|d| d.as_secs()).unwrap_or_default();
        let authority = |name: &str| Authority::create(&format!("coracle-{name}-ca@{seconds}"), now);
        Ok(Authorities {
            server_ca: authority("server")?,
            client_ca: authority("client")?,
            request_header_ca: authority("request-header")?,
        })
    }
}

/// What the files of recovery points are encrypted with while this server CA signs. It does not reveal the CA's key.
pub(super) fn backup_secret(server_ca: &Authority) -> String {
    hex::encode(ring::digest::digest(
        &ring::digest::SHA256,
        format!("coracle files {}", server_ca.key_pem()).as_bytes(),
    ))
}

/// PEM of several authorities, the one that signs first.
pub fn bundle(authorities: &[&Authority]) -> String {
    authorities.iter().map(|authority| authority.chain_pem()).collect()
}

impl ClusterKeys {
    /// Keys for a new cluster.
    pub fn generate(now: SystemTime) -> Result<ClusterKeys, PkiError> {
        let Authorities { server_ca, client_ca, request_header_ca } = Authorities::generate(now)?;
        Ok(ClusterKeys {
            server_ca,
            client_ca,
            request_header_ca,
            service_account: vec![SigningKey::generate().map_err(|_| PkiError::BadKey)?],
            data: DataKeys::default(),
            server_secret: random_secret()?,
            agent_secret: random_secret()?,
            old_secrets: None,
            secret_renewals: 0,
            rotation: None,
            other: None,
            generation: 0,
            former_cas: Vec::new(),
            former_backup_secrets: Vec::new(),
            succession: Vec::new(),
            revocations: Revocations::default(),
            user_tokens: UserTokens::default(),
            is_supplied: false,
            vouched: None,
        })
    }

    /// Whose serving certificates are trusted; the one that signs is first, in all of these lists.
    pub fn server_roots(&self) -> Vec<&Authority> {
        std::iter::once(&self.server_ca).chain(self.other.as_ref().map(|other| &other.server_ca)).collect()
    }

    /// What the files of new recovery points are encrypted with.
    pub fn backup_secret(&self) -> String {
        backup_secret(&self.server_ca)
    }

    /// That secret, and then those of other CAs. The only copy of an image may still be under one of those.
    pub fn backup_secrets(&self) -> Vec<String> {
        let mut all: Vec<String> = self.server_roots().into_iter().map(backup_secret).collect();
        all.extend(self.former_backup_secrets.iter().rev().cloned());
        all.dedup();
        all
    }

    /// Whose client certificates are trusted.
    pub fn client_roots(&self) -> Vec<&Authority> {
        std::iter::once(&self.client_ca).chain(self.other.as_ref().map(|other| &other.client_ca)).collect()
    }

    /// Whose certificates of the front proxy are trusted.
    pub fn request_header_roots(&self) -> Vec<&Authority> {
        std::iter::once(&self.request_header_ca)
            .chain(self.other.as_ref().map(|other| &other.request_header_ca))
            .collect()
    }

    /// What goes along with a serving certificate. First the old CA's word for the new one, for clients that know only the old one:
    /// some take the first issuer that fits. Then the roots, by whose hash a joiner knows its cluster before it trusts anything.
    pub fn server_intermediates(&self) -> Vec<CertificateDer<'static>> {
        let mut chain: Vec<_> = self.vouched.iter().map(|[server, ..]| server.clone()).collect();
        chain.extend_from_slice(self.server_ca.chain());
        if let Some(old) = self.other.as_ref().filter(|_| self.vouched.is_some()) {
            chain.extend_from_slice(old.server_ca.chain());
        }
        chain
    }

    /// What goes along with a client certificate, for servers that know only the old CA.
    pub fn client_intermediates(&self) -> Vec<CertificateDer<'static>> {
        self.vouched.iter().map(|[_, client, _]| client.clone()).collect()
    }

    /// What goes along with the front proxy's certificate, for aggregated servers that know only the old CA.
    pub fn request_header_intermediates(&self) -> Vec<CertificateDer<'static>> {
        self.vouched.iter().map(|[.., front]| front.clone()).collect()
    }

    /// Names what signs and what is trusted; certificates made under another name are made anew.
    pub fn authorities_id(&self) -> String {
        self.server_roots().iter().map(|authority| authority.common_name()).collect::<Vec<_>>().join(" ")
    }

    /// Whether the hash in a join token is that of a server CA that this cluster has or had.
    pub fn knows_ca(&self, hash: &CaHash) -> bool {
        let now = self.server_roots();
        now.iter().any(|ca| CaHash::of_pem(ca.certificate_pem()) == *hash) || self.former_cas.contains(hash)
    }

    /// The oldest generation from which a machine may return without a token.
    pub fn oldest_rejoinable(&self) -> u64 {
        self.generation.saturating_sub(self.succession.len() as u64)
    }

    /// Revokes everything that was issued for `node` so far, and the node secret with this hash.
    pub fn revoke(&mut self, node: &str, secret: Option<String>, now: jiff::Timestamp) -> Result<(), PkiError> {
        let oldest_trusted = self.generation.saturating_sub(u64::from(self.rotation.is_some()));
        self.revocations.add(node, secret, (self.generation, oldest_trusted), now)
    }

    /// Keeps the revocations of `newer` in keys that a snapshot brought back. Its join tokens stay if those of the snapshot were
    /// replaced, or if revoked machines hold them. Kubeconfigs that were issued or revoked since stay so. Returns whether anything changed.
    pub fn keep_revocations(&mut self, newer: &ClusterKeys) -> bool {
        let changed = self.revocations.merge(&newer.revocations) || newer.secret_renewals > self.secret_renewals;
        if changed {
            self.secret_renewals = newer.secret_renewals;
            self.server_secret.clone_from(&newer.server_secret);
            self.agent_secret.clone_from(&newer.agent_secret);
            self.old_secrets.clone_from(&newer.old_secrets);
        }
        self.user_tokens.merge(&newer.user_tokens) || changed
    }

    /// Takes the secrets that were chosen.
    pub fn set_secrets(&mut self, secrets: &JoinSecrets) {
        if let Some(secret) = &secrets.server {
            self.server_secret.clone_from(secret);
        }
        if let Some(secret) = &secrets.agent {
            self.agent_secret.clone_from(secret);
        }
    }

    /// Replaces the secrets of both join tokens; what they let in before stays.
    pub(super) fn renew_secrets(&mut self) -> Result<(), PkiError> {
        self.server_secret = random_secret()?;
        self.agent_secret = random_secret()?;
        self.secret_renewals += 1;
        Ok(())
    }

    /// While the new authorities sign and the old ones are trusted, the old ones speak for the new ones.
    pub(super) fn vouch(&mut self) -> Result<(), PkiError> {
        let issuing = self.rotation.as_ref().is_some_and(|rotation| rotation.phase == Phase::Issue);
        self.vouched = match self.other.as_ref().filter(|_| issuing) {
            Some(old) => Some([
                old.server_ca.vouch_for(&self.server_ca)?,
                old.client_ca.vouch_for(&self.client_ca)?,
                old.request_header_ca.vouch_for(&self.request_header_ca)?,
            ]),
            None => None,
        };
        Ok(())
    }

    #[cfg(test)]
    pub(crate) fn copy(&self) -> Result<ClusterKeys, PkiError> {
        ClusterKeys::from_record(&self.to_record()?)
    }

    pub(super) fn to_record(&self) -> Result<Vec<u8>, PkiError> {
        let other = self.other.as_ref().map(|o| Pairs::of(&o.server_ca, &o.client_ca, &o.request_header_ca));
        let record = Record {
            authorities: Pairs::of(&self.server_ca, &self.client_ca, &self.request_header_ca),
            service_account: self.service_account.iter().map(SigningKey::to_pem).collect(),
            data: self.data.to_record(),
            server_secret: self.server_secret.clone(),
            agent_secret: self.agent_secret.clone(),
            old_secrets: self.old_secrets.clone(),
            secret_renewals: self.secret_renewals,
            rotation: self.rotation.clone(),
            other,
            generation: self.generation,
            former_cas: self.former_cas.clone(),
            former_backup_secrets: self.former_backup_secrets.clone(),
            succession: self.succession.clone(),
            revocations: self.revocations.clone(),
            user_tokens: self.user_tokens.clone(),
            is_supplied: self.is_supplied,
        };
        let format = if record.data.is_empty() { &[] } else { WITH_DATA_KEYS };
        Ok([format, &serde_json::to_vec(&record).map_err(PkiError::BadRecord)?].concat())
    }

    pub(super) fn from_record(bytes: &[u8]) -> Result<ClusterKeys, PkiError> {
        let bytes = bytes.strip_prefix(WITH_DATA_KEYS).unwrap_or(bytes);
        let record: Record = serde_json::from_slice(bytes).map_err(PkiError::BadRecord)?;
        let service_account: Vec<SigningKey> = record
            .service_account
            .iter()
            .map(|pem| SigningKey::from_pem(pem).map_err(|_| PkiError::BadKey))
            .collect::<Result<_, _>>()?;
        if service_account.is_empty() {
            return Err(PkiError::BadKey);
        }
        let Authorities { server_ca, client_ca, request_header_ca } = record.authorities.open()?;
        let mut keys = ClusterKeys {
            server_ca,
            client_ca,
            request_header_ca,
            service_account,
            data: DataKeys::from_record(&record.data)?,
            server_secret: record.server_secret,
            agent_secret: record.agent_secret,
            old_secrets: record.old_secrets,
            secret_renewals: record.secret_renewals,
            rotation: record.rotation,
            other: record.other.as_ref().map(Pairs::open).transpose()?,
            generation: record.generation,
            former_cas: record.former_cas,
            former_backup_secrets: record.former_backup_secrets,
            succession: record.succession,
            revocations: record.revocations,
            user_tokens: record.user_tokens,
            is_supplied: record.is_supplied,
            vouched: None,
        };
        keys.vouch()?;
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_brings_back_the_same_keys() {
        let keys = ClusterKeys::generate(SystemTime::now()).unwrap();
        let again = ClusterKeys::from_record(&keys.to_record().unwrap()).unwrap();
        assert_eq!(again.server_ca.certificate_pem(), keys.server_ca.certificate_pem());
        assert_eq!(again.service_account[0].key_id(), keys.service_account[0].key_id());
        assert_eq!(again.agent_secret, keys.agent_secret);
        assert_ne!(keys.agent_secret, keys.server_secret);
        assert!(matches!(ClusterKeys::from_record(b"{}"), Err(PkiError::BadRecord(_))));
    }

    #[test]
    fn the_later_join_tokens_survive_a_restore_whichever_side_has_them() {
        let earlier = ClusterKeys::generate(SystemTime::now()).unwrap();
        let mut later = earlier.copy().unwrap();
        later.renew_secrets().unwrap();
        for (snapshot, server, changes) in [(&earlier, &later, true), (&later, &earlier, false)] {
            let mut restored = snapshot.copy().unwrap();
            assert_eq!(restored.keep_revocations(&server.copy().unwrap()), changes);
            assert_eq!(restored.to_record().unwrap(), later.to_record().unwrap());
        }
    }
}
