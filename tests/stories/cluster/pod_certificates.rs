//! Pod certificates and trust bundles on an agent, with OpenSSL as the signer.

use std::fs;
use std::path::Path;
use std::process::Command;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::time::from_epoch;
use coracle_common::instance::Instance;
use serde_json::{Value, json};

use super::agents::node_is;
use super::hosts::{Cluster, Role};
use super::tasks::{field, shows};
use crate::assert_eventually;
use crate::harness::{container_of, run};

const SERVER: usize = 0;
const AGENT: usize = 1;
const TIMEOUT: u64 = 300;
const SIGNER: &str = "example.com/pods";
/// Each `keyType`, and how OpenSSL describes such a key.
const KEYS: [(&str, &str); 6] = [
    ("RSA3072", "3072 bit"),
    ("RSA4096", "4096 bit"),
    ("ECDSAP256", "P-256"),
    ("ECDSAP384", "P-384"),
    ("ECDSAP521", "P-521"),
    ("ED25519", "ED25519"),
];

fn openssl(folder: &Path, args: &str) -> String {
    String::from_utf8(run(Command::new("openssl").current_dir(folder).args(args.split(' '))).stdout).unwrap()
}

/// Replaces the signer's CA and its bundle, and returns the certificate.
fn publish_authority(cluster: &Cluster, folder: &Path) -> String {
    let certificate = openssl(folder, "req -x509 -newkey ed25519 -nodes -keyout ca.key -subj /CN=pods");
    fs::write(folder.join("ca.crt"), &certificate).unwrap();
    let bundle = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle",
        "metadata": {"name": "example.com:pods:ca"}, "spec": {"signerName": SIGNER, "trustBundle": certificate}});
    cluster.apply(SERVER, &bundle.to_string());
    certificate
}

fn pod() -> Value {
    let mut sources = vec![
        json!({"clusterTrustBundle": {"path": "named", "name": "example.com:pods:ca"}}),
        json!({"clusterTrustBundle": {"path": "absent", "name": "absent", "optional": true}}),
        json!({"clusterTrustBundle": {"path": "api", "signerName": "kubernetes.io/kube-apiserver-serving", "labelSelector": {}}}),
    ];
    sources.extend(KEYS.map(|(key, _)| {
        json!({"podCertificate": {"signerName": SIGNER, "keyType": key, "maxExpirationSeconds": 90_000, "credentialBundlePath": key}})
    }));
    let container =
        json!({"name": "c", "image": "coracle.local/hello", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"nodeName": "a1", "containers": [container], "volumes": [{"name": "v", "projected": {"sources": sources}}]}})
}

/// Waits until there are so many requests, and returns their names.
fn requests(cluster: &Cluster, count: usize) -> String {
    assert_eventually!(TIMEOUT, format!("{count} requests"), {
        let names = cluster.kubectl(SERVER, &["get", "podcertificaterequests", "-o=name"])?;
        if names.lines().count() == count { Ok(names) } else { Err(names) }
    })
}

fn sign(cluster: &Cluster, folder: &Path, request: &str) {
    let stub = field(cluster, request, ".spec.stubPKCS10Request").unwrap();
    fs::write(folder.join("stub"), STANDARD.decode(stub).unwrap()).unwrap();
    let chain = openssl(folder, "x509 -req -inform DER -in stub -subj /CN=p -CA ca.crt -CAkey ca.key -days 1");
    let (_, leaf) = x509_parser::pem::parse_x509_pem(chain.as_bytes()).unwrap();
    let validity = leaf.parse_x509().unwrap().validity().clone();
    let (begin, end) = (validity.not_before.timestamp(), validity.not_after.timestamp());
    let [begin, refresh, end] = [begin, end - 3600, end].map(|time| from_epoch(time, None));
    let patch = json!({"status": {"certificateChain": chain, "notBefore": begin, "beginRefreshAt": refresh, "notAfter": end,
        "conditions": [{"type": "Issued", "status": "True", "reason": "Signed", "lastTransitionTime": begin}]}});
    cluster
        .kubectl(SERVER, &["patch", request, "--subresource=status", "--type=merge", "-p", &patch.to_string()])
        .unwrap();
}

#[test]
fn a_pod_gets_every_type_of_key_and_current_anchors_also_after_a_boot_without_a_server() {
    let (mut cluster, files) = (Cluster::of(1, 0, &["--disable-agent"]), tempfile::tempdir().unwrap());
    let folder = files.path();
    cluster.add(Role::Agent, &[]);
    cluster.start(AGENT);
    node_is(&mut cluster, SERVER, AGENT, "True");
    let authority = publish_authority(&cluster, folder);
    assert_eventually!(TIMEOUT, "pods are admitted", field(&cluster, "serviceaccount/default", ".kind"));
    cluster.apply(SERVER, &pod().to_string());
    requests(&cluster, KEYS.len()).lines().for_each(|request| sign(&cluster, folder, request));

    let uid = field(&cluster, "pod/p", ".metadata.uid").unwrap();
    let read = |name: &str| -> Result<String, String> {
        fs::read_to_string(format!("/proc/{}/root/v/{name}", container_of(&uid)?)).map_err(|error| error.to_string())
    };
    shows(&authority, || read("named"));
    for (key, description) in KEYS {
        fs::write(folder.join("bundle"), read(key).unwrap()).unwrap();
        assert!(openssl(folder, "pkey -in bundle -check -text_pub -noout").contains(description), "{key}");
        assert_eq!(openssl(folder, "pkey -in bundle -pubout"), openssl(folder, "x509 -in bundle -pubkey -noout"));
    }
    shows(&publish_authority(&cluster, folder), || read("named"));
    let of_api = fs::read_to_string(cluster.hosts[SERVER].data_dir().join("server/tls/server-ca.crt")).unwrap();
    assert_eq!(read("api"), Ok(of_api));

    let all = || ["named", "absent", "api", "RSA4096"].into_iter().map(read).collect::<Result<String, String>>();
    let before = all().unwrap();
    cluster.hosts[SERVER].kill9();
    cluster.hosts[AGENT].coracle(&["stop-pods"]).unwrap();
    cluster.hosts[AGENT].kill9();
    run(Command::new("rm").arg("-rf").arg(Instance::of(&cluster.hosts[AGENT].data_dir()).run_dir().join("volumes")));
    assert!(all().is_err());
    cluster.start(AGENT);
    shows(&before, all);

    cluster.start(SERVER);
    cluster.wait_ready(SERVER);
    requests(&cluster, KEYS.len());
    cluster.kubectl(SERVER, &["delete", "pod/p", "--grace-period=1"]).unwrap();
    requests(&cluster, 0);
}
