//! Which unused images may go, and their garbage collection by the kubelet's thresholds.
//!
//! An imported image may be the only copy. It stays unless a server confirms that no workload names it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_apimachinery::error_chain::explain;
use coracle_common::cluster_images::REMOVED_NAMES_MAX;
use coracle_common::pod::containers;
use coracle_common::room::{self, Amount, Goal, Item, Kind, Need};
use coracle_common::routes;
use coracle_host::events::EventType;
use coracle_images::collect::{self, Unused};

use super::EvictionManager;
use crate::context::Context;
use crate::lifecycle::{image_pins, removed_images};
use crate::setup::files::load_durable;
use crate::status::is_finished;

const COLLECTION_INTERVAL: Duration = Duration::from_secs(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The inodes of an image are not counted, but estimated.
const BYTES_PER_INODE: u64 = 16 << 10;

impl EvictionManager {
    /// Never returns.
    pub(super) async fn collect_images(&self) {
        // The ages of an external runtime's images begin here.
        drop(self.context.images.unused().await);
        loop {
            tokio::time::sleep(COLLECTION_INTERVAL).await;
            self.sweep_images(false).await;
            let Some((folder, unused)) = self.unused_images().await else { continue };
            let (expired, mut unused): (Vec<_>, Vec<_>) = unused.into_iter().partition(|it| it.is_expired);
            for one in self.without_needed(expired).await {
                remove(&self.context, &one.image.id).await;
            }
            let (size, used) = measure(&folder).await;
            let wanted = self.context.config.images.collection.excess((size, used));
            if wanted == 0 || !self.context.config.images.collection.is_enabled() {
                continue;
            }
            self.sweep_images(true).await;
            unused.retain(|it| !it.is_young);
            let items = self.as_items(self.without_needed(unused).await);
            let available = Amount::of_bytes(size - used + wanted);
            room::reclaim(
                &folder,
                Need { wanted: available, reach: Kind::UnnamedImport, goal: Goal::Collection },
                items,
            )
            .await;
            let freed = used.saturating_sub(measure(&folder).await.1);
            if freed < wanted {
                // The text is the kubelet's.
                let message = format!(
                    "Failed to garbage collect required amount of images. Attempted to free {wanted} bytes, but only found {freed} bytes eligible to free."
                );
                let node = &self.context.config.node_name;
                self.context.recorder.node(node, EventType::Warning, "FreeDiskSpaceFailed", message);
            }
        }
    }

    /// The images on a disk that could go. Only a disk below its eviction threshold overrides the settings of the collection.
    pub(super) async fn images_on(&self, disk: &Path, reach: Kind) -> Vec<Item<'static>> {
        let is_urgent = reach > Kind::EXPENDABLE;
        if !is_urgent && !self.context.config.images.collection.is_enabled() {
            return Vec::new();
        }
        let Some((folder, mut unused)) = self.unused_images().await else { return Vec::new() };
        let disk = disk.to_owned();
        if !coracle_tasks::spawn_blocking(move || room::frees_space_for(&folder, &disk)).await.unwrap_or(false) {
            return Vec::new();
        }
        unused.retain(|it| (is_urgent || !it.is_young) && kind(it) <= reach);
        self.as_items(self.without_needed(unused).await)
    }

    pub(super) async fn sweep_images(&self, is_short: bool) {
        if let Err(error) = self.context.images.sweep(is_short).await {
            tracing::warn!(error = explain(&error), "failed to remove unfinished pulls");
        }
    }

    async fn unused_images(&self) -> Option<(PathBuf, Vec<Unused>)> {
        let listed = self.context.images.unused().await;
        let (folder, mut unused) =
            listed.inspect_err(|error| tracing::warn!(error = explain(error), "failed to list images")).ok()?;
        // After a restore, the node may have the last copy of a pushed image.
        for one in &mut unused {
            one.is_imported |=
                one.image.repo_digests.iter().any(|name| removed_images::is_removed(&self.context, name));
        }
        Some((folder, unused))
    }

    fn as_items(&self, unused: Vec<Unused>) -> Vec<Item<'static>> {
        let item = |one: Unused| {
            // An image without layers of its own still keeps those of others.
            let size = Amount { bytes: one.bytes.max(1), inodes: one.bytes / BYTES_PER_INODE + 1 };
            let context = self.context.clone();
            Item::new(kind(&one), size, async move { remove(&context, &one.image.id).await })
        };
        unused.into_iter().map(item).collect()
    }

    /// Drops the images that a pod of this node is about to start, and the imported ones that a workload may name.
    async fn without_needed(&self, mut unused: Vec<Unused>) -> Vec<Unused> {
        if unused.is_empty() {
            return unused;
        }
        let pods_dir = self.context.volumes.pods_dir.clone();
        let Ok(references) = coracle_tasks::spawn_blocking(move || images_of_pods(&pods_dir)).await else {
            return Vec::new();
        };
        for reference in references {
            if let Ok(Some(image)) = self.context.images.status(&reference).await {
                unused.retain(|it| it.image.id != image.id);
            }
        }
        if self.context.config.contact.is_alone() {
            unused.retain(|it| !it.is_imported);
        }
        let asked: Vec<String> = unused.iter().filter(|it| it.is_imported).flat_map(names).cloned().collect();
        let mut unnamed = BTreeSet::<String>::new();
        for chunk in asked.chunks(REMOVED_NAMES_MAX) {
            let request = self.context.api.create::<_, Vec<String>>(routes::KUBELET_UNNAMED_IMAGES.path, &chunk);
            match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
                Ok(Ok(confirmed)) => unnamed.extend(confirmed),
                _ => break,
            }
        }
        unused.retain(|it| !it.is_imported || names(it).all(|name| unnamed.contains(name)));
        unused
    }
}

