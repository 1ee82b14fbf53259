//! What follows once the port is open: a leader, what every cluster needs, and then readiness. None of it ends
//! the process; while something is missing `/readyz` says what.

use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use coracle_apimachinery::client::{Backoff, Client};
use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_apiserver::ApiServer;
use coracle_apiserver::health::Health;
use coracle_auth::rbac;
use coracle_common::findings::{Code, Findings};
use coracle_raft::MembershipStatus;
use coracle_status::member_health;
use coracle_system_controllers::api_endpoints::{self, Absence};
use coracle_system_controllers::{flow_objects, server_aliases};
use coracle_upgrade::machines::Machines;
use coracle_upgrade::{cluster_version, migration};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::cluster::Cluster;
use super::{Settings, bootstrap, peering};

/// Delays between attempts at what needs a leader.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));
/// How often a learner determines how far it is.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A server that the others do not count in for so long was removed.
const REMOVAL_GRACE: Duration = Duration::from_secs(10);
/// Why the API of such a server answers nothing.
const REMOVED: &str = "this server was removed from its cluster";
/// A step of the progress that is worth a line in the log, in percent.
const STEP: u64 = 10;

/// What `/readyz` reports.
#[derive(Clone)]
pub struct Readiness {
    /// What is being waited for before the API is open and the system's objects are there.
    pub waiting: Arc<watch::Sender<Option<String>>>,
    /// How far a learner is.
    pub joining: Arc<watch::Sender<Option<String>>>,
    /// This server is stopping.
    pub stopping: Arc<AtomicBool>,
}

impl Readiness {
    /// Not ready yet.
    pub fn starting() -> Readiness {
        let some = |text: &str| Arc::new(watch::Sender::new(Some(text.to_owned())));
        Readiness { waiting: some("starting"), joining: some("joining"), stopping: Arc::default() }
    }

    /// Adds the checks.
    pub fn register(&self, health: &Health, cluster: &Cluster) {
        let (leader, standing, node) = (cluster.node.leader(), cluster.node.standing(), cluster.node.clone());
        health.add_ready(
            "store",
            Arc::new(move || match *standing.borrow() {
                MembershipStatus::Removed => Err("this server was removed from the cluster".to_owned()),
                MembershipStatus::Superseded => Err("the cluster was restored or reset without this server".to_owned()),
                MembershipStatus::Member if !node.has_majority() => {
                    Err("no leader: no majority of the servers is reachable".to_owned())
                }
                MembershipStatus::Member if leader.borrow().is_none() => Err("no leader".to_owned()),
                MembershipStatus::Member => Ok(()),
            }),
        );
        for (name, state) in [("member", &self.joining), ("bootstrap", &self.waiting)] {
            let state = state.subscribe();
            health.add_ready(name, Arc::new(move || state.borrow().clone().map_or(Ok(()), Err)));
        }
        let node = cluster.node.clone();
        health.add_ready(
            "identity",
            Arc::new(move || super::holder::own_problem(&node).map_or(Ok(()), |it| Err(it.what))),
        );
        let keys = cluster.keyring.keys.clone();
        let check = move || match clock::now() > keys.current().server_ca.not_after() {
            true => Err("by this machine's time the cluster's CA has expired; see `coracle clock`".to_owned()),
            false => Ok(()),
        };
        health.add_ready("clock", Arc::new(check));
        let stopping = self.stopping.clone();
        let check = move || if stopping.load(Ordering::Acquire) { Err("stopping".to_owned()) } else { Ok(()) };
        health.add_ready("shutdown", Arc::new(check));
    }

    fn wait_for(&self, what: impl Into<String>) {
        self.waiting.send_replace(Some(what.into()));
    }
}

