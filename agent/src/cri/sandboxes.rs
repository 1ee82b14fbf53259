//! Sandboxes, and what the agent holds for each pod: its cgroup, and its link to the built-in network.
//!
//! The configuration of a pod's current sandbox is in `RUN/cri/<uid>.json`. The file is written before anything is held and
//! removed after everything is released, so the next agent finds all that a killed one left.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io};

use coracle_apimachinery::error_chain::explain;
use coracle_common::instance::Instance;
use coracle_runtime::{
    LinuxContainerResources, NamespaceMode, PodSandboxConfig, PodSandboxFilter, PodSandboxManager, PodSandboxMetadata,
    PodSandboxState, PodSandboxStatus, RuntimeError, RuntimeResult, cgroup, labels, qos, record,
};
use futures::future::BoxFuture;
use serde_json::Value;

use super::endpoint::CHANGE_TIMEOUT;
use super::messages::{self as wire, Text};
use super::{Remote, convert, failed};

const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// A pod for which something is held.
pub(super) struct Pod {
    pub config: PodSandboxConfig,
    /// From when on the runtime lists its sandbox; `None` while that is being created.
    pub created: Option<Instant>,
}

/// A sandbox as the runtime last reported it.
#[derive(Clone)]
pub(super) struct Sandbox {
    pub status: PodSandboxStatus,
    /// A process in its network namespace.
    pub pid: Option<i32>,
}

fn folder(instance: &Instance) -> PathBuf {
    instance.run_dir().join("cri")
}

/// The pods of an earlier agent.
pub(super) fn load(instance: &Instance) -> io::Result<BTreeMap<String, Pod>> {
    fs::create_dir_all(folder(instance))?;
    let mut pods = BTreeMap::new();
    for entry in fs::read_dir(folder(instance))?.flatten() {
        match record::load::<PodSandboxConfig>(&entry.path()) {
            Ok(config) if entry.path().extension().is_some_and(|ending| ending == "json") => {
                pods.insert(config.metadata.uid.clone(), Pod { config, created: Some(Instant::now()) });
            }
            // A write that was interrupted.
            _ => fs::remove_file(entry.path())?,
        }
    }
    Ok(pods)
}

/// Kills what is left of the pods of an earlier agent, and removes their records. Blocks.
pub(super) fn forget_all(instance: &Instance, cgroups: &cgroup::Hierarchy) -> io::Result<()> {
    load(instance)?.values().for_each(|pod| remove_cgroup(cgroups, &pod.config.linux.cgroup_parent));
    let slice = cgroup::slices::path(&instance.scoped_name());
    if cgroups.exists(&slice) {
        remove_cgroup(cgroups, &slice);
    }
    fs::remove_dir_all(folder(instance))
}

fn remove_cgroup(cgroups: &cgroup::Hierarchy, path: &str) {
    // An empty path would be the machine's root.
    if !path.is_empty() {
        cgroups.kill(path, KILL_TIMEOUT);
        if let Some(Err(error)) = cgroup::slices::unit(path).map(cgroup::slices::stop) {
            tracing::warn!(%error, "failed to stop a slice");
        }
        cgroup::remove_everywhere(path);
    }
}

impl Remote {
    fn record_file(&self, uid: &str) -> PathBuf {
        folder(&self.options.instance).join(format!("{uid}.json"))
    }

    /// The configuration of a sandbox, if it is the current one of its pod.
    pub(super) fn config_of(&self, sandbox: &PodSandboxMetadata) -> Option<PodSandboxConfig> {
        let state = self.state.lock();
        state.pods.get(&sandbox.uid).map(|pod| &pod.config).filter(|config| config.metadata == *sandbox).cloned()
    }

    pub(super) fn sandbox_message(&self, config: &PodSandboxConfig) -> wire::PodSandboxConfig {
        let message =
            convert::sandbox_config(config, &self.cgroup_path(&config.linux.cgroup_parent), self.cgroups.is_v2());
        wire::PodSandboxConfig { labels: self.owned(message.labels), ..message }
    }

    async fn run(&self, config: &PodSandboxConfig) -> RuntimeResult<String> {
        if config.linux.namespace_options.user != NamespaceMode::Node {
            return Err(RuntimeError::Invalid("`hostUsers: false` needs the built-in runtime".to_owned()));
        }
        let uid = &config.metadata.uid;
        {
            let _releasing = self.releasing.lock().await;
            record::save(&self.record_file(uid), config).map_err(failed("record the sandbox"))?;
            self.state.lock().pods.insert(uid.clone(), Pod { config: config.clone(), created: None });
            self.has_pods.send_if_modified(|has_pods| !std::mem::replace(has_pods, true));
        }
        let created = self.create_sandbox(config).await;
        if created.is_err()
            && let Err(error) = self.release(uid).await
        {
            tracing::warn!(%uid, %error, "failed to release the network of a failed sandbox");
        }
        if let Some(pod) = self.state.lock().pods.get_mut(uid) {
            pod.created = Some(Instant::now());
        }
        created
    }

