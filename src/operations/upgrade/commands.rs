//! `/coracle/v1/upgrade`: the requests of `coracle upgrade`.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::status::Status;
use coracle_common::endpoint::Endpoint;
use coracle_common::routes::{self, Route};
use coracle_common::upgrade::protocol::MAX_TIMEOUT;
use coracle_common::upgrade::protocol::{Request, State};
use coracle_common::upgrade::release::Signed;
use http::{Response, StatusCode};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::leader::support;
use super::machines::{Machine, Machines, Observed, Transfer};
use super::plan::{Direction, Plan, Stored, conflict};
use super::preflight::{self, Preflight};
use super::step::needs_restart;
use super::view::{MachineView, UpgradeView};
use crate::cluster_version::{Record, Support};

pub const VIEW: Endpoint<(), UpgradeView> = Endpoint::new(routes::UPGRADE);
pub const MACHINES: Endpoint<(), UpgradeView> = Endpoint::new(routes::UPGRADE_MACHINES);
pub const CHECK: Endpoint<Proposal, Preflight> = Endpoint::new(routes::UPGRADE_CHECK);
pub const COPY: Endpoint<Transfer, u64> = Endpoint::new(routes::UPGRADE_COPY);
pub const BEGIN: Endpoint<Proposal, UpgradeView> = Endpoint::new(routes::UPGRADE_BEGIN);
pub const ROLLBACK: Endpoint<(), UpgradeView> = Endpoint::new(routes::UPGRADE_ROLLBACK);
pub const FINALIZE: Endpoint<(), UpgradeView> = Endpoint::new(routes::UPGRADE_FINALIZE);

/// The shortest trial, in seconds.
const MIN_TIMEOUT: u64 = 10;

/// What `check` and `begin` take.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Proposal {
    /// The command has verified it, and machines with a key of their own do so again.
    pub release: Signed,
    /// The release may be older than what runs.
    pub allow_downgrade: bool,
    /// [`Plan::trial_timeout`].
    pub trial_timeout: u64,
    /// [`Plan::rollback_window`].
    pub rollback_window: u64,
}

/// Serves the routes of upgrades.
///
/// # Errors
/// 409 with the reason when the cluster's state does not permit the request; 503 without a leader.
pub async fn serve(machines: &Machines, route: Route, body: &[u8]) -> Result<Response<Body>, Status> {
    let node = &machines.node;
    let mut observed = Vec::new();
    match route {
        routes::UPGRADE => {}
        routes::UPGRADE_MACHINES => observed = machines.observe(machines.all()?, |_| Request::State).await,
        routes::UPGRADE_CHECK => {
            return CHECK.respond(&check(machines, &Stored::read_latest(node).await?, &CHECK.decode(body)?).await?.0);
        }
        routes::UPGRADE_COPY => return COPY.respond(&machines.copy(&COPY.decode(body)?).await?),
        routes::UPGRADE_BEGIN => begin(machines, BEGIN.decode(body)?).await?,
        routes::UPGRADE_ROLLBACK => rollback(machines).await?,
        routes::UPGRADE_FINALIZE => finalize(machines).await?,
        _ => return Err(Status::new(StatusCode::NOT_FOUND, "NotFound", "unknown administration endpoint")),
    }
    let stored = if route.method == "GET" { Stored::read(node)? } else { Stored::read_latest(node).await? };
    VIEW.respond(&UpgradeView { machines: observed.iter().map(MachineView::of).collect(), ..UpgradeView::of(&stored) })
}

fn require_finished(stored: &Stored) -> Result<(), Status> {
    match stored.plan.as_ref().filter(|plan| plan.finished.is_none() || plan.current.is_some()) {
        None => Ok(()),
        Some(plan) => Err(conflict(format!(
            "the upgrade to {} has not ended: `coracle upgrade --status` shows its progress, and --rollback takes it back",
            plan.version
        ))),
    }
}