fn kind(unused: &Unused) -> Kind {
    if unused.is_imported { Kind::UnnamedImport } else { Kind::PulledImage }
}

fn names(unused: &Unused) -> impl Iterator<Item = &String> {
    std::iter::once(&unused.image.id).chain(unused.image.names())
}

/// The images that the unfinished pods of the node name or have used. After a boot, no container holds them yet, and the registry
/// may be unreachable. This blocks.
fn images_of_pods(pods_dir: &Path) -> BTreeSet<String> {
    let mut images = BTreeSet::new();
    for pod in load_durable(pods_dir).filter(|pod| !is_finished(pod)) {
        images.extend(containers::containers(&pod).iter().filter_map(|found| found.container.image.clone()));
        let volumes = containers::spec(&pod).volumes.iter().flatten();
        images.extend(volumes.filter_map(|volume| volume.image.as_ref()?.reference.clone()));
        // The tag of a pushed image may have moved.
        images.extend(image_pins::load(&pods_dir.join(containers::uid(&pod))).into_values());
    }
    images
}

async fn remove(context: &Context, id: &str) {
    if let Err(error) = context.images.remove_unused(id).await {
        tracing::warn!(image = id, error = explain(&error), "failed to remove an unused image");
    }
}

async fn measure(folder: &Path) -> (u64, u64) {
    let folder = folder.to_owned();
    coracle_tasks::spawn_blocking(move || collect::disk(&folder)).await.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::setup::files::save_durable;
    use crate::testing::TestNode;

    #[tokio::test(start_paused = true)]
    async fn the_images_of_a_cached_pod_stay_until_it_has_finished() {
        let node = TestNode::without_manager();
        let pods_dir = &node.context.volumes.pods_dir;
        let needed = |phase: &str| {
            let spec = json!({
                "initContainers": [{"name": "i", "image": "init"}],
                "containers": [{"name": "c", "image": "app"}],
                "volumes": [{"name": "v", "image": {"reference": "model"}}],
            });
            let pod = json!({"metadata": {"name": "p", "uid": "p"}, "spec": spec, "status": {"phase": phase}});
            let pod = serde_json::from_value(pod).unwrap();
            save_durable(pods_dir, &pod).unwrap();
            image_pins::save(&node.context.pod_dir(&pod), &pod, "app".to_owned(), "app@sha256:1");
            Vec::from_iter(images_of_pods(pods_dir))
        };
        assert_eq!(needed("Pending"), ["app", "app@sha256:1", "init", "model"]);
        assert!(needed("Succeeded").is_empty());
    }
}
