//! When a recovery on a new machine may give a volume the data of its backup, and how often it tries.
//!
//! Silence is no evidence: a node that does not know the new server's address runs on with the current data.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;

use crate::cluster::{Failure, Outcome};
use crate::record::{Claim, Status};
use crate::refusal::Refusal;

/// The delay after so many failed downloads of a volume. Each reads the whole backup again.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_secs(30), Duration::from_secs(600), Duration::from_secs(3600)];
const RETRY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
const SILENCE_INTERVAL: Duration = Duration::from_secs(10);
/// Claims whose downloads a status records.
const COUNTED_MAX: usize = 500;

/// What is known about the node of a volume that was not found.
#[derive(Clone, Copy, Default)]
pub(crate) struct Evidence {
    pub responds: bool,
    pub is_deleted: bool,
    /// The snapshot has no other server that the new machine could replace.
    pub is_only_server: bool,
    /// The administrator has set a time for its return, or this is a drill.
    pub is_given_up: bool,
}

/// Why the volume counts as lost.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub(crate) enum Loss {
    #[error("its node lacks its directory")]
    FolderMissing,
    #[error("its node was deleted")]
    NodeDeleted,
    #[error("this machine replaces its server")]
    ServerReplaced,
    #[error("its node has not returned in the given time")]
    GivenUp,
}

impl Evidence {
    pub fn loss(self) -> Option<Loss> {
        match self {
            Self { responds: true, .. } => Some(Loss::FolderMissing),
            Self { is_deleted: true, .. } => Some(Loss::NodeDeleted),
            Self { is_only_server: true, .. } => Some(Loss::ServerReplaced),
            Self { is_given_up: true, .. } => Some(Loss::GivenUp),
            _ => None,
        }
    }
}

impl Status {
    pub(crate) fn downloads_of(&self, claim: &Claim) -> usize {
        self.downloads.iter().find(|(other, _)| other == claim).map_or(0, |(_, count)| *count)
    }

    /// Refuses a download beyond the last.
    pub(crate) fn count_download(&mut self, claim: &Claim) -> Outcome {
        let count = self.downloads_of(claim);
        if count >= RETRY_DELAYS.len() {
            return Err(Refusal::TooManyDownloads(count).into());
        }
        self.downloads.retain(|(other, _)| other != claim);
        if self.downloads.len() >= COUNTED_MAX {
            self.downloads.remove(0);
        }
        self.downloads.push((claim.clone(), count + 1));
        Ok(())
    }
}

/// Whether `own` existed when the `silent` node last reported, which was before the snapshot.
pub(crate) fn have_coexisted(own: &Node, silent: &Node) -> bool {
    let Some(created) = &own.metadata.creation_timestamp else { return false };
    let conditions = silent.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions
        .filter(|it| it.type_ == "Ready")
        .filter_map(|it| it.last_heartbeat_time.as_ref())
        .any(|time| created.0 <= time.0)
}

/// `None` leaves the volume to the administrator. On a new machine, the network, the image or the share may not be there yet.
pub(crate) fn retry_delay(failure: &Failure, downloads: usize, elapsed: Duration) -> Option<Duration> {
    match failure {
        Failure::Refused(Refusal::NodeSilent { .. } | Refusal::HostLost { .. }) => Some(SILENCE_INTERVAL),
        Failure::NoBackup(_) | Failure::Refused(Refusal::BackupDamaged { .. } | Refusal::PathMissing { .. }) => None,
        Failure::Refused(Refusal::LeftBehind { .. } | Refusal::DeletedSince { .. }) => None,
        Failure::Refused(Refusal::FolderHasFiles { .. } | Refusal::MountPointHasFiles { .. }) => None,
        _ if elapsed >= RETRY_TIMEOUT => None,
        _ => RETRY_DELAYS.get(downloads).copied(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_with_a_name_from_the_snapshot_is_a_peer_of_the_silent_server() {
        let node = |value: serde_json::Value| -> Node {
            coracle_apimachinery::json::from_slice(value.to_string().as_bytes()).unwrap()
        };
        let own = |time: &str| node(serde_json::json!({"metadata": {"creationTimestamp": time}}));
        let ready = serde_json::json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-02T00:00:00Z"});
        let silent = node(serde_json::json!({"metadata": {}, "status": {"conditions": [ready]}}));
        assert!(have_coexisted(&own("2026-01-01T00:00:00Z"), &silent));
        assert!(!have_coexisted(&own("2026-01-03T00:00:00Z"), &silent));
    }

    #[test]
    fn silence_alone_is_no_loss_however_long_it_lasts() {
        let silent = Evidence::default();
        assert_eq!(silent.loss(), None);
        assert_eq!(Evidence { is_deleted: true, ..silent }.loss(), Some(Loss::NodeDeleted));
        let waiting = Failure::from(Refusal::NodeSilent { node: "a1".into() });
        assert_eq!(retry_delay(&waiting, 0, Duration::MAX), Some(SILENCE_INTERVAL));
    }

    #[test]
    fn a_backup_is_downloaded_three_times_and_a_damaged_one_once() {
        let failure = Failure::from(Refusal::OutOfMemory);
        let delays = [0, 1, 2, 3].map(|count| retry_delay(&failure, count, Duration::ZERO).map(|it| it.as_secs()));
        assert_eq!(delays, [Some(30), Some(600), Some(3600), None]);
        let damaged = Failure::from(Refusal::BackupDamaged { backup: String::new(), cause: String::new() });
        assert_eq!(retry_delay(&damaged, 1, Duration::ZERO), None);
    }

    #[test]
    fn the_count_of_downloads_outlasts_a_leader() {
        let claim = crate::testing::claim();
        let mut status = Status::default();
        for _ in 0..3 {
            status.count_download(&claim).unwrap();
            status = serde_json::from_value(serde_json::json!(status)).unwrap();
        }
        let failure = status.count_download(&claim).unwrap_err();
        assert_eq!(retry_delay(&failure, status.downloads_of(&claim), Duration::ZERO), None);
        status.count_download(&Claim { name: "other".into(), ..claim }).unwrap();
    }
}
