//! `coracle snapshot verify`.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use coracle_auth::pki::CLUSTER_KEY;
use coracle_backup::offsite::source::{self, Fetched};
use coracle_server::admin::offsite::Operation;
use coracle_server::recovery::verify::{Verified, verify};

use super::{Invocation, runtime};
use crate::cli::client::{Output, print_line};
use crate::cli::{s3, terminal};

/// Its arguments.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Snapshot to verify: a file, a name, s3://BUCKET/FOLDER/NAME, or a directory or s3://BUCKET/FOLDER/ for its newest
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Copy of DATA/server/cluster.key to test (default: the key in a sealed snapshot, else this server's)
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<PathBuf>,
    /// Output format
    #[arg(long, short, value_enum, default_value = "table")]
    output: Output,
}

impl Invocation {
    pub(super) fn verify(&self, args: &VerifyArgs) -> anyhow::Result<()> {
        let local = self.find(&args.file)?;
        let source = local.as_ref().unwrap_or(&args.file).display().to_string();
        let key_file = args.cluster_key.as_ref().map(std::path::absolute).transpose()?;
        let verified = self.open(local, &source, key_file.as_deref()).with_context(|| format!("verify {source}"))?;
        if args.output == Output::Json {
            return Ok(terminal::print_json(&verified)?);
        }
        let Verified { source, revision, servers, objects, secrets, cluster_key, portable } = verified;
        print_line(format_args!("{source} is intact and can be restored."));
        print_line(format_args!("State    {objects} objects at revision {revision}; servers: {}", servers.join(", ")));
        print_line(format_args!("Secrets  {secrets}, all readable"));
        match cluster_key {
            None => print_line(
                "Key      sealed in the snapshot; a new machine needs only the passphrase or token that seals it",
            ),
            Some(key) if portable => print_line(format_args!("Key      {}; a new machine needs it", key.display())),
            Some(_) => print_line(
                "Key      replaced since; this cluster's servers can restore it, but a new machine needs the former key",
            ),
        }
        Ok(())
    }

    fn open(&self, local: Option<PathBuf>, source: &str, key_file: Option<&Path>) -> anyhow::Result<Verified> {
        let data_dir = &self.instance.data_dir;
        if let Some(file) = local
            && !file.is_dir()
            && !source::is_sealed(&file)?
        {
            return Ok(verify(&Fetched::plain(&file), key_file, data_dir)?);
        }
        // The S3 settings may be in a Secret or on the server's command line.
        if self.responds() {
            let key_file = key_file.map(Path::to_owned);
            return self.offsite(Operation::Verify { source: source.to_owned(), key_file });
        }
        let (offsite, scratch) = (s3::without_server(&self.instance, self.flags.clone())?, Scratch::new()?);
        let offsite =
            offsite.with_cluster_key(Some(key_file.map_or_else(|| data_dir.join(CLUSTER_KEY), Path::to_owned)));
        let fetched = runtime()?.block_on(offsite.fetch(source, &scratch.0))?;
        Ok(verify(&fetched, key_file, data_dir)?)
    }
}

/// A private directory for the download, so that no data directory is needed or created.
struct Scratch(PathBuf);

impl Scratch {
    fn new() -> anyhow::Result<Scratch> {
        let dir = std::env::temp_dir().join(format!("coracle-verify-{:016x}", rand::random::<u64>()));
        let created = std::fs::DirBuilder::new().mode(0o700).create(&dir);
        created.with_context(|| format!("create {} (TMPDIR selects another place)", dir.display()))?;
        Ok(Scratch(dir))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            terminal::print_error(format_args!("failed to remove {}: {error}", self.0.display()));
        }
    }
}
