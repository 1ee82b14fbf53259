//! Pods by node. Every kubelet lists and watches the pods with its `spec.nodeName`; without an index each of them would read all
//! pods and all their changes. The index only narrows what is read: selectors are applied to the result as to any other.

use super::read::fresh;
use crate::kinds::resources::Resource;
use crate::routing::call::Call;
use crate::routing::options::ListOptions;
use bytes::Bytes;
use coracle_apimachinery::status::Status;
use coracle_auth::node;
use coracle_storage::scan;
use coracle_store::WatchIndex;
use std::sync::Arc;

const FIELD: &str = "spec.nodeName";

/// Groups the watchers of pods by node.
pub const WATCH_INDEX: WatchIndex = WatchIndex { prefix: node::PREFIX.as_bytes(), value_of: node_of };

/// Names of nodes need no escapes in JSON.
fn node_of(pod: &[u8]) -> &[u8] {
    let name = scan::find(pod, &["spec", "nodeName"]);
    name.and_then(|name| name.strip_prefix(b"\"")?.strip_suffix(b"\"")).unwrap_or_default()
}

/// The one node that a request for pods selects.
pub fn selected_node<'a>(resource: &Resource, options: &'a ListOptions) -> Option<&'a str> {
    options.fields.exact(FIELD).filter(|node| !node.is_empty() && resource.group.is_empty() && resource.kind == "Pod")
}

/// The sorted keys of a node's pods, and the revision at which these were all of them: the newest one.
///
/// # Errors
/// 500 when the store is damaged.
pub async fn pods_on(call: &Call<'_>, node: &str) -> Result<(Arc<[Bytes]>, u64), Status> {
    let (mut keys, revision) = call.server.authorizer().pod_keys(node).map_err(Status::internal)?;
    keys.sort_unstable();
    // Events are published an instant before their revision can be read.
    fresh(call, Some(revision)).await?;
    Ok((keys.into(), revision))
}
