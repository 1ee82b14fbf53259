//! Certificates and requests for them, machines that join, other servers.
//!
//! A variation of something signed is refused for its signature, and nothing behind that is tried. So the inputs are what is signed
//! (the length of a subject in two bytes, the subject, then attributes or extensions), and are put together and signed here.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_auth::certificates::{self, CertificateRequest};
use coracle_auth::pki::{ClusterKeys, sign};
use coracle_auth::x509::ClientCertificates;
use coracle_common::join::protocol::{AgentRequest, AgentResponse};
use coracle_server::cluster_settings::change::join_refusals;
use coracle_server::join::grade::login;
use coracle_server::join::protocol::{ServerRequest, ServerResponse};
use coracle_store::Command;
use http::HeaderMap;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::{Target, shape};
use crate::budget::Budget;

static KEYS: LazyLock<ClusterKeys> = LazyLock::new(|| ClusterKeys::generate(SystemTime::now()).unwrap());

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// ecdsa-with-SHA256, as an AlgorithmIdentifier.
const ECDSA_SHA256: &[u8] = &[0x30, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02];
/// A SubjectPublicKeyInfo of P-256 up to the point.
const P256: &[u8] = &[
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce,
    0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    [&[tag, 0x83][..], &(content.len() as u32).to_be_bytes()[1..], &content].concat()
}

fn pair(der: &[u8]) -> EcdsaKeyPair {
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, der, &SystemRandom::new()).unwrap()
}

fn signed(content: &[u8], key: &EcdsaKeyPair) -> Vec<u8> {
    let signature = key.sign(&SystemRandom::new(), content).unwrap();
    element(SEQUENCE, &[content, ECDSA_SHA256, &element(BIT_STRING, &[&[0], signature.as_ref()])])
}

fn parts(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<2>()?;
    rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))
}

/// A certificate of our own authority whose names and extensions are anybody's guess.
fn certificate(bytes: &[u8]) {
    static AUTHORITY: LazyLock<(EcdsaKeyPair, Vec<u8>, ClientCertificates)> = LazyLock::new(|| {
        let PrivateKeyDer::Pkcs8(key) =
            rustls_pki_types::pem::PemObject::from_pem_slice(KEYS.client_ca.key_pem().as_bytes()).unwrap()
        else {
            panic!("no PKCS#8")
        };
        let (_, parsed) = x509_parser::parse_x509_certificate(KEYS.client_ca.certificate()).unwrap();
        (pair(key.secret_pkcs8_der()), parsed.subject().as_raw().to_vec(), ClientCertificates::new(&KEYS).unwrap())
    });
    let Some((subject, extensions)) = parts(bytes) else { return };
    let (key, issuer, certificates) = &*AUTHORITY;
    let validity = element(SEQUENCE, &[b"\x17\x0d260101000000Z", b"\x18\x0f20990101000000Z"]);
    let public = [P256, key.public_key().as_ref()].concat();
    let extensions = element(0xa3, &[&element(SEQUENCE, &[extensions])]);
    let content = element(
        SEQUENCE,
        &[&[0xa0, 3, 2, 1, 2, 2, 1, 1], ECDSA_SHA256, issuer, &validity, subject, &public, &extensions],
    );
    let _ = certificates.verify(&[CertificateDer::from(signed(&content, key))], SystemTime::now());
    let _ = certificates.verify(&[CertificateDer::from(bytes)], SystemTime::now());
}

pub const CERTIFICATE: Target = Target {
    name: "certificate",
    run: certificate,
    budget: Budget { heap: (64 << 10, 512), time: (50_000, 50) },
    words: &[
        "\x06\x03\x55\x04\x03",
        "\x06\x03\x55\x04\x0a",
        "\x0c\x04jane",
        "\x13\x04jane",
        "\x1e\x04\0j\0a",
        "\x30\x00",
        "\x31\x00",
        "\x06\x03\x55\x1d\x11",
    ],
    shapes: &[],
};

