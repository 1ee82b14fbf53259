//! `coracle snapshot`: copies of everything the cluster knows.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use coracle_auth::pki::CLUSTER_KEY;
use coracle_node::lock::DataDirLock;
use coracle_server::admin::{PREFIX, SnapshotRequest};
use coracle_server::reset;
use coracle_server::snapshots::Snapshot;
use http::Method;

use super::client::{Client, Instance, Output, print_line, print_table};

/// `coracle snapshot`.
#[derive(Debug, Args)]
pub struct SnapshotArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// What to do.
    #[command(subcommand)]
    pub command: SnapshotCommand,
}

/// What to do with snapshots.
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save a snapshot now
    Save {
        /// Name prefix of the snapshot file
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Directory to save the snapshot in (default: the server's --snapshot-dir)
        #[arg(long, visible_alias = "snapshot-dir", value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// List the snapshots of this server
    #[command(visible_alias = "list")]
    Ls {
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
    /// Delete all but the newest snapshots
    Prune {
        /// Number of snapshots to keep (default: the server's --snapshot-retention)
        #[arg(long, visible_alias = "snapshot-retention", value_name = "N")]
        keep: Option<usize>,
        /// Name prefix of the snapshots to prune (default: the prefix of scheduled snapshots)
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// Restore the cluster's state from a snapshot; the other servers follow automatically
    Restore {
        /// Snapshot file to restore
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Key of the snapshot's cluster, required on a new machine: DATA/server/cluster.key of one of its servers
        #[arg(long, value_name = "FILE")]
        cluster_key: Option<PathBuf>,
    },
}

/// Runs the command.
pub fn run(args: SnapshotArgs) -> anyhow::Result<ExitCode> {
    let instance = &args.instance;
    let post = |what: &str, request: SnapshotRequest| -> anyhow::Result<serde_json::Value> {
        Client::open(instance)?.call(Method::POST, &format!("{PREFIX}snapshots/{what}"), &request)
    };
    match args.command {
        SnapshotCommand::Save { name, dir } => {
            let dir = dir.map(std::path::absolute).transpose()?;
            let saved = post("save", SnapshotRequest { name, dir, ..SnapshotRequest::default() })?;
            let saved: Snapshot = serde_json::from_value(saved)?;
            print_line(format_args!("{}  {}", saved.path.display(), size(saved.size)));
            print_line(format_args!(
                "To restore it on a fresh machine you also need {}: keep a copy separately from the snapshot.",
                instance.data_dir.join(CLUSTER_KEY).display()
            ));
        }
        SnapshotCommand::Ls { output } => {
            let all: Vec<Snapshot> = Client::open(instance)?.call(Method::GET, &format!("{PREFIX}snapshots"), &())?;
            print(&all, output)?;
        }
        SnapshotCommand::Prune { keep, name } => {
            let gone = post("prune", SnapshotRequest { keep, name, ..SnapshotRequest::default() })?;
            let gone: Vec<Snapshot> = serde_json::from_value(gone)?;
            for snapshot in &gone {
                print_line(format_args!("deleted {}", snapshot.path.display()));
            }
            print_line(format_args!("{} snapshot{} deleted", gone.len(), if gone.len() == 1 { "" } else { "s" }));
        }
        SnapshotCommand::Restore { file, cluster_key } => restore(instance, &file, cluster_key)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn restore(instance: &Instance, file: &std::path::Path, cluster_key: Option<PathBuf>) -> anyhow::Result<()> {
    let file = std::fs::canonicalize(file).with_context(|| file.display().to_string())?;
    let data_dir = &instance.data_dir;
    if DataDirLock::holder(data_dir).is_some() {
        if let Some(key_file) = &cluster_key
            && reset::key_to_install(data_dir, key_file)?.is_some()
        {
            bail!("--cluster-key: a server is running in {} with another key; stop it first", data_dir.display());
        }
        let request = SnapshotRequest { file: Some(file.clone()), ..SnapshotRequest::default() };
        let path = format!("{PREFIX}snapshots/restore");
        let _: serde_json::Value = Client::open(instance)?.call(Method::POST, &path, &request)?;
        print_line(format_args!(
            "The server is restoring {}; `coracle status` shows when it is ready. The other servers follow \
             automatically.",
            file.display()
        ));
        return Ok(());
    }
    let lock = DataDirLock::take(data_dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(reset::restore(data_dir, &file, cluster_key.as_deref()))?;
    drop(lock);
    print_line(format_args!(
        "The state of {} is restored. Start the server as usual; the other servers follow automatically.",
        file.display()
    ));
    Ok(())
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
