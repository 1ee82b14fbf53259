//! Configurations and statuses to and from the messages of CRI.

use std::path::Path;
use std::time::{Duration, SystemTime};

use coracle_runtime::root_plan::{MASKED_PATHS, READONLY_PATHS};
use coracle_runtime::*;

use super::messages as wire;

/// Annotations of a container, for what its status lacks: the image as the user wrote it, and whether it has these streams.
const IMAGE: &str = "coracle.io/image";
pub(super) const TTY: &str = "coracle.io/tty";
pub(super) const STDIN: &str = "coracle.io/stdin";

/// `NamespaceMode.TARGET`.
const TARGET: i32 = 3;
/// `SecurityProfile.ProfileType`.
const RUNTIME_DEFAULT: i32 = 0;
const UNCONFINED: i32 = 1;
const LOCALHOST: i32 = 2;

/// `cgroup` is the path of the pod's cgroup as the runtime's driver has it.
pub(super) fn sandbox_config(config: &PodSandboxConfig, cgroup: &str, is_v2: bool) -> wire::PodSandboxConfig {
    let (PodSandboxMetadata { name, uid, namespace, attempt }, linux) = (config.metadata.clone(), &config.linux);
    let DnsConfig { servers, searches, options } = config.dns_config.clone();
    let port = |mapping: &PortMapping| wire::PortMapping {
        protocol: match mapping.protocol {
            Protocol::Tcp => 0,
            Protocol::Udp => 1,
            Protocol::Sctp => 2,
        },
        container_port: mapping.container_port.into(),
        host_port: mapping.host_port.into(),
        host_ip: mapping.host_ip.clone(),
    };
    let has_hostname = linux.namespace_options.network != NamespaceMode::Node;
    wire::PodSandboxConfig {
        metadata: Some(wire::PodSandboxMetadata { name, uid, namespace, attempt }),
        hostname: if has_hostname { config.hostname.clone() } else { String::new() },
        log_directory: text(&config.log_directory),
        dns_config: Some(wire::DnsConfig { servers, searches, options }),
        port_mappings: config.port_mappings.iter().map(port).collect(),
        labels: config.labels.clone(),
        annotations: config.annotations.clone(),
        linux: Some(wire::LinuxPodSandboxConfig {
            cgroup_parent: format!("/{cgroup}"),
            security_context: Some(wire::LinuxSandboxSecurityContext {
                namespace_options: Some(namespaces(linux.namespace_options, None)),
                privileged: linux.privileged,
                seccomp: Some(profile(RUNTIME_DEFAULT, "")),
            }),
            sysctls: linux.sysctls.clone(),
            resources: Some(resources(&linux.resources, is_v2)),
        }),
    }
}

/// What the node made for the pod is in `agent_dir`, and gets the container's SELinux label.
pub(super) fn container_config(config: &ContainerConfig, agent_dir: &Path, is_v2: bool) -> wire::ContainerConfig {
    let mount = |mount: &Mount| wire::Mount {
        container_path: mount.container_path.clone(),
        host_path: text(&mount.host_path),
        readonly: mount.readonly,
        selinux_relabel: mount.host_path.starts_with(agent_dir),
        propagation: match mount.propagation {
            MountPropagation::Private => 0,
            MountPropagation::HostToContainer => 1,
            MountPropagation::Bidirectional => 2,
        },
        recursive_read_only: mount.recursive_read_only,
    };
    let device = |device: &Device| wire::Device {
        container_path: device.container_path.clone(),
        host_path: text(&device.host_path),
        permissions: if device.permissions.is_empty() { "rwm".to_owned() } else { device.permissions.clone() },
    };
    let config = config.clone();
    let mut annotations = config.annotations;
    annotations.insert(IMAGE.to_owned(), config.user_specified_image.clone());
    let streams = [(TTY, config.tty), (STDIN, config.stdin)].into_iter().filter(|(_, has)| *has);
    annotations.extend(streams.map(|(key, _)| (key.to_owned(), true.to_string())));
    wire::ContainerConfig {
        metadata: Some(wire::ContainerMetadata { name: config.metadata.name, attempt: config.metadata.attempt }),
        image: Some(wire::ImageSpec { image: config.image, user_specified_image: config.user_specified_image }),
        command: config.command,
        args: config.args,
        working_dir: config.working_dir,
        envs: config.envs.into_iter().map(|KeyValue { key, value }| wire::KeyValue { key, value }).collect(),
        mounts: config.mounts.iter().map(mount).collect(),
        devices: config.devices.iter().map(device).collect(),
        cdi_devices: config.cdi_devices.into_iter().map(|value| wire::Text { value }).collect(),
        labels: config.labels,
        annotations,
        log_path: text(&config.log_path),
        stdin: config.stdin,
        stdin_once: config.stdin_once,
        tty: config.tty,
        linux: Some(wire::LinuxContainerConfig {
            resources: Some(resources(&config.linux.resources, is_v2)),
            security_context: Some(security_context(config.linux.security_context)),
        }),
    }
}

