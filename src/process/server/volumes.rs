//! Connects [`coracle_volume_operations`] to this server's settings, store and restores.

use std::path::{Path, PathBuf};

use anyhow::Context;
use coracle_apimachinery::client::Resource;
use coracle_apimachinery::metrics::Text;
use coracle_apimachinery::reading::Partial;
use coracle_backup::offsite::Offsite;
use coracle_backup::offsite::options::Options;
use coracle_common::findings::{Code, Finding};
use coracle_storage::objects::{ObjectError, Objects};
use coracle_volume_operations::coverage::Coverage;
use coracle_volume_operations::inventory::{self, Claims, ReadyNodes, Visitor};
use coracle_volume_operations::problems::Snapshot;
use coracle_volume_operations::settings::Destination;
use coracle_volume_operations::{Host, Recovery, Repository, Situation};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;

use crate::Settings;
use crate::cluster::Cluster;
use crate::recovery::drill;
use crate::recovery::memo::Memo;
use crate::recovery::order::Order;

/// Below the data directory. It holds credentials, and exists from a restore until the next start.
const RECOVERY: &str = "server/volume-recovery.json";
/// Seconds after the first start of a restored cluster in which its recovery may still begin.
const RECOVERY_WINDOW: i64 = 3600;

/// The first cluster version with replicated volumes. An earlier leader would take their mounts for folders.
const REPLICATION_VERSION: u32 = 6;

/// What the operations and their findings need.
#[derive(Clone)]
pub(crate) struct Volumes {
    cluster: Cluster,
    settings: coracle_volume_operations::settings::Settings,
    offsite: Offsite,
    data_dir: PathBuf,
    node: String,
}

/// Checks the settings of volume backups without a running server.
///
/// # Errors
/// They could open no repository.
pub fn check(settings: &Settings) -> anyhow::Result<()> {
    let offsite =
        Offsite::without_server(settings.snapshots.s3.clone(), Options::default(), settings.node.resolv_conf.clone());
    if settings.volumes.is_enabled() {
        offsite.check_volume_repository(folder(&settings.volumes.destination))
    } else {
        Ok(())
    }
}

pub(crate) fn allows_replication(node: &coracle_raft::Node) -> bool {
    coracle_upgrade::cluster_version::current(node).is_ok_and(|version| version >= REPLICATION_VERSION)
}

/// Whether this repeats a restore on a new machine, which no start has followed.
pub(crate) fn is_still_new(data_dir: &Path) -> bool {
    Memo::read(data_dir).pending.is_some() && noted(data_dir).is_some_and(|recovery| recovery.is_new_machine)
}

/// Whether the recovery of the volumes after a restore has yet to begin.
pub fn is_recovery_noted(data_dir: &Path) -> bool {
    noted(data_dir).is_some()
}

fn noted(data_dir: &Path) -> Option<Recovery> {
    serde_json::from_slice(&std::fs::read(data_dir.join(RECOVERY)).ok()?).ok()
}

/// Leaves the recovery of volumes to the next start, or cancels an earlier one.
pub(crate) fn note_recovery(data_dir: &Path, recovery: Option<&Recovery>) -> anyhow::Result<()> {
    let path = data_dir.join(RECOVERY);
    let written = match recovery {
        Some(recovery) => coracle_common::files::write_durably(&path, &serde_json::to_vec(recovery)?, 0o600),
        None if path.exists() => std::fs::remove_file(&path),
        None => Ok(()),
    };
    written.with_context(|| format!("write {}", path.display()))
}

impl Volumes {
    pub(crate) fn new(cluster: &Cluster, settings: &Settings) -> Self {
        let (s3, resolv_conf) = (settings.snapshots.s3.clone(), settings.node.resolv_conf.clone());
        Self {
            offsite: Offsite::of_server(cluster.for_backup(), s3, Options::default(), resolv_conf),
            cluster: cluster.clone(),
            settings: settings.volumes.clone(),
            data_dir: settings.data_dir.clone(),
            node: settings.node.name.clone(),
        }
    }

    /// Blocks.
    pub(crate) fn problems(&self) -> Result<Vec<Finding>, ObjectError> {
        let mut all = self.snapshot(true)?.map(|snapshot| snapshot.problems()).unwrap_or_default();
        if self.settings.is_enabled()
            && let Err(error) = self.offsite.check_volume_repository(folder(&self.settings.destination))
        {
            let what = format!("volumes cannot be backed up: {error:#}").replace("\n  ", " ");
            all.push(Finding::coded(Code::VolumeBackupSettings, what, "correct the settings, and restart the server"));
        }
        Ok(all)
    }