/// A certificate request whose names and attributes are anybody's guess. What a signer accepts is signed, and then says what was
/// judged and nothing else.
fn signing_request(bytes: &[u8]) {
    static KEY: LazyLock<EcdsaKeyPair> = LazyLock::new(|| {
        pair(EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new()).unwrap().as_ref())
    });
    let _ = CertificateRequest::from_pem(bytes);
    coracle_common::pem::blocks(&String::from_utf8_lossy(bytes)).for_each(drop);
    let _ = coracle_common::pod_key::check_request(bytes);
    let Some((subject, attributes)) = parts(bytes) else { return };
    let public = [P256, KEY.public_key().as_ref()].concat();
    let content = element(SEQUENCE, &[&[2, 1, 0], subject, &public, &element(0xa0, &[attributes])]);
    // The stub of a pod certificate, also with a key that is anybody's guess.
    let with_any_key =
        element(SEQUENCE, &[&[2, 1, 0, 0x30, 0], &element(SEQUENCE, &[subject, attributes]), &[0xa0, 0]]);
    for stub in [&content, &with_any_key] {
        let _ = coracle_common::pod_key::check_request(&signed(stub, &KEY));
    }
    let text = STANDARD.encode(signed(&content, &KEY));
    let pem = format!("-----BEGIN CERTIFICATE REQUEST-----\n{text}\n-----END CERTIFICATE REQUEST-----\n");
    let Ok(request) = CertificateRequest::from_pem(pem.as_bytes()) else { return };
    for (signer, usage) in [
        (certificates::KUBE_APISERVER_CLIENT, "client auth"),
        (certificates::KUBELET_CLIENT, "client auth"),
        (certificates::KUBELET_SERVING, "server auth"),
    ] {
        let usages = ["digital signature", usage];
        if certificates::check(signer, &request, &usages).is_ok() {
            sign::sign(&KEYS.client_ca, &request, &usages, Duration::from_secs(60), SystemTime::now()).unwrap();
        }
    }
}

pub const SIGNING_REQUEST: Target = Target {
    name: "signing_request",
    run: signing_request,
    budget: Budget { heap: (64 << 10, 512), time: (50_000, 50) },
    words: &[
        "\x06\x03\x55\x04\x03",
        "\x06\x03\x55\x04\x0a",
        "\x0c\x0esystem:node:n1",
        "\x0c\x0csystem:nodes",
        "\x30\x00",
        "\x31\x00",
        "\x06\x03\x55\x1d\x11",
        "\x02n1",
    ],
    shapes: &[],
};

/// The `Authorization` header of a machine that joins, then its request. What a server answers has the same form.
fn join(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let (header, body) = text.split_once('\n').unwrap_or((text, ""));
    let mut headers = HeaderMap::new();
    if let Ok(value) = header.parse() {
        headers.insert(http::header::AUTHORIZATION, value);
        let _ = login(&headers);
    }
    let _ = serde_json::from_str::<ServerResponse>(body);
    let _ = serde_json::from_str::<AgentResponse>(body);
    let _ = serde_json::from_str::<AgentRequest>(body);
    if let Ok(request) = serde_json::from_str::<ServerRequest>(body) {
        let _ = (request.member.peer(), join_refusals(&Default::default(), &request.settings, &request.named));
    }
}

pub const JOIN: Target = Target {
    name: "join",
    run: join,
    budget: Budget { heap: (64 << 10, 512), time: (50_000, 50) },
    words: &[
        "Basic ",
        "Bearer ",
        "\n",
        "\"id\":\"0000000000000001\",",
        "\"clusterCidr\":[\"10.42.0.0/16\"],",
        "\"flannelBackend\":\"vxlan\",",
        "null",
        "[",
        "{",
    ],
    shapes: &[shape("Basic ", "aaaa", ""), shape("Bearer a\n{\"clusterCidr\":[", "\"#\",", "\"\"]}")],
};

/// The first byte chooses what the rest is taken for.
fn peer(bytes: &[u8]) {
    let Some((first, rest)) = bytes.split_first() else { return };
    let (_, decode) = coracle_raft::foreign::DECODERS[usize::from(*first) % coracle_raft::foreign::DECODERS.len()];
    let _ = decode(rest.to_vec().into());
    if let Ok(command) = Command::decode(rest.to_vec().into()) {
        let mut again = Vec::new();
        command.encode(&mut again);
        assert_eq!(again, rest, "{command:?}");
    }
}

