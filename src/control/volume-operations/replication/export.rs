//! An export turns the copies into a folder of the primary's node. The copies are the volume until the last write.

use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_controller_runtime::EventType;
use coracle_controllers::local_path::Site;
use coracle_controllers::local_path::copies::{export_site, retirement, to_folder};
use coracle_volume_types::replicated::{Action, Live, PROMOTE, Progress, RECORD, Record, STATUS};
use serde_json::Value;
use tokio::time::Instant;

use super::secondary::random_name;
use super::worker::{Current, Worker, set};
use crate::cluster::{Outcome, listed};
use crate::node::bounded;
use crate::replicated::replicas;
use crate::volume::{former_copies, place};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(300));
/// A deleted volume is not exported after so many failures, or so long without progress.
const FAILURES_MAX: u32 = 3;
const STALL_MAX: Duration = Duration::from_secs(600);

/// It lasts no longer than the hold, and a new leader begins anew, so a finished transfer of its name has the present data.
pub(super) struct Export {
    name: String,
    /// Where the transfer of that name was ordered to.
    site: Option<Site>,
    pub failure: Option<String>,
    failures: u32,
    backoff: Backoff,
    next: Instant,
    last_progress: Instant,
}

pub(super) enum ExportStep {
    Wait,
    /// For the primary.
    Order(Action),
    /// The record is gone.
    Ended,
}

impl Export {
    fn new() -> Self {
        let (name, now) = (random_name(), Instant::now());
        Self { name, site: None, failure: None, failures: 0, backoff: RETRY_BACKOFF, next: now, last_progress: now }
    }

    fn fail(&mut self, cause: &str) {
        self.failure = Some(format!("the data could not be copied to a folder: {cause}"));
        self.failures += 1;
        self.next = Instant::now() + self.backoff.delay();
        (self.name, self.site) = (random_name(), None);
    }
}

impl Worker {
    /// `primary` is its report, if the volume serves.
    pub(super) async fn advance_export(
        &mut self,
        current: &Current,
        record: &Record,
        primary: Option<&Live>,
    ) -> Outcome<ExportStep> {
        let (cluster, node) = (self.cluster.clone(), &record.primary.node);
        let have_pods_stopped = self.have_pods_stopped(current, node);
        let export = self.export.get_or_insert_with(Export::new);
        let is_hopeless = export.failures >= FAILURES_MAX
            || export.last_progress.elapsed() >= STALL_MAX
            || !replicas(record).any(|replica| cluster.has_node(&replica.node));
        if is_hopeless && let Some((patch, message)) = surrender(current, record) {
            current.write(&cluster, patch).await?;
            current.event(&cluster, EventType::Warning, "VolumeNotKept", message);
            return Ok(ExportStep::Ended);
        }
        let Some(primary) = primary.filter(|_| have_pods_stopped) else { return Ok(ExportStep::Wait) };
        let site = export.site.clone().filter(|site| site.node == *node);
        match (primary.transfer.as_ref().map(|it| (it.name == export.name, &it.progress)), site) {
            (Some((_, Progress::Running)), _) => (export.last_progress, export.failure) = (Instant::now(), None),
            (Some((true, Progress::Done { path })), Some(site)) => match to_folder(&current.volume, &site, path) {
                Ok(patch) => {
                    current.write(&cluster, patch).await?;
                    let message = format!("The volume is a plain folder on node {node}");
                    current.event(&cluster, EventType::Normal, "Exported", message);
                    return Ok(ExportStep::Ended);
                }
                Err(error) => export.fail(&error.to_string()),
            },
            (Some((true, Progress::Failed { message })), _) => {
                export.fail(&format!("node {node}: {}", bounded(message)))
            }
            _ if Instant::now() < export.next => {}
            (_, Some(site)) => {
                return Ok(ExportStep::Order(Action::Export { name: export.name.clone(), to: place(&site) }));
            }
            (_, None) => {
                // A former copy that still lies there would be replaced, or the new folder removed in its place.
                let former = former_copies(&current.volume);
                let is_taken =
                    |name: &str| former.iter().any(|it| it.node == *node && it.folder.as_deref() == Some(name));
                match export_site(&cluster.api, &current.volume, node, &is_taken).await {
                    Ok(site) => {
                        (export.name, export.site) = (random_name(), Some(site.clone()));
                        return Ok(ExportStep::Order(Action::Export { name: export.name.clone(), to: place(&site) }));
                    }
                    Err(error) => export.fail(&error.to_string()),
                }
            }
        }
        Ok(ExportStep::Wait)
    }
}

/// The patch and the warning with which the deletion of a volume goes on without an export. `None` unless it is being deleted.
fn surrender(current: &Current, record: &Record) -> Option<(Value, String)> {
    let policy = current.volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let copies = listed(replicas(record).map(|it| format!("{} on node {}", it.id, it.node)));
    let message = |fate| format!("The data could not be copied to a folder. Its copies ({copies}) {fate}");
    match current.object.phase() {
        "Released" if policy == Some("Delete") => {
            Some((retirement(&current.volume, true), message("are kept as images for as long as a deleted volume")))
        }
        phase if phase != "Bound" && current.object.deleting.is_some() => {
            // Data that is to be retained must not expire, so the copies are not retired.
            let mut patch = Value::Null;
            [RECORD, STATUS, PROMOTE].into_iter().for_each(|key| set(&mut patch, key, Value::Null));
            Some((patch, message("remain until an administrator removes them")))
        }
        _ => None,
    }
}
