//! Connects [`coracle_tasks`] to this process: findings, the metric, and the end after a critical task has failed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::metrics::Text;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::instance::Instance;
use coracle_tasks::failures::{self, Failure, FatalHandler};
use coracle_tasks::{Critical, Task, budget, watchdog};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::process;
use crate::upgrade::{Upgrader, guard};

/// `EX_SOFTWARE` of sysexits.h.
const EXIT_STATUS: i32 = 70;
/// How long a failure is a finding. A second critical one within this time is a crash loop.
const RETENTION: Duration = Duration::from_secs(600);
/// How long a restarted task must run before its node is Ready again.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Each change of a finding is a write to the Node.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// In the run directory: the name of the critical task that failed last.
const MARKER: &str = "failed-task";
const REMEDY: &str = "this is a bug in Coracle: report it with the lines around \"task failed\" in that machine's log";
const BLOCKED_REMEDY: &str =
    "this is a bug in Coracle: report it with the lines around \"worker is blocked\" in that machine's log";

/// Acts on failures of tasks until it is dropped.
pub struct Supervision {
    _handler: Arc<FatalHandler>,
    _reporter: AbortOnDropHandle<()>,
}

impl Supervision {
    /// For the instance in `data_dir`, whose lock the caller holds.
    #[must_use]
    pub fn start(data_dir: &Path, findings: &Findings, upgrader: &Upgrader) -> Self {
        coracle_tasks::injection::follow(data_dir);
        if let Err(error) = watchdog::start() {
            tracing::warn!(%error, "failed to start the detection of blocked async workers");
        }
        let (marker, upgrader) = (Instance::of(data_dir).run_dir().join(MARKER), upgrader.clone());
        let reporter = Task::Findings
            .owned()
            .run((findings.clone(), marker.clone()), |(findings, marker)| report(findings, marker));
        let handler: Arc<FatalHandler> = Arc::new(move |task| end_process(task, &marker, &upgrader));
        failures::on_fatal(&handler);
        Self { _handler: handler, _reporter: AbortOnDropHandle::new(coracle_tasks::spawn(reporter)) }
    }
}

/// Not graceful, because a stop would wait for the failed task. The store, pods and DNS survive it as they survive `kill -9`.
fn end_process(task: Critical, marker: &Path, upgrader: &Upgrader) {
    let is_crash_loop = recent_failure(marker).is_some();
    let is_recorded = std::fs::write(marker, task.name()).is_ok();
    // The cause is known, so the objects that other threads are processing are no suspects.
    coracle_apimachinery::quarantine::close();
    // A binary on trial must exit, so that the previous one returns.
    if is_recorded
        && !is_crash_loop
        && upgrader.is_idle()
        && !guard::is_supervised()
        && let Err(error) = process::restart()
    {
        tracing::error!(error = format!("{error:#}"), "failed to restart");
    }
    tracing::error!(task = task.name(), "exiting because a critical task failed; pods keep running");
    std::process::exit(EXIT_STATUS);
}

/// The critical task that has ended an earlier process within [`RETENTION`].
fn recent_failure(marker: &Path) -> Option<String> {
    let age = marker.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_else(|ahead| ahead.duration());
    std::fs::read_to_string(marker).ok().filter(|_| age < RETENTION)
}

async fn report(findings: Findings, marker: PathBuf) {
    let (mut failures, mut blocked) = (failures::subscribe(), watchdog::subscribe());
    loop {
        let restarted =
            recent_failure(&marker).map(|task| format!("the process restarted because its task {task} failed"));
        let mut has_findings = restarted.is_some();
        findings.set(Code::TaskFailed, restarted.map(|what| Finding::new(what, REMEDY)));
        let all = failures.borrow_and_update().clone();
        for failure in &all {
            let finding = finding(failure, Instant::now());
            has_findings |= finding.is_some();
            findings.set_for(Code::TaskFailed, failure.task.name(), finding);
        }
        let all = blocked.borrow_and_update().clone();
        for (task, last) in all {
            let is_recent = last.at.elapsed() < RETENTION;
            has_findings |= is_recent;
            let finding = Finding::new(format!("the task {task} blocked an async worker"), BLOCKED_REMEDY);
            findings.set_for(Code::TaskBlocked, task, is_recent.then_some(finding));
        }
        if has_findings {
            tokio::time::sleep(REPORT_INTERVAL).await;
        } else {
            // The senders are statics.
            tokio::select! {
                _ = failures.changed() => {}
                _ = blocked.changed() => {}
            }
        }
    }
}

fn finding(Failure { task, subject, restart_at, .. }: &Failure, now: Instant) -> Option<Finding> {
    let subject = if subject.is_empty() { String::new() } else { format!(" ({subject})") };
    let what = format!("the task {}{subject} failed", task.name());
    let blocking = task.blocks_node() && now < *restart_at + SETTLE_TIME;
    (now < *restart_at + RETENTION).then(|| Finding { blocking, ..Finding::new(what, REMEDY) })
}

pub(crate) fn write_metrics(text: &mut Text) {
    const NAME: &str = "coracle_task_failures_total";
    const BLOCKED: &str = "coracle_blocked_workers_total";
    const UNITS: &str = "coracle_work_units_total";
    text.metric(NAME, "counter", "Panics and unexpected returns of supervised tasks.");
    for failure in failures::subscribe().borrow().iter() {
        text.sample(NAME, &[("task", failure.task.name())], failure.count);
    }
    text.metric(BLOCKED, "counter", "Polls that have blocked an async worker.");
    for (task, blocked) in watchdog::subscribe().borrow().iter() {
        text.sample(BLOCKED, &[("task", *task)], blocked.count);
    }
    text.metric(UNITS, "counter", "Units of work on objects, each with a budget.");
    for task in Task::ALL.iter().filter(|task| budget::units(**task) > 0) {
        text.sample(UNITS, &[("task", task.name())], budget::units(*task));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pod_manager_blocks_its_node_and_findings_expire() {
        let failed_at = Instant::now();
        let blocks = |task| {
            let restart_at = failed_at + Duration::from_secs(30);
            let failure = Failure { task, subject: String::new(), restart_at, count: 1 };
            [0, 32, 33, 630].map(|seconds| Some(finding(&failure, failed_at + Duration::from_secs(seconds))?.blocking))
        };
        assert_eq!(blocks(Task::PodManager), [Some(true), Some(true), Some(false), None]);
        assert_eq!(blocks(Task::PodWorker), [Some(false), Some(false), Some(false), None]);
    }
}
