//! Sandboxes: made, stopped, removed, and found again by the next agent.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::error_chain::explain;
use coracle_host::tree;
use coracle_images::rootfs::remove_writable;
use coracle_network::{HostPort, PodNetworkRequest};
use coracle_shim::protocol::{PodSpec, Request};
use coracle_tasks::Critical;
use nix::mount::{MsFlags, mount};
use tokio::sync::mpsc;

use super::embedded::{Embedded, Sandbox, end_of_orphan, no_sandbox, step, unmount};
use super::link_sysctls;
use super::record::{self, SandboxRecord};
use super::shim::Shim;
use super::{
    ContainerEventKind, LinuxContainerResources, NamespaceMode, PodSandboxConfig, RuntimeError, RuntimeResult,
};
use crate::labels::{POD_NAME, POD_NAMESPACE, POD_UID};

/// Size of a pod's `/dev/shm`, as containerd has it.
const SHM_OPTIONS: &str = "mode=1777,size=67108864";

impl Embedded {
    pub(crate) async fn run_sandbox(&self, config: &PodSandboxConfig) -> RuntimeResult<String> {
        let id = record::new_id();
        let (handler, namespaces) = (&config.runtime_handler, config.linux.namespace_options);
        if namespaces.network != NamespaceMode::Node && self.inner.network.awaits_plugin() {
            return Err(RuntimeError::NetworkNotReady);
        }
        let record = SandboxRecord {
            runtime: self.inner.options.handlers.choose(handler, namespaces, &self.sandbox_dir(&id))?,
            id,
            config: config.clone(),
            created_at: record::now(),
            ..SandboxRecord::default()
        };
        let id = record.id.clone();
        match self.make_sandbox(record).await {
            Ok(()) => Ok(id),
            Err(error) => {
                // First, or the network's repair would try to restore the link that ends with the namespace.
                let uid = &config.metadata.uid;
                if config.linux.namespace_options.network != NamespaceMode::Node
                    && let Err(error) = self.inner.network.detach(uid).await
                {
                    tracing::warn!(%uid, %error, "failed to release the network of a failed sandbox");
                }
                self.clean_sandbox(&id, &config.linux.cgroup_parent).await;
                self.inner.state.lock().sandboxes.remove(&id);
                Err(error)
            }
        }
    }

    /// Starts the [`super::kubelet_process`] for a pod that sees the node's processes.
    fn show_kubelet_process(&self, config: &PodSandboxConfig) {
        if config.linux.namespace_options.pid == NamespaceMode::Node
            && let Err(error) = self.inner.kubelet_process.ensure(&self.inner.program, &self.inner.options.kubelet_root)
        {
            tracing::warn!(%error, "pods will not find the kubelet's root directory in the process list");
        }
    }

