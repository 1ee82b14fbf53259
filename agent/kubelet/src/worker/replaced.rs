//! Containers that the node kills in order to start them again, whatever their restart policy.
//!
//! Their ids are recorded before the kill. Otherwise a later agent would take such an exit for the end of the pod.

use std::path::Path;

use coracle_runtime::ContainerState;

use crate::lifecycle::observed::Observed;
use crate::lifecycle::plan::{KillCause, Step};

const FILE: &str = "replaced-containers";

/// Those of `known` that have exited and whose successors have not started, and those that `steps` will replace.
pub(super) fn next(known: &[String], observed: &Observed, steps: &[Step]) -> Vec<String> {
    let awaits_successor = |id: &&String| {
        let exited = observed.by_id(id).filter(|found| found.state == ContainerState::Exited);
        let last_run =
            exited.and_then(|found| observed.of(&found.metadata.name).find(|one| one.state != ContainerState::Created));
        last_run.is_some_and(|last| last.id == **id)
    };
    let mut ids: Vec<String> = known.iter().filter(awaits_successor).cloned().collect();
    for step in steps {
        // During a restart delay, the kill is planned without its start.
        let (Step::Start { name, .. } | Step::Kill { name, cause: KillCause::Other, .. }) = step else { continue };
        let alive = observed.latest(name).filter(|found| found.state == ContainerState::Running);
        let id = alive.map(|found| found.id.clone()).filter(|id| !ids.contains(id));
        ids.extend(id);
    }
    ids
}

pub(super) fn save(pod_dir: &Path, ids: &[String]) {
    if let Err(error) = coracle_common::files::write(&pod_dir.join(FILE), ids.join("\n").as_bytes(), 0o600) {
        tracing::warn!(%error, path = %pod_dir.display(), "failed to record the containers that are being replaced");
    }
}

pub(super) fn load(pod_dir: &Path) -> Vec<String> {
    std::fs::read_to_string(pod_dir.join(FILE)).unwrap_or_default().lines().map(str::to_owned).collect()
}
