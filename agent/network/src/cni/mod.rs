//! Pods on the network of CNI plug-ins. `docs/networking.md` describes the behaviour.
//!
//! With `--flannel-backend none` the first usable configuration takes the node over, and a file records that. The node does not fall
//! back when the configuration disappears: plug-ins remove theirs while they restart, and pods would escape their policies.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `config` | which file counts, and what it says |
//! | [`delegate`] | with any other backend: the built-in network as a plug-in |
//! | `pod` | capability arguments; the addresses in a result (pure) |
//! | `record`, `netns` | a sandbox on disk, and in `/var/run/netns` |
//! | `inherited` | records for the sandboxes of k3s |
//! | here | attaching and detaching pods |
//! | `protocol`, `exec` | the operations on a chain; one process |
//! | `upkeep` | STATUS, CHECK, GC, retries of DEL, and the teardown |
//!
//! | task | owns | lives |
//! | --- | --- | --- |
//! | configuration | the findings `cni-config-unusable`, `cni-ignored` and `cni-not-ready` | until shutdown |
//! | cleanup | records that wait for DEL; CHECK and GC | from the time that the runtime knows its pods until shutdown |

mod config;
pub mod delegate;
mod exec;
mod inherited;
mod netns;
mod pod;
mod protocol;
mod record;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::Findings;
use coracle_common::overlay::OverlayBackend;
use coracle_host::events::{EventType, Recorder};
use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, OwnedMutexGuard, RwLock, watch};

use crate::ipam::Attachment;
use crate::network::on_thread;
use crate::{NetworkConfig, NetworkError, PodNetworkRequest};
use config::Chain;
pub use config::ConfigError;
pub use exec::CallError;
pub use inherited::Inherited;
pub use pod::Sandbox;
use protocol::Caller;
pub use protocol::PluginError;
use record::{Record, State};
pub(crate) use upkeep::teardown;

/// Below `DATA/agent`: the records, and the file that exists once plug-ins have taken over.
const FOLDER: &str = "cni";
const ACTIVE_FILE: &str = "active";
/// Exists on a node that has never had the built-in network.
const AWAITED_FILE: &str = "awaited";
/// No pod is attached while so many sandboxes wait for DEL.
const MAX_RELEASED: usize = 1000;

/// Where plug-ins and their configuration are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// `false` with `--disable cni`.
    pub is_enabled: bool,
    /// `--cni-conf-dir`.
    pub conf_dirs: Vec<PathBuf>,
    /// `--cni-bin-dir`.
    pub bin_dirs: Vec<PathBuf>,
    /// `--cni-timeout`: of one call of one plug-in.
    pub timeout: Duration,
}

impl Default for Options {
    /// The folders of upstream, k3s, Debian and Fedora.
    fn default() -> Self {
        let bin_dirs = [
            "/opt/cni/bin",
            "/var/lib/rancher/k3s/data/cni",
            "/var/lib/rancher/k3s/data/current/bin",
            "/usr/lib/cni",
            "/usr/libexec/cni",
        ];
        Self {
            is_enabled: true,
            conf_dirs: ["/etc/cni/net.d", "/var/lib/rancher/k3s/agent/etc/cni/net.d"].map(PathBuf::from).into(),
            bin_dirs: bin_dirs.map(PathBuf::from).into(),
            timeout: Duration::from_secs(120),
        }
    }
}

/// Why plug-ins did not attach or detach a pod.
#[derive(Debug, thiserror::Error)]
pub enum CniError {
    /// There is no usable configuration.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A plug-in failed.
    #[error(transparent)]
    Plugin(#[from] PluginError),
    /// A bandwidth annotation of the pod is invalid.
    #[error("the annotation {annotation} is {value:?}; expected bits per second from 1k to 1P, such as \"10M\"")]
    Bandwidth {
        /// Its key.
        annotation: String,
        /// Its value.
        value: String,
    },
    /// ADD is not retried until DEL has undone the last attempt.
    #[error("{add_error}; that attempt is not undone yet: {delete_error}")]
    Unreleased {
        /// Why the last attempt failed.
        add_error: String,
        /// Why DEL fails.
        delete_error: String,
    },
    /// The API refuses such an address.
    #[error(
        "the CNI plug-ins gave the pod {0}, outside the node's range; delegate to the network cbr0, or use --flannel-backend none"
    )]
    OutOfRange(std::net::IpAddr),
    /// Too many sandboxes wait for DEL.
    #[error("the CNI plug-ins have failed to release {MAX_RELEASED} earlier pods; see `coracle status`")]
    Backlog,
}

