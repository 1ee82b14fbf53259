//! Runs restic in a Job, and remedies what its exit codes report: a missing repository, a changed password, stale locks.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_apimachinery::client::resource::{JOBS, PODS};
use coracle_apimachinery::client::{Key, Object};
use coracle_tasks::fair::Owner;
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::{self, Backup, OURS};
use crate::cluster::{Cluster, Failure, Outcome};
use crate::job::{CREDENTIALS, DEADLINE, Invocation, JOB_LABEL, Template};
use crate::locks::{self, Lock, Verdict};
use crate::node::{bounded, within};
use crate::record::NAMESPACE;
use crate::refusal::Refusal;
use crate::repository::{Access, PASSWORD};
use crate::run::{INTERVAL, POLL_INTERVAL, Run};

/// Exit codes.
pub(crate) const FAILED: i32 = 1;
pub(crate) const INCOMPLETE: i32 = 3;
pub(crate) const NO_REPOSITORY: i32 = 10;
pub(crate) const LOCKED: i32 = 11;
const WRONG_PASSWORD: i32 = 12;
const BY_SIGNAL: std::ops::Range<i32> = 129..160;
/// The most IDs in one command.
const IDS_MAX: usize = 500;
const LOCK_TIMEOUT: Duration = Duration::from_secs(35 * 60);
/// Bounds the Jobs for which all writing commands wait. Their node has just run restic, so it has the image.
const REMEDY_TIMEOUT: Duration = Duration::from_secs(180);
const LOCK_INTERVAL: Duration = Duration::from_secs(20);
const EVENTS_MAX: usize = 50;
const LOCKS_MAX: usize = 50;
/// How long a pod may take to start: after a failure, and without one, which includes the pull of its image.
const START_TIMEOUT: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(1800));
/// restic retries its first request for 15 minutes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const LOG_TIMEOUT: Duration = Duration::from_secs(30);
/// Lines of a log that are read, and their bytes.
pub(crate) const LOG_MAX: (usize, usize) = (200, 16 << 20);

/// A command that has ended.
pub(crate) struct Exit {
    pub code: i32,
    /// The end of what it has printed.
    pub log: String,
}

/// A line of restic's output.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Message {
    pub message_type: String,
    percent_done: f64,
    bytes_done: u64,
    pub total_bytes_processed: Option<u64>,
    pub files_restored: u64,
    pub snapshot_id: String,
    pub old_snapshot_id: String,
    pub new_snapshot_id: String,
    pub broken_packs: Option<Vec<String>>,
    pub total_size: Option<u64>,
    data_added_packed: Option<u64>,
    message: String,
    error: Option<Box<Message>>,
}

/// Until it is dropped, the Job is not taken for one that was left.
struct Active<'a>(&'a Cluster, String);

impl Message {
    fn percent(&self, command: &Invocation) -> f64 {
        let of_length = |length: NonZeroU64| (self.bytes_done as f64 / length.get() as f64).min(1.0);
        command.length.map_or(self.percent_done, of_length) * 100.0
    }
}

impl Exit {
    pub fn messages(&self) -> impl Iterator<Item = Message> {
        self.log.lines().filter_map(|line| coracle_apimachinery::json::from_slice(line.as_bytes()).ok())
    }

    pub fn is_without_repository(&self) -> bool {
        self.code == NO_REPOSITORY
    }

    /// What a backup has added to the repository, or would add.
    pub fn added_bytes(&self) -> Option<u64> {
        self.messages().find_map(|message| message.data_added_packed)
    }

    /// The last errors.
    pub fn cause(&self) -> String {
        let text = |line: &str| match coracle_apimachinery::json::from_slice::<Message>(line.as_bytes()) {
            Ok(found) => found.error.map_or(found.message, |error| error.message),
            Err(_) => line.to_owned(),
        };
        let mut last: Vec<String> =
            self.log.lines().rev().map(text).filter(|text| !text.trim().is_empty()).take(3).collect();
        last.reverse();
        last.dedup();
        bounded(&last.join("; ").split_whitespace().collect::<Vec<_>>().join(" "))
    }

    pub fn success(self, verb: &'static str) -> Outcome<Self> {
        match self.code {
            0 => Ok(self),
            code => Err(Failure::Refused(Refusal::Exited { verb, code, cause: self.cause() })),
        }
    }
}