fn security_context(context: LinuxContainerSecurityContext) -> wire::LinuxContainerSecurityContext {
    let add_capabilities = capabilities::canonical(&context.capabilities.add_capabilities);
    let drop_capabilities = capabilities::canonical(&context.capabilities.drop_capabilities);
    // Runtimes have no default lists: an empty one masks nothing.
    let paths = |wanted: Option<Vec<String>>, default: &[&str]| {
        wanted.unwrap_or_else(|| default.iter().map(|path| (*path).to_owned()).collect())
    };
    wire::LinuxContainerSecurityContext {
        capabilities: Some(wire::Capability { add_capabilities, drop_capabilities }),
        privileged: context.privileged,
        namespace_options: Some(namespaces(context.namespace_options, context.pid_target)),
        selinux_options: context.selinux.map(|SelinuxOptions { user, role, type_, level }| wire::SelinuxOption {
            user,
            role,
            kind: type_,
            level,
        }),
        run_as_user: context.run_as_user.map(|value| wire::Int64Value { value }),
        run_as_group: context.run_as_group.map(|value| wire::Int64Value { value }),
        run_as_username: context.run_as_username,
        readonly_rootfs: context.readonly_rootfs,
        supplemental_groups: context.supplemental_groups,
        supplemental_groups_policy: (context.supplemental_groups_policy == SupplementalGroupsPolicy::Strict).into(),
        no_new_privs: context.no_new_privs,
        masked_paths: paths(context.masked_paths, &MASKED_PATHS),
        readonly_paths: paths(context.readonly_paths, &READONLY_PATHS),
        seccomp: Some(match context.seccomp {
            SecurityProfile::RuntimeDefault => profile(RUNTIME_DEFAULT, ""),
            SecurityProfile::Unconfined => profile(UNCONFINED, ""),
            SecurityProfile::Localhost(path) => profile(LOCALHOST, &text(&path)),
        }),
        apparmor: context.apparmor.map(|wanted| match wanted {
            AppArmorProfile::RuntimeDefault => profile(RUNTIME_DEFAULT, ""),
            AppArmorProfile::Unconfined => profile(UNCONFINED, ""),
            AppArmorProfile::Localhost(name) => profile(LOCALHOST, &name),
        }),
    }
}

fn profile(profile_type: i32, reference: &str) -> wire::SecurityProfile {
    wire::SecurityProfile { profile_type, localhost_ref: reference.to_owned() }
}

fn namespaces(options: NamespaceOptions, target: Option<String>) -> wire::NamespaceOption {
    let number = |mode| match mode {
        NamespaceMode::Pod => 0,
        NamespaceMode::Container => 1,
        NamespaceMode::Node => 2,
    };
    wire::NamespaceOption {
        network: number(options.network),
        pid: if target.is_some() { TARGET } else { number(options.pid) },
        ipc: number(options.ipc),
        target_id: target.unwrap_or_default(),
    }
}

/// In CRI, 0 is no limit. runc refuses the files of cgroup v2 on version 1.
pub(super) fn resources(wanted: &LinuxContainerResources, is_v2: bool) -> wire::LinuxContainerResources {
    let limit = |limit: Option<i64>| limit.unwrap_or(0).max(0);
    let pages = |(size, limit): (&String, &u64)| wire::HugepageLimit { page_size: size.clone(), limit: *limit };
    wire::LinuxContainerResources {
        cpu_period: wanted.cpu_period.unwrap_or(0),
        cpu_quota: limit(wanted.cpu_quota),
        cpu_shares: wanted.cpu_shares.unwrap_or(0),
        memory_limit_in_bytes: limit(wanted.memory_limit_in_bytes),
        memory_swap_limit_in_bytes: limit(wanted.memory_swap_limit_in_bytes),
        oom_score_adj: wanted.oom_score_adj.unwrap_or(0),
        cpuset_cpus: wanted.cpuset_cpus.clone(),
        cpuset_mems: wanted.cpuset_mems.clone(),
        hugepage_limits: wanted.hugepage_limits.iter().map(pages).collect(),
        unified: if is_v2 { wanted.unified.clone() } else { wire::Map::new() },
    }
}

/// The limits that the kubelet compares with the pod's.
fn actual_resources(actual: &wire::LinuxContainerResources) -> LinuxContainerResources {
    let limit = |limit: i64| Some(if limit > 0 { limit } else { -1 });
    LinuxContainerResources {
        cpu_period: Some(actual.cpu_period).filter(|period| *period > 0),
        cpu_quota: limit(actual.cpu_quota.min(i64::MAX >> 10)),
        cpu_shares: Some(actual.cpu_shares.min(u32::MAX.into())).filter(|shares| *shares > 0),
        memory_limit_in_bytes: limit(actual.memory_limit_in_bytes),
        ..LinuxContainerResources::default()
    }
}

