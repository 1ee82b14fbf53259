//! Small changes of the API that upstream's feature gates bring. `tests/gates.txt` lists all gates.

use crate::testing::Harness;
use serde_json::json;

const DEFAULT: &str = "/api/v1/namespaces/default";
const MERGE: [(&str, &str); 1] = [("content-type", "application/merge-patch+json")];

#[tokio::test]
async fn a_container_may_have_any_printable_variable_name_and_sleep_for_no_time() {
    let h = Harness::new();
    for (name, seconds, expected) in [("1st name:", 0, 201), ("a=b", 0, 422), ("A", -1, 422)] {
        let container = json!({"name": "c", "image": "i", "env": [{"name": name}],
            "lifecycle": {"preStop": {"sleep": {"seconds": seconds}}}});
        let pod = json!({"metadata": {"generateName": "p"}, "spec": {"containers": [container]}});
        let (code, response) = h.post(&format!("{DEFAULT}/pods"), pod).await;
        assert_eq!(code, expected, "{name}, {seconds}: {response}");
    }
}

#[tokio::test]
async fn a_service_cidr_adds_addresses_for_services() {
    let (h, services) = (Harness::new(), format!("{DEFAULT}/services"));
    let service = json!({"metadata": {"name": "s"}, "spec": {"clusterIP": "10.99.0.5", "ports": [{"port": 80}]}});
    assert_eq!(h.post(&services, service.clone()).await.0, 422);
    let range = json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.99.0.0/24"]}});
    assert_eq!(h.post("/apis/networking.k8s.io/v1/servicecidrs", range).await.0, 201);
    assert_eq!(h.post(&services, service).await.0, 201);
}

#[tokio::test]
async fn an_expansion_may_be_reduced_while_it_exceeds_the_capacity() {
    let (h, claims) = (Harness::new(), format!("{DEFAULT}/persistentvolumeclaims"));
    let class = json!({"metadata": {"name": "disk"}, "provisioner": "example.com/disk", "allowVolumeExpansion": true});
    assert_eq!(h.post("/apis/storage.k8s.io/v1/storageclasses", class).await.0, 201);
    let spec = json!({"storageClassName": "disk", "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}}});
    assert_eq!(h.post(&claims, json!({"metadata": {"name": "c"}, "spec": spec})).await.0, 201);
    let bound = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
    assert_eq!(h.send("PATCH", &format!("{claims}/c/status"), &MERGE, bound).await.0, 200);
    for (size, expected) in [("10Gi", 200), ("2Gi", 200), ("1Gi", 422)] {
        let patch = json!({"spec": {"resources": {"requests": {"storage": size}}}});
        let (code, response) = h.send("PATCH", &format!("{claims}/c"), &MERGE, patch).await;
        assert_eq!(code, expected, "{size}: {response}");
    }
}

#[tokio::test]
async fn discovery_has_upstreams_storage_version_hash() {
    let (_, list) = Harness::new().get("/api/v1").await;
    let row = list["resources"].as_array().unwrap().iter().find(|row| row["name"] == "configmaps").unwrap();
    assert_eq!(row["storageVersionHash"], "qFsyl6wFWjQ=");
}

#[tokio::test]
async fn label_keys_of_a_spread_constraint_become_part_of_its_selector() {
    let constraint = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"app": "web"}}, "matchLabelKeys": ["version"]});
    let spec = json!({"containers": [{"name": "c", "image": "i"}], "topologySpreadConstraints": [constraint]});
    let pod = json!({"metadata": {"name": "p", "labels": {"version": "2"}}, "spec": spec});
    let (_, created) = Harness::new().post(&format!("{DEFAULT}/pods"), pod).await;
    let selector = &created["spec"]["topologySpreadConstraints"][0]["labelSelector"];
    assert_eq!(
        selector["matchExpressions"],
        json!([{"key": "version", "operator": "In", "values": ["2"]}]),
        "{created}"
    );
}

#[tokio::test]
async fn the_status_of_a_service_cidr_is_written_only_through_its_subresource() {
    let (h, ranges) = (Harness::new(), "/apis/networking.k8s.io/v1/servicecidrs");
    let status = json!({"conditions": [{"type": "Ready", "status": "False", "reason": "R", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"}]});
    let range = json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.99.0.0/24"]}, "status": status});
    let (code, created) = h.post(ranges, range).await;
    assert_eq!((code, &created["status"]), (201, &json!({})));
    assert!(!created["metadata"]["managedFields"].to_string().contains("f:status"), "{created}");
    for (path, expected) in [("more", &json!({})), ("more/status", &status)] {
        let (_, patched) = h.send("PATCH", &format!("{ranges}/{path}"), &MERGE, json!({"status": status})).await;
        assert_eq!(patched["status"], *expected, "{path}");
    }
}

#[tokio::test]
async fn an_ambiguous_range_is_refused() {
    for (cidr, expected) in [("192.0.2.1/24", 422), ("192.0.2.0/24", 201)] {
        let h = Harness::new();
        let spec = json!({"podSelector": {}, "ingress": [{"from": [{"ipBlock": {"cidr": cidr}}]}]});
        let policy = json!({"metadata": {"name": "p"}, "spec": spec});
        let (code, response) = h.post("/apis/networking.k8s.io/v1/namespaces/default/networkpolicies", policy).await;
        assert_eq!(code, expected, "{response}");
    }
}

#[tokio::test]
async fn a_limit_range_feeds_the_defaults_of_a_pods_own_resources_and_bounds_their_resize() {
    let (h, pods) = (Harness::new(), format!("{DEFAULT}/pods"));
    let limits = json!([{"type": "Container", "default": {"cpu": "1"}}, {"type": "Pod", "max": {"cpu": "2"}}]);
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": limits}});
    assert_eq!(h.post(&format!("{DEFAULT}/limitranges"), range).await.0, 201);
    let spec = json!({"resources": {"requests": {"memory": "1Gi"}}, "containers": [{"name": "c", "image": "i"}]});
    let (_, pod) = h.post(&pods, json!({"metadata": {"name": "p"}, "spec": spec})).await;
    let defaulted = json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "1"}});
    assert_eq!(pod["spec"]["resources"], defaulted, "{pod}");
    let omitted = json!({"spec": {"resources": null}});
    assert_eq!(h.send("PATCH", &format!("{pods}/p"), &MERGE, omitted).await.1["spec"]["resources"], defaulted);
    for (cpu, expected) in [("2", 200), ("3", 403)] {
        let patch = json!({"spec": {"resources": {"limits": {"cpu": cpu}}}});
        let (code, response) = h.send("PATCH", &format!("{pods}/p/resize"), &MERGE, patch).await;
        assert_eq!(code, expected, "{cpu}: {response}");
    }
}
