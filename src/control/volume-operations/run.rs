//! One operation under one leader: its attempts, its progress, and the workspaces that it keeps alive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::client::{Backoff, Key, PatchKind};
use coracle_tasks::fair::{Lane, Owner, Turn};
use coracle_volume_types::{Action, Blank, LEASE, Reply};
use futures::future::{BoxFuture, join_all};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::Backup;
use crate::cluster::{Cluster, Failure, Outcome, Reservation};
use crate::exclusion::Maintaining;
use crate::node::{Workspace, unexpected};
use crate::record::{Claim, NAMESPACE, Operation, STATUS, Status};

/// Of one piece of work that is interrupted. Their delays outlast the restart of an agent.
const ATTEMPTS: usize = 6;
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(20));
/// Of leases and progress.
pub(crate) const INTERVAL: Duration = Duration::from_secs(1);
/// How often an unchanged status is saved.
pub(crate) const ATTEND_INTERVAL: SignedDuration = SignedDuration::from_mins(5);
/// Of caches.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Lines and backups in a status, which must fit its ConfigMap.
const RESULTS_MAX: usize = 300;
const BACKUPS_MAX: usize = 1000;

pub(crate) struct Run {
    pub cluster: Arc<Cluster>,
    pub name: String,
    pub uid: String,
    pub status: Arc<Mutex<Status>>,
    /// A maintenance has the repository to itself.
    pub maintaining: Mutex<Option<Maintaining>>,
    /// Begins the names of its workspaces, and of those of its branches.
    prefix: String,
    /// Some volumes of a group may have been switched, so a cancellation waits.
    pub is_switching: AtomicBool,
    /// A download has begun since this was last cleared.
    pub has_downloaded: AtomicBool,
    /// A Job has left the phase Pending since this was last cleared.
    pub has_started_job: AtomicBool,
    /// What is being done, without the percentage.
    step: Mutex<String>,
    workspaces: Arc<Mutex<Vec<Workspace>>>,
    /// The nodes that have no workspace of an earlier attempt.
    cleared: Mutex<BTreeSet<String>>,
    counter: Arc<AtomicU32>,
}

impl Run {
    pub fn new(cluster: Arc<Cluster>, Operation { name, uid, status, .. }: Operation) -> Self {
        let (is_switching, has_downloaded, step, workspaces, cleared, counter) = Default::default();
        Self {
            cluster,
            name,
            prefix: uid.clone(),
            uid,
            status: Arc::new(Mutex::new(status)),
            maintaining: Mutex::default(),
            is_switching,
            has_downloaded,
            has_started_job: AtomicBool::new(false),
            step,
            workspaces,
            cleared,
            counter,
        }
    }

    /// A part of this operation that runs beside others. Its attempts leave their workspaces alone.
    pub fn branch(&self, namespace: &str) -> Self {
        Self {
            cluster: self.cluster.clone(),
            name: self.name.clone(),
            uid: self.uid.clone(),
            status: self.status.clone(),
            maintaining: Mutex::default(),
            prefix: format!("{}.{namespace}.", self.uid),
            is_switching: AtomicBool::default(),
            has_downloaded: AtomicBool::default(),
            has_started_job: AtomicBool::default(),
            step: Mutex::default(),
            workspaces: self.workspaces.clone(),
            cleared: Mutex::default(),
            counter: self.counter.clone(),
        }
    }

    fn own_workspaces(&self) -> Vec<Workspace> {
        self.workspaces.lock().iter().filter(|it| it.name.starts_with(&self.prefix)).cloned().collect()
    }

    /// Shows the `others` that it waits for, if it must wait.
    pub async fn take_turn(&self, lane: &Lane, owner: Owner, others: &str) -> Turn {
        if let Some(turn) = lane.try_enter(owner) {
            return turn;
        }
        self.progress(format!("Waiting for {others}"));
        lane.enter(owner).await
    }

    /// Differs from all that this operation has had, under any leader.
    pub fn serial(&self) -> String {
        format!("{}-{}", self.status.lock().starts, self.counter.fetch_add(1, Ordering::Relaxed))
    }

    pub fn progress(&self, step: String) {
        self.status.lock().message.clone_from(&step);
        *self.step.lock() = step;
    }

    /// Adds to the text of the current step.
    pub fn detail(&self, detail: &str) {
        let message = format!("{}: {detail}", self.step.lock());
        self.status.lock().message = message;
    }

    pub fn result(&self, line: String) {
        let results = &mut self.status.lock().results;
        match results.len() {
            ..RESULTS_MAX if !results.contains(&line) => results.push(line),
            RESULTS_MAX => results.push("further results are left out".to_owned()),
            _ => {}
        }
    }

    /// Keeps the last ones.
    pub fn add_backups(&self, backups: &[Backup]) {
        let all = &mut self.status.lock().backups;
        all.extend_from_slice(backups);
        all.drain(..all.len().saturating_sub(BACKUPS_MAX));
    }

    pub async fn save(&self) -> Outcome {
        self.status.lock().attended = Some(Timestamp::now());
        let status = json!(*self.status.lock()).to_string();
        let patch = json!({"metadata": {"uid": self.uid}, "data": {STATUS: status}});
        self.cluster.api.patch(&CONFIG_MAPS, &Key::new(NAMESPACE, &self.name), "", PatchKind::Merge, &patch).await?;
        Ok(())
    }

