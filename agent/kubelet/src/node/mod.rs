//! The Node object: capacity, addresses and conditions.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`address`] | the node's addresses while it runs |
//! | `cloud` | what a cloud controller manager sets in place of the node |
//! | [`full_volumes`] | measures the volumes of all pods periodically |
//! | `lease` | one renewal of its lease |
//! | [`memory_protection`] | memory QoS for the cgroups above the pods |
//! | [`metering`] | the reconnects of a metered node |
//! | [`reserves`] | resources reserved for the system |
//! | [`sync`] | keeps the Node object and its lease current |
//! | [`usage`] | current resource usage of the node and its pods |

pub mod address;
mod cloud;
pub mod full_volumes;
pub(crate) mod lease;
pub mod memory_protection;
pub mod metering;
pub mod reserves;
pub mod sync;
pub mod usage;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use coracle_apimachinery::metrics::KUBELET_PORT;
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::quantity::{Notation, Quantity as Amount};
use coracle_apimachinery::resource::{ApiResourceList, is_extended};
use coracle_apimachinery::{kubernetes, node_features};
use coracle_common::room;
use coracle_host::huge_pages::huge_pages;
use coracle_images::Image;
use coracle_runtime::cgroup::Hierarchy;
use coracle_runtime::{RuntimeStatus, RuntimeVersion};
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeFeatures,
    NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeSpec, NodeStatus, NodeSwapStatus, NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};

use super::eviction::signals::{self, Signal};
use crate::AgentConfig;

/// Images shown in the status.
const MAX_IMAGES: usize = 50;
/// Names shown of each.
const MAX_IMAGE_NAMES: usize = 5;

/// What the machine is; read once.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    /// CPUs.
    pub cpus: i64,
    /// Bytes of memory.
    pub memory: i64,
    /// Bytes of the file system that holds the data directory.
    pub storage: i64,
    /// Processes and threads that can exist at once.
    pub pids: i64,
    /// Sizes of huge pages (`2Mi`) to bytes set aside.
    pub huge_pages: Vec<(String, i64)>,
    /// Bytes of swap. Unlike the rest, it is read again for each status.
    pub swap: i64,
    info: NodeSystemInfo,
}

