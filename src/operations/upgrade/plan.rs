//! The record of the latest upgrade. Leaders of two releases continue each other's work from it, so fields are only ever added.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use coracle_apimachinery::status::Status;
use coracle_common::status::upgrade::Failure;
use coracle_common::upgrade::protocol::Attempt;
use coracle_common::upgrade::release::Signed;
use coracle_raft::Node;
use coracle_store::{Compare, Op, Txn};
use http::StatusCode;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::cluster_version::{self, Record};

/// What the keys of the plan and of the cluster version begin with.
pub const PREFIX: &str = "/coracle/upgrade/";
const PLAN: &str = "/coracle/upgrade/plan";
/// Failures that are kept.
const MAX_FAILURES: usize = 32;
/// Further trials of an agent that was cut off. The binary itself may be what breaks the link.
const MAX_RETRIES: u32 = 2;
/// Bytes that are kept of a machine's text.
const MAX_TEXT: usize = 512;
/// A plan is stuck when it has not advanced for this long, on top of the trial's timeout.
const STUCK_AFTER: Duration = Duration::from_secs(120);

/// Where the machines are taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Direction {
    /// To the release.
    Upgrade,
    /// A machine has failed: those that this plan upgraded go back.
    Undo,
    /// By the administrator's command: all that run the release go back.
    Rollback,
}

/// An upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    /// Random.
    pub id: String,
    /// The incarnation of the cluster in which it was stored.
    pub incarnation: Option<u64>,
    /// The version of the release.
    pub version: String,
    /// The release.
    pub release: Signed,
    /// Where the machines are taken.
    pub direction: Direction,
    /// Machines that run a newer version get the release, too.
    pub allow_downgrade: bool,
    /// How often the direction was set; a machine's failure in an earlier round does not count.
    pub round: u32,
    /// Seconds that a machine has to become healthy. It never adapts to slow hardware, because the machine, its guard and the
    /// leader must agree on it.
    pub trial_timeout: u64,
    /// Seconds between the end of the upgrade and the rise of the cluster version.
    pub rollback_window: u64,
    /// The snapshot from before, as `SERVER:PATH`.
    pub snapshot: String,
    /// When it began.
    pub started: Timestamp,
    /// When it last advanced.
    pub advanced: Timestamp,
    /// When only agents that are offline or not Ready were left. They catch up afterwards.
    pub finished: Option<Timestamp>,
    /// The machines that are still to be visited.
    pub pending: BTreeSet<String>,
    /// The machine that restarts. It is stored before the request is sent, so that a new leader waits for it.
    pub current: Option<String>,
    /// What the leader does or waits for.
    pub activity: String,
    /// What went wrong.
    pub failures: Vec<Failure>,
    /// How many trials each pending agent has lost to its link in this round.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub retries: BTreeMap<String, u32>,
}

/// Both records, read together so that a rollback and the rise of the cluster version exclude each other.
#[derive(Clone, Debug)]
pub struct Stored {
    /// None before the first upgrade.
    pub plan: Option<Plan>,
    /// The cluster version.
    pub version: Record,
    revisions: (u64, u64),
}

impl Plan {
    /// The terms of a machine's next trial.
    pub fn attempt(&self, machine: &str) -> Attempt {
        let retry = self.retries.get(machine).map(|count| format!("-{count}")).unwrap_or_default();
        Attempt { id: format!("{}-{}{retry}", self.id, self.round), timeout: self.trial_timeout }
    }

    /// What is left of the plan in this incarnation. A restored snapshot or a reset brings back a plan whose machines
    /// have changed since, so none of its work is resumed.
    pub fn within(mut self, incarnation: Option<u64>) -> Option<Plan> {
        if self.incarnation.zip(incarnation).is_some_and(|(stored, current)| stored != current) {
            self.finished?;
            (self.incarnation, self.pending, self.current) = (incarnation, BTreeSet::new(), None);
            self.activity.clear();
        }
        Some(self)
    }

    /// Whether machines are still to be visited, or the plan is to be finished.
    pub fn has_work(&self) -> bool {
        self.finished.is_none() || !self.pending.is_empty()
    }

    /// Whether it has not advanced for longer than any step takes.
    pub fn is_stuck(&self, now: Timestamp) -> bool {
        let limit = Duration::from_secs(self.trial_timeout).saturating_add(STUCK_AFTER);
        self.finished.is_none() && Duration::try_from(now.duration_since(self.advanced)).is_ok_and(|idle| idle > limit)
    }

    /// Sets [`Plan::activity`].
    pub fn report(&mut self, activity: &str) {
        self.activity = bounded(activity);
    }

