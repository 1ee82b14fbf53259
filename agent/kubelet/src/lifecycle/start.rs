//! Starts one container: its image, environment, devices, mounts and `postStart` hook.

use std::net::IpAddr;
use std::time::Duration;

use coracle_common::pod::containers::{self, ContainerKind};
use coracle_host::events::EventType;
use coracle_runtime::{ContainerState, RuntimeError, SecurityProfile, capabilities, labels};
use coracle_volumes::{PodVolumes, env_file, replicated, subpath};
use k8s_openapi::api::core::v1::Container;

use super::image_pull::PodImage;
use super::observed::{Observed, WaitReason};
use super::steps::{NodeFailure, Progress, Run, Tools};
use super::{hooks, image_pull, stop};
use crate::devices::Grant;
use crate::metrics::measured;
use crate::pod_span;
use crate::setup::cgroups;
use crate::setup::config::{self, ContainerInput};
use crate::setup::env::{self, EnvError, Environment};
use crate::setup::{files, image_volumes, nested_mounts, pod_logs, propagation, service_env};

const TOO_LARGE_RETRY_DELAY: Duration = Duration::from_secs(60);
const DEVICES_RETRY_DELAY: Duration = Duration::from_secs(5);

impl Run {
    pub(super) async fn start(&self, name: &str, kind: ContainerKind, tools: &mut Tools) -> Result<(), StartError> {
        let Some(found) = containers::find(&self.pod, name) else { return Ok(()) };
        let container = found.container.as_ref();
        let sandbox = self.current_sandbox().await?;
        // An agent that has just started knows the sandbox but not its volumes.
        self.set_up_volumes(&[], tools).await.map_err(|_| StartError::Node)?;
        let image = tokio::select! {
            image = self.image(container, tools) => image?,
            () = self.cancel.cancelled() => return Err(StartError::Cancelled),
        };
        let attempt = self.attempt(container);
        let mut environment = self.environment(container, &sandbox.1, &tools.volumes).await?;
        let grants = self.devices(container, kind, Some(&sandbox.0)).await?;
        for grant in &grants {
            grant.extend_environment(&mut environment);
        }
        self.context.check_log_folders();
        let id = self.create(container, kind, attempt, &image, &environment, &grants, &sandbox.0, tools).await?;
        self.context.recorder.container(&self.pod, name, EventType::Normal, "Created", "Container created");
        if let Err(error) = pod_logs::announce(&self.context.log_dir(&self.pod), &self.pod, name, attempt, &id) {
            tracing::warn!(%error, pod = containers::describe(&self.pod), container = name, "failed to create the link to a container's log");
        }
        if container.lifecycle.as_ref().is_some_and(|hooks| hooks.post_start.is_some()) {
            let _ = self.progress.send(Progress::InHook(id.clone()));
        }
        if let Err(error) = measured("start_container", self.context.runtime.start_container(&id)).await {
            let message = error.to_string();
            let event = format!("Error: {message}");
            self.context.recorder.container(&self.pod, name, EventType::Warning, "Failed", event);
            return Err(Failure::new("RunContainerError", message).into());
        }
        self.context.recorder.container(&self.pod, name, EventType::Normal, "Started", "Container started");
        self.post_start(container, &id, &sandbox.1).await?;
        let _ = self.progress.send(Progress::Started(name.to_owned()));
        Ok(())
    }

    /// Pulls the image of a container, and finds those faults of its start that show without a sandbox.
    pub(super) async fn rehearse(
        &self,
        container: &Container,
        needs_variables: bool,
        tools: &mut Tools,
    ) -> Result<(), StartError> {
        let image = self.image(container, tools).await?;
        // An image that is refused is not kept, so that `Always` finds a corrected one.
        config::verify_non_root(&self.pod, container, &image.image)
            .map_err(|message| self.failure(container, "CreateContainerConfigError", message))?;
        tools.wait.keep_image(container, image);
        // An init container has yet to write the files of such variables.
        if needs_variables && env_file::selectors(container).is_empty() {
            self.environment(container, &[], &tools.volumes).await?;
        }
        Ok(())
    }

    /// Reports in an event why a container cannot be created.
    fn failure(&self, container: &Container, reason: &str, message: String) -> StartError {
        let event = format!("Error: {message}");
        self.context.recorder.container(&self.pod, &container.name, EventType::Warning, "Failed", event);
        Failure::new(reason, message).into()
    }

