//! What is known of containers after a reboot, which empties `/run`: enough for restart counts, `lastState`, earlier logs, and for
//! not running again what has finished.
//!
//! It lies beside each container's writable layer and goes with it. Commands, environment and mounts may hold secrets and are
//! left out. Nothing is synced: a container whose files a power cut took is reported as lost.

use std::path::Path;
use std::sync::Arc;

use coracle_images::rootfs::remove_writable;
use coracle_shim::protocol::Exit;
use serde::{Deserialize, Serialize};

use super::embedded::{Embedded, Sandbox};
use super::record::{self, ContainerRecord, End, SandboxRecord};
use super::{ContainerConfig, PodSandboxConfig};

const CREATED: &str = "created.json";
/// A file of its own: replacing a file makes ext4 write it out at once.
const END: &str = "end.json";

#[derive(Serialize, Deserialize)]
pub(crate) struct Created {
    pub sandbox: SandboxRecord,
    pub container: ContainerRecord,
}

/// Records a container in the folder of its writable layer, unless it is recorded.
pub(crate) fn save_created(folder: &Path, sandbox: &SandboxRecord, container: &ContainerRecord) {
    if folder.join(CREATED).exists() {
        return;
    }
    // Without cgroup and addresses: a new sandbox of the pod may have the same.
    let sandbox = SandboxRecord {
        id: sandbox.id.clone(),
        config: PodSandboxConfig {
            metadata: sandbox.config.metadata.clone(),
            log_directory: sandbox.config.log_directory.clone(),
            ..PodSandboxConfig::default()
        },
        created_at: sandbox.created_at,
        stopped: true,
        ..SandboxRecord::default()
    };
    let container = ContainerRecord {
        id: container.id.clone(),
        sandbox: container.sandbox.clone(),
        config: ContainerConfig {
            metadata: container.config.metadata.clone(),
            user_specified_image: container.config.user_specified_image.clone(),
            labels: container.config.labels.clone(),
            annotations: container.config.annotations.clone(),
            log_path: container.config.log_path.clone(),
            ..ContainerConfig::default()
        },
        created_at: container.created_at,
        image_id: container.image_id.clone(),
        image_ref: container.image_ref.clone(),
        cgroup: container.cgroup.clone(),
        user: container.user.clone(),
        end: container.end.clone(),
        ..ContainerRecord::default()
    };
    save(&folder.join(CREATED), &Created { sandbox, container });
}

/// Records an exited container of another runtime, which the next agent then takes for one of an earlier boot.
///
/// # Errors
/// The file system's error.
pub fn inherit(agent_dir: &Path, sandbox: SandboxRecord, container: ContainerRecord) -> std::io::Result<()> {
    let folder = agent_dir.join("containers").join(&container.id);
    std::fs::create_dir_all(&folder)?;
    record::save(&folder.join(CREATED), &Created { sandbox, container })
}

/// Records how a container ended. The first record counts.
pub(crate) fn save_end(folder: &Path, end: &End) {
    if folder.join(CREATED).exists() && !folder.join(END).exists() {
        save(&folder.join(END), end);
    }
}

fn save<T: Serialize>(path: &Path, record: &T) {
    if let Err(error) = record::save(path, record) {
        tracing::warn!(%error, path = %path.display(), "failed to record a container for the next boot");
    }
}

/// The recorded container as an exited one. One that ran when the power went gets containerd's code and reason.
pub(crate) fn load(folder: &Path) -> Option<Created> {
    let mut created: Created = record::load(&folder.join(CREATED)).ok()?;
    let container = &mut created.container;
    let started_at = Some(container.created_at);
    let end = record::load(&folder.join(END)).ok().or(container.end.take()).unwrap_or_else(|| End {
        exit: Exit { code: 255, signal: 0, started_at, finished_at: record::now() },
        reason: "Unknown".to_owned(),
        message: String::new(),
    });
    container.end = Some(end);
    Some(created)
}

impl Embedded {
    /// Takes up the exited container of an earlier boot whose writable layer is in `folder`, and frees that layer. False without a
    /// usable record.
    pub(crate) fn restore(&self, id: &str, folder: &Path) -> bool {
        // The cgroup is removed with the container, so it must be one of this instance.
        let is_ours = |record: &ContainerRecord| record.id == id && self.check_cgroup(&record.cgroup).is_ok();
        let Some(Created { sandbox, container }) = load(folder).filter(|found| is_ours(&found.container)) else {
            return false;
        };
        let has_layer = std::fs::read_dir(folder).into_iter().flatten().flatten().any(|entry| entry.path().is_dir());
        if has_layer && let Err(error) = remove_writable(folder) {
            tracing::warn!(container = %id, %error, "failed to remove the writable layer of an earlier boot");
        }
        save_created(folder, &sandbox, &container);
        let stopped = Sandbox { record: sandbox, ready: false, shim: None, stopping: true, entrance: Arc::default() };
        self.inner.state.lock().sandboxes.entry(stopped.record.id.clone()).or_insert(stopped);
        self.insert(container, None);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyValue;

    #[test]
    fn a_container_is_remembered_without_its_secrets_and_with_its_first_end() {
        let folder = tempfile::tempdir().unwrap();
        let mut container = ContainerRecord { id: "c".to_owned(), created_at: 5, ..ContainerRecord::default() };
        container.config.metadata.attempt = 3;
        container.config.args = vec!["hunter2".to_owned()];
        container.config.envs = vec![KeyValue { key: "A".to_owned(), value: "hunter2".to_owned() }];
        container.exec.env = vec!["A=hunter2".to_owned()];
        save_created(folder.path(), &SandboxRecord::default(), &container);
        assert!(!std::fs::read_to_string(folder.path().join(CREATED)).unwrap().contains("hunter2"));

        let Created { sandbox, container } = load(folder.path()).unwrap();
        let lost = container.end.unwrap();
        assert!(sandbox.stopped);
        assert_eq!((container.config.metadata.attempt, lost.exit.code, lost.exit.started_at), (3, 255, Some(5)));

        let completed = End { reason: "Completed".to_owned(), ..End::default() };
        save_end(folder.path(), &completed);
        save_end(folder.path(), &lost);
        assert_eq!(load(folder.path()).unwrap().container.end, Some(completed));
    }
}
