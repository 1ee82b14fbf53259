//! Chooses the next step of a plan. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_apimachinery::ordering::{Gather, Order};
use coracle_common::upgrade::protocol::{CUT_OFF, State};
use coracle_common::upgrade::release::is_older;

use super::machines::{Fault, Machine, Observed};
use super::plan::{Direction, Plan};

/// How long an agent whose Node is Ready may lack a tunnel before it counts as offline: it reconnects after each server's restart.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// What the leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing, for this reason.
    Wait(String),
    /// These machines need no visit, or no longer exist.
    Done(BTreeSet<String>),
    /// The machine needs the binary of this architecture.
    Copy(String, String),
    /// The machine begins its trial.
    Restart(String),
    /// The machine that restarted is settled.
    Release,
    /// The machine has failed for this reason.
    Fail(String, String),
    /// The agent has lost its trial to its link, with this reason.
    Retry(String, String),
    /// Only agents that cannot be visited now are left.
    Finish,
}

/// The machines that [`next`] needs to see.
pub fn relevant(plan: &Plan, mut all: Vec<Machine>) -> Vec<Machine> {
    let is_pending = |machine: &Machine| plan.pending.contains(&machine.name);
    let has_server = all.iter().any(|machine| machine.member.is_some() && is_pending(machine));
    all.retain(|machine| match &plan.current {
        Some(current) => machine.name == *current,
        None => is_pending(machine) || (has_server && machine.member.is_some()),
    });
    all
}

/// `idle`: how long this leader has seen the plan stand still.
pub fn next(plan: &Plan, machines: &[Observed], idle: Duration) -> Step {
    let find = |name: &str| machines.iter().find(|one| one.machine.name == name);
    if let Some(current) = &plan.current {
        return find(current).map_or(Step::Release, |machine| await_trial(plan, machine, idle));
    }
    let is_done = |one: &Observed| one.state.as_ref().is_ok_and(|state| !state.busy && !needs_restart(plan, state));
    let done: BTreeSet<String> = plan.pending.iter().filter(|name| find(name).is_none_or(is_done)).cloned().gather();
    if !done.is_empty() {
        return Step::Done(done);
    }
    let pending = || machines.iter().filter(|one| plan.pending.contains(&one.machine.name));
    if let Some((one, reason)) = pending().find_map(|one| Some((one, failure(plan, one)?))) {
        let (name, was_cut_off) = (one.machine.name.clone(), one.machine.member.is_none() && reason.ends_with(CUT_OFF));
        return if was_cut_off { Step::Retry(name, reason) } else { Step::Fail(name, reason) };
    }
    let (servers, agents): (Vec<&Observed>, Vec<&Observed>) = pending().partition(|one| one.machine.member.is_some());
    let (server, agent) = (next_server(plan, servers, machines), next_agent(plan, &agents, idle));
    // An agent is never newer than the servers.
    let step = if plan.direction == Direction::Upgrade { server.or(agent) } else { agent.or(server) };
    step.unwrap_or(if plan.finished.is_none() { Step::Finish } else { Step::Wait(String::new()) })
}

/// Whether the machine runs another binary than the plan wants.
pub fn needs_restart(plan: &Plan, state: &State) -> bool {
    let previous = state.previous.as_ref().filter(|_| state.version == plan.version);
    match plan.direction {
        // An agent that was offline may come back with a later release.
        Direction::Upgrade if is_older(&plan.version, &state.version) => plan.allow_downgrade,
        Direction::Upgrade => state.version != plan.version,
        Direction::Undo => previous.is_some_and(|previous| previous.plan == plan.id),
        Direction::Rollback => previous.is_some(),
    }
}

fn failure(plan: &Plan, one: &Observed) -> Option<String> {
    match &one.state {
        Ok(state) if state.busy => None,
        Ok(state) => {
            let failure =
                state.failure.as_ref().filter(|failure| failure.attempt == plan.attempt(&one.machine.name).id);
            failure.map(|failure| failure.reason.clone()).or_else(|| state.obstacle.clone())
        }
        Err(Fault::Unreachable(_)) => None,
        Err(fault) => Some(fault.to_string()),
    }
}

