use std::time::Duration;

use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::certificates::{CertificateRequest, testing::request_pem};
use crate::pki::{cluster_keys::bundle, server_name, sign};
use crate::x509::{CertificateError, ClientCertificates};

/// `ca NAME [OPTIONS]` certifies `NAME-ca.key`, which it creates if necessary.
const TOOLS: &str = r#"set -e; mkdir tls cred; cd tls
ec() { openssl ecparam -genkey -name "${1:-prime256v1}"; }
ca() { n=$1-ca; shift; [ -e $n.key ] || ec >$n.key; openssl req -x509 -key $n.key -subj /O=test/CN=$n -out $n.crt "$@"; }
below_root() { ca $1 -CA root-ca.crt -CAkey root-ca.key; cat root-ca.crt >>$1-ca.crt; }
"#;

fn prepared(script: &str) -> (TempDir, Result<ClusterKeys, PkiError>) {
    let folder = tempfile::tempdir().unwrap();
    let mut shell = std::process::Command::new("sh");
    let output = shell.args(["-c", &format!("{TOOLS}{script}")]).current_dir(&folder).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    let keys = keys(folder.path(), SystemTime::now()).and_then(|keys| keys.copy());
    (folder, keys)
}

fn user(keys: &ClusterKeys, chain: &[CertificateDer<'_>]) -> Result<String, CertificateError> {
    ClientCertificates::new(keys).unwrap().verify(chain, SystemTime::now()).map(|(user, _)| user.name)
}

fn signed(ca: &Authority, name: &str, group: &str) -> CertificateDer<'static> {
    let request = CertificateRequest::from_pem(request_pem(name, group, &[]).0.as_bytes()).unwrap();
    sign::sign(ca, &request, &["client auth"], Duration::from_secs(3600), SystemTime::now()).unwrap()
}

#[test]
fn a_ca_signs_with_a_key_of_any_format() {
    for key in ["ec", "ec secp384r1", "ec | openssl pkey", "openssl genrsa -traditional 2048", "openssl genrsa 2048"] {
        let (folder, keys) = prepared(&format!("{key} >client-ca.key; ca client"));
        let keys = keys.unwrap();
        assert_eq!(keys.client_ca.common_name(), "client-ca");
        assert_eq!(user(&keys, &[signed(&keys.client_ca, "jane", "dev")]).unwrap(), "jane", "{key}");
        assert!(unused(folder.path(), &keys).is_empty());
        assert_eq!(unused(folder.path(), &ClusterKeys::generate(SystemTime::now()).unwrap()).len(), 1);
    }
}

#[test]
fn certificates_of_other_issuers_name_users_and_never_servers() {
    let (folder, keys) = prepared("ca root; for name in server client request-header; do below_root $name; done");
    let (keys, file) = (keys.unwrap(), |name| std::fs::read_to_string(folder.path().join(name)).unwrap());
    let root = Authority::from_pem(
        &file("tls/root-ca.crt"),
        &private_keys(&file("tls/root-ca.key")).unwrap()[0].serialize_pem(),
    )
    .unwrap();
    assert_eq!(bundle(&keys.server_roots()), file("tls/server-ca.crt"));
    assert_eq!(keys.request_header_ca.chain().len(), 1);
    assert!(
        keys.knows_ca(&CaHash::of_der(&CertificateDer::from_pem_slice(file("tls/root-ca.crt").as_bytes()).unwrap()))
    );
    assert_eq!(user(&keys, &[signed(&root, "jane", "dev")]).unwrap(), "jane");

    let name = server_name::user(1);
    let request =
        LeafRequest { common_name: &name, organization: Some(server_name::GROUP), names: &[], usage: Usage::Client };
    let issued = |ca: &Authority| ca.issue_own(&request, None, SystemTime::now()).unwrap().certificate;
    assert_eq!(user(&keys, &[issued(&keys.client_ca)]).unwrap(), name);
    assert!(matches!(user(&keys, &[issued(&root)]), Err(CertificateError::Chain(_))));
    let requested = signed(&keys.client_ca, &name, server_name::GROUP);
    assert!(matches!(user(&keys, &[requested]), Err(CertificateError::Reserved)));
}

