//! All that the steps do outside their own process. Tests run them against a model of it.

use std::io;
use std::path::Path;

use coracle_apimachinery::client::Client;
use futures::future::LocalBoxFuture;

use super::Worker;
use crate::source::{Source, SourceError};
use crate::switch::journal::Journal;
use crate::switch::rendezvous::{Decision, Distribution, Report};

/// A machine, and its connections to the others.
pub(super) trait Host: Send + Sync {
    fn perform<'a>(&'a self, worker: &'a Worker, action: Action) -> LocalBoxFuture<'a, anyhow::Result<()>>;

    fn save(&self, journal: &Journal) -> anyhow::Result<()>;

    fn log(&self, text: &str);

    /// The steps read the node's secret and the inventory there.
    fn data_dir(&self) -> &Path;

    fn is_k3s_started(&self, journal: &Journal) -> bool;

    fn client(&self, journal: &Journal, endpoint: Endpoint) -> Client;

    /// k3s's API on this server.
    fn source<'a>(&'a self, journal: &'a Journal) -> LocalBoxFuture<'a, Result<Source, SourceError>>;

    /// `None` while the first server cannot decide.
    fn is_token_accepted<'a>(&'a self, journal: &'a Journal) -> LocalBoxFuture<'a, Option<bool>>;

    /// Opens the rendezvous on the API port.
    fn listen<'a>(&'a self, journal: &'a Journal) -> LocalBoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// `None` unless the first server holds the rendezvous.
    fn report<'a>(&'a self, journal: &'a Journal, report: Report) -> LocalBoxFuture<'a, Option<Decision>>;
}

/// The first server's end of the rendezvous.
pub(super) trait Listener {
    /// The next report, with the decision that its sender received.
    fn respond(&mut self, decision: Decision) -> LocalBoxFuture<'_, io::Result<(Report, Decision)>>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Endpoint {
    /// Whatever runs on the first server. Both distributions accept k3s's certificates.
    First,
    /// k3s's API, as this machine's k3s reaches it.
    K3s,
    /// Coracle's API, from a machine that has moved.
    Coracle,
}

/// Work on the machine. Each logs its own warnings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    OpenGate(Distribution),
    AddGate(Distribution),
    RemoveGate(Distribution),
    Enable(Distribution),
    Disable(Distribution),
    Start(Distribution),
    Stop(Distribution),
    RemoveRequest,
    RemoveWorker,
    StartStandby,

    /// Writes Coracle's configuration, keys and units.
    Install,
    RecordContainers,
    ImportImages,
    /// Catches up with the pods that have started since the images were copied.
    Refresh,
    Flush,
    /// Fails if `coracle migrate --check` would.
    Check,
    CopyDatastore,
    Seed,
    DisarmScripts,
    KeepLogging,
    HandOverNetwork,
    StopContainers,
    RequireBinary,
    RemoveNetwork,
    RequireReady,
    /// Compares Coracle's memory with these bytes of k3s.
    LogMemory(u64),
    RemoveK3s,

    /// Fails if the files of k3s's datastore are missing or plainly damaged.
    RequireDatastore,
    /// Stops Coracle's pods, whereas the containers of other actions are k3s's.
    StopPods,
    AbandonContainers,
    StopStrayContainers,
    EndLogging,
    Snapshot,
    /// Leaves the machine ready for k3s, and for another migration.
    CleanUp,
    RestoreScripts,
    DiscardDatastoreCopy,
    LogKeptFiles,
}
