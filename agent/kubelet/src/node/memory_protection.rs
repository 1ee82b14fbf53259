//! Keeps the memory protection of the cgroups above the pods at the sum of their requests.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::metrics::Text;
use coracle_common::findings::{Code, Finding};
use coracle_runtime::cgroup::Hierarchy;
use coracle_runtime::memory_qos::Requests;
use parking_lot::Mutex;

use super::reserves::{Reserves, SwapBehavior};
use crate::context::Context;
use crate::status;
use crate::worker::PodStatuses;

const FINDING: Code = Code::MemoryQos;
/// Changes of pods within this time cost one update.
const BATCH_DELAY: Duration = Duration::from_secs(1);

static PROTECTED: Mutex<Requests> = Mutex::new(Requests { guaranteed: 0, burstable: 0 });

/// Without a reservation policy, it removes the protection of an earlier process and returns.
pub async fn run(context: Arc<Context>, statuses: PodStatuses, cgroups: Hierarchy, kubepods: String) {
    let (settings, findings) = (context.config.reserves.memory_qos, &context.config.findings);
    if !cgroups.is_v2() {
        findings.set(FINDING, needs_v2(&context.config.reserves));
        return;
    }
    if !settings.protects_requests {
        findings.set(FINDING, protect(Requests::default(), &cgroups, &kubepods));
        return;
    }
    let mut changes = context.pod_changes.subscribe();
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        tokio::time::sleep(BATCH_DELAY).await;
        // Until the manager knows the pods, the sums of an earlier process stay.
        if !*changes.borrow_and_update() {
            continue;
        }
        let (requests, cgroups, kubepods) = (requests(&statuses), cgroups.clone(), kubepods.clone());
        if let Ok(finding) = coracle_tasks::spawn_blocking(move || protect(requests, &cgroups, &kubepods)).await {
            findings.set(FINDING, finding);
        }
    }
}

/// The finding of a node with cgroup v1.
fn needs_v2(reserves: &Reserves) -> Option<Finding> {
    let settings = [
        ("--memory-throttling-factor", reserves.memory_qos.throttling_factor.is_some()),
        ("--memory-reservation-policy", reserves.memory_qos.protects_requests),
        ("--memory-swap", reserves.swap_behavior == SwapBehavior::LimitedSwap),
        ("--single-process-oom-kill=false", reserves.single_process_oom_kill == Some(false)),
    ];
    let given: Vec<&str> = settings.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).collect();
    if given.is_empty() {
        return None;
    }
    Some(Finding::new(
        format!("these settings have no effect with cgroup v1: {}", given.join(", ")),
        "boot with systemd.unified_cgroup_hierarchy=1, or remove them",
    ))
}

fn requests(statuses: &PodStatuses) -> Requests {
    let mut requests = Requests::default();
    for published in statuses.read().values().filter(|one| !status::is_terminal(one.status.phase.as_deref())) {
        requests.count(&published.pod);
    }
    requests
}

fn protect(requests: Requests, cgroups: &Hierarchy, kubepods: &str) -> Option<Finding> {
    let error = requests.protect(cgroups, kubepods).inspect(|()| *PROTECTED.lock() = requests).err()?;
    Some(Finding::new(
        format!("failed to update the memory protection of pods: {error}"),
        "it is retried when a pod changes; restart Coracle if this persists",
    ))
}

pub(crate) fn write_metrics(text: &mut Text) {
    let Requests { guaranteed, burstable } = *PROTECTED.lock();
    for (name, help, bytes) in [
        ("kubelet_memory_qos_node_memory_min_bytes", "Protected memory of Guaranteed pods.", guaranteed),
        ("kubelet_memory_qos_node_memory_low_bytes", "Protected memory of Burstable pods.", burstable),
    ] {
        text.gauge(name, help, &[], bytes.cast_unsigned());
    }
}

#[cfg(test)]
mod tests {
    use coracle_runtime::cgroup::testing::FakeTree;
    use serde_json::json;

    use super::*;
    use crate::testing::TestNode;

    #[tokio::test(start_paused = true)]
    async fn the_protection_follows_the_pods_and_cgroup_v1_is_reported() {
        let node = TestNode::configured(|config| config.reserves.memory_qos.protects_requests = true);
        let on =
            |tree: &FakeTree| run(node.context.clone(), node.statuses.clone(), tree.cgroups.clone(), "pods".to_owned());
        on(&FakeTree::v1(&["memory"], &[])).await;
        assert_eq!(node.context.config.findings.list().len(), 1);
        let tree = FakeTree::v2(&[("pods/memory.low", "0")]);
        tokio::spawn(on(&tree));
        node.context.node.write().allocatable = serde_json::from_value(json!({"memory": "1Gi", "pods": "9"})).unwrap();
        let container = json!({"name": "c", "image": "app", "resources": {"requests": {"memory": "1Mi"}}});
        node.start("p", json!({"restartPolicy": "Never", "containers": [container]}));
        node.until("protected", |_| tree.read("pods/memory.low") == "1048576").await;
        node.runtime.exit("c", 0);
        node.until("released", |_| tree.read("pods/memory.low") == "0").await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_protection_of_an_earlier_process_stays_until_the_pods_are_known() {
        let mut node = TestNode::without_manager();
        Arc::get_mut(&mut node.context).unwrap().config.reserves.memory_qos.protects_requests = true;
        let tree = FakeTree::v2(&[("pods/memory.low", "1048576")]);
        tokio::spawn(run(node.context.clone(), node.statuses.clone(), tree.cgroups.clone(), "pods".to_owned()));
        tokio::time::sleep(5 * BATCH_DELAY).await;
        assert_eq!(tree.read("pods/memory.low"), "1048576");
        node.context.pod_changes.set_complete();
        node.until("released", |_| tree.read("pods/memory.low") == "0").await;
    }
}