pub(crate) fn failed(error: impl Into<CniError>) -> NetworkError {
    NetworkError::Cni(Box::new(error.into()))
}

/// Whether plug-ins have taken over the node of this folder.
pub(crate) fn is_active(agent_dir: &Path) -> bool {
    agent_dir.join(FOLDER).join(ACTIVE_FILE).exists()
}

/// Records whether pods wait for plug-ins. Only those of a new node do: others may rely on the built-in network, with routes of a cloud.
pub(crate) fn mark_awaited(config: &NetworkConfig, options: &Options) -> Result<(), NetworkError> {
    let path = config.agent_dir.join(FOLDER).join(AWAITED_FILE);
    if !options.is_enabled || config.backend != OverlayBackend::None {
        return record::remove_file(path);
    }
    if config.agent_dir.join("ipam").exists() {
        return Ok(());
    }
    coracle_common::files::write_durably(&path, b"", 0o600).map_err(|source| NetworkError::Storage {
        step: "write",
        path,
        source,
    })
}

/// The plug-ins of a node, and the pods that they have attached.
pub(crate) struct Cni {
    options: Options,
    folder: PathBuf,
    /// Plug-ins extend the built-in network, and never take over.
    is_delegate: bool,
    /// Held while a file is published.
    publishing: Mutex<()>,
    is_ipv6_primary: bool,
    findings: Findings,
    recorder: Recorder,
    /// Changes only to true.
    pub(crate) active: watch::Sender<bool>,
    /// By the id of the sandbox.
    records: Mutex<BTreeMap<String, Record>>,
    /// By uid: the operations on one pod run one at a time.
    turns: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// ADD and DEL share it, and GC holds it alone.
    operations: RwLock<()>,
    /// The cleanup has work.
    wake: Notify,
}

impl std::fmt::Debug for Cni {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cni").finish_non_exhaustive()
    }
}

impl Cni {
    /// None if plug-ins are disabled and have no pods left.
    pub(crate) fn open(
        config: &NetworkConfig,
        mut options: Options,
        recorder: impl FnOnce() -> Recorder,
    ) -> Result<Option<Self>, NetworkError> {
        let folder = config.agent_dir.join(FOLDER);
        let records = record::load(&folder)?;
        let is_delegate = options.is_enabled && config.backend != OverlayBackend::None;
        if is_delegate {
            options.conf_dirs = Vec::from_iter(options.conf_dirs.pop());
        } else {
            delegate::withdraw(&config.agent_dir, !records.is_empty())?;
        }
        if is_delegate || !options.is_enabled {
            record::remove_file(folder.join(ACTIVE_FILE))?;
        }
        if !options.is_enabled && records.is_empty() {
            return Ok(None);
        }
        let cni = Self {
            is_delegate,
            publishing: Mutex::default(),
            options,
            folder,
            is_ipv6_primary: config.cluster_cidrs.first().is_some_and(|range| range.addr().is_ipv6()),
            findings: config.findings.clone(),
            recorder: recorder(),
            active: watch::Sender::new(is_active(&config.agent_dir)),
            records: Mutex::new(records.into_iter().map(|record| (record.id.clone(), record)).collect()),
            turns: Mutex::default(),
            operations: RwLock::default(),
            wake: Notify::new(),
        };
        cni.activate()?;
        Ok(Some(cni))
    }

    pub(crate) fn is_active(&self) -> bool {
        *self.active.borrow()
    }

    /// Whether there is no pod network before plug-ins take over.
    pub(crate) fn is_awaited(&self) -> bool {
        self.folder.join(AWAITED_FILE).exists()
    }

    /// Lets a usable configuration take over. Returns whether one has, now or earlier.
    pub(crate) fn activate(&self) -> Result<bool, NetworkError> {
        if !self.is_active()
            && !self.is_delegate
            && let Ok(chain) = self.configuration()
        {
            let path = self.folder.join(ACTIVE_FILE);
            let written = std::fs::create_dir_all(&self.folder).and_then(|()| std::fs::write(&path, ""));
            written.map_err(|source| NetworkError::Storage { step: "write", path, source })?;
            if !self.active.send_replace(true) {
                tracing::info!(network = chain.name, "CNI plug-ins take over the pod network");
            }
        }
        Ok(self.is_active())
    }

