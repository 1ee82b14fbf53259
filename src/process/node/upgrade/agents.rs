//! What the trial of a server requires of the agents: each one that was connected before must connect again.
//!
//! Silence does not show whether an agent is switched off or the binary is flawed, so it fails the trial. The old binary then tells
//! the two apart. If the missing agents do not connect to it either, they are offline, and the trial is repeated without them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coracle_apimachinery::ordering::Gather;
use coracle_common::upgrade::Agent;

use super::Upgrader;
use super::record::Record;

/// How often the agents are read while some are missing.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long after a server's start an agent that runs may lack its tunnel. It covers the longest retry delay and one slow attempt.
const RECONNECT_TIME: Duration = Duration::from_secs(40);
/// How long after a server's start a dead agent may still be Ready. The leader reports a plan as stuck not much later.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(70);
/// Agents that one message names.
const NAMED: usize = 5;

/// Returns the agents of the cluster.
pub type AgentList = Box<dyn Fn() -> anyhow::Result<Vec<Agent>> + Send + Sync>;

/// The agents for which a trial still waits.
#[derive(Debug)]
pub(super) enum Awaited {
    /// Each of these must connect.
    Each(BTreeSet<String>),
    /// The old binary has recorded no list, and the store has not been read yet.
    Unlisted,
    /// Without a list, one of the agents that were Ready must connect, or renew its Lease after this revision. A Ready agent may
    /// have just died, or may never have reached this server, so the trial cannot require more.
    Any(BTreeMap<String, Option<u64>>),
}

impl Awaited {
    /// Whether the trial needs nothing more.
    pub fn is_met(&self) -> bool {
        match self {
            Awaited::Each(names) => names.is_empty(),
            Awaited::Unlisted => false,
            Awaited::Any(revisions) => revisions.is_empty(),
        }
    }

    /// Stops waiting for the agents that have connected, and for those whose Node was deleted.
    pub fn observe(&mut self, agents: &[Agent]) {
        match self {
            Awaited::Each(names) => {
                let missing = agents.iter().filter(|agent| !agent.is_connected && names.contains(&agent.name));
                *names = missing.map(|agent| agent.name.clone()).gather();
            }
            Awaited::Unlisted => {
                let ready = agents.iter().filter(|agent| agent.is_ready);
                *self = Awaited::Any(ready.map(|agent| (agent.name.clone(), agent.lease_revision)).gather());
                self.observe(agents);
            }
            Awaited::Any(revisions) => {
                let known = || agents.iter().filter_map(|agent| Some((agent, *revisions.get(&agent.name)?)));
                *revisions = if known().any(|(agent, before)| agent.is_connected || agent.lease_revision > before) {
                    BTreeMap::new()
                } else {
                    known().map(|(agent, before)| (agent.name.clone(), before)).gather()
                };
            }
        }
    }

    /// Why the trial cannot pass yet.
    pub fn obstacle(&self) -> Option<String> {
        let (what, names): (&str, Vec<&str>) = match self {
            _ if self.is_met() => return None,
            Awaited::Unlisted => return Some("it has not read the Nodes".to_owned()),
            Awaited::Each(names) => {
                ("agents that were connected before have not connected again", names.iter().map(|it| &**it).collect())
            }
            Awaited::Any(revisions) => {
                ("none of the agents that were Ready has connected again", revisions.keys().map(|it| &**it).collect())
            }
        };
        let (named, others) = names.split_at(names.len().min(NAMED));
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        let remedy = "if they are switched off, repeat the upgrade, and if their links are slow, raise --timeout";
        Some(format!("{what} ({}{more}); {remedy}", named.join(", ")))
    }
}

/// Whether the agents that a trial missed are offline, as the old binary sees them after `uptime`; none while it is too early to tell.
fn are_offline(missing: &BTreeSet<String>, agents: &[Agent], uptime: Duration) -> Option<bool> {
    let missing = || agents.iter().filter(|agent| missing.contains(&agent.name));
    if missing().any(|agent| agent.is_connected) {
        return Some(false);
    }
    // An agent that is Ready through another server may only be waiting for its next attempt.
    if uptime >= RECONNECT_TIME && missing().all(|agent| !agent.is_ready) {
        return Some(true);
    }
    (uptime >= OFFLINE_TIMEOUT).then_some(false)
}

impl Upgrader {
    /// A server calls this when it is about to accept tunnels. Before that call, a machine has no agents.
    pub fn set_agents(&self, list: AgentList) {
        let _ = self.0.agents.set((list, Instant::now()));
    }

    /// Returns the agents, and for how long they have been able to connect.
    pub(super) async fn agents(&self) -> anyhow::Result<(Vec<Agent>, Duration)> {
        self.blocking(|upgrader| match upgrader.0.agents.get() {
            Some((list, since)) => Ok((list()?, since.elapsed())),
            None => Ok((Vec::new(), Duration::ZERO)),
        })
        .await
    }

