//! Keys that a new cluster takes from files, in k3s's layout below `DATA/server`. What is missing is generated.
//!
//! ```text
//! tls/{server,client,request-header}-ca.crt   the CA that signs, then its chain
//! tls/{server,client,request-header}-ca.key   its key; further ones are ignored
//! tls/service.key                             keys of service account tokens: the first signs, all verify
//! cred/passwd                                 the secrets of the join tokens
//! ```

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use coracle_common::join::CaHash;
use coracle_common::join::token::{AGENT_USER, SERVER_USER};
use coracle_common::pem;
use rcgen::KeyPair;
use x509_parser::certificate::X509Certificate;

use super::sign::{element, sequence};
use super::{Authority, ClusterKeys, JoinSecrets, LeafRequest, PkiError, Usage};
use crate::jwt::SigningKey;

/// Certificate and key of each CA.
pub const AUTHORITIES: [[&str; 2]; 3] = [
    ["tls/server-ca.crt", "tls/server-ca.key"],
    ["tls/client-ca.crt", "tls/client-ca.key"],
    ["tls/request-header-ca.crt", "tls/request-header-ca.key"],
];
pub const SERVICE_KEYS: &str = "tls/service.key";
pub const SECRETS: &str = "cred/passwd";

/// Of one file. The server CA's chain is part of every handshake, which TLS libraries limit to 64 KiB.
const MAX_BYTES: usize = 32 << 10;
/// The content of an `AlgorithmIdentifier` (RFC 8017, RFC 5480).
const RSA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01\x05\x00";
const P256: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
const P384: &[u8] = b"\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22";

/// What is wrong with a file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("is missing; a CA needs both its .crt and its .key, or neither")]
    Missing,
    #[error("is larger than {} KiB", MAX_BYTES >> 10)]
    TooLarge,
    #[error("is empty, damaged or not in PEM format")]
    NotPem,
    #[error("contains a block of the type {0:?}; expected only {1}")]
    Block(String, &'static str),
    #[error("is encrypted; decrypt it with `openssl pkey`")]
    Encrypted,
    #[error(
        "contains an unsupported key; expected RSA with 2048, 3072 or 4096 bits, ECDSA P-256, or for a CA also P-384"
    )]
    KeyType,
    #[error("contains {0:?}, which is not a CA; expected basicConstraints CA:TRUE and the key usage keyCertSign")]
    NotCa(String),
    #[error("begins with {0:?}, which does not match the key; the signing CA comes first, then its chain")]
    OtherKey(String),
    #[error("is valid only from {0} to {1}; check the clock, or renew the CA")]
    Time(String, String),
    #[error("has the subject {0:?}; expected a common name, and no attribute twice")]
    Subject(String),
    #[error("has name constraints, but the cluster chooses the names in its certificates; use a CA without them")]
    Constrained,
    #[error("is also the client CA, so its clients could impersonate any user; use a separate CA")]
    Shared,
}

impl Problem {
    fn of(self, path: &Path) -> PkiError {
        PkiError::Supplied { path: path.to_owned(), problem: self }
    }
}

/// The keys of a new cluster whose `DATA/server` is `folder`.
pub fn keys(folder: &Path, now: SystemTime) -> Result<ClusterKeys, PkiError> {
    let mut keys = ClusterKeys::generate(now)?;
    let slots = [&mut keys.server_ca, &mut keys.client_ca, &mut keys.request_header_ca];
    for (slot, files) in slots.into_iter().zip(AUTHORITIES) {
        if let Some(supplied) = authority(files.map(|name| folder.join(name)), now)? {
            (*slot, keys.is_supplied) = (supplied, true);
        }
    }
    let front = &keys.request_header_ca;
    if front.key_pem() == keys.client_ca.key_pem() {
        return Err(Problem::Shared.of(&folder.join(AUTHORITIES[2][0])));
    }
    // With the chain, aggregated servers would accept every CA below the same root.
    keys.request_header_ca = Authority::from_pem(front.certificate_pem(), &front.key_pem())?;
    if keys.server_ca.chain().len() > 1 {
        keys.former_cas = keys.server_ca.chain().iter().map(CaHash::of_der).collect();
    }
    let path = folder.join(SERVICE_KEYS);
    if let Some(text) = read(&path)? {
        let signing = |key: &KeyPair| SigningKey::from_pem(&key.serialize_pem()).map_err(|_| Problem::KeyType);
        let all = private_keys(&text).and_then(|all| all.iter().map(signing).collect());
        keys.service_account = all.map_err(|problem| problem.of(&path))?;
    }
    keys.set_secrets(&secrets(folder)?);
    Ok(keys)
}

/// The secrets in [`SECRETS`], whose lines are `secret,user,user,role` (RFC 4180).
pub fn secrets(folder: &Path) -> Result<JoinSecrets, PkiError> {
    let text = read(&folder.join(SECRETS))?.unwrap_or_default();
    let of = |user: &str| {
        let (field, _) = text.lines().find_map(|line| line.rsplit_once(&format!(",{user},{user},")))?;
        let quoted = field.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        Some(quoted.unwrap_or(field).replace("\"\"", "\"")).filter(|secret| !secret.is_empty())
    };
    let server = of(SERVER_USER);
    // k3s repeats the server's secret unless it was given an agent token. An agent token must not admit servers.
    Ok(JoinSecrets { agent: of(AGENT_USER).filter(|agent| Some(agent) != server.as_ref()), server })
}