    pub(crate) async fn write_metrics(&self, text: &mut Text) {
        let this = self.clone();
        let own = coracle_tasks::spawn_blocking(move || {
            let mut text = Text::default();
            if this.settings.is_enabled() || inventory::has_replicated(&scanner(&this.cluster)).unwrap_or(false) {
                this.snapshot(false).ok().flatten().inspect(|snapshot| snapshot.write_metrics(&mut text));
            }
            text.finish()
        });
        text.append(&own.await.unwrap_or_default());
    }

    /// Blocks.
    pub(crate) fn coverage(&self) -> Result<Coverage, ObjectError> {
        let scan = scanner(&self.cluster);
        let state = inventory::records(&scan)?.state;
        Ok(Coverage::of(&inventory::claims(&scan, "")?, state.as_ref(), self.settings.is_enabled()))
    }

    /// `None` in a cluster that has never had an operation, and has no replicated volume.
    fn snapshot(&self, needs_nodes: bool) -> Result<Option<Snapshot<'_>>, ObjectError> {
        let scan = scanner(&self.cluster);
        let records = inventory::records(&scan)?;
        if !records.exist && !self.settings.is_enabled() && !inventory::has_replicated(&scan)? {
            return Ok(None);
        }
        let Claims { volumes, skipped } = inventory::claims(&scan, "")?;
        let nodes = if needs_nodes { inventory::ready_nodes(&scan)? } else { ReadyNodes::new() };
        let is_drill = drill::is_drill(&self.cluster);
        Ok(Some(Snapshot {
            settings: &self.settings,
            is_drill,
            volumes,
            skipped,
            nodes,
            records,
            now: Timestamp::now(),
        }))
    }

    /// A note that outlasts its restore, because another server has prevailed or led, must not give up a node much later.
    fn recovery(&self) -> Option<Recovery> {
        let recovery = noted(&self.data_dir)?;
        let is_current = Order::current(&self.cluster).is_some_and(|order| {
            let is_recent = order.opened.is_none_or(|opened| Timestamp::now().as_second() - opened < RECOVERY_WINDOW);
            is_recent && order.snapshot.is_some() && order.server.is_some_and(|server| server.name == self.node)
        });
        if !is_current {
            self.forget_recovery();
        }
        is_current.then_some(recovery)
    }
}

impl Host for Volumes {
    fn situation(&self) -> BoxFuture<'_, Situation> {
        async move {
            drill::decided(&self.cluster).await;
            let (incarnation, is_drill) =
                (self.cluster.node.cluster().unwrap_or_default(), drill::is_drill(&self.cluster));
            Situation { incarnation, is_drill, node: self.node.clone(), recovery: self.recovery() }
        }
        .boxed()
    }

    fn repository(&self) -> Result<Repository, String> {
        self.offsite
            .volume_repository(folder(&self.settings.destination))
            .map_err(|error| format!("{error:#}").replace("\n  ", " "))
    }

    fn lacks_bucket_repository(&self) -> BoxFuture<'_, bool> {
        async { matches!(self.offsite.has_volume_repository().await, Ok(false)) }.boxed()
    }

    fn is_disk_absent(&self, folder: &str) -> bool {
        coracle_backup::offsite::is_disk_absent(Path::new(folder))
    }

    fn voters(&self) -> usize {
        self.cluster.node.members().iter().filter(|member| !member.learner).count()
    }

    fn allows_replication(&self) -> bool {
        allows_replication(&self.cluster.node)
    }

    fn forget_recovery(&self) {
        if let Err(error) = note_recovery(&self.data_dir, None) {
            tracing::warn!(error = format!("{error:#}"), "failed to remove the note of a finished restore");
        }
    }
}

fn scanner(cluster: &Cluster) -> impl Fn(&Resource, &str, Visitor<'_>) -> Result<(), ObjectError> {
    let objects = Objects::new(cluster.node.store().clone());
    move |kind: &Resource, namespace: &str, visit: Visitor<'_>| {
        objects.scan_of(kind, namespace).raw(visit).map(Partial::skip_unreadable)
    }
}

fn folder(destination: &Destination) -> Option<&str> {
    match destination {
        Destination::Folder(path) => Some(path),
        _ => None,
    }
}
