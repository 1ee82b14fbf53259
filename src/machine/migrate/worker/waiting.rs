//! The worker's waits for other machines and for pods.
//!
//! Both directions have two phases. While the API runs, the first server gathers the machines that must follow it; nothing has
//! stopped yet, and it can give up. It then commits, stops its control plane and holds the rendezvous, until all have stopped theirs.

mod revert;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use coracle_apimachinery::client::{ApiResult, Client};
use coracle_apimachinery::error_chain::explain;
use tokio::time::Instant;

use super::host::Action;
use super::{REVERT, Worker, names};
use crate::switch::applications::{self, MIN_READY, ReadySince, State};
use crate::switch::journal::ATTEMPTS;
use crate::switch::machines::{self, Machine, Serving};
use crate::switch::rendezvous::Distribution::{self, Coracle, K3s};
use crate::switch::rendezvous::{Decision, Report};
use crate::switch::step::Step;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a server waits for the pods of each earlier one, which may depend on its move.
const TURN_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the user has to run the command on the other machines.
const GATHER_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long the rendezvous lasts after the last report, for all machines to learn that it is complete.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The first server, as another machine sees it.
enum First {
    Decided(Decision),
    Port(Serving),
}

/// The result of [`Worker::await_pods`].
#[derive(Default)]
pub struct Pods {
    pub ready: usize,
    /// How long the last of them has been.
    pub ready_for: Duration,
    /// Bytes of the pods that built-in components have replaced.
    pub replaced_memory: u64,
    pub problem: Option<String>,
}

pub async fn pause() {
    tokio::time::sleep(POLL_INTERVAL).await;
}

/// Repeats a request without which its step would continue, since one failure does not show that the API is down.
pub async fn with_retries<T, E, F: Future<Output = Result<T, E>>>(request: impl Fn() -> F) -> Result<T, E> {
    for _ in 1..ATTEMPTS {
        if let Ok(response) = request().await {
            return Ok(response);
        }
        pause().await;
    }
    request().await
}

/// On the first server.
impl Worker {
    pub async fn others(&self, client: &Client) -> ApiResult<Vec<Machine>> {
        let mut all = Machine::list(client).await?;
        all.retain(|it| it.name != self.journal.k3s.node_name && !self.journal.progress.without.contains(&it.name));
        Ok(all)
    }

    /// Shows who is missing, and returns whether anybody is.
    fn is_missing(&mut self, missing: BTreeSet<String>, instruction: &str) -> anyhow::Result<bool> {
        if !missing.is_empty() && missing != self.journal.progress.missing {
            if self.journal.progress.missing.is_empty() {
                self.log(format_args!("\n{instruction}\n"));
            }
            self.detail(format_args!("waiting for {}", names(&missing)));
            self.journal.progress.missing.clone_from(&missing);
            self.save()?;
        }
        Ok(!missing.is_empty())
    }

    pub async fn gather_servers(&mut self) -> anyhow::Result<()> {
        let (begin, command) = (Instant::now(), self.journal.join_command());
        let instruction = format!("Run this on each other server now; agents follow later:\n  {command}");
        loop {
            let others = self.others(&self.first()).await?.into_iter();
            let missing = others.filter(|it| it.is_server && !it.is_waiting(&self.journal.offer, K3s));
            if !self.is_missing(missing.map(|it| it.name).collect(), &instruction)? {
                break;
            }
            ensure!(begin.elapsed() < GATHER_TIMEOUT, "{} did not join", names(&self.journal.progress.missing));
            pause().await;
        }
        // The cluster may have changed during the wait.
        if !self.journal.progress.missing.is_empty() {
            self.perform(Action::Check).await?;
        }
        Ok(())
    }

