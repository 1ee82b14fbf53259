//! An upgrade as commands show it.

use coracle_common::status::upgrade::{Phase, PlanView};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::machines::Observed;
use super::plan::{Direction, Plan, Stored};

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
        let plan = stored.plan.as_ref().map(|plan| plan.view(Timestamp::now()));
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

impl Plan {
    /// The plan as commands show it at `now`.
    pub fn view(&self, now: Timestamp) -> PlanView {
        PlanView {
            id: self.id.clone(),
            round: self.round,
            version: self.version.clone(),
            phase: match (self.direction, self.finished) {
                (Direction::Upgrade, None) => Phase::Upgrading,
                (Direction::Upgrade, Some(_)) => Phase::Upgraded,
                (_, None) => Phase::RollingBack,
                (_, Some(_)) => Phase::RolledBack,
            },
            stuck: self.is_stuck(now),
            started: self.started,
            snapshot: self.snapshot.clone(),
            activity: self.activity.clone(),
            pending: self.pending.iter().cloned().collect(),
            failures: self.failures.clone(),
        }
    }
}