fn await_trial(plan: &Plan, one: &Observed, idle: Duration) -> Step {
    let name = &one.machine.name;
    let limit = Duration::from_secs(plan.trial_timeout).saturating_add(RECONNECT_TIMEOUT);
    let is_away = match &one.state {
        Ok(state) => state.busy,
        Err(fault) => matches!(fault, Fault::Unreachable(_)),
    };
    match one.machine.member {
        _ if !is_away => Step::Release,
        // No other server may restart while this one is away, so there is nothing to gain by giving up on it.
        Some(_) => Step::Wait(restarting(name)),
        // It stays pending, like any agent that is offline.
        None if idle > limit => Step::Release,
        None => Step::Wait(restarting(name)),
    }
}

/// The activity while a machine is on trial.
pub fn restarting(name: &str) -> String {
    format!("restarting {name} and waiting until it is healthy")
}

fn next_server(plan: &Plan, mut pending: Vec<&Observed>, machines: &[Observed]) -> Option<Step> {
    let servers: Vec<&Observed> = machines.iter().filter(|one| one.machine.member.is_some()).collect();
    let problem = |one: &&Observed| {
        let why = match &one.state {
            Err(_) => "it is unreachable",
            Ok(state) if state.busy => "it is restarting",
            Ok(state) => state.why_unhealthy()?,
        };
        Some(Step::Wait(format!("waiting for server {}: {why}", one.machine.name)))
    };
    let is_leader = |one: &Observed| one.machine.member.as_ref().is_some_and(|member| member.leader);
    // In a rollback a server that is not serving goes first: its restart costs nothing and may restore the majority.
    pending.order_by_key(|one| (one.is_serving(), is_leader(one)));
    let first = pending.first()?;
    if plan.direction == Direction::Upgrade {
        return servers.iter().find_map(problem).or_else(|| visit(plan, first));
    }
    let is_busy = |one: &&Observed| one.state.as_ref().is_ok_and(|state| state.busy);
    let safe = pending.iter().find(|one| one.state.is_ok() && keeps_majority(one, &servers));
    match safe.filter(|_| !servers.iter().any(is_busy)) {
        Some(server) => visit(plan, server),
        None => servers.iter().filter(|one| !one.is_serving()).find_map(problem),
    }
}

/// Whether a majority serves while this server restarts. One or two servers have none to spare: they pause.
fn keeps_majority(server: &Observed, servers: &[&Observed]) -> bool {
    let votes = |one: &Observed| one.machine.member.as_ref().is_some_and(|member| !member.learner);
    let voters = servers.iter().filter(|one| votes(one)).count();
    let others = servers.iter().filter(|one| votes(one) && one.is_serving() && one.machine.name != server.machine.name);
    !votes(server) || !server.is_serving() || others.count() >= (voters / 2 + 1).min(voters - 1)
}

fn next_agent(plan: &Plan, pending: &[&Observed], idle: Duration) -> Option<Step> {
    // The trial of an agent that is not Ready could not succeed.
    let can_start =
        |state: &State| !state.busy && (plan.direction != Direction::Upgrade || state.why_unhealthy().is_none());
    if let Some(agent) = pending.iter().find(|one| one.state.as_ref().is_ok_and(can_start)) {
        return visit(plan, agent);
    }
    let expected = pending.iter().find(|one| one.machine.is_ready_in_api);
    let expected = expected.filter(|_| plan.finished.is_none() && idle < RECONNECT_TIMEOUT)?;
    Some(Step::Wait(format!("waiting for agent {} to connect", expected.machine.name)))
}

fn visit(plan: &Plan, one: &Observed) -> Option<Step> {
    let (name, state) = (one.machine.name.clone(), one.state.as_ref().ok()?);
    let lacks_binary = plan.direction == Direction::Upgrade && !state.complete.contains(&state.architecture);
    Some(if lacks_binary { Step::Copy(name, state.architecture.clone()) } else { Step::Restart(name) })
}
