#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use std::ffi::OsString;
use std::fs;
use std::path::Path;

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyUsagePurpose, NameConstraints};
use rustls::pki_types::{ServerName, UnixTime};
use tokio_rustls::TlsConnector;

use super::roots::SystemStore;
use super::testing::Identity;
use super::*;

fn verifier(trust: Trust) -> Verifier {
    Verifier::new(trust, super::provider().signature_verification_algorithms)
}

/// `accepted`, or the reason why not.
fn verdict(verifier: &Verifier, chain: &[CertificateDer<'static>], name: &str) -> String {
    let result = verifier.verify(&chain[0], &chain[1..], &ServerName::try_from(name).unwrap(), UnixTime::now());
    result.map_or_else(|rejection| rejection.to_string(), |()| "accepted".to_owned())
}

#[track_caller]
fn expect(roots: &[&Identity], chain: &[&Identity], name: &str, expected: &str) {
    let der = |identities: &[&Identity]| identities.iter().map(|identity| identity.der()).collect::<Vec<_>>();
    let verdict = verdict(&verifier(Trust::Only(der(roots))), &der(chain), name);
    assert!(verdict.contains(expected), "{name}: {verdict}");
}

fn plain(name: &str, parent: Option<&Identity>) -> Identity {
    Identity::new(name, parent, |_| {})
}

fn expired(params: &mut CertificateParams) {
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
}

#[test]
fn a_trusted_certificate_is_its_own_root_and_still_needs_name_validity_and_usage() {
    let own = plain("a.test", None);
    expect(&[&own], &[&own], "a.test", "accepted");
    expect(&[&own], &[&own], "b.test", "valid for a.test, not b.test");
    expect(&[&plain("other", None)], &[&own], "a.test", "signed by unknown authority");
    let old = Identity::new("a.test", None, expired);
    expect(&[&old], &[&old], "a.test", "is after 2001-01-01T00:00:00Z");
    let early = Identity::new("a.test", None, |params| params.not_before = rcgen::date_time_ymd(3000, 1, 1));
    expect(&[&early], &[&early], "a.test", "is before 3000-01-01");
    let usage = |usage| Identity::new("a.test", None, |params| params.extended_key_usages = vec![usage]);
    let (client, any) = (usage(ExtendedKeyUsagePurpose::ClientAuth), usage(ExtendedKeyUsagePurpose::Any));
    expect(&[&client], &[&client], "a.test", "incompatible key usage");
    expect(&[&any], &[&any], "a.test", "accepted");
}

#[test]
fn a_server_certificate_may_claim_to_be_a_ca_but_its_signature_must_hold() {
    let root = plain("root", None);
    let middle = plain("middle", Some(&root));
    let leaf = plain("a.test", Some(&middle));
    expect(&[&root], &[&leaf, &middle], "a.test", "accepted");
    expect(&[&middle], &[&leaf], "a.test", "accepted");
    expect(&[&root], &[&leaf], "a.test", "signed by unknown authority");
    expect(&[&plain("middle", None)], &[&leaf], "a.test", "signed by unknown authority");
    let mut forged = leaf.der().to_vec();
    let at = forged.windows(6).rposition(|window| window == b"a.test").unwrap();
    forged[at] = b'b';
    let verdict = verdict(&verifier(Trust::Only(vec![middle.der()])), &[forged.into()], "b.test");
    assert!(verdict.contains("signed by unknown authority"), "{verdict}");
}

#[test]
fn issuers_must_be_valid_authorities_for_the_name() {
    let refused = |change: fn(&mut CertificateParams), expected: &str| {
        let root = Identity::new("root", None, change);
        expect(&[&root], &[&plain("a.test", Some(&root))], "a.test", expected);
    };
    refused(expired, "has expired");
    refused(|params| params.is_ca = IsCa::ExplicitNoCa, "not authorized to sign");
    refused(|params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature], "not authorized to sign");
    refused(
        |params| {
            let permitted_subtrees = vec![GeneralSubtree::DnsName("corp".to_owned())];
            params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
        },
        "NameConstraintViolation",
    );
    let root = plain("root", None);
    let through = |change: fn(&mut CertificateParams), expected: &str| {
        let middle = Identity::new("middle", Some(&root), change);
        expect(&[&root], &[&plain("a.test", Some(&middle)), &middle], "a.test", expected);
    };
    through(|params| params.is_ca = IsCa::ExplicitNoCa, "EndEntityUsedAsCa");
    through(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth], "incompatible key usage");
    through(expired, "has expired");
}

#[test]
fn names_match_as_in_go() {
    for (certified, name, expected) in [
        ("*.lab", "reg.lab", "accepted"),
        ("*.lab", "a.reg.lab", "valid for *.lab"),
        ("*.lab", "lab", "valid for *.lab"),
        ("My_Host.test", "my_host.test.", "accepted"),
        ("10.0.0.1", "10.0.0.1", "accepted"),
        ("fd00::1", "fd00:0::1", "accepted"),
        ("10.0.0.1", "10.0.0.2", "valid for 10.0.0.1, not 10.0.0.2"),
        ("*.0.0.1", "10.0.0.1", "doesn't contain any IP SANs"),
        ("10.0.0.1", "a.test", "legacy Common Name"),
    ] {
        let own = plain(certified, None);
        expect(&[&own], &[&own], name, expected);
    }
}

