//! What nodes and the leader exchange so that the pods of a dead machine are replaced early.
//!
//! The fence compares no clocks. Its times never adapt to slow hardware, because the node and the leader must agree on them.
//! `tests/models/fence.pml` checks these rules:
//!
//! - The node feeds the watchdog only after a renewal within [`RENEWAL_TIMEOUT`], and a new process opens it only after one. The
//!   machine is therefore reset before [`FencedPods::expiry`], provided that it does not stall between checking the time and feeding.
//! - The leader marks a pod with [`FENCE_EXPIRED`], reads the lease again, and deletes the pod only if the lease is unchanged.
//!   A node renews its lease, reads the pod, and starts it only if it is unmarked.
//! - A file in the pod's directory makes every later agent process check for that mark, whatever its settings.
//! - The leader trusts only the list in the Lease, not the annotations of pods.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use serde::{Deserialize, Serialize};

/// Where nodes renew their leases.
pub const LEASE_NAMESPACE: &str = "kube-node-lease";
/// The path of a node's HTTP service that, followed by the name of another node, returns its [`Sighting`].
pub const PEERS_PATH: &str = "/coracle/peers";

/// The reason of the condition `Ready` of a node that was ready until the only server was cut off. It may still be serving.
pub const SERVER_ISOLATED: &str = "ServerIsolated";
/// The same of a node that was ready in a restored snapshot, and still has time to report. It may be serving too.
pub const CLUSTER_RESTORED: &str = "ClusterRestored";
/// The same of any other node that has not reported since a restore.
pub const NOT_SEEN_SINCE_RESTORE: &str = "NotSeenSinceRestore";

/// On a pod, with the value `true`: it moves behind a fence.
pub const FENCE: &str = "coracle.io/fence";
/// On a node's Lease: its [`FencedPods`].
pub const FENCED_PODS: &str = "coracle.io/fenced-pods";
/// On a pod: the leader may delete it at any moment, so its node must not start it again.
pub const FENCE_EXPIRED: &str = "coracle.io/fence-expired";

/// A renewal that takes longer does not count, and the watchdog is not fed for it. Through a follower on a lossy, slow network,
/// one takes several seconds.
pub const RENEWAL_TIMEOUT: Duration = Duration::from_secs(7);
/// For the rates of the clocks, and for a reset that is late.
const MARGIN: Duration = Duration::from_secs(3);

/// The state of a pod that runs beside its replacement. It is the reason of a condition, which neither a template nor a tenant can
/// set. A binary that ignores it counts both pods, and deletes the less useful one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handover {
    /// No node reaches its machine.
    NodeLost,
    /// It makes way for a pod on a machine that has returned.
    Moving,
    /// It counts again, and its replacement goes.
    Staying,
}

impl Handover {
    /// The type of the condition.
    pub const CONDITION: &str = "coracle.io/Handover";

    /// The reason of the condition.
    pub fn reason(self) -> &'static str {
        match self {
            Self::NodeLost => "NodeLost",
            Self::Moving => "Moving",
            Self::Staying => "Staying",
        }
    }

    /// The state that a condition of this type and reason stands for.
    pub fn of(kind: &str, reason: Option<&str>) -> Option<Self> {
        if kind != Self::CONDITION {
            return None;
        }
        [Self::NodeLost, Self::Moving, Self::Staying].into_iter().find(|state| Some(state.reason()) == reason)
    }
}

/// Whether the machine of another node responds to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "state")]
pub enum Sighting {
    /// It does, or is not probed.
    Responds,
    /// It did until so long ago.
    Lost {
        /// Since its last response.
        seconds: u64,
    },
    /// As `Lost`, but the probes pass through the relay, which also needs the node's agent and a server.
    RelayLost {
        /// Since its last response.
        seconds: u64,
    },
    /// It never has, which a firewall may cause.
    Unheard,
}

/// A node's promise that these pods end unless it renews its lease.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FencedPods {
    /// Their uids.
    pub pods: BTreeSet<String>,
    /// The timeout of its watchdog.
    pub watchdog_seconds: u16,
    /// As `spec.renewTime`. A binary without fences renews the lease and leaves the annotation, which thereby becomes void.
    pub renew_time: MicroTime,
}

impl FencedPods {
    /// The promise in a lease, if it is current.
    pub fn of(lease: &Lease) -> Option<Self> {
        let fenced: Self = serde_json::from_str(lease.metadata.annotations.as_ref()?.get(FENCED_PODS)?).ok()?;
        (lease.spec.as_ref()?.renew_time.as_ref() == Some(&fenced.renew_time)).then_some(fenced)
    }

    /// The time after a renewal from which none of the pods can run. The timeout counts twice, because the kernel feeds the
    /// watchdog once more when a process that has hung is killed.
    pub fn expiry(&self) -> Duration {
        RENEWAL_TIMEOUT + 2 * Duration::from_secs(self.watchdog_seconds.into()) + MARGIN
    }
}

/// Whether a node with this condition `Ready` is listed among the addresses of load balancers and routes.
pub fn is_presumed_serving(status: &str, reason: Option<&str>) -> bool {
    status == "True" || (status == "Unknown" && matches!(reason, Some(SERVER_ISOLATED | CLUSTER_RESTORED)))
}

/// Whether a node whose condition `Ready` has this reason has not reported since a restore.
pub fn is_unseen_since_restore(reason: Option<&str>) -> bool {
    matches!(reason, Some(CLUSTER_RESTORED | NOT_SEEN_SINCE_RESTORE))
}

/// Whether a pod requests a fence, and has a controller that would replace it on another node.
pub fn wants_fence(pod: &Pod) -> bool {
    let mut controllers = pod.metadata.owner_references.iter().flatten().filter(|owner| owner.controller == Some(true));
    pod.metadata.annotations.as_ref().and_then(|all| all.get(FENCE)).is_some_and(|value| value == "true")
        && controllers.any(|owner| owner.kind != "DaemonSet" && owner.kind != "Node")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_renewal_that_leaves_the_promise_makes_it_void() {
        let expiry = |renewed: &str| {
            let promise = json!({"pods": ["a"], "watchdogSeconds": 22, "renewTime": "2026-01-01T00:00:00.000001Z"});
            let metadata = json!({"annotations": {FENCED_PODS: promise.to_string()}});
            let lease = serde_json::from_value(json!({"metadata": metadata, "spec": {"renewTime": renewed}})).unwrap();
            FencedPods::of(&lease).map(|fenced| fenced.expiry().as_secs())
        };
        assert_eq!([expiry("2026-01-01T00:00:00.000001Z"), expiry("2026-01-01T00:00:10.000001Z")], [Some(54), None]);
    }
}
