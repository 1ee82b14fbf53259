//! The steps from k3s to Coracle, and those of `--finish`.

use anyhow::ensure;
use coracle_apimachinery::client::error::optional;
use tokio::time::Instant;

use super::host::Action;
use super::waiting::pause;
use super::{REVERT, Worker, names};
use crate::source::Source;
use crate::switch::applications::{self, ReadyPod};
use crate::switch::machines::Machine;
use crate::switch::memory;
use crate::switch::rendezvous::Distribution::{Coracle, K3s};
use crate::switch::step::Step;
use crate::{convert, freeze};

impl Worker {
    pub async fn prepare(&self) -> anyhow::Result<()> {
        let (journal, k3s) = (&self.journal, &self.journal.k3s);
        self.perform(Action::OpenGate(K3s)).await?;
        self.perform(Action::AddGate(K3s)).await?;
        self.perform(Action::Install).await?;
        if journal.token.is_some() {
            return Ok(());
        }
        for machine in Machine::list(&self.first()).await? {
            journal.offer.publish(&self.first(), &machine.name).await?;
        }
        // This server may have no Node.
        optional(journal.offer.accept(&self.first(), &k3s.node_name, &self.node_secret()?).await)?;
        Ok(())
    }

    pub async fn import_images(&mut self) -> anyhow::Result<()> {
        self.perform(Action::RecordContainers).await?;
        self.perform(Action::ImportImages).await?;
        // The first server may be switching or booting.
        let begin = Instant::now();
        while let Err(error) = self.record_pods().await {
            ensure!(begin.elapsed() < self.journal.timeout, error);
            pause().await;
        }
        self.record_cluster().await?;
        self.perform(Action::Flush).await
    }

    pub async fn record_pods(&mut self) -> anyhow::Result<()> {
        let mut pods = applications::pods_on(&self.first(), &self.journal.k3s.node_name, ReadyPod::of).await?;
        pods.iter_mut().filter(|pod| pod.is_system()).for_each(|pod| pod.memory = memory::of_cgroup(&pod.uid));
        self.journal.progress.pods = pods;
        Ok(())
    }

    pub async fn freeze(&mut self) -> anyhow::Result<()> {
        self.secure_way_back().await?;
        freeze::freeze(&self.source().await?).await?;
        let offer = self.journal.offer.clone();
        for machine in self.others(&self.first()).await? {
            let is_prepared = !machine.is_server || machine.is_waiting(&offer, K3s);
            ensure!(machine.has(&offer) && is_prepared, "{} has withdrawn or has just joined", machine.name);
            self.journal.progress.servers.extend(machine.is_server.then(|| machine.name.clone()));
            self.journal.progress.machines.insert(machine.name);
        }
        self.record_pods().await?;
        self.perform(Action::Refresh).await
    }

    pub async fn stop_k3s(&self) -> anyhow::Result<()> {
        self.perform(Action::Disable(K3s)).await?;
        // The unit may run one of them when it stops.
        self.perform(Action::DisarmScripts).await?;
        self.perform(Action::Stop(K3s)).await
    }

    pub async fn stop_containers(&mut self) -> anyhow::Result<()> {
        self.journal.progress.stopped_at.get_or_insert(jiff::Timestamp::now().as_second());
        self.save()?;
        self.perform(Action::HandOverNetwork).await?;
        self.perform(Action::StopContainers).await
    }

    pub async fn clean_network(&self) -> anyhow::Result<()> {
        self.confirm_switch().await?;
        self.perform(Action::RemoveNetwork).await
    }

    pub async fn start_coracle(&mut self) -> anyhow::Result<()> {
        self.perform(Action::OpenGate(Coracle)).await?;
        self.perform(Action::Enable(Coracle)).await?;
        self.perform(Action::Start(Coracle)).await?;
        let begin = Instant::now();
        while let Err(error) = self.perform(Action::RequireReady).await {
            if begin.elapsed() > self.journal.timeout {
                let remedy = format!("See `journalctl -u {}`. To go back to k3s: {REVERT}", self.unit_name(Coracle));
                self.journal.abandon(Step::Migrated, format!("Coracle has not become ready: {error}\n{remedy}"));
                return Ok(());
            }
            pause().await;
        }
        let progress = &self.journal.progress;
        let agents = names(progress.machines.difference(&progress.servers));
        if !agents.is_empty() {
            self.log(format_args!(
                "\nMove the agents ({agents}) one after another:\n  {}\n",
                self.journal.join_command()
            ));
        }
        Ok(())
    }

    pub async fn await_applications(&mut self) -> anyhow::Result<()> {
        let outcome = self.await_pods(&self.coracle_client()).await;
        self.set_waiting(None).await;
        let progress = &self.journal.progress;
        if outcome.problem.is_none() {
            let ready_at = (jiff::Timestamp::now() - outcome.ready_for).as_second();
            let stopped_at = progress.stopped_at.filter(|_| !progress.waits_again);
            let state = stopped_at.map(|at| format!("were Ready again after {} s", ready_at - at));
            self.log(format_args!(
                "\nThis machine runs Coracle. Its pods ({}) {}.\n  \
                 {REVERT}   goes back to k3s\n  sudo coracle migrate --finish   removes k3s",
                outcome.ready,
                state.as_deref().unwrap_or("are Ready")
            ));
        }
        self.perform(Action::LogMemory(progress.memory + outcome.replaced_memory)).await?;
        self.journal.progress.problem =
            outcome.problem.map(|problem| format!("{problem}\nSee `coracle status`. To go back to k3s: {REVERT}"));
        Ok(())
    }

    pub async fn release(&self) -> anyhow::Result<()> {
        if self.journal.is_server() {
            let client = self.coracle_client();
            // No volume may be deleted while the first server would still revert.
            self.journal.offer.withdraw(&client).await?;
            convert::finish(&Source::of(client).await?).await?;
        }
        Ok(())
    }
}