    async fn current_sandbox(&self) -> Result<(String, Vec<IpAddr>), StartError> {
        let filter = coracle_runtime::PodSandboxFilter {
            pod_uid: Some(containers::uid(&self.pod).to_owned()),
            ..coracle_runtime::PodSandboxFilter::default()
        };
        let sandboxes = self.context.runtime.list_pod_sandboxes(&filter).await.unwrap_or_default();
        let observed = Observed::new(sandboxes, Vec::new());
        match observed.ready_sandbox() {
            Some(sandbox) => Ok((sandbox.id.clone(), sandbox.ips.clone())),
            None => Err(StartError::Node),
        }
    }

    /// The next restart count: also a runtime that forgot the last container must not start at 0 again.
    fn attempt(&self, container: &Container) -> u32 {
        if let Some(found) = self.observed.latest(&container.name) {
            return found.metadata.attempt + 1;
        }
        files::last_log(&self.context.log_dir(&self.pod).join(&container.name)).map_or(0, |last| last + 1)
    }

    async fn image(&self, container: &Container, tools: &mut Tools) -> Result<PodImage, StartError> {
        if let Some(pulled) = tools.wait.take_image(container)
            && matches!(self.context.images.status(&pulled.image.id).await, Ok(Some(_)))
        {
            return Ok(pulled);
        }
        // A migration must neither depend on a registry nor change the image.
        let is_inherited = container.image_pull_policy.as_deref() == Some("Always")
            && self.observed.has_inherited(&container.name, container.image.as_deref().unwrap_or_default());
        let relaxed = is_inherited.then(|| Box::new(Container { image_pull_policy: None, ..container.clone() }));
        let container = relaxed.as_deref().unwrap_or(container);
        image_pull::ensure(&self.context, &self.pod, container, self.attempt(container) > 0, &mut tools.failed_pulls)
            .await
            .map_err(|failure| Failure::after(failure.reason, failure.message, failure.retry).into())
    }

    /// CNI plug-ins such as Multus look up the devices of a pod while they attach it.
    pub(super) async fn reserve_devices(&self) -> Result<(), NodeFailure> {
        for found in containers::containers(&self.pod) {
            let Err(error) = self.devices(&found.container, found.kind, None).await else { continue };
            if let StartError::Failed(failure) = error {
                let _ =
                    self.progress.send(Progress::Failed(found.container.name.clone(), failure.waiting, Duration::ZERO));
                let _ = self.progress.send(Progress::AwaitsPlugin);
            }
            return Err(NodeFailure);
        }
        Ok(())
    }

    async fn devices(
        &self,
        container: &Container,
        kind: ContainerKind,
        sandbox: Option<&str>,
    ) -> Result<Vec<Grant>, StartError> {
        let allocate = self.context.devices.allocate(&self.pod, sandbox, container, kind);
        self.cancel.run_until_cancelled(allocate).await.ok_or(StartError::Cancelled)?.map_err(|error| {
            let (message, reason) = (error.to_string(), "FailedAllocateDevices");
            self.context.recorder.container(&self.pod, &container.name, EventType::Warning, reason, message.clone());
            Failure::after("CreateContainerConfigError", message, DEVICES_RETRY_DELAY).into()
        })
    }

    async fn environment(
        &self,
        container: &Container,
        ips: &[IpAddr],
        volumes: &PodVolumes,
    ) -> Result<Environment, StartError> {
        let pod = &self.pod;
        let config_error = |message: String| self.failure(container, "CreateContainerConfigError", message);
        let links = containers::spec(pod).enable_service_links.unwrap_or(true);
        let (shared, own) = (self.context.volumes.shared_reads(), self.context.volumes.reads(pod));
        let services = service_env::fetch(&shared, containers::namespace(pod), links);
        let sources = env::fetch(&own, pod, container);
        let (services, sources) = futures::future::join(services, sources).await;
        let env_error = |error: EnvError| match error {
            EnvError::TooLarge(_) | EnvError::Expansion(_) => config_error(error.to_string()).too_large(),
            _ => config_error(error.to_string()),
        };
        let mut sources = sources.map_err(env_error)?;
        sources.services = services.map_err(|error| config_error(error.to_string()))?;
        let selectors = env_file::selectors(container);
        if !selectors.is_empty() {
            let mounted = volumes.mounted().clone();
            let read = pod_span::spawn_blocking(move || env_file::read(&selectors, &mounted)).await;
            sources.files = read.unwrap_or_else(|error| Err(error.to_string())).map_err(config_error)?;
        }
        let facts = self.context.node.read().clone();
        let made = env::environment(pod, container, &sources, ips, &facts).map_err(env_error)?;
        for message in &made.invalid {
            let reason = "InvalidEnvironmentVariableNames";
            self.context.recorder.container(pod, &container.name, EventType::Warning, reason, message.clone());
        }
        Ok(made)
    }

