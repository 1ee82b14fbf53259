//! Devices as extended resources: those of device plug-ins, and those of `--device`.
//!
//! The scheduler and admission count them like any extended resource. A container gets its devices when it starts, and the pod
//! holds them until it has stopped. So a plug-in that is slow or absent delays only the containers that need it.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the state and its files |
//! | [`messages`] | the device plug-in API |
//! | `sockets` | the two `kubelet.sock` in the kubelet's root folder |
//! | `plugin` | registration, one task for each plug-in's list, and its calls |
//! | [`host`] | `--device`: device nodes that match a pattern |
//! | `resource` | a resource and what the Node shows of it (pure) |
//! | `grant` | which devices a container gets, and what they add to it (pure) |
//! | `allocate` | from a container's limits to its grants |
//! | [`health`] | what a pod's status shows of its devices, also of those of DRA drivers |
//! | [`pod_resources`] | the pod resources API |
//!
//! # Files
//! ```text
//! DATA/agent/device-resources.json     the names of the resources, so that pods wait for their plug-ins after a restart
//! DATA/agent/pods/<uid>/devices.json   the pod's grants, written before its container is created
//! ```

mod allocate;
mod grant;
pub mod health;
pub mod host;
pub mod messages;
mod plugin;
pub mod pod_resources;
mod resource;
mod sockets;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_common::files;
use coracle_runtime::{cdi, record};
use k8s_openapi::api::core::v1::NodeStatus;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::allocate::AllocateError;
pub use self::grant::Grant;
use self::host::HostDevice;
use self::resource::{Resource, Source};
pub use self::sockets::{remove_folders, run};

const NAMES_FILE: &str = "device-resources.json";
const GRANTS_FILE: &str = "devices.json";

/// The settings of a node's devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceOptions {
    /// `--device`
    pub host: Vec<HostDevice>,
    /// `--cdi-spec-dir`
    pub cdi_spec_dirs: Vec<PathBuf>,
}

impl Default for DeviceOptions {
    fn default() -> Self {
        Self { host: Vec::new(), cdi_spec_dirs: cdi::SPEC_DIRS.map(PathBuf::from).into() }
    }
}

/// The devices of this node and who has them. Clones share them.
#[derive(Clone)]
pub struct Devices(Arc<Shared>);

struct Shared {
    agent_dir: PathBuf,
    host: Vec<HostDevice>,
    state: Mutex<State>,
    /// Sent when the devices of a resource have changed, or a pod has released its own.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    resources: BTreeMap<String, Resource>,
    /// By the pod's uid.
    pods: BTreeMap<String, Vec<Grant>>,
}

impl Devices {
    /// Reads what an earlier agent has granted, and looks for the devices of `--device`.
    #[must_use]
    pub fn load(agent_dir: PathBuf, options: &DeviceOptions) -> Self {
        let mut state = State::default();
        if let Ok(names) = record::load::<Vec<String>>(&agent_dir.join(NAMES_FILE)) {
            let expected = |name| (name, Resource::new(Source::Expected(Instant::now())));
            state.resources.extend(names.into_iter().map(expected));
            for folder in std::fs::read_dir(agent_dir.join("pods")).into_iter().flatten().flatten() {
                let uid = folder.file_name().to_string_lossy().into_owned();
                state.pods.extend(record::load(&folder.path().join(GRANTS_FILE)).ok().map(|grants| (uid, grants)));
            }
        }
        state.resources.extend(options.host.iter().map(|one| (one.resource.clone(), Resource::new(Source::Host))));
        let (host, changed) = (options.host.clone(), watch::Sender::default());
        let devices = Self(Arc::new(Shared { agent_dir, host, state: Mutex::new(state), changed }));
        if !options.host.is_empty() {
            devices.save_names_or_warn(&devices.0.state.lock());
            devices.scan_host();
        }
        devices
    }

    /// Changes whenever [`Devices::advertise`] may have.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.changed.subscribe()
    }

    /// Adds the resources to the Node's next status. `held` is the one in the API.
    pub fn advertise(&self, held: &NodeStatus, wanted: &mut NodeStatus) {
        let mut state = self.0.state.lock();
        let before = state.resources.len();
        state.resources.retain(|name, resource| resource.advertise(name, Instant::now(), held, wanted));
        if state.resources.len() != before {
            self.save_names_or_warn(&state);
        }
    }

    /// Frees the devices of a pod in which nothing runs any more.
    pub fn release(&self, uid: &str) {
        if self.0.state.lock().pods.remove(uid).is_some() {
            // If it stays, the next agent tears the pod down once more.
            let _ = std::fs::remove_file(self.grants_file(uid));
            self.0.changed.send_replace(());
        }
    }

    fn grants_file(&self, uid: &str) -> PathBuf {
        self.0.agent_dir.join("pods").join(uid).join(GRANTS_FILE)
    }

    fn save_names(&self, state: &State) -> io::Result<()> {
        let (path, names) = (self.0.agent_dir.join(NAMES_FILE), state.resources.keys().cloned().collect::<Vec<_>>());
        if record::load::<Vec<String>>(&path).is_ok_and(|saved| saved == names) {
            return Ok(());
        }
        files::write_durably(&path, &serde_json::to_vec(&names)?, 0o600)
    }

    fn save_names_or_warn(&self, state: &State) {
        if let Err(error) = self.save_names(state) {
            tracing::warn!(%error, "failed to save the names of the device resources");
        }
    }
}
