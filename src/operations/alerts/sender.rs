//! The rounds of a server that has a receiver: decide who sends, check, post the difference, record it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::clock;
use coracle_common::findings::{Code, Finding};

use super::endpoint::CallError;
use super::message::{LIFETIME, Message};
use super::observation::Observation;
use super::peer::{self, Candidate};
use super::receiver::{Format, Receiver};
use super::record::{Replica, ReplicaFile};
use super::tracker::Tracker;
use crate::{Server, Settings};

/// The pause between rounds is a fifth of `--alert-after`, within these bounds.
const INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The pause is at least this multiple of the cost of the checks, up to [`PACED_INTERVAL_MAX`].
const PAUSE_PER_COST: u32 = 20;
const PACED_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Alertmanager keeps alerts only in memory.
const REPEAT_INTERVAL: Duration = Duration::from_secs(55);
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));
/// Failures in a row that are a finding, and let another server send.
const FAILURES_MAX: u32 = 2;
/// A server that has failed to post tries again after this, plus the time that the other one needs to post.
const FAILURE_MEMORY: Duration = Duration::from_secs(1800);
/// Texts that may follow each other at once, and the time after which one more may: 240 a day.
const BURST: u32 = 6;
const TEXT_INTERVAL: Duration = Duration::from_secs(360);
/// A trial with a short `--alert-after` waits at most this multiple of it.
const TEXT_INTERVAL_PER_DELAY: u32 = 12;

struct Sender {
    settings: Settings,
    receiver: Arc<Receiver>,
    replica: Replica,
    file: ReplicaFile,
    tracker: Tracker,
    limit: RateLimit,
    /// When Alertmanager last got all alerts, or this server became the sender.
    repeated: Instant,
    failure: Option<Failure>,
}

/// The posts since the last one that succeeded.
struct Failure {
    count: u32,
    backoff: Backoff,
    retry_at: Instant,
}

/// A token bucket.
struct RateLimit {
    interval: Duration,
    full_at: Instant,
}

/// Runs until it is dropped. Without `server`, the store is not open yet.
pub async fn run(settings: Settings, server: Option<&dyn Server>) {
    let Some(receiver) = settings.receiver.clone() else { return };
    let interval = (receiver.after / 5).clamp(INTERVAL.0, INTERVAL.1);
    // A start has the machine to itself.
    tokio::time::sleep(interval).await;
    let (file, replica) = ReplicaFile::open(&settings.data_dir, &receiver.endpoint.id());
    let (tracker, now) = (Tracker::new(receiver.after), Instant::now());
    let limit = RateLimit::new(receiver.after, now);
    let mut sender = Sender { settings, receiver, replica, file, tracker, limit, repeated: now, failure: None };
    if let Some(server) = server {
        server.drill_decided().await;
        sender.replica.is_drill = server.is_drill();
        sender.file.write_if_changed(&sender.replica);
    }
    if sender.replica.is_drill {
        return std::future::pending().await;
    }
    loop {
        let mut cost = Duration::ZERO;
        match server {
            Some(server) if server.is_member() => cost = Box::pin(sender.round(server)).await,
            Some(server) => {
                let seen = Observation::of_machine(&sender.settings.name, server.machine_findings().await);
                sender.report(&seen).await;
            }
            None => sender.report(&Observation::of_start(&sender.settings)).await,
        }
        sender.file.write_if_changed(&sender.replica);
        tokio::time::sleep((cost * PAUSE_PER_COST).clamp(interval, PACED_INTERVAL_MAX)).await;
    }
}

impl Sender {
    /// Returns the cost of the checks.
    async fn round(&mut self, server: &dyn Server) -> Duration {
        let peers = peer::reports(server).await;
        let Some(own) = Candidate::own(&self.settings, server.node()) else { return Duration::ZERO };
        let others: Vec<_> = peers.iter().filter_map(|(_, report)| report.as_ref()?.candidate.clone()).collect();
        let in_use: Option<BTreeSet<_>> = (peers.iter().all(|(_, report)| report.is_some()))
            .then(|| others.iter().chain([&own]).map(|one| one.receiver.clone()).collect());
        self.replica.synchronize(server, &own.receiver, in_use.as_ref()).await;
        let (mut cost, before) = (Duration::ZERO, self.replica.current.clone());
        if others.iter().any(|other| own.yields_to(other)) {
            self.stand_by(others.iter().any(|other| own.recovered().yields_to(other))).await;
        } else {
            let checks = server.check().await;
            cost = checks.cost;
            let observation = Observation::of_cluster(checks, &self.settings.name, peers);
            self.report(&observation).await;
        }
        if self.replica.current != before {
            self.replica.synchronize(server, &own.receiver, in_use.as_ref()).await;
        }
        cost
    }

