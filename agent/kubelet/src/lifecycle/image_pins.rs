//! The digests of the pushed images that a pod has been allowed to use, in its directory, so that they outlast a reboot.

use std::collections::BTreeMap;
use std::path::Path;

use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{Container, Pod};

const FILE: &str = "pushed-images.json";

const ALWAYS: &str = " Always";

/// Containers with the same image name share a digest. Those with `Always` move theirs, and so share another.
pub(super) fn key(container: &Container) -> String {
    let suffix = if container.image_pull_policy.as_deref() == Some("Always") { ALWAYS } else { "" };
    format!("{}{suffix}", container.image.as_deref().unwrap_or_default())
}

/// `name@digest` by [`key`]. Without a readable file, the pod is checked like a new one.
pub(crate) fn load(pod_dir: &Path) -> BTreeMap<String, String> {
    let text = std::fs::read(pod_dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Records one digest, and drops those of names that the pod no longer has.
pub(crate) fn save(pod_dir: &Path, pod: &Pod, key: String, digested: &str) {
    let before = load(pod_dir);
    let mut pins = before.clone();
    pins.retain(|known, _| names_image(pod, known.trim_end_matches(ALWAYS)));
    pins.insert(key, digested.to_owned());
    if pins == before {
        return;
    }
    let path = pod_dir.join(FILE);
    let write = || {
        std::fs::create_dir_all(pod_dir)?;
        coracle_common::files::write(&path, &serde_json::to_vec(&pins)?, 0o600)
    };
    match write() {
        Ok(()) => coracle_host::writeback::schedule(&path),
        Err(error) => tracing::warn!(%error, path = %path.display(), "failed to record the digest of a pod's image"),
    }
}

fn names_image(pod: &Pod, reference: &str) -> bool {
    let mut volumes = containers::spec(pod).volumes.iter().flatten().filter_map(|volume| volume.image.as_ref());
    containers::containers(pod).iter().any(|found| found.container.image.as_deref() == Some(reference))
        || volumes.any(|volume| volume.reference.as_deref() == Some(reference))
}
