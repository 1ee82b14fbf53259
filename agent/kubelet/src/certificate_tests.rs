//! The life of pod certificates on a node. The tests act as the signer.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_apimachinery::metrics::Text;
use coracle_apimachinery::time::from_epoch;
use coracle_common::pem;
use serde_json::{Value, json};

use crate::testing::TestNode;

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";
const DAY: i64 = 86_400;

/// A node with the pod `p`. Metrics are shared, so each test has its own signer.
fn start(signer: &str) -> TestNode {
    let node = TestNode::new();
    node.api
        .put("/api/v1/namespaces/default/serviceaccounts/app", json!({"metadata": {"name": "app", "uid": "app-uid"}}));
    let source = json!({"signerName": signer, "keyType": "ED25519", "maxExpirationSeconds": 3600,
        "userAnnotations": {"a.b/c": "d"}, "credentialBundlePath": "bundle", "keyPath": "key", "certificateChainPath": "chain"});
    let container = json!({"name": "a", "image": "app", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let volume = json!({"name": "v", "projected": {"sources": [{"podCertificate": source}]}});
    let user = json!({"runAsUser": nix::unistd::getuid().as_raw()});
    node.start(
        "p",
        json!({"serviceAccountName": "app", "securityContext": user, "containers": [container], "volumes": [volume]}),
    );
    node
}

/// The path of a request without a response.
fn pending(node: &TestNode) -> Option<String> {
    node.api.paths(REQUESTS).into_iter().find(|path| node.api.get(path).unwrap()["status"].is_null())
}

async fn respond(node: &TestNode, status: Value) -> Value {
    node.until("a request", |node| pending(node).is_some()).await;
    let path = pending(node).unwrap();
    let mut request = node.api.get(&path).unwrap();
    request["status"] = status;
    node.api.put(&path, request)
}

/// Issues a certificate for an hour, to be refreshed after half of it, by a clock that is `skew` seconds ahead of the node's.
async fn sign(node: &TestNode, serial: u8, skew: i64) -> (Value, String) {
    let time = |seconds: i64| from_epoch(clock::timestamp().as_second() + skew + seconds, None);
    let chain = pem::encode(pem::CERTIFICATE, &[serial]);
    let status = json!({"conditions": [{"type": "Issued", "lastTransitionTime": time(0)}], "notBefore": time(0),
        "beginRefreshAt": time(1800), "notAfter": time(3600), "certificateChain": format!("comment\n{chain}")});
    (respond(node, status).await, chain)
}

/// As [`sign`], and waits until the pod runs with the certificate.
async fn issue(node: &TestNode, serial: u8, skew: i64) -> Value {
    let (request, chain) = sign(node, serial, skew).await;
    node.until("the certificate", |node| read(node, "chain") == chain && is_running(node)).await;
    request
}

fn file(node: &TestNode, name: &str) -> PathBuf {
    node.context.volumes.memory_dir.join("uid-p/volumes/kubernetes.io~projected/v").join(name)
}

fn read(node: &TestNode, name: &str) -> String {
    fs::read_to_string(file(node, name)).unwrap_or_default()
}

fn is_running(node: &TestNode) -> bool {
    node.runtime.running_containers() == ["a"]
}

fn has_event(node: &TestNode, text: &str) -> bool {
    node.api.events().iter().any(|event| event.contains(text))
}

fn metrics() -> String {
    let mut text = Text::default();
    coracle_volumes::metrics::write_certificates(&mut text);
    text.finish()
}

async fn pass(minutes: u64) {
    tokio::time::sleep(Duration::from_secs(60 * minutes)).await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_the_certificate_that_its_source_describes() {
    let node = start("a.b/first");
    node.until("the event", |node| has_event(node, "not issued yet by signer \"a.b/first\"")).await;
    assert!(!is_running(&node));
    // As the cleaner does with a request that no signer took.
    node.api.remove(&pending(&node).unwrap());
    let mut request = issue(&node, 1, 0).await;
    assert!(request["spec"].as_object_mut().unwrap().remove("stubPKCS10Request").is_some());
    let spec = json!({"signerName": "a.b/first", "maxExpirationSeconds": 3600, "unverifiedUserAnnotations": {"a.b/c": "d"},
        "podName": "p", "podUID": "uid-p", "nodeName": "node", "nodeUID": "node-uid",
        "serviceAccountName": "app", "serviceAccountUID": "app-uid"});
    assert_eq!(request["spec"], spec);
    assert!(read(&node, "key").starts_with("-----BEGIN PRIVATE KEY-----\n"));
    assert_eq!(read(&node, "bundle"), read(&node, "key") + &read(&node, "chain"));
    assert_eq!(fs::metadata(file(&node, "key")).unwrap().permissions().mode() & 0o777, 0o600);
}

#[tokio::test(start_paused = true)]
async fn key_and_certificate_are_replaced_in_time_whatever_the_clock_of_the_node() {
    for (skew, quiet_minutes) in [(0, 29), (DAY, 29), (-DAY, 4)] {
        let node = start("a.b/refresh");
        issue(&node, 1, skew).await;
        let key = read(&node, "key");
        pass(quiet_minutes).await;
        assert_eq!(pending(&node), None, "{skew}");
        pass(7).await;
        assert!(pending(&node).is_some(), "{skew}");
        assert_eq!(read(&node, "key"), key);
        issue(&node, 2, skew).await;
        assert_ne!(read(&node, "key"), key);
        assert!(!has_event(&node, "FailedMount"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_waits_for_its_sandbox_gets_the_newest_certificate() {
    let node = start("a.b/waiting");
    node.runtime.fail("run p", Some("no network"));
    for serial in [1, 2] {
        let (_, chain) = sign(&node, serial, 0).await;
        pass(36).await;
        assert_eq!((read(&node, "chain"), is_running(&node)), (chain, false));
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_keeps_the_certificate_and_refreshes_it() {
    let node = start("a.b/restart");
    issue(&node, 1, 0).await;
    let bundle = read(&node, "bundle");
    let node = node.restart();
    fs::remove_dir_all(file(&node, "")).unwrap();
    pass(20).await;
    assert_eq!((read(&node, "bundle"), pending(&node)), (bundle, None));
    issue(&node, 2, 0).await;
}

#[tokio::test(start_paused = true)]
async fn an_expired_copy_is_used_only_while_the_node_is_alone() {
    for is_alone in [false, true] {
        let node = start("a.b/copy");
        issue(&node, 1, -DAY).await;
        let node = node.restart();
        node.context.config.contact.set_alone(is_alone);
        fs::remove_dir_all(file(&node, "")).unwrap();
        pass(1).await;
        assert_eq!(file(&node, "bundle").exists(), is_alone);
        issue(&node, 2, 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_certificate_that_could_not_be_written_is_written_later() {
    let node = start("a.b/write");
    issue(&node, 1, 0).await;
    pass(36).await;
    let obstacle = file(&node, "..data_tmp");
    fs::create_dir(&obstacle).unwrap();
    let repair = async {
        node.until("the failure", |node| has_event(node, "FailedMount")).await;
        fs::remove_dir(&obstacle).unwrap();
    };
    tokio::join!(issue(&node, 2, 0), repair);
}

#[tokio::test(start_paused = true)]
async fn a_silent_signer_is_reported_until_the_pod_ends() {
    let node = start("a.b/silent");
    issue(&node, 1, 0).await;
    for (minutes, state, events) in
        [(38, "fresh", [false, false]), (4, "overdue_for_refresh", [true, false]), (20, "expired", [true, true])]
    {
        pass(minutes).await;
        assert!(metrics().contains(&format!("{{signer_name=\"a.b/silent\",state=\"{state}\"}} 1")), "{state}");
        assert_eq!(
            ["CertificateOverdueForRefresh", "CertificateExpired"].map(|reason| has_event(&node, reason)),
            events
        );
    }
    assert!(is_running(&node) && file(&node, "bundle").exists());
    node.api.delete_pod("p", 1);
    node.until("the end of the task", |_| !metrics().contains("a.b/silent")).await;
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_reported_and_final() {
    for outcome in ["Denied", "Failed"] {
        let node = start("a.b/refusal");
        let condition =
            json!({"type": outcome, "reason": "UnsupportedKeyType", "lastTransitionTime": from_epoch(1, None)});
        respond(&node, json!({"conditions": [condition]})).await;
        pass(30).await;
        assert!(
            has_event(&node, &format!("{outcome}: PodCertificateRequest")) && has_event(&node, "UnsupportedKeyType")
        );
        assert!(!is_running(&node) && pending(&node).is_none());
    }
}
