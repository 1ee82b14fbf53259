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
    assert_eq!(cluster.get(&definition).await["status"]["storedVersions"], json!(["v2"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resource_without_storage_cannot_be_migrated() {
    let migration = migrate(&Cluster::start().await, "authentication.k8s.io", "tokenreviews").await;
    assert!(is_true_json(&migration, "Failed"), "{migration}");
}
