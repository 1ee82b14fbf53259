//! Whether an upgrade or a rollback may begin. Pure.

use std::collections::BTreeSet;

use coracle_common::upgrade::release::{Manifest, is_older};
use serde::{Deserialize, Serialize};

use super::machines::{Fault, Machine, Observed};
use super::plan::Plan;
use super::view::MachineView;

/// The result of checking a release against the cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Preflight {
    /// All machines.
    pub machines: Vec<MachineView>,
    /// The binaries that are needed; none when every machine runs the release.
    pub architectures: BTreeSet<String>,
    /// Why the upgrade is refused.
    pub obstacles: Vec<String>,
    /// What the administrator should know.
    pub warnings: Vec<String>,
}

/// Checks the responses to `Request::Check`.
pub fn upgrade(manifest: &Manifest, cluster_version: u32, allow_downgrade: bool, machines: &[Observed]) -> Preflight {
    let (version, supported) = (&manifest.version, manifest.cluster_versions);
    let mut result = Preflight { machines: machines.iter().map(MachineView::of).collect(), ..Preflight::default() };
    if !supported.contains(cluster_version) {
        let remedy = if cluster_version > supported.max {
            "it cannot read this cluster's data; to go back that far, restore an earlier snapshot with it"
        } else {
            "first upgrade to a release in between, and run `coracle upgrade --finalize`"
        };
        let skew =
            format!("release {version} supports cluster version {supported}, and the cluster has {cluster_version}");
        result.obstacles.push(format!("{skew}: {remedy}"));
    }
    let mut running = machines.iter().filter_map(|one| Some((&one.machine.name, &one.state.as_ref().ok()?.version)));
    if let Some((name, newer)) = running.find(|(_, running)| !allow_downgrade && is_older(version, running)) {
        result
            .obstacles
            .push(format!("{name} runs {newer}, which is newer than {version}: add --allow-downgrade to proceed"));
    }
    for one in machines {
        let (name, is_server) = (&one.machine.name, one.machine.member.is_some());
        let is_current = one.state.as_ref().is_ok_and(|state| state.version == *version);
        let (mut obstacle, delay) = match &one.state {
            Ok(state) if state.busy => (Some("it is in the middle of an upgrade".to_owned()), None),
            Ok(state) => (state.obstacle.clone(), state.why_unhealthy().map(str::to_owned)),
            Err(fault @ Fault::Unreachable(_)) => (None, Some(fault.to_string())),
            Err(fault) => (Some(fault.to_string()), None),
        };
        if let Some(architecture) = one.architecture().filter(|_| !is_current) {
            result.architectures.insert(architecture.to_owned());
            obstacle = obstacle.or_else(|| manifest.binary(architecture).err().map(|error| error.to_string()));
        }
        match (obstacle, delay) {
            (Some(why), _) => result.obstacles.push(format!("{name}: {why}")),
            (None, Some(why)) if is_server => {
                result.obstacles.push(format!("{name}: {why}; every server must be healthy"))
            }
            (None, Some(why)) if !is_current => result.warnings.push(format!("{name} is upgraded later: {why}")),
            _ => {}
        }
    }
    let votes = |one: &&Observed| one.machine.member.as_ref().is_some_and(|member| !member.learner);
    if machines.iter().filter(votes).count() < 3 {
        result
            .warnings
            .push("with fewer than three servers the API pauses while one restarts; pods keep running".to_owned());
    }
    result
}

/// The result for a release that leaves nothing to do: each machine runs it, or is taken care of by the finished `plan`.
pub fn repetition(version: &str, plan: Option<&Plan>, machines: &[Observed]) -> Option<Preflight> {
    if plan.is_some_and(|plan| plan.finished.is_none()) {
        return None;
    }
    let plan = plan.filter(|plan| plan.leads_to(version));
    let mut result = Preflight { machines: machines.iter().map(MachineView::of).collect(), ..Preflight::default() };
    for Observed { machine: Machine { name, .. }, state } in machines {
        match state {
            _ if plan.is_some_and(|plan| plan.pending.contains(name)) => {
                result.warnings.push(format!("{name} follows when it is back"));
            }
            Ok(state) if state.version == version => {}
            Err(Fault::Unreachable(_)) if plan?.failures.iter().all(|failure| failure.machine != *name) => {
                result.warnings.push(format!("{name} is unreachable, so its version is unknown"));
            }
            _ => return None,
        }
    }
    Some(result)
}

/// Why the machines that run `version` cannot go back.
pub fn rollback(version: &str, cluster_version: u32, machines: &[Observed]) -> Option<String> {
    let states = machines.iter().filter_map(|one| Some((&one.machine, one.state.as_ref().ok()?)));
    let mut previous = states
        .filter(|(machine, state)| machine.member.is_some() && state.version == version)
        .filter_map(|(_, state)| state.previous.as_ref());
    previous.find(|previous| !previous.cluster_versions.contains(cluster_version)).map(|previous| {
        format!(
            "the cluster version has risen to {cluster_version}, and {} supports {}: it would misread what was written since",
            previous.version, previous.cluster_versions
        )
    })
}