impl Run {
    /// Runs the command. `may_init`: a repository that does not exist is created.
    pub async fn restic(&self, command: Invocation, may_init: bool) -> Outcome<Exit> {
        let (cluster, mut command) = (&self.cluster, command);
        if command.writes && cluster.situation.is_drill {
            return Err(Failure::Refused(Refusal::Drill));
        }
        let (access, node) = (cluster.access().await?, command.node.clone());
        cluster.inspect_repository(&access.repository.location, &node).await?;
        let (begun, mut may_init, mut has_previous) = (Instant::now(), may_init, access.previous_password.is_some());
        loop {
            let keys = if command.writes { *cluster.turns.remedies.lock().await } else { 0 };
            let exit = self.execute(&access, &command).await?;
            // Concurrent backups meet the same obstacle, and two runs of `restic init` would ruin the repository.
            let mut remedy = None;
            if command.writes && matches!(exit.code, NO_REPOSITORY | WRONG_PASSWORD) {
                let present = remedy.insert(cluster.turns.remedies.lock().await);
                if **present != keys {
                    continue;
                }
                let adds_key =
                    (exit.code == NO_REPOSITORY && may_init) || (exit.code == WRONG_PASSWORD && has_previous);
                **present += u64::from(adds_key);
            }
            match exit.code {
                NO_REPOSITORY if std::mem::take(&mut may_init) => {
                    self.execute(&access, &Invocation::writing(&node, &["init"])).await?.success("init")?;
                    Box::pin(cluster.record_backups(&[])).await?;
                    cluster
                        .update_state(&|state| {
                            state.created = Some(Timestamp::now());
                            state.needs_repair = false;
                            state.has_broken_packs = false;
                            state.failure = None;
                        })
                        .await?;
                }
                WRONG_PASSWORD if std::mem::take(&mut has_previous) => {
                    command.is_by_previous_password = true;
                    if command.writes {
                        let add = Invocation::writing(
                            &node,
                            &["key", "add", &format!("--new-password-file={CREDENTIALS}/{PASSWORD}")],
                        );
                        let add = Invocation { is_by_previous_password: true, ..add };
                        let added = within(REMEDY_TIMEOUT, &node, self.execute(&access, &add).boxed()).await?;
                        command.is_by_previous_password = added.code != 0;
                    }
                }
                WRONG_PASSWORD => {
                    return Err(Failure::Refused(Refusal::WrongPassphrase));
                }
                LOCKED if begun.elapsed() < LOCK_TIMEOUT => {
                    within(LOCK_TIMEOUT, &node, self.clear_locks(&access, &command).boxed()).await?
                }
                0 if command.writes && !command.is_by_previous_password && access.previous_password.is_some() => {
                    return cluster.store(&Access { previous_password: None, ..access }).await.map(|()| exit);
                }
                _ => return Ok(exit),
            }
        }
    }

    /// Runs the command with the IDs as further arguments. Without any, it does not run, since restic would take all snapshots.
    pub async fn for_ids(&self, command: Invocation, verb: &'static str, ids: &[String]) -> Outcome {
        for some in ids.chunks(IDS_MAX) {
            let mut command = command.clone();
            command.arguments.extend_from_slice(some);
            self.restic(command, false).await?.success(verb)?;
        }
        Ok(())
    }

    /// The backups that restic's `filters` select; `None` if there is no repository yet.
    pub async fn list(&self, node: &str, filters: &[String]) -> Outcome<Option<Vec<Backup>>> {
        let mut command = Invocation::new(node, &["snapshots", &format!("--tag={OURS}")]);
        command.arguments.extend_from_slice(filters);
        let unreadable = |exit: &Exit| exit.log.lines().find(|line| line.starts_with("Ignoring")).map(bounded);
        let mut exit = self.restic(command.clone(), false).await?;
        // A snapshot may just have been replaced by its tagged one.
        if unreadable(&exit).is_some() {
            exit = self.restic(command, false).await?;
        }
        if exit.is_without_repository() {
            return self.require_new_repository(node).await.map(|()| None);
        }
        let exit = exit.success("snapshots")?;
        if let Some(warning) = unreadable(&exit) {
            self.result(format!("A damaged snapshot is left out: {warning}"));
        }
        let listing = exit.log.lines().find(|line| line.starts_with('['));
        let too_long = || Failure::Refused(Refusal::ListTooLong);
        listing.and_then(|listing| catalog::parse(listing).ok()).map(Some).ok_or_else(too_long)
    }

    /// A repository that the cluster has written to must not pass for a new one: its share may be unmounted.
    pub async fn require_new_repository(&self, node: &str) -> Outcome {
        let state = self.cluster.state().await?;
        let Some(writer) = state.node else { return Ok(()) };
        Err(Failure::Refused(Refusal::RepositoryGone { node: node.to_owned(), location: state.location, writer }))
    }

