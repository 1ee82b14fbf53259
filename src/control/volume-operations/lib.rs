//! Backups, restores and moves of the volumes that are directories of nodes. The leader directs them; nodes copy, and Jobs run restic.
//!
//! An operation is a ConfigMap that a command or the schedule has created. It runs as one function, from its start in every
//! attempt and under every leader. That is safe because its work is hidden until one write to the PersistentVolume makes it count.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`settings`] | the server's configuration |
//! | [`record`] | operations, the state of the repository and grants, as ConfigMaps |
//! | [`volume`] | a volume with its claim, and what its annotations record |
//! | [`host`], [`skipped`] | `local` and `hostPath` volumes; why a claim is not backed up |
//! | `runner`, `due` | which operation runs next; which are to be created |
//! | `cluster`, `pods` | the caches, and the pods of a claim |
//! | `run`, `node` | one operation: attempts, progress, workspaces on nodes |
//! | `repository`, `job`, `restic` | the credentials, the Job of a command, and its run |
//! | [`catalog`] | the backups in the repository: their tags, the choice of one, retention |
//! | `backup`, `hooks`, `maintenance` | backups; Velero's hooks; the daily check and pruning |
//! | `turns`, `exclusion` | what concurrent backups share; how they alternate with the maintenance |
//! | `usage`, `space` | the limit of a namespace in the repository; the free space that uploads share |
//! | `batch` | the confirmation of several backups by one command |
//! | `restore`, `fill`, `moving`, `recovery` | the operations that give a claim other data or another node |
//! | `switch`, `former` | their common end; the folders that they leave |
//! | [`replicated`], `health` | what the operations know about replicated volumes; their findings |
//! | `replication` | the controller of replicated volumes, which has tasks of its own |
//! | `workloads` | the pods that stopped workloads would create |
//! | `placement` | which nodes admit the pods of a claim |
//! | `locks` | which locks of the repository may be removed |
//! | `repair` | checks, and the repair of damage |
//! | `restorable` | the status of each volume, by what the repository holds |
//! | `doubt` | what the choice of a backup passes over |
//! | `survivors` | data that is newer than the backup of a deleted claim |
//! | [`unclaimed`] | the backups of claims that a restored snapshot lacks |
//! | `fallback` | when a recovery may replace a volume by its backup |
//! | `expectation` | what a node is told about the volumes that it should have |
//! | `refusal` | why an operation cannot be done |
//! | [`inventory`], [`problems`] | what reports read; findings and metrics |
//! | [`coverage`] | which claims a recovery would bring back, and to which time |
//! | `interruptions` | tests that interrupt the operations at every request |
//!
//! The one task waits until backups are configured or an operation exists, and then runs until the term ends.
#![forbid(unsafe_code)]

mod backup;
mod batch;
pub mod catalog;
mod cluster;
pub mod coverage;
mod doubt;
mod due;
mod exclusion;
mod expectation;
mod fallback;
mod fill;
mod former;
mod health;
mod hooks;
pub mod host;
#[cfg(test)]
mod interruptions;
pub mod inventory;
mod job;
mod locks;
mod maintenance;
mod moving;
mod node;
mod placement;
mod pods;
pub mod problems;
pub mod record;
mod recovery;
mod refusal;
mod repair;
pub mod replicated;
mod replication;
mod repository;
mod restic;
mod restorable;
mod restore;
mod run;
mod runner;
pub mod settings;
pub mod skipped;
mod space;
mod survivors;
mod switch;
#[cfg(test)]
mod testing;
mod turns;
pub mod unclaimed;
mod usage;
pub mod volume;
mod workloads;

use std::sync::Arc;

use coracle_controller_runtime::Term;
pub use coracle_volume_types::Repository;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

pub use self::fill::RESTORE_AT;
use self::settings::Settings;

/// What the operations need of the server that leads.
pub trait Host: Send + Sync {
    /// Returns once it is known whether this is a drill.
    fn situation(&self) -> BoxFuture<'_, Situation>;

    /// The configured repository. Blocks.
    ///
    /// # Errors
    /// The settings are invalid.
    fn repository(&self) -> Result<Repository, String>;

    /// Whether the bucket is known to hold no repository.
    fn lacks_bucket_repository(&self) -> BoxFuture<'_, bool>;

    /// Whether this server sees a mount point without its disk at the folder of the repository. This blocks.
    fn is_disk_absent(&self, folder: &str) -> bool;

    /// The voting members of the cluster, with witnesses.
    fn voters(&self) -> usize;

    /// Whether the cluster version allows replicated volumes now.
    fn allows_replication(&self) -> bool;

    /// The [`Situation::recovery`] is recorded in the cluster.
    fn forget_recovery(&self);
}

/// The cluster and the server.
#[derive(Clone, Default)]
pub struct Situation {
    /// Changes with every restore or reset of the cluster's state.
    pub incarnation: u64,
    /// A copy of a cluster that still runs, which must not change the repository.
    pub is_drill: bool,
    /// The name of this server's node.
    pub node: String,
    /// This server has just restored a snapshot.
    pub recovery: Option<Recovery>,
}

/// What `coracle snapshot restore` leaves for the next start.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Recovery {
    /// No cluster was in the data directory, so the former servers are lost.
    pub is_new_machine: bool,
    /// How long nodes may take to return with their volumes.
    pub wait_seconds: u64,
    /// The administrator has declared that the nodes which do not return in that time are lost.
    #[serde(default)]
    pub gives_up_nodes: bool,
    /// That beside the snapshot, by the command's flags.
    pub repository: Option<Repository>,
}

/// Runs the operations for a term of leadership.
pub fn start(term: &Term, settings: &Settings, host: Arc<dyn Host>) {
    // Its Jobs mount any folder of any node, so a role of its own would restrict nothing.
    let api = term.api_as("system:apiserver");
    let (events, settings) = (term.recorder.events(&api, "volume-operations"), settings.clone());
    let replication = (api.clone(), term.recorder.events(&api, "volume-replication"), settings.clone(), host.clone());
    term.start_task("volume-replication", move || {
        let (api, events, settings, host) = replication.clone();
        replication::run(api, events, settings, host).boxed()
    });
    term.start_task("volume-operations", move || {
        runner::run(api.clone(), events.clone(), settings.clone(), host.clone()).boxed()
    });
}
