//! The task that takes scheduled snapshots. It keeps no file of its own: the last snapshot shows whether one was missed.

use std::path::PathBuf;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::clock;
use coracle_apimachinery::schedule::Schedule;
use coracle_common::findings::{Code, Finding};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::metrics;
use crate::retention::{self, Author, Policy};
use crate::snapshots::{self, Task};

/// Timers stop while the machine is suspended, so no sleep is longer. Also the largest step back that is waited out.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Keeps a missed snapshot from slowing down the start.
const START_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(900));
/// Work in the directory that takes longer is reported.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const FINDING: Code = Code::Snapshots;

/// Announces each snapshot in `written`, or `None` when one was due and could not be written.
pub(crate) async fn run(task: &Task, written: &watch::Sender<Option<PathBuf>>) {
    let settings = &task.settings;
    tokio::time::sleep(START_DELAY).await;
    let founded = task.server.wait_for_state().await.creation_timestamp.parse().ok();
    let last = last_snapshot(task).await.or(founded);
    let schedule = match settings.schedule.as_ref().map(|text| Schedule::parse(text, TimeZone::system())) {
        Some(Ok(schedule)) => schedule,
        // The command line has checked it.
        Some(Err(error)) => return tracing::error!(%error, "invalid snapshot schedule"),
        None => return,
    };
    // Without a clock, the machine may have been off for any time.
    if let Some(last) = last.filter(|_| !clock::is_behind()) {
        wait(&schedule, last).await;
    }
    let (mut retry, mut is_retry, mut last) = (Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1), false, Timestamp::now());
    loop {
        let file = take(task).await;
        let retry_at = file.is_none().then(|| Instant::now() + retry.delay());
        if file.is_some() {
            retry.reset();
        }
        if file.is_some() || !is_retry {
            last = Timestamp::now();
            written.send_replace(file.clone());
        }
        if let Some(file) = file {
            copy_images(task, &file).await;
        }
        let mut is_paused = retry_at.is_none() && !clock::is_trusted();
        is_retry = loop {
            tokio::select! {
                () = wait(&schedule, last) => break false,
                () = tokio::time::sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => break true,
                () = retention::clock_trusted(), if is_paused => is_paused = false,
            }
            prune(task, None).await;
        };
    }
}

/// The time of the last scheduled snapshot. Also initializes the metrics.
async fn last_snapshot(task: &Task) -> Option<Timestamp> {
    let (author, settings, stall) = (Author::of(&task.server), task.settings.clone(), report_stall(task));
    let found = coracle_tasks::spawn_blocking(move || {
        let last = |prefix| retention::own(&author, &settings.dir, prefix).ok()?.present.pop()?.created.parse().ok();
        if let Some(any) = last("") {
            metrics::LOCAL.lock().last_success.get_or_insert(any);
        }
        last(&settings.name)
    });
    let found = found.await.ok().flatten();
    drop(stall);
    report(task, None);
    found
}

async fn wait(schedule: &Schedule, last: Timestamp) {
    let (mut latest, mut steps) = (last, clock::steps());
    while let Some(left) = time_left(schedule, last, latest, Timestamp::now()) {
        latest = latest.max(Timestamp::now());
        steps.sleep(left.min(CLOCK_CHECK_INTERVAL)).await;
    }
}

/// `None` if a snapshot is due: one was scheduled since `last`, or the clock was set back from `latest`, so that the age of the last
/// one is unknown.
fn time_left(schedule: &Schedule, last: Timestamp, latest: Timestamp, now: Timestamp) -> Option<Duration> {
    let Some(next) = schedule.next(last) else { return Some(Duration::MAX) };
    let tolerance = next.duration_since(last).unsigned_abs().min(CLOCK_CHECK_INTERVAL);
    let was_set_back = now < latest && latest.duration_since(now).unsigned_abs() > tolerance;
    (now < next && !was_set_back).then(|| next.duration_since(now).unsigned_abs())
}

/// Writes a snapshot, applies the retention, and reports both.
async fn take(task: &Task) -> Option<PathBuf> {
    let (Task { server, settings, .. }, _stall) = (task, report_stall(task));
    let snapshot = match snapshots::save(server, &settings.dir, &settings.name).await {
        Ok(snapshot) => snapshot,
        Err(error) => {
            let remedy = "free up space in --snapshot-dir or correct the path; test it with `coracle snapshot save`; the \
                          server retries by itself";
            report(task, Some(Finding::new(format!("the last scheduled snapshot failed: {error:#}"), remedy)));
            return None;
        }
    };
    prune(task, Some(snapshot.path.clone())).await;
    tracing::info!(path = %snapshot.path.display(), bytes = snapshot.size, "snapshot written");
    report(task, None);
    Some(snapshot.path)
}

async fn copy_images(task: &Task, snapshot: &std::path::Path) {
    let omitted = task.offsite.copy_images(snapshot).await;
    let finding = (!omitted.is_empty()).then(|| {
        let what = format!("{} lacks {}", task.settings.dir.display(), omitted.join("; "));
        Finding::new(what, "correct the cause; the next scheduled snapshot copies them")
    });
    task.findings.set(Code::OffsiteIncomplete, finding);
}

async fn prune(Task { server, settings, findings, .. }: &Task, newest: Option<PathBuf>) {
    let policy = Policy::automatic(server, settings.retention);
    let failure = retention::prune(server, &settings.dir, &settings.name, policy, newest).await.err().map(|error| {
        let remedy = "allow deletions in --snapshot-dir, or set snapshot-retention to 0";
        Finding::new(format!("old snapshots cannot be deleted: {error:#}"), remedy)
    });
    findings.set(Code::SnapshotRetention, failure);
}

fn report(task: &Task, failure: Option<Finding>) {
    metrics::LOCAL.lock().is_failing = failure.is_some();
    task.findings.set(FINDING, failure);
}

/// Reports a finding unless the handle is dropped in time.
fn report_stall(task: &Task) -> AbortOnDropHandle<()> {
    let task = task.clone();
    AbortOnDropHandle::new(coracle_tasks::spawn(async move {
        tokio::time::sleep(STALL_TIMEOUT).await;
        let (dir, minutes) = (task.settings.dir.display(), STALL_TIMEOUT.as_secs() / 60);
        let what = format!("the scheduled snapshot is overdue: access to {dir} has taken more than {minutes} minutes");
        report(&task, Some(Finding::new(what, "check the disk or the network share of --snapshot-dir")));
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_due_when_one_was_missed_or_the_clock_was_set_back() {
        let schedule = Schedule::parse("0 3 * * *", TimeZone::UTC).unwrap();
        let at = |text: &str| format!("2026-01-{text}Z").parse().unwrap();
        for (latest, now, seconds) in [
            ("10T03:00:00", "11T02:59:00", Some(60)),
            ("10T03:00:00", "11T03:00:00", None),
            ("10T03:00:00", "20T08:00:00", None),
            ("10T03:00:00", "10T02:59:58", Some(86_402)),
            ("10T03:00:00", "01T08:00:00", None),
            ("11T02:00:00", "10T04:00:00", None),
        ] {
            let left = time_left(&schedule, at("10T03:00:00"), at(latest), at(now));
            assert_eq!(left, seconds.map(Duration::from_secs), "{latest} {now}");
        }
    }
}