    /// Returns when all of `machines` have stopped the distribution.
    async fn hold_rendezvous(&mut self, stop: Distribution, machines: &BTreeSet<String>) -> anyhow::Result<()> {
        let mut expected = machines - &self.journal.progress.without;
        if expected.is_empty() {
            return Ok(());
        }
        let instruction = match stop {
            K3s => format!("The other servers follow by themselves. If one has failed, start it, or run: {REVERT}"),
            Coracle => self.revert_instruction(),
        };
        let listening = self.host.listen(&self.journal).await;
        let mut rendezvous = listening.context("listen on the API port")?;
        while self.is_missing(&expected - &self.journal.progress.stopped, &instruction)? {
            let (report, _) = rendezvous.respond(Decision { stop, is_complete: false }).await?;
            if report.stopped == Some(stop) && expected.contains(&report.node) {
                self.journal.progress.stopped.insert(report.node);
            }
        }
        // A machine that has learnt of the completion does not report again.
        self.save()?;
        let announce = async {
            while !expected.is_empty()
                && let Ok((report, received)) = rendezvous.respond(Decision { stop, is_complete: true }).await
            {
                expected.retain(|name| !received.is_complete || *name != report.node);
            }
        };
        let _ = tokio::time::timeout(ANNOUNCE_TIMEOUT, announce).await;
        Ok(())
    }
}

/// On the other machines.
impl Worker {
    async fn observe(&mut self, stopped: Option<Distribution>) -> First {
        let serving = machines::probe(&self.first()).await;
        if serving == Serving::Api(Coracle) && !self.journal.progress.has_seen_coracle {
            self.journal.progress.has_seen_coracle = true;
            // A revert restarts the worker, and Coracle may be down by then.
            if let Err(error) = self.save() {
                self.warn(&[explain(error.as_ref())]);
            }
        }
        if serving != Serving::Nothing {
            return First::Port(serving);
        }
        let report = Report { node: self.journal.k3s.node_name.clone(), stopped };
        let decision = self.host.report(&self.journal, report).await;
        decision.map_or(First::Port(serving), First::Decided)
    }

    /// A server goes back as soon as k3s responds on the first. If that k3s was started by hand, the rendezvous is still to come.
    pub async fn repeat_stop_report(&self) {
        if self.journal.step == Step::AwaitK3s && machines::probe(&self.first()).await == Serving::Nothing {
            let report = Report { node: self.journal.k3s.node_name.clone(), stopped: Some(Coracle) };
            self.host.report(&self.journal, report).await;
        }
    }

    /// Whether the user has declared the first server to be off.
    pub fn lacks_first(&self) -> bool {
        self.journal.progress.without.contains(&self.journal.offer.first)
    }

    pub async fn set_waiting(&self, stop: Option<Distribution>) -> bool {
        let first = self.first();
        with_retries(|| self.journal.offer.set_waiting(&first, &self.journal.k3s.node_name, stop)).await.is_ok()
    }

    /// A server switches together with the first one, an agent once Coracle runs there.
    pub async fn await_switch(&mut self) -> anyhow::Result<()> {
        let (first, node_secret) = (self.journal.offer.first.clone(), self.node_secret()?);
        self.detail(format_args!("waiting for {first}"));
        loop {
            match self.observe(None).await {
                First::Decided(Decision { stop: K3s, .. }) if self.journal.is_server() => break,
                First::Decided(Decision { stop: Coracle, .. }) => {
                    self.journal.abandon(Step::StopCoracle, format!("{first} has gone back to k3s"));
                }
                First::Port(Serving::Api(running)) if self.announce(running, &node_secret).await => break,
                First::Port(Serving::Nothing) if self.lacks_first() => self.journal.enter(Step::RollBack),
                _ => {}
            }
            if self.journal.step != Step::Gather {
                return Ok(());
            }
            pause().await;
        }
        // The first server has committed, so the earlier copy has to do.
        if let Err(error) = self.perform(Action::Refresh).await {
            self.warn(&[explain(error.as_ref())]);
        }
        Ok(())
    }

    /// Keeps this machine's annotation current, and returns whether it can switch now. Writes fail while k3s is frozen.
    async fn announce(&mut self, running: Distribution, node_secret: &str) -> bool {
        let Ok(own) = Machine::get(&self.first(), &self.journal.k3s.node_name).await else { return false };
        if !own.has(&self.journal.offer) {
            self.journal.abandon(Step::RollBack, format!("{} has ended the migration", self.journal.offer.first));
        } else if self.journal.progress.is_cancelled {
            if self.set_waiting(None).await {
                self.journal.enter(Step::RollBack);
            }
        } else if !own.has_accepted(&self.journal.offer, node_secret) {
            let _ = self.journal.offer.accept(&self.first(), &own.name, node_secret).await;
        } else if running == Coracle {
            let is_accepted = self.host.is_token_accepted(&self.journal).await;
            match is_accepted {
                Some(true) => return true,
                Some(false) => {
                    let problem = "the join token is refused: add --token with the output of `coracle token create`";
                    self.journal.progress.problem = Some(problem.to_owned());
                    self.journal.progress.is_cancelled = true;
                }
                None => {}
            }
        }
        false
    }