    /// A node for a command that needs no volume.
    pub async fn repository_node(&self) -> Outcome<String> {
        let writer = self.cluster.state().await?.node.unwrap_or_default();
        self.cluster.any_node(&[&writer, &self.cluster.situation.node]).await
    }

    fn user(&self) -> String {
        format!("coracle-{}", self.cluster.incarnation())
    }

    /// Removes the locks if that is safe, and waits otherwise. `restic unlock` runs only when no lock is in use, because it also
    /// judges by host name and pid, which mean nothing in a container.
    async fn clear_locks(&self, access: &Access, blocked: &Invocation) -> Outcome {
        let ids = Box::pin(self.list_locks(access, blocked)).await?;
        let mut all = Vec::new();
        for id in &ids {
            let shown = self.execute(access, &blocked.sibling(&["cat", "lock", id])).await?;
            let text = shown.log.find('{').map_or("", |at| &shown.log[at..]);
            match coracle_apimachinery::json::from_slice::<Lock>(text.as_bytes()) {
                Ok(lock) => all.push(lock),
                // Its holder has replaced it.
                Err(_) => return self.await_lock(blocked, "another restic").await,
            }
        }
        match self.judge_locks(&all).await? {
            Verdict::Free => Ok(()),
            Verdict::Held(lock) => self.await_lock(blocked, &format!("{} on {}", lock.username, lock.hostname)).await,
            Verdict::Expired | Verdict::LeftExclusive => {
                let _turn = self.cluster.turns.unlocking.enter(Owner::new("", &blocked.node)).await;
                let _remedy = self.cluster.turns.remedies.lock().await;
                // After a timeout, the next command ends the Job before it starts its own.
                within(REMEDY_TIMEOUT, &blocked.node, self.unlock(access, blocked, &ids, &all).boxed()).await
            }
        }
    }

    /// Does nothing unless the locks are still those that were read: another backup may have removed them, and new ones are in
    /// use. The ID of a lock is the hash of its content, so none has to be read again.
    async fn unlock(&self, access: &Access, blocked: &Invocation, ids: &BTreeSet<String>, all: &[Lock]) -> Outcome {
        if Box::pin(self.list_locks(access, blocked)).await? != *ids {
            return Ok(());
        }
        let command = match self.judge_locks(all).await? {
            Verdict::Expired => blocked.sibling(&["unlock"]),
            Verdict::LeftExclusive => blocked.sibling(&["unlock", "--remove-all"]),
            Verdict::Free | Verdict::Held(_) => return Ok(()),
        };
        self.execute(access, &Invocation { writes: true, ..command }).await?.success("unlock").map(drop)
    }

    async fn list_locks(&self, access: &Access, blocked: &Invocation) -> Outcome<BTreeSet<String>> {
        let listed = self.execute(access, &blocked.sibling(&["list", "locks"])).await?.success("list")?;
        let mut ids = BTreeSet::new();
        ids.extend(listed.log.lines().filter(|id| is_id(id)).map(str::to_owned));
        if ids.len() > LOCKS_MAX {
            return Err(Failure::Refused(Refusal::TooManyLocks(ids.len())));
        }
        Ok(ids)
    }

