//! Carries out the steps of a plan, one after the other: the shell around [`super::plan`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::device_claim;
use coracle_apimachinery::error_chain::explain;
use coracle_common::pod::containers::ContainerKind;
use coracle_common::pod::limits::{self, Budget, Exceeded};
use coracle_host::events::EventType;
use coracle_runtime::{ContainerConfig, RuntimeError};
use coracle_volumes::{PodVolumes, VolumeError, dra};
use k8s_openapi::api::core::v1::{Container, Pod};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::image_pull::{self, FailedPulls};
use super::observed::{Observed, WaitReason, WaitReasons};
use super::plan::Step;
use super::resize;
use super::start::StartError;
use super::stop::{self, StopRequest};
use super::turn::{Turn, Wait};
use crate::admission::runtime_class;
use crate::context::Context;
use crate::metrics::measured;
use crate::setup::config::{self, SandboxInput};
use crate::setup::{cgroups, env, files, pod_logs};

/// What a worker lends to its steps and gets back.
#[derive(Default)]
pub struct Tools {
    /// The pod's volumes.
    pub volumes: PodVolumes,
    /// Images that could not be pulled.
    pub failed_pulls: FailedPulls,
    /// Bytes of command, arguments and environment by container: the runtime keeps them.
    programs: BTreeMap<String, usize>,
    /// Their part of the namespace's memory share.
    pub(super) holding: coracle_volumes::memory_share::Holding,
    pub(super) wait: Wait,
}

impl Tools {
    /// Counts a container against [`limits::PROGRAM_BYTES`], and returns the bytes of all containers.
    pub(super) fn count_program(&mut self, config: &ContainerConfig) -> Result<usize, Exceeded> {
        let words = config.command.iter().chain(&config.args).map(String::len);
        let variables = config.envs.iter().map(|variable| variable.key.len() + variable.value.len() + env::OVERHEAD);
        let size: usize = words.chain(variables).sum();
        self.programs.remove(&config.metadata.name);
        let mut budget = Budget::new("the arguments and environments of all containers", limits::PROGRAM_BYTES);
        budget.take(size + self.programs.values().sum::<usize>())?;
        self.programs.insert(config.metadata.name.clone(), size);
        Ok(budget.spent())
    }
}

/// What steps report while they run.
#[derive(Debug)]
pub enum Progress {
    /// The container of this id is about to start, and has a `postStart` hook.
    InHook(String),
    /// A container has started, and its hook has ended.
    Started(String),
    /// A container could not be started and is to be tried again after the delay.
    Failed(String, WaitReason, Duration),
    /// Why each container of a pod that lacks its [turn](super::turn) cannot start. It replaces all earlier reasons.
    Held(WaitReasons),
    /// The sandbox waits for a plug-in of the node or for a replicated volume, which may arrive at any time.
    AwaitsPlugin,
    /// Why new limits could not be applied.
    ResizeFailed(String),
}

/// How a run of steps ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// Every step has succeeded or reported its failure: plan again at once.
    Complete,
    /// The node failed (a volume, the sandbox): try again after a growing delay.
    Failed,
    /// The pod stops.
    Cancelled,
}

/// The node failed, and has said so.
pub(super) struct NodeFailure;

/// One run of steps.
pub struct Run {
    /// The node.
    pub context: Arc<Context>,
    /// The pod.
    pub pod: Arc<Pod>,
    /// What the plan was made from.
    pub observed: Observed,
    /// Reported while it goes on.
    pub progress: mpsc::UnboundedSender<Progress>,
    /// Stops waiting steps.
    pub cancel: CancellationToken,
}

