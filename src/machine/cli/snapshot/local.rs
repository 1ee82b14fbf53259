//! The snapshot files of an instance, found without its server.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use coracle_backup::snapshots;
use coracle_common::status::snapshots::Snapshot;
use coracle_server::recovery::memo::{Memo, SnapshotSettings};

use super::Invocation;
use crate::cli::instance::Lookup;
use crate::configuration::is_agent;

impl Invocation {
    pub(super) fn db(&self) -> PathBuf {
        coracle_server::settings::db(&self.instance.data_dir)
    }

    /// The settings that the server last ran with, else those of the configuration.
    pub(super) fn settings(&self) -> anyhow::Result<SnapshotSettings> {
        let data_dir = &self.instance.data_dir;
        if is_agent(data_dir) {
            bail!("{} is the data directory of an agent: run this command on a server", data_dir.display());
        }
        if let Some(settings) = Memo::read(data_dir).snapshots {
            return Ok(settings);
        }
        let lookup = Lookup::of(&self.instance);
        let id = coracle_raft::identity(&self.db()).map(|(id, _)| coracle_raft::id_text::to_text(id));
        let own =
            coracle_server::cluster::remembered::read(data_dir).into_iter().find(|it| Some(&it.id) == id.as_ref());
        let retention = lookup.text_or_default("snapshot-retention")?;
        Ok(SnapshotSettings {
            server: own.map_or_else(|| "server".to_owned(), |own| own.name),
            dir: lookup.text("snapshot-dir")?.map_or_else(|| data_dir.join("server/snapshots"), PathBuf::from),
            name: lookup.text_or_default("snapshot-name")?,
            // Like 0, an invalid number deletes nothing.
            retention: retention.parse().ok().filter(|count| *count > 0).unwrap_or(usize::MAX),
        })
    }

    /// The states that restores and resets have replaced, oldest first.
    pub(super) fn replaced(&self) -> Vec<Snapshot> {
        coracle_raft::aside::list(&self.db()).iter().filter_map(|kept| snapshots::describe(&kept.path)).collect()
    }

    /// The absolute path of a file or of a local snapshot's name; `None` for what can only be in S3.
    pub(super) fn find(&self, source: &Path) -> anyhow::Result<Option<PathBuf>> {
        let absolute = |file: &Path| std::fs::canonicalize(file).with_context(|| file.display().to_string());
        if source.starts_with("s3:") {
            return Ok(None);
        }
        if source.exists() || source.components().count() > 1 {
            return absolute(source).map(Some);
        }
        if self.requires_s3() {
            return Ok(None);
        }
        let is_named = |it: &Snapshot| source.as_os_str() == it.name.as_str() || it.path.ends_with(source);
        // A lost snapshot directory must not hide the other copies.
        let saved = self.saved().unwrap_or_default();
        saved.into_iter().chain(self.replaced()).find(is_named).map(|found| absolute(&found.path)).transpose()
    }
}
