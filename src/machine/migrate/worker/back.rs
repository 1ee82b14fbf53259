//! The steps back to k3s: a rollback before the commit, a revert after it.

use anyhow::{Context, ensure};
use coracle_apimachinery::error_chain::explain;
use tokio::time::Instant;

use super::Worker;
use super::host::Action;
use super::waiting::{pause, with_retries};
use super::way_back::RESTORE_ADVICE;
use crate::source::Source;
use crate::switch::applications::ReadyPod;
use crate::switch::journal::{ATTEMPTS, DIRECTORY};
use crate::switch::machines::Machine;
use crate::switch::rendezvous::Distribution::{Coracle, K3s};
use crate::switch::step::Step;
use crate::{changes, freeze, runs};

impl Worker {
    pub async fn roll_back(&self) -> anyhow::Result<()> {
        // Removing the images takes a while.
        let _ = self.try_thaw().await;
        // It frees the disk, but its failure must not leave k3s frozen.
        let cleaned = self.perform(Action::CleanUp).await;
        self.perform(Action::Start(K3s)).await?;
        self.thaw().await?;
        cleaned?;
        self.perform(Action::DiscardDatastoreCopy).await?;
        self.perform(Action::RemoveGate(K3s)).await?;
        self.log("\nThis machine runs k3s as before.");
        Ok(())
    }

    pub async fn stop_coracle(&mut self) -> anyhow::Result<()> {
        if !self.journal.only_reverts() {
            self.perform(Action::Disable(Coracle)).await?;
        }
        if self.journal.has_started() {
            self.perform(Action::StopPods).await?;
            if self.journal.is_first() {
                self.runs().await.add_successes_to(&mut self.journal.progress.completed_runs);
                self.save()?;
            }
            self.perform(Action::Stop(Coracle)).await?;
            // An agent that was still starting has missed the request.
            self.perform(Action::StopPods).await?;
        } else if self.journal.is_first() {
            // The rendezvous needs k3s's port, also if the failure of that step is the reason for going back.
            if !self.journal.progress.servers.is_empty() && self.stop_k3s().await.is_err() {
                self.perform(Action::Stop(K3s)).await?;
            }
        } else if self.journal.has_stale_containers() {
            self.stop_k3s().await?;
            self.perform(Action::StopContainers).await?;
        }
        if self.journal.reached == Step::StopContainers {
            self.perform(Action::AbandonContainers).await?;
        }
        if self.journal.reached >= Step::AwaitServers {
            self.perform(Action::StopStrayContainers).await?;
            self.perform(Action::EndLogging).await?;
        }
        if self.journal.reached == Step::StopContainers {
            // Only the pods that the unfinished step has ended will start again.
            self.journal.progress.pods.retain(ReadyPod::has_ended);
        }
        Ok(())
    }

    /// Empty if Coracle does not respond.
    pub async fn runs(&self) -> runs::Runs {
        with_retries(|| self.read_runs()).await.unwrap_or_default()
    }

    async fn read_runs(&self) -> Result<runs::Runs, changes::ChangesError> {
        let coracle = Source::of(self.coracle_client()).await?;
        changes::runs_since_migration(&coracle, self.host.data_dir()).await
    }

    pub async fn start_k3s(&self) -> anyhow::Result<()> {
        // k3s runs without them.
        if let Err(error) = self.perform(Action::RestoreScripts).await {
            self.warn(&[format!("failed to {}; k3s's scripts are kept below {DIRECTORY}", explain(error.as_ref()))]);
        }
        if self.journal.k3s.service.is_enabled {
            self.perform(Action::Enable(K3s)).await?;
        }
        self.perform(Action::RemoveGate(K3s)).await?;
        self.perform(Action::Start(K3s)).await
    }

    pub async fn await_k3s(&mut self) -> anyhow::Result<()> {
        // A service that was never enabled does not start at boot.
        self.perform(Action::Start(K3s)).await?;
        self.thaw().await?;
        self.require_same_cluster().await?;
        if (self.journal.reached >= Step::StopContainers || self.journal.has_stale_containers())
            && let Some(problem) = self.await_pods(&self.k3s_client()).await.problem
        {
            self.journal.progress.problem.get_or_insert(problem);
        }
        self.log("\nThis machine runs k3s again.");
        self.perform(Action::LogKeptFiles).await
    }

    /// Retries without delay, because k3s needs to write in order to complete its start.
    async fn thaw(&self) -> anyhow::Result<()> {
        let (begin, unit) = (Instant::now(), &self.journal.k3s.service.name);
        let hint = format!("see `journalctl -u {unit}`; if its datastore is damaged, {RESTORE_ADVICE}");
        loop {
            match self.try_thaw().await {
                Err(_) if begin.elapsed() < self.journal.timeout / ATTEMPTS => pause().await,
                result => return result.with_context(|| format!("allow writes to k3s ({hint})")),
            }
        }
    }

    /// Only the first server knows that Coracle runs nowhere. The others then ensure that their API server has noticed the thaw.
    async fn try_thaw(&self) -> anyhow::Result<()> {
        let (journal, client) = (&self.journal, self.k3s_client());
        if journal.is_first() || journal.is_server() && self.lacks_first() {
            // Before that step, a freeze would be that of a migration from another server.
            if journal.reached >= Step::Freeze || self.lacks_first() {
                let source = self.source().await?;
                self.warn(&runs::record(&source, &journal.progress.completed_runs).await?);
                freeze::thaw(&source).await?;
            }
            journal.offer.withdraw(&client).await?;
        } else if journal.is_server() && !journal.progress.is_cancelled && journal.reached >= Step::Gather {
            self.repeat_stop_report().await;
            let own = Machine::get(&client, &journal.k3s.node_name).await?;
            ensure!(!own.has(&journal.offer), "{} has not done so yet", journal.offer.first);
            freeze::thaw(&self.source().await?).await?;
        }
        Ok(())
    }
}
