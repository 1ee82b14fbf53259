//! What every pod worker shares.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::client::Client;
use coracle_apimachinery::quantity::Quantity;
use coracle_common::findings::Code;
use coracle_common::pod::containers;
use coracle_host::events::Recorder;
use coracle_host::field_ref::NodeFacts;
use coracle_images::Images;
use coracle_images::registry::cluster::ClusterRegistry;
use coracle_runtime::{Runtime, StatsProvider, StreamServer};
use coracle_volumes::VolumeHost;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::Instant;

use super::node::Pressure;
use super::object_watch::ObjectWatches;
use crate::AgentConfig;
use crate::devices::Devices;
use crate::setup::pod_logs;

/// How often a node compares the logs and images that it keeps with the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
const METERED_POLL_INTERVAL: Duration = Duration::from_secs(3600);

/// The node as its pods see it.
pub struct Context {
    /// Checked configuration.
    pub config: AgentConfig,
    /// Name of the instance's top cgroup.
    pub cgroup_root: String,
    /// The API under the node's identity.
    pub api: Client,
    /// Runs containers.
    pub runtime: Arc<dyn Runtime>,
    /// Connects clients to containers.
    pub streams: Arc<dyn StreamServer>,
    /// Measures pods.
    pub stats: Arc<dyn StatsProvider>,
    /// Knows images.
    pub images: Arc<dyn Images>,
    /// Decides which pods may use the images that were pushed to the cluster.
    pub cluster_registry: ClusterRegistry,
    /// Deletes the copies of pushed images that the cluster no longer has.
    pub removed_images: crate::lifecycle::removed_images::RemovedImages,
    /// Writes events.
    pub recorder: Recorder,
    /// Wakes workers when an object in a volume changes.
    pub watches: ObjectWatches,
    /// Makes volumes.
    pub volumes: VolumeHost,
    /// Keeps the logs of deleted pods.
    pub deleted_pods: crate::deleted_pods::DeletedPods,
    /// Keeps a day of figures.
    pub history: Arc<crate::history::Recorder>,
    /// What the node has measured of its pods for the diagnosis.
    pub observations: crate::evidence::Observations,
    /// Allocates devices.
    pub devices: Devices,
    /// Addresses and allocatable resources.
    pub node: Arc<RwLock<NodeFacts>>,
    /// Changes when the node has other addresses.
    pub moved: watch::Sender<()>,
    /// Wakes the watches of the pods API.
    pub pod_changes: crate::pods_api::PodChanges,
    /// Bytes of memory of the machine.
    pub memory: i64,
    /// What the node is short of.
    pub pressure: watch::Sender<Pressure>,
    /// Which pods are being stopped because the machine shuts down.
    pub shutdown_turn: watch::Sender<Option<super::shutdown::Turn>>,
    /// Replace the configured ones if the pods are stopped while the machine stays up.
    pub shutdown_periods: std::sync::OnceLock<super::shutdown::GracePeriods>,
    /// The pods that run only under the lease.
    pub fence: crate::fence::Fence,
    /// `SystemTime::now`, unless a test says otherwise.
    pub clock: Clock,
}

/// What decisions about pods depend on beside the pods themselves.
#[derive(Debug, Clone)]
pub struct Facts {
    /// The time of day.
    pub now: SystemTime,
    /// The same moment on the clock that only goes forward.
    pub instant: Instant,
    /// Addresses of the node, one per family.
    pub host_ips: Vec<IpAddr>,
}

impl Facts {
    /// The moment when the time of day will be `at`; the present for what has passed.
    pub fn instant_of(&self, at: SystemTime) -> Instant {
        self.instant + at.duration_since(self.now).unwrap_or_default()
    }
}

/// Says what time it is.
pub type Clock = Arc<dyn Fn() -> SystemTime + Send + Sync>;

impl Context {
    /// What is so now.
    pub fn facts(&self) -> Facts {
        Facts { now: (self.clock)(), instant: Instant::now(), host_ips: self.host_ips() }
    }

    /// Returns when the node should compare what it keeps with the cluster again, which it also does when it regains contact.
    pub async fn next_poll(&self) {
        let interval = if self.config.metering.is_some() { METERED_POLL_INTERVAL } else { POLL_INTERVAL };
        let _ = tokio::time::timeout(interval, self.config.contact.changes().changed()).await;
    }

    /// Addresses of the node, one per family.
    pub fn host_ips(&self) -> Vec<IpAddr> {
        self.node.read().host_ips.clone()
    }

    /// Bytes that pods may request.
    pub fn allocatable_memory(&self) -> i64 {
        self.node.read().allocatable.get("memory").map_or(self.memory, |amount| Quantity::from(amount).value())
    }

    /// `DATA/agent/pods/<uid>`.
    pub fn pod_dir(&self, pod: &Pod) -> PathBuf {
        self.volumes.pods_dir.join(containers::uid(pod))
    }

    /// Folder of a pod's logs.
    pub fn log_dir(&self, pod: &Pod) -> PathBuf {
        pod_logs::folder(&self.config.pod_logs_dir(), &self.pod_dir(pod), pod)
    }

    /// Renews the finding about the folders of logs. The node's start does not, because their disk may be late or hang.
    pub fn check_log_folders(&self) {
        let finding = pod_logs::finding(&self.config.pod_logs_dir(), &self.config.private_pod_logs_dir());
        self.config.findings.set(Code::PodLogsDir, finding);
    }
}
