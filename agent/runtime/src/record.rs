//! What is kept in files about sandboxes and containers, so that the next agent knows them.
//!
//! ```text
//! /run/coracle/<id>/boot_id              start of the kernel that all of this belongs to
//! /run/coracle/host-ids/<first id>       link to the sandbox that has the range, see `userns`
//! /run/coracle/<id>/pods/<sandbox>/sandbox.json, shim.json, shim.sock, ns/{user,net,ipc,uts,pid}, shm/
//!                        <container>.exit                  written by the shim
//!                        <container>/container.json        this agent's record
//!                        <container>/{config.json,root.json,stage.json,rootfs/,state/,pid,seccomp.bpf}
//! DATA/agent/containers/<container>/{upper,work}           the writable layer
//! DATA/agent/containers/<container>/{created,end}.json     see `history`
//! DATA/agent/containers/<container>/volumes/<number>       copies of the image's `VOLUME` folders
//! ```

use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coracle_shim::protocol::{CapabilitySets, Exit, HostIds, Rlimit};
use serde::{Deserialize, Serialize};

use super::user::User;
use super::{ContainerConfig, PodSandboxConfig};

/// `sandbox.json`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SandboxRecord {
    pub id: String,
    pub config: PodSandboxConfig,
    /// Nanoseconds since 1970.
    pub created_at: u64,
    pub ips: Vec<IpAddr>,
    /// Ids of its user namespace, if it has one.
    pub host_ids: Option<HostIds>,
    /// Stopped by the kubelet; nothing of it runs.
    pub stopped: bool,
    /// `None`: the built-in one.
    pub runtime: Option<super::oci::OciRuntime>,
    /// Edits the containers of the built-in runtime.
    pub wrapper: Option<super::oci::OciRuntime>,
}

/// `container.json`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerRecord {
    pub id: String,
    pub sandbox: String,
    pub config: ContainerConfig,
    /// Nanoseconds since 1970.
    pub created_at: u64,
    /// Id of the image and how statuses name it.
    pub image_id: String,
    pub image_ref: String,
    /// Layers in use, as the image store wants them.
    pub layers: String,
    pub stop_signal: String,
    pub cgroup: String,
    pub user: User,
    pub exec: ExecTemplate,
    /// Those of its CDI devices.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hooks: Vec<super::cdi::Hook>,
    /// How it ended; written when the agent has seen it.
    pub end: Option<End>,
}

impl ContainerRecord {
    /// Frees the command and the environment of an exited container, whose record stays until its pod is deleted.
    pub(crate) fn forget_program(&mut self) {
        self.config.command = Vec::new();
        self.config.args = Vec::new();
        self.config.envs = Vec::new();
        self.exec.env = Vec::new();
    }
}

/// What a command in the container starts from.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecTemplate {
    pub env: Vec<String>,
    pub cwd: String,
    pub capabilities: CapabilitySets,
    pub no_new_privileges: bool,
    pub rlimits: Vec<Rlimit>,
    pub seccomp: bool,
    /// Name of the AppArmor profile; `None`: unconfined.
    pub apparmor: Option<String>,
    /// The SELinux context; `None`: that of the agent.
    pub selinux: Option<String>,
}

/// The end of a container as statuses show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct End {
    pub exit: Exit,
    pub reason: String,
    pub message: String,
}

/// Writes a record whole or not at all, for root alone: it may hold secrets.
pub fn save<T: Serialize>(path: &Path, record: &T) -> io::Result<()> {
    coracle_common::files::write(path, &serde_json::to_vec(record)?, 0o600)
}

pub fn load<T: for<'de> Deserialize<'de>>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}

pub fn time(nanos: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(nanos)
}

/// 64 random hexadecimal digits.
pub fn new_id() -> String {
    hex::encode(rand::random::<[u8; 32]>())
}
