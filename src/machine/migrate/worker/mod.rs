//! `coracle migrate --resume`: executes the journal until it is idle. It may be killed at any moment.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `forward` | the steps towards Coracle, and those of `--finish` |
//! | `back` | the steps towards k3s |
//! | `waiting` | the waits for other machines and for pods |
//! | `way_back` | the precautions before the freeze, and a k3s that was started by hand |
//! | [`standby`] | the service that ends the freeze when the worker is gone |
//! | `host` | all that the steps do outside their process |
//! | `local`, `actions` | the real machine as that host |
//! | `installer` | what the actions need of the command line |

mod actions;
mod back;
mod forward;
mod host;
mod installer;
#[cfg(test)]
mod interruption_tests;
mod local;
pub mod standby;
mod waiting;
mod way_back;

use std::fmt::Display;
use std::fs::File;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use coracle_apimachinery::client::Client;
use coracle_apimachinery::error_chain::explain;
use futures::FutureExt;
use tokio::time::Instant;

use self::host::{Action, Endpoint, Host};
pub use self::installer::Installer;
use self::local::LocalHost;
use crate::changes;
use crate::installation::{Installation, Role};
use crate::paths::data_dir;
use crate::source::Source;
use crate::switch::journal::{ATTEMPTS, Journal, Request};
use crate::switch::rendezvous::Distribution;
use crate::switch::step::Step;
use crate::switch::{machines, service};

/// The worker appends to it, and locks it while it runs.
pub const LOG: &str = "/var/lib/coracle-migration/log";
pub const REVERT: &str = "sudo coracle migrate --revert";
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// A step that returns without changing the journal's step is followed by [`Step::next`].
struct Worker {
    pub journal: Journal,
    host: Box<dyn Host>,
}

pub async fn run(installer: Box<dyn Installer>) -> anyhow::Result<()> {
    let log = File::options().append(true).create(true).open(LOG).context(LOG)?;
    log.lock().context(LOG)?;
    let Some(journal) = Journal::resume(Journal::load()?, Request::load()?) else {
        return Ok(service::remove_worker()?);
    };
    run_steps(Worker { journal, host: Box::new(LocalHost { log, installer }) }).await
}

