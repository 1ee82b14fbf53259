//! Fields of pods and Services that the API server or a control loop acts on. `tests/fields.txt` lists all fields.

use serde_json::{Value, json};

use super::{Cluster, PODS, SLICES};

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn pod(name: &str, mut spec: Value) -> Value {
    spec.as_object_mut().unwrap().entry("containers").or_insert(json!([{"name": "c", "image": "i"}]));
    json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec})
}

fn with_claim(metadata: &Value, spec: &Value) -> Value {
    json!({"volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": {"metadata": metadata, "spec": spec}}}]})
}

impl Cluster {
    async fn refuses(&self, method: &str, path: &str, body: Value, field: &str) {
        let kind = if method == "PATCH" { "application/strategic-merge-patch+json" } else { "application/json" };
        let (code, message) = self.call(method, path, kind, body).await;
        assert!(code == 422 && message.as_str().unwrap().contains(field), "{field}: {code} {message}");
    }
}

#[tokio::test]
async fn a_pod_gets_its_account_its_priority_and_its_scheduler() {
    let cluster = Cluster::start().await;
    cluster.post("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "app"}})).await;
    cluster.post("/apis/scheduling.k8s.io/v1/priorityclasses", json!({"metadata": {"name": "high"}, "value": 7})).await;
    let spec = json!({"serviceAccount": "app", "priorityClassName": "high", "schedulerName": "another"});
    let made = cluster.post(PODS, pod("first", spec)).await;
    assert_eq!((&made["spec"]["serviceAccountName"], &made["spec"]["priority"]), (&json!("app"), &json!(7)));
    cluster.post(PODS, pod("second", json!({}))).await;
    cluster.eventually(&format!("{PODS}/second"), |pod| pod["spec"]["nodeName"] == "one").await;
    let first = cluster.get(&format!("{PODS}/first")).await;
    assert!(first["spec"]["nodeName"].is_null() && first["status"]["conditions"].is_null(), "{first}");
}

#[tokio::test]
async fn the_template_of_an_ephemeral_volume_becomes_its_claim() {
    let cluster = Cluster::start().await;
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
    let spec = json!({"accessModes": ["ReadWriteMany"], "selector": {"matchLabels": {"a": "b"}}, "volumeName": "pv",
        "resources": {"requests": {"storage": "1Gi"}, "limits": {"storage": "2Gi"}}, "storageClassName": "fast",
        "volumeMode": "Block", "dataSource": source, "dataSourceRef": source, "volumeAttributesClassName": "gold"});
    let metadata = json!({"labels": {"l": "1"}, "annotations": {"a": "2"}});
    cluster.post(PODS, pod("p", with_claim(&metadata, &spec))).await;
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let claim = cluster.eventually(&format!("{claims}/p-v"), Value::is_object).await;
    assert_eq!(claim["spec"], spec);
    assert_eq!([&claim["metadata"]["labels"]["l"], &claim["metadata"]["annotations"]["a"]], ["1", "2"]);

    let foreign = json!({"accessModes": ["ReadWriteMany"], "resources": spec["resources"],
        "dataSourceRef": {"kind": "PersistentVolumeClaim", "name": "s", "namespace": "other"}});
    cluster.post(PODS, pod("q", with_claim(&json!({}), &foreign))).await;
    assert!(cluster.eventually(&format!("{claims}/q-v"), Value::is_object).await["spec"]["dataSourceRef"].is_null());

    let time = "2026-01-01T00:00:00Z";
    let others = json!({"name": "a", "generateName": "a", "namespace": "a", "selfLink": "a", "uid": "a", "resourceVersion": "1",
        "generation": 1, "creationTimestamp": time, "deletionTimestamp": time, "deletionGracePeriodSeconds": 1,
        "finalizers": ["a/b"], "managedFields": [{"manager": "a"}],
        "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "a", "uid": "a"}]});
    for (field, value) in others.as_object().unwrap() {
        let body = pod("r", with_claim(&json!({field: value}), &spec));
        cluster.refuses("POST", PODS, body, &format!("volumeClaimTemplate.metadata.{field}")).await;
    }
}

#[tokio::test]
async fn what_can_have_no_effect_is_refused() {
    let cluster = Cluster::start().await;
    let windows = json!({"securityContext": {"windowsOptions": {"runAsUserName": "a"}}});
    let reference = json!({"name": "A", "valueFrom": {"fieldRef": {"apiVersion": "v2", "fieldPath": "metadata.name"}}});
    for (field, mut spec, mut container) in [
        ("spec.securityContext.windowsOptions", windows.clone(), json!({})),
        ("containers[0].securityContext.windowsOptions", json!({}), windows),
        ("seLinuxChangePolicy", json!({"securityContext": {"seLinuxChangePolicy": "Never"}}), json!({})),
        ("fieldRef", json!({}), json!({"env": [reference]})),
    ] {
        (container["name"], container["image"]) = (json!("c"), json!("i"));
        (spec["os"], spec["containers"]) = (json!({"name": "linux"}), json!([container]));
        cluster.refuses("POST", PODS, pod("p", spec), field).await;
    }
    cluster.post(PODS, pod("p", json!({}))).await;
    let action = json!({"exec": {"command": ["true"]}});
    let forbidden = json!({"ports": [{"containerPort": 80}], "resources": {"limits": {"cpu": "1"}}, "restartPolicy": "Always",
        "resizePolicy": [{"resourceName": "cpu", "restartPolicy": "NotRequired"}], "lifecycle": {"preStop": action},
        "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [1]}}],
        "livenessProbe": action, "readinessProbe": action, "startupProbe": action});
    for (field, value) in forbidden.as_object().unwrap() {
        let patch = json!({"spec": {"ephemeralContainers": [{"name": "e", "image": "i", field: value}]}});
        let (path, field) = (format!("{PODS}/p/ephemeralcontainers"), format!("ephemeralContainers[0].{field}"));
        cluster.refuses("PATCH", &path, patch, &field).await;
    }
}

#[tokio::test]
async fn a_service_decides_its_node_ports_its_balancer_and_its_hints() {
    let cluster = Cluster::start().await;
    cluster.merge("/api/v1/nodes/one", json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "z"}}})).await;
    let addresses = json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
    cluster.merge("/api/v1/nodes/one/status", addresses).await;
    let foreign = json!({"type": "LoadBalancer", "loadBalancerClass": "example.com/other",
        "allocateLoadBalancerNodePorts": false, "ports": [{"port": 81}]});
    let foreign = cluster.post(SERVICES, json!({"metadata": {"name": "foreign"}, "spec": foreign})).await;
    let own = json!({"type": "LoadBalancer", "selector": {"app": "p"}, "trafficDistribution": "PreferSameNode",
        "ports": [{"name": "web", "port": 80, "targetPort": 8080, "appProtocol": "http"}]});
    let own = cluster.post(SERVICES, json!({"metadata": {"name": "own"}, "spec": own})).await;
    assert_eq!([&foreign, &own].map(|service| service["spec"]["ports"][0]["nodePort"].is_number()), [false, true]);
    cluster.post(PODS, pod("p", json!({}))).await;
    let hints = json!({"forZones": [{"name": "z"}], "forNodes": [{"name": "one"}]});
    let slices = format!("{SLICES}?labelSelector=kubernetes.io/service-name=own");
    let slices = cluster.running_until(&slices, |slices| slices["items"][0]["endpoints"][0]["hints"] == hints).await;
    assert_eq!(
        slices["items"][0]["ports"],
        json!([{"name": "web", "port": 8080, "protocol": "TCP", "appProtocol": "http"}])
    );
    let has_address = |service: &Value| service["status"]["loadBalancer"]["ingress"].is_array();
    cluster.eventually(&format!("{SERVICES}/own"), has_address).await;
    assert!(!has_address(&cluster.get(&format!("{SERVICES}/foreign")).await));
}
