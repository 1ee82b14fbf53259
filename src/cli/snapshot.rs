//! `coracle snapshot`: copies of everything the cluster knows.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use coracle_auth::pki::CLUSTER_KEY;
use coracle_backup::offsite::options::{Key, Options};
use coracle_backup::offsite::{self, source};
use coracle_backup::snapshots::Snapshot;
use coracle_node::lock::DataDirLock;
use coracle_server::admin::offsite::{OffsiteRequest, Operation, Outcome};
use coracle_server::admin::{PREFIX, SnapshotRequest};
use coracle_server::reset;
use http::Method;
use serde::de::DeserializeOwned;

use super::client::{Client, Instance, Output, Refused, print_line, print_table};
use super::s3::{self, S3Args};

/// `coracle snapshot`.
#[derive(Debug, Args)]
pub struct SnapshotArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// Overrides of the server's S3 settings.
    #[command(flatten)]
    pub s3: S3Args<true>,
    /// What to do.
    #[command(subcommand)]
    pub command: SnapshotCommand,
}

/// What to do with snapshots.
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save a snapshot now, and upload it if S3 is enabled
    Save {
        /// Name prefix of the snapshot file
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Directory to save the snapshot in (default: the server's --snapshot-dir)
        #[arg(long, visible_alias = "snapshot-dir", alias = "etcd-snapshot-dir", value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// List the snapshots of this server, and those of all servers in S3
    #[command(visible_alias = "list")]
    Ls {
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
    /// Delete all but the newest snapshots of this server, locally and in S3
    Prune {
        /// Number of snapshots to keep (default: the server's --snapshot-retention)
        #[arg(long, visible_alias = "snapshot-retention", alias = "etcd-snapshot-retention", value_name = "N")]
        keep: Option<usize>,
        /// Name prefix of the snapshots to prune (default: the prefix of scheduled snapshots)
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// Delete snapshots by name, locally and in S3
    #[command(visible_alias = "rm")]
    Delete {
        /// Names of the snapshots, as `coracle snapshot ls` shows them
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Restore the cluster's state from a snapshot; the other servers follow automatically
    Restore {
        /// Snapshot to restore: a file, s3://BUCKET/FOLDER/NAME, or s3://BUCKET/FOLDER/ for the newest in a folder
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Key of the snapshot's cluster, required on a new machine unless the snapshot is sealed with a passphrase: DATA/server/cluster.key of one of its servers
        #[arg(long, value_name = "FILE")]
        cluster_key: Option<PathBuf>,
    },
}

/// Runs the command.
pub fn run(args: SnapshotArgs) -> anyhow::Result<ExitCode> {
    let invocation = Invocation { instance: args.instance, flags: args.s3.absolute_options()? };
    match args.command {
        SnapshotCommand::Save { name, dir } => invocation.save(name, dir)?,
        SnapshotCommand::Ls { output } => invocation.list(output)?,
        SnapshotCommand::Prune { keep, name } => invocation.prune(keep, name)?,
        SnapshotCommand::Delete { names } => names.into_iter().try_for_each(|name| invocation.delete(name))?,
        SnapshotCommand::Restore { file, cluster_key } => invocation.restore(&file, cluster_key.as_deref())?,
    }
    Ok(ExitCode::SUCCESS)
}

/// An instance, and the S3 flags of the command.
struct Invocation {
    instance: Instance,
    flags: Options,
}

impl Invocation {
    fn is_running(&self) -> bool {
        DataDirLock::holder(&self.instance.data_dir).is_some()
    }

    fn local<T: DeserializeOwned>(&self, what: &str, request: &SnapshotRequest) -> anyhow::Result<T> {
        Client::open(&self.instance)?.call(Method::POST, &format!("{PREFIX}snapshots/{what}"), request)
    }

    /// Has the server run an operation in S3; the result is empty if S3 is disabled.
    fn remote(&self, operation: Operation) -> anyhow::Result<Vec<Snapshot>> {
        let is_required =
            matches!(operation, Operation::Restore(_)) || self.flags.enabled.unwrap_or(!self.flags.values.is_empty());
        let (client, request) =
            (Client::open(&self.instance)?, OffsiteRequest { flags: self.flags.clone(), operation });
        match client.without_timeout().call::<Outcome>(Method::POST, &format!("{PREFIX}snapshots/s3"), &request) {
            Err(error) if error.downcast_ref::<Refused>().is_some_and(|refused| refused.code == 404) => {
                anyhow::ensure!(!is_required, "the running server is an earlier version without S3; restart it");
                Ok(Vec::new())
            }
            outcome => outcome?.map_err(anyhow::Error::msg),
        }
    }

    fn save(&self, name: Option<String>, dir: Option<PathBuf>) -> anyhow::Result<()> {
        let dir = dir.map(std::path::absolute).transpose()?;
        let saved: Snapshot = self.local("save", &SnapshotRequest { name, dir, ..SnapshotRequest::default() })?;
        print_line(format_args!("{}  {}", saved.path.display(), size(saved.size)));
        let copies = self.remote(Operation::Upload(saved.path)).context("the snapshot is saved, but not uploaded")?;
        if copies.is_empty() && self.flags.passphrase_file.is_some() {
            bail!("--passphrase-file: the snapshot is saved without it; only copies in S3 are sealed, so add --s3");
        }
        for copy in &copies {
            print_line(format_args!("{}  {}", copy.path.display(), size(copy.size)));
        }
        if copies.iter().any(|copy| offsite::is_sealed_name(&copy.path)) {
            print_line("To restore the copy in S3 you need only the passphrase: keep it outside the cluster.");
        } else {
            print_line(format_args!(
                "To restore it on a fresh machine you also need {}: keep a copy separately from the snapshot.",
                self.instance.data_dir.join(CLUSTER_KEY).display()
            ));
        }
        Ok(())
    }

    fn list(&self, output: Output) -> anyhow::Result<()> {
        if !self.is_running() {
            let offsite = s3::without_server(&self.instance, self.flags.clone())?;
            if offsite.is_enabled() {
                return print(&runtime()?.block_on(offsite.list())?, output);
            }
        }
        let client = Client::open(&self.instance)?;
        let mut all: Vec<Snapshot> = client.call(Method::GET, &format!("{PREFIX}snapshots"), &())?;
        // The local snapshots matter most when S3 is unreachable.
        let listed = self.remote(Operation::List).map(|copies| all.extend(copies));
        print(&all, output)?;
        listed
    }

    fn prune(&self, keep: Option<usize>, name: Option<String>) -> anyhow::Result<()> {
        let request = SnapshotRequest { keep, name: name.clone(), ..SnapshotRequest::default() };
        let local = print_deleted(&self.local::<Vec<Snapshot>>("prune", &request)?);
        let keep = keep.filter(|_| self.flags.get(Key::Retention).is_none());
        let count = local + print_deleted(&self.remote(Operation::Prune { name, keep })?);
        print_line(format_args!("{count} snapshot{} deleted", if count == 1 { "" } else { "s" }));
        Ok(())
    }

    fn delete(&self, name: String) -> anyhow::Result<()> {
        let request = SnapshotRequest { name: Some(name.clone()), ..SnapshotRequest::default() };
        let local = print_deleted(&self.local::<Vec<Snapshot>>("delete", &request)?);
        if local + print_deleted(&self.remote(Operation::Delete(name.clone()))?) == 0 {
            bail!("there is no snapshot {name:?}; `coracle snapshot ls` shows the names");
        }
        Ok(())
    }

    fn restore(&self, file: &Path, cluster_key: Option<&Path>) -> anyhow::Result<()> {
        let data_dir = &self.instance.data_dir;
        let is_local = file.exists() || (file.components().count() > 1 && !file.starts_with("s3:"));
        let file = match is_local {
            true => std::fs::canonicalize(file).with_context(|| file.display().to_string())?,
            false => file.to_owned(),
        };
        let mut origin = file.display().to_string();
        let is_plain = is_local && !source::is_sealed(&file).with_context(|| format!("restore {origin}"))?;
        if !self.is_running() {
            let _lock = DataDirLock::take(data_dir)?;
            if is_plain {
                runtime()?.block_on(reset::restore(data_dir, &file, cluster_key))?;
            } else {
                let offsite = s3::without_server(&self.instance, self.flags.clone())?;
                origin = runtime()?.block_on(reset::restore_from(data_dir, &offsite, &origin, cluster_key))?;
            }
            print_line(format_args!(
                "The state of {origin} is restored. Start the server as usual; any other servers follow automatically."
            ));
            return Ok(());
        }
        if let Some(key_file) = cluster_key
            && reset::key_to_install(data_dir, key_file)?.is_some()
        {
            bail!("--cluster-key: a server is running in {} with another key; stop it first", data_dir.display());
        }
        if is_plain {
            let request = SnapshotRequest { file: Some(file), ..SnapshotRequest::default() };
            let _: serde_json::Value = self.local("restore", &request)?;
        } else if let Some(found) = self.remote(Operation::Restore(origin.clone()))?.pop() {
            origin = found.path.display().to_string();
        }
        print_line(format_args!(
            "The server is restoring {origin}; `coracle status` shows when it is ready. The other servers follow \
             automatically."
        ));
        Ok(())
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Returns their number.
fn print_deleted(deleted: &[Snapshot]) -> usize {
    for snapshot in deleted {
        print_line(format_args!("deleted {}", snapshot.path.display()));
    }
    deleted.len()
}

fn print(all: &[Snapshot], output: Output) -> anyhow::Result<()> {
    if output == Output::Json {
        super::terminal::print_json(all)?;
        return Ok(());
    }
    let row = |s: &Snapshot| [s.name.clone(), s.path.display().to_string(), size(s.size), s.created.clone()];
    print_table(["NAME", "FILE", "SIZE", "CREATED"], &all.iter().map(row).collect::<Vec<_>>());
    Ok(())
}

fn size(bytes: u64) -> String {
    match bytes {
        0..1_000_000 => format!("{:.1}kB", bytes as f64 / 1e3),
        _ => format!("{:.1}MB", bytes as f64 / 1e6),
    }
}