    async fn make_sandbox(&self, mut record: SandboxRecord) -> RuntimeResult<()> {
        let folder = self.sandbox_dir(&record.id);
        let options = record.config.linux.namespace_options;
        fs::create_dir_all(folder.join("shm")).map_err(step("create the sandbox's directory"))?;
        record.host_ids = self.take_host_ids(&folder, options)?;
        if let Some(runtime) = &record.runtime
            && Box::pin(runtime.lacks_runc()).await
        {
            record.wrapper = record.runtime.take();
        }
        let config = &record.config;
        // Recorded first: whatever follows is found and cleaned up after a crash.
        record::save(&folder.join("sandbox.json"), &record).map_err(step("record the sandbox"))?;
        if options.ipc != NamespaceMode::Node {
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
            mount(Some("shm"), &folder.join("shm"), Some("tmpfs"), flags, Some(SHM_OPTIONS))
                .map_err(|errno| step("mount the pod's /dev/shm")(errno.into()))?;
        }
        let cgroup = &config.linux.cgroup_parent;
        if !cgroup.is_empty() {
            self.check_cgroup(cgroup)?;
            let cgroups = &self.inner.cgroups;
            cgroups.create(cgroup, true).map_err(step("create the pod's cgroup"))?;
            // Its containers report the limits that the kernel cannot enforce.
            cgroups
                .apply_supported(cgroup, &config.linux.resources)
                .map_err(step("set the limits of the pod's cgroup"))?;
        }
        self.show_kubelet_process(config);
        let (shim, events) = self.inner.program.start(&self.pod_spec(&record)?).await?;
        {
            let (record, entrance) = (record.clone(), Arc::default());
            let id = record.id.clone();
            let sandbox = Sandbox { record, ready: false, shim: Some(shim.clone()), stopping: false, entrance };
            self.inner.state.lock().sandboxes.insert(id, sandbox);
        }
        self.weigh_classes();
        coracle_tasks::spawn(Critical::ShimEvents.run(Box::pin(self.clone().follow(record.id.clone(), events))));
        if options.network != NamespaceMode::Node {
            let request = network_request(&record.config, &folder.join("ns/net"));
            let addresses = self.inner.network.attach_sandbox(&request, cni_sandbox(&record)).await;
            record.ips = addresses.map_err(|error| RuntimeError::Network(explain(&error)))?.ips;
            link_sysctls::apply(folder.join("ns/net"), &record.config.linux.sysctls).await?;
            record::save(&folder.join("sandbox.json"), &record).map_err(step("record the sandbox"))?;
        }
        self.start_kernel(&record, &shim).await?;
        let mut state = self.inner.state.lock();
        let sandbox = state.sandboxes.get_mut(&record.id).ok_or_else(|| no_sandbox(&record.id))?;
        if sandbox.shim.is_none() {
            return Err(RuntimeError::Shim(std::io::ErrorKind::ConnectionReset.into()));
        }
        sandbox.record = record;
        sandbox.ready = true;
        Ok(())
    }

    /// A cgroup outside of the instance's own is never touched.
    pub(crate) fn check_cgroup(&self, cgroup: &str) -> RuntimeResult<()> {
        let path = Path::new(cgroup);
        let ours = path.starts_with(&self.inner.options.cgroup)
            && path.components().all(|part| matches!(part, std::path::Component::Normal(_)));
        if ours {
            Ok(())
        } else {
            Err(RuntimeError::Invalid(format!("cgroup parent {cgroup:?} does not belong to this node")))
        }
    }

    fn pod_spec(&self, record: &SandboxRecord) -> RuntimeResult<PodSpec> {
        let options = record.config.linux.namespace_options;
        let mut namespaces = Vec::new();
        if options.network != NamespaceMode::Node {
            namespaces.extend(["net".to_owned(), "uts".to_owned()]);
        }
        if options.ipc != NamespaceMode::Node {
            namespaces.push("ipc".to_owned());
        }
        for name in record.config.linux.sysctls.keys() {
            let kind = sysctl_namespace(name)
                .ok_or_else(|| RuntimeError::Invalid(format!("sysctl {name:?} is not namespaced")))?;
            if !namespaces.iter().any(|namespace| namespace == kind) {
                return Err(RuntimeError::Invalid(format!(
                    "sysctl {name:?} is not allowed with the host's {kind} namespace"
                )));
            }
        }
        let cgroup = &record.config.linux.cgroup_parent;
        let shared_pid = options.pid == NamespaceMode::Pod;
        let mut init_cgroup_procs = Vec::new();
        if shared_pid && !cgroup.is_empty() {
            let init = format!("{cgroup}/init");
            self.inner.cgroups.create(&init, false).map_err(step("create the cgroup of the pod's init"))?;
            init_cgroup_procs = self.inner.cgroups.procs(&init);
        }
        let mut sysctls = record.config.linux.sysctls.clone();
        sysctls.retain(|name, _| link_sysctls::file(name).is_none());
        Ok(PodSpec {
            dir: self.sandbox_dir(&record.id),
            hostname: record.config.hostname.clone(),
            namespaces,
            shared_pid,
            sysctls,
            cgroup_procs: self.inner.cgroups.procs(&format!("{}/shims", self.inner.options.cgroup)),
            init_cgroup_procs,
            host_ids: record.host_ids,
        })
    }

