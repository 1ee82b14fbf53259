//! An export turns the copies into a folder of the primary's node. The copies are the volume until the last write.

use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::volume::{FORMER_COPIES, HELD_BY};
use coracle_controller_runtime::EventType;
use coracle_controllers::local_path::Site;
use coracle_controllers::local_path::copies::{export_site, retirement, to_folder};
use coracle_volume_types::conversion::TWO;
use coracle_volume_types::replicated::{Action, COPIES, Live, PROMOTE, Progress, RECORD, Record, STATUS};
use serde_json::Value;
use tokio::time::Instant;

use super::secondary::random_name;
use super::worker::{Current, Worker, set};
use crate::cluster::{Outcome, listed};
use crate::former::{encode, leftover};
use crate::node::bounded;
use crate::replicated::{NOT_EXPORTED, replicas};
use crate::volume::{FormerCopy, former_copies, place};

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(300));
/// An export for no operation is given up after so many failures, or so long without progress.
const FAILURES_MAX: u32 = 3;
const STALL_MAX: Duration = Duration::from_secs(600);

/// It lasts no longer than the hold, and a new leader begins anew, so a finished transfer of its name has the present data.
pub(super) struct Export {
    name: String,
    /// The target of its transfers. It is listed as a former copy from before the first order until the last write.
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
    /// The volume has a new revision, so the pass ends.
    Written,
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
        self.name = random_name();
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
            return Ok(ExportStep::Written);
        }
        let mut patch = Value::Null;
        if is_hopeless && current.claim.is_some() && !current.has(HELD_BY) {
            set(&mut patch, COPIES, TWO);
            current.write(&cluster, patch).await?;
            let cause = export.failure.clone().or_else(|| self.slot.failure.lock().clone());
            let cause = cause.as_deref().unwrap_or("the conversion has made no progress");
            current.event(&cluster, EventType::Warning, NOT_EXPORTED, format!("The volume stays replicated: {cause}"));
            return Ok(ExportStep::Written);
        }
        let Some(primary) = primary.filter(|_| have_pods_stopped) else { return Ok(ExportStep::Wait) };
        let site = export.site.clone().filter(|site| site.node == *node);
        let mut former = former_copies(&current.volume);
        let lies_at = |copy: &FormerCopy, folder: &str| copy.node == *node && copy.folder.as_deref() == Some(folder);
        match (primary.transfer.as_ref().map(|it| (it.name == export.name, &it.progress)), site) {
            (Some((_, Progress::Running)), _) => (export.last_progress, export.failure) = (Instant::now(), None),
            (Some((true, Progress::Done { path })), Some(site)) => match to_folder(&current.volume, &site, path) {
                Ok(mut patch) => {
                    former.retain(|copy| !lies_at(copy, &site.folder));
                    set(&mut patch, FORMER_COPIES, encode(&former));
                    current.write(&cluster, patch).await?;
                    let message = format!("The volume is a plain folder on node {node}");
                    current.event(&cluster, EventType::Normal, "Exported", message);
                    return Ok(ExportStep::Written);
                }
                Err(error) => export.fail(&error.to_string()),
            },
            (Some((true, Progress::Failed { message })), _) => {
                export.fail(&format!("node {node}: {}", bounded(message)))
            }
            _ if Instant::now() < export.next => {}
            (_, Some(site)) if former.iter().any(|copy| lies_at(copy, &site.folder)) => {
                return Ok(ExportStep::Order(Action::Export { name: export.name.clone(), to: place(&site) }));
            }
            _ => {
                // A former copy that still lies there would be replaced, or the new folder removed in its place.
                let is_taken = |folder: &str| former.iter().any(|copy| lies_at(copy, folder));
                match export_site(&cluster.api, &current.volume, node, &is_taken).await {
                    Ok(site) => {
                        former.push(leftover(current.name(), node, place(&site)));
                        set(&mut patch, FORMER_COPIES, encode(&former));
                        (export.name, export.site) = (random_name(), Some(site));
                        return current.write(&cluster, patch).await.map(|()| ExportStep::Written);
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