async fn check(
    machines: &Machines,
    stored: &Stored,
    proposal: &Proposal,
) -> Result<(Preflight, Vec<Observed>), Status> {
    let timeout = proposal.trial_timeout;
    if !(MIN_TIMEOUT..=MAX_TIMEOUT).contains(&timeout) {
        return Err(Status::bad_request(format!("--timeout {timeout}s: expected {MIN_TIMEOUT}s to 24h")));
    }
    let manifest = proposal.release.parse().map_err(|error| Status::bad_request(explain(&error)))?;
    let all = machines.all()?;
    // Servers hold the binaries of all architectures, and need room for them.
    let architectures: BTreeSet<String> = all.iter().filter_map(|machine| machine.architecture.clone()).gather();
    let request = |machine: &Machine| Request::Check {
        release: proposal.release.clone(),
        architectures: architectures.iter().filter(|_| machine.member.is_some()).cloned().collect(),
    };
    let observed = machines.observe(all, request).await;
    if let Some(result) = preflight::repetition(&manifest.version, stored.plan.as_ref(), &observed) {
        return Ok((result, observed));
    }
    require_finished(stored)?;
    let mut result = preflight::upgrade(&manifest, stored.version.version, proposal.allow_downgrade, &observed);
    let restarts = |state: &State| state.version != manifest.version && state.obstacle.is_none();
    result.obstacles.extend(check_settings(machines, select(&observed, &restarts), Some(&proposal.release)).await);
    Ok((result, observed))
}

fn select(observed: &[Observed], is_wanted: &(dyn Fn(&State) -> bool + Sync)) -> Vec<Machine> {
    observed.iter().filter(|one| one.state.as_ref().is_ok_and(is_wanted)).map(|one| one.machine.clone()).collect()
}

/// Why these machines would not start again. One that does not respond is no obstacle: it checks again before it stops.
async fn check_settings(machines: &Machines, restarting: Vec<Machine>, release: Option<&Signed>) -> Vec<String> {
    let checked = machines.observe(restarting, |_| Request::CheckSettings { release: release.cloned() }).await;
    checked.into_iter().filter_map(|one| Some(format!("{}: {}", one.machine.name, one.state.ok()?.obstacle?))).collect()
}

async fn begin(machines: &Machines, proposal: Proposal) -> Result<(), Status> {
    let stored = Stored::read_latest(&machines.node).await?;
    let (Preflight { architectures, mut obstacles, .. }, observed) = check(machines, &stored, &proposal).await?;
    let lacks = |one: &&Observed| one.state.as_ref().is_ok_and(|state| !state.complete.is_superset(&architectures));
    let lacking = observed.iter().filter(|one| one.machine.member.is_some()).filter(lacks);
    obstacles
        .extend(lacking.map(|one| format!("{} lacks a binary of the release: repeat the command", one.machine.name)));
    if !obstacles.is_empty() {
        return Err(conflict(format!("the upgrade is refused, and nothing was stopped: {}", obstacles.join("; "))));
    }
    if architectures.is_empty() {
        return Ok(());
    }
    let version = proposal.release.parse().map_err(Status::internal)?.version;
    let outdated = select(&observed, &|state| state.version != version);
    let snapshot = match stored.plan.as_ref().filter(|plan| plan.version == version) {
        // Only agents are left. A new snapshot would displace the one from before the servers' upgrade.
        Some(plan) if outdated.iter().all(|machine| machine.member.is_none()) => plan.snapshot.clone(),
        _ => {
            let path = machines.host.save_snapshot().await;
            let path = path.map_err(|error| Status::internal(format!("take a snapshot: {error:#}")))?;
            format!("{}:{}", machines.name, path.display())
        }
    };
    let now = Timestamp::now();
    let plan = Plan {
        id: format!("{:016x}", rand::random::<u64>()),
        incarnation: machines.node.cluster(),
        version,
        release: proposal.release,
        direction: Direction::Upgrade,
        allow_downgrade: proposal.allow_downgrade,
        round: 0,
        trial_timeout: proposal.trial_timeout,
        rollback_window: proposal.rollback_window,
        snapshot,
        started: now,
        advanced: now,
        finished: None,
        pending: observed.into_iter().map(|one| one.machine.name).collect(),
        current: None,
        activity: String::new(),
        failures: Vec::new(),
        retries: Default::default(),
    };
    stored.write_plan(&machines.node, &plan).await?;
    tracing::info!(version = plan.version, "an upgrade has begun");
    Ok(())
}

