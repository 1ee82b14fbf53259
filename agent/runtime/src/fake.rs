//! A runtime in memory: containers run until a test ends them or somebody stops them. No kernel, no root, no clock but
//! tokio's, which tests pause.
//!
//! [`FakeRuntime::restart`] answers what a new agent finds on the same machine; the old one's calls never return then, as
//! those of a process that was killed. [`FakeRuntime::crash_at`] lets it die in the middle of a chosen call.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use super::{
    ContainerConfig, ContainerEvent, ContainerEventKind, ContainerFilter, ContainerManager, ContainerState,
    ContainerStatus, ExecSyncResponse, LinuxContainerResources, NamespaceMode, PodSandboxConfig, PodSandboxFilter,
    PodSandboxManager, PodSandboxState, PodSandboxStatus, Runtime, RuntimeError, RuntimeResult, RuntimeStatus,
    RuntimeVersion,
};

const NOW: Duration = Duration::ZERO;

/// When a process dies in a call that changes something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashPoint {
    /// Nothing has changed yet.
    Before,
    /// The change is made, nobody has learned of it.
    After,
}

/// One agent's way to the containers of a machine. Clones belong to the same agent.
#[derive(Clone)]
pub struct FakeRuntime {
    machine: Arc<Machine>,
    process: Arc<Process>,
}

struct Machine {
    state: Mutex<State>,
    events: broadcast::Sender<ContainerEvent>,
    booted: (SystemTime, Instant),
}

#[derive(Default)]
struct State {
    sandboxes: BTreeMap<String, PodSandboxStatus>,
    containers: BTreeMap<String, ContainerStatus>,
    /// How many objects there have been.
    made: usize,
    calls: Vec<String>,
    failures: BTreeMap<String, String>,
    exit_codes: BTreeMap<String, i32>,
    stubborn: BTreeSet<String>,
    /// The last configuration of each name.
    sandbox_configs: BTreeMap<String, PodSandboxConfig>,
    container_configs: BTreeMap<String, ContainerConfig>,
}

struct Process {
    /// Calls until it dies.
    left: Mutex<Option<(usize, CrashPoint)>>,
    dead: watch::Sender<bool>,
}

impl Default for FakeRuntime {
    fn default() -> Self {
        let booted = (SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000), Instant::now());
        let machine = Machine { state: Mutex::default(), events: broadcast::channel(64).0, booted };
        Self { machine: Arc::new(machine), process: Arc::new(Process::new()) }
    }
}

impl Process {
    fn new() -> Self {
        Self { left: Mutex::new(None), dead: watch::Sender::new(false) }
    }
}

impl FakeRuntime {
    /// The clock of the machine: it moves with tokio's.
    pub fn now(&self) -> SystemTime {
        self.machine.booted.0 + self.machine.booted.1.elapsed()
    }

    /// What changed something so far, in order: `run p`, `create c`, `start c`, `exec c true`, `stop c 30`, `remove c`.
    pub fn calls(&self) -> Vec<String> {
        self.machine.state.lock().calls.clone()
    }

    /// The first process of container `name` ends.
    pub fn exit(&self, name: &str, code: i32) {
        let id = self.running(name).unwrap_or_else(|| panic!("{name} does not run"));
        self.end(&id, code);
    }

    /// The sandboxes die with all that is in them, as after a reboot or when their shims are killed.
    pub fn lose_sandboxes(&self) {
        let ids: Vec<String> = self.machine.state.lock().containers.keys().cloned().collect();
        for id in ids {
            self.end(&id, 137);
        }
        let sandboxes: Vec<PodSandboxStatus> = {
            let mut state = self.machine.state.lock();
            state.sandboxes.values_mut().for_each(|sandbox| sandbox.state = PodSandboxState::NotReady);
            state.sandboxes.values().cloned().collect()
        };
        for sandbox in sandboxes {
            self.emit(ContainerEventKind::SandboxLost, &sandbox, "");
        }
    }