    async fn judge_locks<'a>(&self, all: &'a [Lock]) -> Outcome<Verdict<'a>> {
        let abandoned = self.cluster.state().await?.abandoned;
        Ok(locks::judge(all, &self.user(), abandoned, Timestamp::now()))
    }

    async fn await_lock(&self, blocked: &Invocation, holder: &str) -> Outcome {
        let locked = Refusal::Locked { holder: bounded(holder) };
        if blocked.gives_way {
            return Err(locked.into());
        }
        self.detail(&locked.to_string());
        sleep(LOCK_INTERVAL).await;
        Ok(())
    }

    async fn execute(&self, access: &Access, command: &Invocation) -> Outcome<Exit> {
        let (cluster, user) = (&*self.cluster, self.user());
        cluster.end_left_jobs().await?;
        let name = format!("{}-{}-{}", command.verb(), self.uid.get(..8).unwrap_or_default(), self.serial());
        let conditions = cluster.node(&command.node)?.status.and_then(|status| status.conditions);
        let is_under_pressure = coracle_apimachinery::conditions::is_true(&conditions, "DiskPressure");
        let template = Template {
            access,
            settings: &cluster.settings,
            operation: (&self.name, &self.uid),
            user: &user,
            is_under_pressure,
        };
        cluster.active_jobs.lock().insert(name.clone());
        let _active = Active(cluster, name.clone());
        let job = cluster.api.create(&JOBS, NAMESPACE, &template.job(&name, command)).await?;
        let exit = within(DEADLINE.unsigned_abs() + START_TIMEOUT.1, &command.node, self.follow(&job, command).boxed())
            .await?;
        cluster.delete_job(&job).await.map(|()| exit)
    }

    async fn follow(&self, job: &Object, command: &Invocation) -> Outcome<Exit> {
        let (cluster, node) = (&self.cluster, &command.node);
        let interrupted = |why: &str| Failure::Interrupted(format!("the Job {} on node {node} {why}", job.key.name()));
        let (mut since, mut polled, mut seen, mut has_worked) =
            (Instant::now(), Instant::now(), None::<Arc<Object>>, false);
        loop {
            sleep(POLL_INTERVAL).await;
            let pod = cluster.pods.read().controlled_by(&job.uid).next().cloned();
            if cluster.jobs.get(&job.key).is_none() || pod.as_ref().map_or(seen.is_some(), |pod| pod.deleting.is_some())
            {
                return Err(interrupted("was deleted"));
            }
            if pod.as_ref().map(|pod| pod.phase()) != seen.as_ref().map(|pod| pod.phase()) {
                since = Instant::now();
            }
            seen = pod;
            if seen.as_ref().is_some_and(|pod| pod.phase() == "Running" || pod.is_finished()) {
                self.has_started_job.store(true, Ordering::Relaxed);
            }
            if let Some(pod) = seen.as_ref().filter(|pod| pod.is_finished()) {
                let status = pod.decode::<Pod>()?.status.unwrap_or_default();
                let ended = status.container_statuses.into_iter().flatten().find_map(|it| it.state?.terminated);
                return match ended.filter(|_| status.reason.is_none()) {
                    _ if status.reason.as_deref() == Some("DeadlineExceeded") => {
                        Err(Failure::Refused(Refusal::Deadline { hours: DEADLINE.as_hours() }))
                    }
                    Some(ended) if ended.reason.as_deref() == Some("OOMKilled") => {
                        Err(Failure::Refused(Refusal::OutOfMemory))
                    }
                    Some(ended) if ended.reason.as_deref() == Some("StartError") => {
                        Err(Failure::Refused(Refusal::StartFailed {
                            cause: bounded(&ended.message.unwrap_or_default()),
                        }))
                    }
                    Some(ended) if !BY_SIGNAL.contains(&ended.exit_code) => Ok(Exit {
                        code: ended.exit_code,
                        log: cluster
                            .log(&pod.key, (!matches!(command.verb(), "snapshots" | "repair")).then_some(LOG_MAX.0))
                            .await?,
                    }),
                    _ => Err(interrupted(&format!(
                        "was ended: {}",
                        bounded(status.message.as_deref().unwrap_or("by a signal"))
                    ))),
                };
            }
            if polled.elapsed() < INTERVAL * 2 {
                continue;
            }
            polled = Instant::now();
            if !cluster.is_ready(node) && since.elapsed() > CONNECT_TIMEOUT {
                return Err(interrupted("is lost, because the node is not ready"));
            }
            let Some(pod) = seen.as_ref().filter(|pod| pod.phase() == "Running") else {
                self.check_start(seen.as_deref().unwrap_or(job), since.elapsed()).await?;
                continue;
            };
            let tail = Exit { code: 0, log: cluster.log(&pod.key, Some(1)).await.unwrap_or_default() };
            if let Some(status) = tail.messages().find(|message| message.message_type == "status") {
                has_worked = true;
                self.detail(&format!("{:.0} %", status.percent(command)));
            } else if tail.log.contains("retrying after") {
                if !has_worked && tail.log.contains("config") && since.elapsed() > CONNECT_TIMEOUT {
                    return Err(Failure::Refused(Refusal::Unreachable { node: node.clone(), cause: tail.cause() }));
                }
                self.detail("a request to the repository has failed, and is retried");
            }
        }
    }

    /// Fails when a Job or pod has been pending for too long.
    async fn check_start(&self, object: &Object, pending: Duration) -> Outcome {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Event {
            reason: String,
            message: String,
        }
        #[derive(Deserialize)]
        struct Events {
            items: Vec<Event>,
        }
        let path = format!(
            "/api/v1/namespaces/{NAMESPACE}/events?limit={EVENTS_MAX}&fieldSelector=involvedObject.uid%3D{}",
            object.uid
        );
        let Events { items } = self.cluster.api.client().get(&path).await?;
        // Once the image is being pulled, which may be slow, earlier steps have succeeded.
        let is_pulling = items.iter().any(|event| event.reason == "Pulling");
        let is_fatal =
            |event: &&Event| if is_pulling { event.reason == "Failed" } else { event.reason.contains("Failed") };
        let warning = items.iter().filter(is_fatal).map(|event| bounded(&event.message)).max_by_key(String::len);
        self.detail(warning.as_ref().map_or("starting restic", |_| "restic does not start yet"));
        match warning {
            Some(warning) if pending > START_TIMEOUT.0 => {
                Err(Failure::Refused(Refusal::StartFailed { cause: warning }))
            }
            None if pending > START_TIMEOUT.1 => Err(Failure::Refused(Refusal::StartTimeout)),
            _ => Ok(()),
        }
    }
}

