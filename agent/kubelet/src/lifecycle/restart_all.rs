//! The action `RestartAllContainers` (KEP-5532): all containers are removed, so that the pod starts over in its sandbox.
//!
//! The container whose exit demands it is removed last. An agent that takes over halfway still finds it, and one that finds no
//! container starts the pod as a new one.

use std::time::{Duration, SystemTime};

use coracle_apimachinery::node_features::{Feature, Features};
use coracle_common::pod::containers::{self, RESTART_ALL};
use coracle_runtime::{ContainerState, ContainerStatus};
use k8s_openapi::api::core::v1::{Container, Pod};

use super::observed::Observed;
use super::plan::{Plan, Step};

/// The pod condition that is true from the exit until all containers are removed.
pub const CONDITION: &str = "AllContainersRestarting";
/// The reason in the states of a container that was removed.
pub const REASON: &str = "RestartingAllContainers";
/// The least time from the creation of a container to the restart that it causes. As upstream, there is no growing delay.
const MIN_INTERVAL: Duration = Duration::from_secs(2);

/// Whether a container of the pod has such a rule.
pub fn is_possible(pod: &Pod) -> bool {
    Features::of_pod(pod).contains(Feature::RestartAllContainersOnContainerExits)
}

/// A container whose last run has ended with a code that demands the restart.
pub fn cause<'a>(pod: &Pod, observed: &'a Observed) -> Option<&'a ContainerStatus> {
    let all = containers::init_containers(pod).iter().chain(&containers::spec(pod).containers);
    all.filter(|container| container.restart_policy_rules.is_some()).find_map(|container| {
        let ended = observed.latest(&container.name).filter(|status| status.state == ContainerState::Exited)?;
        (containers::rule_action(container, ended.exit_code) == Some(RESTART_ALL)).then_some(ended)
    })
}

/// Stops the regular containers, then the sidecars, and removes all but the ephemeral ones. `None` without a [`cause`].
pub fn plan(pod: &Pod, observed: &Observed, now: SystemTime) -> Option<Plan> {
    let cause = cause(pod, observed)?;
    let age = now.duration_since(cause.created_at).unwrap_or(MIN_INTERVAL);
    if let Some(left) = MIN_INTERVAL.checked_sub(age).filter(|left| !left.is_zero()) {
        return Some(Plan { wake: Some(left), ..Plan::default() });
    }
    let remove = |status: &ContainerStatus| Step::Remove { id: status.id.clone() };
    let (mut steps, mut removals) = (Vec::new(), Vec::new());
    for list in [containers::spec(pod).containers.as_slice(), containers::init_containers(pod)] {
        let runs = runs(list, observed);
        let alive = runs.iter().filter(|run| matches!(run.state, ContainerState::Running | ContainerState::Unknown));
        let alive: Vec<_> = alive.map(|run| (run.id.clone(), run.metadata.name.clone())).collect();
        if !alive.is_empty() {
            steps.push(Step::Abort { containers: alive });
        }
        removals.extend(runs.into_iter().filter(|run| run.id != cause.id).map(remove));
    }
    steps.extend(removals);
    steps.push(remove(cause));
    Some(Plan { steps, ..Plan::default() })
}

/// Oldest first, so that no earlier run becomes the last one of its container.
fn runs<'a>(list: &[Container], observed: &'a Observed) -> Vec<&'a ContainerStatus> {
    let is_listed = |status: &&ContainerStatus| list.iter().any(|container| container.name == status.metadata.name);
    observed.containers.iter().rev().filter(is_listed).collect()
}