    /// New limits for the pod as a whole.
    pub(crate) fn limit_pod(&self, id: &str, resources: &LinuxContainerResources) -> RuntimeResult<()> {
        let mut record = self.inner.state.lock().sandboxes.get(id).ok_or_else(|| no_sandbox(id))?.record.clone();
        let linux = &mut record.config.linux;
        self.inner.cgroups.apply_supported(&linux.cgroup_parent, resources).map_err(step("set the pod's limits"))?;
        linux.resources.merge(resources);
        record::save(&self.sandbox_dir(id).join("sandbox.json"), &record).map_err(step("record the sandbox"))?;
        if let Some(sandbox) = self.inner.state.lock().sandboxes.get_mut(id) {
            sandbox.record.config.linux.resources = record.config.linux.resources;
        }
        self.weigh_classes();
        Ok(())
    }

    /// Gives the cgroups of the QoS classes the CPU shares of their present pods. The lock orders concurrent callers.
    fn weigh_classes(&self) {
        let state = self.inner.state.lock();
        let running = state.sandboxes.values().filter(|sandbox| sandbox.shim.is_some() && !sandbox.stopping);
        let pods = running.map(|sandbox| &sandbox.record.config.linux);
        for (cgroup, shares) in crate::qos::class_shares(&self.inner.options.cgroup, pods) {
            if let Err(error) = self.inner.cgroups.ensure_shares(&cgroup, shares) {
                tracing::warn!(cgroup, %error, "failed to set the CPU weight of a QoS class");
            }
        }
    }

    /// A container that another release has started may have its weight on another scale than its next siblings.
    fn weigh_container(&self, record: &record::ContainerRecord) {
        let cpu_shares = record.config.linux.resources.cpu_shares;
        let resources = LinuxContainerResources { cpu_shares, ..LinuxContainerResources::default() };
        if let Err(error) = self.inner.cgroups.apply(&record.cgroup, &resources) {
            tracing::debug!(container = record.id, %error, "failed to set the CPU weight of a container");
        }
    }

    pub(crate) async fn stop_sandbox(&self, id: &str) -> RuntimeResult<()> {
        let (record, shim, containers) = {
            let mut state = self.inner.state.lock();
            // Stopping what is gone succeeds.
            let Some(sandbox) = state.sandboxes.get_mut(id) else { return Ok(()) };
            sandbox.stopping = true;
            sandbox.ready = false;
            let (record, shim) = (sandbox.record.clone(), sandbox.shim.clone());
            let in_it = state.containers.values().filter(|container| container.record.sandbox == id);
            (record, shim, in_it.map(|container| container.record.id.clone()).collect::<Vec<_>>())
        };
        futures::future::join_all(containers.iter().map(|container| self.stop(container, Duration::ZERO)))
            .await
            .into_iter()
            .collect::<RuntimeResult<Vec<()>>>()?;
        if record.config.linux.namespace_options.network != NamespaceMode::Node && !record.stopped {
            let detached = self.inner.network.detach(&record.config.metadata.uid).await;
            detached.map_err(|error| RuntimeError::Network(explain(&error)))?;
        }
        if let Some(shim) = shim {
            self.stop_kernel(id, &shim).await;
            // Containers that were created and never started have no process; the others have ended.
            if let Err(error) = shim.call(Request::Shutdown, Vec::new()).await {
                tracing::debug!(sandbox = %id, error = %error.message(), "the shim did not shut down");
            }
        }
        self.kill_cgroup(record.config.linux.cgroup_parent.clone()).await;
        self.release_sandbox(id, &record.config.linux.cgroup_parent).await;
        let this = self.clone();
        let _ = coracle_tasks::spawn_blocking(move || containers.iter().for_each(|id| this.trim_bundle(id))).await;
        let stopped = {
            let mut state = self.inner.state.lock();
            let Some(sandbox) = state.sandboxes.get_mut(id) else { return Ok(()) };
            sandbox.shim = None;
            sandbox.record.stopped = true;
            sandbox.record.clone()
        };
        record::save(&self.sandbox_dir(id).join("sandbox.json"), &stopped).map_err(step("record the sandbox"))
    }