impl Machine {
    /// Reads `/proc`, `/sys` and `/etc`; what cannot be read stays empty.
    pub fn read(data_dir: &Path, runtime: &RuntimeVersion) -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let kernel =
            nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned()).unwrap_or_default();
        let os = text("/etc/os-release");
        let os_image =
            os.lines().find_map(|line| line.strip_prefix("PRETTY_NAME=")).unwrap_or("Linux").trim_matches('"');
        let machine_id = text("/etc/machine-id");
        let uuid = text("/sys/class/dmi/id/product_uuid");
        Self {
            info: NodeSystemInfo {
                architecture: architecture().to_owned(),
                boot_id: text("/proc/sys/kernel/random/boot_id"),
                container_runtime_version: format!("{}://{}", runtime.runtime_name, runtime.runtime_version),
                kernel_version: kernel,
                kube_proxy_version: String::new(),
                kubelet_version: kubernetes::GIT_VERSION.to_owned(),
                system_uuid: if uuid.is_empty() { machine_id.clone() } else { uuid },
                machine_id,
                operating_system: "linux".to_owned(),
                os_image: os_image.to_owned(),
                running_in_user_namespace: Some(is_user_namespace(&text("/proc/self/uid_map"))),
                swap: None,
            },
            ..Self::read_capacity(data_dir)
        }
    }

    /// The amounts alone. Inside a container, the limits of its cgroup bound them.
    pub fn read_capacity(data_dir: &Path) -> Self {
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let total = meminfo
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok());
        let cpus = nix::unistd::sysconf(nix::unistd::SysconfVar::_NPROCESSORS_ONLN).ok().flatten();
        let storage = room::measure(data_dir).map_or(0, |disk| i64::try_from(disk.capacity.bytes).unwrap_or(i64::MAX));
        let cgroups = Hierarchy::detect().ok();
        let least = |own: Option<u64>, limit: fn(&Hierarchy, &str) -> Option<u64>| {
            let limit = cgroups.as_ref().and_then(|cgroups| limit(cgroups, ""));
            own.into_iter().chain(limit).min().and_then(|amount| i64::try_from(amount).ok()).unwrap_or(0)
        };
        Self {
            cpus: cpus.and_then(|count| i32::try_from(count).ok()).map_or(1, i64::from),
            memory: least(total.map(|kibibytes| kibibytes * 1024), Hierarchy::memory_limit),
            storage,
            pids: least(signals::pid_capacity(), Hierarchy::pids_limit),
            huge_pages: huge_pages(),
            swap: coracle_runtime::swap::capacity(),
            info: NodeSystemInfo::default(),
        }
    }

    /// Bytes of memory that are set aside as huge pages.
    pub fn huge_page_bytes(&self) -> i64 {
        self.huge_pages.iter().map(|(_, bytes)| bytes).sum()
    }

    /// `status.capacity`.
    pub fn capacity(&self, max_pods: u32) -> ApiResourceList {
        let mut list = ApiResourceList::new();
        list.insert("cpu".to_owned(), Quantity(self.cpus.to_string()));
        list.insert("memory".to_owned(), Quantity(format!("{}Ki", self.memory / 1024)));
        list.insert("ephemeral-storage".to_owned(), Quantity(format!("{}Ki", self.storage / 1024)));
        list.insert("pods".to_owned(), Quantity(max_pods.to_string()));
        for (size, bytes) in &self.huge_pages {
            list.insert(format!("hugepages-{size}"), Amount::from_int(*bytes, Notation::Binary).into());
        }
        list
    }

    /// `status.allocatable`: the capacity less the reserves and what eviction keeps free.
    pub fn allocatable(&self, config: &AgentConfig) -> ApiResourceList {
        let share = config.reserves.pod_share(self);
        let above_threshold = |amount: i64, signal, capacity: i64| {
            let threshold = config.eviction.amount(signal, u64::try_from(capacity).unwrap_or(0));
            amount.saturating_sub_unsigned(threshold).max(0)
        };
        let memory = above_threshold(share.memory - self.huge_page_bytes(), Signal::Memory, self.memory);
        let storage = above_threshold(share.storage, Signal::NodeFs, self.storage);
        let mut list = self.capacity(config.max_pods);
        list.insert("cpu".to_owned(), Amount::from_milli(share.milli_cpu).into());
        list.insert("memory".to_owned(), Quantity(format!("{}Ki", memory / 1024)));
        list.insert("ephemeral-storage".to_owned(), Quantity(storage.to_string()));
        list
    }
}

/// The initial namespace maps all ids to themselves, and a kernel without user namespaces has no map.
fn is_user_namespace(uid_map: &str) -> bool {
    !uid_map.is_empty() && !uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

/// GOARCH's word.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// What the machine is short of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pressure {
    /// Of memory.
    pub memory: bool,
    /// Of room or inodes on a disk.
    pub disk: bool,
    /// Of process ids.
    pub pid: bool,
}

/// Everything a Node object follows from.
pub struct Input<'a> {
    /// Configuration.
    pub config: &'a AgentConfig,
    /// The machine.
    pub machine: &'a Machine,
    /// Its addresses.
    pub ips: &'a [IpAddr],
    /// Whether the runtime and the network work.
    pub runtime: Result<RuntimeStatus, String>,
    /// What the machine is short of.
    pub pressure: Pressure,
    /// Images in the store.
    pub images: &'a [Image],
    /// The status as it was, for the times of its conditions.
    pub old: Option<&'a NodeStatus>,
    /// The clock, whole seconds.
    pub now: Time,
}

/// Labels the kubelet owns, and those of the command line.
pub fn labels(config: &AgentConfig) -> BTreeMap<String, String> {
    let arch = architecture();
    let own = [
        ("beta.kubernetes.io/arch", arch),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/instance-type", "coracle"),
        ("kubernetes.io/arch", arch),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/hostname", config.node_name.as_str()),
        ("node.kubernetes.io/instance-type", "coracle"),
    ];
    let own = own.into_iter().filter(|(key, _)| !(config.has_cloud_provider && key.ends_with("/instance-type")));
    let own = own.map(|(key, value)| (key.to_owned(), value.to_owned()));
    own.chain(config.node_labels.iter().cloned()).collect()
}

