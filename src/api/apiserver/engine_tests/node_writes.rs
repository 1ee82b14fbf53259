//! A node cannot decide for others through its own objects.

use crate::testing::Harness;
use coracle_admission::node_writes::NodeNetwork;
use coracle_auth::Identity;
use serde_json::{Value, json};

const NODES: &str = "/api/v1/nodes";
const OWN: &str = "/api/v1/nodes/own";
const STATUS: &str = "/api/v1/nodes/own/status";
const DEFAULT: &str = "/api/v1/namespaces/default";
const KEY: &str = "coracle.io/wireguard-public-key";
const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");

async fn cluster(pods: &[&str]) -> Harness {
    let h = Harness::new();
    h.server.admission().set_node_network(NodeNetwork {
        pods: pods.iter().map(|range| range.parse().unwrap()).collect(),
        services: vec!["10.43.0.0/16".parse().unwrap()],
        pool: "192.0.2.100-192.0.2.110".parse().unwrap(),
        ..NodeNetwork::default()
    });
    create(&h, NODES, json!({"metadata": {"name": "other", "annotations": {KEY: "a2V5"}}})).await;
    create(&h, NODES, json!({"metadata": {"name": "own"}, "spec": {"podCIDR": "10.42.1.0/24"}})).await;
    create(&h, &format!("{DEFAULT}/pods"), pod("p")).await;
    h
}

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"nodeName": "own", "containers": [{"name": "c", "image": "i"}]}})
}

async fn create(h: &Harness, url: &str, object: Value) {
    let (code, response) = h.post(url, object).await;
    assert_eq!(code, 201, "{response}");
}

/// An empty `refusal` expects success.
async fn expect(h: &Harness, method: &str, url: &str, body: Value, refusal: &str) {
    let headers = if method == "PATCH" { vec![MERGE] } else { Vec::new() };
    let (code, response) = h.send_as(&Identity::node("own"), method, url, &headers, body.clone()).await;
    assert_eq!(code < 300, refusal.is_empty(), "{body}: {response}");
    assert!(response["message"].to_string().contains(refusal), "{body}: {response}");
}

fn addresses(ip: &str) -> Value {
    json!({"metadata": {"name": "own"}, "status": {"addresses": [{"type": "ExternalIP", "address": ip}]}})
}

#[tokio::test]
async fn a_node_takes_nothing_that_belongs_to_others() {
    let h = cluster(&["10.42.0.0/16"]).await;
    let service = json!({"metadata": {"name": "lb"}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    create(&h, &format!("{DEFAULT}/services"), service).await;
    let assigned = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.100"}]}}});
    assert_eq!(h.send("PATCH", &format!("{DEFAULT}/services/lb/status"), &[MERGE], assigned).await.0, 200);
    let meta = |field: &str, value: Value| json!({"metadata": {"name": "own", field: value}});
    let owners = json!([{"apiVersion": "v1", "kind": "Node", "name": "own", "uid": "gone"}]);
    let many: Value = (0..65).map(|n| json!({"type": "ExternalIP", "address": format!("203.0.113.{n}")})).collect();
    for (method, url, body, refusal) in [
        ("POST", NODES, json!({"metadata": {"name": "own"}, "spec": {"podCIDRs": ["10.42.9.0/24"]}}), "spec.podCIDR"),
        ("POST", NODES, meta("ownerReferences", owners), "ownerReferences"),
        ("PATCH", STATUS, meta("finalizers", json!(["example.com/stay"])), "finalizers"),
        ("PATCH", OWN, json!({"spec": {"unschedulable": true}}), ""),
        ("PATCH", OWN, json!({"spec": {"unschedulable": null}}), "spec.unschedulable"),
        ("PATCH", STATUS, json!({"spec": {"unschedulable": null}}), ""),
        ("PATCH", STATUS, meta("labels", json!({"kubernetes.io/hostname": "other"})), "belongs to node"),
        ("PATCH", OWN, meta("labels", json!({"kubernetes.io/hostname": "former"})), ""),
        ("PATCH", OWN, meta("annotations", json!({KEY: "a2V5"})), "belongs to node"),
        ("PATCH", OWN, meta("annotations", json!({KEY: "b3du"})), ""),
        ("PATCH", STATUS, meta("annotations", json!({"migration.coracle.io/pending": "true"})), "coracle migrate"),
        ("POST", NODES, addresses("10.42.0.7"), "already exists"),
        ("PATCH", STATUS, addresses("::ffff:10.43.0.1"), "reserved"),
        ("PATCH", STATUS, addresses("127.0.0.1"), "reserved"),
        ("PATCH", STATUS, addresses("192.0.2.100"), "a Service has it"),
        ("PATCH", STATUS, addresses("192.0.2.101"), ""),
        ("PATCH", STATUS, json!({"status": {"addresses": many}}), "the limit is 64"),
    ] {
        expect(&h, method, url, body, refusal).await;
    }
    assert_eq!(h.get(OWN).await.1["spec"]["unschedulable"], true);

    let slices = "/apis/resource.k8s.io/v1/resourceslices";
    let slice = |node: &str, pool: &str| {
        let pool = json!({"name": pool, "generation": 1, "resourceSliceCount": 1});
        json!({"metadata": {"name": node}, "spec": {"nodeName": node, "driver": "example.com", "pool": pool}})
    };
    create(&h, slices, slice("other", "a")).await;
    expect(&h, "POST", slices, slice("own", "a"), "spec.pool.name").await;
    expect(&h, "POST", slices, slice("own", "b"), "").await;
}

#[tokio::test]
async fn a_stored_address_does_not_block_a_restart() {
    let h = cluster(&["10.42.0.0/16"]).await;
    assert_eq!(h.send("PATCH", STATUS, &[MERGE], addresses("10.42.0.7")).await.0, 200);
    expect(&h, "POST", NODES, addresses("10.42.0.7"), "already exists").await;
    expect(&h, "PATCH", STATUS, addresses("10.42.0.7"), "").await;
    assert_eq!(h.send("DELETE", OWN, &[], json!({})).await.0, 200);
    expect(&h, "POST", NODES, addresses("10.42.0.7"), "reserved").await;
}

#[tokio::test]
async fn pods_have_addresses_of_their_node_unless_a_plug_in_assigns_them() {
    let (built_in, cni) = (cluster(&["10.42.0.0/16"]).await, cluster(&[]).await);
    let ip = |ip: &str| json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}});
    for (h, body, refusal) in [
        (&built_in, ip("10.42.0.5"), "spec.podCIDRs"),
        (&built_in, ip("192.0.2.5"), "spec.podCIDRs"),
        (&built_in, ip("10.42.1.5"), ""),
        (&built_in, json!({"metadata": {"annotations": {"a": "b"}}}), "metadata.annotations"),
        (&cni, ip("10.43.0.1"), "reserved"),
        (&cni, ip("10.42.0.5"), ""),
    ] {
        expect(h, "PATCH", &format!("{DEFAULT}/pods/p/status"), body, refusal).await;
    }
}