    async fn create_sandbox(&self, config: &PodSandboxConfig) -> RuntimeResult<String> {
        let cgroup = self.cgroup_path(&config.linux.cgroup_parent);
        if cgroup::slices::unit(&cgroup).is_none() {
            self.cgroups.create(&cgroup, true).map_err(failed("create the pod's cgroup"))?;
        }
        self.limit(cgroup, config.linux.resources.clone()).await?;
        self.weigh_classes().await;
        let handler =
            if config.runtime_handler.is_empty() { &self.options.default_handler } else { &config.runtime_handler };
        let request =
            wire::RunPodSandboxRequest { config: Some(self.sandbox_message(config)), runtime_handler: handler.clone() };
        self.endpoint.create("RunPodSandbox", &request).await
    }

    async fn limit(&self, cgroup: String, resources: LinuxContainerResources) -> RuntimeResult<()> {
        let cgroups = self.cgroups.clone();
        let applied = coracle_tasks::spawn_blocking(move || cgroups.apply_supported(&cgroup, &resources)).await;
        applied.unwrap_or_else(|error| Err(error.into())).map_err(failed("set the pod's limits"))
    }

    /// Gives the cgroups of the QoS classes the CPU shares of their present pods.
    pub(super) async fn weigh_classes(&self) {
        let _weighing = self.weighing.lock().await;
        let root = self.options.instance.scoped_name();
        let classes = qos::class_shares(&root, self.state.lock().pods.values().map(|pod| &pod.config.linux));
        for (class, shares) in classes {
            let (cgroups, path) = (self.cgroups.clone(), self.cgroup_path(&class));
            if let Ok(Err(error)) = coracle_tasks::spawn_blocking(move || cgroups.ensure_shares(&path, shares)).await {
                tracing::warn!(cgroup = class, %error, "failed to set the CPU weight of a QoS class");
            }
        }
    }

    /// Gives back what is held for a pod, and kills what is left in its cgroup.
    pub(super) async fn release(&self, uid: &str) -> RuntimeResult<()> {
        let cgroup = self.state.lock().pods.get(uid).map(|pod| pod.config.linux.cgroup_parent.clone());
        let Some(cgroup) = cgroup.map(|cgroup| self.cgroup_path(&cgroup)) else { return Ok(()) };
        if let Some(network) = &self.options.network {
            network.detach(uid).await.map_err(|error| RuntimeError::Network(explain(&error)))?;
        }
        let cgroups = self.cgroups.clone();
        let _ = coracle_tasks::spawn_blocking(move || remove_cgroup(&cgroups, &cgroup)).await;
        let _ = fs::remove_file(self.record_file(uid));
        {
            let mut state = self.state.lock();
            state.pods.remove(uid);
            let now = !state.pods.is_empty();
            self.has_pods.send_if_modified(|has_pods| std::mem::replace(has_pods, now) != now);
        }
        self.weigh_classes().await;
        Ok(())
    }

    async fn stop(&self, id: &str) -> RuntimeResult<()> {
        let sandbox = match self.sandbox(id).await {
            Err(error) if error.is_not_found() => return Ok(()),
            found => found?,
        };
        self.endpoint.end("StopPodSandbox", &Text::from(id), CHANGE_TIMEOUT).await?;
        // What is held for the pod may belong to a later sandbox.
        match self.config_of(&sandbox.status.metadata) {
            Some(config) => self.release(&config.metadata.uid).await,
            None => Ok(()),
        }
    }

    pub(super) async fn remove(&self, id: &str) -> RuntimeResult<()> {
        let removed = async {
            self.stop(id).await?;
            self.endpoint.end("RemovePodSandbox", &Text::from(id), CHANGE_TIMEOUT).await
        };
        removed.await.inspect_err(|_| _ = self.state.lock().unwanted.insert(id.to_owned()))
    }

    /// Requests the status of a sandbox.
    async fn sandbox(&self, id: &str) -> RuntimeResult<Sandbox> {
        const METHOD: &str = "PodSandboxStatus";
        let request = wire::StatusQuery { id: id.to_owned(), verbose: true };
        let wire::PodSandboxStatusResponse { status, info } = match self.endpoint.query(METHOD, &request).await {
            Err(error) if error.is_not_found() => {
                return Err(RuntimeError::NotFound { kind: "pod sandbox", id: id.to_owned() });
            }
            response => response?,
        };
        let status = status.and_then(|status| convert::sandbox_status(id, status));
        let mut status = status.ok_or_else(|| self.endpoint.invalid(METHOD, "a status"))?;
        let details = info.get("info").and_then(|text| serde_json::from_str::<Value>(text).ok());
        let pid = details.and_then(|details| i32::try_from(details["pid"].as_i64()?).ok());
        let mut state = self.state.lock();
        // The status of a finished pod keeps its addresses.
        if let Some(known) = state.sandboxes.get(id).filter(|_| status.ips.is_empty()) {
            status.ips.clone_from(&known.status.ips);
        }
        let sandbox = Sandbox { status, pid };
        state.sandboxes.insert(id.to_owned(), sandbox.clone());
        Ok(sandbox)
    }

