//! How far an upgrade is.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::findings::{Code, Finding, Reference};

/// Machines that one line names.
const NAMED: usize = 5;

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

/// The plan of an upgrade, without the release.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlanView {
    /// The id of the plan.
    pub id: String,
    /// The round of the plan.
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

/// A machine that stayed on its binary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Its name.
    pub machine: String,
    /// The cause.
    pub reason: String,
}

impl PlanView {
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
