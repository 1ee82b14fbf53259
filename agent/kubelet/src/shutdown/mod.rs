//! Stops the pods in order before the machine goes down: ordinary ones, then critical ones.
//!
//! Unlike upstream's, the pods do not fail: they start again with the next agent. Only one that could not be restarted does.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the agent's side: a socket in the instance's folder in `/run`, and the turns |
//! | [`request`] | the caller's side, which stops the containers itself when no agent does |

pub mod request;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::taint::NOT_READY;
use coracle_apimachinery::volume::claim_name;
use coracle_common::findings::{Code, Finding};
use coracle_common::pod::containers;
use coracle_runtime::{PodSandboxFilter, PodSandboxState};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;

use super::context::Context;
use super::eviction::rank;
use super::status;
use super::worker::event::Suspension;
use super::worker::{PodStatuses, Published};

const SOCKET: &str = "shutdown.sock";
/// The agent's [`GracePeriods`], for a caller that has no configuration.
const PERIODS_FILE: &str = "shutdown.json";
const REQUEST: &[u8; 5] = b"stop\n";
/// With [`GracePeriods::FULL`]. It leaves [`Turn::Storage`] to a later [`REQUEST`].
const FULL_REQUEST: &[u8; 5] = b"full\n";
/// Only for the fenced pods.
const FENCE_REQUEST: &[u8; 5] = b"shut\n";
const RESPONSE: &[u8; 5] = b"done\n";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a turn may outlast its grace period: containers get two seconds after their hook, and sandboxes have to go.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the last statuses may take to reach the API, which may be unreachable.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// For fenced pods when only the service stops. Its manager kills it after 20 s, which would leave the watchdog running.
const SERVICE_STOP_GRACE: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `--shutdown-grace-period`, divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GracePeriods {
    /// The most that an ordinary pod gets.
    pub ordinary: Duration,
    /// The most that a critical pod gets afterwards.
    pub critical: Duration,
}

impl Default for GracePeriods {
    fn default() -> Self {
        Self { ordinary: Duration::from_secs(20), critical: Duration::from_secs(10) }
    }
}

impl GracePeriods {
    /// Each pod gets its own period, up to an hour.
    const FULL: Self = Self { ordinary: Duration::from_secs(3600), critical: Duration::from_secs(3600) };

    pub(crate) fn current(context: &Context) -> Self {
        context.shutdown_periods.get().copied().unwrap_or(context.config.shutdown)
    }

    fn of(self, turn: Turn) -> Duration {
        match turn {
            Turn::Ordinary => self.ordinary,
            Turn::Critical | Turn::Storage => self.critical,
        }
    }

    /// `--shutdown-grace-period` has no share for a third turn.
    fn last_turn(self) -> Turn {
        if self == Self::FULL { Turn::Storage } else { Turn::Critical }
    }
}

/// Which pods are being stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Turn {
    /// All but the critical ones.
    Ordinary,
    /// Static pods and those of the system's priority classes, which the others may need until their end.
    Critical,
    /// If the machine stays up: those that [`may_serve_volumes`].
    Storage,
}

impl Turn {
    const ALL: [Turn; 3] = [Turn::Ordinary, Turn::Critical, Turn::Storage];

    fn of(pod: &Pod, periods: GracePeriods) -> Self {
        if periods.last_turn() == Turn::Storage && may_serve_volumes(pod) {
            return Turn::Storage;
        }
        if rank::is_critical(pod) { Turn::Critical } else { Turn::Ordinary }
    }

    /// What this turn means for a pod.
    #[must_use]
    pub fn suspension(self, pod: &Pod, periods: GracePeriods) -> Suspension {
        let own = Turn::of(pod, periods);
        if own <= self { Suspension::Stop(periods.of(own).as_secs()) } else { Suspension::Hold }
    }
}

/// Whether it is privileged and has no claim, like the pods of a storage driver.
#[must_use]
pub fn may_serve_volumes(pod: &Pod) -> bool {
    let all = containers::containers(pod);
    let mut contexts = all.iter().filter_map(|found| found.container.security_context.as_ref());
    let has_claim = containers::spec(pod).volumes.iter().flatten().any(|volume| claim_name(pod, volume).is_some());
    !has_claim && contexts.any(|context| context.privileged == Some(true))
}

/// Serves requests to stop the pods, one after the other. Returns only when it cannot listen.
pub async fn serve(context: Arc<Context>, statuses: PodStatuses, run_dir: PathBuf) {
    let listener = match listen(&run_dir, context.config.shutdown) {
        Ok(listener) => listener,
        Err(error) => {
            let what = format!("preStop hooks will not run at shutdown: listen in {}: {error}", run_dir.display());
            return context
                .config
                .findings
                .set(Code::ShutdownHooksUnavailable, Some(Finding::new(what, "restart Coracle")));
        }
    };
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(REQUEST_TIMEOUT).await;
            continue;
        };
        let mut request = [0; REQUEST.len()];
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, stream.read_exact(&mut request)).await;
        if execute(&context, &statuses, &request).await {
            let _ = stream.write_all(RESPONSE).await;
        }
    }
}