impl Run {
    /// Carries out `steps`.
    pub async fn steps(&self, steps: Vec<Step>, tools: &mut Tools) -> Ended {
        let (mut blocked, mut ended) = (false, Ended::Complete);
        for step in steps {
            if self.cancel.is_cancelled() {
                return Ended::Cancelled;
            }
            let result = match step {
                Step::StopPod => self.stop_pod().await,
                Step::Remove { id } => self.remove(&id).await,
                Step::CreateSandbox { attempt } => self.create_sandbox(attempt, tools).await,
                Step::Kill { id, name, message, cause } => {
                    let kill = stop::kill(self.context.as_ref(), &self.pod, &id, &name, &message, cause);
                    tokio::select! {
                        result = kill => result.map_err(|_| NodeFailure),
                        () = self.cancel.cancelled() => return Ended::Cancelled,
                    }
                }
                Step::Abort { containers } => {
                    stop::abort(&self.context, &self.pod, &containers).await.map_err(|_| NodeFailure)
                }
                Step::Resize { containers } => {
                    // Other containers start all the same.
                    if let Err(error) = self.resize(&containers).await {
                        let why = error.to_string();
                        let message = resize::message(&self.pod, "error", Some(&why));
                        self.context.recorder.pod(&self.pod, EventType::Warning, "ResizeError", message);
                        let _ = self.progress.send(Progress::ResizeFailed(why));
                        ended = Ended::Failed;
                    }
                    continue;
                }
                Step::Start { kind, .. } if blocked && kind != ContainerKind::Regular => continue,
                Step::Start { name, kind } => match self.start(&name, kind, tools).await {
                    Ok(()) => Ok(()),
                    Err(StartError::Cancelled) => return Ended::Cancelled,
                    Err(StartError::Node) => Err(NodeFailure),
                    Err(StartError::Failed(failure)) => {
                        let _ = self.progress.send(Progress::Failed(name, failure.waiting, failure.retry));
                        blocked |= kind == ContainerKind::Init;
                        continue;
                    }
                },
            };
            if let Err(NodeFailure) = result {
                return if self.cancel.is_cancelled() { Ended::Cancelled } else { Ended::Failed };
            }
        }
        ended
    }

    async fn stop_pod(&self) -> Result<(), NodeFailure> {
        let grace = stop::grace(&self.pod);
        let request = StopRequest { context: &self.context, pod: &self.pod, observed: &self.observed, grace };
        tokio::select! {
            result = stop::pod(request) => result.map_err(|_| NodeFailure),
            () = self.cancel.cancelled() => Err(NodeFailure),
        }
    }

    async fn remove(&self, id: &str) -> Result<(), NodeFailure> {
        let found = self.observed.by_id(id);
        let result = measured("remove_container", self.context.runtime.remove_container(id)).await;
        if let Err(error) = result
            && !error.is_not_found()
        {
            tracing::warn!(%error, container = id, "failed to remove a container");
            return Err(NodeFailure);
        }
        let Some(found) = found else { return Ok(()) };
        let (folder, name, attempt) = (self.context.log_dir(&self.pod), &found.metadata.name, found.metadata.attempt);
        // The log of a container's last run stays: it is the previous one of the next run, and provides its restart count.
        if self.observed.latest(name) == Some(found) {
            pod_logs::remove_earlier(&folder, name, attempt);
        } else {
            pod_logs::remove(&folder, &self.pod, name, attempt, id);
        }
        let _ = std::fs::remove_file(config::termination_message(&self.context.pod_dir(&self.pod), name, attempt));
        Ok(())
    }

    async fn create_sandbox(&self, attempt: u32, tools: &mut Tools) -> Result<(), NodeFailure> {
        let pod = &self.pod;
        if attempt > 0 && !self.observed.sandboxes.is_empty() {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.context.recorder.pod(pod, EventType::Normal, "SandboxChanged", message);
        }
        for sandbox in &self.observed.sandboxes {
            // Its containers keep their logs and statuses; what has stopped needs no sandbox.
            if let Err(error) = measured("stop_podsandbox", self.context.runtime.stop_pod_sandbox(&sandbox.id)).await
                && !error.is_not_found()
            {
                tracing::warn!(%error, sandbox = sandbox.id, "failed to stop a sandbox");
            }
        }
        let failed = |error: String| {
            let message = format!("Failed to create pod sandbox: {error}");
            self.context.recorder.pod(pod, EventType::Warning, "FailedCreatePodSandBox", message);
            NodeFailure
        };
        let handler = runtime_class::handler(&self.context.volumes.reads(pod), pod).await.map_err(failed)?;
        let Turn::Granted(turn) = self.await_turn(tools).await? else { return Ok(()) };
        // The worker leaves this to the step if the pod may wait.
        let _unpaused = self.context.volumes.pauses.operate(pod);
        self.set_up_volumes(&[], tools).await?;
        drop(turn);
        self.prepare_claims().await?;
        Box::pin(self.reserve_devices()).await?;
        let names = files::hostname(&self.context, pod).map_err(failed)?;
        let dns = files::dns(&self.context, pod);
        let (root, fallback) = (self.context.config.pod_logs_dir(), self.context.config.private_pod_logs_dir());
        let log_dir = pod_logs::settle(&root, &fallback, &self.context.pod_dir(pod), pod)
            .map_err(|error| failed(format!("create the link to the pod's log directory: {error}")))?;
        let input = SandboxInput {
            attempt,
            cgroup_root: &self.context.cgroup_root,
            log_dir,
            hostname: names.hostname.clone(),
            dns: dns.clone(),
            cpu_period: self.context.config.cpu_period,
        };
        let mut wanted = config::sandbox(pod, input);
        cgroups::complete_pod(&self.context, pod, &mut wanted.linux.resources);
        wanted.runtime_handler = handler;
        let created = measured("run_podsandbox", self.context.runtime.run_pod_sandbox(&wanted)).await;
        if let Err(error @ RuntimeError::NetworkNotReady) = &created {
            self.context.recorder.pod(pod, EventType::Warning, "NetworkNotReady", error.to_string());
            let _ = self.progress.send(Progress::AwaitsPlugin);
            return Err(NodeFailure);
        }
        let made = async {
            let id = created.map_err(|error| explain(&error))?;
            let status = self.context.runtime.pod_sandbox_status(&id).await.map_err(|error| explain(&error))?;
            files::write(&self.context, pod, &names, &dns, &status.ips).map_err(|error| error.to_string())
        };
        made.await.map_err(failed)
    }

