use super::account::Count;
use super::*;
use crate::testing::Harness;
use coracle_auth::Identity;
use coracle_store::{Op, Txn};
use serde_json::Value;

const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
pub(super) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(super) const MERGE: [(&str, &str); 1] = [("content-type", "application/merge-patch+json")];

pub(super) async fn with_limit(limit: &str) -> (Harness, u16) {
    let h = Harness::new();
    h.post("/api/v1/namespaces", json!({"metadata": {"name": SYSTEM}})).await;
    let overrides = json!({"metadata": {"name": OVERRIDES}, "data": {"default": limit}});
    let (code, _) = h.post("/api/v1/namespaces/kube-system/configmaps", overrides).await;
    (h, code)
}

/// Gives a user all rights.
pub(super) async fn allow(h: &Harness, name: &str) {
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]);
    h.post(&format!("{rbac}/clusterroles"), json!({"metadata": {"name": "all"}, "rules": rules})).await;
    let binding = json!({"metadata": {"name": name}, "roleRef": {"kind": "ClusterRole", "name": "all"},
        "subjects": [{"kind": "User", "name": name}]});
    assert_eq!(h.post(&format!("{rbac}/clusterrolebindings"), binding).await.0, 201);
}

fn creation(memory: u64) -> Growth {
    Growth { weight: Weight { memory, stored: memory }, ceiling: Ceiling::Limit, is_dry_run: false, may_reclaim: true }
}

fn count(weight: u64, limit: u64) -> Count {
    Count { weight: creation(weight).weight, limit: Weight::allowance(limit), reclaimable: Weight::ZERO }
}

/// A claim or a ServiceAccount that weighs a little more than 50 kB.
fn object(number: usize) -> Value {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    json!({"metadata": {"name": format!("o{number}"), "annotations": {"a": "x".repeat(50_000)}}, "spec": spec})
}

/// Creates objects until the limit refuses one, and returns their number.
async fn fill(h: &Harness, caller: &Identity, url: &str) -> usize {
    for number in 0..100 {
        let (code, status) = h.send_as(caller, "POST", url, &[], object(number)).await;
        if code != 201 {
            assert_eq!(status["details"]["causes"][0]["reason"], "NamespaceFull", "{status}");
            return number;
        }
    }
    panic!("no limit for {url}");
}

#[tokio::test(start_paused = true)]
async fn a_full_kind_stops_only_its_own_growth_until_an_object_is_deleted() {
    let ((h, _), controller) = (with_limit("4Mi").await, Identity::task("system:apiserver"));
    let created = fill(&h, &controller, CLAIMS).await;
    assert!((19..=20).contains(&created), "{created}");
    let findings = h.server.footprints().findings();
    assert_eq!(findings[0].what, "namespace default has reached its limit of 1 MiB for persistentvolumeclaims");
    assert_eq!(h.send_as(&controller, "POST", ACCOUNTS, &[], object(0)).await.0, 201);

    let patch =
        async |path: &str, body| h.send_as(&controller, "PATCH", &format!("{CLAIMS}/{path}"), &MERGE, body).await.0;
    let annotated = |length| json!({"metadata": {"annotations": {"b": "x".repeat(length)}}});
    assert_eq!(patch("o0", annotated(40_000)).await, 200);
    assert_eq!(patch("o0", annotated(200_000)).await, 403);
    let condition = json!({"type": "Resizing", "status": "True", "message": "x".repeat(200_000)});
    assert_eq!(patch("o0/status", json!({"status": {"conditions": [condition]}})).await, 200);
    assert_eq!(h.send_as(&controller, "DELETE", &format!("{CLAIMS}/o0"), &[], Value::Null).await.0, 200);
    assert_eq!(patch("o0", json!({"metadata": {"finalizers": null}})).await, 200);

    tokio::time::advance(FINDING_TTL).await;
    assert_eq!(h.send_as(&controller, "POST", CLAIMS, &[], object(0)).await.0, 201);
    assert_eq!(h.server.footprints().findings(), []);
}

#[tokio::test(start_paused = true)]
async fn a_client_is_limited_by_all_kinds_of_its_namespace_and_an_administrator_is_not() {
    let (h, _) = with_limit("4Mi").await;
    allow(&h, "ann").await;
    for number in 0..40 {
        assert_eq!(h.post(CLAIMS, object(number)).await.0, 201);
    }
    let created = fill(&h, &Identity::in_process("ann", &[]), ACCOUNTS).await;
    assert!((39..=42).contains(&created), "{created}");
    assert_eq!(h.post(ACCOUNTS, object(100)).await.0, 201);

    let ann = Identity::in_process("ann", &[]);
    let patch = async |path: &str, body| h.send_as(&ann, "PATCH", &format!("{CLAIMS}/{path}"), &MERGE, body).await.0;
    let status =
        json!({"status": {"conditions": [{"type": "Resizing", "status": "True", "message": "x".repeat(1_200_000)}]}});
    assert_eq!(patch("o0/status", status.clone()).await, 403);
    let label = |key: &str, value: Value| json!({"metadata": {"labels": {key: value}}});
    assert_eq!(patch("o1", label("a", json!("x"))).await, 200);

    // Beyond twice the limit, objects can only shrink.
    assert_eq!(h.send_as(&Identity::apiserver(), "PATCH", &format!("{CLAIMS}/o0/status"), &MERGE, status).await.0, 200);
    tokio::time::advance(FINDING_TTL).await;
    assert_eq!(h.send_as(&ann, "POST", ACCOUNTS, &[], object(101)).await.0, 403);
    assert_eq!(patch("o1", label("b", json!("x"))).await, 403);
    assert_eq!(patch("o1", label("a", Value::Null)).await, 200);
    let binding = json!({"metadata": {"name": "p", "labels": {"a": "x"}}, "target": {"name": "n"}});
    let (_, status) = h.send_as(&ann, "POST", "/api/v1/namespaces/default/bindings", &[], binding).await;
    assert_eq!(status["details"]["causes"][0]["reason"], "NamespaceFull", "{status}");
}

