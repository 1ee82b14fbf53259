//! containerd or CRI-O as the node's runtime (`--container-runtime-endpoint`): the traits of [`coracle_runtime::service`] and
//! [`coracle_images::Images`] over CRI v1.
//!
//! The runtime owns sandboxes, containers and images, and every query goes to it. The agent owns what upstream's kubelet does:
//! the pod's cgroup, the rotation of logs and the removal of images; and the pod's link, if the network is the built-in one.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `select` | which runtime the node uses |
//! | `messages`, `endpoint` | the messages of CRI, and calls with a timeout |
//! | `traits` | what the runtime reports about itself: features, cgroup driver, CNI folders |
//! | `convert` | configurations and statuses to and from messages, as pure functions |
//! | `sandboxes`, `containers`, `streams`, `stats`, `images` | the calls |
//! | `pushed` | the cluster's names of pushed images |
//! | `mount_options` | what CRI cannot pass, through containerd's own API |
//! | [`cni`] | the CNI plug-in through which the runtime gets the built-in network |
//! | `poll` | the one task: health, changes, leftovers |
//! | `logs` | rotation of container logs |
//! | [`mod@leave`] | removes the instance's pods and files from a runtime |

pub mod cni;
mod containers;
mod convert;
pub mod endpoint;
mod images;
pub mod leave;
mod logs;
pub mod messages;
mod mount_options;
mod poll;
mod pushed;
mod sandboxes;
mod select;
mod stats;
mod streams;
mod traits;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_common::findings::Findings;
use coracle_common::instance::Instance;
use coracle_kubelet::LogOptions;
use coracle_network::PodNetwork;
use coracle_runtime::cgroup::Hierarchy;
use coracle_runtime::pause::PausedPods;
use coracle_runtime::{
    ContainerEvent, ContainerStatus, Embedded, Runtime, RuntimeError, RuntimeResult, RuntimeStatus, RuntimeVersion,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};

use self::endpoint::Endpoint;
pub(crate) use self::select::{External, NodeRuntime};
use self::traits::Traits;

/// The label whose value is the instance's id. Sandboxes and containers without it belong to others and are never touched.
const OWNER: &str = "coracle.io/instance";
/// How many events a slow receiver may fall behind.
const EVENTS: usize = 1024;

/// What a [`Remote`] is given once.
pub(crate) struct Options {
    pub socket: PathBuf,
    pub instance: Instance,
    pub agent_dir: PathBuf,
    /// `None`: the runtime's own CNI configuration applies.
    pub network: Option<Arc<dyn PodNetwork>>,
    /// The handler of pods without a RuntimeClass; empty for the runtime's default.
    pub default_handler: String,
    pub logs: LogOptions,
    pub findings: Findings,
    /// It runs no pods, but has the guard of pauses.
    pub embedded: Embedded,
}

/// A runtime in another process.
pub(crate) struct Remote {
    options: Options,
    endpoint: Endpoint,
    version: RuntimeVersion,
    cgroups: Hierarchy,
    state: Mutex<State>,
    /// Held while the poller releases what a pod holds, and while a pod begins to hold something.
    releasing: tokio::sync::Mutex<()>,
    /// Held from summing the requests of the pods until their classes have the sums.
    weighing: tokio::sync::Mutex<()>,
    events: broadcast::Sender<ContainerEvent>,
    /// Whether any pod holds something.
    has_pods: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    traits: Traits,
    /// Why the last poll failed.
    failure: Option<String>,
    /// By pod uid.
    pods: BTreeMap<String, sandboxes::Pod>,
    /// Statuses by id, each valid as long as the runtime lists the same state.
    sandboxes: BTreeMap<String, sandboxes::Sandbox>,
    containers: BTreeMap<String, ContainerStatus>,
    /// Sandboxes whose removal failed; the kubelet asks only once.
    unwanted: BTreeSet<String>,
}