async fn rollback(machines: &Machines) -> Result<(), Status> {
    let observed = machines.observe(machines.all()?, |_| Request::State).await;
    // After the probes, so that the leader seldom writes in between.
    let stored = Stored::read_latest(&machines.node).await?;
    let mut plan = stored.plan.clone().ok_or_else(|| {
        conflict(format!(
            "this cluster was never upgraded by `coracle upgrade`: install an earlier binary that supports cluster \
             version {} on each machine. A still older binary can only restore a snapshot of its own time",
            stored.version.version
        ))
    })?;
    if let Some(why) = preflight::rollback(&plan.version, stored.version.version, &observed) {
        let snapshot = &plan.snapshot;
        return Err(conflict(format!("{why}. The way back is to restore {snapshot}, which loses all later writes")));
    }
    if plan.direction == Direction::Rollback && plan.finished.is_none() {
        return Ok(());
    }
    let taken_back = Some(plan.clone()).filter(|plan| plan.direction != Direction::Upgrade);
    let was_finished = plan.finished.is_some() && plan.current.is_none();
    plan.turn(Direction::Rollback, observed.iter().map(|one| one.machine.name.clone()).collect(), Timestamp::now());
    plan.failures.clear();
    let restarting = select(&observed, &|state| needs_restart(&plan, state));
    if was_finished && restarting.is_empty() {
        if let Some(mut plan) = taken_back {
            // The failure of the upgrade is not one of this command.
            if plan.direction == Direction::Undo {
                plan.failures.clear();
            }
            return stored.write_plan(&machines.node, &plan).await;
        }
        return Err(conflict(format!(
            "no reachable machine runs {} and has its previous binary; to go back further, upgrade to the earlier release \
             with --allow-downgrade",
            plan.version
        )));
    }
    // A running upgrade can always be stopped.
    let obstacles = if was_finished { check_settings(machines, restarting, None).await } else { Vec::new() };
    if !obstacles.is_empty() {
        return Err(conflict(format!("the rollback is refused, and nothing was changed: {}", obstacles.join("; "))));
    }
    stored.write_plan(&machines.node, &plan).await?;
    tracing::warn!(version = plan.version, "a rollback has begun");
    Ok(())
}

/// Ends the rollback window, and dismisses the failures of the last plan.
async fn finalize(machines: &Machines) -> Result<(), Status> {
    let stored = Stored::read_latest(&machines.node).await?;
    require_finished(&stored)?;
    let servers = machines.observe(machines.servers(), |_| Request::State).await;
    let supports = support(&servers);
    let version = Record::at(stored.version.version).next(&supports, Duration::ZERO, Duration::ZERO, Timestamp::now());
    let could_rise = supports.iter().any(|server| server.newest.is_some_and(|newest| newest > stored.version.version));
    if could_rise && version.version == stored.version.version {
        let holds_back =
            |(_, it): &(&Observed, &Support)| !it.is_ready || it.newest.is_none_or(|newest| newest <= version.version);
        let names = servers.iter().zip(&supports).filter(holds_back).map(|(one, _)| one.machine.name.as_str());
        let names = names.collect::<Vec<_>>().join(", ");
        return Err(conflict(format!(
            "the cluster version cannot rise until these servers are upgraded and ready: {names}"
        )));
    }
    let plan = stored.plan.clone().map(|plan| Plan { failures: Vec::new(), ..plan });
    stored.write(&machines.node, plan.as_ref(), version).await
}
