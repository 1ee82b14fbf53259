//! How many pods a workload may create in one pass. A few bytes of `replicas` stand for any number of pods, so they are created
//! no faster than they find nodes. Every pod that is created or placed enqueues its owner again.

use std::sync::Arc;

use coracle_apimachinery::client::{Informer, Object, Resource};
use coracle_controller_runtime::{EventType, Events};

/// Pods of one owner that may wait for a node, and their bytes.
const UNSCHEDULED: (usize, usize) = (5000, 16 << 20);
/// Bytes of the pods of one pass, which are in memory together and many times as large when decoded.
const PASS_BYTES: usize = 2 << 20;

/// How many of the `wanted` pods `owner` may create now. If none, an event names the limit.
pub fn allowed(events: &Events, resource: &Resource, owner: &Object, pods: &Informer, wanted: usize) -> usize {
    if wanted == 0 {
        return 0;
    }
    let is_waiting = |pod: &&Arc<Object>| pod.node.is_none() && pod.is_active();
    let add = |(count, bytes): (usize, usize), pod: &Arc<Object>| (count + 1, bytes + pod.bytes.len());
    let waiting = pods.read().controlled_by(&owner.uid).filter(is_waiting).fold((0, 0), add);
    let room = room(waiting, owner.bytes.len());
    if room == 0 {
        let (count, mebibytes) = (UNSCHEDULED.0, UNSCHEDULED.1 >> 20);
        let message = format!(
            "Error creating: the pods that wait for a node have reached the limit of {count} pods or {mebibytes} MiB"
        );
        events.record(resource, owner, EventType::Warning, "FailedCreate", message);
    }
    room.min(wanted)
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
    fn pods_are_created_until_too_many_wait_for_a_node() {
        assert_eq!(room((0, 0), 2048), 1024);
        assert_eq!([room((4999, 0), 2048), room((5000, 0), 2048)], [1, 0]);
        assert_eq!([room((1, (16 << 20) - 1), 2048), room((1, 16 << 20), 2048)], [1, 0]);
        assert_eq!([room((0, 0), 1 << 20), room((0, 0), 3 << 20)], [2, 1]);
    }
}
