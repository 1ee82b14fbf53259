//! Jobs that fail, and CronJobs that fail or do not run.

use std::collections::HashMap;

use coracle_apimachinery::schedule::Schedule;
use coracle_apimachinery::time::from_epoch;
use coracle_apimachinery::timezone;
use coracle_common::findings::Code;
use jiff::Timestamp;

use super::pods::Subject;
use super::{FORGOTTEN, OVERDUE, SETTLED, containers, detail, duration};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::workload::Workload;
use crate::reference::{Ref, kubectl};

/// Seconds that a run may hold up the following ones.
const LONG_RUN: i64 = 6 * 3600;
/// Without `timeZone`, a schedule is in the zone of the controller's machine, which may be so many seconds behind.
const ZONE_MARGIN: i64 = 14 * 3600;
/// The least `startingDeadlineSeconds` that Kubernetes documents as reliable.
const DEADLINE_MIN: i64 = 10;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let live = || cluster.all.workloads.iter().filter(|one| !one.metadata.is_deleted() && !one.spec.suspend);
    let mut runs: HashMap<Ref, Vec<&Workload>> = HashMap::new();
    for job in live().filter(|one| one.is(Kind::Job)) {
        let owner = cluster.top(job.id());
        if owner != job.id() {
            runs.entry(owner).or_default().push(job);
        } else if let Some((why, remedy, command)) = failure(cluster, job).filter(|_| faults.of(owner).is_none()) {
            let (state, ago) =
                job.end().map_or(("keeps failing", 0), |end| ("has failed", cluster.since(end.last_transition_time)));
            let fault = Fault::new(Code::JobFailed, owner, format!("{state}: {why}"), remedy).command(command);
            add(cluster, faults, fault.advice_if(ago > FORGOTTEN), job);
        }
    }
    for cron in live().filter(|one| one.is(Kind::CronJob)) {
        if faults.of(cron.id()).is_some() {
            continue;
        }
        let runs = runs.remove(&cron.id()).unwrap_or_default();
        if let Some((fault, job)) = failing(cluster, cron, &runs) {
            add(cluster, faults, fault, job);
        } else if let Some(fault) = not_running(cluster, cron, &runs) {
            faults.add(fault);
        }
    }
}

fn add<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>, fault: Fault<'a>, job: &'a Workload) {
    let fault = faults.add(fault);
    faults.affect(fault, job.id());
    for pod in cluster.pods_of(job.id()).iter().filter(|pod| &*pod.status.phase == "Failed") {
        faults.affect(fault, pod.id());
    }
}

/// Why a Job has failed or is retrying again and again, the remedy and its command.
fn failure<'a>(cluster: &Cluster<'a>, job: &'a Workload) -> Option<(String, &'static str, Option<String>)> {
    let end = job.end();
    if !end.map_or(job.status.failed >= 3 && job.status.succeeded == 0, |end| &*end.kind == "Failed") {
        return None;
    }
    let summary = end.map_or_else(
        || format!("{} attempts have failed", job.status.failed),
        |end| format!("{}{}", end.reason, detail(&end.message)),
    );
    if end.is_some_and(|end| &*end.reason == "DeadlineExceeded") {
        return Some((summary, "raise activeDeadlineSeconds, or correct what delays it", None));
    }
    let failed = cluster.pods_of(job.id()).iter().filter(|pod| &*pod.status.phase == "Failed");
    let Some(pod) = failed.max_by_key(|pod| pod.metadata.creation_timestamp) else {
        return Some((
            summary,
            "its pods are gone; set restartPolicy: Never to keep their logs, and run it again",
            None,
        ));
    };
    let (why, remedy, command) = containers::end_of(&Subject { cluster, pod, owner: job.id() });
    Some((format!("{why} ({summary})"), remedy, command))
}

