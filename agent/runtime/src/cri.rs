//! The types of the runtime's calls; names and meanings of CRI v1.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::RuntimeResult;

/// Name and version of a runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeVersion {
    pub runtime_name: String,
    pub runtime_version: String,
}

/// Readiness of the runtime. A message says why when a condition is not met.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeStatus {
    pub runtime_ready: bool,
    pub network_ready: bool,
    pub message: String,
    /// Why pods cannot have a user namespace; `None` when they can (`RuntimeHandlerFeatures.user_namespaces` in CRI).
    pub no_user_namespaces: Option<String>,
    /// The handlers that a RuntimeClass may name, as far as they are known.
    pub handlers: Vec<String>,
}

/// Identity of a pod's sandbox; `attempt` counts the sandboxes made for one pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodSandboxMetadata {
    pub name: String,
    pub uid: String,
    pub namespace: String,
    pub attempt: u32,
}

/// Identity of a container in its pod; `attempt` counts its restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerMetadata {
    pub name: String,
    pub attempt: u32,
}

/// What a pod's sandbox should be.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodSandboxConfig {
    pub metadata: PodSandboxMetadata,
    /// Set as the UTS hostname unless the pod uses the host's network.
    pub hostname: String,
    /// Absolute folder below which the containers' `log_path`s lie, `/var/log/pods/<ns>_<name>_<uid>` upstream.
    pub log_directory: PathBuf,
    /// Resolver settings. The kubelet mounts the file it writes as `/etc/resolv.conf`; kept for CRI runtimes.
    pub dns_config: DnsConfig,
    pub port_mappings: Vec<PortMapping>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub linux: LinuxPodSandboxConfig,
    /// The handler of the pod's RuntimeClass; empty for the node's default.
    pub runtime_handler: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DnsConfig {
    pub servers: Vec<String>,
    pub searches: Vec<String>,
    pub options: Vec<String>,
}

/// Protocol of a port mapping.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Protocol {
    #[default]
    Tcp,
    Udp,
    Sctp,
}

/// A `hostPort`: `host_ip` empty means every address of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortMapping {
    pub protocol: Protocol,
    pub container_port: u16,
    pub host_port: u16,
    pub host_ip: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinuxPodSandboxConfig {
    /// The pod's cgroup, relative to the controllers' roots: `coracle-<id>/kubepods/<qos>/pod<uid>`.
    /// The runtime creates it (with the QoS levels above it) and removes it with the sandbox.
    pub cgroup_parent: String,
    pub namespace_options: NamespaceOptions,
    /// Namespaced sysctls, `kernel.shm_rmid_forced` or `net.ipv4.ip_local_port_range`.
    pub sysctls: BTreeMap<String, String>,
    /// Limits of the pod's cgroup as a whole.
    pub resources: LinuxContainerResources,
    /// One of its containers is privileged, which CRI runtimes must know in advance.
    pub privileged: bool,
    /// One of its containers adds the capability `NET_ADMIN`.
    pub net_admin: bool,
}

/// Whose namespace to use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NamespaceMode {
    /// One for all containers of the pod.
    #[default]
    Pod,
    /// One for each container (process ids only).
    Container,
    /// The node's.
    Node,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamespaceOptions {
    pub network: NamespaceMode,
    /// `Container` unless `shareProcessNamespace` (`Pod`) or `hostPID` (`Node`).
    pub pid: NamespaceMode,
    pub ipc: NamespaceMode,
    /// `Pod` when `hostUsers` is false: the runtime finds ids of the host for it. Excludes the node's other namespaces.
    pub user: NamespaceMode,
}

impl Default for NamespaceOptions {
    fn default() -> Self {
        Self {
            network: NamespaceMode::Pod,
            pid: NamespaceMode::Container,
            ipc: NamespaceMode::Pod,
            user: NamespaceMode::Node,
        }
    }
}

/// State of a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PodSandboxState {
    Ready,
    NotReady,
}

/// A sandbox as it is.
#[derive(Debug, Clone, PartialEq)]
pub struct PodSandboxStatus {
    pub id: String,
    pub metadata: PodSandboxMetadata,
    pub state: PodSandboxState,
    pub created_at: SystemTime,
    /// Addresses of the pod, primary first; empty with the host's network.
    pub ips: Vec<IpAddr>,
    /// Limits of the pod's cgroup as they were last set; without `cpu_shares` they are unknown.
    pub resources: LinuxContainerResources,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
}

/// Which sandboxes to list; `None` and empty match all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodSandboxFilter {
    pub id: Option<String>,
    pub pod_uid: Option<String>,
    pub state: Option<PodSandboxState>,
    pub label_selector: BTreeMap<String, String>,
}