    /// Begins another round, in which these machines are visited.
    pub fn turn(&mut self, direction: Direction, pending: BTreeSet<String>, now: Timestamp) {
        (self.direction, self.pending, self.advanced, self.finished) = (direction, pending, now, None);
        self.round += 1;
        self.retries.clear();
        self.activity.clear();
    }

    /// Records that these machines need no further visit.
    pub fn settle(&mut self, done: &BTreeSet<String>) {
        self.pending.retain(|name| !done.contains(name));
        self.retries.retain(|name, _| !done.contains(name));
        // No later step would replace the activity.
        if !self.has_work() {
            self.activity.clear();
        }
    }

    /// Records a failure. In an unfinished upgrade it takes back those of `all` machines that were visited. An agent that fails
    /// while it catches up, perhaps weeks later, concerns only itself.
    pub fn fail(&mut self, machine: &str, reason: &str, all: &BTreeSet<String>, now: Timestamp) {
        self.give_up(machine, reason);
        if self.direction == Direction::Upgrade && self.finished.is_none() {
            self.turn(Direction::Undo, all - &self.pending, now);
        }
    }

    /// Gives an agent that was cut off another trial. After the last one it fails alone.
    pub fn retry(&mut self, agent: &str, reason: &str) {
        let count = self.retries.entry(agent.to_owned()).or_default();
        *count += 1;
        if *count > MAX_RETRIES {
            self.give_up(agent, reason);
        }
    }

    /// Whether it takes, or has taken, the cluster to this version.
    pub fn leads_to(&self, version: &str) -> bool {
        self.direction == Direction::Upgrade && self.version == version
    }

    fn give_up(&mut self, machine: &str, reason: &str) {
        if self.failures.len() < MAX_FAILURES {
            self.failures.push(Failure { machine: machine.to_owned(), reason: bounded(reason) });
        }
        self.settle(&BTreeSet::from([machine.to_owned()]));
        self.current.take_if(|current| current == machine);
    }
}

fn bounded(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT)].to_owned()
}

impl Stored {
    /// As this server's store has them.
    ///
    /// # Errors
    /// A record cannot be read.
    pub fn read(node: &Node) -> Result<Stored, Status> {
        let store = node.store();
        let read = || -> anyhow::Result<Stored> {
            let (version, version_revision) = Record::read(store)?;
            let row = store.get(PLAN.as_bytes())?;
            let plan = row.as_ref().map(|row| serde_json::from_slice::<Plan>(&row.value)).transpose();
            let plan = plan.context("read the upgrade plan")?.and_then(|plan| plan.within(node.cluster()));
            let revisions = (row.map_or(0, |row| row.mod_revision), version_revision);
            Ok(Stored { plan, version, revisions })
        };
        read().map_err(|error| Status::internal(format!("{error:#}")))
    }

    /// With every change that was acknowledged before this call.
    ///
    /// # Errors
    /// There is no leader, or a record cannot be read.
    pub async fn read_latest(node: &Node) -> Result<Stored, Status> {
        node.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Stored::read(node)
    }

    /// Stores the plan. An unfinished plan stops the clock of the cluster version.
    ///
    /// # Errors
    /// As [`Stored::write`].
    pub async fn write_plan(&self, node: &Node, plan: &Plan) -> Result<(), Status> {
        let version = if plan.finished.is_some() { self.version } else { Record::at(self.version.version) };
        self.write(node, Some(plan), version).await
    }

    /// Stores what differs, unless either record has changed since it was read.
    ///
    /// # Errors
    /// 409 when one has, 503 without a leader.
    pub async fn write(&self, node: &Node, plan: Option<&Plan>, version: Record) -> Result<(), Status> {
        let key = |key: &'static str| Bytes::from_static(key.as_bytes());
        let mut then = Vec::new();
        if let Some(plan) = plan.filter(|plan| self.plan.as_ref() != Some(plan)) {
            let value = serde_json::to_vec(plan).map_err(Status::internal)?.into();
            then.push(Op::Put { key: key(PLAN), value, lease: 0 });
        }
        if version != self.version {
            then.push(version.put().map_err(Status::internal)?);
        }
        if then.is_empty() {
            return Ok(());
        }
        let compare = vec![
            Compare::ModRevision { key: key(PLAN), equals: self.revisions.0 },
            Compare::ModRevision { key: key(cluster_version::RECORD), equals: self.revisions.1 },
        ];
        let response = node.txn(Txn { compare, then, or_else: Vec::new() }).await;
        match response.map_err(|error| Status::unavailable(error.to_string()))?.succeeded {
            true => Ok(()),
            false => Err(conflict("the state of the upgrade has just changed: repeat the command")),
        }
    }
}

/// A 409.
pub(super) fn conflict(why: impl Into<String>) -> Status {
    Status::new(StatusCode::CONFLICT, "Conflict", why)
}
