//! The containers in containerd, and their records for Coracle's runtime.
//!
//! The API learns of no exit after the freeze. With these records the kubelet still knows what has finished, and finds the logs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use coracle_agent::cri::messages::{self as wire, ContainerStatusResponse, Text};
use coracle_common::instance::Instance;
use coracle_kubelet::setup::{config, pod_logs};
use coracle_runtime::record::{self, ContainerRecord, End, SandboxRecord};
use coracle_runtime::{ContainerMetadata, PodSandboxMetadata, RuntimeResult, history, labels};

use super::containerd::runtime;

/// `ContainerState`.
const CREATED: i32 = 0;
const EXITED: i32 = 2;
/// The exit code after SIGTERM.
const TERMINATED: i32 = 143;
/// Of a termination message, as in the kubelet.
const MAX_MESSAGE: u64 = 4096;

/// A sandbox with the containers that were started in it.
pub struct FoundPod {
    pub sandbox: String,
    pub metadata: PodSandboxMetadata,
    containers: Vec<Found>,
}

pub struct Found {
    pub id: String,
    pub name: String,
    attempt: u32,
    image: wire::ImageSpec,
    status: wire::ContainerStatus,
}

pub async fn list() -> RuntimeResult<Vec<FoundPod>> {
    let (runtime, mut pods) = (runtime(), Vec::new());
    let mut all = runtime.containers(Default::default()).await?;
    for sandbox in runtime.sandboxes(Default::default()).await? {
        let own: Vec<_> = all.extract_if(.., |one| one.pod_sandbox_id == sandbox.id && one.state != CREATED).collect();
        let mut containers = Vec::new();
        for wire::Container { id, image, .. } in own {
            let response: ContainerStatusResponse = runtime.query("ContainerStatus", &Text::from(&*id)).await?;
            let invalid = || runtime.invalid("ContainerStatus", "a status and its metadata");
            let mut status = response.status.ok_or_else(invalid)?;
            let wire::ContainerMetadata { name, attempt } = status.metadata.take().ok_or_else(invalid)?;
            containers.push(Found { id, name, attempt, image: image.unwrap_or_default(), status });
        }
        let wire::PodSandboxMetadata { name, uid, namespace, attempt } = sandbox.metadata.unwrap_or_default();
        pods.push(FoundPod {
            sandbox: sandbox.id,
            metadata: PodSandboxMetadata { name, uid, namespace, attempt },
            containers,
        });
    }
    Ok(pods)
}

impl FoundPod {
    pub fn running(&self) -> impl Iterator<Item = &Found> {
        self.containers.iter().filter(|found| found.status.state != EXITED)
    }

    /// The IDs of the containers that have exited with 0.
    pub fn succeeded(&self) -> impl Iterator<Item = &str> {
        let has_succeeded = |found: &&Found| found.status.state == EXITED && found.status.exit_code == 0;
        self.containers.iter().filter(has_succeeded).map(|found| found.id.as_str())
    }

    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.containers.iter().map(|found| found.id.as_str()).chain([self.sandbox.as_str()])
    }

    /// Writes the records of its containers, which have stopped.
    pub fn hand_over(&self, data_dir: &Path, interrupted: &BTreeSet<String>) -> io::Result<()> {
        let (agent_dir, cgroup) = (data_dir.join("agent"), Instance::of(data_dir).scoped_name());
        let pod_dir = agent_dir.join("pods").join(&self.metadata.uid);
        let images: Vec<_> = self.containers.iter().map(|found| found.image.user_specified_image.as_str()).collect();
        for found in &self.containers {
            let log = Path::new(&found.status.log_path);
            // The folder is removed with the pod, so it must be one that a kubelet made for it.
            let is_own = |folder: &&Path| folder.to_string_lossy().ends_with(&format!("_{}", self.metadata.uid));
            let Some(logs) = log.ancestors().nth(2).filter(is_own) else { continue };
            pod_logs::claim(logs, &pod_dir)?;
            let message = config::termination_message(&pod_dir, &found.name, found.attempt);
            fs::write(&message, found.termination_message().unwrap_or_default())?;

            let mut container = ContainerRecord {
                sandbox: self.sandbox.clone(),
                cgroup: format!("{cgroup}/kubepods/{}", found.id),
                ..found.record()
            };
            if let Some(end) =
                container.end.as_mut().filter(|end| end.exit.code == 0 && interrupted.contains(&found.id))
            {
                (end.exit.code, end.reason) = (TERMINATED, "Error".to_owned());
                "It exited with 0 when the migration from k3s stopped it.".clone_into(&mut end.message);
            }
            container.config.log_path = log.strip_prefix(logs).unwrap_or(log).to_owned();
            container.config.annotations = [
                (labels::INHERITED_IMAGES, images.join(" ")),
                (labels::ID_PREFIX, "containerd".to_owned()),
                (labels::TERMINATION_MESSAGE, message.display().to_string()),
                (
                    labels::TERMINATION_MESSAGE_POLICY,
                    found.annotation(labels::TERMINATION_MESSAGE_POLICY).unwrap_or_default().to_owned(),
                ),
            ]
            .map(|(key, value)| (key.to_owned(), value))
            .into();
            let mut sandbox = SandboxRecord {
                id: self.sandbox.clone(),
                created_at: container.created_at,
                stopped: true,
                ..SandboxRecord::default()
            };
            (sandbox.config.metadata, sandbox.config.log_directory) = (self.metadata.clone(), logs.to_owned());
            history::inherit(&agent_dir, sandbox, container)?;
        }
        Ok(())
    }
}

impl Found {
    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.status.annotations.get(key).map(String::as_str)
    }

    fn termination_message(&self) -> Option<Vec<u8>> {
        let path = self.annotation("io.kubernetes.container.terminationMessagePath")?;
        let mount = self
            .status
            .mounts
            .iter()
            .rfind(|mount| mount.container_path == path && Path::new(&mount.host_path).is_file())?;
        let mut text = Vec::new();
        File::open(&mount.host_path).ok()?.take(MAX_MESSAGE).read_to_end(&mut text).ok()?;
        Some(text)
    }

    fn record(&self) -> ContainerRecord {
        let (status, time) = (&self.status, |nanos: i64| u64::try_from(nanos).ok().filter(|nanos| *nanos > 0));
        let mut end = End { reason: status.reason.clone(), message: status.message.clone(), ..End::default() };
        (end.exit.code, end.exit.started_at) = (status.exit_code, time(status.started_at));
        end.exit.finished_at = time(status.finished_at).unwrap_or_else(record::now);
        let mut record = ContainerRecord {
            id: self.id.clone(),
            created_at: time(status.created_at).unwrap_or(0),
            image_id: self.image.image.clone(),
            image_ref: status.image_ref.clone(),
            // Without an end it counts as lost in a power cut.
            end: (status.state == EXITED).then_some(end),
            ..ContainerRecord::default()
        };
        if let Some(user) = status.user.clone().and_then(|user| user.linux) {
            (record.user.uid, record.user.gid, record.user.groups) = (user.uid, user.gid, user.supplemental_groups);
        }
        record.config.metadata = ContainerMetadata { name: self.name.clone(), attempt: self.attempt };
        record.config.user_specified_image.clone_from(&self.image.user_specified_image);
        record.config.labels.clone_from(&status.labels);
        record
    }
}
