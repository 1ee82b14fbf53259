//! Whether a cluster still serves and accepts what it has stored.

use std::collections::BTreeSet;

use http::Method;
use serde_json::Value;

use super::super::hosts::Cluster;
use super::super::load::Load;
use super::served::{items, read, send};
use crate::assert_eventually;

const OBJECTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stories/cluster/releases/stored.yaml");
/// The label that [`update_everything`] sets.
const STAGE_LABEL: &str = "example.test/stage";

/// Resources and subresources that can be updated, each after the path of its group and version.
pub type Resources = BTreeSet<(String, String)>;

/// Creates the objects of `stored.yaml`. The last one has to wait for its definition.
pub fn create(cluster: &Cluster) {
    let manifests = std::fs::read_to_string(OBJECTS).unwrap();
    let (builtin, custom) = manifests.rsplit_once("---\n").unwrap();
    cluster.apply(0, builtin);
    // In earlier releases the conditions of a new definition are null, on which kubectl fails instead of waiting.
    let wait = ["wait", "--for=condition=Established", "crd/gauges.example.test"];
    assert_eventually!(120, "the definition is established", cluster.kubectl(0, &wait));
    cluster.apply(0, custom);
}

fn get(cluster: &Cluster, path: &str) -> Value {
    assert_eventually!(60, format!("{path} is read"), read(cluster, 0, path))
}

pub fn resources(cluster: &Cluster) -> Resources {
    let groups = get(cluster, "/apis");
    let versions = items(&groups, "groups").iter().flat_map(|group| items(group, "versions"));
    let prefixes = versions.map(|version| format!("/apis/{}", version["groupVersion"].as_str().unwrap()));
    let mut all = Resources::new();
    for prefix in prefixes.chain(["/api/v1".to_owned()]) {
        for row in items(&get(cluster, &prefix), "resources") {
            if items(row, "verbs").iter().any(|verb| verb == "update") {
                all.insert((prefix.clone(), row["name"].as_str().unwrap().to_owned()));
            }
        }
    }
    all
}

/// Replaces each stored object and its status by itself with a label that names the stage, in every version. The objects of a
/// [`Load`] are left to it.
pub fn update_everything(cluster: &Cluster, stage: &str) {
    let (all, mut updated, mut refusals) = (resources(cluster), 0, Vec::new());
    for (prefix, resource) in all.iter().filter(|(_, resource)| !resource.contains('/')) {
        let has_status = all.contains(&(prefix.clone(), format!("{resource}/status")));
        let list = get(cluster, &format!("{prefix}/{resource}"));
        for object in items(&list, "items").iter().filter(|object| !Load::owns(object)) {
            let (namespace, name) = (&object["metadata"]["namespace"], &object["metadata"]["name"]);
            let scope = namespace.as_str().map(|namespace| format!("/namespaces/{namespace}")).unwrap_or_default();
            let path = format!("{prefix}{scope}/{resource}/{}", name.as_str().unwrap());
            for path in has_status.then(|| format!("{path}/status")).into_iter().chain([path]) {
                match assert_eventually!(60, format!("{path} is replaced"), relabel(cluster, &path, stage)) {
                    None => updated += 1,
                    Some(refusal) => refusals.push(format!("{path}: {refusal}")),
                }
            }
        }
    }
    assert!(refusals.is_empty(), "{stage}: updates are refused:\n{}", refusals.join("\n"));
    // The bootstrap roles and their bindings alone are more.
    assert!(updated > 100, "{stage}: only {updated} objects were found");
}

/// Returns the refusal, if there is one. An error is worth another attempt.
fn relabel(cluster: &Cluster, path: &str, stage: &str) -> Result<Option<Value>, String> {
    let mut object = read(cluster, 0, path)?;
    if object.is_null() {
        return Ok(None);
    }
    object["metadata"]["labels"][STAGE_LABEL] = stage.into();
    match send(cluster, 0, Method::PUT, &format!("{path}?fieldValidation=Strict"), &object)? {
        (200 | 201 | 404, _) => Ok(None),
        (409 | 429 | 503 | 504, status) => Err(status.to_string()),
        (_, status) => Ok(Some(status)),
    }
}
