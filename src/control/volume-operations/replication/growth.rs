//! Claims that request more. The capacity of the volume rises when its file system has grown, and the provisioner then shows it
//! on the claim.

use std::time::Duration;

use coracle_apimachinery::client::PatchKind;
use coracle_apimachinery::client::resource::PERSISTENT_VOLUME_CLAIMS;
use coracle_apimachinery::quantity;
use coracle_controller_runtime::EventType;
use coracle_controllers::local_path::{infeasible, requested_size};
use coracle_volume_types::replicated::Record;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::json;
use tokio::time::Instant;

use super::nodes::Unfit;
use super::pass::Reports;
use super::worker::{Current, Worker};
use crate::cluster::{Cluster, Outcome};
use crate::record::Claim;
use crate::replicated::replicas;

const MIB: u64 = 1 << 20;
/// A smaller file system has no room for a journal.
const SIZE_MIN: u64 = 16 * MIB;
/// When an infeasible size is tried again, because the disks may have got room.
const INFEASIBLE_INTERVAL: Duration = Duration::from_secs(300);

pub(super) struct Size {
    /// What the copies are to have. A size for which a node lacks room is not wanted.
    pub wanted_bytes: u64,
    /// The new capacity of the volume.
    pub reached: Option<Quantity>,
    /// The claim requests more than the volume has.
    pub is_pending: bool,
}

/// A size for which a node has lacked room.
pub(super) struct Refusal {
    bytes: u64,
    at: Instant,
}

impl Size {
    pub fn unchanged(current: &Current) -> Self {
        Self { wanted_bytes: copy_size(capacity(current)), reached: None, is_pending: false }
    }
}

impl Worker {
    pub(super) async fn size(&mut self, current: &Current, record: &Record, reports: &Reports) -> Size {
        let unchanged = Size::unchanged(current);
        let Some(claim) = &current.claim else { return unchanged };
        let request = self.cluster.request(claim).unwrap_or_default();
        let Some(size) = requested_size(&request).filter(|size| in_bytes(size) > capacity(current)) else {
            return unchanged;
        };
        let (bytes, waiting) = (requested_bytes(&request), Size { is_pending: true, ..unchanged });
        if reports.live(&record.primary).is_some_and(|live| live.mounted_bytes >= bytes) {
            return Size { wanted_bytes: bytes, reached: Some(size.clone()), is_pending: true };
        }
        if self.refused_growth.as_ref().is_some_and(|it| it.bytes == bytes && it.at.elapsed() < INFEASIBLE_INTERVAL) {
            return waiting;
        }
        let missing = |replica| Some(bytes.saturating_sub(reports.live(replica)?.backing_bytes));
        let needs: Option<Vec<_>> = replicas(record).map(|it| Some((it.node.clone(), missing(it)?))).collect();
        let Some(mut needs) = needs else { return waiting };
        needs.retain(|(_, missing)| *missing > 0);
        for (node, missing) in needs {
            let Ok(overview) = self.cluster.overview(&node).await else { return waiting };
            if overview.free_bytes < missing {
                let cause = Unfit::NoRoom { node, bytes: missing }.to_string();
                match self.cluster.refuse_growth(claim, &request, size, cause).await {
                    Ok(()) => self.refused_growth = Some(Refusal { bytes, at: Instant::now() }),
                    Err(error) => tracing::debug!(%error, %claim, "failed to mark a size as infeasible"),
                }
                return waiting;
            }
        }
        Size { wanted_bytes: bytes, ..waiting }
    }
}

impl Cluster {
    async fn refuse_growth(
        &self,
        claim: &Claim,
        request: &PersistentVolumeClaim,
        size: &Quantity,
        cause: String,
    ) -> Outcome {
        if let Some(patch) = infeasible(json!(request), size, &cause) {
            self.api.patch(&PERSISTENT_VOLUME_CLAIMS, &claim.key(), "status", PatchKind::Merge, &patch).await?;
            self.event(claim, EventType::Warning, "VolumeResizeFailed", cause);
        }
        Ok(())
    }
}

/// The size of each copy of a volume with this capacity.
pub(super) fn copy_size(capacity: u64) -> u64 {
    capacity.max(SIZE_MIN).checked_next_multiple_of(MIB).unwrap_or(u64::MAX)
}

/// The size of each copy that a claim requests.
pub(super) fn requested_bytes(claim: &PersistentVolumeClaim) -> u64 {
    copy_size(requested_size(claim).map_or(0, in_bytes))
}

fn capacity(current: &Current) -> u64 {
    current.volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage")).map_or(0, in_bytes)
}

fn in_bytes(size: &Quantity) -> u64 {
    u64::try_from(quantity::value(size)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_has_whole_mebibytes_and_room_for_a_file_system() {
        assert_eq!([1, 100 * MIB, 100_000_000, u64::MAX].map(copy_size), [SIZE_MIN, 100 * MIB, 96 * MIB, u64::MAX]);
    }
}
