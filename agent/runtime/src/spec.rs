//! The OCI runtime specification of a container, as a pure function of what is wanted and what the node is.
//!
//! Limits are not in it: [`super::cgroup`] writes them. Nor are capabilities and seccomp: [`super::helper`] takes them.
//! Nor are volumes and masks: see [`super::root_plan`]. libcontainer is given only what it does right.

use std::collections::HashMap;
use std::path::PathBuf;

use coracle_image_format::ImageConfig;
use coracle_shim::program::DEFAULT_PATH;
use serde_json::{Value, json};

use super::capabilities::CapabilitySet;
use super::root_plan::clean;
use super::user::User;
use super::{ContainerConfig, KeyValue, Mount, NamespaceMode, RuntimeError};

/// Everything that decides the specification.
pub struct SpecInput<'a> {
    pub config: &'a ContainerConfig,
    pub image: &'a ImageConfig,
    pub user: &'a User,
    /// Root filesystem of the container, mounted.
    pub rootfs: PathBuf,
    /// Value of `HOSTNAME`.
    pub hostname: &'a str,
    /// Where the pod's namespaces are pinned.
    pub namespaces: PathBuf,
    /// A process whose process ids the container shares.
    pub pid_target: Option<i32>,
    /// Pod's `/dev/shm`; `None`: the node's.
    pub shm: Option<PathBuf>,
    /// The container's cgroup, relative.
    pub cgroup: String,
    pub cgroup_v2: bool,
    /// Version 1: the container's cgroup in each hierarchy.
    pub cgroup_folders: Vec<PathBuf>,
    /// Device nodes as found on the node.
    pub devices: Vec<DeviceNode>,
    /// SELinux context of what is mounted for the container alone.
    pub mount_label: Option<String>,
    /// Copies of the image's `VOLUME` folders.
    pub image_volumes: Vec<Mount>,
    /// The `thermal_throttle` folders of the node's CPUs, a side channel.
    pub thermal_paths: Vec<String>,
}

impl SpecInput<'_> {
    pub fn has_user_namespace(&self) -> bool {
        self.config.linux.security_context.namespace_options.user == NamespaceMode::Pod
    }
}

/// A device node for a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceNode {
    pub path: String,
    /// `c`, `b` or `p`.
    pub kind: char,
    pub major: u32,
    pub minor: u32,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Access in the cgroup: `rwm`.
    pub access: String,
}

/// Command line: the pod's words where it has them, else the image's.
pub fn arguments(config: &ContainerConfig, image: &ImageConfig) -> Result<Vec<String>, RuntimeError> {
    let (command, args) = (&config.command, &config.args);
    // A command without arguments drops the image's arguments, too.
    let words: Vec<String> = match (command.is_empty(), args.is_empty()) {
        (true, true) => image.entrypoint.iter().chain(&image.cmd).cloned().collect(),
        (true, false) => image.entrypoint.iter().chain(args).cloned().collect(),
        (false, _) => command.iter().chain(args).cloned().collect(),
    };
    if words.is_empty() {
        return Err(RuntimeError::Create("no command specified".to_owned()));
    }
    Ok(words)
}

/// Environment: the image's, then the pod's, each name once; PATH and HOSTNAME have defaults, and HOME is never empty.
pub fn environment(input: &SpecInput<'_>) -> Vec<String> {
    let mut variables: Vec<KeyValue> = vec![variable("PATH", DEFAULT_PATH), variable("HOSTNAME", input.hostname)];
    if input.config.tty {
        variables.push(variable("TERM", "xterm"));
    }
    let image =
        input.image.env.iter().map(|line| line.split_once('=').map_or((line.as_str(), None), |(k, v)| (k, Some(v))));
    let pod = input.config.envs.iter().map(|variable| (variable.key.as_str(), Some(variable.value.as_str())));
    let mut positions: HashMap<String, usize> = variables.iter().map(|known| known.key.clone()).zip(0..).collect();
    for (key, value) in image.chain(pod) {
        match (positions.get(key), value) {
            (Some(&at), Some(value)) => variables[at] = variable(key, value),
            // A name without `=` removes the variable.
            (Some(&at), None) => variables[at].key.clear(),
            (None, Some(value)) => {
                positions.insert(key.to_owned(), variables.len());
                variables.push(variable(key, value));
            }
            (None, None) => {}
        }
    }
    variables.retain(|known| !known.key.is_empty() && (known.key != "HOME" || !known.value.is_empty()));
    if !variables.iter().any(|known| known.key == "HOME") {
        variables.push(variable("HOME", &input.user.home));
    }
    variables.into_iter().map(|variable| format!("{}={}", variable.key, variable.value)).collect()
}

fn variable(key: &str, value: &str) -> KeyValue {
    KeyValue { key: key.to_owned(), value: value.to_owned() }
}

/// Working directory: the pod's, else the image's, else `/`.
pub fn working_dir(config: &ContainerConfig, image: &ImageConfig) -> String {
    let chosen = if config.working_dir.is_empty() { &image.working_dir } else { &config.working_dir };
    if chosen.is_empty() { "/".to_owned() } else { chosen.clone() }
}

/// The capabilities that the container has in the end.
pub fn capabilities(config: &ContainerConfig, host: CapabilitySet) -> CapabilitySet {
    let context = &config.linux.security_context;
    CapabilitySet(CapabilitySet::of_container(&context.capabilities, context.privileged).0 & host.0)
}

