//! Stops containers as a kubelet does: hook, sidecars in turn, stop signal, grace period.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_agent::cri::endpoint::CHANGE_TIMEOUT;
use coracle_agent::cri::messages::{
    ExecSyncRequest, ExecSyncResponse, PodSandboxStatusResponse, StopContainerRequest, Text,
};
use coracle_apimachinery::json;
use coracle_apimachinery::kubernetes::LIFECYCLE_AGENT;
use coracle_common::dns::resolve::Resolver;
use coracle_common::pod::containers;
use coracle_kubelet::lifecycle::hooks::HookError;
use coracle_kubelet::lifecycle::stop::{MINIMUM_GRACE, before};
use coracle_kubelet::probe::http_get::Request;
use coracle_runtime::{RuntimeError, labels};
use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::containerd::runtime;
use super::inventory::{Found, FoundPod};

pub const PRE_STOP: &str = "io.kubernetes.container.preStopHandler";
const DEFAULT_GRACE: u32 = 30;

/// What the kubelet does not record in the runtime.
#[derive(Default, Serialize, Deserialize)]
pub struct Order {
    /// For each sidecar, the containers that end before it.
    after: BTreeMap<String, BTreeSet<String>>,
    pub may_serve_volumes: bool,
    /// It runs to completion.
    pub is_finite: bool,
}

impl Order {
    pub fn of(pod: &Pod) -> Self {
        let all = containers::containers(pod);
        let names: BTreeSet<String> = all.iter().map(|found| found.container.name.clone()).collect();
        let after = names.iter().map(|name| (name.clone(), before(pod, name, &names)));
        Self {
            after: after.filter(|(_, earlier)| !earlier.is_empty()).collect(),
            is_finite: containers::restart_policy(pod) != "Always",
            may_serve_volumes: coracle_kubelet::shutdown::may_serve_volumes(pod),
        }
    }
}

/// Stops the containers of these pods in parallel. Returns warnings.
pub async fn stop(pods: &[&FoundPod], orders: &BTreeMap<String, Order>) -> Vec<String> {
    let mut stops = Vec::new();
    for pod in pods {
        let running = watch::Sender::new(pod.running().map(|found| found.name.clone()).collect());
        for found in pod.running() {
            let earlier = orders.get(&pod.metadata.uid).and_then(|order| order.after.get(&found.name));
            stops.push(stop_one(pod, found, earlier.cloned().unwrap_or_default(), running.clone()));
        }
    }
    futures::future::join_all(stops).await.concat()
}

async fn stop_one(
    pod: &FoundPod,
    found: &Found,
    earlier: BTreeSet<String>,
    running: watch::Sender<BTreeSet<String>>,
) -> Vec<String> {
    let (name, mut warnings) =
        (format!("{}/{}, container {}", pod.metadata.namespace, pod.metadata.name, found.name), Vec::new());
    let grace = found.annotation(labels::POD_GRACE).and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_GRACE);
    let deadline = Instant::now() + Duration::from_secs(grace.into());
    if let Ok(Err(error)) = timeout_at(deadline, Box::pin(pre_stop(pod, found))).await {
        warnings.push(format!("{name}: the preStop hook failed: {error}"));
    }
    let _ = timeout_at(deadline, running.subscribe().wait_for(|running| running.is_disjoint(&earlier))).await;
    let left = deadline.saturating_duration_since(Instant::now());
    let request =
        StopContainerRequest { container_id: found.id.clone(), timeout: (left.as_secs() + 1).max(MINIMUM_GRACE) };
    let begin = Instant::now();
    if let Err(error) = runtime().end("StopContainer", &request, left + CHANGE_TIMEOUT).await {
        warnings.push(format!("{name}: {error}"));
    } else if begin.elapsed().as_secs() >= request.timeout {
        warnings.push(format!("{name}: did not exit within its grace period of {grace} s"));
    }
    running.send_modify(|running| _ = running.remove(&found.name));
    warnings
}

async fn pre_stop(pod: &FoundPod, found: &Found) -> Result<(), HookError> {
    let Some(hook) = found.annotation(PRE_STOP) else { return Ok(()) };
    let ports = found.annotation("io.kubernetes.container.ports").unwrap_or("[]");
    let text = format!(r#"{{"name":"","ports":{ports},"lifecycle":{{"preStop":{hook}}}}}"#);
    let container: Container = json::from_slice(text.as_bytes()).map_err(|_| HookError::Invalid)?;
    let hook = container.lifecycle.as_ref().and_then(|hooks| hooks.pre_stop.as_ref()).ok_or(HookError::Invalid)?;
    if let Some(action) = &hook.exec {
        let request = ExecSyncRequest {
            container_id: found.id.clone(),
            cmd: action.command.clone().unwrap_or_default(),
            timeout: 0,
        };
        let done: ExecSyncResponse =
            runtime().call("ExecSync", &request, Duration::MAX).await.map_err(RuntimeError::from)?;
        if done.exit_code != 0 {
            let output = String::from_utf8_lossy(&done.stderr).escape_debug().take(200).collect();
            return Err(HookError::Exit { command: request.cmd.join(" "), code: done.exit_code, output });
        }
    } else if let Some(action) = &hook.http_get {
        let sandbox: PodSandboxStatusResponse =
            runtime().query("PodSandboxStatus", &Text::from(&*pod.sandbox)).await.map_err(RuntimeError::from)?;
        // A pod in the host's network has no address of its own.
        let ip = sandbox.status.and_then(|status| status.network?.ip.parse().ok()).unwrap_or([127, 0, 0, 1].into());
        let request = Request::new(action, &container, Some(ip), LIFECYCLE_AGENT)?;
        let _ = request.send(&Resolver::new("/etc/resolv.conf".into())).await?.text().await;
    } else {
        let seconds = hook.sleep.as_ref().ok_or(HookError::Invalid)?.seconds;
        tokio::time::sleep(Duration::from_secs(seconds.try_into().unwrap_or(0))).await;
    }
    Ok(())
}