    pub(crate) async fn remove_sandbox(&self, id: &str) -> RuntimeResult<()> {
        self.stop_sandbox(id).await?;
        let (containers, cgroup) = {
            let state = self.inner.state.lock();
            let Some(sandbox) = state.sandboxes.get(id) else { return Ok(()) };
            let in_it = state.containers.values().filter(|container| container.record.sandbox == id);
            let containers: Vec<String> = in_it.map(|container| container.record.id.clone()).collect();
            (containers, sandbox.record.config.linux.cgroup_parent.clone())
        };
        for container in containers {
            self.remove(&container).await?;
        }
        self.clean_sandbox(id, &cgroup).await;
        self.inner.state.lock().sandboxes.remove(id);
        Ok(())
    }

    /// Lets go of everything of a sandbox that the kernel holds.
    async fn release_sandbox(&self, id: &str, cgroup: &str) {
        let folder = self.sandbox_dir(id);
        let (inner, cgroup) = (Arc::clone(&self.inner), cgroup.to_owned());
        let is_external = self.oci_runtime(id).is_some();
        let work = move || {
            for name in ["net", "ipc", "uts", "pid", "user"] {
                unmount(&folder.join("ns").join(name));
            }
            unmount(&folder.join("shm"));
            if !cgroup.is_empty() {
                if let Err(error) = inner.cgroups.remove(&cgroup) {
                    tracing::debug!(%cgroup, %error, "failed to remove the cgroup of a pod");
                }
                if is_external {
                    super::cgroup::remove_everywhere(&cgroup);
                }
            }
        };
        let _ = coracle_tasks::spawn_blocking(work).await;
        self.weigh_classes();
    }

