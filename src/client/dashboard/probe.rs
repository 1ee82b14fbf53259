//! What a diagnosis needs of pods beyond their objects: whether a port accepts connections, and the end of a log.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use coracle_common::cluster_client::{Caller, Cluster};
use coracle_common::evidence::port::{self, PortState};
use coracle_diagnosis::{Log, Outcome, Probe};
use futures::StreamExt;
use parking_lot::Mutex;

use crate::gather::escape;

/// Of one request, and of all.
const TIMEOUT: Duration = Duration::from_secs(3);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(8);
const PARALLEL: usize = 8;
const LOG_LINES: usize = 60;
const LOG_BYTES: usize = 96 << 10;
const STATE_BYTES: usize = 64;

/// The ports whose state became known.
pub(crate) async fn ports(cluster: &Cluster, caller: &Caller, probes: Vec<Probe>) -> Vec<(Probe, Outcome)> {
    let forbidden = &Mutex::default();
    let all =
        probes.into_iter().map(|probe| async move { Some((send(cluster, caller, &probe, forbidden).await?, probe)) });
    let all = futures::stream::iter(Vec::from_iter(all)).buffer_unordered(PARALLEL);
    let results: Vec<_> = all.take_until(tokio::time::sleep(TOTAL_TIMEOUT)).collect().await;
    results.into_iter().flatten().map(|(outcome, probe)| (probe, outcome)).collect()
}

/// The last lines of the logs that the caller may read.
pub(crate) async fn logs(cluster: &Cluster, caller: &Caller, logs: Vec<Log>) -> Vec<(Log, Bytes)> {
    let all = logs.into_iter().map(|log| async move {
        let [namespace, pod, container] = [&log.namespace, &log.pod, &log.container].map(|name| escape(name));
        let query =
            format!("container={container}&previous={}&tailLines={LOG_LINES}&limitBytes={LOG_BYTES}", log.is_previous);
        let since = log.since_seconds.map(|seconds| format!("&sinceSeconds={seconds}")).unwrap_or_default();
        let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?{query}{since}");
        let tail = tokio::time::timeout(TIMEOUT, cluster.get(&path, LOG_BYTES, caller)).await.ok()?.ok()?;
        Some((log, tail))
    });
    futures::future::join_all(all).await.into_iter().flatten().collect()
}

/// None if the state remains unknown. `forbidden` has the namespaces in which the API server has refused the caller.
async fn send(
    cluster: &Cluster,
    caller: &Caller,
    probe: &Probe,
    forbidden: &Mutex<HashSet<String>>,
) -> Option<Outcome> {
    if forbidden.lock().contains(&probe.namespace) {
        return None;
    }
    // A request through `pods/proxy` would write HTTP to the application, so other clusters' ports stay untested.
    let path = format!("{}/{}/{}:{}", port::PATH, escape(&probe.namespace), escape(&probe.pod), probe.port);
    let response = tokio::time::timeout(TIMEOUT, cluster.get(&path, STATE_BYTES, caller)).await.ok()?;
    if response.as_ref().is_err_and(|status| status.code() == 403) {
        forbidden.lock().insert(probe.namespace.clone());
    }
    match serde_json::from_slice(&response.ok()?).ok()? {
        PortState::Open => Some(Outcome::Open),
        PortState::Refused | PortState::FailedAtNode => Some(Outcome::Refused),
        PortState::Unknown => None,
    }
}