pub const PEER: Target = Target {
    name: "peer",
    run: peer,
    budget: Budget { heap: (64 << 10, 128), time: (20_000, 50) },
    words: &[
        "\x01\x00\x00\x00",
        "\x00\x00\x00\x00\x00\x00\x00\x00",
        "\x01\x00",
        "\x02\x01\x00\x00\x00",
        "\x7f\x7f\x7f\x7f\x7f\x7f\x7f\x7f",
        r#"{"cluster":1,"to":2,"address":"","summary":{"records":{},"extent":{"term":1,"last":[1,1]},"leads":true}}"#,
    ],
    shapes: &[],
};

pub const RELAY: Target = Target {
    name: "relay",
    run: relay,
    budget: Budget { heap: (64 << 10, 4), time: (50_000, 50) },
    words: &["\0\x02\x01\0\x01ab", "\x01\0\0\0\x08", "\x04\0\0\0\0", "\x05\0\x01\0\0a"],
    shapes: &[shape("", "\0\x02\x01\0\x01ab", "")],
};

/// The frames of a relay connection.
fn relay(mut bytes: &[u8]) {
    use coracle_relay::wire::Frame;
    while let Ok(Some((frame, length))) = Frame::decode(bytes) {
        let encoded = frame.encode();
        assert_eq!(Frame::decode(&encoded), Ok(Some((frame, encoded.len()))));
        bytes = &bytes[length..];
    }
}

pub const DISCOVERY: Target = Target {
    name: "discovery",
    run: discovery,
    budget: Budget { heap: (64 << 10, 4), time: (50_000, 50) },
    words: &[r#""query""#, r#"{"observed":"[fd00::1]:7"}"#],
    shapes: &[],
};

/// The messages and probes that open a direct path for WireGuard.
fn discovery(bytes: &[u8]) {
    use coracle_network::overlay::wireguard::wire::{Message, Probe};
    std::hint::black_box(Message::decode(bytes));
    if let Some(probe) = Probe::decode(bytes) {
        assert!(bytes.starts_with(&probe.encode()));
    }
}

pub const EVIDENCE: Target = Target {
    name: "evidence",
    run: evidence,
    budget: Budget { heap: (64 << 10, 1024), time: (50_000, 200) },
    words: &["{},", "\"namespace\":\"a\",", "18446744073709551615", "4294967295", "null", "[", "{"],
    shapes: &[shape("{\"volumes\":[", "{\"namespace\":\"#\"},", "{}]}")],
};

/// What a node or another server has observed.
fn evidence(bytes: &[u8]) {
    const LIMIT: usize = 512;
    if let Ok(evidence) = serde_json::from_slice(bytes) {
        let mut collected = coracle_common::evidence::Collected::default();
        collected.add(evidence);
        assert!(collected.into_evidence().encode(LIMIT).len() <= LIMIT);
    }
}

pub const RELEASE: Target = Target {
    name: "release",
    run: release,
    budget: Budget { heap: (64 << 10, 512), time: (50_000, 50) },
    words: &["\"version\":\"0.2.0-rc.1\",", "\"action\":\"check\",", "\"size\":1", "\n", "null", "[", "{"],
    shapes: &[shape("{\"action\":\"check\",\"architectures\":[", "\"#\",", "\"\"]}")],
};

/// A `release.json`, or a server's request to a machine that it upgrades.
fn release(bytes: &[u8]) {
    use coracle_common::upgrade::{protocol, release};
    if let Ok(manifest) = release::Signed::new(bytes.to_vec(), &[]).and_then(|signed| signed.parse()) {
        assert!(!release::is_older(&manifest.version, &manifest.version));
        assert!(manifest.binaries.values().all(|binary| !binary.sha256.contains(['/', '.'])));
    }
    let _ = protocol::Request::decode(bytes);
}
