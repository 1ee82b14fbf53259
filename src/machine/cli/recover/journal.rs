//! How far the recovery of a data directory has come. It exists until the applications are ready and every node is accounted for.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use coracle_auth::pki::record;
use coracle_migrate::switch::files;
use serde::{Deserialize, Serialize};

use super::RecoverArgs;
use crate::cli::client::print_line;
use crate::cli::terminal::excerpt;
use crate::configuration::is_member;

const FILE: &str = "server/recover.json";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Journal {
    pub destination: String,
    /// The point that the first run chose. The parts of two points must not be mixed.
    pub origin: String,
    pub is_further_server: bool,
    /// From then on the server may have run, so nothing is restored again.
    pub is_unpacked: bool,
    /// The configuration file, unless it is the default one.
    pub config: Option<PathBuf>,
    /// The flags for the server in the run that unpacked the point. The configuration of a package has them.
    pub flags: Vec<String>,
    /// What the point lacks, or what could not be unpacked.
    pub omitted: Vec<String>,
}

impl Journal {
    pub fn print_omitted(&self) {
        self.omitted.iter().for_each(|what| print_line(format_args!("Not recovered: {}", excerpt(what))));
    }

    /// The recovery that this command continues, if any. Fails on a machine that belongs to a cluster in any other way.
    pub fn resume(args: &RecoverArgs) -> anyhow::Result<Option<Journal>> {
        let (data_dir, path) = (&args.instance.data_dir, args.instance.data_dir.join(FILE));
        let journal = files::read(&path)?.map(|json| serde_json::from_slice::<Journal>(&json)).transpose();
        let journal = journal.with_context(|| format!("read {}", path.display()))?;
        // A restore creates the store, but only a start creates the copy of the keys.
        let is_taken = match &journal {
            None => is_member(data_dir),
            Some(journal) => !journal.is_unpacked && record::has_copy(data_dir),
        };
        ensure!(
            !is_taken,
            "{} belongs to a cluster, so nothing was changed. To take that cluster back to a backup, use `coracle \
             snapshot restore`; to replace it, run `coracle uninstall` first, which deletes its data on this machine",
            data_dir.display()
        );
        let Some(mut journal) = journal else { return Ok(None) };
        ensure!(
            journal.destination == args.destination && journal.is_further_server == args.join.is_some(),
            "{} holds a recovery from {}{}: repeat that command, or run `coracle uninstall` first, which deletes the \
             data on this machine",
            data_dir.display(),
            journal.destination,
            if journal.is_further_server { " with --join" } else { "" }
        );
        // Without its store, the server would create an empty cluster.
        journal.is_unpacked &= journal.is_further_server || is_member(data_dir);
        Ok(Some(journal))
    }

    pub fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        Ok(files::write(&data_dir.join(FILE), &serde_json::to_vec(self)?, 0o600)?)
    }

    pub fn remove(data_dir: &Path) -> anyhow::Result<()> {
        Ok(files::remove(&data_dir.join(FILE))?)
    }
}