/// Opens the API once what this server's store holds is known to be the newest, and to have a version that this binary serves.
///
/// # Errors
/// The cluster is too new, or cannot be migrated.
pub async fn open_api(
    api: &ApiServer,
    cluster: &Cluster,
    machines: &Machines,
    readiness: &Readiness,
) -> anyhow::Result<()> {
    readiness.wait_for("waiting for a leader");
    let caught_up = async {
        super::holder::active(&cluster.node).await;
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        while let Err(error) = cluster.node.read_barrier().await {
            tracing::debug!(%error, "no leader yet");
            tokio::time::sleep(retry.delay()).await;
        }
    };
    tokio::select! {
        () = caught_up => {}
        refusal = Box::pin(migration::find_incompatible(machines)) => return Err(refusal.into()),
    }
    cluster_version::check_own(cluster.node.store())?;
    Box::pin(migration::run(machines, |why| readiness.wait_for(why))).await?;
    api.open();
    Ok(())
}

/// Makes the system namespaces, which everything else needs.
pub async fn namespaces(client: &Client, readiness: &Readiness) {
    retry(readiness, || bootstrap::namespaces(client)).await;
}

/// Makes what every cluster has and points the `kubernetes` Service at the living servers.
pub async fn bootstrap(
    client: &Client,
    api: &ApiServer,
    settings: &Settings,
    cluster: &Cluster,
    readiness: &Readiness,
) {
    retry(readiness, || bootstrap_once(client, api, settings, cluster)).await;
}

/// Keeps a witness out of the endpoints of the `kubernetes` Service.
pub async fn register_witness(cluster: &Cluster, readiness: &Readiness) {
    let register = || async { Ok(api_endpoints::set_absence(&cluster.node, Some(Absence::Witness)).await?) };
    retry(readiness, register).await;
}

/// Publishes the addresses of `--node-external-ip` to servers and agents.
pub async fn register_external(cluster: &Cluster, settings: &Settings, readiness: &Readiness) {
    let addresses = settings.external_addresses();
    retry(readiness, || server_aliases::set_external(&cluster.node, cluster.node.id(), &addresses)).await;
}

/// Does it as often as it takes.
async fn retry<F: Future<Output = anyhow::Result<()>>>(readiness: &Readiness, attempt: impl Fn() -> F) {
    readiness.wait_for("system objects are being created");
    let mut delay = Backoff::new(RETRY.0, RETRY.1);
    while let Err(error) = attempt().await {
        let why = explain(error.as_ref());
        tracing::warn!(error = why, "failed to create system objects; retrying");
        readiness.wait_for(format!("system objects are being created: {why}"));
        tokio::time::sleep(delay.delay()).await;
    }
}

async fn bootstrap_once(
    client: &Client,
    api: &ApiServer,
    settings: &Settings,
    cluster: &Cluster,
) -> anyhow::Result<()> {
    let policy = async { rbac::bootstrap::reconcile(client).await.context("write the bootstrap policy") };
    tokio::try_join!(
        policy,
        flow_objects::ensure(client, api.authorizer().objects()),
        bootstrap::ensure(client, settings)
    )?;
    api_endpoints::set_absence(&cluster.node, None).await?;
    if cluster.is_alone() {
        // Nobody else could say so, and readiness need not wait for the leader's next check.
        let own = cluster.address.now();
        let aliases = server_aliases::for_agents(&cluster.node);
        api_endpoints::reconcile(client, &std::iter::once(own).collect(), Some(own), &aliases).await?;
    }
    anyhow::ensure!(
        api_endpoints::exists(client).await?,
        "the leader has not written the endpoints of default/kubernetes yet"
    );
    Ok(())
}