    /// Container `name` ends with this code as soon as it is started; `None`: it runs on.
    pub fn exits_at_once(&self, name: &str, code: Option<i32>) {
        let mut state = self.machine.state.lock();
        match code {
            Some(code) => drop(state.exit_codes.insert(name.to_owned(), code)),
            None => drop(state.exit_codes.remove(name)),
        }
    }

    /// Container `name` does not care for its stop signal.
    pub fn ignores_signals(&self, name: &str) {
        self.machine.state.lock().stubborn.insert(name.to_owned());
    }

    /// The call (as [`FakeRuntime::calls`] writes it) fails from now on; `None`: no longer.
    pub fn fail(&self, call: &str, why: Option<&str>) {
        let mut state = self.machine.state.lock();
        match why {
            Some(why) => drop(state.failures.insert(call.to_owned(), why.to_owned())),
            None => drop(state.failures.remove(call)),
        }
    }

    /// The agent dies in its `call`th call from now that changes something, counted from 0.
    pub fn crash_at(&self, call: usize, moment: CrashPoint) {
        *self.process.left.lock() = Some((call, moment));
    }

    /// Whether the agent has died.
    pub fn is_dead(&self) -> bool {
        *self.process.dead.borrow()
    }

    /// The agent is dead; another one finds its containers.
    #[must_use]
    pub fn restart(&self) -> Self {
        self.process.dead.send_replace(true);
        Self { machine: self.machine.clone(), process: Arc::new(Process::new()) }
    }

    /// Names of the containers that run, sorted.
    pub fn running_containers(&self) -> Vec<String> {
        let state = self.machine.state.lock();
        let running = state.containers.values().filter(|container| container.state == ContainerState::Running);
        let mut names: Vec<String> = running.map(|container| container.metadata.name.clone()).collect();
        names.sort();
        names
    }

    /// Sandboxes that can hold containers.
    pub fn ready_sandboxes(&self) -> usize {
        let state = self.machine.state.lock();
        state.sandboxes.values().filter(|sandbox| sandbox.state == PodSandboxState::Ready).count()
    }

    /// Whether nothing is left of any pod.
    pub fn is_empty(&self) -> bool {
        let state = self.machine.state.lock();
        state.sandboxes.is_empty() && state.containers.is_empty()
    }

    fn running(&self, name: &str) -> Option<String> {
        let state = self.machine.state.lock();
        let found = state
            .containers
            .values()
            .find(|container| container.metadata.name == name && container.state == ContainerState::Running);
        found.map(|container| container.id.clone())
    }

    fn emit(&self, kind: ContainerEventKind, sandbox: &PodSandboxStatus, container: &str) {
        let _ = self.machine.events.send(ContainerEvent {
            kind,
            sandbox_id: sandbox.id.clone(),
            pod_uid: sandbox.metadata.uid.clone(),
            container_id: container.to_owned(),
            at: self.now(),
        });
    }

    fn end(&self, id: &str, code: i32) {
        let sandbox = {
            let mut state = self.machine.state.lock();
            let Some(container) = state.containers.get_mut(id) else { return };
            if container.state != ContainerState::Running {
                return;
            }
            container.state = ContainerState::Exited;
            container.finished_at = Some(self.now());
            container.exit_code = code;
            container.signal = if code > 128 { code - 128 } else { 0 };
            container.reason = if code == 0 { "Completed" } else { "Error" }.to_owned();
            let sandbox = container.sandbox_id.clone();
            state.sandboxes.get(&sandbox).cloned()
        };
        if let Some(sandbox) = sandbox {
            self.emit(ContainerEventKind::ContainerStopped, &sandbox, id);
        }
    }