/// Returns whether the request is known.
async fn execute(context: &Context, statuses: &PodStatuses, request: &[u8]) -> bool {
    let last = if request == FULL_REQUEST {
        context.shutdown_periods.get_or_init(|| GracePeriods::FULL);
        Turn::Critical
    } else {
        GracePeriods::current(context).last_turn()
    };
    let grace = GracePeriods::current(context).ordinary;
    if request == REQUEST || request == FULL_REQUEST {
        tokio::join!(stop_pods(context, statuses, last), end_fenced_pods(context, statuses, grace));
    } else if request == FENCE_REQUEST {
        end_fenced_pods(context, statuses, grace.min(SERVICE_STOP_GRACE)).await;
    } else {
        return false;
    }
    true
}

/// Only root enters `run_dir`.
fn listen(run_dir: &Path, periods: GracePeriods) -> std::io::Result<UnixListener> {
    coracle_common::files::write(&run_dir.join(PERIODS_FILE), &serde_json::to_vec(&periods)?, 0o600)?;
    let _ = std::fs::remove_file(run_dir.join(SOCKET));
    UnixListener::bind(run_dir.join(SOCKET))
}

/// Makes the node NotReady and stops the pods up to the `last` turn. Nothing starts afterwards in this process.
async fn stop_pods(context: &Context, statuses: &PodStatuses, last: Turn) {
    let done = *context.shutdown_turn.borrow();
    if done >= Some(last) {
        return;
    }
    report_shutdown(context);
    for turn in Turn::ALL.into_iter().filter(|turn| Some(*turn) > done && *turn <= last) {
        context.shutdown_turn.send_replace(Some(turn));
        let stopped = async {
            while has_sandboxes(context, statuses, turn).await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let timeout = GracePeriods::current(context).of(turn).saturating_add(CLEANUP_TIMEOUT);
        if tokio::time::timeout(timeout, stopped).await.is_err() {
            tracing::warn!(?turn, "pods did not stop within their shutdown grace period");
        }
    }
    let periods = GracePeriods::current(context);
    let is_settled = |pod: &Published| {
        Turn::of(&pod.pod, periods) > last || (pod.is_reported && !status::has_running_container(&pod.status))
    };
    let reported = async {
        while !statuses.read().values().all(is_settled) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(REPORT_TIMEOUT, reported).await;
    tracing::info!("pods stopped");
}

fn report_shutdown(context: &Context) {
    let finding = Finding::blocking("node is shutting down", "its pods start again when Coracle is restarted");
    context.config.findings.set(Code::NodeShuttingDown, Some(finding));
}

/// Ends the fenced pods for good, so that they are replaced elsewhere and the watchdog stops.
async fn end_fenced_pods(context: &Context, statuses: &PodStatuses, grace: Duration) {
    if !context.fence.is_armed() {
        return;
    }
    report_shutdown(context);
    // Without the taint, their replacements could be placed here.
    let path = NODES.object("", &context.config.node_name);
    let is_tainted = |node: Node| node.spec.and_then(|spec| spec.taints).iter().flatten().any(|it| it.key == NOT_READY);
    let tainted = async {
        while !context.api.get(&path).await.is_ok_and(is_tainted) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(REPORT_TIMEOUT, tainted).await;
    if tokio::time::timeout(grace.saturating_add(CLEANUP_TIMEOUT), context.fence.close(grace)).await.is_err() {
        tracing::error!("fenced pods did not end in time; the watchdog will reset the machine");
    }
    let reported = async {
        while !statuses.read().values().all(|pod| pod.is_reported) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(REPORT_TIMEOUT, reported).await;
}

/// Whether a pod of this turn or an earlier one still runs. One that has no worker yet counts as ordinary.
async fn has_sandboxes(context: &Context, statuses: &PodStatuses, turn: Turn) -> bool {
    let filter = PodSandboxFilter { state: Some(PodSandboxState::Ready), ..PodSandboxFilter::default() };
    let sandboxes = context.runtime.list_pod_sandboxes(&filter).await.unwrap_or_default();
    let (statuses, periods) = (statuses.read(), GracePeriods::current(context));
    sandboxes
        .iter()
        .any(|sandbox| statuses.get(&sandbox.metadata.uid).is_none_or(|found| Turn::of(&found.pod, periods) <= turn))
}