    /// A sandbox for which nothing is held cannot be used, so the kubelet must replace it.
    fn usable(&self, mut status: PodSandboxStatus) -> PodSandboxStatus {
        let config = self.config_of(&status.metadata);
        status.resources = config.as_ref().map(|config| config.linux.resources.clone()).unwrap_or_default();
        match config {
            None => status.state = PodSandboxState::NotReady,
            // CRI-O reports the node's.
            Some(config) if config.linux.namespace_options.network == NamespaceMode::Node => status.ips.clear(),
            Some(config)
                if self.options.network.as_ref().is_some_and(|it| it.is_out_of_range(&config.metadata.uid)) =>
            {
                status.state = PodSandboxState::NotReady;
            }
            Some(_) => {}
        }
        status
    }

    pub(super) async fn sandboxes(&self, filter: &PodSandboxFilter) -> RuntimeResult<Vec<Sandbox>> {
        let mut label_selector = self.owned(filter.label_selector.clone());
        label_selector.extend(filter.pod_uid.clone().map(|uid| (labels::POD_UID.to_owned(), uid)));
        let id = filter.id.clone().unwrap_or_default();
        let mut found = Vec::new();
        for listed in self.endpoint.sandboxes(wire::PodSandboxFilter { id, label_selector }).await? {
            let known = self.state.lock().sandboxes.get(&listed.id).cloned();
            let sandbox = match known.filter(|known| known.status.state == convert::sandbox_state(listed.state)) {
                Some(known) => known,
                None => match self.sandbox(&listed.id).await {
                    Err(error) if error.is_not_found() => continue,
                    sandbox => sandbox?,
                },
            };
            found.push(Sandbox { status: self.usable(sandbox.status), ..sandbox });
        }
        found.retain(|sandbox| filter.matches(&sandbox.status));
        Ok(found)
    }

    /// The configuration of a sandbox that can hold containers.
    pub(super) async fn current_config(&self, id: &str) -> RuntimeResult<PodSandboxConfig> {
        let known = self.state.lock().sandboxes.get(id).map(|sandbox| sandbox.status.metadata.clone());
        let metadata = match known {
            Some(metadata) => metadata,
            None => self.sandbox(id).await?.status.metadata,
        };
        self.config_of(&metadata).ok_or_else(|| RuntimeError::WrongState(format!("sandbox {id:?} is not running")))
    }
}

impl PodSandboxManager for Remote {
    fn run_pod_sandbox<'a>(&'a self, config: &'a PodSandboxConfig) -> BoxFuture<'a, RuntimeResult<String>> {
        Box::pin(self.run(config))
    }

    fn stop_pod_sandbox<'a>(&'a self, sandbox_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.stop(sandbox_id))
    }

    fn remove_pod_sandbox<'a>(&'a self, sandbox_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.remove(sandbox_id))
    }

    fn pod_sandbox_status<'a>(&'a self, sandbox_id: &'a str) -> BoxFuture<'a, RuntimeResult<PodSandboxStatus>> {
        Box::pin(async move { Ok(self.usable(self.sandbox(sandbox_id).await?.status)) })
    }

    fn list_pod_sandboxes<'a>(
        &'a self,
        filter: &'a PodSandboxFilter,
    ) -> BoxFuture<'a, RuntimeResult<Vec<PodSandboxStatus>>> {
        Box::pin(async move { Ok(self.sandboxes(filter).await?.into_iter().map(|sandbox| sandbox.status).collect()) })
    }

    fn update_pod_sandbox_resources<'a>(
        &'a self,
        sandbox_id: &'a str,
        resources: &'a LinuxContainerResources,
    ) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(async move {
            // Or the record of a pod that is being released would come back.
            let _releasing = self.releasing.lock().await;
            let mut config = self.current_config(sandbox_id).await?;
            self.limit(self.cgroup_path(&config.linux.cgroup_parent), resources.clone()).await?;
            config.linux.resources.merge(resources);
            record::save(&self.record_file(&config.metadata.uid), &config).map_err(failed("record the sandbox"))?;
            if let Some(pod) = self.state.lock().pods.get_mut(&config.metadata.uid) {
                pod.config = config;
            }
            self.weigh_classes().await;
            Ok(())
        })
    }
}