/// Those that a start sets on an existing Node. Its instance type may be the administrator's or k3s's, and pods may select it.
fn labels_to_set(config: &AgentConfig, current: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut labels = labels(config);
    labels.retain(|key, _| !(key.ends_with("/instance-type") && current.contains_key(key)));
    labels.extend(config.node_labels.iter().cloned());
    labels
}

/// The object to register.
pub fn node(input: &Input<'_>) -> Node {
    let attach = ("volumes.kubernetes.io/controller-managed-attach-detach".to_owned(), "true".to_owned());
    let provided_ip = cloud::provided_ip(input.config).map(|ips| (cloud::PROVIDED_IP.to_owned(), ips));
    let taints = cloud::taints(input.config);
    Node {
        metadata: ObjectMeta {
            name: Some(input.config.node_name.clone()),
            labels: Some(labels(input.config)),
            annotations: Some([attach].into_iter().chain(provided_ip).collect()),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: (!taints.is_empty()).then_some(taints),
            provider_id: cloud::provider_id(input.config),
            ..NodeSpec::default()
        }),
        status: Some(status(input)),
    }
}

/// If not all fit, those that are certainly imported come first, since the diagnosis looks for them, and those without a tag last.
fn listed_images(images: &[Image]) -> Vec<&Image> {
    let mut listed: Vec<&Image> = images.iter().collect();
    if listed.len() > MAX_IMAGES {
        let is_from_registry = |image: &Image| image.repo_digests.iter().any(|name| !name.starts_with("localhost/"));
        listed.order_by_key(|image| (image.repo_tags.is_empty(), is_from_registry(image)));
        listed.truncate(MAX_IMAGES);
    }
    listed
}

/// Digests do not displace the first two tags.
fn listed_names(image: &Image) -> Vec<String> {
    let digests = image.repo_digests.iter().take(MAX_IMAGE_NAMES - image.repo_tags.len().min(2));
    digests.chain(&image.repo_tags).take(MAX_IMAGE_NAMES).cloned().collect()
}

/// The status.
pub fn status(input: &Input<'_>) -> NodeStatus {
    let of_type = |type_: &'static str, ips: &[IpAddr]| {
        ips.iter().map(|ip| NodeAddress { type_: type_.to_owned(), address: ip.to_string() }).collect::<Vec<_>>()
    };
    let mut addresses = of_type("InternalIP", input.ips);
    addresses.extend(of_type("ExternalIP", &input.config.node_external_ips));
    let names = input.config.node_dns_names.iter();
    addresses.extend(names.map(|(type_, name)| NodeAddress { type_: (*type_).to_owned(), address: name.clone() }));
    addresses.push(NodeAddress { type_: "Hostname".to_owned(), address: input.config.node_name.clone() });
    let images = listed_images(input.images)
        .into_iter()
        .map(|image| ContainerImage { names: Some(listed_names(image)), size_bytes: i64::try_from(image.size).ok() });
    let mut info = input.machine.info.clone();
    if input.machine.swap > 0 {
        info.swap = Some(NodeSwapStatus { capacity: Some(input.machine.swap) });
    }
    NodeStatus {
        addresses: Some(addresses),
        allocatable: Some(allocatable(input)),
        capacity: Some(input.machine.capacity(input.config.max_pods)),
        conditions: Some(conditions(input)),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint {
                port: if *input.config.metrics_ports.kubelet.borrow() { KUBELET_PORT.into() } else { 0 },
            }),
        }),
        declared_features: declared_features(),
        features: Some(NodeFeatures { supplemental_groups_policy: Some(true) }),
        images: Some(images.collect()),
        node_info: Some(info),
        runtime_handlers: input.runtime.as_ref().ok().map(runtime_handlers),
        ..NodeStatus::default()
    }
}