impl PodSandboxFilter {
    /// Whether a sandbox is meant.
    pub fn matches(&self, status: &PodSandboxStatus) -> bool {
        self.id.as_ref().is_none_or(|id| *id == status.id)
            && self.pod_uid.as_ref().is_none_or(|uid| *uid == status.metadata.uid)
            && self.state.is_none_or(|state| state == status.state)
            && selects(&self.label_selector, &status.labels)
    }
}

/// True when `wanted` is a subset of `labels`.
fn selects(wanted: &BTreeMap<String, String>, labels: &BTreeMap<String, String>) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// What a container should be.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerConfig {
    pub metadata: ContainerMetadata,
    /// Id (`sha256:…`) of an image in the store, as answered by `Images::resolve`.
    pub image: String,
    /// The reference the user wrote; only reported back.
    pub user_specified_image: String,
    /// Replaces the image's entrypoint when not empty; then the image's arguments are not used either.
    pub command: Vec<String>,
    /// Replaces the image's arguments when not empty.
    pub args: Vec<String>,
    /// Empty: the image's, else `/`.
    pub working_dir: String,
    /// Later entries win; the image's environment comes first.
    pub envs: Vec<KeyValue>,
    pub mounts: Vec<Mount>,
    pub devices: Vec<Device>,
    /// Qualified names, such as `nvidia.com/gpu=0`; see [`crate::cdi`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cdi_devices: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    /// Relative to the sandbox's `log_directory`: `<container>/<attempt>.log`.
    pub log_path: PathBuf,
    /// Keep a standard input open for `attach`.
    pub stdin: bool,
    /// Close standard input when the first attached client has gone.
    pub stdin_once: bool,
    pub tty: bool,
    /// Signal that asks the container to stop (`SIGTERM`, `SIGRTMIN+3`, `15`); empty: the image's, else `SIGTERM`.
    pub stop_signal: String,
    pub linux: LinuxContainerConfig,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    pub key: String,
    pub value: String,
}

/// How mounts travel between the node and a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountPropagation {
    #[default]
    Private,
    HostToContainer,
    Bidirectional,
}

/// A bind mount of a file or folder of the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mount {
    pub container_path: String,
    pub host_path: PathBuf,
    pub readonly: bool,
    /// With `readonly`: the mounts below become read-only too (`recursiveReadOnly`).
    pub recursive_read_only: bool,
    pub propagation: MountPropagation,
    /// From the volume's `mountOptions`. CRI has no field for them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
    /// It is a claim or other storage that is meant for the application's data. CRI has no field for this.
    #[serde(skip)]
    pub is_persistent: bool,
}

impl Mount {
    /// Whether it receives the data of an image's `VOLUME` below it.
    #[must_use]
    pub fn keeps_writes(&self) -> bool {
        self.is_persistent && !self.readonly
    }
}

/// A device node of the node, or a folder of them, made available; `permissions` of `r`, `w`, `m`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Device {
    pub container_path: String,
    pub host_path: PathBuf,
    pub permissions: String,
    /// It belongs to the container's user and group, not to its owner on the node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_users: bool,
}

