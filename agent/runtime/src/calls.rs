//! The traits of [`super::service`] for the embedded runtime, and the statuses that they return.

use std::time::Duration;

use coracle_network::PodNetwork;
use futures::future::BoxFuture;
use tokio::sync::broadcast;

use super::embedded::{Container, Phase, Sandbox, State, no_container, no_sandbox};
use super::*;

fn sandbox_status(sandbox: &Sandbox, network: &dyn PodNetwork) -> PodSandboxStatus {
    let record = &sandbox.record;
    let is_ready = sandbox.ready && (record.ips.is_empty() || !network.is_outdated(&record.config.metadata.uid));
    PodSandboxStatus {
        id: record.id.clone(),
        metadata: record.config.metadata.clone(),
        state: if is_ready { PodSandboxState::Ready } else { PodSandboxState::NotReady },
        created_at: record::time(record.created_at),
        ips: record.ips.clone(),
        resources: record.config.linux.resources.clone(),
        labels: record.config.labels.clone(),
        annotations: record.config.annotations.clone(),
    }
}

impl PodSandboxManager for Embedded {
    fn run_pod_sandbox<'a>(&'a self, config: &'a PodSandboxConfig) -> BoxFuture<'a, RuntimeResult<String>> {
        Box::pin(self.run_sandbox(config))
    }

    fn stop_pod_sandbox<'a>(&'a self, sandbox_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.stop_sandbox(sandbox_id))
    }

    fn remove_pod_sandbox<'a>(&'a self, sandbox_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.remove_sandbox(sandbox_id))
    }

    fn pod_sandbox_status<'a>(&'a self, sandbox_id: &'a str) -> BoxFuture<'a, RuntimeResult<PodSandboxStatus>> {
        let state = self.inner.state.lock();
        let found = state
            .sandboxes
            .get(sandbox_id)
            .map(|one| sandbox_status(one, &*self.inner.network))
            .ok_or_else(|| no_sandbox(sandbox_id));
        Box::pin(std::future::ready(found))
    }

    fn list_pod_sandboxes<'a>(
        &'a self,
        filter: &'a PodSandboxFilter,
    ) -> BoxFuture<'a, RuntimeResult<Vec<PodSandboxStatus>>> {
        let state = self.inner.state.lock();
        // Each pod's worker lists its own, so a status for every sandbox would cost the square of the pods.
        let of_pod = |one: &&Sandbox| filter.pod_uid.as_ref().is_none_or(|uid| *uid == one.record.config.metadata.uid);
        let statuses = state.sandboxes.values().filter(of_pod).map(|one| sandbox_status(one, &*self.inner.network));
        let found = statuses.filter(|status| filter.matches(status)).collect();
        Box::pin(std::future::ready(Ok(found)))
    }

    fn update_pod_sandbox_resources<'a>(
        &'a self,
        sandbox_id: &'a str,
        resources: &'a LinuxContainerResources,
    ) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(std::future::ready(self.limit_pod(sandbox_id, resources)))
    }
}

impl ContainerManager for Embedded {
    fn create_container<'a>(
        &'a self,
        sandbox_id: &'a str,
        config: &'a ContainerConfig,
    ) -> BoxFuture<'a, RuntimeResult<String>> {
        Box::pin(self.create(sandbox_id, config))
    }

    fn start_container<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.launch(container_id))
    }

    fn stop_container<'a>(&'a self, container_id: &'a str, grace_seconds: u64) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.stop(container_id, Duration::from_secs(grace_seconds)))
    }

    fn remove_container<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.remove(container_id))
    }

    fn list_containers<'a>(
        &'a self,
        filter: &'a ContainerFilter,
    ) -> BoxFuture<'a, RuntimeResult<Vec<ContainerStatus>>> {
        let state = self.inner.state.lock();
        let meant = state
            .containers
            .values()
            .filter(|Container { record, .. }| filter.may_match(&record.sandbox, &record.config.labels));
        let statuses = meant.map(|container| Self::complete(&state, Self::status_of(container)));
        let found = statuses.filter(|status| filter.matches(status)).collect();
        Box::pin(std::future::ready(Ok(found)))
    }

    fn container_status<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<ContainerStatus>> {
        let state = self.inner.state.lock();
        let found = state
            .containers
            .get(container_id)
            .map(|container| Self::complete(&state, Self::status_of(container)))
            .ok_or_else(|| no_container(container_id));
        Box::pin(std::future::ready(found))
    }

    fn update_container_resources<'a>(
        &'a self,
        container_id: &'a str,
        resources: &'a LinuxContainerResources,
    ) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.update_resources(container_id, resources))
    }

    fn reopen_container_log<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(self.reopen_log(container_id))
    }

    fn exec_sync<'a>(
        &'a self,
        container_id: &'a str,
        command: &'a [String],
        timeout: Option<Duration>,
    ) -> BoxFuture<'a, RuntimeResult<ExecSyncResponse>> {
        Box::pin(self.run_command(container_id, command, timeout))
    }
}

