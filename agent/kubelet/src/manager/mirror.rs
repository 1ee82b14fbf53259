//! Mirror pods: how the API sees static pods. Nobody changes a static pod through the API; its mirror only shows it.
//!
//! A node may read a pod only once the API server knows that it is the node's. So mirrors are known from the node's watch
//! of its pods; one that it has not shown yet is found by being in the way.

use coracle_apimachinery::client::{ApiResult, Client};
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{Node, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::status::report;

const HASH: &str = "kubernetes.io/config.hash";
const MIRROR: &str = "kubernetes.io/config.mirror";

fn path(pod: &Pod) -> String {
    format!("/api/v1/namespaces/{}/pods/{}", containers::namespace(pod), containers::name(pod))
}

/// The uid of the static pod that `pod` is the mirror of; `None` for every other pod.
pub fn source(pod: &Pod) -> Option<&str> {
    containers::annotation(pod, MIRROR)
}

/// Whether `mirror` belongs to this static pod. Its annotation alone proves nothing: everybody can write it.
pub fn is_of(mirror: &Pod, pod: &Pod) -> bool {
    source(mirror).is_some()
        && source(mirror) == containers::annotation(pod, HASH)
        && containers::namespace(mirror) == containers::namespace(pod)
        && containers::name(mirror) == containers::name(pod)
}

/// Whether `mirror` shows this static pod. One that is being deleted shows nothing any more.
pub fn shows(mirror: &Pod, pod: &Pod) -> bool {
    is_of(mirror, pod) && mirror.metadata.deletion_timestamp.is_none()
}

/// Shows `pod` with `status` and answers the mirror: makes it, replaces one of another version, writes the status.
/// `known`: the mirror as last seen.
///
/// # Errors
/// When the API does not answer or refuses, or a pod that is no mirror has the name.
pub async fn show(api: &Client, node: &str, pod: &Pod, known: Option<&Pod>, status: &PodStatus) -> ApiResult<Pod> {
    let mirror = match known.filter(|mirror| shows(mirror, pod)) {
        Some(mirror) => mirror.clone(),
        None => make(api, node, pod).await?,
    };
    let old = mirror.status.clone().unwrap_or_default();
    Ok(report::write(api, &mirror, &old, status).await?.unwrap_or(mirror))
}

async fn make(api: &Client, node: &str, pod: &Pod) -> ApiResult<Pod> {
    let exists = match create(api, node, pod).await {
        Err(error) if error.is_already_exists() => error,
        other => return other,
    };
    let found: Pod = api.get(&path(pod)).await?;
    if shows(&found, pod) {
        return Ok(found);
    }
    if source(&found).is_none() {
        return Err(exists);
    }
    remove(api, &found).await?;
    create(api, node, pod).await
}

async fn create(api: &Client, node: &str, pod: &Pod) -> ApiResult<Pod> {
    let owner: Node = api.get(&format!("/api/v1/nodes/{node}")).await?;
    let mut mirror = pod.clone();
    mirror.status = None;
    let meta = &mut mirror.metadata;
    meta.uid = None;
    let hash = containers::annotation(pod, HASH).unwrap_or_default().to_owned();
    meta.annotations.get_or_insert_default().insert(MIRROR.to_owned(), hash);
    meta.owner_references = Some(vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.to_owned(),
        uid: owner.metadata.uid.unwrap_or_default(),
        controller: Some(true),
        ..OwnerReference::default()
    }]);
    api.create(&format!("/api/v1/namespaces/{}/pods", containers::namespace(pod)), &mirror).await
}

/// Removes a mirror whose static pod is gone.
///
/// # Errors
/// When the API does not answer or refuses; a mirror that is gone already is no error.
pub async fn remove(api: &Client, mirror: &Pod) -> ApiResult<()> {
    match api.delete_now(&path(mirror), containers::uid(mirror)).await {
        Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeApi;
    use serde_json::json;

    fn static_pod(hash: &str) -> Pod {
        let annotations = json!({HASH: hash, "kubernetes.io/config.source": "file"});
        let metadata = json!({"name": "web-node", "namespace": "default", "uid": hash, "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"containers": []}})).unwrap()
    }

    #[tokio::test]
    async fn a_static_pod_shows_although_a_node_may_not_read_what_is_not_its_own_yet() {
        let api = FakeApi::default();
        let status = PodStatus { phase: Some("Running".to_owned()), ..PodStatus::default() };
        let first = show(&api.client(), "node", &static_pod("a"), None, &status).await.unwrap();
        assert_eq!(api.pod("web-node").unwrap().status, Some(status.clone()));
        assert!(shows(&first, &static_pod("a")));
        // An agent that has just started does not know its mirror.
        let again = show(&api.client(), "node", &static_pod("a"), None, &status).await.unwrap();
        assert_eq!(again.metadata.uid, first.metadata.uid);
        let other = show(&api.client(), "node", &static_pod("b"), Some(&first), &status).await.unwrap();
        assert_ne!(other.metadata.uid, first.metadata.uid);
        assert!(shows(&api.pod("web-node").unwrap(), &static_pod("b")));
    }

    #[tokio::test]
    async fn a_pod_of_somebody_else_is_left_alone() {
        let api = FakeApi::default();
        let path = "/api/v1/namespaces/default/pods/web-node";
        let theirs = api.put(path, json!({"metadata": {"name": "web-node", "uid": "theirs"}}));
        let status = PodStatus::default();
        assert!(show(&api.client(), "node", &static_pod("a"), None, &status).await.unwrap_err().is_already_exists());
        assert_eq!(api.get(path), Some(theirs));
    }
}
