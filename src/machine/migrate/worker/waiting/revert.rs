//! The waits of a revert. Every machine takes part, since one that has not moved runs the pods that Coracle has assigned to it.

use std::time::Duration;

use tokio::time::Instant;

use super::{First, GATHER_TIMEOUT, pause, with_retries};
use crate::storage;
use crate::switch::machines::{Machine, Serving};
use crate::switch::rendezvous::Decision;
use crate::switch::rendezvous::Distribution::{Coracle, K3s};
use crate::switch::step::Step;
use crate::worker::host::Action;
use crate::worker::{Worker, changes_in, names};

const API_START_TIMEOUT: Duration = Duration::from_secs(20);

/// On the first server.
impl Worker {
    /// `None` if Coracle is not merely starting.
    async fn others_in_coracle(&self) -> Option<Vec<Machine>> {
        let begin = Instant::now();
        loop {
            match self.others(&self.coracle_client()).await {
                Err(_) if begin.elapsed() < API_START_TIMEOUT => pause().await,
                others => return others.ok(),
            }
        }
    }

    pub(super) fn revert_instruction(&self) -> String {
        let others = if self.journal.has_started() { "machine, also on those that have not moved" } else { "server" };
        format!(
            "Unless you have done so, run this on each other {others}:\n  {}\n\
             For a machine that is turned off, repeat it here with --without NODE.",
            self.journal.revert_command()
        )
    }

    /// Without an API this phase is skipped, and the machines meet only at the rendezvous.
    pub async fn gather_machines(&mut self) -> anyhow::Result<()> {
        if self.journal.progress.is_cancelled {
            return self.dismiss_machines(None).await;
        }
        let begin = Instant::now();
        let instruction = self.revert_instruction() + "\nTo stay with Coracle: sudo coracle migrate --cancel-revert";
        while let Some(others) = self.others_in_coracle().await {
            let progress = &mut self.journal.progress;
            progress.machines = others.iter().map(|it| &it.name).chain(&progress.without).cloned().collect();
            let missing = others.iter().filter(|it| !it.is_waiting(&self.journal.offer, Coracle));
            let is_complete = !self.is_missing(missing.map(|it| it.name.clone()).collect(), &instruction)?;
            let coracle = self.coracle_client();
            let mut is_settled = is_complete;
            for machine in others.iter().filter(|it| it.is_committed != is_complete) {
                // A Coracle that refuses writes must not prevent the revert.
                is_settled &= with_retries(|| machine.set_committed(&coracle, is_complete)).await.is_err();
            }
            if is_settled {
                break;
            }
            if !is_complete && begin.elapsed() > GATHER_TIMEOUT {
                let reason = format!("{} did not revert", names(&self.journal.progress.missing));
                return self.dismiss_machines(Some(reason)).await;
            }
            pause().await;
        }
        if let Some(confirmed) = &self.journal.progress.confirmed {
            let cause = match changes_in(self.coracle_client(), self.host.data_dir()).await {
                Ok(changes) if changes.critical().is_subset(confirmed) => None,
                Ok(_) => Some("by now there are changes that need confirmation"),
                Err(_) => Some("Coracle's changes can no longer be listed"),
            };
            if let Some(cause) = cause {
                return self.dismiss_machines(Some(format!("{cause}; repeat the command on all machines"))).await;
            }
        }
        // The command has verified both too, but the other machines may have taken an hour.
        if let Err(refusal) = self.perform(Action::RequireDatastore).await {
            return self.dismiss_machines(Some(refusal.to_string())).await;
        }
        let accepted = &self.journal.progress.accepted_storage;
        let verdict = storage::verify(&self.journal, self.coracle_client(), self.host.data_dir(), accepted).await;
        if let Err(refusal) = verdict {
            return self.dismiss_machines(Some(refusal.to_string())).await;
        }
        // After the commit, a power cut leaves no API to read them from.
        self.journal.progress.completed_runs = self.runs().await.completed;
        Ok(())
    }