    pub fn is_unattended_for(&self, time: SignedDuration) -> bool {
        self.status.lock().attended.is_some_and(|attended| Timestamp::now().duration_since(attended) > time)
    }

    /// Saves the progress until the operation's ConfigMap is deleted, which cancels it.
    pub async fn report(&self) {
        let (key, mut saved) = (Key::new(NAMESPACE, &self.name), String::new());
        let exists =
            || self.cluster.config_maps.get(&key).is_some_and(|map| *map.uid == self.uid && map.deleting.is_none());
        while exists() || self.is_switching.load(Ordering::Relaxed) {
            let message = self.status.lock().message.clone();
            if (message != saved || self.is_unattended_for(ATTEND_INTERVAL)) && self.save().await.is_ok() {
                saved = message;
            }
            sleep(INTERVAL).await;
        }
    }

    pub async fn reserve(&self, claims: &[Claim]) -> Reservation<'_> {
        loop {
            match self.cluster.reserve(claims, &self.name) {
                Ok(reservation) => return reservation,
                Err(other) => self.progress(format!("Waiting for {other}")),
            }
            self.cluster.contest(claims);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Repeats the work while it is interrupted. Each attempt leaves no workspace.
    pub async fn attempts<'a, T>(&'a self, work: &(dyn Fn() -> BoxFuture<'a, Outcome<T>> + Sync)) -> Outcome<T> {
        let (mut backoff, mut attempt) = (Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1), 1);
        loop {
            let result = tokio::select! {
                result = work() => result,
                lost = Box::pin(self.keep_workspaces()) => Err(lost),
            };
            // A restarted agent removes its workspaces, which can fail a Job before the lease is missed.
            let result = match result {
                Err(Failure::Refused(why)) => Err(match Box::pin(self.lost_workspace()).await {
                    Some(lost) => Failure::Interrupted(format!("{lost}; {why}")),
                    None => Failure::Refused(why),
                }),
                result => result,
            };
            Box::pin(self.clean_up()).await;
            match result {
                Err(failure) if failure.is_transient() && attempt < ATTEMPTS => {
                    self.progress(format!("Retrying: {failure}"))
                }
                result => return result,
            }
            sleep(backoff.delay()).await;
            attempt += 1;
        }
    }

    /// Ends the Jobs first, since they use the workspaces. What fails here ends with its lease, or before the next Job.
    pub async fn clean_up(&self) {
        if let Err(error) = self.cluster.end_left_jobs().await {
            tracing::warn!(%error, "failed to end a Job of a volume operation");
        }
        let all = self.own_workspaces();
        join_all(all.iter().map(|workspace| self.close(workspace))).await;
        self.cleared.lock().clear();
    }

    pub async fn open(&self, node: &str, blanks: Vec<Blank>) -> Outcome<Workspace> {
        if self.cleared.lock().insert(node.to_owned()) {
            self.bounded(node, &self.prefix, Action::Close).await?;
        }
        let (name, count) = (format!("{}-{}.", self.prefix, self.serial()), blanks.len());
        match self.bounded(node, &name, Action::Open { blanks }).await? {
            Reply::Opened { places, folders } if places.len() == count && folders.len() == count => {
                let workspace = Workspace { node: node.to_owned(), name, paths: places, folders };
                self.workspaces.lock().push(workspace.clone());
                Ok(workspace)
            }
            _ => Err(unexpected()),
        }
    }

    pub async fn close(&self, workspace: &Workspace) {
        self.workspaces.lock().retain(|other| other != workspace);
        if self.cluster.work(workspace, Action::Renew).await.is_ok() {
            let _ = self.bounded(&workspace.node, &workspace.name, Action::Close).await;
        }
    }

    /// For requests outside a lease.
    pub async fn bounded(&self, node: &str, workspace: &str, action: Action) -> Outcome<Reply> {
        let late = |_| Failure::Interrupted(format!("node {node} does not respond"));
        timeout(LEASE * 2, self.cluster.call(node, workspace, action)).await.map_err(late)?
    }

    async fn lost_workspace(&self) -> Option<Failure> {
        let all = self.own_workspaces();
        let replies = join_all(all.iter().map(|workspace| self.cluster.work(workspace, Action::Renew))).await;
        replies.into_iter().filter_map(Result::err).find(Failure::is_transient)
    }

    /// Renews the leases, and returns when one is lost.
    async fn keep_workspaces(&self) -> Failure {
        let mut renewed = Instant::now();
        loop {
            sleep(INTERVAL).await;
            let all = self.own_workspaces();
            let replies = join_all(all.iter().map(|workspace| self.cluster.work(workspace, Action::Renew))).await;
            let mut failure = None;
            for (workspace, reply) in all.iter().zip(replies) {
                match reply {
                    _ if !self.workspaces.lock().contains(workspace) => {}
                    Ok(Reply::Progress { percent: percent @ 1..99 }) => self.detail(&format!("{percent} %")),
                    Ok(_) => {}
                    Err(error) => failure = Some(error),
                }
            }
            match failure {
                // A link that is dialled again loses nothing.
                Some(failure) if renewed.elapsed() > INTERVAL * 5 => return failure,
                Some(_) => {}
                None => renewed = Instant::now(),
            }
        }
    }
}
