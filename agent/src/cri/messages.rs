//! The messages of `runtime.v1` in `k8s.io/cri-api`, with the fields that are used.
//!
//! Enumerations are their numbers. Messages of one field share a type: [`Text`] is every request that is only an id, and every
//! response that is only an id or a URL.

pub type Map = std::collections::BTreeMap<String, String>;

/// Each field is `number name: type [protobuf type]`.
#[macro_export]
macro_rules! messages {
    ($($name:ident { $($tag:tt $field:ident: $type:ty [$($kind:tt)+])+ })+) => {$(
        #[derive(Clone, PartialEq, prost::Message)]
        pub struct $name {
            $(#[prost($($kind)+, tag = $tag)] pub $field: $type,)+
        }
    )+};
}

messages! {
    VersionRequest { 1 version: String [string] }
    VersionResponse {
        2 runtime_name: String [string]
        3 runtime_version: String [string]
    }
    StatusRequest { 1 verbose: bool [bool] }
    StatusResponse {
        1 status: Option<RuntimeStatus> [message, optional]
        2 info: Map [btree_map = "string, string"]
        3 runtime_handlers: Vec<RuntimeHandler> [message, repeated]
        4 features: Option<RuntimeFeatures> [message, optional]
    }
    RuntimeStatus { 1 conditions: Vec<RuntimeCondition> [message, repeated] }
    RuntimeCondition {
        1 kind: String [string]
        2 status: bool [bool]
        4 message: String [string]
    }
    RuntimeHandler {
        1 name: String [string]
        2 features: Option<RuntimeHandlerFeatures> [message, optional]
    }
    RuntimeHandlerFeatures { 1 recursive_read_only_mounts: bool [bool] }
    RuntimeFeatures { 1 supplemental_groups_policy: bool [bool] }
    RuntimeConfigResponse { 1 linux: Option<EnumValue> [message, optional] }
    Text { 1 value: String [string] }
    EnumValue { 1 value: i32 [int32] }
    Int64Value { 1 value: i64 [int64] }
    UInt64Value { 1 value: u64 [uint64] }
    StatusQuery {
        1 id: String [string]
        2 verbose: bool [bool]
    }
    RunPodSandboxRequest {
        1 config: Option<PodSandboxConfig> [message, optional]
        2 runtime_handler: String [string]
    }
    PodSandboxConfig {
        1 metadata: Option<PodSandboxMetadata> [message, optional]
        2 hostname: String [string]
        3 log_directory: String [string]
        4 dns_config: Option<DnsConfig> [message, optional]
        5 port_mappings: Vec<PortMapping> [message, repeated]
        6 labels: Map [btree_map = "string, string"]
        7 annotations: Map [btree_map = "string, string"]
        8 linux: Option<LinuxPodSandboxConfig> [message, optional]
    }
    PodSandboxMetadata {
        1 name: String [string]
        2 uid: String [string]
        3 namespace: String [string]
        4 attempt: u32 [uint32]
    }
    DnsConfig {
        1 servers: Vec<String> [string, repeated]
        2 searches: Vec<String> [string, repeated]
        3 options: Vec<String> [string, repeated]
    }
    PortMapping {
        1 protocol: i32 [int32]
        2 container_port: i32 [int32]
        3 host_port: i32 [int32]
        4 host_ip: String [string]
    }
    LinuxPodSandboxConfig {
        1 cgroup_parent: String [string]
        2 security_context: Option<LinuxSandboxSecurityContext> [message, optional]
        3 sysctls: Map [btree_map = "string, string"]
        5 resources: Option<LinuxContainerResources> [message, optional]
    }
    LinuxSandboxSecurityContext {
        1 namespace_options: Option<NamespaceOption> [message, optional]
        6 privileged: bool [bool]
        9 seccomp: Option<SecurityProfile> [message, optional]
    }
    NamespaceOption {
        1 network: i32 [int32]
        2 pid: i32 [int32]
        3 ipc: i32 [int32]
        4 target_id: String [string]
    }
    SecurityProfile {
        1 profile_type: i32 [int32]
        2 localhost_ref: String [string]
    }
    ListPodSandboxRequest { 1 filter: Option<PodSandboxFilter> [message, optional] }
    PodSandboxFilter {
        1 id: String [string]
        3 label_selector: Map [btree_map = "string, string"]
    }
    ListPodSandboxResponse { 1 items: Vec<PodSandbox> [message, repeated] }
    PodSandbox {
        1 id: String [string]
        2 metadata: Option<PodSandboxMetadata> [message, optional]
        3 state: i32 [int32]
    }
    PodSandboxStatusResponse {
        1 status: Option<PodSandboxStatus> [message, optional]
        2 info: Map [btree_map = "string, string"]
    }
    PodSandboxStatus {
        2 metadata: Option<PodSandboxMetadata> [message, optional]
        3 state: i32 [int32]
        4 created_at: i64 [int64]
        5 network: Option<PodSandboxNetworkStatus> [message, optional]
        7 labels: Map [btree_map = "string, string"]
        8 annotations: Map [btree_map = "string, string"]
    }
    PodSandboxNetworkStatus {
        1 ip: String [string]
        2 additional_ips: Vec<Text> [message, repeated]
    }
    CreateContainerRequest {
        1 pod_sandbox_id: String [string]
        2 config: Option<ContainerConfig> [message, optional]
        3 sandbox_config: Option<PodSandboxConfig> [message, optional]
    }
    ContainerConfig {
        1 metadata: Option<ContainerMetadata> [message, optional]
        2 image: Option<ImageSpec> [message, optional]
        3 command: Vec<String> [string, repeated]
        4 args: Vec<String> [string, repeated]
        5 working_dir: String [string]
        6 envs: Vec<KeyValue> [message, repeated]
        7 mounts: Vec<Mount> [message, repeated]
        8 devices: Vec<Device> [message, repeated]
        9 labels: Map [btree_map = "string, string"]
        10 annotations: Map [btree_map = "string, string"]
        11 log_path: String [string]
        12 stdin: bool [bool]
        13 stdin_once: bool [bool]
        14 tty: bool [bool]
        15 linux: Option<LinuxContainerConfig> [message, optional]
        17 cdi_devices: Vec<Text> [message, repeated]
    }
    ContainerMetadata {
        1 name: String [string]
        2 attempt: u32 [uint32]
    }
    KeyValue {
        1 key: String [string]
        2 value: String [string]
    }
    Mount {
        1 container_path: String [string]
        2 host_path: String [string]
        3 readonly: bool [bool]
        4 selinux_relabel: bool [bool]
        5 propagation: i32 [int32]
        8 recursive_read_only: bool [bool]
    }
    Device {
        1 container_path: String [string]
        2 host_path: String [string]
        3 permissions: String [string]
    }
    LinuxContainerConfig {
        1 resources: Option<LinuxContainerResources> [message, optional]
        2 security_context: Option<LinuxContainerSecurityContext> [message, optional]
    }
    LinuxContainerResources {
        1 cpu_period: u64 [uint64]
        2 cpu_quota: i64 [int64]
        3 cpu_shares: u64 [uint64]
        4 memory_limit_in_bytes: i64 [int64]
        5 oom_score_adj: i64 [int64]
        6 cpuset_cpus: String [string]
        7 cpuset_mems: String [string]
        8 hugepage_limits: Vec<HugepageLimit> [message, repeated]
        9 unified: Map [btree_map = "string, string"]
        10 memory_swap_limit_in_bytes: i64 [int64]
    }
    HugepageLimit {
        1 page_size: String [string]
        2 limit: u64 [uint64]
    }
    LinuxContainerSecurityContext {
        1 capabilities: Option<Capability> [message, optional]
        2 privileged: bool [bool]
        3 namespace_options: Option<NamespaceOption> [message, optional]
        4 selinux_options: Option<SelinuxOption> [message, optional]
        5 run_as_user: Option<Int64Value> [message, optional]
        6 run_as_username: String [string]
        7 readonly_rootfs: bool [bool]
        8 supplemental_groups: Vec<i64> [int64, repeated]
        11 no_new_privs: bool [bool]
        12 run_as_group: Option<Int64Value> [message, optional]
        13 masked_paths: Vec<String> [string, repeated]
        14 readonly_paths: Vec<String> [string, repeated]
        15 seccomp: Option<SecurityProfile> [message, optional]
        16 apparmor: Option<SecurityProfile> [message, optional]
        17 supplemental_groups_policy: i32 [int32]
    }
    Capability {
        1 add_capabilities: Vec<String> [string, repeated]
        2 drop_capabilities: Vec<String> [string, repeated]
    }
    SelinuxOption {
        1 user: String [string]
        2 role: String [string]
        3 kind: String [string]
        4 level: String [string]
    }
    StopContainerRequest {
        1 container_id: String [string]
        2 timeout: u64 [uint64]
    }
    UpdateContainerResourcesRequest {
        1 container_id: String [string]
        2 linux: Option<LinuxContainerResources> [message, optional]
    }
    ListContainersRequest { 1 filter: Option<ContainerFilter> [message, optional] }
    ContainerFilter {
        1 id: String [string]
        3 pod_sandbox_id: String [string]
        4 label_selector: Map [btree_map = "string, string"]
    }
    ListContainersResponse { 1 containers: Vec<Container> [message, repeated] }
    Container {
        1 id: String [string]
        2 pod_sandbox_id: String [string]
        4 image: Option<ImageSpec> [message, optional]
        5 image_ref: String [string]
        6 state: i32 [int32]
        8 labels: Map [btree_map = "string, string"]
    }
    ContainerStatusResponse { 1 status: Option<ContainerStatus> [message, optional] }
    ContainerStatus {
        2 metadata: Option<ContainerMetadata> [message, optional]
        3 state: i32 [int32]
        4 created_at: i64 [int64]
        5 started_at: i64 [int64]
        6 finished_at: i64 [int64]
        7 exit_code: i32 [int32]
        9 image_ref: String [string]
        10 reason: String [string]
        11 message: String [string]
        12 labels: Map [btree_map = "string, string"]
        13 annotations: Map [btree_map = "string, string"]
        14 mounts: Vec<Mount> [message, repeated]
        15 log_path: String [string]
        16 resources: Option<ContainerResources> [message, optional]
        18 user: Option<ContainerUser> [message, optional]
    }
    ContainerResources { 1 linux: Option<LinuxContainerResources> [message, optional] }
    ContainerUser { 1 linux: Option<LinuxContainerUser> [message, optional] }
    LinuxContainerUser {
        1 uid: u32 [uint32]
        2 gid: u32 [uint32]
        3 supplemental_groups: Vec<u32> [uint32, repeated]
    }
    ExecSyncRequest {
        1 container_id: String [string]
        2 cmd: Vec<String> [string, repeated]
        3 timeout: u64 [uint64]
    }
    ExecSyncResponse {
        1 stdout: Vec<u8> [bytes = "vec"]
        2 stderr: Vec<u8> [bytes = "vec"]
        3 exit_code: i32 [int32]
    }
    ExecRequest {
        1 container_id: String [string]
        2 cmd: Vec<String> [string, repeated]
        3 tty: bool [bool]
        4 stdin: bool [bool]
        5 stdout: bool [bool]
        6 stderr: bool [bool]
    }
    AttachRequest {
        1 container_id: String [string]
        2 stdin: bool [bool]
        3 tty: bool [bool]
        4 stdout: bool [bool]
        5 stderr: bool [bool]
    }
    ListContainerStatsRequest { 1 filter: Option<ContainerStatsFilter> [message, optional] }
    ContainerStatsFilter {
        1 id: String [string]
        3 label_selector: Map [btree_map = "string, string"]
    }
    ListContainerStatsResponse { 1 stats: Vec<ContainerStats> [message, repeated] }
    ContainerStats {
        1 id: Option<Text> [message, optional]
        2 cpu: Option<CpuUsage> [message, optional]
        3 memory: Option<MemoryUsage> [message, optional]
        4 writable_layer: Option<FilesystemUsage> [message, optional]
    }
    CpuUsage { 2 usage_core_nano_seconds: Option<UInt64Value> [message, optional] }
    MemoryUsage {
        2 working_set_bytes: Option<UInt64Value> [message, optional]
        4 usage_bytes: Option<UInt64Value> [message, optional]
        5 rss_bytes: Option<UInt64Value> [message, optional]
    }
    FilesystemUsage {
        2 mountpoint: Option<Text> [message, optional]
        3 used_bytes: Option<UInt64Value> [message, optional]
        4 inodes_used: Option<UInt64Value> [message, optional]
    }
    ImageSpec {
        1 image: String [string]
        18 user_specified_image: String [string]
    }
    ImageRequest {
        1 image: Option<ImageSpec> [message, optional]
        2 verbose: bool [bool]
    }
    PullImageRequest {
        1 image: Option<ImageSpec> [message, optional]
        2 auth: Option<AuthConfig> [message, optional]
    }
    AuthConfig {
        1 username: String [string]
        2 password: String [string]
        4 server_address: String [string]
        5 identity_token: String [string]
    }
    ListImagesResponse { 1 images: Vec<Image> [message, repeated] }
    ImageStatusResponse {
        1 image: Option<Image> [message, optional]
        2 info: Map [btree_map = "string, string"]
    }
    Image {
        1 id: String [string]
        2 repo_tags: Vec<String> [string, repeated]
        3 repo_digests: Vec<String> [string, repeated]
        4 size: u64 [uint64]
        5 uid: Option<Int64Value> [message, optional]
        6 username: String [string]
        8 pinned: bool [bool]
    }
    ImageFsInfoResponse { 1 image_filesystems: Vec<FilesystemUsage> [message, repeated] }
}

// Of `containerd.services.containers.v1`.
messages! {
    GetRecordResponse { 1 container: Option<Record> [message, optional] }
    UpdateRecordRequest {
        1 container: Option<Record> [message, optional]
        2 update_mask: Option<Text> [message, optional]
    }
    Record {
        1 id: String [string]
        5 spec: Option<Any> [message, optional]
    }
    Any {
        1 type_url: String [string]
        2 value: Vec<u8> [bytes = "vec"]
    }
}

impl From<&str> for Text {
    fn from(value: &str) -> Self {
        Self { value: value.to_owned() }
    }
}

/// `PodSandboxState`.
pub const SANDBOX_READY: i32 = 0;
/// `CgroupDriver`.
pub const SYSTEMD: i32 = 0;