    /// The current configuration, all of whose plug-ins are installed.
    fn configuration(&self) -> Result<Chain, ConfigError> {
        let Options { is_enabled, conf_dirs, bin_dirs, .. } = &self.options;
        let counts = if self.is_delegate { self.is_published() } else { *is_enabled };
        let found = if counts { config::find(conf_dirs)? } else { None };
        let chain = found.ok_or_else(|| ConfigError::Missing(config::joined(conf_dirs, ", ")))?;
        chain
            .plugins
            .iter()
            .flat_map(config::Plugin::programs)
            .try_for_each(|name| config::program(bin_dirs, name).map(drop))?;
        Ok(chain)
    }

    /// The pods that use the network.
    pub(crate) fn attachments(&self) -> Vec<Attachment> {
        let records = self.records.lock();
        records.values().filter(|record| record.is_taken_over()).map(|record| record.pod.clone()).collect()
    }

    /// Whether a pod that has addresses is on another network than new pods would be.
    pub(crate) fn is_outdated(&self, uid: &str) -> bool {
        let is_active = self.is_active();
        is_active != self.records.lock().values().any(|record| record.is_taken_over() && record.pod.uid == uid)
    }

    /// Whether plug-ins have attached a pod with addresses of their own beside the built-in network.
    pub(crate) fn has_undelegated(&self, uid: &str) -> bool {
        self.records.lock().values().any(|record| record.is_undelegated && record.pod.uid == uid)
    }

    /// Records that for a sandbox.
    pub(crate) async fn set_undelegated(&self, id: &str) -> Result<(), NetworkError> {
        let Some(record) = self.records.lock().get(id).cloned() else { return Ok(()) };
        self.save(&Record { is_undelegated: true, ..record }).await
    }

    /// Runs ADD, and DEL if that fails.
    pub(crate) async fn add(&self, request: &PodNetworkRequest, sandbox: &Sandbox) -> Result<Attachment, NetworkError> {
        let _turn = self.turn(&request.uid).await;
        let chain = self.configuration().map_err(failed)?;
        for earlier in self.select(|record| record.pod.uid == request.uid) {
            if earlier.id == sandbox.id && earlier.state == State::Attached {
                return Ok(earlier.pod);
            }
            // Its rules could shadow the new ones. But a configuration that was replaced may never work again.
            let (is_current, add_error) = (earlier.chain == chain, earlier.add_error.clone());
            if let Some(error) = self.delete(earlier).await.err().filter(|_| is_current) {
                let delete_error = explain(&error);
                return Err(
                    add_error.map_or(error, |add_error| failed(CniError::Unreleased { add_error, delete_error }))
                );
            }
        }
        if self.records.lock().values().filter(|record| record.is_released()).count() >= MAX_RELEASED {
            return Err(failed(CniError::Backlog));
        }
        let record = self.new_record(request, sandbox, chain).map_err(failed)?;
        let added = self.try_add(record.clone()).await;
        if let Err(error) = &added {
            self.release(Record { add_error: Some(explain(error)), ..record }).await;
        }
        added
    }

    fn new_record(&self, request: &PodNetworkRequest, sandbox: &Sandbox, chain: Chain) -> Result<Record, CniError> {
        let is_requested = |name: &str| chain.plugins.iter().any(|plugin| plugin.has_capability(name));
        let mut capabilities = pod::capabilities(&request.host_ports, sandbox)?;
        capabilities.retain(|name, _| is_requested(name));
        let pod = Attachment {
            uid: request.uid.clone(),
            namespace: request.namespace.clone(),
            name: request.name.clone(),
            labels: request.labels.clone(),
            ips: Vec::new(),
            link: String::new(),
            bandwidth: Default::default(),
            netns: request.netns.clone(),
            host_ports: if is_requested(pod::PORT_MAPPINGS) { Vec::new() } else { request.host_ports.clone() },
        };
        let (id, bin_dirs) = (sandbox.id.clone(), self.options.bin_dirs.clone());
        Ok(Record {
            id,
            state: State::Adding,
            pod,
            chain,
            bin_dirs,
            capabilities,
            result: Value::Null,
            is_extension: self.is_delegate,
            is_undelegated: false,
            failures: 0,
            add_error: None,
        })
    }

