//! The compact form of a finished pod. A node may keep thousands of them, and a decoded pod is several times as large as its JSON.

use std::io::{Read, Write};
use std::sync::Arc;

use coracle_common::pod::containers;
use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use k8s_openapi::api::core::v1::{Pod, PodStatus};

use crate::setup::config;

/// A finished pod as compressed JSON, with the fields that are read without decoding it.
#[derive(Debug, Clone)]
pub struct PackedPod {
    /// See [`outline`].
    pub outline: Arc<Pod>,
    compressed: Arc<[u8]>,
}

impl PackedPod {
    /// `None` unless the API shows the pod as finished and the pod can be restored exactly.
    pub fn new(pod: &Pod) -> Option<Self> {
        if !crate::status::is_terminal(pod.status.as_ref()?.phase.as_deref()) || containers::is_static(pod) {
            return None;
        }
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&serde_json::to_vec(pod).ok()?).ok()?;
        let compressed: Vec<u8> = encoder.finish().ok()?;
        let restored = decode(&compressed)?;
        (restored == *pod).then(|| Self { outline: Arc::new(outline(pod)), compressed: Arc::from(compressed) })
    }

    /// The whole pod. [`Self::new`] has checked that it decodes.
    pub fn unpack(&self) -> Pod {
        decode(&self.compressed).unwrap_or_else(|| Pod::clone(&self.outline))
    }
}

fn decode(compressed: &[u8]) -> Option<Pod> {
    let mut json = Vec::new();
    DeflateDecoder::new(compressed).read_to_end(&mut json).ok()?;
    coracle_apimachinery::json::from_slice(&json).ok()
}

/// The metadata, claims, priority and phase of a finished pod. Its containers, which take kilobytes each even when empty, stay
/// only if they may hold a host port, need a turn in a shutdown, or decide its QoS class.
pub fn outline(pod: &Pod) -> Pod {
    let is_settled = |status: &PodStatus| status.qos_class.is_some() && !crate::status::has_running_container(status);
    let needs_containers = !pod.status.as_ref().is_some_and(is_settled) || config::host_ports(pod).next().is_some();
    let mut pod = pod.clone();
    if let Some(spec) = &mut pod.spec {
        if !needs_containers {
            spec.containers = Vec::new();
            spec.init_containers = None;
        }
        spec.affinity = None;
        spec.tolerations = None;
        for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
            (container.command, container.args) = (None, None);
            (container.env, container.env_from, container.volume_mounts) = (None, None, None);
        }
        // Claims decide a pod's turn in a shutdown, and appear in the volume statistics.
        if let Some(volumes) = &mut spec.volumes {
            volumes.retain(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some());
            volumes.shrink_to_fit();
        }
    }
    if let Some(status) = &mut pod.status {
        status.conditions = None;
        (status.init_container_statuses, status.container_statuses) = (None, None);
    }
    pod
}
