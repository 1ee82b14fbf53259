//! Runs a backup's hook in its container.

use std::time::Duration;

use coracle_runtime::{ContainerFilter, ContainerState, labels};
use coracle_volume_types::Hook;

use super::WorkError;
use crate::consistent_copy::Node;

/// Bytes of a failed command's error output that are reported.
const OUTPUT_MAX: usize = 300;

/// Blocks. A failure's first line quotes nothing of the pod; the command's error output follows it.
pub(super) fn run(node: &Node, hook: &Hook, phase: &str, warnings: &mut Vec<String>) -> Result<(), WorkError> {
    let Err(why) = tokio::runtime::Handle::current().block_on(execute(node, hook)) else { return Ok(()) };
    let message = format!("the {phase} hook of pod {} {why}", hook.pod);
    if hook.is_required {
        return Err(WorkError::Hook(message));
    }
    warnings.push(message);
    Ok(())
}

async fn execute(node: &Node, hook: &Hook) -> Result<(), String> {
    let selector = [(labels::POD_UID, &hook.pod_uid), (labels::CONTAINER_NAME, &hook.container)];
    let label_selector = selector.map(|(key, value)| (key.to_owned(), value.clone())).into();
    let failed = |error| format!("has not finished\n{error}");
    let listed = node.runtime.list_containers(&ContainerFilter { label_selector, ..ContainerFilter::default() }).await;
    let running = listed.map_err(failed)?.into_iter().find(|container| container.state == ContainerState::Running);
    let container = running.ok_or_else(|| format!("cannot run: the container {:?} is not running", hook.container))?;
    let timeout = Some(Duration::from_secs(hook.timeout_seconds));
    let ended = node.runtime.exec_sync(&container.id, &hook.command, timeout).await.map_err(failed)?;
    let output = String::from_utf8_lossy(&ended.stderr[ended.stderr.len().saturating_sub(OUTPUT_MAX)..]);
    match ended.exit_code {
        0 => Ok(()),
        code => Err(format!("has exited with {code}\n{}", output.trim())),
    }
}
