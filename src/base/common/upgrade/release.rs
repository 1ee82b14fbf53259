//! `release.json`: the signed description of a release. Its digests vouch for the binaries.

use std::collections::BTreeMap;

use coracle_apimachinery::release::ClusterVersions;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

/// The largest manifest, in bytes.
pub const MAX_MANIFEST: usize = 8 << 10;
/// The largest binary, in bytes.
const MAX_BINARY: u64 = 1 << 30;
/// What precedes the point in the SubjectPublicKeyInfo of a P-256 key (RFC 5480).
const P256_PREFIX: &[u8] =
    b"\x30\x59\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x03\x42\x00";

/// Why a release cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error("release {version} has no binary for {architecture:?}, only for {}", known.join(", "))]
    NoBinary { version: String, architecture: String, known: Vec<String> },
    #[error("release.json is not UTF-8")]
    NotText(#[from] std::string::FromUtf8Error),
    #[error("the public key is not an ECDSA P-256 key in PEM (-----BEGIN PUBLIC KEY-----)")]
    Key,
    #[error("the signature of release.json does not match: the file was changed, or another key signed it")]
    Signature,
    #[error("release.json is larger than {MAX_MANIFEST} bytes")]
    TooLarge,
    #[error("release.json is invalid")]
    Invalid(#[from] serde_json::Error),
    #[error("release.json: version {0:?}: expected a version such as 0.2.0")]
    Version(String),
    #[error("release.json: sha256 of {architecture:?}: expected 64 lower-case hexadecimal digits")]
    Digest { architecture: String },
    #[error("release.json: size {size} of {architecture:?}: expected 1 to {MAX_BINARY}")]
    Size { architecture: String, size: u64 },
}

/// The name of an architecture in a release, from that in a Node.
pub fn architecture(of_node: &str) -> &str {
    if of_node == "arm" { "armv7" } else { of_node }
}

/// The content of `release.json`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The product's version.
    pub version: String,
    /// The cluster versions that its servers support.
    pub cluster_versions: ClusterVersions,
    /// By architecture.
    pub binaries: BTreeMap<String, Binary>,
}

/// An uncompressed binary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binary {
    /// 64 lower-case hexadecimal digits.
    pub sha256: String,
    /// In bytes.
    pub size: u64,
}

/// A manifest as it was signed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed {
    /// The text of `release.json`.
    pub manifest: String,
    /// `release.json.sig`, in hexadecimal.
    pub signature: String,
}

impl Manifest {
    /// The binary of an architecture.
    ///
    /// # Errors
    /// The release has none.
    pub fn binary(&self, architecture: &str) -> Result<&Binary, ReleaseError> {
        self.binaries.get(architecture).ok_or_else(|| ReleaseError::NoBinary {
            version: self.version.clone(),
            architecture: architecture.to_owned(),
            known: self.binaries.keys().cloned().collect(),
        })
    }
}

impl Signed {
    /// From the two files.
    ///
    /// # Errors
    /// The manifest is not text.
    pub fn new(manifest: Vec<u8>, signature: &[u8]) -> Result<Signed, ReleaseError> {
        let manifest = String::from_utf8(manifest)?;
        Ok(Signed { manifest, signature: hex::encode(signature) })
    }

    /// The manifest, if the key (PEM) has signed it.
    ///
    /// # Errors
    /// The key is unusable, the signature does not match, or the manifest is invalid.
    pub fn verify(&self, key: &str) -> Result<Manifest, ReleaseError> {
        let key = SubjectPublicKeyInfoDer::from_pem_slice(key.as_bytes()).ok();
        let point = key.as_deref().and_then(|key| key.strip_prefix(P256_PREFIX));
        let point = point.ok_or(ReleaseError::Key)?;
        let signature = hex::decode(&self.signature).unwrap_or_default();
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, point)
            .verify(self.manifest.as_bytes(), &signature)
            .map_err(|_| ReleaseError::Signature)?;
        self.parse()
    }

    /// The manifest, for a caller that has it from a trusted server. Versions and digests are safe to use in file names.
    ///
    /// # Errors
    /// It is invalid.
    pub fn parse(&self) -> Result<Manifest, ReleaseError> {
        if self.manifest.len() > MAX_MANIFEST {
            return Err(ReleaseError::TooLarge);
        }
        let manifest: Manifest = serde_json::from_str(&self.manifest)?;
        if !is_version(&manifest.version) {
            return Err(ReleaseError::Version(manifest.version));
        }
        for (name, Binary { sha256, size }) in &manifest.binaries {
            let is_digest = sha256.len() == 64 && sha256.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            if !is_digest {
                return Err(ReleaseError::Digest { architecture: name.clone() });
            }
            if !(1..=MAX_BINARY).contains(size) {
                return Err(ReleaseError::Size { architecture: name.clone(), size: *size });
            }
        }
        Ok(manifest)
    }
}