/// The files with keys of CAs that the cluster does not use.
pub fn unused(folder: &Path, keys: &ClusterKeys) -> Vec<PathBuf> {
    let differs = |(authority, [_, name]): (&Authority, [&str; 2])| {
        let path = folder.join(name);
        let found = private_keys(&read(&path).ok()??).unwrap_or_default();
        found.first().is_none_or(|key| key.serialize_pem() != authority.key_pem()).then_some(path)
    };
    [&keys.server_ca, &keys.client_ca, &keys.request_header_ca]
        .into_iter()
        .zip(AUTHORITIES)
        .filter_map(differs)
        .collect()
}

fn read(path: &Path) -> Result<Option<String>, PkiError> {
    match std::fs::read(path) {
        Ok(bytes) if bytes.len() > MAX_BYTES => Err(Problem::TooLarge.of(path)),
        Ok(bytes) => Ok(Some(coracle_schema::text::decode_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !path.is_symlink() => Ok(None),
        Err(source) => Err(PkiError::File { path: path.to_owned(), source }),
    }
}

fn authority([chain_path, key_path]: [PathBuf; 2], now: SystemTime) -> Result<Option<Authority>, PkiError> {
    match (read(&chain_path)?, read(&key_path)?) {
        (None, None) => Ok(None),
        (Some(chain), None) if is_generated(&chain) => Ok(None),
        (Some(_), None) => Err(Problem::Missing.of(&key_path)),
        (None, Some(_)) => Err(Problem::Missing.of(&chain_path)),
        (Some(chain), Some(key)) => {
            let key = private_keys(&key).map_err(|problem| problem.of(&key_path))?.swap_remove(0);
            checked(&chain, &key, now).map(Some).map_err(|problem| problem.of(&chain_path))
        }
    }
}

/// Whether this is the copy that an earlier cluster in the same folder has written.
fn is_generated(chain: &str) -> bool {
    let is_ours =
        |ca: X509Certificate<'_>| ca.subject() == ca.issuer() && ca.subject().to_string().starts_with("CN=coracle-");
    pem::blocks(chain).next().map_or(chain.is_empty(), |block| parse(&block.der).is_ok_and(is_ours))
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Problem> {
    x509_parser::parse_x509_certificate(der).map(|(_, parsed)| parsed).map_err(|_| Problem::NotPem)
}

/// At least one block, and no damaged one.
fn blocks(text: &str) -> Result<Vec<pem::Block<'_>>, Problem> {
    let mut all: Vec<_> = pem::blocks(text).collect();
    let is_whole = all.len() == text.matches("-----BEGIN ").count();
    all.retain(|block| block.label != "EC PARAMETERS");
    if is_whole && !all.is_empty() { Ok(all) } else { Err(Problem::NotPem) }
}

fn checked(text: &str, key: &KeyPair, now: SystemTime) -> Result<Authority, Problem> {
    let (blocks, mut chain) = (blocks(text)?, String::new());
    for block in &blocks {
        if block.label != pem::CERTIFICATE {
            return Err(Problem::Block(block.label.to_owned(), "certificates"));
        }
        let ca = parse(&block.der)?;
        if !ca.is_ca() || ca.key_usage().ok().flatten().is_some_and(|usage| !usage.value.key_cert_sign()) {
            return Err(Problem::NotCa(ca.subject().to_string()));
        }
        let encoded = pem::encode(pem::CERTIFICATE, &block.der);
        if !chain.contains(&encoded) {
            chain.push_str(&encoded);
        }
    }
    let ca = parse(&blocks[0].der)?;
    if *ca.public_key().subject_public_key.data != *key.public_key_raw() {
        return Err(Problem::OtherKey(ca.subject().to_string()));
    }
    if ca.name_constraints().is_ok_and(|found| found.is_some()) {
        return Err(Problem::Constrained);
    }
    let subject = || Problem::Subject(ca.subject().to_string());
    let authority = Authority::from_pem(&chain, &key.serialize_pem()).map_err(|_| subject())?;
    if !(authority.not_before()..authority.not_after()).contains(&now) {
        return Err(Problem::Time(ca.validity().not_before.to_string(), ca.validity().not_after.to_string()));
    }
    // rcgen encodes the issuer anew and keeps one attribute of each type, but verifiers compare bytes.
    let request = LeafRequest { common_name: "trial", organization: None, names: &[], usage: Usage::Client };
    let leaf = authority.issue(&request, now).map_err(|_| subject())?;
    let is_same = parse(&leaf.certificate)?.issuer().as_raw() == ca.subject().as_raw();
    if is_same { Ok(authority) } else { Err(subject()) }
}

/// At least one key, from PKCS#8, PKCS#1 or SEC1. ring reads only the first of these formats, which wraps the others (RFC 5208).
fn private_keys(text: &str) -> Result<Vec<KeyPair>, Problem> {
    let key = |block: pem::Block<'_>| {
        let wrap = |algorithm: &[u8]| sequence(&[&[2, 1, 0], &sequence(&[algorithm]), &element(4, &block.der)]);
        let candidates = match block.label {
            label if block.has_headers || label.starts_with("ENCRYPTED") => return Err(Problem::Encrypted),
            "PRIVATE KEY" => vec![block.der.clone()],
            "RSA PRIVATE KEY" => vec![wrap(RSA)],
            "EC PRIVATE KEY" => vec![wrap(P256), wrap(P384)],
            label => return Err(Problem::Block(label.to_owned(), "private keys")),
        };
        let key = candidates.into_iter().find_map(|der| KeyPair::try_from(der).ok());
        key.filter(|key| super::sign::algorithm(key).is_some()).ok_or(Problem::KeyType)
    };
    blocks(text)?.into_iter().map(key).collect()
}

#[cfg(test)]
#[path = "supplied_tests.rs"]
mod tests;
