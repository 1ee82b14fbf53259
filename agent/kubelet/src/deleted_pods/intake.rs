//! Puts the logs of a deleted pod into a folder of their own.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::path::Path;

use coracle_common::deleted_pods::{DeletedContainer, DeletedPod};
use coracle_common::files;
use coracle_common::pod::{containers, workload};
use coracle_shim::log_folder::LogFolder;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::linkat;

use super::index::Now;
use super::policy;
use super::record::{Origin, Record};
use crate::setup::pod_logs;

/// Containers of one pod whose logs are kept.
const CONTAINERS_MAX: usize = 16;
/// The end of a log that is copied if it is too large, or on another file system.
const COPIED_MAX: u64 = 256 << 10;
/// The longest kind and name that an object can have. The API does not limit those in an owner reference.
const REFERENCE_MAX: usize = 63 + 1 + 253;
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

/// The log of one run of a container.
struct Run {
    file: File,
    bytes: u64,
}

/// The name of a kept log. The names of containers have no dots.
pub fn log_name(container: &str, is_previous: bool) -> String {
    if is_previous { format!("{container}.previous.log") } else { format!("{container}.log") }
}

/// Returns whether the pod has logs that are now kept in `root`. The originals stay, so a crash only causes a repetition.
pub(super) fn keep(
    root: &Path,
    max_bytes: u64,
    pod: &Pod,
    status: &PodStatus,
    pod_dir: &Path,
    now: Now,
) -> io::Result<bool> {
    // A static pod has no revision that would tell its namespace from a later one, and its uid returns with its file.
    if containers::is_static(pod) {
        return Ok(false);
    }
    let revision = pod.metadata.resource_version.as_ref().and_then(|text| text.parse().ok());
    let (Some(revision), Ok(logs)) = (revision, fs::read_link(pod_dir.join(pod_logs::LINK))) else { return Ok(false) };
    let names = container_names(pod).into_iter();
    let found = names.map(|name| (last_runs(&logs.join(&name)), name)).filter(|(runs, _)| !runs.is_empty());
    let found: Vec<(Vec<Run>, String)> = found.take(CONTAINERS_MAX).collect();
    let sizes: Vec<u64> = found.iter().flat_map(|(runs, _)| runs).map(|run| run.bytes).collect();
    let uid = containers::uid(pod);
    if sizes.iter().all(|bytes| *bytes == 0) || root.join(uid).exists() {
        return Ok(false);
    }

    let hidden = root.join(format!(".{uid}"));
    files::private_folder(root)?;
    super::remove(&hidden);
    fs::create_dir(&hidden)?;
    let allowance = policy::log_allowance(&sizes, max_bytes);
    let mut kept = Vec::new();
    for (runs, name) in found {
        for (index, run) in runs.iter().enumerate() {
            take(run, allowance, &hidden.join(log_name(&name, index > 0)))?;
        }
        kept.push(describe(status, name, runs.len() > 1));
    }
    let origin = Origin { namespace: containers::namespace(pod).to_owned(), namespace_uid: None, revision };
    Record { pod: summary(pod, kept), origin, time: now.is_trusted.then_some(now.time) }.write(&hidden)?;
    fs::rename(hidden, root.join(uid))?;
    Ok(true)
}

pub(super) fn summary(pod: &Pod, kept: Vec<DeletedContainer>) -> DeletedPod {
    let reference = |kind: &str, name: &str| format!("{kind}/{name}").chars().take(REFERENCE_MAX).collect::<String>();
    let owner = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
    let (kind, name) = workload::of(pod);
    DeletedPod {
        name: containers::name(pod).to_owned(),
        uid: containers::uid(pod).to_owned(),
        owner: owner.map(|owner| reference(&owner.kind, &owner.name)).unwrap_or_default(),
        workload: reference(kind, name),
        containers: kept,
        ..DeletedPod::default()
    }
}

/// The default container comes first. If a pod never got past its init containers, that is the last one that has run.
fn container_names(pod: &Pod) -> Vec<String> {
    let spec = containers::spec(pod);
    let declared = spec.containers.iter().chain(containers::init_containers(pod).iter().rev());
    let mut names: Vec<String> = declared.map(|container| container.name.clone()).collect();
    names.extend(spec.ephemeral_containers.iter().flatten().map(|container| container.name.clone()));
    let default = containers::annotation(pod, DEFAULT_CONTAINER);
    if let Some(index) = names.iter().position(|name| Some(name.as_str()) == default) {
        names[..=index].rotate_right(1);
    }
    names
}

/// The last run and the one before it, without their rotated parts, which `pods/log` does not serve either.
fn last_runs(folder: &Path) -> Vec<Run> {
    let Ok(logs) = LogFolder::open(folder) else { return Vec::new() };
    let names = logs.names("".as_ref()).unwrap_or_default();
    let numbers = names.iter().filter_map(|name| name.to_str()?.strip_suffix(".log")?.parse::<u32>().ok());
    let Some(last) = numbers.max() else { return Vec::new() };
    let run = |number: u32| {
        let file = logs.read(format!("{number}.log").as_ref()).ok()?;
        let bytes = file.metadata().ok()?.len();
        Some(Run { file, bytes })
    };
    (0..=last).rev().take(2).map_while(run).collect()
}

/// A hard link writes no data. It is made from the descriptor, since a collector of logs may have replaced the name.
fn take(run: &Run, allowance: u64, target: &Path) -> io::Result<()> {
    let source = format!("/proc/self/fd/{}", run.file.as_raw_fd());
    let link = || linkat(AT_FDCWD, source.as_str(), AT_FDCWD, target, AtFlags::AT_SYMLINK_FOLLOW);
    if run.bytes <= allowance && link().is_ok() {
        return Ok(());
    }
    copy_end(&run.file, allowance.min(COPIED_MAX), target)
}

/// The copy begins with a whole line.
fn copy_end(mut log: &File, bytes: u64, target: &Path) -> io::Result<()> {
    let start = log.metadata()?.len().saturating_sub(bytes);
    log.seek(SeekFrom::Start(start))?;
    let mut end = BufReader::new(log.take(bytes));
    if start > 0 {
        end.skip_until(b'\n')?;
    }
    io::copy(&mut end, &mut File::create_new(target)?).map(drop)
}

fn describe(status: &PodStatus, name: String, has_previous: bool) -> DeletedContainer {
    let lists = [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    let found = lists.into_iter().flatten().flatten().find(|found| found.name == name);
    let (exit_code, reason) = found.and_then(last_exit).unzip();
    let restarts = found.map_or(0, |found| found.restart_count);
    DeletedContainer { name, restarts, exit_code, reason: reason.unwrap_or_default(), has_previous }
}

fn last_exit(status: &ContainerStatus) -> Option<(i32, String)> {
    let state = status.state.as_ref()?;
    let ended = match &state.waiting {
        Some(_) => status.last_state.as_ref()?.terminated.as_ref()?,
        None => state.terminated.as_ref()?,
    };
    let reason = ended.reason.clone().unwrap_or_default();
    // The kubelet makes up the exit code of a container that it has lost.
    (reason != "ContainerStatusUnknown").then_some((ended.exit_code, reason))
}