/// Whether the text is a semantic version without a leading `v`.
pub fn is_version(text: &str) -> bool {
    text.len() <= 64 && semver::Version::parse(text).is_ok()
}

/// Whether `version` precedes `other`. A text that is no version has no order.
pub fn is_older(version: &str, other: &str) -> bool {
    let parse = |text| semver::Version::parse(text).ok();
    parse(version).zip(parse(other)).is_some_and(|(version, other)| version.cmp_precedence(&other).is_lt())
}

/// Releases for tests.
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "for tests")]
pub mod testing {
    use rcgen::{KeyPair, SigningKey};
    use serde_json::json;

    use super::Signed;

    /// The public key, and a release with this binary for one architecture.
    pub fn signed(version: &str, architecture: &str, content: &[u8]) -> (String, Signed) {
        let sha256 = hex::encode(ring::digest::digest(&ring::digest::SHA256, content));
        let binaries = json!({architecture: {"sha256": sha256, "size": content.len()}});
        let manifest = json!({"version": version, "clusterVersions": {"min": 2, "max": 3}, "binaries": binaries});
        let (key, manifest) = (KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), manifest.to_string());
        let signature = key.sign(manifest.as_bytes()).unwrap();
        (key.public_key_pem(), Signed::new(manifest.into_bytes(), &signature).unwrap())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::KeyPair;

    use super::*;

    fn signed(version: &str, content: &[u8]) -> (String, Signed) {
        testing::signed(version, "amd64", content)
    }

    #[test]
    fn only_the_signed_text_and_the_signing_key_pass() {
        let (key, release) = signed("0.2.0", b"program");
        assert_eq!(release.verify(&key).unwrap().version, "0.2.0");
        let refusal = |release: &Signed, key: &str| release.verify(key).unwrap_err().to_string();
        let changed = Signed { manifest: release.manifest.replace("0.2.0", "0.3.0"), ..release.clone() };
        let unsigned = Signed { signature: String::new(), ..release.clone() };
        for text in [refusal(&changed, &key), refusal(&unsigned, &key), refusal(&release, &signed("0.2.0", b"x").0)] {
            assert!(text.contains("signature of release.json does not match"), "{text}");
        }
        let other_curve = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap().public_key_pem();
        for key in ["", "text", &other_curve] {
            assert!(refusal(&release, key).contains("not an ECDSA P-256 key"));
        }
    }

    #[test]
    fn nothing_in_a_manifest_can_name_another_path() {
        let (_, release) = signed("0.2.0", b"program");
        let manifest = release.parse().unwrap();
        let digest = &manifest.binaries.values().next().unwrap().sha256;
        let path = format!("../{}", &digest[3..]);
        for (good, bad, field) in [("0.2.0", "0.2.0-/..", "version"), (digest, &path, "sha256"), (":7", ":0", "size")] {
            let release = Signed { manifest: release.manifest.replace(good, bad), ..release.clone() };
            assert!(release.parse().unwrap_err().to_string().contains(field), "{bad}");
        }
        assert!(manifest.binary("s390x").unwrap_err().to_string().contains("no binary for \"s390x\""));
    }

    #[test]
    fn versions_are_compared_by_their_numbers() {
        for (older, newer) in [
            ("0.9.0", "0.10.0"),
            ("1.0.0-rc.1", "1.0.0"),
            ("1.0.0", "1.0.1-rc.1"),
            ("1.0.0-rc.2", "1.0.0-rc.10"),
            ("1.0.0-beta.2", "1.0.0-rc.1"),
        ] {
            assert!(is_older(older, newer) && !is_older(newer, older), "{older} {newer}");
        }
        assert!(!is_older("1.0.0+a-b", "1.0.0") && !is_version("1.0") && !is_version("latest"));
    }
}
