//! Tells a node which of its imported images no workload names. The others are only copies, which it never collects.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_images::REMOVED_NAMES_MAX;
use coracle_common::endpoint::Endpoint;
use coracle_common::routes;
use coracle_image_format::saved::full_name;
use coracle_storage::objects::{Objects, required};
use http::{Request, Response};
use tokio::sync::Mutex;

use super::demand::{each_workload, id_prefix, own_images};
use crate::admin::Admin;

const ENDPOINT: Endpoint<BTreeSet<String>, BTreeSet<String>> = Endpoint::new(routes::KUBELET_UNNAMED_IMAGES);
const BODY_MAX: usize = REMOVED_NAMES_MAX * 512;

/// Each request reads all pods and workloads.
static SCANNING: Mutex<()> = Mutex::const_new(());

/// Responds with those names and IDs of the request that nothing needs.
pub(super) async fn serve(admin: Arc<Admin>, request: Request<Body>) -> Result<Response<Body>, Status> {
    let mut names = ENDPOINT.decode(&request.into_body().collect(BODY_MAX).await.map_err(Status::too_large)?)?;
    // An outdated store would lack a new workload.
    admin.api.backend().barrier().await?;
    let turn = SCANNING.lock().await;
    let unnamed = coracle_tasks::spawn_blocking(move || {
        let _turn = turn;
        own_images(&admin.settings).for_each(|image| strike(&mut names, &image));
        let objects = Objects::new(admin.cluster.node.store().clone());
        let read = each_workload(&objects, &mut |it| it.references().for_each(|image| strike(&mut names, image)));
        required(read).map(|()| names)
    });
    ENDPOINT.respond(&unnamed.await.map_err(Status::internal)??)
}

/// Removes the names under which a node would find `image`.
fn strike(names: &mut BTreeSet<String>, image: &str) {
    let Some(name) = full_name(image) else { return };
    if let Some(prefix) = id_prefix(&name) {
        names.retain(|id| !id.starts_with(&prefix));
    }
    names.remove(&name);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::demand::Workload;
    use super::*;

    #[test]
    fn a_revision_names_an_image_in_any_spelling() {
        let id = format!("sha256:{}", "ab".repeat(32));
        let pushed = "cluster.coracle.local/shop/model:1";
        let all = ["docker.io/library/app:latest", "docker.io/library/app:2", pushed, id.as_str()];
        let mut names: BTreeSet<String> = all.into_iter().map(str::to_owned).collect();
        let pod = json!({"containers": [{"image": "app"}, {"image": "abababababab"}],
            "volumes": [{"image": {"reference": pushed}}]});
        for data in [json!({"spec": {"template": {"$patch": "replace", "spec": pod}}}), json!({"spec": "app:2"})] {
            let revision = Workload::of_revision(json!({"data": data}).to_string().as_bytes());
            revision.references().for_each(|image| strike(&mut names, image));
        }
        assert_eq!(Vec::from_iter(names), ["docker.io/library/app:2"]);
    }
}