#[tokio::test(start_paused = true)]
async fn kinds_that_multiply_share_a_limit_but_each_keeps_some_room() {
    let ((h, _), controller) = (with_limit("4Mi").await, Identity::task("system:apiserver"));
    for number in 0..42 {
        assert_eq!(h.post(CLAIMS, object(number)).await.0, 201);
    }
    let created = fill(&h, &controller, "/api/v1/namespaces/default/endpoints").await;
    assert!((2..=10).contains(&created), "{created}");
    assert!(h.server.footprints().findings()[0].what.ends_with("2 MiB for pods, claims and endpoints"));
    assert!(fill(&h, &controller, ACCOUNTS).await >= 19);
}

#[test]
fn an_old_count_is_repeated_only_if_the_account_grows() {
    let (mut account, now) = (Account::default(), Instant::now());
    let (growth, later) = (creation(1 << 20), now + Duration::from_secs(60));
    account.set_count(count(0, 256 << 20), Duration::from_millis(10), now);
    assert!(!account.needs_count(growth, later));
    account.take(growth);
    assert!(!account.needs_count(growth, now) && account.needs_count(growth, later));
}

#[tokio::test]
async fn a_limit_must_be_a_quantity() {
    for (limit, code) in [("1Gi", 201), ("1GB", 422), ("512", 422), ("-1Gi", 422)] {
        assert_eq!(with_limit(limit).await.1, code, "{limit}");
    }
}

#[tokio::test]
async fn the_limit_grows_with_the_nodes() {
    let backend = coracle_storage::backend::memory::backend();
    let put = |key: String, value: String| Op::Put { key: key.into(), value: value.into(), lease: 0 };
    let nodes = (0..500).map(|n| put(format!("/registry/core/nodes/{n}"), "{}".to_owned()));
    let pods = (0..10).map(|n| put(format!("/pods/{n}"), format!("\"{}\"", "x".repeat(1 << 20))));
    backend.txn(Txn { then: nodes.chain(pods).collect(), ..Txn::default() }).await.unwrap();
    let census = Census {
        namespace: "a".to_owned(),
        kinds: [("/pods/".into(), Form::Encoded)].into(),
        divisor: 2,
        may_delete_pods: false,
    };
    assert_eq!(census.count(backend.store()).unwrap().0.limit, Weight::allowance((128 + 500 * 4) << 20));
}

#[test]
fn churn_below_the_limit_is_never_refused_and_seldom_counted() {
    let (mut account, mut counts, now) = (Account::default(), 0, Instant::now());
    let growth = creation(5000);
    for _ in 0..100_000 {
        if account.needs_count(growth, now) {
            account.set_count(count(90 << 20, 100 << 20), Duration::from_secs(1), now);
            counts += 1;
        }
        assert_eq!(account.exceeded(growth), None);
        account.take(growth);
    }
    assert!(counts < 150, "{counts}");
}

#[test]
fn weight_follows_what_caches_keep() {
    let weigh = |form: Form, object: Value| form.weigh(object.to_string().as_bytes()).memory;
    let text = ",{".repeat(5000);
    assert!(weigh(Form::Metadata, json!({"metadata": {}, "data": text})) < 1000);
    assert!(weigh(Form::Metadata, json!({"metadata": {"finalizers": vec!["a"; 1000]}})) > 48_000);
    assert!(weigh(Form::Decoded, json!({"metadata": {"managedFields": [text]}})) > 8000);
    assert!(weigh(Form::Decoded, json!({"metadata": {"managedFields": [text, text]}, "spec": text})) < 11_000);
    assert!((10_000..11_000).contains(&weigh(Form::Decoded, json!({"spec": text}))));
    let tolerating = |count| weigh(Form::Encoded, json!({"spec": {"tolerations": vec![json!({"key": "a"}); count]}}));
    assert!(tolerating(10) < 1100 && tolerating(200) > 200 * 200);
    let config = json!([{"opaque": {"parameters": {"a": vec![json!({"a": 1}); 50]}}}]);
    assert!(weigh(Form::Claim, json!({"spec": {"devices": {"config": config}}})) > 50 * 640);
}