/// The machine's, and all of the extended resources that somebody has added to the capacity.
fn allocatable(input: &Input<'_>) -> ApiResourceList {
    let advertised = input.old.and_then(|old| old.capacity.clone()).into_iter().flatten();
    let mut all = input.machine.allocatable(input.config);
    all.extend(advertised.filter(|(name, _)| is_extended(name)));
    all
}

/// Extended resources that are still allocatable although the capacity no longer has them.
pub fn withdrawn(held: &NodeStatus) -> impl Iterator<Item = &String> {
    let is_advertised = |name: &str| held.capacity.as_ref().is_some_and(|capacity| capacity.contains_key(name));
    held.allocatable
        .iter()
        .flatten()
        .map(|(name, _)| name)
        .filter(move |name| is_extended(name) && !is_advertised(name))
}

/// The default runtime with its features, and the names of the others.
fn runtime_handlers(runtime: &RuntimeStatus) -> Vec<NodeRuntimeHandler> {
    let features = NodeRuntimeHandlerFeatures {
        recursive_read_only_mounts: Some(true),
        user_namespaces: Some(runtime.no_user_namespaces.is_none()),
    };
    let named = runtime.handlers.iter().map(|name| NodeRuntimeHandler { features: None, name: Some(name.clone()) });
    [NodeRuntimeHandler { features: Some(features), name: Some(String::new()) }].into_iter().chain(named).collect()
}

fn conditions(input: &Input<'_>) -> Vec<NodeCondition> {
    let blocking = input.config.findings.list().into_iter().filter(|finding| finding.blocking);
    let obstacles: Vec<_> = blocking.map(|finding| format!("{}: {}", finding.what, finding.remedy)).collect();
    let ready = match &input.runtime {
        _ if !obstacles.is_empty() => Err(obstacles.join("; ")),
        Ok(status) if status.runtime_ready && status.network_ready => Ok("kubelet is posting ready status".to_owned()),
        Ok(status) if !status.runtime_ready => Err(format!("container runtime not ready: {}", status.message)),
        Ok(status) => Err(format!(
            "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:{}",
            status.message
        )),
        Err(error) => Err(format!("container runtime status check may not have completed yet: {error}")),
    };
    let (ready, reason, message) = match ready {
        Ok(message) => ("True", "KubeletReady", message),
        Err(message) => ("False", "KubeletNotReady", message),
    };
    let short = |kind, is: bool, bad: [&str; 2], good: [&str; 2]| {
        let [reason, message] = if is { bad } else { good };
        condition(input, kind, if is { "True" } else { "False" }, reason, message.to_owned())
    };
    let pressure = input.pressure;
    vec![
        short(
            "MemoryPressure",
            pressure.memory,
            ["KubeletHasInsufficientMemory", "kubelet has insufficient memory available"],
            ["KubeletHasSufficientMemory", "kubelet has sufficient memory available"],
        ),
        short(
            "DiskPressure",
            pressure.disk,
            ["KubeletHasDiskPressure", "kubelet has disk pressure"],
            ["KubeletHasNoDiskPressure", "kubelet has no disk pressure"],
        ),
        short(
            "PIDPressure",
            pressure.pid,
            ["KubeletHasInsufficientPID", "kubelet has insufficient PID available"],
            ["KubeletHasSufficientPID", "kubelet has sufficient PID available"],
        ),
        condition(input, "Ready", ready, reason, message),
    ]
}

fn condition(input: &Input<'_>, kind: &str, status: &str, reason: &str, message: String) -> NodeCondition {
    let old = input.old.and_then(|old| old.conditions.as_deref()).unwrap_or_default();
    let same = old.iter().find(|old| old.type_ == kind && old.status == status);
    let since = same.and_then(|old| old.last_transition_time.clone()).unwrap_or_else(|| input.now.clone());
    NodeCondition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_heartbeat_time: Some(input.now.clone()),
        last_transition_time: Some(since),
    }
}

/// Upstream's names and the network's, sorted. There are none while the API would drop the field.
fn declared_features() -> Option<Vec<String>> {
    let mut names = Some(node_features::declared()).filter(|names| !names.is_empty())?;
    let own = coracle_network::overlay::encryption::FEATURE;
    names.insert(names.partition_point(|name| name.as_str() < own), own.to_owned());
    Some(names)
}

