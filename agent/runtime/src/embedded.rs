//! The embedded runtime: its table of sandboxes and containers, and the events that change it.
//!
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | `follow` (one a sandbox) | the events of one shim, applied in order | with the sandbox, or when it is found again | when the shim is gone |
//!
//! State is one table behind a lock that is never held over an `await`; files are the truth after a restart.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_images::ImageStore;
use coracle_network::PodNetwork;
use coracle_shim::protocol::Exit;
use parking_lot::Mutex;
use tokio::sync::{broadcast, mpsc, watch};

use super::apparmor::AppArmor;
use super::capabilities::CapabilitySet;
use super::cgroup::Hierarchy;
use super::disk_usage::DiskUsages;
use super::history;
use super::kubelet_process::KubeletProcess;
use super::record::{self, ContainerRecord, End, SandboxRecord};
use super::shim::{Shim, ShimEvent, ShimProgram};
use super::*;

/// How many events a slow receiver may fall behind.
const EVENTS: usize = 1024;

/// What the runtime is given once.
#[derive(Clone)]
pub struct RuntimeOptions {
    /// `/run/coracle/<id>`.
    pub run_dir: PathBuf,
    /// `DATA/agent`.
    pub agent_dir: PathBuf,
    /// The folder shared with CSI drivers.
    pub kubelet_root: PathBuf,
    /// Top cgroup of the instance: `coracle-<id>`.
    pub cgroup: String,
    /// The shim's program.
    pub shim: &'static [u8],
    /// Rotate container logs beyond this size (bytes; 0 never) and keep so many files.
    pub log_max_bytes: u64,
    pub log_max_files: u32,
    /// Honour the SELinux options of containers.
    pub selinux: bool,
    /// Where the specifications of CDI devices are; later folders take precedence.
    pub cdi_spec_dirs: Vec<PathBuf>,
    /// The other OCI runtimes that pods may use.
    pub handlers: oci::Handlers,
}

/// The runtime inside the agent.
#[derive(Clone)]
pub struct Embedded {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub options: RuntimeOptions,
    pub program: ShimProgram,
    /// This program, for helpers; see `helper::open_program`.
    pub helper: fs::File,
    pub kubelet_process: KubeletProcess,
    pub cgroups: Hierarchy,
    pub filters: seccomp::Filters,
    pub apparmor: AppArmor,
    pub host_capabilities: CapabilitySet,
    /// Whether pods can have a user namespace, or why not.
    pub user_namespaces: Result<(), String>,
    /// The handlers whose programs existed at the start. Pods also find those that are installed later.
    pub handlers: Vec<String>,
    pub images: Arc<ImageStore>,
    pub network: Arc<dyn PodNetwork>,
    pub state: Mutex<State>,
    pub disk_usages: DiskUsages,
    pub events: broadcast::Sender<ContainerEvent>,
    /// Whether any sandbox has a shim.
    pub has_pods: watch::Sender<bool>,
}

#[derive(Default)]
pub(crate) struct State {
    pub sandboxes: BTreeMap<String, Sandbox>,
    pub containers: BTreeMap<String, Container>,
}

pub(crate) struct Sandbox {
    pub record: SandboxRecord,
    pub ready: bool,
    pub shim: Option<Arc<Shim>>,
    /// The kubelet is stopping it: the shim's end is no surprise.
    pub stopping: bool,
    /// Commands that enter containers share it; a launch that makes containers stand still has it alone.
    pub entrance: Arc<tokio::sync::RwLock<()>>,
}

pub(crate) struct Container {
    pub record: ContainerRecord,
    pub phase: Phase,
    pub pid: Option<i32>,
    pub started_at: Option<u64>,
    /// Changes to true when it has ended.
    pub ended: watch::Sender<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Created,
    /// The shim is making it.
    Starting,
    Running,
    Exited,
}

impl Embedded {
    /// Name and version, which are known before the runtime has started.
    #[must_use]
    pub fn own_version() -> RuntimeVersion {
        let runtime_version = coracle_apimachinery::release::stamp().version.clone();
        RuntimeVersion { runtime_name: "coracle".to_owned(), runtime_version }
    }