impl Device {
    /// Whether a text is valid as [`Device::permissions`], where none stands for all.
    #[must_use]
    pub fn are_permissions(text: &str) -> bool {
        text.len() <= 3 && text.chars().all(|letter| "rwm".contains(letter))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinuxContainerConfig {
    pub resources: LinuxContainerResources,
    pub security_context: LinuxContainerSecurityContext,
}

/// Cgroup limits; `None` leaves the kernel's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinuxContainerResources {
    /// Microseconds.
    pub cpu_period: Option<u64>,
    /// Microseconds of CPU time per period; -1 is no limit.
    pub cpu_quota: Option<i64>,
    /// Relative weight, 2..=262144 (cgroup v1 scale; converted for v2).
    pub cpu_shares: Option<u64>,
    /// Bytes; -1 is no limit.
    pub memory_limit_in_bytes: Option<i64>,
    /// Bytes of memory and swap together; -1 is no limit.
    pub memory_swap_limit_in_bytes: Option<i64>,
    /// -1000..=1000; raised to what the host allows when it forbids lowering.
    pub oom_score_adj: Option<i64>,
    pub cpuset_cpus: String,
    pub cpuset_mems: String,
    /// Page size (`2MB`) to bytes.
    pub hugepage_limits: BTreeMap<String, u64>,
    pub pids_limit: Option<i64>,
    /// Raw cgroup v2 files (`memory.high`), ignored on v1.
    pub unified: BTreeMap<String, String>,
}

impl LinuxContainerResources {
    /// Takes what an update sets, and keeps the rest.
    pub fn merge(&mut self, new: &Self) {
        self.cpu_period = new.cpu_period.or(self.cpu_period);
        self.cpu_quota = new.cpu_quota.or(self.cpu_quota);
        self.cpu_shares = new.cpu_shares.or(self.cpu_shares);
        self.memory_limit_in_bytes = new.memory_limit_in_bytes.or(self.memory_limit_in_bytes);
        self.memory_swap_limit_in_bytes = new.memory_swap_limit_in_bytes.or(self.memory_swap_limit_in_bytes);
        self.oom_score_adj = new.oom_score_adj.or(self.oom_score_adj);
        self.pids_limit = new.pids_limit.or(self.pids_limit);
        for (known, new) in [(&mut self.cpuset_cpus, &new.cpuset_cpus), (&mut self.cpuset_mems, &new.cpuset_mems)] {
            if !new.is_empty() {
                known.clone_from(new);
            }
        }
        self.hugepage_limits.extend(new.hugepage_limits.clone());
        self.unified.extend(new.unified.clone());
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinuxContainerSecurityContext {
    pub capabilities: Capabilities,
    pub privileged: bool,
    pub namespace_options: NamespaceOptions,
    /// Id of a running container whose process ids this one shares, whatever `namespace_options.pid` says.
    pub pid_target: Option<String>,
    /// Wins over `run_as_username`; both unset: the image's user.
    pub run_as_user: Option<i64>,
    pub run_as_group: Option<i64>,
    /// A name in the image's `/etc/passwd`.
    pub run_as_username: String,
    pub readonly_rootfs: bool,
    pub supplemental_groups: Vec<i64>,
    pub supplemental_groups_policy: SupplementalGroupsPolicy,
    pub no_new_privs: bool,
    /// `None`: the runtime's default list (`procMount: Default`); an empty list masks nothing (`Unmasked`).
    pub masked_paths: Option<Vec<String>>,
    pub readonly_paths: Option<Vec<String>>,
    pub seccomp: SecurityProfile,
    /// `None`: the node's default profile if it has one.
    pub apparmor: Option<AppArmorProfile>,
    /// `None`: the container runs in the agent's context.
    pub selinux: Option<SelinuxOptions>,
}

/// Whether groups of the image's `/etc/group` are added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SupplementalGroupsPolicy {
    #[default]
    Merge,
    Strict,
}

/// Names with or without `CAP_`; `ALL` is understood.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Capabilities {
    pub add_capabilities: Vec<String>,
    pub drop_capabilities: Vec<String>,
}

/// A seccomp profile. Kubernetes' default is `Unconfined` unless the kubelet's configuration says otherwise.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityProfile {
    RuntimeDefault,
    #[default]
    Unconfined,
    /// Absolute path of a JSON profile on the node.
    Localhost(PathBuf),
}

/// Parts of an SELinux context; empty ones are the policy's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SelinuxOptions {
    pub user: String,
    pub role: String,
    pub type_: String,
    pub level: String,
}

/// An AppArmor profile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppArmorProfile {
    RuntimeDefault,
    Unconfined,
    /// Name of a profile that is loaded into the node's kernel.
    Localhost(String),
}

/// State of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerState {
    Created,
    Running,
    Exited,
    Unknown,
}

/// A container as it is.
#[derive(Debug, Clone, PartialEq)]
pub struct ContainerStatus {
    pub id: String,
    pub sandbox_id: String,
    pub metadata: ContainerMetadata,
    pub state: ContainerState,
    pub created_at: SystemTime,
    pub started_at: Option<SystemTime>,
    pub finished_at: Option<SystemTime>,
    /// 128 + signal when killed by one.
    pub exit_code: i32,
    /// Signal that ended it, 0 when none did.
    pub signal: i32,
    /// `Completed`, `Error`, `OOMKilled`, `StartError`, `ContainerStatusUnknown`; empty while it runs.
    pub reason: String,
    pub message: String,
    pub image: String,
    pub image_id: String,
    /// The image's first digest reference, as in `status.containerStatuses[].imageID`; else the image id.
    pub image_ref: String,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub mounts: Vec<Mount>,
    pub log_path: PathBuf,
    pub resources: LinuxContainerResources,
    /// Process id on the node while it runs.
    pub pid: Option<i32>,
    /// Effective user, group and supplementary groups.
    pub user: Option<ContainerUser>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerUser {
    pub uid: u32,
    pub gid: u32,
    pub supplemental_groups: Vec<u32>,
}

/// Which containers to list; `None` and empty match all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerFilter {
    pub id: Option<String>,
    pub sandbox_id: Option<String>,
    pub state: Option<ContainerState>,
    pub label_selector: BTreeMap<String, String>,
}

