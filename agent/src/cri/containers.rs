//! Containers.

use std::time::{Duration, Instant};

use coracle_common::grpc::Code;
use coracle_runtime::{
    ContainerConfig, ContainerFilter, ContainerManager, ContainerState, ContainerStatus, ExecSyncResponse,
    LinuxContainerResources, RuntimeError, RuntimeResult, SupplementalGroupsPolicy,
};
use futures::future::BoxFuture;

use super::endpoint::{CHANGE_TIMEOUT, QUERY_TIMEOUT};
use super::messages::{self as wire, Text};
use super::{Remote, convert};

/// Output of a command that is kept, as in the built-in runtime.
const MAX_OUTPUT: usize = 64 << 10;
/// A runtime that takes longer for the statistics of one container is stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

impl Remote {
    async fn create(&self, sandbox: &str, config: &ContainerConfig) -> RuntimeResult<String> {
        if let Some(feature) = self.unsupported(config) {
            let (name, version) = (&self.version.runtime_name, &self.version.runtime_version);
            return Err(RuntimeError::Invalid(format!("{name} {version} does not support {feature}")));
        }
        let message = convert::container_config(config, &self.options.agent_dir, self.cgroups.is_v2());
        let sandbox_config = self.current_config(sandbox).await?;
        // CRI-O does not create it.
        if let Some(folder) = sandbox_config.log_directory.join(&config.log_path).parent() {
            coracle_shim::log_folder::LogFolder::create(folder).map_err(super::failed("create the log directory"))?;
        }
        let request = wire::CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(wire::ContainerConfig { labels: self.owned(message.labels), ..message }),
            sandbox_config: Some(self.sandbox_message(&sandbox_config)),
        };
        let id = self.endpoint.create("CreateContainer", &request).await?;
        if let Err(error) = Box::pin(self.add_mount_options(&id, &config.mounts)).await {
            // The first error is the one to report.
            let _ = self.remove_container(&id).await;
            return Err(error);
        }
        Ok(id)
    }

    /// What the container needs and this runtime would silently ignore.
    fn unsupported(&self, config: &ContainerConfig) -> Option<&'static str> {
        let traits = &self.state.lock().traits;
        let is_strict = config.linux.security_context.supplemental_groups_policy == SupplementalGroupsPolicy::Strict;
        let version = self.version.runtime_version.trim_start_matches('v');
        let has_cdi = self.version.runtime_name != "containerd" || !version.starts_with("1.6.");
        if is_strict && !traits.has_groups_policy {
            Some("supplementalGroupsPolicy Strict")
        } else if config.mounts.iter().any(|mount| mount.recursive_read_only) && !traits.has_recursive_read_only {
            Some("recursiveReadOnly")
        } else {
            (!config.cdi_devices.is_empty() && !has_cdi).then_some("CDI devices")
        }
    }

    pub(super) async fn containers(&self, filter: &ContainerFilter) -> RuntimeResult<Vec<ContainerStatus>> {
        let request = wire::ContainerFilter {
            id: filter.id.clone().unwrap_or_default(),
            pod_sandbox_id: filter.sandbox_id.clone().unwrap_or_default(),
            label_selector: self.owned(filter.label_selector.clone()),
        };
        let mut found = Vec::new();
        for listed in self.endpoint.containers(request).await? {
            found.extend(self.describe(&listed).await?.filter(|status| filter.matches(status)));
        }
        Ok(found)
    }

    pub(super) async fn container(&self, id: &str) -> RuntimeResult<ContainerStatus> {
        let found = self.containers(&ContainerFilter { id: Some(id.to_owned()), ..ContainerFilter::default() }).await?;
        found.into_iter().next().ok_or_else(|| RuntimeError::NotFound { kind: "container", id: id.to_owned() })
    }

    /// The status of a listed container; `None` if it was removed meanwhile.
    async fn describe(&self, listed: &wire::Container) -> RuntimeResult<Option<ContainerStatus>> {
        const METHOD: &str = "ContainerStatus";
        let known = self.state.lock().containers.get(&listed.id).cloned();
        if let Some(known) = known.filter(|known| known.state == convert::container_state(listed.state)) {
            return Ok(Some(known));
        }
        let wire::ContainerStatusResponse { status } = match self.endpoint.query(METHOD, &Text::from(&*listed.id)).await
        {
            Err(error) if error.is_not_found() => return Ok(None),
            response => response?,
        };
        let status = status.and_then(|status| convert::container_status(listed, status));
        let status = status.ok_or_else(|| self.endpoint.invalid(METHOD, "a status"))?;
        if matches!(status.state, ContainerState::Running | ContainerState::Exited) {
            self.state.lock().containers.insert(status.id.clone(), status.clone());
        }
        Ok(Some(status))
    }

    /// containerd does not respond while a child of a killed command keeps its output open. That silence is the command's fault only if
    /// the runtime and the container's shim respond to other calls all the while; otherwise this is an error, which no probe counts.
    async fn overdue(&self, id: &str, timeout: Option<Duration>) -> RuntimeResult<()> {
        let Some(timeout) = timeout else { return std::future::pending().await };
        tokio::time::sleep(timeout).await;
        let end = Instant::now() + QUERY_TIMEOUT;
        while Instant::now() < end {
            let next = Instant::now() + STALL_TIMEOUT;
            match self.endpoint.call::<()>("ContainerStats", &Text::from(id), STALL_TIMEOUT).await {
                Err(error) if Instant::now() >= next => return Err(error.into()),
                _ => tokio::time::sleep_until(next.into()).await,
            }
        }
        Ok(())
    }

    async fn run_command(
        &self,
        id: &str,
        command: &[String],
        timeout: Option<Duration>,
    ) -> RuntimeResult<ExecSyncResponse> {
        let timeout = timeout.filter(|timeout| !timeout.is_zero());
        let seconds = timeout.map_or(0, |timeout| timeout.as_secs().max(1));
        let request = wire::ExecSyncRequest { container_id: id.to_owned(), cmd: command.to_vec(), timeout: seconds };
        let timed_out = || RuntimeError::Timeout { command: command.join(" ") };
        let response = tokio::select! {
            response = self.endpoint.call("ExecSync", &request, Duration::MAX) => response,
            overdue = Box::pin(self.overdue(id, timeout)) => return overdue.and(Err(timed_out())),
        };
        let wire::ExecSyncResponse { mut stdout, mut stderr, exit_code } = match response {
            Err(error) if error.cause.code() == Some(Code::DeadlineExceeded) => return Err(timed_out()),
            response => response?,
        };
        stdout.truncate(MAX_OUTPUT);
        stderr.truncate(MAX_OUTPUT);
        Ok(ExecSyncResponse { stdout, stderr, exit_code })
    }
}