    /// Servers restart their pods one after another, so that replicas stay available. Each waits until those before it have
    /// cleared their annotation.
    async fn has_turn(&self, since: Instant) -> bool {
        let (offer, own) = (&self.journal.offer, &self.journal.k3s.node_name);
        let Ok(mut earlier) = Machine::list(&self.first()).await else { return false };
        earlier.retain(|it| it.is_server && (it.name == offer.first || it.name < *own));
        earlier.iter().all(|it| !it.is_waiting(offer, K3s))
            || since.elapsed() > earlier.iter().map(|_| TURN_TIMEOUT).sum::<Duration>()
    }
}

/// On every machine.
impl Worker {
    /// The other servers keep their containers until Coracle runs on the first, and it is their turn.
    pub async fn await_servers(&mut self) -> anyhow::Result<()> {
        if self.journal.is_server() && !(self.journal.is_first() && self.journal.progress.servers.is_empty()) {
            self.perform(Action::KeepLogging).await?;
        }
        if self.journal.is_first() {
            return self.hold_rendezvous(K3s, &self.journal.progress.servers.clone()).await;
        }
        let mut serving_since = None;
        loop {
            match self.observe(Some(K3s)).await {
                First::Port(Serving::Api(Coracle)) if !self.journal.is_server() => return Ok(()),
                First::Port(Serving::Api(Coracle)) => {
                    if serving_since.is_none() {
                        self.detail("waiting for the pods of the servers that move before this one");
                    }
                    if self.has_turn(*serving_since.get_or_insert_with(Instant::now)).await {
                        return Ok(());
                    }
                    pause().await;
                }
                First::Decided(Decision { stop: Coracle, .. }) | First::Port(Serving::Api(K3s)) => {
                    self.journal
                        .abandon(Step::StopCoracle, format!("{} has gone back to k3s", self.journal.offer.first));
                    return Ok(());
                }
                _ => pause().await,
            }
        }
    }

    /// Waits until the pods that were Ready are so again, or until the timeout.
    pub async fn await_pods(&self, client: &Client) -> Pods {
        let (begin, mut since) = (Instant::now(), ReadySince::new());
        loop {
            let (mut outcome, mut waiting, mut gone) = (Pods::default(), Vec::new(), Vec::new());
            let awaited = &self.journal.progress.pods;
            let listed = applications::pods_on(client, &self.journal.k3s.node_name, |pod| {
                awaited.iter().find_map(|it| it.status_in(pod))
            })
            .await;
            let (now, mut timeout) = (begin.elapsed(), self.journal.timeout);
            match listed {
                Ok(pods) => self.journal.progress.pods.iter().for_each(|pod| match pod.state(&pods, &mut since, now) {
                    State::Ready => outcome.ready += 1,
                    State::Settling => {
                        timeout = self.journal.timeout.saturating_add(MIN_READY);
                        waiting.push(format!("{}/{}: it has been Ready only briefly", pod.namespace, pod.name));
                    }
                    State::Waiting(cause) => waiting.push(format!("{}/{}: {cause}", pod.namespace, pod.name)),
                    State::Gone if pod.is_system() => outcome.replaced_memory += pod.memory,
                    State::Gone => gone.push(format!("{}/{} is no longer on this node", pod.namespace, pod.name)),
                }),
                Err(error) => waiting.push(format!("failed to list them: {}", explain(&error))),
            }
            if waiting.is_empty() || now > timeout {
                self.warn(&gone);
                outcome.ready_for = since.values().max().map_or(Duration::ZERO, |last| now.saturating_sub(*last));
                let heading = format!("pods that were Ready are not after {} s:", begin.elapsed().as_secs());
                outcome.problem = (!waiting.is_empty()).then(|| format!("{heading}\n{}", waiting.join("\n")));
                return outcome;
            }
            tokio::time::sleep(2 * POLL_INTERVAL).await;
        }
    }
}