impl ContainerFilter {
    /// Whether a container is meant.
    pub fn matches(&self, status: &ContainerStatus) -> bool {
        self.id.as_ref().is_none_or(|id| *id == status.id)
            && self.state.is_none_or(|state| state == status.state)
            && self.may_match(&status.sandbox_id, &status.labels)
    }

    /// The part of [`matches`](Self::matches) that needs no status.
    pub(crate) fn may_match(&self, sandbox: &str, labels: &BTreeMap<String, String>) -> bool {
        self.sandbox_id.as_ref().is_none_or(|id| id == sandbox) && selects(&self.label_selector, labels)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecSyncResponse {
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
    pub exit_code: i32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecRequest {
    pub container_id: String,
    pub command: Vec<String>,
    pub tty: bool,
    pub stdin: bool,
    pub stdout: bool,
    /// Not possible together with `tty`, where both streams are one.
    pub stderr: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttachRequest {
    pub container_id: String,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

/// Size of a terminal in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    pub width: u16,
    pub height: u16,
}

pub type BoxRead = Pin<Box<dyn AsyncRead + Send>>;
pub type BoxWrite = Pin<Box<dyn AsyncWrite + Send>>;
/// A connection to a port of a pod.
pub type PortConnection = tokio::io::Join<BoxRead, BoxWrite>;

/// The caller's ends of an exec or attach. Streams that were not requested are `None`.
pub struct StreamSession {
    /// Shut it down (or drop it) to give the process end of file.
    pub stdin: Option<BoxWrite>,
    pub stdout: Option<BoxRead>,
    pub stderr: Option<BoxRead>,
    /// Ignored without a terminal.
    pub resize: mpsc::Sender<TerminalSize>,
    /// Ends with the exit code of the command (exec) or the container (attach). Dropping it ends the session; output
    /// may still be in the streams when it completes.
    pub exit: BoxFuture<'static, RuntimeResult<i32>>,
}

/// Statistics of one container, read from its cgroup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerStats {
    pub id: String,
    pub metadata: ContainerMetadata,
    pub labels: BTreeMap<String, String>,
    pub usage: CgroupStats,
    /// Bytes and inodes of the writable layer.
    pub writable_layer: FilesystemUsage,
    /// Bytes and inodes of the log files.
    pub logs: FilesystemUsage,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FilesystemUsage {
    pub used_bytes: u64,
    pub inodes_used: u64,
}

/// What a cgroup counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CgroupStats {
    /// Below the root of the hierarchy; `None` if the numbers have another source.
    pub path: Option<String>,
    pub at: SystemTime,
    /// Cumulated CPU time.
    pub cpu: Duration,
    /// Periods in which a limit of CPU time was in force, and those of them in which it was reached.
    pub quota_periods: u64,
    pub throttled_periods: u64,
    /// Processes that the kernel has killed for lack of memory.
    pub oom_kills: u64,
    pub memory_usage_bytes: u64,
    /// Usage less inactive file pages: what eviction measures.
    pub memory_working_set_bytes: u64,
    pub memory_rss_bytes: u64,
    pub memory_swap_bytes: u64,
    /// `None` without a limit.
    pub memory_limit_bytes: Option<u64>,
    pub page_faults: u64,
    pub major_page_faults: u64,
    pub process_count: u64,
    pub block_io: super::block_io::BlockIo,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodSandboxStats {
    pub id: String,
    pub metadata: PodSandboxMetadata,
    pub usage: CgroupStats,
    pub network: Vec<NetworkInterfaceUsage>,
    pub containers: Vec<ContainerStats>,
    /// Where the node has the pod's own `/dev/shm`, if the runtime reports that.
    pub shared_memory: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkInterfaceUsage {
    pub name: String,
    pub rx_bytes: u64,
    pub rx_packets: u64,
    pub rx_errors: u64,
    pub rx_dropped: u64,
    pub tx_bytes: u64,
    pub tx_packets: u64,
    pub tx_errors: u64,
    pub tx_dropped: u64,
}

/// What happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerEventKind {
    ContainerCreated,
    ContainerStarted,
    ContainerStopped,
    ContainerDeleted,
    /// The sandbox is no longer ready although nobody stopped it (its shim died).
    SandboxLost,
}

/// Something changed; the receiver lists the state itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerEvent {
    pub kind: ContainerEventKind,
    pub sandbox_id: String,
    pub pod_uid: String,
    /// Empty for events of the sandbox.
    pub container_id: String,
    pub at: SystemTime,
}
