//! The node's copies of pushed images that the cluster no longer has.
//!
//! The names of such copies are recorded, so that no new pod gets one while the node is alone. A copy is deleted when no pod uses it,
//! but only if the cluster has a record of its removal: after a restore, the node may have the last copy of an image.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use coracle_apimachinery::client::ApiError;
use coracle_apimachinery::error_chain::explain;
use coracle_common::cluster_images::{KeptCopy, KeptFor, REMOVED_NAMES_MAX, is_in_domain, split_name};
use coracle_common::files;
use coracle_common::pod::containers;
use coracle_common::routes;
use coracle_image_format::ImageError;
use coracle_images::Image;
use coracle_runtime::{ContainerFilter, RuntimeError, labels};
use coracle_volumes::pod_copy;
use tokio::sync::{Mutex, Notify};

use super::image_pins;
use super::image_pull::IMAGE_REF;
use crate::context::Context;

/// In the agent's folder. It exists only while the node has such a copy.
const FILE: &str = "removed-images.json";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a node's checks.
#[derive(Default)]
pub struct RemovedImages {
    /// Held during a check.
    checking: Mutex<()>,
    /// Wakes a node that has had no pushed image.
    pub(super) pulled: Notify,
}

/// Why a node may still have copies that it should have deleted.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("no server has responded")]
    Timeout,
    #[error("failed to request the removed images")]
    Api(#[from] ApiError),
    #[error("failed to list the containers")]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Images(#[from] ImageError),
    #[error("failed to read the pods or to record the removed images")]
    Io(#[from] io::Error),
}

/// The pods that use each `name@digest`, by namespace and name.
type Users = BTreeMap<String, BTreeSet<(String, String)>>;

/// Whether the cluster lacked this `name@digest` at the last check.
pub(crate) fn is_removed(context: &Context, digested: &str) -> bool {
    load(&context.config.agent_dir().join(FILE)).contains(digested)
}

/// Checks the copies again and again. It never returns, and has no timer while the node has no pushed image.
pub async fn maintain(context: &Context) {
    loop {
        if let Err(error) = check(context).await {
            tracing::debug!(error = explain(&error), "failed to check the copies of pushed images");
        }
        if context.images.list().await.is_ok_and(|images| images.iter().flat_map(pushed_names).next().is_none()) {
            context.removed_images.pulled.notified().await;
        }
        context.next_poll().await;
    }
}

/// Deletes the copies of removed images, and returns those that stay.
///
/// # Errors
/// No server has responded, or a copy could not be deleted.
pub async fn check(context: &Context) -> Result<Vec<KeptCopy>, CheckError> {
    let _checking = context.removed_images.checking.lock().await;
    let images = context.images.list().await?;
    let names: Vec<&String> = images.iter().flat_map(pushed_names).collect();
    let mut absent = BTreeMap::new();
    for chunk in names.chunks(REMOVED_NAMES_MAX) {
        let request = context.api.create::<_, BTreeMap<String, bool>>(routes::KUBELET_REMOVED_IMAGES.path, &chunk);
        absent.extend(tokio::time::timeout(REQUEST_TIMEOUT, request).await.map_err(|_| CheckError::Timeout)??);
    }
    // On a full disk the record may fail, and the copies must still go.
    let recorded = save(context, absent.keys().cloned().collect()).await;
    let (removed, unknown): (BTreeSet<_>, BTreeSet<_>) = absent.keys().cloned().partition(|name| absent[name]);
    let unknown: Vec<_> =
        unknown.into_iter().map(|image| KeptCopy { node: String::new(), image, reason: KeptFor::NoRecord }).collect();
    if removed.is_empty() {
        return recorded.map(|()| unknown).map_err(CheckError::Io);
    }
    let users = users(context).await?;
    let mut kept = Vec::new();
    for image in images.iter().filter(|image| pushed_names(image).any(|name| removed.contains(name))) {
        let has_other_name = image.repo_digests.iter().any(|name| !removed.contains(name))
            || image.repo_tags.iter().any(|name| !is_in_domain(name));
        let pods: BTreeSet<_> = image.repo_digests.iter().filter_map(|name| users.get(name)).flatten().collect();
        if !has_other_name && pods.is_empty() && context.images.discard(&image.id).await? {
            tracing::info!(image = image.reference(), "deleted the copy of a removed image");
            continue;
        }
        for name in pushed_names(image).filter(|name| removed.contains(*name)) {
            let own = pods.iter().filter(|pod| split_name(name).is_some_and(|(namespace, _)| pod.0 == namespace));
            let reason = match (has_other_name, pods.is_empty()) {
                (true, _) => KeptFor::OtherName,
                (false, false) => KeptFor::Pods(own.map(|pod| pod.1.clone()).collect()),
                (false, true) => KeptFor::Administrator,
            };
            kept.push(KeptCopy { node: String::new(), image: name.clone(), reason });
        }
    }
    kept.extend(unknown);
    save(context, kept.iter().map(|copy| copy.image.clone()).collect()).await?;
    Ok(kept)
}

fn pushed_names(image: &Image) -> impl Iterator<Item = &String> {
    image.repo_digests.iter().filter(|name| is_in_domain(name))
}

/// Pins cover the containers that will restart and the image volumes, but not ephemeral containers.
async fn users(context: &Context) -> Result<Users, CheckError> {
    let pods_dir = context.volumes.pods_dir.clone();
    let mut users = blocking(move || pinning_pods(&pods_dir)).await?;
    for container in context.runtime.list_containers(&ContainerFilter::default()).await? {
        if let Some(digested) = container.annotations.get(IMAGE_REF) {
            let label = |key| container.labels.get(key).cloned().unwrap_or_default();
            users.entry(digested.clone()).or_default().insert((label(labels::POD_NAMESPACE), label(labels::POD_NAME)));
        }
    }
    Ok(users)
}

fn pinning_pods(pods_dir: &Path) -> io::Result<Users> {
    let mut users = Users::new();
    for entry in pods_dir.try_exists()?.then(|| pods_dir.read_dir()).transpose()?.into_iter().flatten() {
        let folder = entry?.path();
        for digested in image_pins::load(&folder).into_values() {
            let pod = pod_copy::load_copy(&folder).unwrap_or_default();
            let user = (containers::namespace(&pod).to_owned(), containers::name(&pod).to_owned());
            users.entry(digested).or_default().insert(user);
        }
    }
    Ok(users)
}

fn load(path: &Path) -> BTreeSet<String> {
    serde_json::from_slice(&std::fs::read(path).unwrap_or_default()).unwrap_or_default()
}

async fn save(context: &Context, names: BTreeSet<String>) -> io::Result<()> {
    let path = context.config.agent_dir().join(FILE);
    blocking(move || {
        if load(&path) == names {
            Ok(())
        } else if names.is_empty() {
            std::fs::remove_file(&path)
        } else {
            files::write_durably(&path, &serde_json::to_vec(&names)?, 0o600)
        }
    })
    .await
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    coracle_tasks::spawn_blocking(work).await.map_err(io::Error::other)?
}
