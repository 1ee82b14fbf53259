//! ClusterTrustBundles and PodCertificateRequests: who may write them, and what a signer may issue.

use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::time::{epoch, from_epoch, now};
use coracle_auth::Identity;
use coracle_auth::certificates::CertificateRequest;
use coracle_auth::pki::{ClusterKeys, sign};
use coracle_common::pem;
use coracle_common::pod_key::{KeyType, PodKey};
use serde_json::{Value, json};

use crate::testing::Harness;

const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";
const MERGE: [(&str, &str); 1] = [("content-type", "application/merge-patch+json")];
const SIGNER: &str = "example.com/pods";

/// A user of this name with every right on both kinds, and with `verb` on the signer `signer`.
async fn user(h: &Harness, name: &str, verb: &str, signer: &str) -> Identity {
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    let groups = ["certificates.k8s.io"];
    let rules = json!([
        {"apiGroups": groups, "resources": ["clustertrustbundles", "podcertificaterequests/status"], "verbs": ["*"]},
        {"apiGroups": groups, "resources": ["signers"], "resourceNames": [signer], "verbs": [verb]},
    ]);
    let binding = json!({"metadata": {"name": name}, "subjects": [{"kind": "User", "name": name}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name}});
    assert_eq!(
        h.post(&format!("{RBAC}/clusterroles"), json!({"metadata": {"name": name}, "rules": rules})).await.0,
        201
    );
    assert_eq!(h.post(&format!("{RBAC}/clusterrolebindings"), binding).await.0, 201);
    Identity::in_process(name, &[])
}

/// The request `r` for a new pod on the new node `n`.
async fn request(h: &Harness, key: &PodKey) -> Value {
    let (_, node) = h.post("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
    let source = json!({"podCertificate": {"signerName": SIGNER, "keyType": "ED25519", "keyPath": "key"}});
    let spec = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "projected": {"sources": [source]}}]});
    let (_, pod) = h.post("/api/v1/namespaces/default/pods", json!({"metadata": {"name": "p"}, "spec": spec})).await;
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": pod["metadata"]["uid"]});
    json!({"metadata": {"name": "r", "ownerReferences": [owner]}, "spec": {
        "signerName": SIGNER, "podName": "p", "podUID": pod["metadata"]["uid"], "nodeName": "n",
        "nodeUID": node["metadata"]["uid"], "serviceAccountName": "default", "serviceAccountUID": "s",
        "stubPKCS10Request": STANDARD.encode(&key.request),
    }})
}

/// The status with a certificate for this key that is valid from now on.
fn issued(key: &PodKey, lifetime: i64) -> Value {
    let begin = epoch(&now()).unwrap().0;
    let time = |seconds: i64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs());
    let keys = ClusterKeys::generate(time(begin - 60)).unwrap();
    let request = CertificateRequest::from_pem(pem::encode("CERTIFICATE REQUEST", &key.request).as_bytes()).unwrap();
    let validity = (time(begin), time(begin + lifetime));
    let leaf = sign::sign_between(&keys.client_ca, &request, &["client auth"], validity, None).unwrap();
    json!({
        "conditions": [{"type": "Issued", "status": "True", "reason": "Signed", "lastTransitionTime": now()}],
        "certificateChain": pem::encode(pem::CERTIFICATE, &leaf), "notBefore": from_epoch(begin, None),
        "beginRefreshAt": from_epoch(begin + 900, None), "notAfter": from_epoch(begin + lifetime, None),
    })
}