    /// Lets the agent die when its time has come; the calls of a dead one never return.
    async fn pass(&self, moment: CrashPoint) {
        let dies = {
            let mut left = self.process.left.lock();
            match &mut *left {
                Some((0, at)) => *at == moment,
                Some((calls, _)) => {
                    *calls -= usize::from(moment == CrashPoint::After);
                    false
                }
                None => false,
            }
        };
        if dies {
            self.process.dead.send_replace(true);
        }
        self.live().await;
    }

    async fn live(&self) {
        if self.is_dead() {
            std::future::pending::<()>().await;
        }
    }

    /// One call that changes something, after a while.
    async fn change<T>(
        &self,
        call: String,
        after: Duration,
        act: impl FnOnce() -> RuntimeResult<T>,
    ) -> RuntimeResult<T> {
        self.pass(CrashPoint::Before).await;
        let failure = {
            let mut state = self.machine.state.lock();
            let failure = state.failures.get(&call).cloned();
            state.calls.push(call);
            failure
        };
        tokio::time::sleep(after).await;
        let result = failure.map_or_else(act, |why| Err(RuntimeError::Create(why)));
        self.pass(CrashPoint::After).await;
        result
    }

    fn name_of(&self, id: &str) -> RuntimeResult<String> {
        let state = self.machine.state.lock();
        let found = state.containers.get(id).map(|container| container.metadata.name.clone());
        found.ok_or_else(|| RuntimeError::NotFound { kind: "container", id: id.to_owned() })
    }

    /// What the last sandbox of this pod was made from.
    pub fn sandbox_config(&self, pod: &str) -> Option<PodSandboxConfig> {
        self.machine.state.lock().sandbox_configs.get(pod).cloned()
    }

    /// What the last container of this name was made from.
    pub fn container_config(&self, name: &str) -> Option<ContainerConfig> {
        self.machine.state.lock().container_configs.get(name).cloned()
    }

    fn make_sandbox(&self, config: &PodSandboxConfig) -> String {
        let mut state = self.machine.state.lock();
        state.sandbox_configs.insert(config.metadata.name.clone(), config.clone());
        state.made += 1;
        let id = format!("s{}", state.made);
        let own_network = config.linux.namespace_options.network != NamespaceMode::Node;
        let last = u8::try_from(state.made).unwrap_or(u8::MAX);
        let sandbox = PodSandboxStatus {
            id: id.clone(),
            metadata: config.metadata.clone(),
            state: PodSandboxState::Ready,
            created_at: self.now(),
            ips: own_network.then(|| IpAddr::from([10, 42, 0, last])).into_iter().collect(),
            resources: config.linux.resources.clone(),
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
        };
        state.sandboxes.insert(id.clone(), sandbox);
        id
    }

    fn make_container(&self, sandbox: &str, config: &ContainerConfig) -> RuntimeResult<String> {
        let mut state = self.machine.state.lock();
        state.container_configs.insert(config.metadata.name.clone(), config.clone());
        if state.sandboxes.get(sandbox).is_none_or(|sandbox| sandbox.state != PodSandboxState::Ready) {
            return Err(RuntimeError::WrongState("the sandbox is not ready".to_owned()));
        }
        state.made += 1;
        let id = format!("c{}", state.made);
        let container = ContainerStatus {
            id: id.clone(),
            sandbox_id: sandbox.to_owned(),
            metadata: config.metadata.clone(),
            state: ContainerState::Created,
            created_at: self.now(),
            started_at: None,
            finished_at: None,
            exit_code: 0,
            signal: 0,
            reason: String::new(),
            message: String::new(),
            image: config.user_specified_image.clone(),
            image_id: config.image.clone(),
            image_ref: config.image.clone(),
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
            mounts: config.mounts.clone(),
            log_path: config.log_path.clone(),
            resources: config.linux.resources.clone(),
            pid: None,
            user: None,
        };
        state.containers.insert(id.clone(), container);
        Ok(id)
    }

