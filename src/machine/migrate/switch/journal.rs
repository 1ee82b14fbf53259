//! The durable state of this machine's migration. Only the worker writes it; commands leave a [`Request`] and restart the worker.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::applications::ReadyPod;
use super::files::{self, FileError};
use super::machines::Offer;
use super::rendezvous::Secret;
use super::step::Step;
use crate::datastore::Datastore;
use crate::installation::{Installation, Role};
use crate::runs::Completed;

/// Holds the journal, the log, the gate and k3s's scripts. Only root can enter it.
pub const DIRECTORY: &str = "/var/lib/coracle-migration";
const JOURNAL: &str = "/var/lib/coracle-migration/journal.json";
/// Not on disk: the request of a command that was killed must not take effect at the next boot.
const REQUEST: &str = "/run/coracle-migration-request.json";
/// Failures of a step after which it is no longer assumed to pass by itself.
pub const ATTEMPTS: u32 = 3;

/// The state of a migration.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Journal {
    pub step: Step,
    /// The furthest step towards Coracle that has begun.
    pub reached: Step,
    pub k3s: Installation,
    pub offer: Offer,
    /// The API port of the first server.
    pub address: SocketAddr,
    pub secret: Secret,
    /// The join token; the first server has none.
    pub token: Option<String>,
    pub allowed_drivers: Vec<String>,
    /// For the start of a distribution, and for its pods.
    pub timeout: Duration,
    pub progress: Progress,
}

/// What the steps record.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Progress {
    /// On the first server: the other servers.
    pub servers: BTreeSet<String>,
    /// On the first server: the other machines.
    pub machines: BTreeSet<String>,
    /// On the first server: k3s's datastore, unless it is external.
    pub datastore: Option<Datastore>,
    /// On a server: the uid of the Namespace `kube-system`, which identifies the cluster.
    pub cluster_uid: Option<String>,
    /// The machines that the current step waits for.
    pub missing: BTreeSet<String>,
    /// The machines that have reported their stop in the current step.
    pub stopped: BTreeSet<String>,
    /// The machines that the user has declared to be off.
    pub without: BTreeSet<String>,
    /// Coracle has served the API, so the kubelet and the pods of this machine may have its state.
    pub has_seen_coracle: bool,
    /// On the first server: what k3s must not repeat.
    pub completed_runs: Vec<Completed>,
    /// The changes on which volumes depend and which a revert may lose; `None` if the user accepts any.
    pub confirmed: Option<BTreeSet<String>>,
    /// The drivers and claims whose data the user allows to be stale after this revert.
    pub accepted_storage: BTreeSet<String>,
    pub pods: Vec<ReadyPod>,
    /// Bytes of k3s's processes.
    pub memory: u64,
    /// When the containers began to stop, in seconds since the epoch.
    pub stopped_at: Option<i64>,
    /// The user has repeated the wait for the pods, so the time at which they became Ready is unknown.
    pub waits_again: bool,
    /// Paths of volumes, which `--finish` keeps.
    pub volumes: Vec<PathBuf>,
    /// The user wants this machine to stop waiting for others.
    pub is_cancelled: bool,
    /// Failures of the current step, and the last of them.
    pub failures: u32,
    pub error: Option<String>,
    /// Why the outcome is not the requested one.
    pub problem: Option<String>,
}

/// What a command wants of the worker.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Begin(Box<Journal>),
    Await {
        timeout: Duration,
    },
    Revert {
        without: Vec<String>,
        timeout: Duration,
        confirmed: Option<BTreeSet<String>>,
        #[serde(default)]
        accepted_storage: BTreeSet<String>,
    },
    CancelRevert,
    /// From the standby: go back, unless that could discard a write.
    Abandon,
    Finish {
        volumes: Vec<PathBuf>,
    },
}

impl Journal {
    /// The journal of this machine, if it has one.
    pub fn load() -> Result<Option<Journal>, FileError> {
        load(JOURNAL)
    }

    pub fn save(&self) -> Result<(), FileError> {
        save(JOURNAL, self)
    }

    /// Whether the migration of the cluster began on this machine.
    pub fn is_first(&self) -> bool {
        self.offer.first == self.k3s.node_name
    }

    pub fn is_server(&self) -> bool {
        self.k3s.role == Role::Server
    }

    /// Whether Coracle may have run here.
    pub fn has_started(&self) -> bool {
        self.reached >= Step::StartCoracle
    }

    /// Whether k3s may be frozen, and Coracle cannot have accepted a write. Coracle's own controllers write as soon as it starts.
    pub fn can_thaw_unattended(&self) -> bool {
        self.is_first() && self.reached >= Step::Freeze && !self.has_started() && !self.step.is_final()
    }

    /// The command for the other machines.
    pub fn join_command(&self) -> String {
        // Shells expand the brackets of an IPv6 address.
        let quote = if self.address.is_ipv6() { "'" } else { "" };
        format!("sudo coracle migrate --join {quote}{}{quote} --secret {}", self.address, self.secret.text())
    }

    /// The command for a revert, which also suits an agent that has no journal.
    pub fn revert_command(&self) -> String {
        self.join_command().replace("--join", "--revert --join")
    }

    /// Whether this is an agent that has never begun to move, and only takes part in the revert.
    pub fn only_reverts(&self) -> bool {
        self.reached == Step::Prepare && self.progress.has_seen_coracle
    }

