//! The beginning and the end of an import, which turns a folder into copies. The folder is the volume until the last write.
//!
//! A volume that pods have used is never kept from them by an import that cannot succeed: it is [`DEFERRED`] instead.

use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::volume::HELD_BY;
use coracle_controller_runtime::EventType;
use coracle_controllers::local_path::copies::{UNUSED, retirement, to_primary};
use coracle_volume_types::conversion::DEFERRED;
use coracle_volume_types::replicated::{COPIES, Health, PROMOTE, Progress, RECORD, Record, STATUS, Standing, State};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::growth::copy_size;
use super::nodes::NewCopy;
use super::pass::Reports;
use super::secondary::{Obstacle, Search, new_replica, retired_nodes};
use super::worker::{Current, IDLE_INTERVAL, PASS_INTERVAL, WAIT_INTERVAL, Worker, set};
use crate::cluster::{Failure, Outcome};
use crate::node::bounded;
use crate::record::Claim;
use crate::refusal::Refusal;
use crate::replicated::{IMPORT_FAILED, replicas};
use crate::volume::Volume;

/// The value of [`DEFERRED`] with which the import begins when its obstacle is gone.
const OBSTRUCTED: &str = "obstructed";
/// After so many failures in a row, the pods get the folder back.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(300));
/// Between rounds of attempts.
const ROUND_INTERVAL: Duration = Duration::from_secs(1800);
/// How long an import waits for nodes to remove its former copies, so that they can hold the new ones.
const RETIRED_WAIT: Duration = Duration::from_secs(20);
/// An attempt ends when its orders have failed for so long.
const REFUSAL_MAX: Duration = Duration::from_secs(120);

/// The attempts to import a volume.
pub(super) struct Attempts {
    failures: u32,
    backoff: Backoff,
    /// Of the next attempt, and of the next round after [`IMPORT_FAILED`].
    next: Instant,
    next_round: Instant,
    waits_for_retired_since: Option<Instant>,
    refused_since: Option<Instant>,
}

impl Default for Attempts {
    fn default() -> Self {
        let now = Instant::now();
        let (waits_for_retired_since, refused_since) = (None, None);
        Self { failures: 0, backoff: RETRY_BACKOFF, next: now, next_round: now, waits_for_retired_since, refused_since }
    }
}

impl Worker {
    /// The step for a volume that is a plain folder. Returns the delay of the next.
    pub(super) async fn without_record(&mut self, current: &Current) -> Outcome<Duration> {
        let mut patch = Value::Null;
        if !current.has(COPIES) {
            for key in [STATUS, DEFERRED, UNUSED, PROMOTE].into_iter().filter(|key| current.has(key)) {
                set(&mut patch, key, Value::Null);
            }
            self.attempts = Attempts::default();
            return current.write(&self.cluster, patch).await.map(|()| IDLE_INTERVAL);
        }
        let Some(claim) = current.claim.as_ref().filter(|_| !current.has(HELD_BY)) else { return Ok(IDLE_INTERVAL) };
        if let Some(delay) = self.retry_delay(current, claim) {
            return Ok(delay);
        }
        let (detail, delay) = match Box::pin(self.new_record(current, claim, &mut patch)).await {
            Ok(Some(record)) => {
                set(&mut patch, RECORD, json!(record).to_string());
                (self.search, self.orders) = (Search::default(), Default::default());
                (self.attempts.waits_for_retired_since, self.attempts.refused_since) = (None, None);
                (String::new(), Duration::ZERO)
            }
            Ok(None) => (self.slot.failure.lock().clone().unwrap_or_default(), PASS_INTERVAL),
            Err(obstacle) => {
                let is_passing = matches!(&obstacle, Obstacle::Unfit(unfit) if unfit.is_silence());
                if !is_passing && !current.has(UNUSED) && !current.has(DEFERRED) {
                    set(&mut patch, DEFERRED, OBSTRUCTED);
                    let message = format!("The volume stays a plain folder for now: {obstacle}");
                    current.event(&self.cluster, EventType::Warning, "NotReplicated", message);
                }
                (obstacle.to_string(), WAIT_INTERVAL)
            }
        };
        current.set_status(&mut patch, Health::Converting, detail);
        current.write(&self.cluster, patch).await.map(|()| delay)
    }

    /// How long the next attempt must wait.
    fn retry_delay(&self, current: &Current, claim: &Claim) -> Option<Duration> {
        let has_failed = current.annotations.get(DEFERRED).is_some_and(|why| why == IMPORT_FAILED);
        if has_failed && !self.cluster.users(std::slice::from_ref(claim)).is_empty() {
            return Some(IDLE_INTERVAL);
        }
        let next = if has_failed { self.attempts.next_round } else { self.attempts.next };
        next.checked_duration_since(Instant::now()).filter(|delay| !delay.is_zero())
    }

