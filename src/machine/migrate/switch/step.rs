//! The steps of a migration. The journal names a step before it begins, so each must tolerate a repetition.

use serde::{Deserialize, Serialize};

/// The steps up to [`Step::Migrated`] are ordered by progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    Prepare,
    ImportImages,
    Gather,
    Freeze,
    Seed,
    /// Writing this step to the journal commits the machine.
    StopK3s,
    AwaitServers,
    StopContainers,
    CleanNetwork,
    StartCoracle,
    AwaitApplications,
    Migrated,

    RollBack,
    RolledBack,

    GatherRevert,
    /// Writing this step to the journal commits the revert.
    StopCoracle,
    Snapshot,
    AwaitMachines,
    CleanUp,
    StartK3s,
    AwaitK3s,
    Reverted,

    Release,
    RemoveK3s,
    Finished,
}

impl Step {
    /// What the machine is doing.
    pub fn description(self) -> &'static str {
        match self {
            Step::Prepare => "writing Coracle's configuration and service",
            Step::ImportImages => "copying images from containerd",
            Step::Gather | Step::GatherRevert => "checking that the machines are prepared",
            Step::Freeze => "copying k3s's datastore and blocking writes to it",
            Step::Seed => "copying the cluster's objects",
            Step::StopK3s => "disabling k3s",
            Step::AwaitServers => "checking that every k3s server is disabled",
            Step::StopContainers => "stopping k3s's containers",
            Step::CleanNetwork => "removing k3s's network links and rules",
            Step::StartCoracle => "starting Coracle",
            Step::AwaitApplications => "waiting for the pods that were Ready",
            Step::Migrated => "this machine has moved to Coracle, and can go back",
            Step::RollBack => "undoing the preparation",
            Step::RolledBack => "the migration was undone before the switch; this machine runs k3s",
            Step::StopCoracle => "stopping Coracle and its pods",
            Step::Snapshot => "saving a snapshot of Coracle",
            Step::AwaitMachines => "checking that Coracle has stopped on every machine",
            Step::CleanUp => "removing Coracle's service, network links and rules",
            Step::StartK3s => "starting k3s",
            Step::AwaitK3s => "waiting for k3s and the pods that were Ready",
            Step::Reverted => "this machine runs k3s again",
            Step::Release => "ending the migration in the cluster",
            Step::RemoveK3s => "removing k3s's files",
            Step::Finished => "the migration of this machine is finished",
        }
    }

    /// The step after a success; `None` where nothing happens without a request.
    pub fn next(self, is_first: bool) -> Option<Step> {
        Some(match self {
            Step::Prepare => Step::ImportImages,
            Step::ImportImages => Step::Gather,
            Step::Gather if is_first => Step::Freeze,
            Step::Freeze => Step::Seed,
            Step::Gather | Step::Seed => Step::StopK3s,
            Step::StopK3s => Step::AwaitServers,
            Step::AwaitServers => Step::StopContainers,
            Step::StopContainers => Step::CleanNetwork,
            Step::CleanNetwork => Step::StartCoracle,
            Step::StartCoracle => Step::AwaitApplications,
            Step::AwaitApplications => Step::Migrated,
            Step::RollBack => Step::RolledBack,
            Step::GatherRevert => Step::StopCoracle,
            Step::StopCoracle if is_first => Step::Snapshot,
            Step::StopCoracle | Step::Snapshot => Step::AwaitMachines,
            Step::AwaitMachines => Step::CleanUp,
            Step::CleanUp => Step::StartK3s,
            Step::StartK3s => Step::AwaitK3s,
            Step::AwaitK3s => Step::Reverted,
            Step::Release => Step::RemoveK3s,
            Step::RemoveK3s => Step::Finished,
            Step::Migrated | Step::RolledBack | Step::Reverted | Step::Finished => return None,
        })
    }

    /// Whether nothing happens without a request.
    pub fn is_idle(self) -> bool {
        self.next(true).is_none()
    }

    /// Whether only one distribution is left on the machine.
    pub fn is_final(self) -> bool {
        self.is_idle() && self != Step::Migrated
    }

    /// Whether it belongs to a rollback or a revert.
    pub fn leads_back(self) -> bool {
        (Step::RollBack..=Step::Reverted).contains(&self)
    }
}