    fn start(&self, id: &str, name: &str) -> RuntimeResult<()> {
        let code = {
            let mut state = self.machine.state.lock();
            let Some(container) = state.containers.get_mut(id) else { return Ok(()) };
            if container.state != ContainerState::Created {
                return Err(RuntimeError::WrongState("container is not created".to_owned()));
            }
            container.state = ContainerState::Running;
            container.started_at = Some(self.now());
            state.exit_codes.get(name).copied()
        };
        if let Some(code) = code {
            self.end(id, code);
        }
        Ok(())
    }
}

impl PodSandboxManager for FakeRuntime {
    fn run_pod_sandbox<'a>(&'a self, config: &'a PodSandboxConfig) -> BoxFuture<'a, RuntimeResult<String>> {
        let call = format!("run {}", config.metadata.name);
        Box::pin(self.change(call, NOW, move || Ok(self.make_sandbox(config))))
    }

    fn stop_pod_sandbox<'a>(&'a self, sandbox_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.change(format!("stop {sandbox_id}"), NOW, move || {
            let inside: Vec<String> = {
                let mut state = self.machine.state.lock();
                if let Some(sandbox) = state.sandboxes.get_mut(sandbox_id) {
                    sandbox.state = PodSandboxState::NotReady;
                }
                let inside = state.containers.values().filter(|container| container.sandbox_id == sandbox_id);
                inside.map(|container| container.id.clone()).collect()
            };
            inside.iter().for_each(|id| self.end(id, 137));
            Ok(())
        }))
    }

    fn remove_pod_sandbox<'a>(&'a self, sandbox_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.change(format!("remove {sandbox_id}"), NOW, move || {
            let mut state = self.machine.state.lock();
            state.sandboxes.remove(sandbox_id);
            state.containers.retain(|_, container| container.sandbox_id != sandbox_id);
            Ok(())
        }))
    }

    fn pod_sandbox_status<'a>(&'a self, sandbox_id: &'a str) -> BoxFuture<'a, RuntimeResult<PodSandboxStatus>> {
        Box::pin(async move {
            self.live().await;
            let found = self.machine.state.lock().sandboxes.get(sandbox_id).cloned();
            found.ok_or_else(|| RuntimeError::NotFound { kind: "pod sandbox", id: sandbox_id.to_owned() })
        })
    }

    fn list_pod_sandboxes<'a>(
        &'a self,
        filter: &'a PodSandboxFilter,
    ) -> BoxFuture<'a, RuntimeResult<Vec<PodSandboxStatus>>> {
        Box::pin(async move {
            self.live().await;
            let state = self.machine.state.lock();
            Ok(state.sandboxes.values().filter(|status| filter.matches(status)).cloned().collect())
        })
    }

    fn update_pod_sandbox_resources<'a>(
        &'a self,
        sandbox_id: &'a str,
        resources: &'a LinuxContainerResources,
    ) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.change(format!("update {sandbox_id}"), NOW, move || {
            if let Some(sandbox) = self.machine.state.lock().sandboxes.get_mut(sandbox_id) {
                sandbox.resources.merge(resources);
            }
            Ok(())
        }))
    }
}