    /// Whether k3s's containers have run under Coracle's control plane. A revert stops them too: k3s may place their pods
    /// elsewhere, and their watches would wait for resource versions that it never reaches.
    pub fn has_stale_containers(&self) -> bool {
        self.step >= Step::StopCoracle && self.progress.has_seen_coracle && !self.has_started()
    }

    /// Ends a revert that is not committed.
    pub fn stay(&mut self, reason: Option<String>) {
        self.progress.problem = reason.map(|reason| format!("the revert was cancelled: {reason}"));
        self.enter(if self.only_reverts() { Step::RollBack } else { self.reached });
    }

    pub fn enter(&mut self, step: Step) {
        self.step = step;
        // A cancellation that came too late must not apply to a later wait.
        self.progress.is_cancelled &= step == Step::RollBack;
        if step <= Step::Migrated {
            self.reached = step;
            // They apply to one revert.
            self.progress.without.clear();
        }
        let progress = &mut self.progress;
        (progress.failures, progress.error) = (0, None);
        progress.missing.clear();
        progress.stopped.clear();
        if step.is_final() {
            // They hold credentials.
            self.token = None;
            self.k3s.arguments.clear();
            self.k3s.environment.clear();
        }
    }

    /// Continues with `step` instead of what was requested.
    pub fn abandon(&mut self, step: Step, problem: String) {
        self.progress.problem = Some(problem);
        self.enter(step);
    }

    /// The first server may rely on a machine that waits for it, so such a machine cannot decide alone.
    fn can_roll_back(&self) -> bool {
        self.step < if self.is_first() { Step::StopK3s } else { Step::Gather }
    }

    /// Records a failure of the current step, which is repeated unless going back loses nothing.
    pub fn fail(&mut self, error: String) {
        self.progress.failures = self.progress.failures.saturating_add(1);
        if self.can_roll_back() {
            self.abandon(Step::RollBack, error);
        } else if self.is_first() && self.step < Step::StartCoracle && self.progress.failures >= ATTEMPTS {
            self.abandon(Step::StopCoracle, error);
        } else {
            self.progress.error = Some(error);
        }
    }

    /// The state with which a worker starts. A request that does not fit the journal has lost a race with another command.
    pub fn resume(stored: Option<Journal>, request: Option<Request>) -> Option<Journal> {
        let (mut journal, request) = match (stored, request) {
            (stored, Some(Request::Begin(new))) if stored.as_ref().is_none_or(|old| old.step.is_final()) => {
                return Some(*new);
            }
            (stored, request) => (stored?, request),
        };
        match request {
            Some(Request::Revert { without, timeout, confirmed, accepted_storage }) => {
                journal.progress.accepted_storage = accepted_storage;
                journal.progress.confirmed = confirmed;
                journal.timeout = timeout;
                journal.revert(without);
            }
            Some(Request::Abandon) if journal.can_thaw_unattended() && !journal.step.leads_back() => {
                let problem = format!("the migration stopped running while {}", journal.step.description());
                journal.revert(Vec::new());
                journal.progress.problem = Some(problem);
            }
            Some(Request::Await { timeout }) if journal.step == Step::Migrated => {
                (journal.timeout, journal.progress.waits_again, journal.progress.problem) = (timeout, true, None);
                journal.enter(Step::StartCoracle);
            }
            Some(Request::CancelRevert) if journal.step == Step::GatherRevert => journal.progress.is_cancelled = true,
            Some(Request::Finish { volumes }) if journal.step == Step::Migrated => {
                (journal.progress.volumes, journal.progress.problem) = (volumes, None);
                journal.enter(Step::Release);
            }
            // The k3s of an agent cannot start again once the servers have moved.
            _ if journal.can_roll_back() && journal.is_server() => {
                journal.abandon(Step::RollBack, format!("interrupted while {}", journal.step.description()));
            }
            // A rollback that a full disk kept out of the journal may have removed the preparation.
            _ if journal.step == Step::ImportImages => journal.enter(Step::Prepare),
            _ => {}
        }
        Some(journal)
    }

    fn revert(&mut self, without: Vec<String>) {
        self.progress.without.extend(without);
        (self.progress.problem, self.progress.failures) = (None, 0);
        match self.step {
            _ if self.can_roll_back() => self.enter(Step::RollBack),
            Step::Gather => self.progress.is_cancelled = true,
            Step::GatherRevert => self.progress.is_cancelled = false,
            step if step > Step::Migrated => {}
            _ if self.is_first() && !self.has_started() => self.enter(Step::StopCoracle),
            _ => self.enter(Step::GatherRevert),
        }
    }
}

impl Request {
    pub fn load() -> Result<Option<Request>, FileError> {
        load(REQUEST)
    }

    pub fn save(&self) -> Result<(), FileError> {
        save(REQUEST, self)
    }

    /// Whether the worker has yet to enter one in the journal.
    pub fn is_pending() -> bool {
        Path::new(REQUEST).exists()
    }

    pub fn remove() -> Result<(), FileError> {
        files::remove(REQUEST.as_ref())
    }
}

fn load<T: DeserializeOwned>(path: &str) -> Result<Option<T>, FileError> {
    let parsed = files::read(path.as_ref())?.map(|json| serde_json::from_slice(&json)).transpose();
    parsed.map_err(|error| files::failed("parse", path.as_ref())(error.into()))
}

fn save(path: &str, value: &impl Serialize) -> Result<(), FileError> {
    let json = serde_json::to_vec(value).map_err(|error| files::failed("encode", path.as_ref())(error.into()))?;
    files::write(path.as_ref(), &json, 0o600)
}
