//! The durable copy of a pod in its folder, from which work continues while no server is reachable.

use std::fs;
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;

/// Name of the file.
pub const FILE: &str = "pod.json";

/// The durable copy in one pod's folder.
pub fn load_copy(pod_dir: &Path) -> Option<Pod> {
    let bytes = fs::read(pod_dir.join(FILE)).ok()?;
    coracle_apimachinery::json::from_slice(&bytes)
        .inspect_err(|error| tracing::warn!(%error, path = %pod_dir.display(), "the cached copy of a pod is corrupt"))
        .ok()
}
