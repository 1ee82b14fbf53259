//! What the command line decided for this node.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use coracle_common::findings::Findings;
use coracle_common::overlay::OverlayBackend;
use coracle_host::contact::Contact;
use coracle_host::secret_file::Seal;
use coracle_images::ImageOptions;
use coracle_network::detours::Detours;
pub use coracle_runtime::qos::CPU_PERIOD;
use coracle_volumes::VolumeOptions;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Taint;
use tokio::sync::watch;

use crate::admission::sysctl::SysctlPattern;
use crate::devices::DeviceOptions;
use crate::eviction::signals::Thresholds;
use crate::node::address::NodeAddresses;
use crate::node::reserves::Reserves;
use crate::shutdown::GracePeriods;

/// The logs of containers and of the machine. Defaults are the kubelet's, but for the folder: instances must not share one by accident.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogOptions {
    /// Folder with one folder for each pod; none: below the data directory.
    pub dir: Option<PathBuf>,
    /// Size in bytes at which a container's log is rotated.
    pub max_bytes: u64,
    /// How many files of a container's log are kept.
    pub max_files: u32,
    /// Bytes of the logs of deleted pods that are kept.
    pub deleted_max_bytes: u64,
    /// `/logs/` serves the machine's `/var/log`.
    pub serves_system_logs: bool,
    /// It also takes `?query=`.
    pub serves_system_log_queries: bool,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            dir: None,
            max_bytes: 10 << 20,
            max_files: 5,
            deleted_max_bytes: 128 << 20,
            serves_system_logs: true,
            serves_system_log_queries: false,
        }
    }
}

/// What runs the containers of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuntimeChoice {
    /// The OCI runtimes that pods may use instead of the built-in one.
    pub handlers: coracle_runtime::oci::Handlers,
    /// The socket of a CRI runtime, which replaces the built-in one.
    pub endpoint: Option<PathBuf>,
    /// The socket of its image service, if that is another one.
    pub image_endpoint: Option<PathBuf>,
    /// What precedes `://` in the ids of new containers, if the user has chosen it.
    pub id_prefix: Option<String>,
}

/// The checked configuration of one agent. Values are used as they are; the command line has validated them.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// The instance's data directory (`/var/lib/coracle`); the agent's own state lives in `agent/` below it.
    pub data_dir: PathBuf,
    /// `metadata.name` of this node.
    pub node_name: String,
    /// Addresses to register; empty means the address the default route uses, else the first global one, as they change.
    pub node_ips: Vec<IpAddr>,
    /// The node's addresses, when the server in this process follows them already.
    pub node_addresses: Option<NodeAddresses>,
    /// `--node-external-ip`: addresses of type ExternalIP in the node's status.
    pub node_external_ips: Vec<IpAddr>,
    /// `--node-internal-dns` and `--node-external-dns`, each with its type of address.
    pub node_dns_names: Vec<(&'static str, String)>,
    /// `--provider-id`, set when the node registers.
    pub provider_id: Option<String>,
    /// A cloud controller manager initializes the node (`--cloud-provider external`).
    pub has_cloud_provider: bool,
    /// `node_ips` come from the command line, not from the machine.
    pub are_node_ips_given: bool,
    /// Devices belong to the user and group of their container (`--nonroot-devices`).
    pub nonroot_devices: bool,
    /// Where the devices of pods come from.
    pub devices: DeviceOptions,
    /// What runs the containers.
    pub runtime: RuntimeChoice,
    /// `--node-label`, set when the node registers.
    pub node_labels: Vec<(String, String)>,
    /// `--node-taint`, set when the node registers.
    pub node_taints: Vec<Taint>,
    /// Address ranges of pods, one per family.
    pub cluster_cidr: Vec<IpNet>,
    /// Address ranges of Services, one per family.
    pub service_cidr: Vec<IpNet>,
    /// Addresses of the cluster DNS; the responder binds them and pods get them.
    pub cluster_dns: Vec<IpAddr>,
    /// The DNS domain of the cluster, `cluster.local`.
    pub cluster_domain: String,
    /// The host's resolver configuration, followed by pods with `dnsPolicy: Default` and by the DNS relay.
    pub resolv_conf: PathBuf,
    /// Containers that name no seccomp profile get the runtime's default one (`--seccomp-default`).
    pub seccomp_default: bool,
    /// Containers run under the `seLinuxOptions` of their pods (`--selinux`).
    pub selinux: bool,
    /// What pods may set beside the safe sysctls (`--allowed-unsafe-sysctls`).
    pub allowed_unsafe_sysctls: Vec<SysctlPattern>,
    /// On a server, encrypts the Secrets that the node caches on disk.
    pub seal: Option<Arc<dyn Seal>>,
    /// Whether the node is alone.
    pub contact: Contact,
    /// It is set on an agent with `--metered`.
    pub metering: Option<crate::node::metering::Metering>,
    /// The shim's program; the agent runs it from memory.
    pub shim: &'static [u8],
    /// Program of the built-in image `coracle.local/hello`.
    pub hello: &'static [u8],
    /// Folder for volumes of the storage class `local-path` (`--default-local-storage-path`); none: `storage` in `data_dir`.
    pub storage_dir: Option<PathBuf>,
    /// The folder shared with CSI drivers (`--kubelet-root-dir`); none: `agent/kubelet` in `data_dir`.
    pub kubelet_root: Option<PathBuf>,
    /// Shared with the listeners, which belong to the process.
    pub metrics_ports: std::sync::Arc<crate::metrics::Ports>,
    /// Set when the node's network has started, for the server of this process.
    pub detours: Arc<OnceLock<watch::Receiver<Detours>>>,
    /// Where containers log, and how much of it is kept.
    pub logs: LogOptions,
    /// How many pods the node admits.
    pub max_pods: u32,
    /// How little the node may have left before it evicts pods (`--eviction-hard`).
    pub eviction: Thresholds,
    /// How long a pressure condition outlasts its shortage.
    pub pressure_transition: std::time::Duration,
    /// The longest delay before a container is restarted (`--max-container-restart-period`).
    pub max_restart_delay: std::time::Duration,
    /// What pods leave to the system and to this process.
    pub reserves: Reserves,
    /// Microseconds in which CPU limits are measured (`--cpu-cfs-quota-period`).
    pub cpu_period: u64,
    /// How long pods get to stop when the machine shuts down.
    pub shutdown: GracePeriods,
    /// `--fence-watchdog`.
    pub fence_watchdog: Option<PathBuf>,
    /// Run the service proxy (`false` with `--disable-kube-proxy`).
    pub service_proxy: bool,
    /// Enforce NetworkPolicies (`false` with `--disable-network-policy`).
    pub network_policy: bool,
    /// Keep accept rules in the host's iptables (`false` with `--disable firewall-rules`).
    pub firewall_rules: bool,
    /// The ingress proxy (`None` with `--disable ingress`).
    pub ingress: Option<coracle_common::ingress::Settings>,
    /// `--flannel-backend`: how pods of different nodes reach each other.
    pub backend: OverlayBackend,
    /// Where CNI plug-ins are found when that backend is `none`.
    pub cni: coracle_network::cni::Options,
    /// Run the DNS responder (`false` with `--disable coredns`).
    pub dns: bool,
    /// Where images come from and when they go.
    pub images: ImageOptions,
    /// Where lasting faults of this machine are recorded.
    pub findings: Findings,
    /// Serves the upgrades of an agent.
    pub upgrade: Option<crate::server::upgrade::UpgradeEndpoint>,
}