#[tokio::test]
async fn a_bundle_of_a_signer_needs_the_right_to_attest() {
    let h = Harness::new();
    let keys = ClusterKeys::generate(SystemTime::now()).unwrap();
    let bundle = |name: &str, signer: &str| {
        let spec = json!({"signerName": signer, "trustBundle": keys.server_ca.certificate_pem()});
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let jane = user(&h, "jane", "attest", "example.com/*").await;
    for (name, signer, expected) in
        [("plain", "", 201), ("example.com:a:1", "example.com/a", 201), ("b.io:a:1", "b.io/a", 403)]
    {
        let (code, response) = h.send_as(&jane, "POST", BUNDLES, &[], bundle(name, signer)).await;
        assert_eq!(code, expected, "{response}");
    }
    let (_, list) = h.get(&format!("{BUNDLES}?fieldSelector=spec.signerName%3Dexample.com%2Fa")).await;
    assert_eq!(list["items"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn a_node_requests_certificates_only_as_its_pod_does() {
    let (h, node) = (Harness::new(), Identity::node("n"));
    let good = request(&h, &PodKey::generate(KeyType::Ed25519).unwrap()).await;
    for (pointer, value, why) in [
        ("/spec/nodeName", "other", "which is not the requesting node"),
        ("/spec/nodeUID", "other", "inconsistent with the running node"),
        ("/spec/podName", "other", "while retrieving pod"),
        ("/spec/podUID", "other", "differs from running pod"),
        ("/spec/serviceAccountName", "other", "contains serviceAccountName"),
        ("/spec/serviceAccountUID", "other", "names service account UID"),
        ("/spec/signerName", "example.com/other", "does not mount a podCertificate projected volume"),
        ("/spec/stubPKCS10Request", "AAAA", "must be a valid PKCS#10 CSR"),
        ("/metadata/ownerReferences/0/name", "other", "modify metadata.ownerReferences"),
    ] {
        let mut bad = good.clone();
        *bad.pointer_mut(pointer).unwrap() = json!(value);
        let (_, response) = h.send_as(&node, "POST", REQUESTS, &[], bad).await;
        assert!(response["message"].as_str().is_some_and(|message| message.contains(why)), "{pointer}: {response}");
    }
    let (code, created) = h.send_as(&node, "POST", REQUESTS, &[], good).await;
    assert_eq!((code, &created["status"], &created["spec"]["maxExpirationSeconds"]), (201, &json!({}), &json!(86_400)));
    let other = Identity::node("other");
    for (path, own) in [("/r", 200), ("?fieldSelector=spec.nodeName%3Dn", 200), ("", 403), ("/r/status", 403)] {
        let url = format!("{REQUESTS}{path}");
        assert_eq!(h.send_as(&node, "GET", &url, &[], Value::Null).await.0, own, "{path}");
        assert_eq!(h.send_as(&other, "GET", &url, &[], Value::Null).await.0, 403, "{path}");
    }
}

#[tokio::test]
async fn only_its_signer_answers_a_request_and_only_once() {
    let (h, url) = (Harness::new(), format!("{REQUESTS}/r/status"));
    let [key, other_key] = [KeyType::EcdsaP256; 2].map(|kind| PodKey::generate(kind).unwrap());
    assert_eq!(h.post(REQUESTS, request(&h, &key).await).await.0, 201);
    let (signer, other) = (user(&h, "signer", "sign", SIGNER).await, user(&h, "other", "sign", "b.io/*").await);
    for (caller, status, why) in [
        (&other, issued(&key, 3600), Some("is not permitted to \"sign\"")),
        (&signer, issued(&other_key, 3600), Some("not issued to the requested public key")),
        (&signer, issued(&key, 3599), Some("lifetime must be >= 1 hour")),
        (&signer, issued(&key, 86_401), Some("lifetime must be <= spec.maxExpirationSeconds (86400)")),
        (&signer, json!({"certificateChain": "x"}), Some("status is immutable unless")),
        (&signer, issued(&key, 3600), None),
        (&signer, issued(&key, 7200), Some("immutable after PodCertificateRequest is issued")),
    ] {
        let (code, response) = h.send_as(caller, "PATCH", &url, &MERGE, json!({"status": status})).await;
        assert_eq!(code, if why.is_some() { 422 } else { 200 }, "{response}");
        assert!(why.is_none_or(|why| response["message"].as_str().unwrap().contains(why)), "{response}");
    }
}