    #[allow(clippy::too_many_arguments, reason = "the parts of one call, each made just before")]
    async fn create(
        &self,
        container: &Container,
        kind: ContainerKind,
        attempt: u32,
        image: &PodImage,
        environment: &Environment,
        grants: &[Grant],
        sandbox: &str,
        tools: &mut Tools,
    ) -> Result<String, StartError> {
        let pod = &self.pod;
        let failed = |reason: &str, message: String| self.failure(container, reason, message);
        let runtime = &self.context.runtime;
        for name in container.volume_mounts.iter().flatten().map(|mount| &mount.name) {
            let required = tools.volumes.mounted().get(name).into_iter().flat_map(|volume| &volume.required_options);
            let lacking: Vec<_> = required.filter(|option| !runtime.applies_mount_option(option)).collect();
            if !lacking.is_empty() {
                let message = format!(
                    "this node's runtime cannot enforce the mountOptions {lacking:?} of volume {name:?}: use the built-in \
                     runtime or containerd, or remove them from the PersistentVolume and create the pod again"
                );
                return Err(failed("CreateContainerConfigError", message));
            }
        }
        let pod_dir = self.context.pod_dir(pod);
        let input = ContainerInput {
            kind,
            attempt,
            image: &image.image,
            environment,
            volumes: tools.volumes.mounted(),
            pod_dir: &pod_dir,
            seccomp_dir: &self.context.config.agent_dir().join("seccomp"),
            seccomp_default: self.context.config.seccomp_default,
            node_memory: self.context.memory,
            cpu_period: self.observed.cpu_period(),
        };
        let mut setup =
            config::container(pod, container, &input).map_err(|error| failed("CreateContainerConfigError", error))?;
        tools
            .count_program(&setup.config)
            .and_then(|bytes| tools.holding.set(&self.context.volumes, pod, bytes))
            .map_err(|error| failed("CreateContainerConfigError", error.to_string()).too_large())?;
        // A profile that is not in the data directory is where upstream has it.
        if let SecurityProfile::Localhost(path) = &mut setup.config.linux.security_context.seccomp
            && !path.exists()
            && let Ok(name) = path.strip_prefix(self.context.config.agent_dir())
        {
            *path = self.context.config.kubelet_root_dir().join(name);
        }
        cgroups::complete_container(&self.context, pod, container, &mut setup.config.linux.resources);
        setup.config.cdi_devices.extend(self.context.volumes.dra.cdi_devices(pod, container));
        setup.config.devices.iter_mut().for_each(|device| device.is_users = self.context.config.nonroot_devices);
        if let Some(prefix) = &self.context.config.runtime.id_prefix {
            setup.config.annotations.insert(labels::ID_PREFIX.to_owned(), prefix.clone());
        }
        if let Some(reference) = &image.reference {
            setup.config.annotations.insert(image_pull::IMAGE_REF.to_owned(), reference.clone());
        }
        let ended = self.observed.latest(&container.name).filter(|previous| previous.state == ContainerState::Exited);
        let previous_log = ended.map(|previous| previous.log_path.clone());
        let annotations = &mut setup.config.annotations;
        crate::evidence::start::annotate(annotations, &image.image.config, environment, previous_log).await;
        for grant in grants {
            grant.extend_config(&mut setup.config, self.context.config.nonroot_devices);
        }
        if let Some(target) = containers::target(pod, &container.name) {
            let running = self.observed.of(target).find(|found| found.state == ContainerState::Running);
            let missing = || failed("CreateContainerConfigError", format!("unable to find target container {target}"));
            setup.config.linux.security_context.pid_target = Some(running.ok_or_else(missing)?.id.clone());
        }
        let mut image_folders = Vec::new();
        if self.context.config.runtime.endpoint.is_some() && setup.config.mounts.iter().any(|mount| mount.is_persistent)
        {
            // Only a lookup by ID has the `VOLUME`s of every image of an external runtime.
            let found = self.context.images.status(&image.image.id).await;
            let found = found.map_err(|error| failed("CreateContainerError", error.to_string()))?;
            image_folders = image_volumes::mount(&mut setup, &found.unwrap_or_default().config.volumes, &pod_dir)
                .map_err(|error| failed("CreateContainerError", error.to_string()))?;
        }
        let user = setup.config.linux.security_context.run_as_user.or(image.image.config.uid());
        let message_file = setup.termination_message.clone();
        let sub_paths = setup.sub_paths.clone();
        let name = container.name.clone();
        let requests = propagation::requests(pod, container, tools.volumes.mounted());
        let mount_points = nested_mounts::mount_points(pod, container, tools.volumes.mounted());
        let sources =
            setup.config.mounts.iter().map(|mount| &mount.host_path).chain(sub_paths.iter().map(|it| &it.root));
        let replicated: Vec<_> = sources.filter(|path| replicated::contains(path)).cloned().collect();
        let prepared = pod_span::spawn_blocking(move || {
            // It may have been given up since the pod's volumes were set up, and a runtime creates what is missing.
            replicated
                .iter()
                .try_for_each(|path| replicated::require_mounted(path))
                .map_err(|error| error.to_string())?;
            for point in mount_points.iter().filter(|point| !point.exists()) {
                std::fs::create_dir_all(point).map_err(|error| format!("create the mount point {point:?}: {error}"))?;
            }
            // Before the subPaths, whose mounts inherit the propagation.
            let warnings: Result<Vec<_>, _> = requests.iter().map(propagation::Request::prepare).collect();
            let warnings = warnings.map_err(|error| error.to_string())?;
            files::make_termination_message(&message_file).map_err(|error| error.to_string())?;
            for sub_path in &sub_paths {
                if let Err(error) = subpath::bind(&sub_path.root, &sub_path.path, &sub_path.target, sub_path.may_create)
                {
                    // The details could reveal the node's files.
                    tracing::warn!(%error, "failed to prepare a subPath");
                    return Err(format!(
                        "failed to prepare subPath for volumeMount {:?} of container {name:?}",
                        sub_path.name
                    ));
                }
            }
            image_folders.iter().for_each(|folder| image_volumes::give_to(user, folder));
            Ok(warnings)
        });
        let warnings = prepared
            .await
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(|error| failed("CreateContainerConfigError", error))?;
        let warn = |reason, message| {
            self.context.recorder.container(pod, &container.name, EventType::Warning, reason, message);
        };
        warnings.into_iter().flatten().for_each(|message| warn("MountNotShared", message));
        for mount in &setup.config.mounts {
            let ignored: Vec<_> = mount.options.iter().filter(|name| !runtime.applies_mount_option(name)).collect();
            if !ignored.is_empty() {
                let path = &mount.container_path;
                warn(
                    "MountOptionIgnored",
                    format!("this node's runtime cannot apply the mount options {ignored:?} to {path:?}"),
                );
            }
        }
        if let Some(name) = capabilities::unknown(&setup.config.linux.security_context.capabilities).next() {
            warn(
                "UnknownCapability",
                format!("capability {name:?} does not exist and is ignored; see capabilities(7)"),
            );
        }
        measured("create_container", self.context.runtime.create_container(sandbox, &setup.config)).await.map_err(
            |error| {
                let reason = match error {
                    RuntimeError::Invalid(_) => "CreateContainerConfigError",
                    _ => "CreateContainerError",
                };
                failed(reason, error.to_string())
            },
        )
    }

