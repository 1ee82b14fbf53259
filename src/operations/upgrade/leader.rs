//! Carries out the plan and raises the cluster version while this server leads. Without either to do it only waits for a change.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::release::{CLUSTER_VERSIONS, stamp};
use coracle_apimachinery::status::Status;
use coracle_common::upgrade::protocol::Request;
use coracle_store::{WatchRequest, prefix_end};
use http::StatusCode;
use jiff::Timestamp;

use super::machines::{Fault, Machine, Machines, Observed, Transfer};
use super::plan::{self, Direction, Plan, Stored};
use super::step::{self, Step};
use crate::cluster_version::{ROLLBACK_WINDOW, Record, Support};

/// How often the machines of an unfinished plan are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest pause while only stragglers or the cluster version are left.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// A copy that makes progress is recorded at least this often, so that the plan does not count as stuck.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

struct Leader {
    machines: Machines,
    backoff: Backoff,
    /// [`Plan::advanced`], and when this server first saw it: the clocks of two leaders may differ.
    seen: Option<(Timestamp, Instant)>,
    /// The same for the rollback window.
    counted: Option<(Record, Instant)>,
}

/// Never returns while the store runs. The server must be ready: a store that lags would name the wrong binaries to keep.
pub async fn run(machines: Machines) {
    let (node, key) = (machines.node.clone(), plan::PREFIX.as_bytes());
    let request = WatchRequest { start: Bytes::from_static(key), end: prefix_end(key), from_revision: None };
    let (mut leadership, mut links) = (node.leadership(), machines.links.changes());
    let mut leader = Leader { machines, backoff: Backoff::new(POLL_INTERVAL, MAX_PAUSE), seen: None, counted: None };
    loop {
        // The watch begins before the turn, so that no change falls between them.
        let watcher = node.store().watch(request.clone());
        let leads = *leadership.borrow_and_update();
        links.mark_unchanged();
        let pause = leader.turn(leads).await.unwrap_or_else(|status| {
            tracing::debug!(error = status.message(), "failed to advance the upgrade; retrying");
            Some(leader.backoff.delay())
        });
        let changed = async {
            match watcher {
                Ok(mut watcher) => drop(watcher.next().await),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => continue,
            () = changed => {}
            _ = links.changed(), if pause.is_some() => {}
            changed = leadership.changed() => if changed.is_err() { return },
        }
        leader.backoff.reset();
    }
}

/// What each server supports, for the cluster version.
pub fn support(servers: &[Observed]) -> Vec<Support> {
    let of = |one: &Observed| {
        let newest = one.state.as_ref().ok().map(|state| state.cluster_versions.max);
        Support { newest, is_ready: one.is_serving() }
    };
    servers.iter().map(of).collect()
}

impl Leader {
    /// Returns when the next turn is due, if one is without a change.
    async fn turn(&mut self, leads: bool) -> Result<Option<Duration>, Status> {
        let node = self.machines.node.clone();
        let stored = Stored::read(&node)?;
        let plan = stored.plan.as_ref().filter(|plan| plan.has_work());
        self.retain(plan).await?;
        let can_rise = stored.version.version < CLUSTER_VERSIONS.max || stored.version.rises_at.is_some();
        if !leads || (plan.is_none() && !can_rise) {
            (self.seen, self.counted) = (None, None);
            return Ok(None);
        }
        let stored = Stored::read_latest(&node).await?;
        let plan = stored.plan.as_ref().filter(|plan| plan.has_work());
        let is_finished = plan.is_none_or(|plan| plan.finished.is_some());
        if is_finished && can_rise && self.raise(&stored).await? {
            return Ok(Some(Duration::ZERO));
        }
        if let Some(plan) = plan {
            let has_acted = self.advance(&stored, plan.clone()).await?;
            let is_slow = is_finished && plan.current.is_none();
            return Ok(Some(match (has_acted, is_slow) {
                (true, _) => Duration::ZERO,
                (false, true) => self.backoff.delay(),
                (false, false) => POLL_INTERVAL,
            }));
        }
        let left = stored.version.due_after().and_then(|due| due.checked_sub(self.age(stored.version)));
        Ok(Some(left.unwrap_or_else(|| self.backoff.delay())))
    }

    /// For how long this leader has seen the record as it is.
    fn age(&mut self, record: Record) -> Duration {
        self.counted.take_if(|(known, _)| *known != record);
        self.counted.get_or_insert_with(|| (record, Instant::now())).1.elapsed()
    }

    /// Every server keeps the plan's binaries while a machine may need them: any of them may come to lead.
    async fn retain(&self, plan: Option<&Plan>) -> Result<(), Status> {
        let manifest =
            plan.filter(|plan| plan.direction == Direction::Upgrade).and_then(|plan| plan.release.parse().ok());
        let digests = manifest.into_iter().flat_map(|it| it.binaries.into_values()).map(|it| it.sha256).collect();
        let host = self.machines.host.clone();
        coracle_tasks::spawn_blocking(move || host.retain_binaries(digests)).await.map_err(Status::internal)
    }

    /// Returns whether the record has changed.
    async fn raise(&mut self, stored: &Stored) -> Result<bool, Status> {
        let servers = self.machines.observe(self.machines.servers(), |_| Request::State).await;
        let plan = stored.plan.as_ref().filter(|plan| plan.leads_to(&stamp().version));
        let window = plan.map_or(ROLLBACK_WINDOW, |plan| Duration::from_secs(plan.rollback_window));
        let next = stored.version.next(&support(&servers), window, self.age(stored.version), Timestamp::now());
        stored.write(&self.machines.node, None, next).await?;
        if next.version != stored.version.version {
            tracing::info!(version = next.version, "the cluster version has risen");
        }
        Ok(next != stored.version)
    }

    /// Takes one step. Returns whether the next one can follow at once.
    async fn advance(&mut self, stored: &Stored, mut plan: Plan) -> Result<bool, Status> {
        let since =
            self.seen.filter(|(advanced, _)| *advanced == plan.advanced).map_or_else(Instant::now, |seen| seen.1);
        self.seen = Some((plan.advanced, since));
        let (all, node) = (self.machines.all()?, &self.machines.node);
        let names: BTreeSet<String> = all.iter().map(|machine| machine.name.clone()).gather();
        let request = |_: &Machine| match plan.direction {
            Direction::Upgrade => Request::Check { release: plan.release.clone(), architectures: Vec::new() },
            Direction::Undo | Direction::Rollback => Request::State,
        };
        let observed = self.machines.observe(step::relevant(&plan, all), request).await;
        let (now, mut restart) = (Timestamp::now(), None);
        match step::next(&plan, &observed, since.elapsed()) {
            Step::Wait(why) => {
                plan.report(&why);
                return stored.write_plan(node, &plan).await.map(|()| false);
            }
            Step::Copy(name, architecture) => return self.copy(stored, plan, name, architecture, &names).await,
            Step::Done(done) => plan.settle(&done),
            Step::Release => plan.current = None,
            Step::Fail(name, reason) => {
                tracing::warn!(machine = name, reason, "a machine failed in the upgrade");
                plan.fail(&name, &reason, &names, now);
            }
            Step::Retry(name, reason) => {
                tracing::warn!(machine = name, reason, "an agent lost its link during its trial");
                plan.retry(&name, &reason);
            }
            Step::Finish => {
                tracing::info!(version = plan.version, direction = ?plan.direction, "the upgrade has ended");
                plan.finished = Some(now);
                plan.report("");
            }
            Step::Restart(name) => {
                plan.report(&step::restarting(&name));
                restart = observed.into_iter().map(|one| one.machine).find(|machine| machine.name == name);
                plan.current = Some(name);
            }
        }
        plan.advanced = now;
        stored.write_plan(node, &plan).await?;
        let Some(machine) = restart else { return Ok(true) };
        let (release, attempt) = (plan.release.clone(), plan.attempt(&machine.name));
        let request = match plan.direction {
            Direction::Upgrade => Request::Install { release, plan: plan.id.clone(), attempt: attempt.clone() },
            Direction::Undo | Direction::Rollback => Request::Revert { attempt: attempt.clone() },
        };
        // Whether a request without a response has arrived shows in the next turn.
        if let Err(Fault::Refused(reason)) = self.machines.send(&machine, &request, &[]).await {
            let stored = Stored::read_latest(node).await?;
            if let Some(mut plan) = stored.plan.clone().filter(|plan| plan.attempt(&machine.name) == attempt) {
                plan.fail(&machine.name, &reason, &names, now);
                stored.write_plan(node, &plan).await?;
            }
        }
        Ok(false)
    }

    async fn copy(
        &self,
        stored: &Stored,
        mut plan: Plan,
        to: String,
        architecture: String,
        all: &BTreeSet<String>,
    ) -> Result<bool, Status> {
        let manifest = plan.release.parse().map_err(Status::internal)?;
        let is_here = manifest.binary(&architecture).is_ok_and(|binary| self.machines.host.has_binary(binary));
        let copied = if is_here {
            let transfer = Transfer { to: to.clone(), release: plan.release.clone(), architecture };
            self.machines
                .copy(&transfer)
                .await
                .map(|percent| format!("copying the binary to {to}: {} %", percent / 10 * 10))
        } else {
            let fetched = self.machines.fetch(&plan.release, &architecture).await;
            fetched.map(|()| "copying the binary to the leader".to_owned())
        };
        let is_recent = self.seen.is_some_and(|(_, since)| since.elapsed() < PROGRESS_INTERVAL);
        match &copied {
            Ok(activity) if *activity == plan.activity && is_recent => {}
            Ok(activity) => (plan.activity, plan.advanced) = (activity.clone(), Timestamp::now()),
            // The machine has refused the binary. Retrying would send it again and again.
            Err(status) if status.code() == StatusCode::CONFLICT.as_u16() => {
                tracing::warn!(machine = to, reason = status.message(), "a machine failed in the upgrade");
                plan.fail(&to, status.message(), all, Timestamp::now());
            }
            Err(status) => plan.report(status.message()),
        }
        stored.write_plan(&self.machines.node, &plan).await.map(|()| copied.is_ok())
    }
}
