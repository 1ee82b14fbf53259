//! Purges the data of deleted volumes when it expires, and watches those of their disks that no eviction signal measures.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

use coracle_common::findings::Code;
use coracle_common::room::{self, Goal, Kind, Outcome};
use coracle_host::events::EventType;

use super::disk::Crisis;
use super::growth::{Growth, Level};
use super::signals::{self, Resource, Signal, Thresholds};
use super::{EvictionManager, GRACE, INTERVAL};

impl EvictionManager {
    /// Never returns, and has no timer while nothing is kept.
    pub(super) async fn maintain_deleted_volumes(&self) {
        tokio::join!(Box::pin(self.maintain_deleted(false)), Box::pin(self.maintain_deleted(true)));
    }

    async fn maintain_deleted(&self, is_shared: bool) {
        let deleted = &self.context.volumes.deleted;
        let mut disks = BTreeMap::<PathBuf, Growth>::new();
        loop {
            // This precedes the report, which thus covers the end of the last volume.
            let is_idle = !deleted.has_any(is_shared);
            self.report_deleted();
            if is_idle {
                disks.clear();
                deleted.wait_for_any(is_shared).await;
            } else {
                tokio::time::sleep(INTERVAL).await;
            }
            let deleted = deleted.clone();
            let watched = self.watches(Resource::Disk).then(|| self.context.config.agent_dir());
            let maintain = coracle_tasks::spawn_blocking(move || {
                let mut bases = deleted.maintain(is_shared);
                bases.retain(|base| {
                    is_shared || !watched.as_ref().is_some_and(|disk| room::frees_space_for(base, disk))
                });
                bases
            });
            for base in maintain.await.unwrap_or_default() {
                let growth = disks.entry(base.clone()).or_default();
                Box::pin(self.relieve_base(&base, is_shared, growth)).await;
            }
        }
    }

    /// Keeps a disk above the default thresholds. It causes no condition of the node, and costs no pod but an overgrown one.
    async fn relieve_base(&self, base: &Path, is_shared: bool, growth: &mut Growth) {
        let folder = base.to_owned();
        let read = coracle_tasks::spawn_blocking(move || signals::read_disks(&folder, &folder));
        let (observations, defaults) = (read.await.unwrap_or_default(), Thresholds::default());
        if !observations.contains_key(&Signal::NodeFs) {
            return;
        }
        let shortage = defaults.met(&observations).first().copied();
        let level = Level::of(&observations, &|resource, _, capacity| {
            let is_short = shortage.is_some_and(|it| it.signal.resource() == resource);
            (defaults.amount(super::disk::signals_of(resource)[0], capacity), is_short)
        });
        growth.update(&self.context.config.agent_dir(), base, level).await;
        let Some(shortage) = shortage else { return };
        let crisis = Crisis { disk: base, shortage, goal: Goal::Relief, grace: GRACE };
        if self.relieve_cheaply(crisis, growth, Vec::new()).await == Some(Outcome::Exhausted) && !growth.is_held() {
            let (deleted, folder) = (self.context.volumes.deleted.clone(), base.to_owned());
            let items = coracle_tasks::spawn_blocking(move || deleted.items(&folder, is_shared)).await;
            crisis.reclaim(Kind::DeletedVolume, items.unwrap_or_default()).await;
        }
    }

    fn report_deleted(&self) {
        let deleted = &self.context.volumes.deleted;
        let config = &self.context.config;
        config.findings.set(Code::VolumePurgeFailing, deleted.failing_purge());
        config.findings.set(Code::VolumeUndeleteUnfinished, deleted.unfinished_undelete(Instant::now()));
        for message in deleted.take_early_purges() {
            self.context.recorder.node(&config.node_name, EventType::Warning, "DeletedVolumePurged", message);
        }
    }
}
