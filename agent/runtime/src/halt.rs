//! Ending an instance's containers and shims from outside the agent, by the records in its folder in `/run`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_shim::protocol::Exit;

use super::cgroup::Hierarchy;
use super::container::signal_number;
use super::embedded::end_of;
use super::history;
use super::record::{self, ContainerRecord};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long killed processes may take to end, and their shim to record that.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A container whose end no agent has recorded.
pub struct LeftContainer {
    pub record: ContainerRecord,
    /// Its folder in `/run`.
    bundle: PathBuf,
}

impl LeftContainer {
    /// Those of the instance with this folder and top cgroup.
    #[must_use]
    pub fn all(run_dir: &Path, cgroup: &str) -> Vec<Self> {
        let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
        let read = |bundle: PathBuf| Some(Self { record: record::load(&bundle.join("container.json")).ok()?, bundle });
        let all = entries(run_dir.join("pods")).flat_map(entries).filter_map(read);
        all.filter(|one| one.record.end.is_none() && Path::new(&one.record.cgroup).starts_with(cgroup)).collect()
    }

    /// Sends the stop signal, kills what is left at `deadline`, and records the end for the next boot.
    pub fn stop(&self, cgroups: &Hierarchy, agent_dir: &Path, deadline: Instant) {
        let ContainerRecord { id, cgroup, stop_signal, .. } = &self.record;
        let first = fs::read_to_string(self.bundle.join("pid")).ok().and_then(|text| text.trim().parse::<i32>().ok());
        let exit = || record::load::<Exit>(&self.bundle.with_file_name(format!("{id}.exit"))).ok();
        // Membership proves that the number has not been reused.
        let running = || first.filter(|pid| cgroups.pids(cgroup).contains(pid));
        if let Some(pid) = running() {
            // SAFETY: kill(2) with plain numbers; nix has no names for real-time signals.
            unsafe { libc::kill(pid, signal_number(stop_signal)) };
            wait_until(deadline, || running().is_none());
            cgroups.kill(cgroup, KILL_TIMEOUT);
            wait_until(Instant::now() + KILL_TIMEOUT, || exit().is_some());
        }
        if let Some(exit) = exit() {
            history::save_end(&agent_dir.join("containers").join(id), &end_of(exit, false));
        }
    }
}

/// Kills every process in the instance's cgroup: shims, and containers that did not stop.
///
/// # Errors
/// Some did not end.
pub fn kill_all(cgroups: &Hierarchy, cgroup: &str) -> io::Result<()> {
    if cgroups.kill(cgroup, KILL_TIMEOUT) {
        return Ok(());
    }
    Err(io::Error::other(format!("processes {:?} of the cgroup {cgroup} did not exit", cgroups.pids(cgroup))))
}

fn wait_until(deadline: Instant, is_done: impl Fn() -> bool) {
    while !is_done() && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
}