/// `None` without metadata.
pub(super) fn sandbox_status(id: &str, status: wire::PodSandboxStatus) -> Option<PodSandboxStatus> {
    let wire::PodSandboxMetadata { name, uid, namespace, attempt } = status.metadata?;
    let network = status.network.unwrap_or_default();
    let ips = std::iter::once(network.ip).chain(network.additional_ips.into_iter().map(|ip| ip.value));
    Some(PodSandboxStatus {
        id: id.to_owned(),
        metadata: PodSandboxMetadata { name, uid, namespace, attempt: attempt.min(MAX_ATTEMPT) },
        state: sandbox_state(status.state),
        created_at: time(status.created_at).unwrap_or(SystemTime::UNIX_EPOCH),
        ips: ips.filter_map(|ip| ip.parse().ok()).collect(),
        resources: LinuxContainerResources::default(),
        labels: status.labels,
        annotations: status.annotations,
    })
}

/// The kubelet adds to attempts, and reports them with a sign.
const MAX_ATTEMPT: u32 = i32::MAX.unsigned_abs();

pub(super) fn sandbox_state(number: i32) -> PodSandboxState {
    if number == wire::SANDBOX_READY { PodSandboxState::Ready } else { PodSandboxState::NotReady }
}

pub(super) fn container_state(number: i32) -> ContainerState {
    match number {
        0 => ContainerState::Created,
        1 => ContainerState::Running,
        2 => ContainerState::Exited,
        _ => ContainerState::Unknown,
    }
}

/// `None` without metadata.
pub(super) fn container_status(listed: &wire::Container, status: wire::ContainerStatus) -> Option<ContainerStatus> {
    let wire::ContainerMetadata { name, attempt } = status.metadata?;
    let user = status.user.and_then(|user| user.linux);
    Some(ContainerStatus {
        id: listed.id.clone(),
        sandbox_id: listed.pod_sandbox_id.clone(),
        metadata: ContainerMetadata { name, attempt: attempt.min(MAX_ATTEMPT) },
        state: container_state(status.state),
        created_at: time(status.created_at).unwrap_or(SystemTime::UNIX_EPOCH),
        started_at: time(status.started_at),
        finished_at: time(status.finished_at),
        exit_code: status.exit_code,
        signal: 0,
        reason: status.reason,
        message: status.message,
        image: status.annotations.get(IMAGE).cloned().unwrap_or_default(),
        image_id: listed.image_ref.clone(),
        image_ref: status.image_ref,
        labels: status.labels,
        annotations: status.annotations,
        mounts: Vec::new(),
        log_path: status.log_path.into(),
        resources: status.resources.and_then(|all| all.linux).as_ref().map(actual_resources).unwrap_or_default(),
        pid: None,
        user: user.map(|user| ContainerUser {
            uid: user.uid,
            gid: user.gid,
            supplemental_groups: user.supplemental_groups,
        }),
    })
}

fn time(nanos: i64) -> Option<SystemTime> {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_nanos(u64::try_from(nanos).ok().filter(|nanos| *nanos > 0)?))
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_limits_equal_the_wanted_ones_so_that_no_resize_follows() {
        for limit in [-1, 50_000] {
            let wanted = LinuxContainerResources {
                cpu_period: Some(100_000),
                cpu_quota: Some(limit),
                cpu_shares: Some(2),
                memory_limit_in_bytes: Some(limit),
                ..LinuxContainerResources::default()
            };
            assert_eq!(actual_resources(&resources(&wanted, false)), wanted);
        }
    }

    #[test]
    fn paths_are_masked_unless_the_pod_says_otherwise() {
        let masked =
            |masked_paths| security_context(LinuxContainerSecurityContext { masked_paths, ..Default::default() });
        assert_eq!(masked(None).masked_paths, MASKED_PATHS);
        assert!(masked(Some(Vec::new())).masked_paths.is_empty());
    }

    #[test]
    fn nonsense_in_a_status_stays_within_bounds() {
        let listed = wire::Container::default();
        assert_eq!(container_status(&listed, wire::ContainerStatus::default()), None);
        let metadata = Some(wire::ContainerMetadata { name: "c".to_owned(), attempt: u32::MAX });
        let status = wire::ContainerStatus { metadata, state: 99, started_at: -1, ..Default::default() };
        let status = container_status(&listed, status).unwrap();
        assert_eq!(
            (status.state, status.started_at, status.metadata.attempt),
            (ContainerState::Unknown, None, MAX_ATTEMPT)
        );
    }
}
