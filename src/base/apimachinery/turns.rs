//! The pods of a Deployment with one replica take turns on a ReadWriteOnce claim, because two databases on the same files
//! destroy them.
//!
//! The controllers mark such pods. A kubelet holds a marked pod while another pod of the Deployment has the claim, and reports
//! [`WAITING`] once nothing else keeps it from starting. The Deployment's controller then stops the old pods.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{Pod, PodSpec};

/// On a Deployment or its pod template: `"true"` lets its pods run together.
pub const ALLOW_OVERLAP: &str = "coracle.io/allow-overlap";
/// On a pod: the name of the Deployment whose pods take turns. Only its controllers know the number of replicas.
pub const MARK: &str = "coracle.io/takes-turns";
/// The reason of the containers of a pod that lacks only its turn.
pub const WAITING: &str = "WaitingForPreviousPod";

/// The Deployment in a pod's [`MARK`].
pub fn mark(pod: &Pod) -> Option<&str> {
    pod.metadata.annotations.as_ref()?.get(MARK).map(String::as_str)
}

/// The claims that a container can write to, each as the name of its volume and its own name.
pub fn writable_claims(spec: &PodSpec) -> impl Iterator<Item = (&str, &str)> {
    let mut written = HashSet::new();
    for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
        let mounts = container.volume_mounts.iter().flatten().filter(|mount| mount.read_only != Some(true));
        written.extend(mounts.map(|mount| &mount.name));
        written.extend(container.volume_devices.iter().flatten().map(|device| &device.name));
    }
    spec.volumes.iter().flatten().filter(move |volume| written.contains(&volume.name)).filter_map(|volume| {
        let claim = volume.persistent_volume_claim.as_ref().filter(|claim| claim.read_only != Some(true))?;
        Some((volume.name.as_str(), claim.claim_name.as_str()))
    })
}