#[tokio::test(start_paused = true)]
async fn data_counts_against_a_limit_of_stored_bytes_that_a_low_limit_of_memory_does_not_lower() {
    let (h, _) = with_limit("4Mi").await;
    allow(&h, "ann").await;
    let ann = Identity::in_process("ann", &[]);
    let url = "/api/v1/namespaces/default/configmaps";
    let release = json!({"metadata": {"generateName": "release-"}, "data": {"a": "x".repeat(1_000_000)}});
    for _ in 0..6 {
        assert_eq!(h.send_as(&ann, "POST", url, &[], release.clone()).await.0, 201);
    }
    // This stands for 2,140 more of them, and leaves room for one.
    let others = Weight { memory: 0, stored: (2 << 30) - 7_500_000 };
    let account = h.server.footprints().account(&"default".into(), Instant::now());
    let adding = |stored| Growth { weight: others + Weight { memory: 0, stored }, ..creation(0) };
    assert_eq!(account.lock().await.exceeded(adding(1_000_000)), None);
    assert_eq!(account.lock().await.exceeded(adding(2_000_000)), Some(Limit::Stored(2 << 30)));

    let full = Count { weight: Weight { memory: 0, stored: 2 << 30 }, ..count(0, 256 << 20) };
    account.lock().await.set_count(full, Duration::ZERO, Instant::now());
    assert_eq!(h.send_as(&ann, "POST", url, &[], release).await.0, 403);
    assert!(h.server.footprints().findings()[0].what.ends_with("2048 MiB of stored data for objects"));
}

#[tokio::test(start_paused = true)]
async fn a_status_out_of_proportion_is_limited_and_a_usual_one_never() {
    let (h, _) = with_limit("4Mi").await;
    for name in ["a", "b"] {
        let pod = json!({"metadata": {"name": name, "annotations": {"a": "x".repeat(50_000)}},
            "spec": {"containers": [{"name": "c", "image": "i"}]}});
        assert_eq!(h.post(PODS, pod).await.0, 201);
    }
    let report = async |caller: &Identity, name: &str, status: Value| {
        h.send_as(caller, "PATCH", &format!("{PODS}/{name}/status"), &MERGE, json!({"status": status})).await.0
    };
    let controller = Identity::task("system:apiserver");
    let message = |length| json!({"message": "x".repeat(length)});
    assert_eq!(report(&controller, "a", message(1_200_000)).await, 200);
    assert_eq!(report(&controller, "b", message(1_200_000)).await, 403);

    let mut large = object(0);
    large["secrets"] = json!([{"name": "x".repeat(600_000)}]);
    for name in ["a", "b"] {
        large["metadata"]["name"] = json!(name);
        assert_eq!(h.post(ACCOUNTS, large.clone()).await.0, 201);
    }
    tokio::time::advance(FINDING_TTL).await;
    assert_eq!(report(&controller, "b", message(1_200_000)).await, 403);
    assert_eq!(report(&controller, "b", message(40_000)).await, 403);
    assert_eq!(report(&controller, "b", message(12_000)).await, 200);
    assert_eq!(report(&controller, "a", json!({"phase": "Failed", "reason": "x".repeat(5000)})).await, 200);
}

#[tokio::test(start_paused = true)]
async fn in_the_system_namespace_only_nodes_are_limited() {
    let (h, _) = with_limit("4Mi").await;
    let overrides = format!("/api/v1/namespaces/{SYSTEM}/configmaps/{OVERRIDES}");
    assert_eq!(h.send("PATCH", &overrides, &MERGE, json!({"data": {SYSTEM: "4Mi"}})).await.0, 200);
    allow(&h, "system:node:n").await;
    allow(&h, "ann").await;
    let event = json!({"metadata": {"generateName": "e"}, "involvedObject": {"namespace": SYSTEM},
        "message": "x".repeat(600_000)});
    for (caller, code) in [(Identity::node("n"), 403), (Identity::in_process("ann", &[]), 201)] {
        assert_eq!(
            h.send_as(&caller, "POST", "/api/v1/namespaces/kube-system/events", &[], event.clone()).await.0,
            code
        );
    }
    assert!(h.server.footprints().findings()[0].what.ends_with("2 MiB for events"));
}

#[test]
fn finished_pods_make_no_room_for_a_node_and_stay_for_an_update_within_its_ceiling() {
    let mut account = Account::default();
    let full = Count { reclaimable: creation(900).weight, ..count(1000, 1000) };
    account.set_count(full, Duration::ZERO, Instant::now());
    let outcome = |growth: Growth| (account.to_reclaim(growth).map(|weight| weight.memory), account.exceeded(growth));
    assert_eq!(outcome(creation(100)), (Some(100), None));
    assert_eq!(outcome(Growth { may_reclaim: false, ..creation(100) }), (None, Some(Limit::Memory(1000))));
    assert_eq!(outcome(Growth { may_reclaim: false, ceiling: Ceiling::Double, ..creation(100) }), (None, None));
    assert_eq!(outcome(Growth { ceiling: Ceiling::QuarterMore, ..creation(250) }), (None, None));
    assert_eq!(outcome(Growth { ceiling: Ceiling::QuarterMore, ..creation(300) }), (Some(50), None));
}
