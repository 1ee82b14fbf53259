//! Whether a signal ends only this process, or the machine or container with it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use coracle_agent::replication::stop_pods_and_copies;
use coracle_kubelet::shutdown::request;

/// Programs that, as process 1, exit with their only child.
const CONTAINER_INITS: [&str; 5] = ["docker-init", "podman-init", "tini", "dumb-init", "catatonit"];
/// In the data directory. OpenRC's script creates it before the signal of a restart.
const RESTART_MARKER: &str = "restarting";
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(2);

/// To be called after SIGTERM or SIGINT, while the node still runs: stops the pods if they cannot outlive this process.
pub async fn stop_pods_if_going_down(data_dir: &Path) {
    if !ends_container() && !is_openrc_stopping() && !is_systemd_stopping().await {
        return end_fenced_pods_unless_restarting(data_dir).await;
    }
    tracing::info!("the machine or container is shutting down; stopping the pods");
    let data_dir = data_dir.to_owned();
    if let Ok(Err(error)) = coracle_tasks::spawn_blocking(move || stop_pods_and_copies(&data_dir)).await {
        tracing::warn!(%error, "failed to stop the pods");
    }
}

/// Without a next process, the watchdog would reset the machine.
async fn end_fenced_pods_unless_restarting(data_dir: &Path) {
    let run_dir = coracle_common::instance::Instance::of(data_dir).run_dir();
    let is_announced = fs::remove_file(data_dir.join(RESTART_MARKER)).is_ok();
    if is_announced || coracle_kubelet::fence::running_watchdog(&run_dir).is_none() {
        return;
    }
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if systemctl(&["list-jobs", "--no-legend", "--full"]).await.is_some_and(|jobs| is_restarting(&jobs, &cgroups)) {
        return;
    }
    tracing::info!("ending the fenced pods");
    if let Ok(Err(error)) = coracle_tasks::spawn_blocking(move || request::end_fenced_pods(&run_dir)).await {
        tracing::error!(%error, "failed to end the fenced pods; the watchdog resets the machine unless Coracle starts again");
    }
}

/// A line of `jobs` has the number, the unit, the type and the state.
fn is_restarting(jobs: &str, cgroups: &str) -> bool {
    jobs.lines().any(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, unit, "restart", ..] => cgroups.split(['/', '\n']).any(|part| part == unit),
        _ => false,
    })
}

/// Whether the parent is a process 1 that exits with this one: Coracle's own init or a similar one.
fn ends_container() -> bool {
    let file = |path: &str| fs::metadata(path).ok().map(|data| (data.dev(), data.ino()));
    let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let is_same_file = || file("/proc/1/exe").is_some_and(|program| Some(program) == file("/proc/self/exe"));
    // After an upgrade only the arguments are the same.
    let is_own = || is_same_file() || text("/proc/1/cmdline") == text("/proc/self/cmdline");
    // Orphans that it has adopted come after the child that it started.
    let is_first = || text("/proc/1/task/1/children").split(' ').next() == Some(&std::process::id().to_string());
    let is_known = || CONTAINER_INITS.contains(&text("/proc/1/comm").trim()) && is_first();
    std::os::unix::process::parent_id() == 1 && (is_own() || is_known())
}

/// OpenRC enters this runlevel before it stops the services.
fn is_openrc_stopping() -> bool {
    fs::read_to_string("/run/openrc/softlevel").is_ok_and(|level| level.trim() == "shutdown")
}

/// systemd reports `stopping` from the moment that a shutdown is queued.
async fn is_systemd_stopping() -> bool {
    systemctl(&["is-system-running"]).await.is_some_and(|state| state.trim() == "stopping")
}

/// Its output, whatever its exit status; none without systemd.
async fn systemctl(arguments: &[&str]) -> Option<String> {
    if !Path::new("/run/systemd/system").is_dir() {
        return None;
    }
    let mut command = tokio::process::Command::from(coracle_common::child::command("systemctl"));
    let output = command.args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
    String::from_utf8(tokio::time::timeout(SYSTEMCTL_TIMEOUT, output).await.ok()?.ok()?.stdout).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_restart_of_the_own_unit_counts() {
        let jobs =
            ["7 coracle.service restart running", "7 coracle.service stop running", "8 ssh.service restart waiting"];
        assert_eq!(jobs.map(|job| is_restarting(job, "0::/system.slice/coracle.service\n")), [true, false, false]);
    }
}
