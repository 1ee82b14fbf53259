//! The pods of a ReplicaSet, divided by their [`Handover`] marks, and the writing of these marks.

use std::sync::Arc;

use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::client::{Api, ApiError, Informer, Object, PatchKind};
use coracle_apimachinery::failover::Handover;
use coracle_apimachinery::ordering::Order;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use super::requests_fence;

/// A pod without a probe is Ready for a moment even if it cannot run on its node, and keeping the old pod costs little.
pub(super) const STABLE_SECONDS: i32 = 10;

/// The active pods of a set.
#[derive(Default)]
pub(crate) struct Replicas {
    pub wanted: usize,
    /// The pods that count towards `spec.replicas`.
    pub counted: Vec<Arc<Object>>,
    /// The pods on lost machines, which wait for their replacements.
    pub lost: Vec<Arc<Object>>,
    /// One pod moves at a time, which every `maxSurge` above 0 allows.
    pub moving: Option<Arc<Object>>,
}

impl Replicas {
    pub fn new<'a>(wanted: i32, pods: impl Iterator<Item = &'a Arc<Object>>) -> Self {
        let mut this = Self { wanted: usize::try_from(wanted).unwrap_or(0), ..Self::default() };
        let mut moving = Vec::new();
        for pod in pods.filter(|pod| pod.is_active()).cloned() {
            match pod.pod.handover {
                Some(Handover::NodeLost) if may_overlap(&pod) => this.lost.push(pod),
                Some(Handover::Moving) if wanted > 0 && may_overlap(&pod) => moving.push(pod),
                _ => this.counted.push(pod),
            }
        }
        moving.order_by(|a, b| a.key.cmp(&b.key));
        this.moving = moving.pop();
        this.counted.append(&mut moving);
        this
    }

    pub(super) fn cached(set: &ReplicaSet, pods: &Informer) -> Self {
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        let pods: Vec<Arc<Object>> = pods.read().controlled_by(uid).cloned().collect();
        Self::new(set.spec.replicas.unwrap_or(1), pods.iter())
    }

    /// Whether a lost pod can go: its replacement has stayed ready, or needs its quota.
    pub(super) fn can_spare_lost(&self, lacks_quota: bool, min_ready_seconds: i32, now: Timestamp) -> bool {
        // Without quota, waiting keeps the next replacement from starting.
        let seconds = if lacks_quota { 0 } else { min_ready_seconds.max(STABLE_SECONDS) };
        let attainable = if lacks_quota { self.wanted.min(self.counted.len()) } else { self.wanted };
        self.lost.len() + self.counted.iter().filter(|pod| pod.is_available(seconds, now)).count() > attainable
    }

    /// The pods that were created for pods that stay after all: first those that are not ready, then the youngest.
    pub fn needless_replacements(&self) -> Vec<Arc<Object>> {
        let is_staying = |pod: &Arc<Object>| pod.pod.handover == Some(Handover::Staying) && pod.pod.ready;
        let staying = self.counted.iter().filter(|pod| is_staying(pod)).count();
        if staying == 0 {
            return Vec::new();
        }
        let mut others: Vec<Arc<Object>> = self.counted.iter().filter(|pod| !is_staying(pod)).cloned().collect();
        others.order_by_key(|pod| (pod.pod.ready, std::cmp::Reverse(pod.created)));
        others.truncate(staying.min(self.counted.len().saturating_sub(self.wanted)));
        others
    }

    /// The pods that the set's status reports. A moving pod stands in for its replacement, so a Deployment sees no change.
    pub fn reported(mut self) -> Vec<Arc<Object>> {
        if let Some(moving) = self.moving {
            if self.counted.len() >= self.wanted {
                self.counted.order_by_key(|pod| pod.created);
                self.counted.pop();
            }
            self.counted.push(moving);
        }
        self.counted
    }
}

/// A node can write the conditions of its pods, so a mark alone does not prove it.
fn may_overlap(pod: &Object) -> bool {
    pod.controller().is_some_and(|owner| owner.kind == "ReplicaSet") && matches!(requests_fence(pod), Ok(false))
}

/// Whether a ResourceQuota refuses the set's next pod. As in upstream, only the message tells it from other refusals.
pub(super) fn lacks_quota(set: &ReplicaSet) -> bool {
    let mut conditions = set.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.message.as_ref().is_some_and(|message| message.contains("exceeded quota")))
}

/// Sets or removes the mark of a pod.
pub(super) async fn mark(api: &Api, pod: &Object, handover: Option<Handover>) -> Result<(), ApiError> {
    let condition = match handover {
        Some(handover) => json!({"type": Handover::CONDITION, "status": "True", "reason": handover.reason(),
            "lastTransitionTime": Time(Timestamp::now())}),
        None => json!({"type": Handover::CONDITION, "$patch": "delete"}),
    };
    let patch = json!({"metadata": {"uid": &*pod.uid}, "status": {"conditions": [condition]}});
    match api.patch(&PODS, &pod.key, "status", PatchKind::Strategic, &patch).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