    /// Removes every trace of a sandbox. Nothing of it may run any more, or it is killed.
    async fn clean_sandbox(&self, id: &str, cgroup: &str) {
        let shim = {
            let mut state = self.inner.state.lock();
            state.sandboxes.get_mut(id).and_then(|sandbox| {
                sandbox.stopping = true;
                sandbox.shim.take()
            })
        };
        if let Some(shim) = shim {
            self.stop_kernel(id, &shim).await;
            let _ = shim.call(Request::Shutdown, Vec::new()).await;
        }
        self.kill_cgroup(cgroup.to_owned()).await;
        self.release_sandbox(id, cgroup).await;
        let folder = self.sandbox_dir(id);
        let removed = coracle_tasks::spawn_blocking(move || remove_with_mounts(&folder));
        if let Ok(Err(error)) = removed.await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(sandbox = %id, %error, "failed to remove the directory of a sandbox");
        }
    }

    /// Finds the pods that an earlier agent started.
    pub(crate) async fn adopt(&self) -> RuntimeResult<()> {
        let run_dir = self.inner.options.run_dir.clone();
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let mark = run_dir.join("boot_id");
        // `/run` may be on disk: what another start of the kernel left there is rubbish.
        let same_boot = fs::read_to_string(&mark).is_ok_and(|known| known == boot);
        for entry in fs::read_dir(run_dir.join("pods")).map_err(step("look for running pods"))?.flatten() {
            let id = entry.file_name().to_string_lossy().into_owned();
            match record::load::<SandboxRecord>(&entry.path().join("sandbox.json")) {
                Ok(record) if same_boot && record.id == id => self.adopt_sandbox(record).await,
                Ok(record) => self.clean_sandbox(&id, &record.config.linux.cgroup_parent).await,
                Err(error) => {
                    tracing::warn!(sandbox = %id, %error, "removing a sandbox that has no record");
                    self.clean_sandbox(&id, "").await;
                }
            }
        }
        self.weigh_classes();
        fs::write(&mark, boot).map_err(step("record the boot id"))?;
        // Writable layers of an earlier boot, and those that no container owns.
        for entry in fs::read_dir(self.inner.options.agent_dir.join("containers")).into_iter().flatten().flatten() {
            let id = entry.file_name().to_string_lossy().into_owned();
            let known = self.inner.state.lock().containers.contains_key(&id) || self.restore(&id, &entry.path());
            if !known && let Err(error) = remove_writable(&entry.path()) {
                tracing::warn!(container = %id, %error, "failed to remove the files of a deleted container");
            }
        }
        let live = self.inner.state.lock().sandboxes.len();
        if live > 0 {
            tracing::info!(pods = live, "found pods from a previous run");
        }
        Ok(())
    }

    async fn adopt_sandbox(&self, record: SandboxRecord) {
        let folder = self.sandbox_dir(&record.id);
        let id = record.id.clone();
        let connection = if record.stopped { None } else { connect(&folder).await.ok() };
        let mut reports = Vec::new();
        let mut shim = None;
        let mut follow = None;
        if let Some((connected, events)) = connection {
            match tokio::time::timeout(Duration::from_secs(5), connected.call(Request::Hello, Vec::new())).await {
                Ok(Ok(answer)) => {
                    reports = answer.containers;
                    (shim, follow) = (Some(connected), Some(events));
                }
                _ => tracing::warn!(sandbox = %id, "the shim of a pod is not responding"),
            }
        }
        let alive = shim.is_some();
        let cgroup = record.config.linux.cgroup_parent.clone();
        let stopped = record.stopped;
        if alive {
            self.show_kubelet_process(&record.config);
        }
        let ready = alive && !stopped && !record.lacks_kernel(&reports);
        let sandbox = Sandbox { record, ready, shim, stopping: stopped, entrance: Arc::default() };
        self.inner.state.lock().sandboxes.insert(id.clone(), sandbox);
        if !alive && !stopped {
            // Its processes have lost their parent; nobody would see them end.
            self.kill_cgroup(cgroup).await;
        }
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            if entry.path().join("container.json").exists() {
                self.adopt_container(&entry.path(), &reports, alive).await;
            }
        }
        // The agent may have died while they stood still. What it was launching is gone by now.
        self.thaw_tracers(&id);
        if let Some(events) = follow {
            coracle_tasks::spawn(Critical::ShimEvents.run(Box::pin(self.clone().follow(id.clone(), events))));
        } else if !stopped {
            self.emit(ContainerEventKind::SandboxLost, &id, "");
        }
    }

    async fn adopt_container(&self, folder: &Path, reports: &[coracle_shim::protocol::Report], alive: bool) {
        let record: record::ContainerRecord = match record::load(&folder.join("container.json")) {
            Ok(record) => record,
            Err(error) => {
                tracing::warn!(folder = %folder.display(), %error, "ignoring a container that has no record");
                return;
            }
        };
        let id = record.id.clone();
        let report = reports.iter().find(|report| report.container == id);
        let file = folder.with_file_name(format!("{id}.exit"));
        let known_end = record.end.is_some();
        self.inner.images.hold_layers(&id, &record.layers);
        let sandbox = self.inner.state.lock().sandboxes.get(&record.sandbox).map(|found| found.record.clone());
        if let Some(sandbox) = sandbox {
            super::history::save_created(&self.writable_dir(&id), &sandbox, &record);
        }
        if alive && !known_end {
            self.weigh_container(&record);
        }
        self.insert(record, report);
        if known_end {
            return;
        }
        match report {
            Some(report) => match (report.exit, report.started_at) {
                (Some(exit), _) => self.ended(&id, exit).await,
                (None, Some(_)) => {}
                // The agent died between creating it and starting it: nobody would start it now.
                (None, None) => {
                    if let Ok(record) = self.record(&id) {
                        self.end_launch(&record).await;
                    }
                    self.finish(&id, end_of_orphan());
                }
            },
            None if alive => {}
            None => match record::load(&file) {
                Ok(exit) => self.finish(&id, super::embedded::end_of(exit, false)),
                Err(_) if self.never_started(&id) => {}
                Err(_) => self.finish(&id, end_of_orphan()),
            },
        }
    }
}