async fn run_steps(mut worker: Worker) -> anyhow::Result<()> {
    worker.save()?;
    worker.perform(Action::RemoveRequest).await?;
    let begin = Instant::now();
    while let Some(next) = worker.journal.step.next(worker.journal.is_first()) {
        let step = worker.journal.step;
        worker.log(format_args!("{:4} s  {}", begin.elapsed().as_secs(), step.description()));
        let outcome = AssertUnwindSafe(Box::pin(worker.execute())).catch_unwind().await;
        match outcome.unwrap_or_else(|_| Err(anyhow!("it panicked: see `journalctl -u {}`", service::WORKER))) {
            Ok(()) if worker.journal.step == step => worker.journal.enter(next),
            Ok(()) => {}
            Err(error) => {
                let error = format!("failed while {}: {}", step.description(), explain(error.as_ref()));
                worker.log(&error);
                worker.journal.fail(error);
                if worker.journal.step != step {
                    worker.log("\nGoing back to k3s.");
                }
            }
        }
        worker.save()?;
        if worker.journal.step == step {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    if worker.journal.step.is_final() {
        worker.perform(Action::RemoveWorker).await?;
    }
    Ok(())
}

pub fn is_running() -> bool {
    File::open(LOG).is_ok_and(|log| log.try_lock_shared().is_err())
}

impl Worker {
    async fn execute(&mut self) -> anyhow::Result<()> {
        let is_first = self.journal.is_first();
        if matches!(self.journal.step, Step::GatherRevert | Step::StopCoracle) {
            self.stop_stray_k3s().await?;
        }
        match self.journal.step {
            Step::Prepare => self.prepare().await,
            Step::ImportImages => self.import_images().await,
            Step::Gather if is_first => self.gather_servers().await,
            Step::Gather => self.await_switch().await,
            Step::Freeze => self.freeze().await,
            Step::Seed => self.perform(Action::Seed).await,
            Step::StopK3s => self.stop_k3s().await,
            Step::AwaitServers => self.await_servers().await,
            Step::StopContainers => self.stop_containers().await,
            Step::CleanNetwork => self.clean_network().await,
            Step::StartCoracle => self.start_coracle().await,
            Step::AwaitApplications => self.await_applications().await,
            Step::RollBack => self.roll_back().await,
            Step::GatherRevert if is_first => self.gather_machines().await,
            Step::GatherRevert => self.await_revert().await,
            Step::StopCoracle => self.stop_coracle().await,
            Step::Snapshot => self.perform(Action::Snapshot).await,
            Step::AwaitMachines => self.await_machines().await,
            Step::CleanUp => self.perform(Action::CleanUp).await,
            Step::StartK3s => self.start_k3s().await,
            Step::AwaitK3s => self.await_k3s().await,
            Step::Release => self.release().await,
            Step::RemoveK3s => self.perform(Action::RemoveK3s).await,
            Step::Migrated | Step::RolledBack | Step::Reverted | Step::Finished => Ok(()),
        }
    }

    async fn perform(&self, action: Action) -> anyhow::Result<()> {
        self.host.perform(self, action).await
    }

    /// A rollback must also work on a disk that the preparation has filled. Without its record, a server rolls back again and an agent starts over.
    fn save(&self) -> anyhow::Result<()> {
        let saved = self.host.save(&self.journal);
        if self.journal.step == Step::RollBack { Ok(()) } else { saved }
    }

    /// Appends to the log, unless a step keeps failing: the journal then has the last error.
    pub fn log(&self, text: impl Display) {
        if self.journal.progress.failures < ATTEMPTS {
            self.host.log(&text.to_string());
        }
    }

    /// Logs a line below the name of the step.
    pub fn detail(&self, text: impl Display) {
        self.log(format_args!("          {text}"));
    }

    pub fn warn(&self, warnings: &[String]) {
        warnings.iter().for_each(|warning| self.detail(format_args!("warning: {warning}")));
    }

    pub async fn source(&self) -> anyhow::Result<Source> {
        Ok(self.host.source(&self.journal).await?)
    }

    pub fn first(&self) -> Client {
        self.host.client(&self.journal, Endpoint::First)
    }

    pub fn k3s_client(&self) -> Client {
        self.host.client(&self.journal, Endpoint::K3s)
    }

    pub fn coracle_client(&self) -> Client {
        self.host.client(&self.journal, Endpoint::Coracle)
    }

    fn node_secret(&self) -> anyhow::Result<String> {
        coracle_server::node_secret(self.host.data_dir())
    }

    fn unit_name(&self, distribution: Distribution) -> String {
        actions::unit(&self.journal.k3s, distribution).name
    }
}

/// The administrator's on a server, the kubelet's on an agent.
pub fn k3s_kubeconfig(k3s: &Installation) -> PathBuf {
    match k3s.role {
        Role::Server => k3s.kubeconfig.clone(),
        Role::Agent => k3s.data_dir.join("agent/kubelet.kubeconfig"),
    }
}

/// Coracle's API, from a machine that has moved.
pub fn coracle_client(journal: &Journal) -> Client {
    match journal.k3s.role {
        Role::Server => machines::client(coracle_server::admin_kubeconfig(data_dir()), None),
        Role::Agent => machines::client(k3s_kubeconfig(&journal.k3s), Some(journal.address)),
    }
}

/// What k3s will not have.
pub async fn lost_changes(journal: &Journal) -> anyhow::Result<changes::Changes> {
    changes_in(coracle_client(journal), data_dir()).await
}

async fn changes_in(coracle: Client, data_dir: &Path) -> anyhow::Result<changes::Changes> {
    let source = Source::of_coracle(coracle).await?;
    Ok(changes::since_migration(&source, data_dir).await?)
}

/// A list for a sentence.
pub fn names<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    names.into_iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}