    /// `is_outranked`: the other server would send even if this one had not failed.
    async fn stand_by(&mut self, is_outranked: bool) {
        (self.tracker, self.repeated) = (Tracker::new(self.receiver.after), Instant::now());
        let Replica { current, unsent, .. } = &mut self.replica;
        unsent.retain(|key, _| !current.alerts.contains_key(key));
        // The other server knows nothing of the problems that have ended.
        if !unsent.is_empty() {
            return Box::pin(self.report(&Observation::of_nothing())).await;
        }
        let memory = FAILURE_MEMORY.saturating_add(self.receiver.after.saturating_mul(2));
        if is_outranked || self.failure.as_ref().is_none_or(|failure| failure.retry_at.elapsed() > memory) {
            self.forget_failure();
        }
    }

    async fn report(&mut self, observation: &Observation) {
        let (record, server) = (&mut self.replica.current, &self.settings.name);
        if record.cluster.is_empty() {
            record.cluster.clone_from(server);
        }
        let cluster = self.receiver.cluster_name.as_ref().unwrap_or(&record.cluster);
        let (format, now, date) = (self.receiver.format, Instant::now(), clock::timestamp());
        let changes = self.tracker.round(&mut record.alerts, &mut self.replica.unsent, observation, now, date);
        let changes = changes.of_cluster(cluster);
        let changed: BTreeSet<&String> = changes.begun.iter().chain(&changes.ended).map(|(key, _)| key).collect();
        // Another sender may have ended what an outdated record still has.
        let is_ongoing =
            |key: &String| !changed.contains(key) && (!observation.is_partial || observation.finding(key).is_some());
        let is_text = format != Format::Alertmanager;
        let ongoing: Vec<_> = record.alerts.iter().filter(|(key, _)| !is_text && is_ongoing(key)).collect();
        if changes.is_empty() && ongoing.is_empty() {
            // Nothing is left to post, and nothing would show that the receiver is back.
            if self.failure.as_ref().is_none_or(|failure| failure.retry_at.elapsed() > FAILURE_MEMORY) {
                self.forget_failure();
            }
            return;
        }
        let is_due = match &self.failure {
            Some(failure) => failure.retry_at <= now,
            None => !changes.is_empty() || now - self.repeated >= REPEAT_INTERVAL,
        };
        if !is_due || (is_text && !self.limit.allows(now)) {
            return;
        }
        let message = Message { cluster, server, now: date, changes: &changes, ongoing, observation };
        let payload = message.payload(format, LIFETIME);
        if let Err(error) = Box::pin(self.receiver.post(&self.settings, payload)).await {
            return self.note_failure(&error);
        }
        if !changes.is_empty() {
            tracing::info!(begun = changes.begun.len(), ended = changes.ended.len(), "posted alerts");
        }
        changes.apply(&mut record.alerts);
        self.replica.unsent.clear();
        self.file.write_if_changed(&self.replica);
        self.limit.count(now);
        self.repeated = now;
        self.forget_failure();
    }

    fn note_failure(&mut self, error: &CallError) {
        let (now, backoff) = (Instant::now(), Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1));
        let failure = self.failure.get_or_insert(Failure { count: 0, backoff, retry_at: now });
        (failure.count, failure.retry_at) = (failure.count.saturating_add(1), now + failure.backoff.delay());
        if failure.count < FAILURES_MAX {
            return tracing::warn!(%error, receiver = self.receiver.endpoint.origin(), "failed to post alerts; retrying");
        }
        let what = format!("alerts cannot be posted to {}: {error}", self.receiver.endpoint.origin());
        let finding =
            Finding::coded(Code::AlertsUndelivered, what, "check the receiver and alert-url, then run on that server");
        self.settings
            .findings
            .set(Code::AlertsUndelivered, Some(finding.with_command("coracle alert test".to_owned())));
    }

    fn forget_failure(&mut self) {
        self.failure = None;
        self.settings.findings.set(Code::AlertsUndelivered, None);
    }
}

impl RateLimit {
    fn new(after: Duration, now: Instant) -> Self {
        Self { interval: after.saturating_mul(TEXT_INTERVAL_PER_DELAY).min(TEXT_INTERVAL), full_at: now }
    }

    fn allows(&self, now: Instant) -> bool {
        self.full_at.saturating_duration_since(now) <= self.interval * (BURST - 1)
    }

    /// Posts to Alertmanager are counted but not limited, so the debt is bounded.
    fn count(&mut self, now: Instant) {
        self.full_at = (self.full_at.max(now) + self.interval).min(now + self.interval * BURST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_in_every_round_gives_a_burst_and_then_ten_texts_an_hour() {
        let start = Instant::now();
        let mut limit = RateLimit::new(Receiver::DEFAULT_AFTER, start);
        let mut sent_in = |minutes: std::ops::Range<u64>| {
            let rounds = minutes.map(|minute| start + Duration::from_secs(60 * minute));
            rounds.filter(|now| limit.allows(*now).then(|| limit.count(*now)).is_some()).count()
        };
        assert_eq!([sent_in(0..6), sent_in(6..66), sent_in(600..606)], [6, 10, 6]);
    }
}