    /// The agents that a trial must see again. A server that has just started first lets them reconnect. After a failed trial it
    /// also waits for those that are not Ready, which that trial may have disconnected.
    pub(super) async fn connected_agents(&self) -> anyhow::Result<BTreeSet<String>> {
        let has_failed = self.blocking(|upgrader| Record::read(&upgrader.0.data_dir)).await?.failure.is_some();
        let is_expected = |agent: &Agent| !agent.is_connected && (agent.is_ready || has_failed);
        loop {
            let (agents, uptime) = self.agents().await?;
            if uptime >= RECONNECT_TIME || !agents.iter().any(is_expected) {
                return Ok(agents.into_iter().filter(|agent| agent.is_connected).map(|agent| agent.name).gather());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// In the old binary, which is busy meanwhile: withdraws the failure if the `missing` agents are offline. The leader then repeats
    /// the trial.
    pub(super) async fn review_failure(self, missing: BTreeSet<String>) {
        let is_withdrawn = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Ok((agents, uptime)) = self.agents().await else { break false };
            if let Some(are_offline) = are_offline(&missing, &agents, uptime) {
                break are_offline;
            }
        };
        let concluded = self.blocking(move |upgrader| {
            let updated = Record::update(&upgrader.0.data_dir, |record| {
                record.missing.clear();
                if is_withdrawn {
                    tracing::info!(?missing, "the agents that the trial missed are offline; it can be repeated");
                    record.repeated = record.failure.take().map(|failure| failure.attempt);
                }
                Ok(())
            });
            upgrader.set_idle();
            updated
        });
        if let Err(error) = concluded.await {
            tracing::warn!(error = format!("{error:#}"), "failed to record the review of the trial");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn silent(name: &str) -> Agent {
        Agent { name: name.to_owned(), is_connected: false, is_ready: true, lease_revision: None }
    }

    fn connected(name: &str) -> Agent {
        Agent { is_connected: true, ..silent(name) }
    }

    fn offline(name: &str) -> Agent {
        Agent { is_ready: false, ..silent(name) }
    }

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).gather()
    }

    #[test]
    fn each_listed_agent_must_connect_once_unless_its_node_is_deleted() {
        let mut awaited = Awaited::Each(names(&["a1", "a2", "a3"]));
        awaited.observe(&[connected("a1"), offline("a2"), silent("a3"), silent("unlisted")]);
        awaited.observe(&[offline("a1"), offline("a2"), silent("a3"), connected("unlisted")]);
        assert!(awaited.obstacle().unwrap().contains("have not connected again (a2, a3)"), "{awaited:?}");
        awaited.observe(&[offline("a1"), connected("a3"), silent("unlisted")]);
        assert_eq!(awaited.obstacle(), None);
    }

    #[test]
    fn without_a_list_one_agent_that_was_ready_must_connect_or_use_another_server() {
        let renewed = |revision| Agent { lease_revision: Some(revision), ..offline("a1") };
        for proof in [connected("a1"), renewed(8)] {
            let mut awaited = Awaited::Unlisted;
            awaited.observe(&[Agent { is_ready: true, ..renewed(7) }, silent("a2"), offline("a3")]);
            awaited.observe(&[renewed(7), offline("a2"), offline("a3")]);
            assert!(awaited.obstacle().unwrap().contains("has connected again (a1, a2)"), "{awaited:?}");
            awaited.observe(&[proof, offline("a2"), offline("a3")]);
            assert_eq!(awaited.obstacle(), None);
        }
        let mut awaited = Awaited::Unlisted;
        awaited.observe(&[offline("a1")]);
        assert_eq!(awaited.obstacle(), None);
    }

    #[test]
    fn the_reason_names_only_a_few_agents() {
        let awaited = Awaited::Each(names(&["a", "b", "c", "d", "e", "f", "g"]));
        assert!(awaited.obstacle().unwrap().contains("(a, b, c, d, e and 2 more)"));
    }

    #[test]
    fn missing_agents_are_offline_only_if_the_old_binary_misses_all_of_them_too() {
        for (second, uptime, expected) in [
            (offline("a2"), Duration::ZERO, None),
            (offline("a2"), RECONNECT_TIME, Some(true)),
            (connected("a2"), Duration::ZERO, Some(false)),
            (silent("a2"), RECONNECT_TIME, None),
            (silent("a2"), OFFLINE_TIMEOUT, Some(false)),
        ] {
            let agents = [offline("a1"), second, connected("a3")];
            assert_eq!(are_offline(&names(&["a1", "a2"]), &agents, uptime), expected, "{agents:?} {uptime:?}");
        }
    }
}