    async fn prepare_claims(&self) -> Result<(), NodeFailure> {
        if !device_claim::has_claims(&self.pod) {
            return Ok(());
        }
        let prepared = self.cancel.run_until_cancelled(Box::pin(dra::prepare(&self.context.volumes, &self.pod))).await;
        prepared.ok_or(NodeFailure)?.map_err(|error| {
            let message = format!("Failed to prepare dynamic resources: {error}");
            self.context.recorder.pod(&self.pod, EventType::Warning, "FailedPrepareDynamicResources", message);
            NodeFailure
        })
    }

    /// Volumes come before the sandbox, as upstream.
    pub(super) async fn set_up_volumes(&self, withheld: &[&str], tools: &mut Tools) -> Result<(), NodeFailure> {
        self.find_images_of_volumes(tools).await?;
        let ips = self.observed.ips().to_vec();
        let set_up = tools.volumes.set_up_except(&self.context.volumes, &self.pod, &ips, withheld);
        let failures = tokio::select! {
            failures = set_up => failures,
            () = self.cancel.cancelled() => return Err(NodeFailure),
        };
        for message in tools.volumes.take_group_conflicts() {
            self.context.recorder.pod(&self.pod, EventType::Warning, "AlreadyMountedVolume", message);
        }
        for (volume, error) in &failures {
            self.report_failed_mount(volume, error);
        }
        if failures.iter().any(|(_, error)| matches!(error, VolumeError::NotMounted(_))) {
            let _ = self.progress.send(Progress::AwaitsPlugin);
        }
        if failures.is_empty() { Ok(()) } else { Err(NodeFailure) }
    }

    pub(super) fn report_failed_mount(&self, volume: &str, cause: &dyn std::fmt::Display) {
        let message = format!("MountVolume.SetUp failed for volume {volume:?} : {cause}");
        self.context.recorder.pod(&self.pod, EventType::Warning, "FailedMount", message);
    }

    async fn find_images_of_volumes(&self, tools: &mut Tools) -> Result<(), NodeFailure> {
        let has_run = !self.observed.containers.is_empty();
        for (volume, source) in tools.volumes.missing_images(&self.pod) {
            // A CRI runtime pulls into its own store, whose layers the node cannot mount.
            if self.context.config.runtime.endpoint.is_some() {
                let cause = "image volumes need the built-in runtime: use a node without --container-runtime-endpoint";
                self.report_failed_mount(volume, &cause);
                return Err(NodeFailure);
            }
            // Pulled like the image of a container with the volume's name.
            let container = Container {
                name: volume.to_owned(),
                image: source.reference.clone(),
                image_pull_policy: source.pull_policy.clone(),
                ..Container::default()
            };
            let found = tokio::select! {
                found = image_pull::ensure(&self.context, &self.pod, &container, has_run, &mut tools.failed_pulls) => found,
                () = self.cancel.cancelled() => return Err(NodeFailure),
            };
            match found {
                Ok(found) => tools.volumes.found_image(volume, found.image.id),
                Err(failure) => {
                    self.report_failed_mount(volume, &failure.message);
                    return Err(NodeFailure);
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environments_of_a_pods_containers_share_a_limit() {
        let mut tools = Tools::default();
        let mut count = |name: usize, bytes: usize| {
            let mut config = ContainerConfig { args: vec!["x".repeat(bytes)], ..ContainerConfig::default() };
            config.metadata.name = name.to_string();
            tools.count_program(&config).map(drop)
        };
        // A restart counts once.
        (0..8).chain([0]).for_each(|name| count(name, 4 << 20).unwrap());
        assert!(count(8, 1).unwrap_err().to_string().ends_with("exceed the limit of 32 MiB"));
    }
}