/// Whether what the API holds already says everything that is wanted, apart from when it was said. Others may have
/// added to it: extended resources, conditions, attached volumes.
pub fn says(held: &NodeStatus, wanted: &NodeStatus) -> bool {
    fn resources(held: Option<&ApiResourceList>, wanted: Option<&ApiResourceList>) -> bool {
        wanted.into_iter().flatten().all(|(name, quantity)| {
            held.and_then(|held| held.get(name)).is_some_and(|held| Amount::from(held) == Amount::from(quantity))
        })
    }
    // The API leaves out empty names.
    let features = |status: &NodeStatus| {
        let handlers = status.runtime_handlers.iter().flatten();
        handlers.map(|handler| handler.features.clone()).collect::<Vec<_>>()
    };
    let condition = |wanted: &NodeCondition| {
        let held = held.conditions.iter().flatten().find(|held| held.type_ == wanted.type_);
        held.is_some_and(|held| {
            *wanted == NodeCondition { last_heartbeat_time: wanted.last_heartbeat_time.clone(), ..held.clone() }
        })
    };
    resources(held.capacity.as_ref(), wanted.capacity.as_ref())
        && resources(held.allocatable.as_ref(), wanted.allocatable.as_ref())
        && withdrawn(held).next().is_none()
        && wanted.conditions.iter().flatten().all(condition)
        && (wanted.addresses.is_none() || held.addresses == wanted.addresses)
        && held.images.as_deref().unwrap_or_default() == wanted.images.as_deref().unwrap_or_default()
        && held.volumes_in_use.iter().flatten().eq(wanted.volumes_in_use.iter().flatten())
        && held.daemon_endpoints == wanted.daemon_endpoints
        && held.node_info == wanted.node_info
        && (wanted.declared_features.is_none() || held.declared_features == wanted.declared_features)
        && (wanted.runtime_handlers.is_none() || features(held) == features(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lifecycle::observed::api_time;
    use std::time::{Duration, SystemTime};

    #[test]
    fn only_a_flag_replaces_the_instance_type_of_an_existing_node() {
        let mut config = AgentConfig::new("/data".into(), "n1".into());
        let keys = ["node.kubernetes.io/instance-type", "kubernetes.io/os", "beta.kubernetes.io/instance-type"];
        let after = |config: &AgentConfig| {
            let mut current = BTreeMap::from([keys[0], keys[1]].map(|key| (key.to_owned(), "k3s".to_owned())));
            current.extend(labels_to_set(config, &current));
            keys.map(|key| current[key].clone())
        };
        assert_eq!(after(&config), ["k3s", "linux", "coracle"]);
        config.node_labels.push((keys[0].to_owned(), "large".to_owned()));
        assert_eq!(after(&config), ["large", "linux", "coracle"]);
    }

    #[test]
    fn the_node_shows_its_swap_if_it_has_any() {
        use reserves::SwapBehavior::{LimitedSwap, NoSwap};
        for (behavior, swap, expected) in
            [(NoSwap, 4096, Some(4096)), (LimitedSwap, 0, None), (LimitedSwap, 4096, Some(4096))]
        {
            let mut config = AgentConfig::new("/data".into(), "n1".into());
            config.reserves.swap_behavior = behavior;
            let status = status(&Input {
                config: &config,
                machine: &Machine { swap, ..Machine::default() },
                ips: &[],
                runtime: Ok(RuntimeStatus::default()),
                pressure: Pressure::default(),
                images: &[],
                old: None,
                now: api_time(SystemTime::UNIX_EPOCH),
            });
            let shown = status.node_info.unwrap().swap.map(|swap| swap.capacity.unwrap());
            assert_eq!(shown, expected, "{behavior:?} with {swap} bytes");
        }
    }

    #[test]
    fn readiness_follows_the_runtime_and_transitions_keep_their_time() {
        let config = AgentConfig::new("/data".into(), "n1".into());
        let machine = Machine::default();
        let mut input = Input {
            config: &config,
            machine: &machine,
            ips: &[IpAddr::from([10, 0, 0, 1])],
            runtime: Ok(RuntimeStatus {
                runtime_ready: true,
                network_ready: false,
                message: "no range".into(),
                ..Default::default()
            }),
            pressure: Pressure::default(),
            images: &[],
            old: None,
            now: api_time(SystemTime::UNIX_EPOCH),
        };
        let first = status(&input);
        let ready = &first.conditions.as_ref().unwrap()[3];
        assert_eq!((ready.status.as_str(), ready.reason.as_deref()), ("False", Some("KubeletNotReady")));
        input.runtime = Ok(RuntimeStatus { runtime_ready: true, network_ready: true, ..Default::default() });
        input.now = api_time(SystemTime::UNIX_EPOCH + Duration::from_secs(5));
        input.old = Some(&first);
        let second = status(&input);
        let conditions = second.conditions.as_ref().unwrap();
        assert_eq!(conditions[3].message.as_deref(), Some("kubelet is posting ready status"));
        assert_eq!(conditions[3].last_transition_time, Some(input.now.clone()));
        assert_eq!(conditions[0].last_transition_time, first.conditions.as_ref().unwrap()[0].last_transition_time);
        assert!(!says(&first, &second));
    }

    #[test]
    fn features_and_the_user_namespace_are_reported() {
        let config = AgentConfig::new("/data".into(), "n1".into());
        let mut machine = Machine::default();
        machine.info.running_in_user_namespace = Some(is_user_namespace("0 100000 65536"));
        let input = Input {
            config: &config,
            machine: &machine,
            ips: &[],
            runtime: Ok(RuntimeStatus::default()),
            pressure: Pressure::default(),
            images: &[],
            old: None,
            now: api_time(SystemTime::UNIX_EPOCH),
        };
        let new = status(&input);
        let declared = new.declared_features.clone().unwrap();
        assert_eq!(declared[0], "CoraclePodEncryption");
        assert_eq!(declared[1..], node_features::declared());
        assert!(!says(&NodeStatus { declared_features: None, ..new.clone() }, &new));
        assert_eq!(new.node_info.unwrap().running_in_user_namespace, Some(true));
        assert!(!is_user_namespace("0          0 4294967295") && !is_user_namespace(""));
    }

    #[test]
    fn a_status_that_others_added_to_still_says_it_and_one_they_overruled_does_not() {
        let config = AgentConfig::new("/data".into(), "n1".into());
        let machine = Machine { storage: 100_000, ..Machine::default() };
        let input = Input {
            config: &config,
            machine: &machine,
            ips: &[IpAddr::from([10, 0, 0, 1])],
            runtime: Ok(RuntimeStatus { runtime_ready: true, network_ready: true, ..Default::default() }),
            pressure: Pressure::default(),
            images: &[],
            old: None,
            now: api_time(SystemTime::UNIX_EPOCH),
        };
        let wanted = status(&input);
        let mut held = wanted.clone();
        let capacity = held.capacity.as_mut().unwrap();
        capacity.insert("example.com/dongle".to_owned(), Quantity("1".to_owned()));
        held.allocatable.as_mut().unwrap().insert("ephemeral-storage".to_owned(), Quantity("95k".to_owned()));
        for condition in held.conditions.iter_mut().flatten() {
            condition.last_heartbeat_time = Some(api_time(SystemTime::UNIX_EPOCH + Duration::from_secs(9)));
        }
        held.images = None;
        assert!(says(&held, &wanted));
        held.conditions.as_mut().unwrap()[3].status = "Unknown".to_owned();
        assert!(!says(&held, &wanted), "the node life cycle controller overruled it");
        assert!(!says(&NodeStatus::default(), &wanted));
    }

    #[test]
    fn a_node_reports_the_version_of_its_kubelet_and_none_of_kube_proxy() {
        let runtime = RuntimeVersion { runtime_name: "r".to_owned(), runtime_version: "1".to_owned() };
        let info = Machine::read(&std::env::temp_dir(), &runtime).info;
        assert_eq!([info.kubelet_version, info.kube_proxy_version], [kubernetes::GIT_VERSION, ""]);
    }
}