    async fn try_add(&self, mut record: Record) -> Result<Attachment, NetworkError> {
        let _shared = self.operations.read().await;
        self.save(&record).await?;
        let (id, netns) = (record.id.clone(), record.pod.netns.clone());
        on_thread(move || netns::pin(&id, &netns)).await?;
        let accept = |result: &Value| pod::addresses(result, self.is_ipv6_primary);
        let (result, ips) = self.caller(&record.chain).add(&record, accept).await.map_err(failed)?;
        (record.state, record.result, record.pod.ips) = (State::Attached, result, ips);
        self.save(&record).await?;
        Ok(record.pod)
    }

    /// Runs DEL for the sandboxes of a pod. A failure is an event and is retried, but does not keep the pod from ending.
    pub(crate) async fn remove(&self, uid: &str) {
        let _turn = self.turn(uid).await;
        for record in self.select(|record| record.pod.uid == uid && !record.is_released()) {
            self.release(record).await;
        }
    }

    /// Leaves the pods that are not in `live` to the cleanup, and returns their uids.
    pub(crate) fn retain(&self, live: &BTreeSet<String>) -> Vec<String> {
        let mut lost = Vec::new();
        for record in self.records.lock().values_mut() {
            if record.state == State::Attached && !live.contains(&record.pod.uid) {
                record.state = State::Released;
                lost.push(record.pod.uid.clone());
            }
        }
        self.wake.notify_one();
        lost
    }

    async fn release(&self, record: Record) {
        let pod = record.pod.clone();
        if let Err(error) = self.delete(record).await {
            self.warn(&pod, "FailedNetworkTeardown", &error);
            self.wake.notify_one();
        }
    }

    /// One attempt of DEL. The caller has the pod's turn.
    async fn delete(&self, mut record: Record) -> Result<(), NetworkError> {
        let _shared = self.operations.read().await;
        if record.state == State::Interrupted {
            let id = record.id.clone();
            let _ = coracle_tasks::spawn_blocking(move || exec::await_orphans(&id)).await;
        }
        if std::mem::replace(&mut record.state, State::Released) != State::Released {
            // A full disk must not keep pods from ending.
            let _ = self.save(&record).await;
        }
        let cached = Caller { bin_dirs: &record.bin_dirs, ..self.caller(&record.chain) };
        let mut deleted = cached.delete(&record).await;
        // The same network may have moved on, for example to new credentials.
        if deleted.is_err()
            && let Ok(chain) = self.configuration()
            && chain.name == record.chain.name
            && (&chain, &self.options.bin_dirs) != (&record.chain, &record.bin_dirs)
            && self.caller(&chain).delete(&record).await.is_ok()
        {
            deleted = Ok(());
        }
        // Also after a failure: the end of the namespace removes the pod's links.
        let unpinned = netns::unpin(&record.id);
        let outcome = deleted.map_err(failed).and(unpinned).and_then(|()| self.forget(&record));
        self.records.lock().entry(record.id).and_modify(|kept| kept.failures = kept.failures.saturating_add(1));
        outcome
    }

    fn forget(&self, record: &Record) -> Result<(), NetworkError> {
        record.remove(&self.folder)?;
        self.records.lock().remove(&record.id);
        Ok(())
    }

    async fn save(&self, record: &Record) -> Result<(), NetworkError> {
        self.records.lock().insert(record.id.clone(), record.clone());
        let (record, folder) = (record.clone(), self.folder.clone());
        on_thread(move || record.save(&folder)).await
    }

    fn select(&self, wanted: impl Fn(&Record) -> bool) -> Vec<Record> {
        self.records.lock().values().filter(|record| wanted(record)).cloned().collect()
    }

    fn caller<'a>(&'a self, chain: &'a Chain) -> Caller<'a> {
        Caller { chain, bin_dirs: &self.options.bin_dirs, timeout: self.options.timeout }
    }

    async fn turn(&self, uid: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = self.turns.lock();
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(uid).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(uid.to_owned(), Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }

    fn warn(&self, pod: &Attachment, reason: &'static str, error: &dyn std::error::Error) {
        self.recorder.record(reference(pod), EventType::Warning, reason, explain(error));
    }
}

/// The pod as the subject of events.
pub(crate) fn reference(pod: &Attachment) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("Pod".into()),
        namespace: Some(pod.namespace.clone()),
        name: Some(pod.name.clone()),
        uid: Some(pod.uid.clone()),
        ..ObjectReference::default()
    }
}
