//! Rotation of container logs, which CRI leaves to the kubelet: the file is renamed, and the runtime opens a new one.

use std::ffi::{OsStr, OsString};
use std::io;
use std::time::SystemTime;

use coracle_runtime::{ContainerFilter, ContainerManager, ContainerState, ContainerStatus, RuntimeResult};
use coracle_shim::log_folder::LogFolder;
use k8s_openapi::jiff::Timestamp;

use super::{Remote, failed};

impl Remote {
    pub(super) async fn rotate_logs(&self) -> RuntimeResult<()> {
        let running = ContainerFilter { state: Some(ContainerState::Running), ..ContainerFilter::default() };
        for container in self.containers(&running).await? {
            if let Err(error) = self.rotate(&container).await {
                tracing::warn!(%error, container = container.id, "failed to rotate a log");
            }
        }
        Ok(())
    }

    async fn rotate(&self, container: &ContainerStatus) -> RuntimeResult<()> {
        let path = &container.log_path;
        let Some((folder, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
        let folder = LogFolder::open(folder).map_err(failed("open the log directory"))?;
        match folder.read(name).and_then(|file| file.metadata()) {
            Ok(file) if file.len() < self.options.logs.max_bytes => return Ok(()),
            // An agent was killed between the two steps below.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return self.reopen_container_log(&container.id).await;
            }
            Err(error) => return Err(failed("open the log")(error)),
            Ok(_) => {}
        }
        let now = Timestamp::try_from(SystemTime::now()).unwrap_or_default();
        let rotated = with_suffix(name, &now.strftime(".%Y%m%d-%H%M%S").to_string());
        folder.rename(name, &rotated).map_err(failed("rename the log"))?;
        if let Err(error) = self.reopen_container_log(&container.id).await {
            // The runtime still writes to the old file, where `kubectl logs` must find it.
            let _ = folder.rename(&rotated, name);
            return Err(error);
        }
        // Their names sort by time.
        let old = folder.names(&with_suffix(name, ".")).map_err(failed("list the logs"))?;
        let keep = self.options.logs.max_files.saturating_sub(1) as usize;
        old.iter().rev().skip(keep).try_for_each(|name| folder.remove(name)).map_err(failed("remove an old log"))
    }
}

fn with_suffix(name: &OsStr, suffix: &str) -> OsString {
    let mut name = name.to_owned();
    name.push(suffix);
    name
}
