//! Deletes what a revoked node has published. Garbage collection is not enough: the node chose the owners of its objects, and its pods
//! would remain endpoints and peers of network policies for a while.

use std::time::Duration;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::{ApiResult, Client, PatchKind, query_escape};
use coracle_apimachinery::status::Status;
use coracle_apiserver::ApiServer;
use coracle_auth::Identity;
use coracle_storage::objects::ObjectError;
use coracle_storage::scan;
use futures::StreamExt;
use serde::de::IgnoredAny;
use serde_json::json;

/// Leaves time to respond within the deadline of the request.
const TIMEOUT: Duration = Duration::from_secs(20);
/// A controller that removes its finalizer promptly must not make the command fail.
const FINALIZER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONCURRENCY: usize = 16;
const FAILURES_MAX: usize = 10;

/// Returns what remains, with the reasons. A repeated call continues.
pub(crate) async fn withdraw(api: &ApiServer, node: &str) -> Result<Vec<String>, Status> {
    let client = coracle_apiserver::client(api, Identity::apiserver());
    let paths = published(api, node).map_err(Status::internal)?;
    let mut remaining = Vec::new();
    let work = async {
        let held = optional(delete_node(&client, node).await);
        remaining.extend(held.as_ref().err().map(|error| format!("the Node: {error}")));
        let deletions: Vec<_> = paths.into_iter().map(|path| delete(client.clone(), path)).collect();
        let failures: Vec<_> = futures::stream::iter(deletions).buffer_unordered(CONCURRENCY).collect().await;
        remaining.extend(failures.into_iter().flatten().take(FAILURES_MAX));
        if matches!(held, Ok(Some(()))) && tokio::time::timeout(FINALIZER_TIMEOUT, removal(api, node)).await.is_err() {
            remaining.push("the Node, without its addresses, waits for its finalizers".to_owned());
        }
    };
    if tokio::time::timeout(TIMEOUT, Box::pin(work)).await.is_err() {
        remaining.push(format!("further objects, after a timeout of {TIMEOUT:?}"));
    }
    Ok(remaining)
}

/// Ends with 404 unless finalizers hold the Node. They may be a cloud's, so they stay, and the Node loses what others act on.
async fn delete_node(client: &Client, node: &str) -> ApiResult<()> {
    let path = format!("/api/v1/nodes/{node}");
    client.delete(&path, &()).await?;
    let blank = json!({
        "metadata": {"annotations": {
            "coracle.io/wireguard-public-key": null,
            (coracle_common::ingress::REPORT_ANNOTATION): null,
            (coracle_common::findings::ANNOTATION): null,
        }},
        "status": {"addresses": null, "conditions": [{"type": "Ready", "status": "False", "reason": "Revoked"}]},
    });
    client.patch::<_, IgnoredAny>(&format!("{path}/status"), PatchKind::Merge, &blank).await.map(drop)
}

async fn removal(api: &ApiServer, node: &str) {
    while !matches!(api.authorizer().objects().row("", "nodes", "", node), Ok(None)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn delete(client: Client, path: String) -> Option<String> {
    let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0});
    optional(client.delete(&path, &options).await).err().map(|error| format!("{path}: {error}"))
}

/// The paths of the node's objects, except its Node.
fn published(api: &ApiServer, node: &str) -> Result<Vec<String>, ObjectError> {
    let mut paths = vec![
        format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{node}"),
        format!("/apis/storage.k8s.io/v1/csinodes/{node}"),
    ];
    for key in api.authorizer().pod_keys(node)?.0 {
        let key = String::from_utf8_lossy(&key[coracle_auth::node::PREFIX.len()..]);
        paths.push(format!("/api/v1/namespaces/{}", key.replacen('/', "/pods/", 1)));
    }
    let user = format!("system:node:{node}");
    for (group, plural, field, value) in [
        ("resource.k8s.io", "resourceslices", "nodeName", node),
        ("certificates.k8s.io", "certificatesigningrequests", "username", user.as_str()),
        ("certificates.k8s.io", "podcertificaterequests", "nodeName", node),
    ] {
        let read = api.authorizer().objects().scan(group, plural, "").raw(|item| {
            if scan::text(item.json, &["spec", field]).is_some_and(|it| it == value) {
                let scope = if item.namespace.is_empty() { "" } else { "/namespaces/" };
                paths.push(format!("/apis/{group}/v1{scope}{}/{plural}/{}", item.namespace, query_escape(item.name)));
            }
            Ok(())
        })?;
        read.complete()?;
    }
    Ok(paths)
}