fn store(file: &Path, folders: &[&Path]) -> SystemStore {
    let folders = std::env::join_paths(folders).unwrap();
    SystemStore::new(|name| Some(if name == "SSL_CERT_FILE" { OsString::from(file) } else { folders.clone() }))
}

#[test]
fn the_machines_roots_come_from_a_bundle_and_folders_and_their_absence_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let (bundle, folder) = (dir.path().join("bundle"), dir.path().join("folder"));
    let [first, second, third] = ["a.test", "b.test", "c.test"].map(|name| plain(name, None));
    let with_store = |trust| {
        let mut verifier = verifier(trust);
        verifier.store = store(&bundle, &[&dir.path().join("missing"), &folder]);
        verifier
    };
    let system = with_store(Trust::SystemAnd(vec![third.der()]));
    assert!(verdict(&system, &[first.der()], "a.test").contains("this machine has no CA certificates"));
    assert_eq!(verdict(&system, &[third.der()], "c.test"), "accepted");
    let damaged = "-----BEGIN CERTIFICATE-----\n%%%\n-----END CERTIFICATE-----\n# comment\n";
    fs::write(&bundle, format!("{damaged}{}", first.certificate.pem())).unwrap();
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("any-name"), second.certificate.pem() + &first.certificate.pem()).unwrap();
    assert_eq!(system.store.read().len(), 2);
    assert_eq!(verdict(&system, &[first.der()], "a.test"), "accepted");
    assert_eq!(verdict(&system, &[second.der()], "b.test"), "accepted");
    let only = with_store(Trust::Only(vec![third.der()]));
    assert_eq!(verdict(&only, &[first.der()], "a.test"), "x509: certificate signed by unknown authority");
}

#[tokio::test]
async fn a_server_must_hold_the_key_of_the_trusted_certificate() {
    let (own, thief) = (plain("a.test", None), plain("a.test", None));
    let handshake = async |trust, server: &Identity| {
        let (near, far) = tokio::io::duplex(1 << 16);
        let client = TlsConnector::from(config(trust, None).unwrap()).connect("a.test".try_into().unwrap(), near);
        let (client, _) = tokio::join!(client, server.acceptor(own.der()).accept(far));
        client.map(drop).map_err(|error| HandshakeError::from(error).to_string())
    };
    assert_eq!(handshake(Trust::Only(vec![own.der()]), &own).await, Ok(()));
    assert!(handshake(Trust::Only(vec![own.der()]), &thief).await.unwrap_err().contains("BadSignature"));
    let unknown = "tls: failed to verify certificate: x509: certificate signed by unknown authority";
    assert_eq!(handshake(Trust::Only(Vec::new()), &own).await.unwrap_err(), unknown);
    assert_eq!(handshake(Trust::Anybody, &own).await, Ok(()));
}

#[test]
fn a_refused_handshake_names_the_limits() {
    let alert = rustls::Error::AlertReceived(AlertDescription::HandshakeFailure);
    assert!(HandshakeError::from(io::Error::other(alert)).to_string().contains("P-521"));
}

#[test]
fn a_client_certificate_needs_its_own_key() {
    let (own, other) = (plain("a", None), plain("b", None));
    let with = |key: String| {
        let own = OwnCertificate::from_pem(own.certificate.pem().as_bytes(), key.as_bytes())?;
        config(Trust::Anybody, Some(&own))
    };
    assert!(with(own.issuer.key().serialize_pem()).unwrap().client_auth_cert_resolver.has_certs());
    assert!(matches!(with(other.issuer.key().serialize_pem()), Err(ConfigError::KeyMismatch)));
    assert!(matches!(with(String::new()), Err(ConfigError::NoKey)));
}

#[test]
fn pem_may_be_in_any_saved_form() {
    let own = plain("a.test", None);
    let pem = format!("{}{}", own.issuer.key().serialize_pem(), own.certificate.pem());
    for (form, bytes) in coracle_schema::text::saved_forms(&pem) {
        assert_eq!(certificates(&bytes), [own.der()], "{form}");
        assert!(OwnCertificate::from_pem(&bytes, &bytes).is_ok(), "{form}");
    }
}

#[tokio::test]
async fn a_handshake_uses_x25519_and_needs_one_client_hello() {
    let (own, (near, far)) = (plain("a.test", None), tokio::io::duplex(16 << 10));
    let (client, name) = (config(Trust::Only(vec![own.der()]), None).unwrap(), ServerName::try_from("a.test").unwrap());
    let acceptor = own.acceptor(own.der());
    let (client, _server) = tokio::try_join!(connect(client, name, Box::new(near)), acceptor.accept(far)).unwrap();
    assert_eq!(client.session().negotiated_key_exchange_group().unwrap().name(), rustls::NamedGroup::X25519);
    assert_eq!(client.session().handshake_kind(), Some(rustls::HandshakeKind::Full));
}
