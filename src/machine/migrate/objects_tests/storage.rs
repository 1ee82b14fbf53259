//! A storage driver, from the check to the revert.

use std::collections::BTreeSet;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::testing::scripted;
use serde_json::json;

use super::{Cluster, target};
use crate::report::Report;
use crate::seed::seed;
use crate::storage;
use crate::switch::step::Step;
use crate::switch::tests::journal;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const REPLICAS: &str = "/apis/longhorn.io/v1/replicas";
const MERGE: [(&str, &str); 1] = [("content-type", "application/merge-patch+json")];

async fn cluster_with_replica() -> Cluster {
    let cluster = Cluster::with("[]").await;
    let version = json!({"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}});
    let names = json!({"plural": "replicas", "singular": "replica", "kind": "Replica", "listKind": "ReplicaList"});
    let definition = json!({"metadata": {"name": "replicas.longhorn.io"},
        "spec": {"group": "longhorn.io", "scope": "Cluster", "names": names, "versions": [version]}});
    assert_eq!(cluster.api.post(DEFINITIONS, definition).await.0, 201);
    let status = json!({"status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]}});
    let path = format!("{DEFINITIONS}/replicas.longhorn.io/status");
    assert_eq!(cluster.api.send("PATCH", &path, &MERGE, status).await.0, 200);
    let replica = json!({"apiVersion": "longhorn.io/v1", "kind": "Replica", "metadata": {"name": "r"}});
    assert_eq!(cluster.api.post(REPLICAS, replica).await.0, 201);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_replica_or_a_silent_api_prevents_the_revert_as_the_check_has_announced() {
    let cluster = cluster_with_replica().await;
    let mut report = Report::default();
    Box::pin(crate::check::objects(&cluster.source, &cluster.options, &mut report)).await.unwrap();
    assert_eq!(Vec::from_iter(storage::announced(&report)), ["longhorn"]);

    let directory = tempfile::tempdir().unwrap();
    seed(&cluster.source, &target(directory.path())).await.unwrap();
    let journal = journal("s1", Step::Migrated);
    let verify = async |client: Client| storage::verify(&journal, client, directory.path(), &BTreeSet::new()).await;
    verify(cluster.source.client().clone()).await.unwrap();

    let responses = vec![(500, "{}".to_owned()), (200, json!({"gitVersion": "v1.35.1+k3s1"}).to_string())];
    let refusal = verify(scripted(responses).0).await.unwrap_err().to_string();
    assert!(refusal.contains("cannot be read: k3s was started by hand"), "{refusal}");

    let failed = json!({"status": {"currentState": "error"}});
    assert_eq!(cluster.api.send("PATCH", &format!("{REPLICAS}/r/status"), &MERGE, failed).await.0, 200);
    let refusal = verify(cluster.source.client().clone()).await.unwrap_err().to_string();
    assert!(refusal.contains("longhorn has changed 1 of its objects, such as Replica r"), "{refusal}");
}
