//! What the operations must know about a replicated volume.
//!
//! They read it at the mount of its primary, and never write there: new data goes into a plain folder, from which the copies are
//! made anew. While an operation holds the volume, its data is exported to a folder too, which becomes a former copy.

use std::time::Duration;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::client::resource::PERSISTENT_VOLUMES;
use coracle_volume_types::conversion;
use coracle_volume_types::replicated::{ANY_COPY, COPIES, Health, Record, Replica, STATUS, State, Status};
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Failure, Outcome};
use crate::refusal::Refusal;
use crate::replication::RequestError;
use crate::run::{INTERVAL, Run};
use crate::volume::{Volume, annotation};

/// How long an export may be hindered. It outlasts a failover.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason of the claim's event with which the leader withdraws a conversion to a folder.
pub const NOT_EXPORTED: &str = "NotExported";
/// The value of [`conversion::DEFERRED`] with which the leader gives up an import: it is then tried only while it stops no pod.
pub const IMPORT_FAILED: &str = "failed";
/// Follows the name of a node in the detail of an undecided volume.
pub(crate) const NO_COPY: &str = "has lost its copy";

/// What an operation does about an export that has not ended.
#[derive(Debug, PartialEq)]
enum Export {
    Await,
    /// The volume does not serve, so its copies are only kept like deleted volumes.
    Forgo,
    Fail,
}

/// The record of a volume that has copies.
pub fn record(volume: &PersistentVolume) -> Option<Record> {
    conversion::record(volume.metadata.annotations.as_ref()?)
}

/// The status of a volume that has or awaits copies.
pub fn status(volume: &PersistentVolume) -> Option<Status> {
    conversion::decode(volume.metadata.annotations.as_ref()?, STATUS)
}

/// The copies of a record, the primary first.
pub fn replicas(record: &Record) -> impl Iterator<Item = &Replica> {
    std::iter::once(&record.primary).chain(&record.secondary)
}

/// The state of a volume in a word or two.
pub fn describe(health: Health) -> &'static str {
    match health {
        Health::Converting => "converting",
        Health::Replicated => "replicated",
        Health::Resyncing => "resyncing",
        Health::OneCopy => "one copy",
        Health::Interrupted => "interrupted",
        Health::Unobserved => "unobserved",
        Health::Undecided => "undecided",
    }
}

impl Volume {
    pub fn record(&self) -> Option<Record> {
        record(&self.object)
    }

    pub fn replication(&self) -> Option<Status> {
        status(&self.object)
    }

    pub fn wants_copies(&self) -> bool {
        annotation(&self.object.metadata.annotations, COPIES).is_some()
    }

    /// The record, once the copies are filled. The volume's folder is then a mount, whose absence proves nothing.
    pub(crate) fn filled_record(&self) -> Option<Record> {
        self.record().filter(|record| record.seed.is_none())
    }

    /// Whether it has copies, and is not known to be mounted on its node.
    pub(crate) fn is_interrupted(&self) -> bool {
        let health = self.replication().map(|status| status.health);
        self.record().is_some() && matches!(health, Some(Health::Interrupted | Health::Unobserved | Health::Undecided))
    }
}

impl Cluster {
    /// Whether the node has the copy, in whatever state.
    pub async fn has_copy(&self, volume: &str, replica: &Replica) -> Outcome<bool> {
        match self.report(volume, replica).await {
            Ok(report) => Ok(report.state != State::Missing),
            Err(RequestError::Unsupported(_)) if replica.id == ANY_COPY => Ok(false),
            Err(error) => Err(Failure::Interrupted(error.to_string())),
        }
    }

    /// Fails if one of the nodes has a copy of the volume that is not known to be stale.
    pub async fn require_no_copy(&self, volume: &Volume, nodes: &[String]) -> Outcome {
        let mut stale = volume.object.metadata.annotations.as_ref().map(conversion::retired).unwrap_or_default();
        stale.retain(|it| !it.is_kept || volume.filled_record().is_some());
        for node in nodes {
            if let Some(retired) = stale.iter().find(|it| it.replica.node == *node)
                && self.has_copy(volume.name(), &retired.replica).await?
            {
                continue;
            }
            if self.has_copy(volume.name(), &Replica { node: node.clone(), id: ANY_COPY.to_owned() }).await? {
                return Err(Refusal::NewerCopy(node.clone()).into());
            }
        }
        Ok(())
    }

    /// Fails transiently if a failover or a conversion may have disturbed the reading of the volumes.
    pub fn require_undisturbed(&self, volumes: &[Volume]) -> Outcome {
        for before in volumes {
            let now = self.volume(&before.claim)?;
            let has_copies = before.record().is_some() || now.record().is_some();
            if has_copies && (now.site != before.site || now.is_interrupted()) {
                let why = format!("the replicated volume of {} is interrupted, or has changed its place", now.claim);
                return Err(Failure::Interrupted(why));
            }
        }
        Ok(())
    }
}

impl Run {
    /// Returns the volume, which this operation holds, once it is a plain folder or cannot become one.
    pub async fn await_export(&self, volume: &Volume) -> Outcome<Volume> {
        let claim = &volume.claim;
        self.progress(format!("Saving the present data of {claim}"));
        let (mut seen, mut since) = (None, Instant::now());
        loop {
            let object = self.cluster.api.get(&PERSISTENT_VOLUMES, &Key::new("", volume.name())).await?;
            let now = Volume::new(object, volume.request.clone()).ok_or_else(|| Refusal::Unbound(claim.clone()))?;
            if now.record().is_none() {
                return Ok(now);
            }
            if let Some(Status { health, detail, .. }) = now.replication() {
                let state = Some((health, !detail.is_empty()));
                if state != seen {
                    (seen, since) = (state, Instant::now());
                }
                match export(health, !detail.is_empty(), since.elapsed()) {
                    Export::Await => {}
                    Export::Forgo => return Ok(now),
                    Export::Fail => return Err(Refusal::NotExported { claim: claim.clone(), cause: detail }.into()),
                }
            }
            sleep(INTERVAL).await;
        }
    }
}

fn export(health: Health, has_obstacle: bool, elapsed: Duration) -> Export {
    match health {
        _ if elapsed < STALL_TIMEOUT && health != Health::Undecided => Export::Await,
        Health::Undecided | Health::Interrupted | Health::Unobserved => Export::Forgo,
        Health::Converting if has_obstacle => Export::Fail,
        _ => Export::Await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inventory::Records;
    use crate::testing::replicated;

    #[test]
    fn the_present_data_is_given_up_only_if_the_volume_stays_out_of_service() {
        let moment = Duration::from_secs(10);
        assert_eq!(export(Health::Interrupted, true, moment), Export::Await);
        assert_eq!(export(Health::Interrupted, true, STALL_TIMEOUT), Export::Forgo);
        assert_eq!(export(Health::Undecided, true, moment), Export::Forgo);
        assert_eq!(export(Health::Converting, false, Duration::MAX), Export::Await);
        assert_eq!(export(Health::Converting, true, moment), Export::Await);
        assert_eq!(export(Health::Converting, true, STALL_TIMEOUT), Export::Fail);
    }

    #[test]
    fn a_node_never_reports_the_mount_as_missing() {
        let expected = |health| replicated(health, "").expectation(&Records::default());
        assert!(expected(Health::Replicated).unwrap().is_created_on_use);
        assert!(expected(Health::Interrupted).is_none());
    }
}