/// Shows how far this server is until it has a vote; forgets its data and ends the process's current run (through `restart`) when
/// the cluster began anew without it.
pub async fn follow_membership(
    cluster: Cluster,
    api: ApiServer,
    data_dir: PathBuf,
    readiness: Readiness,
    findings: Findings,
    restart: CancellationToken,
    shutdown: CancellationToken,
) {
    let work = async {
        let mut voter = cluster.node.voter();
        let mut standing = cluster.node.standing();
        // A change before the subscription may not be repeated.
        if *standing.borrow() != MembershipStatus::Member {
            standing.mark_changed();
        }
        let mut logged = None;
        let is_joining = !*voter.borrow();
        while !*voter.borrow_and_update() {
            let percent = peering::progress(&cluster).await;
            let text = match (percent, cluster.leader()) {
                (Some(percent), _) => format!("joining: {percent} %"),
                (None, Some(_)) => "joining".to_owned(),
                (None, None) => {
                    let obstacle = crate::nat::listing::join_obstacle(&cluster);
                    format!("joining: {}", obstacle.as_deref().unwrap_or("no leader"))
                }
            };
            if percent.map(|percent| percent / STEP) != logged {
                logged = percent.map(|percent| percent / STEP);
                tracing::info!(percent, "catching up with the cluster");
            }
            readiness.joining.send_replace(Some(text));
            tokio::select! {
                changed = voter.changed() => if changed.is_err() { return },
                changed = standing.changed() => {
                    if changed.is_err() || act_on(settled(&mut standing).await, &findings, &api, &restart) { return }
                }
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
        if logged.is_some() {
            tracing::info!("caught up: this server is a full member now");
        }
        if is_joining {
            // The saved list may be that of a snapshot from before this server joined, and `coracle uninstall` counts its vote there.
            super::cluster::remember(&cluster, &data_dir);
        }
        readiness.joining.send_replace(None);
        while standing.changed().await.is_ok() {
            if *standing.borrow() == MembershipStatus::Removed {
                // What it holds grows old from now on.
                api.close(REMOVED);
            }
            let now = settled(&mut standing).await;
            if act_on(now, &findings, &api, &restart) {
                return;
            }
            // Before the migration, only `open_api` may open it.
            if now == MembershipStatus::Member && migration::is_done(cluster.node.store()) {
                api.open();
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
    // Whom this server looks for when it begins anew.
    super::cluster::remember(&cluster, &data_dir);
}

/// The standing once it stays. While a cluster is restored, and until a newcomer is let in, servers pass for removed that are not.
async fn settled(standing: &mut watch::Receiver<MembershipStatus>) -> MembershipStatus {
    // Each refusal by another server is a change, and must not prolong the wait.
    let other = standing.wait_for(|now| *now != MembershipStatus::Removed);
    match tokio::time::timeout(REMOVAL_GRACE, other).await {
        Ok(Ok(now)) => *now,
        _ => MembershipStatus::Removed,
    }
}

/// Whether there is nothing more to follow.
fn act_on(standing: MembershipStatus, findings: &Findings, api: &ApiServer, restart: &CancellationToken) -> bool {
    findings.set(Code::ServerRemoved, (standing == MembershipStatus::Removed).then(member_health::removed));
    match standing {
        MembershipStatus::Member => false,
        MembershipStatus::Removed => {
            api.close(REMOVED);
            false
        }
        MembershipStatus::Superseded => {
            tracing::warn!(
                "the cluster was restored or reset without this server, which now rejoins it as a new member"
            );
            restart.cancel();
            true
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn who_is_let_in_or_superseded_soon_was_not_removed() {
        for (next, expected) in [
            (Some(MembershipStatus::Member), MembershipStatus::Member),
            (Some(MembershipStatus::Superseded), MembershipStatus::Superseded),
            (None, MembershipStatus::Removed),
        ] {
            let (sender, mut receiver) = watch::channel(MembershipStatus::Removed);
            let decide = async {
                tokio::time::sleep(REMOVAL_GRACE / 2).await;
                if let Some(next) = next {
                    sender.send_replace(next);
                }
                // The sender must not go before it is over.
                tokio::time::sleep(REMOVAL_GRACE).await;
            };
            assert_eq!(tokio::join!(settled(&mut receiver), decide).0, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_refusals_do_not_postpone_the_verdict() {
        let (sender, mut receiver) = watch::channel(MembershipStatus::Removed);
        let refuse = async {
            for _ in 0..4 {
                tokio::time::sleep(REMOVAL_GRACE / 3).await;
                sender.send_replace(MembershipStatus::Removed);
            }
            sender.send_replace(MembershipStatus::Member);
        };
        assert_eq!(tokio::join!(settled(&mut receiver), refuse).0, MembershipStatus::Removed);
    }
}