    async fn post_start(&self, container: &Container, id: &str, ips: &[IpAddr]) -> Result<(), StartError> {
        let Some(hook) = container.lifecycle.as_ref().and_then(|hooks| hooks.post_start.as_ref()) else {
            return Ok(());
        };
        let host_ips = self.context.host_ips();
        let target = hooks::Target {
            context: &self.context,
            pod: &self.pod,
            container,
            id,
            ip: config::pod_ips(&self.pod, ips, &host_ips).first().copied(),
        };
        let result = tokio::select! {
            result = hooks::run(hook, &target) => result,
            () = self.cancel.cancelled() => return Err(StartError::Cancelled),
        };
        let Err(error) = result else { return Ok(()) };
        let message = error.to_string();
        // The event must not leak what the hook printed.
        self.context.recorder.container(
            &self.pod,
            &container.name,
            EventType::Warning,
            "FailedPostStartHook",
            "PostStartHook failed",
        );
        let cause = super::plan::KillCause::Other;
        let _ = stop::kill(&self.context, &self.pod, id, &container.name, "FailedPostStartHook", cause).await;
        Err(Failure::new("PostStartHookError", message).into())
    }
}

pub(super) enum StartError {
    Cancelled,
    Node,
    Failed(Failure),
}

impl StartError {
    /// Every attempt spends a whole budget, so there are few.
    fn too_large(self) -> Self {
        match self {
            Self::Failed(failure) => Self::Failed(Failure { retry: TOO_LARGE_RETRY_DELAY, ..failure }),
            other => other,
        }
    }
}

impl From<Failure> for StartError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

pub(super) struct Failure {
    pub waiting: WaitReason,
    pub retry: Duration,
}

impl Failure {
    /// The delay after a failed start comes from the container's own backoff where there is a dead container; this one
    /// is for containers that could not be made at all.
    fn new(reason: &str, message: String) -> Self {
        Self::after(reason, message, Duration::from_secs(2))
    }

    fn after(reason: &str, message: String, retry: Duration) -> Self {
        Self { waiting: WaitReason { reason: reason.to_owned(), message }, retry }
    }
}