/// The latest run that has a result decides.
fn failing<'a>(cluster: &Cluster<'a>, cron: &'a Workload, runs: &[&'a Workload]) -> Option<(Fault<'a>, &'a Workload)> {
    let (id, status) = (cron.id(), &cron.status);
    let success = match status.last_successful_time.is_set() {
        true => format!("its last success was {} ago", duration(cluster.since(status.last_successful_time))),
        false => "it has never succeeded".to_owned(),
    };
    let decided = runs.iter().filter(|job| job.end().is_some() || failure(cluster, job).is_some());
    if let Some(job) = decided.max_by_key(|job| job.metadata.creation_timestamp) {
        let is_latest = job.end().is_none_or(|end| end.last_transition_time >= status.last_successful_time);
        let (why, remedy, command) = failure(cluster, job).filter(|_| is_latest)?;
        let what = format!("failed in its latest run, and {success}: {why}");
        return Some((Fault::new(Code::CronJobFailing, id, what, remedy).command(command.or_else(|| id.edit())), job));
    }
    // Without a history of Jobs, the times remain. A Job that deletes itself may not be seen to succeed.
    let is_unseen = runs.is_empty() && cron.active() == 0 && cluster.knows(Kind::Job, id.namespace);
    let has_failed =
        status.last_schedule_time > status.last_successful_time && cluster.since(status.last_schedule_time) > SETTLED;
    (is_unseen && has_failed).then(|| {
        let what = format!("has no success recorded for its latest run, whose Job is gone, and {success}");
        let fault = Fault::new(Code::CronJobFailing, id, what, "run it now, and read that Job's log");
        let keeps_failures = cron.spec.failed_jobs_history_limit != Some(0);
        let command = kubectl(id.namespace, "create job {}-now --from=cronjob/{}", &[id.name, id.name]);
        (fault.command(command).advice_if(keeps_failures), cron)
    })
}

fn not_running<'a>(cluster: &Cluster<'a>, cron: &'a Workload, runs: &[&'a Workload]) -> Option<Fault<'a>> {
    let fault = |what: String, remedy: &str| Fault::new(Code::CronJobNotRunning, cron.id(), what, remedy);
    let zone = cron.spec.time_zone.as_deref();
    let schedule = Schedule::parse(&cron.spec.schedule, timezone::load(zone.unwrap_or("UTC")).ok()?).ok()?;
    let last = cron.status.last_schedule_time.max(cron.metadata.creation_timestamp);
    let Some(due) = schedule.next(Timestamp::from_second(last.0).ok()?) else {
        // That is also a common way to keep a template for runs on demand.
        let what = format!("never runs: its schedule {:?} names no date that exists", cron.spec.schedule);
        return Some(fault(what, "correct the schedule, or set suspend: true").edit().advice());
    };
    let late = cluster.all.now - due.as_second();
    let running = runs.iter().find(|job| job.end().is_none()).filter(|_| &*cron.spec.concurrency_policy == "Forbid");
    if let Some(job) = running {
        let ran = cluster.age(&job.metadata);
        let what = format!("skips its runs: the Job {} has been running for {}", job.metadata.name, duration(ran));
        let fault = fault(what, "set activeDeadlineSeconds in its template; if this run hangs");
        return (late > OVERDUE && ran > LONG_RUN)
            .then(|| fault.related(job.id()).command(job.id().command("delete", "")));
    }
    let warning = cluster.warning(&cron.metadata).filter(|event| event.time().0 >= due.as_second());
    let is_missed = late > if zone.is_some() || warning.is_some() { OVERDUE } else { OVERDUE + ZONE_MARGIN };
    let is_refused = warning.is_some_and(|event| &*event.reason == "FailedCreate");
    if let Some(deadline) = cron.spec.starting_deadline_seconds.filter(|it| *it < DEADLINE_MIN && !is_refused) {
        // No run starts within 0 s, whatever the zone.
        let is_certain = is_missed || (deadline == 0 && late > OVERDUE);
        let effect = if is_certain { "misses" } else { "may miss" };
        let what = format!(
            "{effect} its runs: startingDeadlineSeconds is {deadline}, and less than {DEADLINE_MIN} is unreliable"
        );
        return Some(fault(what, "raise or remove startingDeadlineSeconds").edit().advice_if(!is_certain));
    }
    is_missed.then(|| {
        let why = detail(warning.map_or("", |event| &event.message));
        let what = format!("did not run at {}{why}", from_epoch(due.as_second(), None));
        fault(what, "remove what refuses its Jobs, or raise startingDeadlineSeconds").edit()
    })
}