/// Connects to a shim.
pub(crate) async fn connect(
    folder: &Path,
) -> RuntimeResult<(Arc<Shim>, mpsc::UnboundedReceiver<super::shim::ShimEvent>)> {
    let (sender, receiver) = mpsc::unbounded_channel();
    let shim = Shim::connect(folder, sender).await.map_err(RuntimeError::Shim)?;
    Ok((shim, receiver))
}

/// What attaches the sandbox whose network namespace is at `netns`.
pub fn network_request(config: &PodSandboxConfig, netns: &Path) -> PodNetworkRequest {
    let host_ports = config.port_mappings.iter().filter(|mapping| mapping.host_port != 0).map(|mapping| HostPort {
        protocol: match mapping.protocol {
            super::Protocol::Tcp => coracle_network::Protocol::Tcp,
            super::Protocol::Udp => coracle_network::Protocol::Udp,
            super::Protocol::Sctp => coracle_network::Protocol::Sctp,
        },
        host_ip: mapping.host_ip.parse().ok(),
        host_port: mapping.host_port,
        container_port: mapping.container_port,
    });
    let mut labels = config.labels.clone();
    labels.retain(|key, _| ![POD_NAME, POD_NAMESPACE, POD_UID].contains(&key.as_str()));
    let mut annotations = config.annotations.clone();
    annotations.retain(|key, _| coracle_network::bandwidth::ANNOTATIONS.contains(&key.as_str()));
    PodNetworkRequest {
        labels,
        annotations,
        uid: config.metadata.uid.clone(),
        namespace: config.metadata.namespace.clone(),
        name: config.metadata.name.clone(),
        can_route: config.linux.privileged || config.linux.net_admin,
        netns: netns.to_owned(),
        host_ports: host_ports.collect(),
    }
}

fn cni_sandbox(record: &SandboxRecord) -> coracle_network::cni::Sandbox {
    let config = &record.config;
    coracle_network::cni::Sandbox {
        id: record.id.clone(),
        annotations: config.annotations.clone(),
        cgroup: config.linux.cgroup_parent.clone(),
        dns_servers: config.dns_config.servers.clone(),
        dns_searches: config.dns_config.searches.clone(),
        dns_options: config.dns_config.options.clone(),
    }
}

/// The namespace that a sysctl belongs to, as upstream's list of them.
pub fn sysctl_namespace(name: &str) -> Option<&'static str> {
    let name = name.replace('/', ".");
    match name.as_str() {
        "kernel.sem" => Some("ipc"),
        "kernel.hostname" | "kernel.domainname" => Some("uts"),
        _ if name.starts_with("kernel.shm") || name.starts_with("kernel.msg") || name.starts_with("fs.mqueue.") => {
            Some("ipc")
        }
        _ if name.starts_with("net.") => Some("net"),
        _ => None,
    }
}

/// Removes a folder and what is mounted in it. The mount table grows with the pods, so it is read only when a mount is in the way.
pub(crate) fn remove_with_mounts(folder: &Path) -> std::io::Result<()> {
    tree::remove(folder).or_else(|error| {
        if error.raw_os_error() != Some(libc::EBUSY) {
            return Err(error);
        }
        unmount_below(folder);
        tree::remove(folder)
    })
}

/// Unmounts everything below a folder, innermost first.
pub(crate) fn unmount_below(folder: &Path) {
    if let Err(error) = coracle_host::mounts::detach_below(folder) {
        tracing::warn!(error = explain(&error), folder = %folder.display(), "a mount was left behind");
    }
}