#[tokio::test]
async fn a_mirror_pod_joins_a_workload_only_with_the_consent_of_its_service() {
    let (h, pods) = (cluster(&[]).await, format!("{DEFAULT}/pods"));
    let uid = h.get(OWN).await.1["metadata"]["uid"].clone();
    let mirror = |name: &str| {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "own", "uid": uid, "controller": true});
        json!({"spec": pod(name)["spec"], "metadata": {"name": name, "labels": {"app": "web"},
            "annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": [owner]}})
    };
    let service = json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    create(&h, &format!("{DEFAULT}/services"), service).await;
    h.post("/api/v1/namespaces", json!({"metadata": {"name": "coracle-volumes"}})).await;
    expect(&h, "POST", "/api/v1/namespaces/coracle-volumes/pods", mirror("a-own"), "choose another namespace").await;
    expect(&h, "POST", &pods, mirror("db-0"), "must end in").await;
    expect(&h, "POST", &pods, mirror("a-own"), "").await;
    let subset = json!({"addresses": [{"ip": "10.42.1.5", "targetRef": {"name": "p"}}], "ports": [{"port": 80}]});
    create(&h, &format!("{DEFAULT}/endpoints"), json!({"metadata": {"name": "web"}, "subsets": [subset]})).await;
    expect(&h, "POST", &pods, mirror("a-own"), "already exists").await;
    expect(&h, "POST", &pods, mirror("b-own"), "allow-static-pods").await;
    let consent = json!({"metadata": {"annotations": {"coracle.io/allow-static-pods": "true"}}});
    assert_eq!(h.send("PATCH", &format!("{DEFAULT}/services/web"), &[MERGE], consent).await.0, 200);
    expect(&h, "POST", &pods, mirror("b-own"), "").await;
}

#[tokio::test]
async fn a_mirror_pod_does_not_join_the_built_in_dns() {
    const SYSTEM: &str = "/api/v1/namespaces/kube-system";
    let h = cluster(&[]).await;
    h.post("/api/v1/namespaces", json!({"metadata": {"name": "kube-system"}})).await;
    let labels = json!({"k8s-app": "kube-dns"});
    let service = json!({"metadata": {"name": "dns"}, "spec": {"selector": labels, "ports": [{"port": 53}]}});
    create(&h, &format!("{SYSTEM}/services"), service).await;
    let uid = h.get(OWN).await.1["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "own", "uid": uid, "controller": true});
    let mirror = json!({"spec": pod("")["spec"], "metadata": {"name": "dns-own", "labels": labels,
        "annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": [owner]}});
    expect(&h, "POST", &format!("{SYSTEM}/pods"), mirror, "allow-static-pods").await;
}
