//! Freezes whole pods for a bounded time, under a guard process that thaws them whatever happens to this one.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Stdio};
use std::time::Duration;

use coracle_shim::protocol::PAUSE_GUARD;
use coracle_shim::thaw;

use super::cgroup::Hierarchy;
use super::embedded::Embedded;
use super::freeze;

/// In the run directory: the record of each pause.
const RECORDS: &str = "pauses";

/// Pods that this or its guard has frozen. Dropping it thaws them, and blocks briefly.
pub struct PausedPods {
    cgroups: Hierarchy,
    paths: Vec<String>,
    record: PathBuf,
    guard: Child,
}

impl Embedded {
    /// The cgroups of the pods with these uids.
    pub(crate) fn pod_cgroups(&self, uids: &[String]) -> Vec<String> {
        let state = self.inner.state.lock();
        let configs = state.sandboxes.values().map(|sandbox| &sandbox.record.config);
        let paths = configs.filter(|it| uids.contains(&it.metadata.uid)).map(|it| it.linux.cgroup_parent.clone());
        // A sandbox of an earlier boot has no cgroup, and its empty path would mean the root of the hierarchy.
        paths.filter(|path| !path.is_empty()).collect()
    }

    /// Freezes the cgroups of pods for at most `limit`. Blocks.
    ///
    /// # Errors
    /// The machine has no freezer, or a process does not stop. Nothing stays frozen.
    pub fn pause_cgroups(&self, mut paths: Vec<String>, limit: Duration) -> io::Result<PausedPods> {
        let (cgroups, options) = (self.inner.cgroups.clone(), &self.inner.options);
        paths.retain(|path| !cgroups.pids(path).is_empty());
        let controls = paths.iter().map(|path| freeze::files(&cgroups, path)).collect::<io::Result<Vec<_>>>()?;
        let value = controls.first().map_or("", |(_, [_, thawed], ..)| thawed);
        let record = options.run_dir.join(RECORDS).join(super::record::new_id());
        fs::create_dir_all(options.run_dir.join(RECORDS))?;
        thaw::write_record(&record, value, &controls.into_iter().map(|(file, ..)| file).collect::<Vec<_>>())?;
        let mut command = self.inner.program.command(PAUSE_GUARD).into_std();
        command.arg(&record).arg(limit.as_secs().to_string()).args(cgroups.procs(&format!("{}/shims", options.cgroup)));
        let guard = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let guard = guard.inspect_err(|_| drop(fs::remove_file(&record)))?;
        let mut paused = PausedPods { cgroups, paths, record, guard };
        if paused.guard.stdout.take().is_none_or(|mut output| output.read_exact(&mut [0]).is_err()) {
            return Err(io::Error::other("the process that would thaw them did not start"));
        }
        paused.paths.iter().try_for_each(|path| freeze::freeze(&paused.cgroups, path))?;
        if paused.is_intact() { Ok(paused) } else { Err(io::Error::other("a pod did not stay frozen")) }
    }
}

impl PausedPods {
    /// Whether no pod has run since the pause began. Nothing freezes a pod again meanwhile.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.paths.iter().all(|path| freeze::is_frozen(&self.cgroups, path).unwrap_or(false))
    }

    /// Dropping the result thaws the pods, also while the owner of `self` waits for a disk.
    pub fn take_switch(&mut self) -> Option<ChildStdin> {
        self.guard.stdin.take()
    }
}

impl Drop for PausedPods {
    fn drop(&mut self) {
        end(&self.record);
        // Later it would thaw the next pause.
        let _ = self.guard.kill();
        let _ = self.guard.wait();
    }
}

/// Ends the pauses of an earlier agent whose guards were killed with it.
pub(crate) fn end_all(run_dir: &Path) {
    fs::read_dir(run_dir.join(RECORDS)).into_iter().flatten().flatten().for_each(|record| end(&record.path()));
}

fn end(record: &Path) {
    if let Err(error) = thaw::by_record(record).and_then(|()| fs::remove_file(record)) {
        tracing::error!(%error, record = %record.display(), "failed to thaw pods");
    }
}