/// The specification.
pub fn spec(input: &SpecInput<'_>) -> Result<Value, RuntimeError> {
    let config = input.config;
    let context = &config.linux.security_context;
    let mut process = json!({
        "terminal": config.tty,
        // The helper mounts the volumes as root, and then enters the working directory and becomes the user.
        "user": {"uid": 0, "gid": 0},
        "args": arguments(config, input.image)?,
        "cwd": "/",
        // The program gets the environment of the record instead. Without HOME here, libcontainer calls getpwuid_r(3) in the
        // container's root with every capability, and glibc loads the libraries that the image's `nsswitch.conf` names.
        "env": ["HOME=/"],
    });
    // Present and false makes youki 0.7, a possible handler, load the filter after the capabilities are gone, which fails.
    if context.no_new_privs {
        process["noNewPrivileges"] = json!(true);
    }
    let mut linux = json!({
        "cgroupsPath": input.cgroup,
        "namespaces": namespaces(input),
        "rootfsPropagation": "private",
    });
    if let Some(label) = &input.mount_label {
        linux["mountLabel"] = json!(label);
    }
    if !input.devices.is_empty() {
        linux["devices"] = input.devices.iter().filter(|node| is_in_dev(&node.path)).map(device).collect();
    }
    Ok(json!({
        "ociVersion": "1.2.0",
        "root": { "path": input.rootfs, "readonly": false },
        "process": process,
        "mounts": mounts(input),
        "linux": linux,
    }))
}

fn namespaces(input: &SpecInput<'_>) -> Value {
    let options = input.config.linux.security_context.namespace_options;
    let pinned = |kind: &str, file: &str| json!({"type": kind, "path": input.namespaces.join(file)});
    let mut list = vec![json!({"type": "mount"})];
    if input.has_user_namespace() {
        list.push(pinned("user", "user"));
    }
    match (input.pid_target, options.pid) {
        (Some(pid), _) => list.push(json!({"type": "pid", "path": format!("/proc/{pid}/ns/pid")})),
        (None, NamespaceMode::Container) => list.push(json!({"type": "pid"})),
        (None, NamespaceMode::Pod) => list.push(pinned("pid", "pid")),
        (None, NamespaceMode::Node) => {}
    }
    if options.network != NamespaceMode::Node {
        list.push(pinned("network", "net"));
        list.push(pinned("uts", "uts"));
    }
    if options.ipc != NamespaceMode::Node {
        list.push(pinned("ipc", "ipc"));
    }
    // As containerd has it: own view of the tree on version 2 only, and not for privileged containers.
    if input.cgroup_v2 && !input.config.linux.security_context.privileged {
        list.push(json!({"type": "cgroup"}));
    }
    Value::Array(list)
}

/// The kernel's file systems.
fn mounts(input: &SpecInput<'_>) -> Value {
    let context = &input.config.linux.security_context;
    let cgroup_and_sys = if context.privileged { "rw" } else { "ro" };
    let entry = |path: &str, kind: &str, options: &[&str]| json!({"destination": path, "type": kind, "source": kind, "options": options});
    let mut list = vec![
        entry("/proc", "proc", &["nosuid", "noexec", "nodev"]),
        entry("/dev", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        entry("/dev/pts", "devpts", &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"]),
        entry("/dev/mqueue", "mqueue", &["nosuid", "noexec", "nodev"]),
        entry("/sys", "sysfs", &["nosuid", "noexec", "nodev", cgroup_and_sys]),
        if input.cgroup_v2 {
            entry("/sys/fs/cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", cgroup_and_sys])
        } else {
            entry("/sys/fs/cgroup", "tmpfs", &["nosuid", "noexec", "nodev", "mode=755"])
        },
    ];
    // libcontainer and runc write the label to the root of this file system, which would be the node's. mq_open(3) needs no mount.
    if input.mount_label.is_some() && context.namespace_options.ipc == NamespaceMode::Node {
        list.retain(|default| default["type"] != "mqueue");
    }
    // A volume replaces the default of the same place. libcontainer itself uses the others, which are mounted over.
    let replaceable = |place: &str| place == "/dev/mqueue" || (place == "/sys/fs/cgroup" && input.cgroup_v2);
    for place in input.config.mounts.iter().map(|mount| clean(&mount.container_path)).filter(|place| replaceable(place))
    {
        list.retain(|default| default["destination"] != place.as_str());
    }
    Value::Array(list)
}

/// Only there are device nodes created. Elsewhere a volume could hide them or `nodev` disable them, so they are bound.
pub(crate) fn is_in_dev(path: &str) -> bool {
    path.starts_with("/dev/")
}

fn device(node: &DeviceNode) -> Value {
    json!({
        "path": node.path, "type": node.kind.to_string(), "major": node.major, "minor": node.minor,
        "fileMode": node.mode, "uid": node.uid, "gid": node.gid,
    })
}

/// Lines for `devices.allow`: what every container may use, and its own devices.
pub fn device_rules(devices: &[DeviceNode]) -> Vec<String> {
    // Making nodes is harmless; null, zero, full, random, urandom, tty, ptmx and the terminals may be used.
    // So may tun, as under runc: creating an interface with it needs NET_ADMIN.
    let mut rules: Vec<String> = [
        "c *:* m",
        "b *:* m",
        "c 1:3 rwm",
        "c 1:5 rwm",
        "c 1:7 rwm",
        "c 1:8 rwm",
        "c 1:9 rwm",
        "c 5:0 rwm",
        "c 5:2 rwm",
        "c 10:200 rwm",
        "c 136:* rwm",
    ]
    .map(str::to_owned)
    .into();
    rules.extend(
        devices
            .iter()
            .filter(|node| node.kind != 'p')
            .map(|node| format!("{} {}:{} {}", node.kind, node.major, node.minor, node.access)),
    );
    rules
}

#[cfg(test)]
#[path = "spec_tests.rs"]
mod tests;
