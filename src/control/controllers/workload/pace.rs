//! How many pods a workload may create in one pass. A few bytes of `replicas` stand for any number of pods, so they are created
//! no faster than they find nodes. Every pod that is created or placed enqueues its owner again.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::{Informer, Object, Resource};
use coracle_apimachinery::selector::Labels;
use coracle_controller_runtime::{EventType, Events, Next};
use jiff::Timestamp;
use serde_json::Value;

/// Pods of one owner that may wait for a node, and their bytes.
const UNSCHEDULED: (usize, usize) = (5000, 16 << 20);
/// Bytes of the pods of one pass.
const PASS_BYTES: usize = 2 << 20;
/// Bytes of the pods of one batch, which are in memory together and many times as large when decoded.
const BATCH_BYTES: usize = 256 << 10;
/// Pods that are created at once before the size of one is known.
const FIRST_BATCH: usize = 4;

/// The pods that one pass has created. Admission can make them far larger than their template, so their stored size counts.
pub struct Pass {
    /// The size of the last pod, or at first of the owner.
    size: usize,
    count: usize,
    bytes: usize,
}

impl Pass {
    pub fn of(owner: &Object) -> Pass {
        Pass { size: owner.size(), count: 0, bytes: 0 }
    }

    pub fn record(&mut self, pod: &Object) {
        self.count += 1;
        self.size = pod.size();
        self.bytes += self.size;
    }

    /// How many of the `left` pods to create at once; `None` ends the pass. Batches double while they succeed, so that what cannot
    /// work fails cheaply.
    pub fn next_batch(&self, left: usize) -> Option<usize> {
        let fitting = PASS_BYTES.saturating_sub(self.bytes).min(BATCH_BYTES).div_ceil(self.size.max(1));
        Some(left.min(FIRST_BATCH + self.count).min(fitting)).filter(|batch| *batch > 0)
    }
}

/// How many of the `wanted` pods `owner` may create now. If none, an event names the limit.
pub fn allowed(events: &Events, resource: &Resource, owner: &Object, pods: &Informer, wanted: usize) -> usize {
    if wanted == 0 {
        return 0;
    }
    let is_waiting = |pod: &&Arc<Object>| pod.node.is_none() && pod.is_active();
    let add = |(count, bytes): (usize, usize), pod: &Arc<Object>| (count + 1, bytes + pod.size());
    let waiting = pods.read().controlled_by(&owner.uid).filter(is_waiting).fold((0, 0), add);
    let room = room(waiting, owner.size().max(waiting.1 / waiting.0.max(1)));
    if room == 0 {
        let (count, mebibytes) = (UNSCHEDULED.0, UNSCHEDULED.1 >> 20);
        let message = format!(
            "Error creating: the pods that wait for a node have reached the limit of {count} pods or {mebibytes} MiB"
        );
        events.record(resource, owner, EventType::Warning, "FailedCreate", message);
    }
    room.min(wanted)
}

/// Whether `owner` may create `child`. A selector can exclude a label that the controller adds; the owner would then release each
/// child and create the next without end, so an event names the cause instead.
pub fn would_keep(events: &Events, resource: &Resource, owner: &Object, child: &Value) -> bool {
    let labels = child["metadata"]["labels"].as_object().into_iter().flatten();
    let labels = Labels::from_pairs(labels.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default())));
    let is_selected = owner.selector.as_deref().is_none_or(|selector| selector.matches(&labels));
    if !is_selected {
        let message = "Error creating: spec.selector does not match the labels that the controller adds, such as \
                       pod-template-hash or controller-revision-hash; select by other labels";
        events.record(resource, owner, EventType::Warning, "FailedCreate", message.to_owned());
    }
    is_selected
}

/// The age up to which a failed pod keeps its place. A node refuses a pod within milliseconds, and would refuse each replacement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold {
    seconds: i64,
}

impl Hold {
    /// For owners that delete their failed pods.
    pub const FIRST: Hold = Hold { seconds: 5 };
    const MAX_SECONDS: i64 = 60;

    /// For owners that keep them: it doubles each time that all `wanted` pods have failed.
    pub fn after(pods: &[Arc<Object>], wanted: i32) -> Hold {
        let failed = pods.iter().filter(|pod| pod.phase() == "Failed").count();
        let rounds = failed / usize::try_from(wanted).unwrap_or(1).max(1);
        Hold { seconds: (Self::FIRST.seconds << rounds.saturating_sub(1).min(8)).min(Self::MAX_SECONDS) }
    }

    /// How long `pod` still keeps its place.
    pub fn left(self, pod: &Object, now: Timestamp) -> Option<Duration> {
        // A clock that was set back must not hold a pod for longer.
        let age = Some(now.as_second() - pod.created).filter(|age| (0..self.seconds).contains(age))?;
        (pod.phase() == "Failed" && pod.deleting.is_none())
            .then(|| Duration::from_secs((self.seconds - age).unsigned_abs()))
    }

    /// The owner's next pass: after `otherwise`, or earlier when a place becomes free. `now` is when the pass began.
    pub fn next(self, pods: &[Arc<Object>], now: Timestamp, otherwise: Option<Duration>) -> Next {
        pods.iter().filter_map(|pod| self.left(pod, now)).chain(otherwise).min().map_or(Next::Done, Next::After)
    }
}

/// The pods of about `size` bytes that may join those that wait.
fn room((count, bytes): (usize, usize), size: usize) -> usize {
    let bytes = UNSCHEDULED.1.saturating_sub(bytes).min(PASS_BYTES);
    UNSCHEDULED.0.saturating_sub(count).min(bytes.div_ceil(size.max(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_double_until_the_stored_pods_fill_a_pass() {
        let next = |count, size: usize| Pass { size, count, bytes: count * size }.next_batch(500);
        assert_eq!([0, 4, 12].map(|count| next(count, 2048)), [Some(4), Some(8), Some(16)]);
        assert_eq!([0, 5, 6].map(|count| next(count, 400_000)), [Some(1), Some(1), None]);
    }

    #[test]
    fn pods_are_created_until_too_many_wait_for_a_node() {
        assert_eq!(room((0, 0), 2048), 1024);
        assert_eq!([room((4999, 0), 2048), room((5000, 0), 2048)], [1, 0]);
        assert_eq!([room((1, (16 << 20) - 1), 2048), room((1, 16 << 20), 2048)], [1, 0]);
        assert_eq!([room((0, 0), 1 << 20), room((0, 0), 3 << 20)], [2, 1]);
    }
}
