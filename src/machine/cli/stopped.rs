//! What `coracle status` knows of a server or an agent that is down, or that waits with its port closed.

use std::path::{Path, PathBuf};

use coracle_common::findings::{self, Code, Finding};
use coracle_common::instance::Instance;
use coracle_node::lock::{DataDirLock, pid_file};

use super::client::Output;
use super::status::verdict::Verdict;

/// In the run directory, because the disk may be the cause.
pub(super) fn last_error(data_dir: &Path) -> PathBuf {
    Instance::of(data_dir).run_dir().join("last-error")
}

/// Keeps the error that ends this run. That of a second process beside a running one is of no interest.
pub fn record(data_dir: &Path, error: &anyhow::Error) {
    let is_down = pid_file(data_dir).exists() && DataDirLock::holder(data_dir).is_none();
    if is_down && Instance::of(data_dir).prepare_run_dir().is_ok() {
        let _ = std::fs::write(last_error(data_dir), coracle_apimachinery::error_chain::explain(error.as_ref()));
    }
}

/// Discards the error of the previous run.
pub fn forget(data_dir: &Path) {
    let _ = std::fs::remove_file(last_error(data_dir));
}

/// Why no process is running, as far as that is known.
pub fn causes(data_dir: &Path) -> Vec<Finding> {
    let ended = std::fs::read_to_string(last_error(data_dir)).ok().map(|error| {
        let what = format!("the last run ended with an error: {error}");
        Finding::coded(Code::LastRunFailed, what, "correct the cause; a service then starts by itself")
    });
    let clock = coracle_node::clock::finding(coracle_node::clock::load(data_dir).reading());
    coracle_node::disk::finding(data_dir).into_iter().chain(clock).chain(ended).collect()
}

/// Prints what is known of a server that does not respond.
pub fn print(data_dir: &Path, output: Output) -> anyhow::Result<()> {
    let report =
        DataDirLock::holder(data_dir).and_then(|pid| findings::read_file(&Instance::of(data_dir).run_dir(), pid));
    let verdict = Verdict::of(match report {
        Some(report) if report.findings.iter().any(Finding::is_problem) => report.findings,
        _ => causes(data_dir),
    });
    match output {
        _ if verdict.problems.is_empty() => {}
        Output::Json => super::terminal::print_json(&verdict)?,
        Output::Table => verdict.print(),
    }
    Ok(())
}