impl AgentConfig {
    /// The settings that concern volumes.
    pub fn volumes(&self) -> VolumeOptions {
        VolumeOptions {
            pods_dir: self.agent_dir().join("pods"),
            storage_dir: self.storage_dir.clone().unwrap_or_else(|| self.data_dir.join("storage")),
            kubelet_root: self.kubelet_root_dir(),
            resolv_conf: self.resolv_conf.clone(),
            memory_share: self.reserves.namespace_memory_share,
            selinux: self.selinux,
            seal: self.seal.clone(),
            contact: self.contact.clone(),
        }
    }

    /// Defaults of k3s for everything that has one.
    #[must_use]
    pub fn new(data_dir: PathBuf, node_name: String) -> Self {
        Self {
            data_dir,
            node_name,
            node_ips: Vec::new(),
            node_addresses: None,
            node_external_ips: Vec::new(),
            node_dns_names: Vec::new(),
            provider_id: None,
            has_cloud_provider: false,
            are_node_ips_given: false,
            nonroot_devices: false,
            devices: DeviceOptions::default(),
            runtime: RuntimeChoice::default(),
            node_labels: Vec::new(),
            node_taints: Vec::new(),
            cluster_cidr: "10.42.0.0/16".parse().into_iter().collect(),
            service_cidr: "10.43.0.0/16".parse().into_iter().collect(),
            cluster_dns: vec![IpAddr::from([10, 43, 0, 10])],
            cluster_domain: "cluster.local".to_owned(),
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            seccomp_default: true,
            selinux: false,
            allowed_unsafe_sysctls: Vec::new(),
            seal: None,
            contact: Contact::default(),
            metering: None,
            shim: &[],
            hello: &[],
            storage_dir: None,
            kubelet_root: None,
            metrics_ports: std::sync::Arc::default(),
            detours: Arc::default(),
            logs: LogOptions::default(),
            max_pods: 110,
            pressure_transition: crate::eviction::signals::TRANSITION_PERIOD,
            max_restart_delay: crate::lifecycle::backoff::MAX_RESTART_DELAY,
            eviction: Thresholds::default(),
            reserves: Reserves::default(),
            cpu_period: CPU_PERIOD,
            shutdown: GracePeriods::default(),
            fence_watchdog: None,
            service_proxy: true,
            network_policy: true,
            firewall_rules: true,
            ingress: None,
            backend: OverlayBackend::default(),
            cni: coracle_network::cni::Options::default(),
            dns: true,
            images: ImageOptions::default(),
            findings: Findings::default(),
            upgrade: None,
        }
    }

    /// Where the agent keeps its state.
    #[must_use]
    pub fn agent_dir(&self) -> PathBuf {
        self.data_dir.join("agent")
    }

    /// The folder shared with CSI drivers. The default is spelled as in the mount table.
    #[must_use]
    pub fn kubelet_root_dir(&self) -> PathBuf {
        let agent_dir = self.agent_dir();
        self.kubelet_root.clone().unwrap_or_else(|| agent_dir.canonicalize().unwrap_or(agent_dir).join("kubelet"))
    }

    /// Folder of the images and their unpacked layers.
    #[must_use]
    pub fn image_store_dir(&self) -> PathBuf {
        self.agent_dir().join("store")
    }

    /// Where pods have their folders of logs.
    #[must_use]
    pub fn pod_logs_dir(&self) -> PathBuf {
        self.logs.dir.clone().unwrap_or_else(|| self.private_pod_logs_dir())
    }

    /// Where they have them if no other folder is configured, or that one is a link.
    #[must_use]
    pub fn private_pod_logs_dir(&self) -> PathBuf {
        self.agent_dir().join("logs/pods")
    }
}
