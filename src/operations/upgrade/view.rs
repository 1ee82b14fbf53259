//! An upgrade as commands show it.

use coracle_common::findings::{Code, Finding, Reference};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::machines::Observed;
use super::plan::{Direction, Failure, Plan, Stored};

/// Machines that one line names.
const NAMED: usize = 5;

/// The response to `coracle upgrade --status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpgradeView {
    /// The cluster version.
    pub cluster_version: u32,
    /// The end of the rollback window, if a newer cluster version is due.
    pub rises_at: Option<Timestamp>,
    /// The latest upgrade.
    pub plan: Option<PlanView>,
    /// The machines, if they were requested.
    #[serde(default)]
    pub machines: Vec<MachineView>,
}

/// How far a plan is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// Machines get the release.
    Upgrading,
    /// All have it, but for those that are pending or have failed.
    Upgraded,
    /// Machines go back.
    RollingBack,
    /// All have, but for those that are pending or have failed.
    RolledBack,
}

/// A [`Plan`] without the release.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlanView {
    /// [`Plan::id`].
    pub id: String,
    /// [`Plan::round`].
    pub round: u32,
    /// The version of the release.
    pub version: String,
    /// How far it is.
    pub phase: Phase,
    /// It has not advanced for longer than any step takes.
    pub stuck: bool,
    /// When it began.
    pub started: Timestamp,
    /// The snapshot from before, as `SERVER:PATH`.
    pub snapshot: String,
    /// What the leader does or waits for.
    pub activity: String,
    /// The machines that are still to be visited.
    pub pending: Vec<String>,
    /// What went wrong.
    pub failures: Vec<Failure>,
}

/// A machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineView {
    /// Its name.
    pub name: String,
    /// Whether it is a server.
    pub server: bool,
    /// As releases name it.
    pub architecture: Option<String>,
    /// The version that it runs.
    pub version: Option<String>,
    /// The version that it can go back to.
    pub previous: Option<String>,
    /// `ready`, `on trial`, or what is wrong.
    pub state: String,
}

impl UpgradeView {
    /// Without machines.
    pub fn of(stored: &Stored) -> UpgradeView {
        let (cluster_version, rises_at) = (stored.version.version, stored.version.rises_at);
        let plan = stored.plan.as_ref().map(|plan| PlanView::of(plan, Timestamp::now()));
        UpgradeView { cluster_version, rises_at, plan, machines: Vec::new() }
    }
}

impl MachineView {
    /// From its response.
    pub fn of(one: &Observed) -> MachineView {
        let state = one.state.as_ref().ok();
        MachineView {
            name: one.machine.name.clone(),
            server: one.machine.member.is_some(),
            architecture: one.architecture().map(str::to_owned),
            version: state.map(|state| state.version.clone()),
            previous: state.and_then(|state| Some(state.previous.as_ref()?.version.clone())),
            state: match &one.state {
                Ok(state) if state.busy => "on trial".to_owned(),
                Ok(state) => state.why_unhealthy().unwrap_or("ready").to_owned(),
                Err(fault) => fault.to_string(),
            },
        }
    }
}

impl PlanView {
    /// As of `now`.
    pub fn of(plan: &Plan, now: Timestamp) -> PlanView {
        PlanView {
            id: plan.id.clone(),
            round: plan.round,
            version: plan.version.clone(),
            phase: match (plan.direction, plan.finished) {
                (Direction::Upgrade, None) => Phase::Upgrading,
                (Direction::Upgrade, Some(_)) => Phase::Upgraded,
                (_, None) => Phase::RollingBack,
                (_, Some(_)) => Phase::RolledBack,
            },
            stuck: plan.is_stuck(now),
            started: plan.started,
            snapshot: plan.snapshot.clone(),
            activity: plan.activity.clone(),
            pending: plan.pending.iter().cloned().collect(),
            failures: plan.failures.clone(),
        }
    }

    /// Whether the leader has left only agents that cannot be visited now.
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Upgraded | Phase::RolledBack)
    }

    /// Whether `coracle status` mentions it.
    pub fn is_open(&self) -> bool {
        !self.is_finished() || !self.pending.is_empty() || !self.failures.is_empty()
    }

    /// One line.
    pub fn summary(&self) -> String {
        let phase = match self.phase {
            Phase::Upgrading => "upgrading to",
            Phase::Upgraded => "upgraded to",
            Phase::RollingBack => "rolling back from",
            Phase::RolledBack => "rolled back from",
        };
        let mut line = format!("{phase} {}", self.version);
        if !self.activity.is_empty() {
            line = format!("{line}: {}", self.activity);
        } else if self.is_finished() && !self.pending.is_empty() {
            let more = if self.pending.len() > NAMED { ", ..." } else { "" };
            let names = self.pending[..self.pending.len().min(NAMED)].join(", ");
            line = format!("{line}; these agents follow when they are back: {names}{more}");
        }
        line
    }

    /// For `coracle status`.
    pub fn problems(&self) -> Vec<Finding> {
        let failed = self.failures.iter().map(|Failure { machine, reason }| {
            Finding::coded(
                Code::UpgradeFailed,
                format!("the upgrade to {} or its rollback failed on {machine}: {reason}", self.version),
                "correct the cause and repeat the command; `coracle upgrade --finalize` dismisses this",
            )
            .about(Reference::node(machine))
        });
        let stuck = self.stuck.then(|| {
            Finding::coded(
                Code::UpgradeStuck,
                format!("the upgrade is stuck while {}", self.summary()),
                "start that machine, or remove it from the cluster; `coracle upgrade --rollback` takes the others back",
            )
        });
        failed.chain(stuck).collect()
    }
}