impl Runtime for Embedded {
    fn pause_pods(&self, uids: &[String], limit: Duration) -> std::io::Result<pause::PausedPods> {
        self.pause_cgroups(self.pod_cgroups(uids), limit)
    }

    fn applies_mount_option(&self, name: &str) -> bool {
        crate::mount_options::is_known(name)
    }

    fn version(&self) -> RuntimeVersion {
        Self::own_version()
    }

    fn status(&self) -> BoxFuture<'_, RuntimeResult<RuntimeStatus>> {
        let status = RuntimeStatus {
            runtime_ready: true,
            network_ready: true,
            message: String::new(),
            no_user_namespaces: self.inner.user_namespaces.clone().err(),
            handlers: self.inner.handlers.clone(),
        };
        Box::pin(std::future::ready(Ok(status)))
    }

    fn events(&self) -> broadcast::Receiver<ContainerEvent> {
        self.inner.events.subscribe()
    }
}

impl StreamServer for Embedded {
    fn exec<'a>(&'a self, request: &'a ExecRequest) -> BoxFuture<'a, RuntimeResult<StreamSession>> {
        Box::pin(self.start_command(request))
    }

    fn attach<'a>(&'a self, request: &'a AttachRequest) -> BoxFuture<'a, RuntimeResult<StreamSession>> {
        Box::pin(self.attach_streams(request))
    }

    fn port_forward<'a>(&'a self, sandbox_id: &'a str, port: u16) -> BoxFuture<'a, RuntimeResult<PortConnection>> {
        Box::pin(async move {
            let (reader, writer) = self.connect_to_port(sandbox_id, port).await?.into_split();
            Ok(tokio::io::join(Box::pin(reader) as BoxRead, Box::pin(writer) as BoxWrite))
        })
    }
}

impl StatsProvider for Embedded {
    fn container_stats<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<ContainerStats>> {
        Box::pin(self.stats_of(container_id))
    }

    fn list_pod_sandbox_stats<'a>(
        &'a self,
        filter: &'a PodSandboxFilter,
    ) -> BoxFuture<'a, RuntimeResult<Vec<PodSandboxStats>>> {
        Box::pin(self.sandbox_stats(filter))
    }
}

impl Embedded {
    /// Status of one container.
    fn status_of(container: &Container) -> ContainerStatus {
        let record = &container.record;
        let end = record.end.clone().unwrap_or_default();
        let exited = container.phase == Phase::Exited;
        ContainerStatus {
            id: record.id.clone(),
            sandbox_id: record.sandbox.clone(),
            metadata: record.config.metadata.clone(),
            state: match container.phase {
                Phase::Created | Phase::Starting => ContainerState::Created,
                Phase::Running => ContainerState::Running,
                Phase::Exited => ContainerState::Exited,
            },
            created_at: record::time(record.created_at),
            started_at: container.started_at.map(record::time),
            finished_at: exited.then(|| record::time(end.exit.finished_at)),
            exit_code: end.exit.code,
            signal: end.exit.signal,
            reason: end.reason,
            message: end.message,
            image: record.config.user_specified_image.clone(),
            image_id: record.image_id.clone(),
            image_ref: record.image_ref.clone(),
            labels: record.config.labels.clone(),
            annotations: record.config.annotations.clone(),
            mounts: record.config.mounts.clone(),
            log_path: record.config.log_path.clone(),
            resources: record.config.linux.resources.clone(),
            pid: container.pid,
            user: Some(ContainerUser {
                uid: record.user.uid,
                gid: record.user.gid,
                supplemental_groups: record.user.groups.clone(),
            }),
        }
    }

    /// Fills in what only the sandbox knows.
    fn complete(state: &State, mut status: ContainerStatus) -> ContainerStatus {
        if let Some(sandbox) = state.sandboxes.get(&status.sandbox_id) {
            status.log_path = sandbox.record.config.log_directory.join(&status.log_path);
        }
        status
    }
}