impl Cluster {
    /// Returns when no restic runs but those that an operation waits for, as far as nodes respond.
    pub async fn end_left_jobs(&self) -> Outcome {
        let begun = Instant::now();
        loop {
            let left = |informer: &coracle_apimachinery::client::Informer| -> Vec<Arc<Object>> {
                let (all, active) = (informer.read(), self.active_jobs.lock());
                let is_left =
                    |object: &&Arc<Object>| object.labels.get(JOB_LABEL).is_some_and(|job| !active.contains(job));
                all.namespace(NAMESPACE).filter(is_left).cloned().collect()
            };
            for job in left(&self.jobs).iter().filter(|job| job.deleting.is_none()) {
                self.delete_job(job).await?;
            }
            let Some(pod) =
                left(&self.pods).into_iter().find(|pod| !pod.is_finished() && !is_mirror(pod) && !is_given_up(pod))
            else {
                return Ok(());
            };
            if begun.elapsed() > STOP_TIMEOUT || !self.is_ready(pod.node.as_deref().unwrap_or_default()) {
                self.update_state(&|state| state.abandoned = Some(Timestamp::now())).await?;
                self.api.delete_with(&PODS, &pod.key, &pod.uid, &json!({"gracePeriodSeconds": 0})).await?;
            } else if pod.deleting.is_none() {
                self.api.delete(&PODS, &pod.key, &pod.uid).await?;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn delete_job(&self, job: &Object) -> Outcome {
        self.api.delete_with(&JOBS, &job.key, &job.uid, &json!({"propagationPolicy": "Background"})).await?;
        Ok(())
    }

    async fn log(&self, pod: &Key, lines: Option<usize>) -> Outcome<String> {
        let tail = lines.map(|lines| format!("&tailLines={lines}")).unwrap_or_default();
        let path = format!("{}/log?limitBytes={}{tail}", PODS.object(NAMESPACE, pod.name()), LOG_MAX.1);
        match timeout(LOG_TIMEOUT, self.api.get_path(&path)).await {
            Ok(Ok(log)) => Ok(String::from_utf8_lossy(&log).into_owned()),
            _ => Err(Failure::Interrupted(format!("the log of pod {pod} cannot be read"))),
        }
    }
}

pub(crate) fn is_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// A node chooses the labels of a mirror pod, but must give it this annotation.
fn is_mirror(pod: &Object) -> bool {
    pod.mentions(r#""kubernetes.io/config.mirror":"#)
}

/// Deleted without waiting for its node; only a finalizer keeps it.
pub(crate) fn is_given_up(pod: &Object) -> bool {
    pod.deleting.is_some() && pod.decode::<Pod>().is_ok_and(|pod| pod.metadata.deletion_grace_period_seconds == Some(0))
}

impl Drop for Active<'_> {
    fn drop(&mut self) {
        self.0.active_jobs.lock().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_measured_by_the_surveyed_length_where_restic_does_not_scan() {
        let status = Message { percent_done: 0.5, bytes_done: 100, ..Message::default() };
        let percent = |length| status.percent(&Invocation { length: NonZeroU64::new(length), ..Invocation::default() });
        assert_eq!([400, 50, 0].map(percent), [25.0, 100.0, 50.0]);
    }

    #[test]
    fn the_cause_is_the_last_errors_without_progress() {
        let log = r#"{"message_type":"error","error":{"message":"read /volumes/a: input/output error"}}
{"message_type":"status","percent_done":1}
{"message_type":"exit_error","code":3,"message":"Warning: at least one\nsource file could not be read"}"#;
        let cause = Exit { code: 3, log: log.to_owned() }.cause();
        assert_eq!(cause, "read /volumes/a: input/output error; Warning: at least one source file could not be read");
    }
}