    /// Takes up the runtime: finds the pods of an earlier agent and cleans up what is left of dead ones.
    pub async fn start(
        options: RuntimeOptions,
        images: Arc<ImageStore>,
        network: Arc<dyn PodNetwork>,
    ) -> RuntimeResult<Self> {
        let failed = |what: &str| {
            let what = what.to_owned();
            move |source| RuntimeError::Io { what, source }
        };
        coracle_common::files::private_folder(&options.run_dir)
            .map_err(failed("restrict access to the runtime's directory"))?;
        fs::create_dir_all(options.run_dir.join("pods")).map_err(failed("create the runtime's directory"))?;
        fs::create_dir_all(options.agent_dir.join("containers")).map_err(failed("create the containers' directory"))?;
        let cgroups = Hierarchy::detect().map_err(failed("find the cgroups"))?;
        pause::end_all(&options.run_dir);
        cgroups.vacate_root();
        let pods = format!("{}/kubepods", options.cgroup);
        cgroups.create(&pods, true).map_err(failed("create the instance's cgroup"))?;
        let shims = format!("{}/shims", options.cgroup);
        cgroups.create(&shims, false).map_err(failed("create the shims' cgroup"))?;
        let program = ShimProgram::new(options.shim).map_err(failed("prepare the shim's program"))?;
        let helper = helper::open_program(&options.run_dir).map_err(failed("open this program"))?;
        let cgroup_procs = cgroups.procs(&shims);
        let trial = userns::UserNamespaceProbe { options: &options, program: &program, images: &images, cgroup_procs };
        let user_namespaces = userns::try_once(trial).await;
        if let Err(reason) = &user_namespaces {
            tracing::warn!(%reason, "this node does not support user namespaces: pods with hostUsers false are rejected");
        }
        let (events, _) = broadcast::channel(EVENTS);
        let runtime = Self {
            inner: Arc::new(Inner {
                handlers: options.handlers.available(),
                options,
                program,
                helper,
                kubelet_process: KubeletProcess::default(),
                cgroups,
                filters: seccomp::Filters::default(),
                apparmor: AppArmor::start(),
                host_capabilities: CapabilitySet::of_host(),
                user_namespaces,
                images,
                network,
                state: Mutex::default(),
                disk_usages: DiskUsages::default(),
                events,
                has_pods: watch::Sender::default(),
            }),
        };
        if !runtime.inner.host_capabilities.contains("SYS_RESOURCE") {
            tracing::info!(
                "this machine forbids lowering oom_score_adj: containers that request a lower value keep the agent's"
            );
        }
        runtime.adopt().await?;
        // Now that it is known which layers containers use, the others can go.
        let images = Arc::clone(&runtime.inner.images);
        if let Ok(Err(error)) = coracle_tasks::spawn_blocking(move || images.sweep()).await {
            tracing::warn!(%error, "failed to remove unused image layers");
        }
        Ok(runtime)
    }

    /// The machine's cgroups.
    pub fn cgroups(&self) -> &Hierarchy {
        &self.inner.cgroups
    }

    pub(crate) fn sandbox_dir(&self, id: &str) -> PathBuf {
        self.inner.options.run_dir.join("pods").join(id)
    }

    pub(crate) fn container_dir(&self, record: &ContainerRecord) -> PathBuf {
        self.sandbox_dir(&record.sandbox).join(&record.id)
    }

    pub(crate) fn writable_dir(&self, container: &str) -> PathBuf {
        self.inner.options.agent_dir.join("containers").join(container)
    }

    /// The record of a container, or that there is none.
    pub(crate) fn record(&self, id: &str) -> RuntimeResult<ContainerRecord> {
        let state = self.inner.state.lock();
        state.containers.get(id).map(|container| container.record.clone()).ok_or_else(|| no_container(id))
    }

    /// The shim of a container's pod.
    pub(crate) fn shim_of(&self, id: &str) -> RuntimeResult<(ContainerRecord, Arc<Shim>)> {
        let state = self.inner.state.lock();
        let container = state.containers.get(id).ok_or_else(|| no_container(id))?;
        let shim = state.sandboxes.get(&container.record.sandbox).and_then(|sandbox| sandbox.shim.clone());
        match (container.phase, shim) {
            (Phase::Running, Some(shim)) => Ok((container.record.clone(), shim)),
            _ => Err(RuntimeError::WrongState("container is not running".to_owned())),
        }
    }

    pub(crate) fn emit(&self, kind: ContainerEventKind, sandbox: &str, container: &str) {
        let pod_uid = {
            let state = self.inner.state.lock();
            state.sandboxes.get(sandbox).map(|s| s.record.config.metadata.uid.clone()).unwrap_or_default()
        };
        let event = ContainerEvent {
            kind,
            sandbox_id: sandbox.to_owned(),
            pod_uid,
            container_id: container.to_owned(),
            at: SystemTime::now(),
        };
        let _ = self.inner.events.send(event);
    }

    /// Applies what a shim reports, in order, until it is gone.
    pub(crate) async fn follow(self, sandbox: String, mut events: mpsc::UnboundedReceiver<ShimEvent>) {
        self.note_pods();
        while let Some(event) = events.recv().await {
            match event {
                ShimEvent::Exit { container, .. } if container == sandbox => self.kernel_ended(&sandbox),
                ShimEvent::Exit { container, exit } => self.ended(&container, exit).await,
                ShimEvent::Lost => {
                    self.lost(&sandbox).await;
                    self.note_pods();
                    return;
                }
            }
        }
    }