#[test]
fn tokens_of_every_service_key_are_valid_until_a_rotation_ends() {
    let (folder, keys) = prepared(
        r#"openssl genrsa -traditional 2048 >old; { openssl genrsa -traditional 2048; ec; cat old; } >service.key
        encode() { base64 -w0 | tr +/ -_ | tr -d =; }
        id=$(openssl pkey -in old -pubout -outform DER | openssl dgst -sha256 -binary | encode)
        signed=$(printf '{"alg":"RS256","kid":"%s"}' $id | encode).$(printf '{"sub":"old"}' | encode)
        printf $signed.$(printf $signed | openssl dgst -sha256 -sign old | encode) >../token"#,
    );
    let (mut keys, now) = (keys.unwrap(), jiff::Timestamp::now());
    let old = std::fs::read_to_string(folder.path().join("token")).unwrap();
    let new = keys.service_account[0].sign(&json!({})).unwrap();
    let published = json!({"keys": [keys.service_account[0].jwk()]}).to_string();
    let published = crate::oidc::jwks::KeySet::parse(published.as_bytes()).unwrap();
    assert!(published.signed(&crate::jwt::Unverified::parse(&new).unwrap()));
    let valid = |keys: &ClusterKeys| {
        [&old, &new].map(|token| crate::jwt::verify::<Value>(token, &keys.service_account).is_ok())
    };
    keys.begin_rotation(now, Duration::from_secs(60), false).unwrap();
    keys.add_authorities(SystemTime::now()).unwrap();
    keys.use_new_authorities(now).unwrap();
    assert_eq!(valid(&keys), [true; 2]);
    keys.retire_old_authorities();
    assert_eq!(valid(&keys), [false; 2]);
}

#[test]
fn the_secrets_of_k3s_are_kept_and_an_agent_token_admits_no_server() {
    let with = |agent: &str| {
        let lines = format!("{agent},node,node,k3s:agent\n\"a,\"\"b\",server,server,k3s:server");
        prepared(&format!("echo '{lines}' >../cred/passwd")).1.unwrap()
    };
    let keys = with("c");
    assert_eq!([keys.server_secret, keys.agent_secret], ["a,\"b", "c"]);
    assert_eq!(with("\"a,\"\"b\"").agent_secret.len(), 32);
}

#[test]
fn an_unusable_file_is_named_with_its_fault() {
    for (script, expected) in [
        ("ec >server-ca.key", "server-ca.crt is missing"),
        ("ca server; rm server-ca.key", "server-ca.key is missing"),
        ("ca server; ec >server-ca.key", "does not match the key"),
        ("ca server; head -3 server-ca.crt >cut; cat cut >>server-ca.crt", "server-ca.crt is empty, damaged"),
        ("ca server; cat server-ca.key >>server-ca.crt", "expected only certificates"),
        ("ca server -addext basicConstraints=CA:FALSE", "is not a CA"),
        ("ca server -addext 'nameConstraints=permitted;DNS:example.com'", "name constraints"),
        ("ca server -subj /DC=a/DC=b/CN=c", "no attribute twice"),
        ("ec secp521r1 >client-ca.key; ca client", "client-ca.key contains an unsupported key"),
        ("ca client; cp client-ca.key request-header-ca.key; ca request-header", "also the client CA"),
        ("ec | openssl ec -aes128 -passout pass:secret >service.key", "service.key is encrypted"),
        ("head -c 40000 /dev/zero >service.key", "larger than 32 KiB"),
    ] {
        let error = prepared(script).1.map(drop).expect_err(script).to_string();
        assert!(error.contains(expected), "{script}: {error}");
    }
    let (folder, _) = prepared("ca server -days 1");
    let expired = keys(folder.path(), SystemTime::now() + Duration::from_secs(2 * 86_400));
    assert!(matches!(expired, Err(PkiError::Supplied { problem: Problem::Time(..), .. })));
}

#[test]
fn the_copies_of_an_earlier_cluster_are_ignored() {
    let (folder, now) = (tempfile::tempdir().unwrap(), SystemTime::now());
    crate::pki::files::write_data_dir(folder.path(), &ClusterKeys::generate(now).unwrap()).unwrap();
    assert!(!keys(&folder.path().join("server"), now).unwrap().is_supplied);
}