    /// A machine stops waiting when its annotation is gone.
    async fn dismiss_machines(&mut self, reason: Option<String>) -> anyhow::Result<()> {
        let (others, offer) = (self.others_in_coracle().await, &self.journal.offer);
        if others.is_none() {
            let advice = "cancel the revert on each other machine too; if one keeps waiting, repeat --revert here";
            self.warn(&[format!("Coracle does not respond, so {advice}")]);
        }
        for machine in others.iter().flatten() {
            if machine.is_committed {
                machine.set_committed(&self.coracle_client(), false).await?;
            }
            if machine.is_waiting(offer, Coracle) {
                offer.set_waiting(&self.coracle_client(), &machine.name, None).await?;
            }
        }
        self.journal.stay(reason);
        Ok(())
    }
}

/// On the other machines.
impl Worker {
    pub async fn await_revert(&mut self) -> anyhow::Result<()> {
        if self.journal.only_reverts() {
            self.perform(Action::RecordContainers).await?;
            // Without an API, the revert does not wait for the pods.
            let _ = self.record_pods().await;
        } else if self.journal.reached == Step::AwaitServers {
            self.perform(Action::KeepLogging).await?;
        }
        let (begin, first, mut is_announced) = (Instant::now(), self.journal.offer.first.clone(), false);
        self.detail(format_args!("waiting for the same command on {first}; if it is lost, add --without {first}"));
        let reason = loop {
            match self.observe(None).await {
                First::Decided(Decision { stop: Coracle, .. }) | First::Port(Serving::Api(K3s)) => return Ok(()),
                _ if self.journal.progress.is_cancelled => break None,
                First::Port(Serving::Nothing | Serving::Unavailable) if self.lacks_first() => return Ok(()),
                First::Port(Serving::Api(Coracle)) => {
                    if !is_announced {
                        is_announced = self.set_waiting(Some(Coracle)).await;
                    } else if self.is_dismissed().await {
                        break Some(format!("{first} has ended the wait"));
                    } else if begin.elapsed() > GATHER_TIMEOUT {
                        break Some(format!("{first} did not revert"));
                    }
                }
                _ => {}
            }
            pause().await;
        };
        let is_moving = (Step::Gather..Step::Migrated).contains(&self.journal.reached);
        if !self.set_waiting(is_moving.then_some(K3s)).await {
            self.warn(&[format!("{first} does not respond; if it reverts, it waits for this machine")]);
        }
        let client = self.first();
        let own = with_retries(|| Machine::get(&client, &self.journal.k3s.node_name)).await;
        if own.is_ok_and(|own| own.is_committed) {
            self.detail(format_args!("{first} relies on this machine by now, so the revert continues"));
            self.journal.progress.is_cancelled = false;
            return Box::pin(self.await_revert()).await;
        }
        self.journal.stay(reason);
        Ok(())
    }

    /// Only Coracle's response counts: k3s, which may have taken the port meanwhile, never had the annotation.
    async fn is_dismissed(&mut self) -> bool {
        let own = Machine::get(&self.first(), &self.journal.k3s.node_name).await;
        own.is_ok_and(|own| !own.is_waiting(&self.journal.offer, Coracle))
            && matches!(self.observe(None).await, First::Port(Serving::Api(Coracle)))
    }
}

/// On every machine.
impl Worker {
    /// k3s may place a pod elsewhere than Coracle did, so it starts nowhere until Coracle's pods have stopped everywhere.
    pub async fn await_machines(&mut self) -> anyhow::Result<()> {
        let progress = &self.journal.progress;
        if self.journal.is_first() {
            let machines = if self.journal.has_started() { &progress.machines } else { &progress.servers }.clone();
            return self.hold_rendezvous(Coracle, &machines).await;
        }
        loop {
            match self.observe(Some(Coracle)).await {
                First::Decided(Decision { stop: Coracle, is_complete: true }) => return Ok(()),
                // Coracle has stopped there for good, so this is k3s, which may need this server for its quorum.
                First::Port(Serving::Api(K3s) | Serving::Unavailable) => return Ok(()),
                First::Port(Serving::Nothing) if self.lacks_first() => return Ok(()),
                _ => pause().await,
            }
        }
    }
}