impl ContainerManager for FakeRuntime {
    fn create_container<'a>(
        &'a self,
        sandbox_id: &'a str,
        config: &'a ContainerConfig,
    ) -> BoxFuture<'a, RuntimeResult<String>> {
        let call = format!("create {}", config.metadata.name);
        Box::pin(self.change(call, NOW, move || self.make_container(sandbox_id, config)))
    }

    fn start_container<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(async move {
            let name = self.name_of(container_id)?;
            self.change(format!("start {name}"), NOW, || self.start(container_id, &name)).await
        })
    }

    fn stop_container<'a>(&'a self, container_id: &'a str, grace_seconds: u64) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(async move {
            let name = self.name_of(container_id)?;
            let stubborn = self.machine.state.lock().stubborn.contains(&name);
            let runs = self.running(&name).as_deref() == Some(container_id);
            let after = if stubborn && runs { Duration::from_secs(grace_seconds) } else { NOW };
            self.change(format!("stop {name} {grace_seconds}"), after, || {
                self.end(container_id, if stubborn { 137 } else { 143 });
                Ok(())
            })
            .await
        })
    }

    fn remove_container<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(async move {
            let name = self.name_of(container_id)?;
            self.change(format!("remove {name}"), NOW, || {
                self.machine.state.lock().containers.remove(container_id);
                Ok(())
            })
            .await
        })
    }

    fn list_containers<'a>(
        &'a self,
        filter: &'a ContainerFilter,
    ) -> BoxFuture<'a, RuntimeResult<Vec<ContainerStatus>>> {
        Box::pin(async move {
            self.live().await;
            let state = self.machine.state.lock();
            Ok(state.containers.values().filter(|status| filter.matches(status)).cloned().collect())
        })
    }

    fn container_status<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<ContainerStatus>> {
        Box::pin(async move {
            self.live().await;
            let found = self.machine.state.lock().containers.get(container_id).cloned();
            found.ok_or_else(|| RuntimeError::NotFound { kind: "container", id: container_id.to_owned() })
        })
    }

    fn update_container_resources<'a>(
        &'a self,
        container_id: &'a str,
        resources: &'a LinuxContainerResources,
    ) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(async move {
            let name = self.name_of(container_id)?;
            self.change(format!("update {name}"), NOW, || {
                if let Some(container) = self.machine.state.lock().containers.get_mut(container_id) {
                    container.resources = resources.clone();
                }
                Ok(())
            })
            .await
        })
    }

    fn reopen_container_log<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(async move { self.name_of(container_id).map(|_| ()) })
    }

    /// `sleep N` takes so long; what [`FakeRuntime::fail`] names exits with 1 and that text; the rest succeeds.
    /// If it names `exec CONTAINER`, the runtime cannot start any command there.
    fn exec_sync<'a>(
        &'a self,
        container_id: &'a str,
        command: &'a [String],
        timeout: Option<Duration>,
    ) -> BoxFuture<'a, RuntimeResult<ExecSyncResponse>> {
        Box::pin(async move {
            self.pass(CrashPoint::Before).await;
            let any_command = format!("exec {}", self.name_of(container_id)?);
            let refusal = self.machine.state.lock().failures.get(&any_command).cloned();
            if let Some(why) = refusal {
                return Err(RuntimeError::Io { what: any_command, source: std::io::Error::other(why) });
            }
            let call = format!("{any_command} {}", command.join(" "));
            let failure = {
                let mut state = self.machine.state.lock();
                let failure = state.failures.get(&call).cloned();
                state.calls.push(call);
                failure
            };
            if let [program, seconds] = command
                && program == "sleep"
            {
                let wanted = Duration::from_secs(seconds.parse().unwrap_or(0));
                tokio::time::sleep(timeout.map_or(wanted, |timeout| wanted.min(timeout))).await;
                if timeout.is_some_and(|timeout| timeout < wanted) {
                    return Err(RuntimeError::Timeout { command: command.join(" ") });
                }
            }
            self.pass(CrashPoint::After).await;
            let stderr = failure.clone().unwrap_or_default().into_bytes();
            Ok(ExecSyncResponse { stdout: Vec::new(), stderr, exit_code: i32::from(failure.is_some()) })
        })
    }
}

impl Runtime for FakeRuntime {
    fn version(&self) -> RuntimeVersion {
        RuntimeVersion { runtime_name: "fake".to_owned(), runtime_version: "1".to_owned() }
    }

    fn status(&self) -> BoxFuture<'_, RuntimeResult<RuntimeStatus>> {
        let status = RuntimeStatus { runtime_ready: true, network_ready: true, ..RuntimeStatus::default() };
        Box::pin(std::future::ready(Ok(status)))
    }

    fn events(&self) -> broadcast::Receiver<ContainerEvent> {
        self.machine.events.subscribe()
    }
}
