//! Who may use the images that were pushed to the cluster. Users need RBAC rules, and a node pulls with the rights of one of its pods.

use coracle_apimachinery::status::Status;
use coracle_auth::{Decision, UserInfo};
use coracle_common::cluster_images::POD_HEADER;
use coracle_common::pull_failure::PullFailure;
use coracle_storage::objects::{Metadata, Objects};
use http::HeaderMap;
use serde::Deserialize;

use crate::ApiServer;
use crate::routing::request::RequestInfo;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Pod {
    metadata: PodMetadata,
    spec: PodSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodMetadata {
    annotations: Annotations,
}

#[derive(Default, Deserialize)]
struct Annotations {
    #[serde(rename = "kubernetes.io/config.mirror")]
    mirror: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    node_name: String,
    service_account_name: String,
}

/// Decides the pull of a node that the authorizers have not allowed in its own name. Any other request keeps that `refusal`.
pub(crate) async fn decide_for_pod(
    server: &ApiServer,
    user: &UserInfo,
    info: &RequestInfo<'_>,
    headers: &HeaderMap,
    refusal: Decision,
) -> Result<Decision, Status> {
    let Some(node) = user.as_node().filter(|_| info.verb == "get" && !refusal.denied) else { return Ok(refusal) };
    let decide = |allowed, reason| Ok(Decision { allowed, denied: false, reason });
    let grant = |subject: &str| {
        let (namespace, role) = (info.namespace, "system:coracle:image-puller");
        format!("allow it with `kubectl -n {namespace} create rolebinding NAME --clusterrole={role} {subject}`")
    };
    // A node can create a mirror pod in any namespace.
    let as_node = || format!("{}; {}", PullFailure::NodeDenied, grant("--group=system:nodes"));
    let Some((namespace, name)) = headers.get(POD_HEADER).and_then(|value| value.to_str().ok()?.split_once('/')) else {
        return decide(false, as_node());
    };
    server.check_open()?;
    let objects = Objects::new(server.backend().store().clone());
    let own_pod = || {
        let pod: Option<Pod> = objects.get("", "pods", namespace, name).map_err(Status::internal)?;
        Ok::<_, Status>(pod.filter(|pod| pod.spec.node_name == node))
    };
    let mut pod = own_pod()?;
    if pod.is_none() {
        // The node may have learned of the pod from another server.
        server.backend().barrier().await?;
        pod = own_pod()?;
    }
    let Some(pod) = pod else {
        return decide(false, format!("this node has no pod {name:?} in the namespace {namespace:?}"));
    };
    if pod.metadata.annotations.mirror.is_some() {
        return decide(false, as_node());
    }
    if namespace == info.namespace {
        return decide(true, format!("the image belongs to the namespace of the pod {namespace}/{name}"));
    }
    let account = &pod.spec.service_account_name;
    let stored: Option<Metadata> = objects.get("", "serviceaccounts", namespace, account).map_err(Status::internal)?;
    if let Some(stored) = stored {
        let user = UserInfo::service_account(namespace, account, &stored.metadata.uid);
        let decision = server.authorizer().decide(&user, &info.attributes()).await;
        if decision.allowed {
            return Ok(decision);
        }
    }
    let remedy = grant(&format!("--serviceaccount={namespace}:{account}"));
    decide(false, format!("the image belongs to another namespace than the pod; push it to {namespace}, or {remedy}"))
}
