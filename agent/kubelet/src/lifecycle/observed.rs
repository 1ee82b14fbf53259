//! What is known about one pod from the outside world: the input of [`super::plan`] and [`crate::status`].

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::SystemTime;

use coracle_apimachinery::ordering::Order;
use coracle_common::pod::containers;
use coracle_runtime::{
    ContainerState, ContainerStatus, LinuxContainerResources, PodSandboxState, PodSandboxStatus, qos,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

/// The runtime's view of one pod.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Observed {
    /// Newest first.
    pub sandboxes: Vec<PodSandboxStatus>,
    /// Of all sandboxes; of each name the newest first.
    pub containers: Vec<ContainerStatus>,
}

impl Observed {
    /// Sorts what the runtime listed.
    pub fn new(mut sandboxes: Vec<PodSandboxStatus>, mut containers: Vec<ContainerStatus>) -> Self {
        sandboxes.order_by_key(|s| std::cmp::Reverse((s.metadata.attempt, s.created_at)));
        // The attempt comes first: a machine without a battery boots with its clock behind.
        containers.order_by_key(|c| std::cmp::Reverse((c.metadata.attempt, c.created_at)));
        Self { sandboxes, containers }
    }

    /// The newest container of this name.
    pub fn latest(&self, name: &str) -> Option<&ContainerStatus> {
        self.containers.iter().find(|container| container.metadata.name == name)
    }

    /// All containers of this name, newest first.
    pub fn of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a ContainerStatus> {
        self.containers.iter().filter(move |container| container.metadata.name == name)
    }

    /// Whether this container is about to start for the first time since its pod ran `image` under another runtime.
    pub fn has_inherited(&self, name: &str, image: &str) -> bool {
        let lists = |status: &ContainerStatus| {
            let images = status.annotations.get(coracle_runtime::labels::INHERITED_IMAGES);
            images.is_some_and(|images| images.split(' ').any(|one| one == image))
        };
        // A new sandbox removes the init containers. An inherited record outlives the next run of its container.
        let mut newest = self.containers.iter().filter_map(|one| self.latest(&one.metadata.name));
        self.latest(name).map_or_else(|| newest.any(lists), lists)
    }

    /// The container with this id.
    pub fn by_id(&self, id: &str) -> Option<&ContainerStatus> {
        self.containers.iter().find(|container| container.id == id)
    }

    /// The newest sandbox when it can hold containers.
    pub fn ready_sandbox(&self) -> Option<&PodSandboxStatus> {
        self.sandboxes.first().filter(|sandbox| sandbox.state == PodSandboxState::Ready)
    }

    /// The limits of the pod as a whole, if it has a cgroup and they are known.
    pub fn pod_cgroup(&self) -> Option<&LinuxContainerResources> {
        self.ready_sandbox().map(|sandbox| &sandbox.resources).filter(|resources| resources.cpu_shares.is_some())
    }

    /// Microseconds of a CPU bandwidth period. A pod keeps that of its sandbox, so a new setting resizes nothing.
    pub fn cpu_period(&self) -> u64 {
        self.pod_cgroup().and_then(|cgroup| cgroup.cpu_period).unwrap_or(qos::CPU_PERIOD)
    }

    /// Containers that run.
    pub fn running(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.containers.iter().filter(|container| container.state == ContainerState::Running)
    }

    /// Addresses of the pod; those of the last sandbox also after it has stopped.
    pub fn ips(&self) -> &[IpAddr] {
        self.sandboxes.first().map(|sandbox| sandbox.ips.as_slice()).unwrap_or_default()
    }

    /// (a new sandbox is needed, its attempt).
    pub fn sandbox_change(&self, pod: &Pod) -> Option<u32> {
        let Some(newest) = self.sandboxes.first() else { return Some(0) };
        if newest.state != PodSandboxState::Ready {
            return Some(newest.metadata.attempt + 1);
        }
        let without_address = !containers::is_host_network(pod) && newest.ips.is_empty();
        without_address.then_some(newest.metadata.attempt + 1)
    }
}

/// The kinds of probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ProbeKind {
    /// Should it be restarted?
    Liveness,
    /// Should it get requests?
    Readiness,
    /// Has it started?
    Startup,
}

impl ProbeKind {
    /// The word in upstream's event messages.
    pub fn title(self) -> &'static str {
        match self {
            ProbeKind::Liveness => "Liveness",
            ProbeKind::Readiness => "Readiness",
            ProbeKind::Startup => "Startup",
        }
    }
}

/// The latest verdicts of a pod's probes, by container id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeResults {
    results: HashMap<(String, ProbeKind), bool>,
}

impl ProbeResults {
    /// The verdict, `None` before the first.
    pub fn get(&self, id: &str, kind: ProbeKind) -> Option<bool> {
        self.results.get(&(id.to_owned(), kind)).copied()
    }

    /// Notes a verdict; true when it changed.
    pub fn set(&mut self, id: &str, kind: ProbeKind, success: bool) -> bool {
        self.results.insert((id.to_owned(), kind), success) != Some(success)
    }

    /// Drops the verdicts on containers that are gone.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.results.retain(|(id, _), _| keep(id));
    }
}

/// Why a container is not running although it should: `state.waiting`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitReason {
    /// `CrashLoopBackOff`, `ErrImagePull`, ...
    pub reason: String,
    /// For people.
    pub message: String,
}

/// Start failures by container name.
pub type WaitReasons = BTreeMap<String, WaitReason>;

/// API time of a runtime's time, whole seconds as the API has them.
pub fn api_time(time: SystemTime) -> Time {
    let timestamp = Timestamp::try_from(time).unwrap_or(Timestamp::UNIX_EPOCH);
    Time(Timestamp::from_second(timestamp.as_second()).unwrap_or(Timestamp::UNIX_EPOCH))
}
