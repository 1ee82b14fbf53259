//! The container runtime behind traits with the shape of CRI v1.
//!
//! The kubelet decides what should run; a [`Runtime`] makes it so and says what is. Names and meanings are those of
//! `k8s.io/cri-api/pkg/apis/runtime/v1`, so that a second implementation can speak CRI to containerd or CRI-O.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`service`] | the traits: sandboxes, containers, streams, statistics |
//! | [`cri`] | their types: sandbox and container configurations, statuses, statistics, events |
//! | `fake` | a runtime in memory, for tests without a kernel |
//! | [`embedded`] | the runtime inside the agent: its table of sandboxes and containers |
//! | `calls` | its implementation of the traits |
//! | `sandbox`, `container`, `stream`, `stats` | what those calls do |
//! | `disk_usage` | how much containers store, measured now and then |
//! | `device_nodes` | the devices of the node that a container gets |
//! | [`cdi`] | what a device of the Container Device Interface adds to a container |
//! | [`devices`] | which devices a cgroup of version 2 may open |
//! | `freeze`, [`pause`] | stopping containers, and whole pods, for a moment |
//! | [`purge()`] | removes an instance's runtime state, for `coracle uninstall` |
//! | [`record`] | the files from which a restarted agent recovers its state |
//! | [`shim`] | starts and calls a pod's shim |
//! | [`helper`] | this program run once more to create one container with libcontainer |
//! | [`oci`] | pods whose RuntimeClass names another OCI runtime |
//! | [`link_sysctls`] | sysctls that wait for the pod's link |
//! | `kubelet_process` | the process by which installers find the kubelet's root folder |
//! | `standby` | starts the process that keeps the sockets of the cluster DNS open |
//! | [`root_plan`], `root_setup` | volumes, masks and the read-only root, which the helper applies itself |
//! | [`mount_options`] | the options that the mount of a volume can have |
//! | `kernel_mounts`, `mount_flags` | mounts on kernels before 5.12, which lack `mount_setattr(2)` |
//! | `mount_point` | creating mount points behind the symbolic links of an image |
//! | [`image_volumes`] | an image's `VOLUME` folders: in the pod's persistent volumes, or as writable copies |
//! | `stage` | the root that the helper starts from when the pod has a user namespace |
//! | [`userns`] | ids of the host for pods with a user namespace; whether the node can do it |
//! | [`spec`] | the OCI specification of a container, as a pure function |
//! | [`capabilities`], [`seccomp`], [`user`] | parts of that specification |
//! | [`apparmor`], [`selinux`] | what the kernel's security modules are given about a container |
//! | [`block_io`] | reads and writes of a cgroup, by device |
//! | [`project_quota`] | size limits of folders on XFS and ext4 |
//! | [`cgroup`] | limits, statistics and the end of control groups: version 1, hybrid and 2 |
//! | [`cgroup_check`], [`swap`] | findings about missing controllers; the size of the swap, and Secrets that can be swapped out |
//! | [`watchdog`] | the device that resets a machine whose agent hangs |
//! | [`own_process`] | keeps this process responsive when memory runs out |
//! | [`program_pages`] | which pages of the binary stay resident |
//! | [`history`] | what is known of containers after a reboot |
//! | [`halt`] | ending containers and shims from outside the agent |
//! | [`layers`] | freeing the writable layers of containers that have exited |
//! | [`labels`] | labels and annotations on sandboxes and containers |
//! | [`qos`] | cgroup settings from requests, limits and the QoS class |
//! | [`memory_qos`] | protection of requested memory, and throttling below the limit |

pub mod apparmor;
pub mod block_io;
mod calls;
pub mod capabilities;
pub mod cdi;
pub mod cgroup;
pub mod cgroup_check;
mod container;
pub mod cri;
mod device_nodes;
pub mod devices;
mod disk_usage;
pub mod embedded;
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::expect_used, reason = "for tests")]
pub mod fake;
mod freeze;
pub mod halt;
pub mod helper;
pub mod history;
pub mod image_volumes;
mod kernel_mounts;
mod kubelet_process;
pub mod labels;
pub mod layers;
pub mod link_sysctls;
pub mod memory_qos;
mod mount_flags;
pub mod mount_options;
mod mount_point;
pub mod oci;
pub mod own_process;
pub mod pause;
pub mod program_pages;
pub mod project_quota;
mod purge;
pub mod qos;
pub mod record;
pub mod root_plan;
mod root_setup;
mod sandbox;
pub mod seccomp;
pub mod selinux;
pub mod service;
pub mod shim;
pub mod spec;
mod stage;
mod standby;
pub mod stats;
mod stream;
pub mod swap;
pub mod user;
pub mod userns;
pub mod watchdog;

pub use cri::*;
pub use embedded::{Embedded, RuntimeOptions};
pub use helper::helper_main_if_requested;
pub use purge::purge;
pub use sandbox::{network_request, sysctl_namespace};
pub use service::{ContainerManager, PodSandboxManager, Runtime, StatsProvider, StreamServer};

/// What a [`Runtime`] call answers with.
pub type RuntimeResult<T> = Result<T, RuntimeError>;

/// Why a runtime call failed. The texts reach users in pod events and container statuses.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RuntimeError {
    /// The sandbox or container does not exist (gRPC `NotFound` in CRI).
    #[error("{kind} {id:?} not found")]
    NotFound { kind: &'static str, id: String },
    /// The request itself cannot be honoured; trying again without changing it will not help.
    /// The kubelet reports it as `CreateContainerConfigError`.
    #[error("{0}")]
    Invalid(String),
    /// The object is not in a state that allows the call, such as exec in a stopped container.
    #[error("{0}")]
    WrongState(String),
    /// The image of a container is not in the store.
    #[error(transparent)]
    Image(#[from] coracle_image_format::ImageError),
    /// Attaching or detaching the pod's network failed.
    #[error("failed to set up sandbox network: {0}")]
    Network(String),
    /// The container could not be created; the kubelet reports it as `CreateContainerError`.
    #[error("failed to create container: {0}")]
    Create(String),
    /// The node waits for its first CNI configuration.
    #[error("network is not ready: NetworkPluginNotReady: install a CNI plug-in on the node, or set --disable cni")]
    NetworkNotReady,
    /// The program of the container could not be started; the kubelet reports it as `RunContainerError`.
    #[error("failed to start container: {0}")]
    Start(String),
    /// A command did not finish within its timeout and was killed.
    #[error("command {command:?} timed out")]
    Timeout { command: String },
    /// The pod's shim is gone or does not answer.
    #[error("the pod's shim is not responding")]
    Shim(#[source] std::io::Error),
    /// A file, mount or cgroup operation failed.
    #[error("{what}: {source}")]
    Io { what: String, source: std::io::Error },
}

impl RuntimeError {
    /// True when the object named in the call does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, RuntimeError::NotFound { .. })
    }
}