impl Remote {
    /// Connects to the runtime, and takes up the pods of an earlier agent.
    pub(crate) async fn start(options: Options) -> RuntimeResult<Arc<Self>> {
        let endpoint = Endpoint::runtime(options.socket.clone());
        let version = endpoint.version().await?;
        let traits = Traits::read(&endpoint).await?;
        let cgroups = Hierarchy::detect().map_err(failed("find the cgroups"))?;
        let pods = sandboxes::load(&options.instance).map_err(failed("read the records of pods"))?;
        let remote = Self {
            has_pods: watch::Sender::new(!pods.is_empty()),
            state: Mutex::new(State { traits, pods, ..State::default() }),
            releasing: tokio::sync::Mutex::default(),
            weighing: tokio::sync::Mutex::default(),
            events: broadcast::Sender::new(EVENTS),
            options,
            endpoint,
            version,
            cgroups,
        };
        remote.configure_network()?;
        remote.weigh_classes().await;
        tracing::info!(
            name = remote.version.runtime_name,
            version = remote.version.runtime_version,
            "using an external runtime"
        );
        Ok(Arc::new(remote))
    }

    /// Whether any pod runs.
    pub(crate) fn has_pods(&self) -> watch::Receiver<bool> {
        self.has_pods.subscribe()
    }

    /// Where a cgroup of the instance is in the hierarchy, which depends on the runtime's cgroup driver.
    pub(crate) fn cgroup_path(&self, cgroup: &str) -> String {
        self.state.lock().traits.cgroup_path(cgroup)
    }

    /// Makes the runtime's CNI folders hold the plug-in of the built-in network, or not, and records that for [`leave`].
    fn configure_network(&self) -> RuntimeResult<()> {
        let Options { socket, instance, agent_dir, network, .. } = &self.options;
        let traits = self.state.lock().traits.clone();
        let files = if network.is_some() { cni::files(&traits, instance) } else { Ok(Vec::new()) };
        let installed = files.and_then(|files| leave::install(agent_dir, socket, &files));
        installed.map_err(failed("write the CNI configuration of the built-in network"))
    }

    /// `labels`, and the one that marks what is this instance's.
    fn owned(&self, mut labels: messages::Map) -> messages::Map {
        labels.insert(OWNER.to_owned(), self.options.instance.id().to_owned());
        labels
    }
}

impl Runtime for Remote {
    fn pause_pods(&self, uids: &[String], limit: std::time::Duration) -> io::Result<PausedPods> {
        let mut paths = Vec::new();
        for uid in uids {
            let state = self.state.lock();
            let path = state.pods.get(uid).map(|pod| state.traits.cgroup_path(&pod.config.linux.cgroup_parent));
            let mut own =
                state.containers.values().filter(|it| it.labels.get(coracle_runtime::labels::POD_UID) == Some(uid));
            let is_running = own.any(|it| it.state == coracle_runtime::ContainerState::Running);
            drop(state);
            if is_running && path.as_ref().is_none_or(|path| self.cgroups.pids(path).is_empty()) {
                return Err(io::Error::other(format!(
                    "the containers of the pod with uid {uid} are not in its cgroup"
                )));
            }
            paths.extend(path);
        }
        self.options.embedded.pause_cgroups(paths, limit)
    }

    fn applies_mount_option(&self, name: &str) -> bool {
        self.version.runtime_name == "containerd" && coracle_runtime::mount_options::is_known(name)
    }

    fn version(&self) -> RuntimeVersion {
        self.version.clone()
    }

    /// As last polled: a runtime that hangs must not delay the node's lease.
    fn status(&self) -> BoxFuture<'_, RuntimeResult<RuntimeStatus>> {
        Box::pin(std::future::ready(Ok(self.state.lock().traits.status.clone())))
    }

    fn events(&self) -> broadcast::Receiver<ContainerEvent> {
        self.events.subscribe()
    }
}

/// The error of a step on files or sockets.
fn failed(what: &str) -> impl FnOnce(io::Error) -> RuntimeError {
    move |source| RuntimeError::Io { what: what.to_owned(), source }
}
