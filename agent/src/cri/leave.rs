//! What an instance has in an external runtime, recorded in `DATA/agent/cri.json`, and its removal: by `coracle uninstall`,
//! and by an agent that starts with another runtime or another network.

use std::path::{Path, PathBuf};
use std::{fs, io};

use coracle_common::files;
use coracle_common::instance::Instance;
use coracle_runtime::{RuntimeResult, cgroup, record};
use serde::{Deserialize, Serialize};

use super::endpoint::{CHANGE_TIMEOUT, Endpoint};
use super::messages::{PodSandboxFilter, Text};
use super::{OWNER, cni, failed, sandboxes};

const RECORD: &str = "cri.json";

#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    socket: PathBuf,
    /// In the runtime's CNI folders.
    files: Vec<PathBuf>,
}

/// A file for the runtime's CNI folders.
pub(super) struct File {
    pub path: PathBuf,
    pub text: String,
    pub mode: u32,
}

/// Makes `wanted` the instance's files in the folders of the runtime at `socket`. Writes only what differs.
pub(super) fn install(agent_dir: &Path, socket: &Path, wanted: &[File]) -> io::Result<()> {
    let known: Record = record::load(&agent_dir.join(RECORD)).unwrap_or_default();
    let now = Record { socket: socket.to_owned(), files: wanted.iter().map(|file| file.path.clone()).collect() };
    if now != known {
        remove_files(known.files.iter().filter(|path| !now.files.contains(path)))?;
        files::write_durably(&agent_dir.join(RECORD), &serde_json::to_vec(&now)?, 0o600)?;
    }
    for file in wanted.iter().filter(|file| fs::read_to_string(&file.path).ok().as_ref() != Some(&file.text)) {
        let written = file.path.parent().map_or(Ok(()), fs::create_dir_all);
        let written = written.and_then(|()| files::write(&file.path, file.text.as_bytes(), file.mode));
        written.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", file.path.display())))?;
    }
    Ok(())
}

fn remove_files<'a>(paths: impl Iterator<Item = &'a PathBuf>) -> io::Result<()> {
    paths.filter(|path| cni::is_ours(path)).try_for_each(fs::remove_file)
}

/// How an agent is going to use an external runtime.
#[derive(Clone, Copy)]
pub(super) struct Next<'a> {
    pub socket: &'a Path,
    pub has_built_in_network: bool,
}

/// Removes the instance's pods and files from the runtime that it last used, unless `next` uses it in the same way. A runtime
/// releases a pod with its current CNI configuration, so the pods must go before that changes.
///
/// A sandbox that the runtime does not remove is an error only once: its processes are killed, and the rest is done.
pub(super) async fn leave(instance: &Instance, agent_dir: &Path, next: Option<Next<'_>>) -> RuntimeResult<()> {
    let Ok(Record { socket, files }) = record::load(&agent_dir.join(RECORD)) else { return Ok(()) };
    let same_runtime = next.filter(|next| next.socket == socket);
    if same_runtime.is_some_and(|next| next.has_built_in_network != files.is_empty()) {
        return Ok(());
    }
    let mut outcome = Ok(());
    if same_runtime.is_some() || tokio::net::UnixStream::connect(&socket).await.is_ok() {
        let endpoint = Endpoint::runtime(socket);
        let label_selector = [(OWNER.to_owned(), instance.id().to_owned())].into();
        for sandbox in endpoint.sandboxes(PodSandboxFilter { label_selector, ..Default::default() }).await? {
            for method in ["StopPodSandbox", "RemovePodSandbox"] {
                outcome = outcome.and(endpoint.end(method, &Text::from(&*sandbox.id), CHANGE_TIMEOUT).await);
            }
        }
    } else {
        tracing::warn!(socket = %socket.display(), "the previous runtime is not running: it keeps its records of this node's pods");
    }
    let cgroups = cgroup::Hierarchy::detect().map_err(failed("find the cgroups"))?;
    sandboxes::forget_all(instance, &cgroups).map_err(failed("remove the records of pods"))?;
    remove_files(files.iter())
        .and_then(|()| fs::remove_file(agent_dir.join(RECORD)))
        .map_err(failed("remove the CNI configuration"))?;
    outcome
}

/// For `coracle uninstall`; no agent may run. Does nothing for an instance with the built-in runtime.
///
/// # Errors
/// The runtime refuses, or a file stays.
pub fn purge(instance: &Instance, agent_dir: &Path) -> RuntimeResult<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(failed("start the async runtime"))?.block_on(leave(instance, agent_dir, None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_are_no_longer_wanted_go_unless_somebody_replaced_them() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str| File { path: folder.path().join(name), text: "coracle-cni".to_owned(), mode: 0o755 };
        let wanted = [file("bin/plugin"), file("bin/loopback")];
        install(folder.path(), Path::new("/socket"), &wanted).unwrap();
        assert!(wanted[0].path.exists());
        fs::write(&wanted[1].path, "the real one").unwrap();
        install(folder.path(), Path::new("/socket"), &[]).unwrap();
        assert_eq!(wanted.map(|file| file.path.exists()), [false, true]);
    }
}
