//! What is mounted into a container after libcontainer has entered its root, as a pure function.
//!
//! libcontainer mounts only the kernel's file systems. Its bind mounts fail at dangling links, need `mount_setattr(2)`, keep
//! the `noexec` of their source and leave the cgroups of version 1 writable, so `super::root_setup` carries out this plan.

use std::path::{Component, Path, PathBuf};

use coracle_apimachinery::ordering::Order;
use serde::{Deserialize, Serialize};

use super::kernel_mounts::KernelMounts;
use super::spec::{SpecInput, is_in_dev};
use super::{Mount, MountPropagation};

/// Name of the plan in the container's folder.
pub(crate) const FILE: &str = "root.json";

/// What `/proc` and `/sys` hide unless the pod has `procMount: Unmasked`.
pub const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

/// What of `/proc` cannot be written.
pub const READONLY_PATHS: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The steps, in the order of the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootPlan {
    /// The pod's pinned user namespace.
    pub user_namespace: Option<PathBuf>,
    /// The mounts of CDI devices that their hooks expect. The hooks' runner attaches them before the root is entered.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub before_hooks: Vec<Bind>,
    /// What libcontainer cannot mount on this kernel.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel_mounts: Option<KernelMounts>,
    /// Symbolic links to create, as (path, target).
    pub links: Vec<(PathBuf, PathBuf)>,
    /// Outer before inner, so that none is hidden.
    pub binds: Vec<Bind>,
    pub readonly_root: bool,
    pub readonly_paths: Vec<String>,
    pub masked_paths: Vec<String>,
}

/// One recursive bind mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Bind {
    #[serde(flatten)]
    pub mount: Mount,
    /// Shows its files under the ids of the pod's user namespace.
    pub map_ids: bool,
    /// `nosuid`, `nodev` and `noexec`. All other mounts lose these flags of their source, as under runc.
    pub restricted: bool,
    /// Those of the three flags that a CDI device asks for, as `MOUNT_ATTR_*`.
    pub restrictions: u64,
}

impl RootPlan {
    pub fn new(input: &SpecInput<'_>) -> Self {
        let config = input.config;
        let context = &config.linux.security_context;
        let user_namespace = input.has_user_namespace().then(|| input.namespaces.join("user"));
        let bind = |mount: Mount| Bind {
            // The kernel cannot map the owners of what lies below `/sys`.
            map_ids: user_namespace.is_some() && !mount.host_path.starts_with("/sys"),
            mount: Mount { container_path: clean(&mount.container_path), ..mount },
            ..Bind::default()
        };
        let plain = |container_path: &str, host_path: &Path, readonly| Mount {
            container_path: container_path.to_owned(),
            host_path: host_path.to_owned(),
            readonly,
            ..Mount::default()
        };
        let mut binds: Vec<Bind> = config.mounts.iter().cloned().map(bind).collect();
        // Below a Bidirectional `/dev` the pod's shared memory would cover the node's.
        let has_shm = |mount: &Mount| {
            mount.container_path == "/dev/shm"
                || (mount.container_path == "/dev" && mount.propagation == MountPropagation::Bidirectional)
        };
        if !binds.iter().any(|bind| has_shm(&bind.mount)) {
            binds.push(bind(plain("/dev/shm", input.shm.as_deref().unwrap_or(Path::new("/dev/shm")), false)));
        }
        // Copied from the root filesystem, so their owners are the pod's already.
        binds.extend(input.image_volumes.iter().map(|mount| Bind { mount: mount.clone(), ..Bind::default() }));
        // Read-only protects the node's file from chmod(2); access to the device is for the cgroup to decide.
        let devices = config.devices.iter().filter(|device| !is_in_dev(&device.container_path));
        binds.extend(devices.map(|device| bind(plain(&device.container_path, &device.host_path, true))));
        binds.order_by_key(|bind| bind.mount.container_path.matches('/').count());

        let (mut links, mut cgroups) = (Vec::new(), Vec::new());
        for (name, folder) in cgroup_hierarchies(input) {
            let place = |name: &str| format!("/sys/fs/cgroup/{name}");
            if name.contains(',') {
                links.extend(name.split(',').map(|controller| (place(controller).into(), name.into())));
            }
            cgroups.push(Bind {
                mount: plain(&place(name), folder, !context.privileged),
                restricted: true,
                ..Bind::default()
            });
        }
        let paths = |wanted: &Option<Vec<String>>, default: Vec<String>| {
            if context.privileged { Vec::new() } else { wanted.clone().unwrap_or(default) }
        };
        let masked = MASKED_PATHS.map(str::to_owned).into_iter().chain(input.thermal_paths.iter().cloned());
        Self {
            before_hooks: Vec::new(),
            kernel_mounts: None,
            links,
            binds: cgroups.into_iter().chain(binds).collect(),
            readonly_root: context.readonly_rootfs,
            readonly_paths: paths(&context.readonly_paths, READONLY_PATHS.map(str::to_owned).into()),
            masked_paths: paths(&context.masked_paths, masked.collect()),
            user_namespace,
        }
    }

    /// Whether a mount would change the node's mounts or devices, which a pod with a user namespace must not.
    pub fn reaches_node(&self) -> bool {
        let is_node_dev = |mount: &Mount| mount.host_path == Path::new("/dev") && mount.container_path == "/dev";
        self.binds
            .iter()
            .any(|bind| bind.mount.propagation == MountPropagation::Bidirectional || is_node_dev(&bind.mount))
    }
}

/// Version 1: the name of each hierarchy, such as `cpu,cpuacct`, with the container's cgroup in it.
fn cgroup_hierarchies<'a>(input: &'a SpecInput<'_>) -> impl Iterator<Item = (&'a str, &'a Path)> {
    input.cgroup_folders.iter().filter(|_| !input.cgroup_v2).filter_map(|folder| {
        // `/sys/fs/cgroup/<controllers>/<cgroup>`
        let mount = folder.to_str()?.strip_suffix(&input.cgroup)?.trim_end_matches('/');
        Some((mount.rsplit('/').next()?, folder.as_path()))
    })
}

/// The absolute form of a path in the container, without `.`, `..` and repeated slashes.
pub fn clean(path: &str) -> String {
    let mut cleaned = PathBuf::from("/");
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => drop(cleaned.pop()),
            _ => {}
        }
    }
    cleaned.to_string_lossy().into_owned()
}