    /// A container's first process has ended: finds out why, ends the rest of it, notifies the kubelet.
    pub(crate) async fn ended(&self, id: &str, exit: Exit) {
        let Some(cgroup) = ({
            let state = self.inner.state.lock();
            // One that never executed its program is dealt with by who starts it.
            let running = |container: &&Container| container.phase == Phase::Running;
            state.containers.get(id).filter(running).map(|container| container.record.cgroup.clone())
        }) else {
            return;
        };
        let inner = Arc::clone(&self.inner);
        let out_of_memory = coracle_tasks::spawn_blocking(move || {
            let killed = inner.cgroups.oom_kills(&cgroup) > 0;
            inner.cgroups.kill(&cgroup, Duration::from_secs(5));
            if let Err(error) = inner.cgroups.remove(&cgroup) {
                tracing::debug!(%cgroup, %error, "failed to remove the cgroup of an exited container");
            }
            killed
        })
        .await
        .unwrap_or(false);
        self.finish(id, end_of(exit, out_of_memory));
    }

    /// Records the end of a container and reports it.
    pub(crate) fn finish(&self, id: &str, end: End) {
        let (record, ended) = {
            let mut state = self.inner.state.lock();
            let Some(container) = state.containers.get_mut(id) else { return };
            if container.phase == Phase::Exited {
                return;
            }
            container.phase = Phase::Exited;
            container.pid = None;
            container.started_at = container.started_at.or(end.exit.started_at);
            container.record.end = Some(end.clone());
            let record = container.record.clone();
            container.record.forget_program();
            (record, container.ended.clone())
        };
        if let Err(error) = record::save(&self.container_dir(&record).join("container.json"), &record) {
            tracing::warn!(container = %id, %error, "failed to record the exit of a container");
        }
        history::save_end(&self.writable_dir(id), &end);
        cdi::hooks::run_in_background(&record, None, &self.container_dir(&record));
        ended.send_replace(true);
        self.emit(ContainerEventKind::ContainerStopped, &record.sandbox, id);
    }

    /// The shim has died: its containers have no parent any more, so they end.
    async fn lost(&self, sandbox: &str) {
        let (cgroup, orphans) = {
            let mut state = self.inner.state.lock();
            let Some(found) = state.sandboxes.get_mut(sandbox) else { return };
            found.shim = None;
            if found.stopping {
                return;
            }
            found.ready = false;
            let cgroup = found.record.config.linux.cgroup_parent.clone();
            let orphans: Vec<String> = state
                .containers
                .values()
                .filter(|c| c.record.sandbox == sandbox && matches!(c.phase, Phase::Running | Phase::Starting))
                .map(|container| container.record.id.clone())
                .collect();
            (cgroup, orphans)
        };
        tracing::warn!(%sandbox, containers = orphans.len(), "the shim of a pod has died");
        self.kill_cgroup(cgroup).await;
        for id in orphans {
            // What the shim still wrote is better than a guess.
            let file = self.sandbox_dir(sandbox).join(format!("{id}.exit"));
            let end = record::load::<Exit>(&file).map_or_else(|_| end_of_orphan(), |exit| end_of(exit, false));
            self.finish(&id, end);
        }
        self.emit(ContainerEventKind::SandboxLost, sandbox, "");
    }

    pub(crate) async fn kill_cgroup(&self, cgroup: String) {
        if cgroup.is_empty() {
            return;
        }
        let inner = Arc::clone(&self.inner);
        let _ = coracle_tasks::spawn_blocking(move || inner.cgroups.kill(&cgroup, Duration::from_secs(10))).await;
    }
}

/// The end as statuses word it.
pub(crate) fn end_of(exit: Exit, out_of_memory: bool) -> End {
    let reason = match exit.code {
        _ if out_of_memory => "OOMKilled",
        0 => "Completed",
        _ => "Error",
    };
    End { exit, reason: reason.to_owned(), message: String::new() }
}

/// The end of a container whose shim died: nobody saw how it ended.
pub(crate) fn end_of_orphan() -> End {
    End {
        exit: Exit { code: 137, signal: 9, started_at: None, finished_at: record::now() },
        reason: "Error".to_owned(),
        message: "the pod's shim has died".to_owned(),
    }
}

pub(crate) fn no_container(id: &str) -> RuntimeError {
    RuntimeError::NotFound { kind: "container", id: id.to_owned() }
}

pub(crate) fn no_sandbox(id: &str) -> RuntimeError {
    RuntimeError::NotFound { kind: "pod sandbox", id: id.to_owned() }
}

/// An error of a step on files.
pub(crate) fn step(what: impl Into<String>) -> impl FnOnce(io::Error) -> RuntimeError {
    let what = what.into();
    move |source| RuntimeError::Io { what, source }
}

/// Takes a mount away with all that is stacked there; fine when there is none.
pub(crate) fn unmount(path: &Path) {
    use nix::mount::{MntFlags, umount2};
    for _ in 0..8 {
        if umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_err() {
            return;
        }
    }
}
