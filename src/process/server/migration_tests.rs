//! StorageVersionMigrations, from their creation to the stored versions of a definition.

use coracle_apimachinery::conditions::{find_json, is_true_json};
use serde_json::{Value, json};

use super::Cluster;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const MIGRATIONS: &str = "/apis/storagemigration.k8s.io/v1/storageversionmigrations";
const WIDGETS: &str = "/apis/example.com/v1/widgets";

fn versions(storage: &str) -> Value {
    let version = |name: &str| json!({"name": name, "served": true, "storage": name == storage, "schema": {"openAPIV3Schema": {"type": "object"}}});
    json!([version("v1"), version("v2")])
}

async fn migrate(cluster: &Cluster, group: &str, resource: &str) -> Value {
    let spec = json!({"resource": {"group": group, "resource": resource}});
    cluster.post(MIGRATIONS, json!({"metadata": {"name": resource}, "spec": spec})).await;
    let has_ended =
        |migration: &Value| find_json(migration, "Running").is_some_and(|running| running["status"] == "False");
    cluster.eventually(&format!("{MIGRATIONS}/{resource}"), has_ended).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_rewrites_every_object_and_updates_the_stored_versions() {
    let cluster = Cluster::start().await;
    let spec = json!({"group": "example.com", "scope": "Cluster", "names": {"kind": "Widget", "plural": "widgets"},
        "versions": versions("v1")});
    cluster.post(DEFINITIONS, json!({"metadata": {"name": "widgets.example.com"}, "spec": spec})).await;
    let definition = format!("{DEFINITIONS}/widgets.example.com");
    cluster.eventually(&definition, |definition| is_true_json(definition, "Established")).await;
    for index in 0..100 {
        let metadata = json!({"name": format!("w{index}")});
        cluster.post(WIDGETS, json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata})).await;
    }
    cluster.merge(&definition, json!({"spec": {"versions": versions("v2")}})).await;

    let migration = migrate(&cluster, "example.com", "widgets").await;
    assert!(is_true_json(&migration, "Succeeded"), "{migration}");
    let revision = |value: &Value| value["resourceVersion"].as_str().unwrap().parse::<u64>().unwrap();
    let widgets = cluster.items(WIDGETS).await;
    let rewritten = widgets.iter().filter(|widget| revision(&widget["metadata"]) > revision(&migration["status"]));
    assert_eq!(rewritten.count(), 100);
    assert!(widgets.iter().all(|widget| widget["metadata"]["generation"] == 1));
    assert_eq!(cluster.get(&definition).await["status"]["storedVersions"], json!(["v2"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resource_without_storage_cannot_be_migrated() {
    let migration = migrate(&Cluster::start().await, "authentication.k8s.io", "tokenreviews").await;
    assert!(is_true_json(&migration, "Failed"), "{migration}");
}

#[tokio::test(flavor = "multi_thread")]
async fn kinds_that_only_administrators_may_change_can_be_migrated() {
    let cluster = Cluster::start().await;
    let spec = json!({"group": "helm.cattle.io", "scope": "Namespaced", "versions": versions("v1"),
        "names": {"kind": "HelmChart", "plural": "helmcharts"}});
    cluster.post(DEFINITIONS, json!({"metadata": {"name": "helmcharts.helm.cattle.io"}, "spec": spec})).await;
    let definition = format!("{DEFINITIONS}/helmcharts.helm.cattle.io");
    cluster.eventually(&definition, |definition| is_true_json(definition, "Established")).await;
    let chart = json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": {"name": "a"}});
    cluster.post("/apis/helm.cattle.io/v1/namespaces/default/helmcharts", chart).await;
    for (group, resource) in [("helm.cattle.io", "helmcharts"), ("rbac.authorization.k8s.io", "roles")] {
        let migration = migrate(&cluster, group, resource).await;
        assert!(is_true_json(&migration, "Succeeded"), "{migration}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_address_of_a_service_can_be_migrated_and_is_still_released() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";
    let cluster = Cluster::start().await;
    cluster.post(SERVICES, json!({"metadata": {"name": "a"}, "spec": {"ports": [{"port": 80}]}})).await;
    assert_eq!(cluster.items(ADDRESSES).await.len(), 1);
    let migration = migrate(&cluster, "networking.k8s.io", "ipaddresses").await;
    assert!(is_true_json(&migration, "Succeeded"), "{migration}");
    cluster.delete(&format!("{SERVICES}/a"), Value::Null).await;
    assert!(cluster.items(ADDRESSES).await.is_empty());
}