    /// `None` while it waits for what needs no help. It may add the end of a deferral to the patch.
    async fn new_record(
        &mut self,
        current: &Current,
        claim: &Claim,
        patch: &mut Value,
    ) -> Result<Option<Record>, Obstacle> {
        let cluster = self.cluster.clone();
        cluster.require_version()?;
        let volume = match cluster.volume(claim) {
            Ok(volume) if !volume.is_host && !volume.site.is_shared => volume,
            Err(Failure::Refused(Refusal::Unbound(_))) => return Ok(None),
            _ => return Err(Obstacle::Unsupported),
        };
        let (node, bytes) = (&volume.site.node, copy_size(volume.capacity()));
        cluster.require_own_folder(volume.name(), node, &volume.path())?;
        if self.awaits_removals(current, &volume)? {
            return Ok(None);
        }
        cluster.require_fit(node, &NewCopy { bytes, peer: None, preferred: &[] }).await?;
        if current.has(DEFERRED) {
            // The hold must be in force before the pods are stopped.
            set(patch, DEFERRED, Value::Null);
            return Ok(None);
        }
        if !current.has(UNUSED) && !self.have_pods_stopped(current, node) {
            return Ok(None);
        }
        let secondary = match cluster.new_secondary(current, node, bytes).await {
            Err(obstacle) if current.has(UNUSED) => return Err(obstacle),
            // The passes seek it further, and report the obstacle.
            found => found.ok(),
        };
        let (incarnation, primary, seed) = (cluster.situation.incarnation, new_replica(node.clone()), volume.place());
        Ok(Some(Record {
            serial: 0,
            incarnation,
            primary,
            secondary,
            standing: Standing::Joining,
            bytes,
            seed: Some(seed),
        }))
    }

    fn awaits_removals(&mut self, current: &Current, volume: &Volume) -> Result<bool, Obstacle> {
        let nodes = retired_nodes(current)?;
        if !nodes.iter().any(|node| *node == volume.site.node || self.cluster.is_ready(node)) {
            return Ok(false);
        }
        if self.attempts.waits_for_retired_since.get_or_insert_with(Instant::now).elapsed() < RETIRED_WAIT {
            return Ok(true);
        }
        if nodes.contains(&volume.site.node) { Err(Obstacle::Retired(volume.site.node.clone())) } else { Ok(false) }
    }

    /// Whether the orders of a running import keep failing, which its plan cannot see.
    pub(super) fn is_import_refused(&mut self) -> bool {
        let since = self.attempts.refused_since.unwrap_or_else(Instant::now);
        self.attempts.refused_since = self.slot.failure.lock().is_some().then_some(since);
        self.attempts.refused_since.is_some_and(|since| since.elapsed() >= REFUSAL_MAX)
    }

    /// Drops the copies of an import that is no longer wanted.
    pub(super) async fn cancel_import(&self, current: &Current, record: &Record) -> Outcome<Duration> {
        current.write(&self.cluster, self.end_of_import(current, record)).await.map(|()| Duration::ZERO)
    }

    /// Drops the copies of an import that has failed, and sets the time of the next.
    pub(super) async fn abandon_import(
        &mut self,
        current: &Current,
        record: &Record,
        reports: &Reports,
    ) -> Outcome<Duration> {
        let transfer = reports.live(&record.primary).and_then(|live| live.transfer.as_ref());
        let cause = match transfer.map(|it| &it.progress) {
            Some(Progress::Failed { message }) => Some(format!("node {}: {}", record.primary.node, bounded(message))),
            _ => self.slot.failure.lock().take().or_else(|| reports.failures().next()),
        };
        let cause = cause.unwrap_or_else(|| "the copies were interrupted, or did not connect".to_owned());
        let mut detail = format!("the data could not be copied: {cause}");
        let mut patch = self.end_of_import(current, record);
        let gives_up = self.attempts.failures + 1 >= ATTEMPTS_MAX && !current.has(UNUSED);
        if gives_up {
            set(&mut patch, DEFERRED, IMPORT_FAILED);
            detail += "; it stays a plain folder while pods use it, or until `coracle volume replicate` is repeated";
        }
        current.set_status(&mut patch, Health::Converting, detail.clone());
        current.write(&self.cluster, patch).await?;
        current.event(&self.cluster, EventType::Warning, "NotReplicated", format!("The import has failed: {detail}"));
        if gives_up {
            self.attempts = Attempts { next_round: Instant::now() + ROUND_INTERVAL, ..Attempts::default() };
        } else {
            self.attempts.failures += 1;
            self.attempts.next = Instant::now() + self.attempts.backoff.delay();
        }
        Ok(Duration::ZERO)
    }

    /// After a restore of the store, the import may have ended long ago. If its folder is gone, the copies are the volume, and the
    /// record stays void. Returns the delay of the next pass, or `None` if this one goes on.
    pub(super) async fn resume_void_import(&self, current: &Current, record: &Record) -> Outcome<Option<Duration>> {
        let (cluster, node) = (&self.cluster, &record.primary.node);
        let Some(seed) = &record.seed else { return Ok(None) };
        if !self.is_void(record) || current.has(HELD_BY) || !cluster.has_node(node) {
            return Ok(None);
        }
        let Ok(folder) = cluster.inspect(node, seed.clone()).await else {
            let mut patch = Value::Null;
            current.set_status(&mut patch, Health::Interrupted, format!("node {node} does not respond"));
            return current.write(cluster, patch).await.map(|()| Some(WAIT_INTERVAL));
        };
        let reports = Reports::collect(cluster, current.name(), record).await;
        if folder.exists || replicas(record).all(|replica| reports.state(replica) == Some(&State::Missing)) {
            return Ok(None);
        }
        let mut patch = to_primary(&current.volume, node, cluster.node(node).ok().as_ref());
        let filled = Record { serial: record.serial + 1, standing: Standing::Void, seed: None, ..record.clone() };
        set(&mut patch, RECORD, json!(filled).to_string());
        current.set_status(&mut patch, Health::Interrupted, String::new());
        current.write(cluster, patch).await.map(|()| Some(Duration::ZERO))
    }

    fn is_void(&self, record: &Record) -> bool {
        record.incarnation != self.cluster.situation.incarnation || record.standing == Standing::Void
    }

    /// Under a void record, the copies may have writes that the folder lacks.
    fn end_of_import(&self, current: &Current, record: &Record) -> Value {
        retirement(&current.volume, self.is_void(record))
    }
}
