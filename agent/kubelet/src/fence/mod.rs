//! Pods that must run at most once run only while the node renews its lease, so that the leader can replace them.
//!
//! A pod is listed in the lease only while the watchdog runs, and the watchdog is fed only for a renewal. It is stopped when the last
//! listed pod has ended, its volumes are unmounted, and the kernel has written their data.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | what pod workers call |
//! | `state` | the stage of each pod (pure) |
//! | `keeper` | the task: renewals, the watchdog, and the end of the lease |

mod keeper;
mod state;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_apimachinery::failover::{FencedPods, wants_fence};
use coracle_common::pod::containers;
use coracle_runtime::record;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use tokio::sync::{mpsc, watch};

pub use self::keeper::run;
use self::state::{Stage, State, Worker};
use crate::context::Context;
use crate::worker::event::PodFailure;

/// In the run directory, while the watchdog runs.
const RECORD: &str = "fence.json";
/// In a pod's directory: a lease may list the pod, whatever the settings are now.
const MARKER: &str = "fenced";

/// The fenced pods of a node.
pub struct Fence {
    state: watch::Sender<State>,
    record: PathBuf,
    is_renewing: AtomicBool,
}

/// The watchdog that runs for the instance with this run directory.
pub fn running_watchdog(run_dir: &Path) -> Option<PathBuf> {
    record::load::<state::Record>(&run_dir.join(RECORD)).ok().map(|record| record.armed.device)
}

impl Fence {
    /// Takes over from an earlier process of this boot.
    pub fn load(run_dir: &Path) -> Self {
        let record = run_dir.join(RECORD);
        let state = watch::Sender::new(record::load(&record).map(State::resumed).unwrap_or_default());
        Self { state, record, is_renewing: false.into() }
    }

    /// Whether the lease exists and the fence renews it. Another renewal would only conflict with those.
    pub(crate) fn is_renewing(&self) -> bool {
        self.is_renewing.load(Ordering::Relaxed)
    }

    /// What the lease is to list.
    pub(crate) fn promise(&self, renew_time: MicroTime) -> Option<FencedPods> {
        let state = self.state.borrow();
        let (watchdog_seconds, pods) = (state.armed.as_ref()?.seconds, state.listed());
        (!pods.is_empty()).then_some(FencedPods { pods, watchdog_seconds, renew_time })
    }

    /// The pods that do not start before the lease is renewed.
    pub fn waiting(&self) -> Vec<Arc<Pod>> {
        self.state.borrow().pods_in(Stage::Waiting)
    }

    /// Whether the watchdog runs.
    pub(crate) fn is_armed(&self) -> bool {
        self.state.borrow().armed.is_some()
    }

    /// Whether the lease lists the pod, so that the watchdog runs until a worker has torn it down.
    pub(crate) fn lists(&self, uid: &str) -> bool {
        self.state.borrow().pods.get(uid).is_some_and(|entry| entry.is_listed)
    }

    /// Returns when the pod may run, or why it must not.
    pub(crate) async fn admission(&self, uid: &str) -> Option<PodFailure> {
        let is_decided =
            |state: &State| !matches!(state.stage(uid), Some(Stage::Marking | Stage::Waiting | Stage::Unconfirmed));
        self.state.subscribe().wait_for(is_decided).await.ok()?.stage(uid)?.failure()
    }

    /// Nothing of the pod runs or is mounted any more.
    pub(crate) fn release(&self, uid: &str) {
        self.state.send_if_modified(|state| state.release(uid));
    }

    /// Ends all fenced pods within `grace`, and returns when the watchdog has stopped. None starts afterwards in this process.
    pub(crate) async fn close(&self, grace: Duration) {
        self.state.send_modify(|state| state.close(grace.as_secs()));
        let _ = self.state.subscribe().wait_for(|state| state.armed.is_none()).await.map(drop);
    }
}

/// Lets the fence end a pod through `fail`. One that `is_ending` does not start, and so needs no admission.
pub(crate) fn register(context: &Context, pod: &Arc<Pod>, is_ending: bool, fail: &mpsc::UnboundedSender<PodFailure>) {
    let is_wanted = context.config.fence_watchdog.is_some() && wants_fence(pod);
    let needs_admission = !is_ending && (is_wanted || context.pod_dir(pod).join(MARKER).exists());
    let worker = Worker { pod: pod.clone(), fail: fail.clone() };
    context.fence.state.send_if_modified(|state| state.register(containers::uid(pod), worker, needs_admission));
}
