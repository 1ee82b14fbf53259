//! Has the pods of an instance stopped, from any process.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use coracle_apimachinery::ordering::Gather;
use coracle_common::instance::Instance;
use coracle_common::pod::containers::{self, ContainerKind};
use coracle_runtime::cgroup::Hierarchy;
use coracle_runtime::halt::{self, LeftContainer};
use coracle_runtime::labels;
use coracle_runtime::record;
use k8s_openapi::api::core::v1::Pod;

use super::{
    CLEANUP_TIMEOUT, FENCE_REQUEST, FULL_REQUEST, GracePeriods, PERIODS_FILE, REPORT_TIMEOUT, REQUEST, RESPONSE,
    SOCKET, Turn,
};
use crate::lifecycle::stop;

/// Stops all pods and shims of the instance in `data_dir`, and blocks until they are gone. The agent does it if one runs;
/// otherwise the order and the grace periods are the same, but no preStop hook runs and no status is written.
///
/// # Errors
/// Processes are left.
pub fn stop_pods(data_dir: &Path) -> io::Result<()> {
    let periods = record::load(&Instance::of(data_dir).run_dir().join(PERIODS_FILE)).unwrap_or_default();
    stop_turns(data_dir, REQUEST, &Turn::ALL, periods)?;
    kill_rest(data_dir)
}

/// As [`stop_pods`], for a machine that stays up: `--shutdown-grace-period` does not shorten the pods' own periods, and storage
/// drivers stop last, after a call of `unmount`.
///
/// # Errors
/// Processes are left.
pub fn stop_pods_with_full_grace(data_dir: &Path, unmount: &dyn Fn()) -> io::Result<()> {
    stop_turns(data_dir, FULL_REQUEST, &[Turn::Ordinary, Turn::Critical], GracePeriods::FULL)?;
    unmount();
    stop_turns(data_dir, REQUEST, &Turn::ALL, GracePeriods::FULL)?;
    kill_rest(data_dir)
}

/// `message` requests these turns of the agent.
fn stop_turns(data_dir: &Path, message: &[u8], turns: &[Turn], periods: GracePeriods) -> io::Result<()> {
    let instance = Instance::of(data_dir);
    let run_dir = instance.run_dir();
    // After a timeout, the grace periods are used up.
    if run_dir.exists()
        && request(&run_dir, message, periods).is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock)
    {
        let left = LeftContainer::all(&run_dir, &instance.scoped_name());
        stop_directly(&left, &Hierarchy::detect()?, &data_dir.join("agent"), turns, periods);
    }
    Ok(())
}

fn kill_rest(data_dir: &Path) -> io::Result<()> {
    let instance = Instance::of(data_dir);
    if instance.run_dir().exists() { halt::kill_all(&Hierarchy::detect()?, &instance.scoped_name()) } else { Ok(()) }
}

/// Has the agent end its fenced pods and stop the watchdog, and blocks until then.
///
/// # Errors
/// No agent responds.
pub fn end_fenced_pods(run_dir: &Path) -> io::Result<()> {
    request(run_dir, FENCE_REQUEST, record::load(&run_dir.join(PERIODS_FILE)).unwrap_or_default())
}

fn request(run_dir: &Path, request: &[u8], periods: GracePeriods) -> io::Result<()> {
    let mut stream = UnixStream::connect(run_dir.join(SOCKET))?;
    let overhead = (CLEANUP_TIMEOUT + REPORT_TIMEOUT) * 2;
    stream.set_read_timeout(Some(periods.ordinary.saturating_add(periods.critical).saturating_add(overhead)))?;
    stream.write_all(request)?;
    stream.read_exact(&mut [0; RESPONSE.len()])
}

/// One thread for each pod; the durable copies provide priorities, grace periods and sidecars.
fn stop_directly(left: &[LeftContainer], cgroups: &Hierarchy, agent_dir: &Path, turns: &[Turn], periods: GracePeriods) {
    let mut by_pod: BTreeMap<&String, Vec<&LeftContainer>> = BTreeMap::new();
    for container in left {
        if let Some(uid) = container.record.config.labels.get(labels::POD_UID) {
            by_pod.entry(uid).or_default().push(container);
        }
    }
    let copy =
        |uid: &String| coracle_volumes::pod_copy::load_copy(&agent_dir.join("pods").join(uid)).unwrap_or_default();
    let pods: Vec<(Pod, Vec<&LeftContainer>)> = by_pod.into_iter().map(|(uid, left)| (copy(uid), left)).collect();
    for &turn in turns {
        std::thread::scope(|scope| {
            for (pod, left) in pods.iter().filter(|(pod, _)| Turn::of(pod, periods) == turn) {
                let grace = Duration::from_secs(stop::grace(pod)).min(periods.of(turn));
                scope.spawn(move || stop_pod(pod, left, cgroups, agent_dir, Instant::now() + grace));
            }
        });
    }
}

/// Sidecars follow the other containers, the last one first.
fn stop_pod(pod: &Pod, left: &[&LeftContainer], cgroups: &Hierarchy, agent_dir: &Path, deadline: Instant) {
    let all = containers::containers(pod);
    let place = |left: &LeftContainer| {
        let name = &left.record.config.metadata.name;
        all.iter().position(|found| found.kind == ContainerKind::Sidecar && found.container.name == *name)
    };
    std::thread::scope(|scope| {
        for container in left.iter().filter(|container| place(container).is_none()) {
            scope.spawn(move || container.stop(cgroups, agent_dir, deadline));
        }
    });
    let sidecars: BTreeMap<usize, &LeftContainer> = left.iter().filter_map(|one| Some((place(one)?, *one))).gather();
    sidecars.values().rev().for_each(|sidecar| sidecar.stop(cgroups, agent_dir, deadline));
}
