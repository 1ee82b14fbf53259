//! The processes of k3s's containers as the kernel lists them. Only a container's id identifies them, never a name or a path, so
//! those of Docker or another containerd are left alone.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Deserialize;

use super::containerd::STATE;
use super::{ContainersError, entries};

const BUNDLES: &str = "io.containerd.runtime.v2.task/k8s.io";
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// For containers whose own grace period is unknown; the default of pods.
const GRACE: Duration = Duration::from_secs(30);
/// containerd removes the shim, the cgroups and the mounts of a pod whose processes have ended.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// Part of a bundle's `config.json`.
#[derive(Deserialize)]
struct Spec {
    linux: Linux,
}

#[derive(Deserialize)]
struct Linux {
    namespaces: Vec<Namespace>,
}

#[derive(Deserialize)]
struct Namespace {
    path: Option<PathBuf>,
}

struct Process {
    pid: i32,
    is_shim: bool,
}

/// The ids of containers and sandboxes.
pub struct Tasks(BTreeSet<String>);

fn bundles() -> Vec<PathBuf> {
    entries(&Path::new(STATE).join(BUNDLES))
}

/// Whether a container or sandbox has started since the boot, and containerd has not cleaned it up.
pub fn has_task(id: &str) -> bool {
    Path::new(STATE).join(BUNDLES).join(id).exists()
}

fn first_process(bundle: &Path) -> Option<i32> {
    fs::read_to_string(bundle.join("init.pid")).ok()?.trim().parse().ok()
}

/// Without a handler, a container either continues its work or ends with an error.
pub fn handles_sigterm(id: &str) -> bool {
    let status =
        first_process(&Path::new(STATE).join(BUNDLES).join(id)).map(|pid| read(pid, "status")).unwrap_or_default();
    let masks = status.lines().filter_map(|line| line.strip_prefix("SigCgt:"));
    masks
        .filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .any(|mask| mask & (1 << (Signal::SIGTERM as u32 - 1)) != 0)
}

/// The files that hold the network namespaces of running sandboxes.
pub fn network_namespaces() -> Vec<PathBuf> {
    let read = |bundle: PathBuf| serde_json::from_slice::<Spec>(&fs::read(bundle.join("config.json")).ok()?).ok();
    let paths =
        bundles().into_iter().filter_map(read).flat_map(|spec| spec.linux.namespaces).filter_map(|one| one.path);
    let own = paths.filter(|path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"cni-")));
    own.filter_map(|path| path.canonicalize().ok()).collect()
}

impl Tasks {
    /// Those that have a bundle.
    pub fn find() -> Self {
        let mut tasks = Self(BTreeSet::new());
        tasks.extend(bundles().iter().filter_map(|bundle| bundle.file_name()?.to_str()));
        tasks
    }

    /// A name that somebody chose with `ctr run` could be part of any cgroup's, so only random ids count.
    pub fn extend<'a>(&mut self, ids: impl Iterator<Item = &'a str>) {
        self.0.extend(ids.filter(|id| coracle_image_format::reference::is_identifier(id)).map(str::to_owned));
    }

    pub fn is_any_running(&self) -> bool {
        !self.processes().is_empty()
    }

    fn is_named_in(&self, text: &str) -> bool {
        text.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| self.0.contains(word))
    }

    fn processes(&self) -> Vec<Process> {
        let own = |folder: PathBuf| {
            let pid = folder.file_name()?.to_str()?.parse().ok()?;
            let is_inside = self.is_named_in(&read(pid, "cgroup"));
            let is_shim = !is_inside
                && read(pid, "comm").starts_with("containerd-shim")
                && self.is_named_in(&read(pid, "cmdline"));
            ((is_inside || is_shim) && is_alive(pid)).then_some(Process { pid, is_shim })
        };
        entries(Path::new("/proc")).into_iter().filter_map(own).collect()
    }

    /// Sends SIGTERM to the first process of each container that containerd has not stopped, and waits.
    pub async fn terminate(&self) {
        let is_application =
            |pid: &i32| self.is_named_in(&read(*pid, "cgroup")) && read(*pid, "comm").trim() != "pause";
        let pids: Vec<i32> =
            bundles().into_iter().filter_map(|bundle| first_process(&bundle)).filter(is_application).collect();
        for pid in &pids {
            let _ = kill(Pid::from_raw(*pid), Signal::SIGTERM);
        }
        wait_until(GRACE, || !pids.iter().copied().any(is_alive)).await;
    }

    /// Kills what is left, which normally is the pause processes, and returns when nothing is.
    pub async fn kill(&self, has_containerd: bool) -> Result<(), ContainersError> {
        let sweep = |with_shims: bool| {
            let all = self.processes();
            for process in all.iter().filter(|process| with_shims || !process.is_shim) {
                let _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL);
            }
            all.is_empty()
        };
        if (has_containerd && wait_until(CLEAN_UP_TIMEOUT, || sweep(false)).await)
            || wait_until(KILL_TIMEOUT, || sweep(true)).await
        {
            return Ok(());
        }
        Err(ContainersError::Survivors(self.processes().iter().map(|process| process.pid).collect()))
    }
}

fn read(pid: i32, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}

/// A process whose first thread has exited is shown as a zombie while the others run.
pub fn is_alive(pid: i32) -> bool {
    let status = read(pid, "status");
    let is_zombie = status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n");
    !status.is_empty() && !is_zombie
}

/// False after `timeout`.
pub async fn wait_until(timeout: Duration, is_done: impl Fn() -> bool) -> bool {
    let deadline = tokio::time::Instant::now() + timeout;
    while !is_done() {
        if tokio::time::Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_random_id_identifies_a_process() {
        let (id, mut tasks) = ("ab".repeat(32), Tasks(BTreeSet::new()));
        tasks.extend([id.as_str(), "system"].into_iter());
        assert!(tasks.is_named_in(&format!("0::/kubepods.slice/cri-containerd-{id}.scope\n")));
        assert!(tasks.is_named_in(&format!("3:memory:/kubepods/pod1/{id}/nested\n")));
        assert!(!tasks.is_named_in(&format!("0::/system.slice/docker-{id}0.scope\n")));
    }
}