impl ContainerManager for Remote {
    fn create_container<'a>(
        &'a self,
        sandbox_id: &'a str,
        config: &'a ContainerConfig,
    ) -> BoxFuture<'a, RuntimeResult<String>> {
        Box::pin(self.create(sandbox_id, config))
    }

    fn start_container<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(
            async move { Ok(self.endpoint.call("StartContainer", &Text::from(container_id), CHANGE_TIMEOUT).await?) },
        )
    }

    fn stop_container<'a>(&'a self, container_id: &'a str, grace_seconds: u64) -> BoxFuture<'a, RuntimeResult<()>> {
        // The runtime converts it to nanoseconds.
        let timeout = grace_seconds.min(u32::MAX.into());
        let request = wire::StopContainerRequest { container_id: container_id.to_owned(), timeout };
        Box::pin(async move {
            self.endpoint.end("StopContainer", &request, CHANGE_TIMEOUT + Duration::from_secs(timeout)).await
        })
    }

    fn remove_container<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(async move { self.endpoint.end("RemoveContainer", &Text::from(container_id), CHANGE_TIMEOUT).await })
    }

    fn list_containers<'a>(
        &'a self,
        filter: &'a ContainerFilter,
    ) -> BoxFuture<'a, RuntimeResult<Vec<ContainerStatus>>> {
        Box::pin(self.containers(filter))
    }

    fn container_status<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<ContainerStatus>> {
        Box::pin(self.container(container_id))
    }

    fn update_container_resources<'a>(
        &'a self,
        container_id: &'a str,
        resources: &'a LinuxContainerResources,
    ) -> BoxFuture<'a, RuntimeResult<()>> {
        let linux = Some(convert::resources(resources, self.cgroups.is_v2()));
        let request = wire::UpdateContainerResourcesRequest { container_id: container_id.to_owned(), linux };
        Box::pin(async move {
            let updated = self.endpoint.call("UpdateContainerResources", &request, CHANGE_TIMEOUT).await;
            self.state.lock().containers.remove(container_id);
            Ok(updated?)
        })
    }

    fn reopen_container_log<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<()>> {
        Box::pin(async move { Ok(self.endpoint.query("ReopenContainerLog", &Text::from(container_id)).await?) })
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
