//! `coracle snapshot`: copies of everything the cluster knows.

mod local;
mod restore;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use coracle_auth::pki::CLUSTER_KEY;
use coracle_backup::offsite::contents::Contents;
use coracle_backup::offsite::options::{Key, Options};
use coracle_backup::offsite::{Offsite, Uploaded};
use coracle_backup::{snapshots, stopped};
use coracle_common::status::snapshots::Snapshot;
use coracle_node::lock::DataDirLock;
use coracle_server::admin::offsite::{OffsiteRequest, Operation};
use coracle_server::admin::{SnapshotRequest, endpoints};
use serde::de::DeserializeOwned;

use super::client::{Client, Instance, Output, print_line, print_table};
use super::s3;
use super::terminal;
use crate::configuration::flags::s3::S3Args;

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
    /// Save a snapshot now, and upload it if the server has a destination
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
        /// Do not ask for confirmation; required without a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Delete snapshots by name, locally and in S3
    #[command(visible_alias = "rm")]
    Delete {
        /// Names of the snapshots, as `coracle snapshot ls` shows them
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Do not ask for confirmation; required without a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Restore the cluster's state from a snapshot; the other servers follow automatically
    Restore(restore::RestoreArgs),
    /// Check that a snapshot is intact and that its key decrypts it; needs no cluster and changes none
    Verify(verify::VerifyArgs),
}

/// Runs the command.
pub fn run(args: SnapshotArgs) -> anyhow::Result<ExitCode> {
    let invocation = Invocation { instance: args.instance, flags: args.s3.absolute_options()? };
    match args.command {
        SnapshotCommand::Save { name, dir } => invocation.save(name, dir)?,
        SnapshotCommand::Ls { output } => invocation.list(output)?,
        SnapshotCommand::Prune { keep, name, yes } => invocation.prune(keep, name, yes)?,
        SnapshotCommand::Delete { names, yes } => {
            if !yes {
                invocation.confirm_delete(&names)?;
            }
            names.into_iter().try_for_each(|name| invocation.delete(name))?;
        }
        SnapshotCommand::Restore(args) => invocation.restore(&args)?,
        SnapshotCommand::Verify(args) => invocation.verify(&args)?,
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

    /// A server that waits at its start holds the directory, but serves nothing.
    fn responds(&self) -> bool {
        let request = |client: Client| client.without_waiting().invoke(endpoints::MEMBERS);
        self.is_running() && Client::open(&self.instance).and_then(request).is_ok()
    }

    fn requires_s3(&self) -> bool {
        self.flags.enabled.unwrap_or(!self.flags.values.is_empty())
    }

    /// The snapshots in the server's directory.
    fn saved(&self) -> anyhow::Result<Vec<Snapshot>> {
        if self.responds() {
            return Client::open(&self.instance)?.invoke(endpoints::SNAPSHOTS);
        }
        snapshots::list(&self.settings()?.dir)
    }

    fn offsite<T: DeserializeOwned>(&self, operation: Operation) -> anyhow::Result<T> {
        request(&self.instance, self.flags.clone(), operation)
    }

    /// Only a server knows which copies are its own, so only it changes the bucket.
    fn remote_without_server(&self, operation: &Operation) -> anyhow::Result<Vec<Snapshot>> {
        const UNCHANGED: &str = "S3 was not changed, because the server is not running";
        let offsite = s3::without_server(&self.instance, self.flags.clone());
        match operation {
            _ if self.flags.enabled == Some(false) || offsite.as_ref().is_ok_and(|it| !it.is_enabled()) => {}
            Operation::List => return runtime()?.block_on(offsite?.list()),
            _ if self.requires_s3() => bail!(UNCHANGED),
            _ => terminal::print_error(UNCHANGED),
        }
        Ok(Vec::new())
    }

    /// Has the server run an operation in S3; the result is empty if S3 is disabled.
    fn remote(&self, operation: Operation) -> anyhow::Result<Vec<Snapshot>> {
        if matches!(operation, Operation::Restore(_) | Operation::RestoreOnce(_)) {
            return self.offsite(operation);
        }
        if !self.responds() {
            return self.remote_without_server(&operation);
        }
        self.offsite(operation)
    }

    fn save(&self, name: Option<String>, dir: Option<PathBuf>) -> anyhow::Result<()> {
        let dir = dir.map(std::path::absolute).transpose()?;
        let saved: Snapshot = if self.is_running() {
            let request = SnapshotRequest { name, dir, ..SnapshotRequest::default() };
            Client::open(&self.instance)?.invoke(endpoints::SNAPSHOTS_SAVE.with(&request))?
        } else {
            let (settings, db) = (self.settings()?, self.db());
            anyhow::ensure!(
                db.exists(),
                "no server was ever started in {}; specify the directory with --data-dir",
                self.instance.data_dir.display()
            );
            stopped::save(
                &db,
                &settings.server,
                &dir.unwrap_or(settings.dir),
                name.as_deref().unwrap_or(snapshots::ON_DEMAND),
            )?
        };
        print_line(format_args!("{}  {}", saved.path.display(), size(saved.size)));
        let mut copies = self.upload(&saved).context("the snapshot is saved, but not uploaded")?;
        for Uploaded { copy, omitted, .. } in copies.iter().filter(|it| !it.omitted.is_empty()) {
            terminal::print_error(format_args!("{} lacks:{}", copy.path.display(), terminal::lines(omitted)));
        }
        copies.retain(|it| it.copy.path != saved.path);
        let data_dir = &self.instance.data_dir;
        let Some(Uploaded { copy, is_sealed_with_token, .. }) = copies.pop() else {
            if self.flags.passphrase_file.is_some() {
                bail!(
                    "--passphrase-file: the snapshot is saved without it; only uploaded copies are sealed, so add --s3"
                );
            }
            print_line(format_args!(
                "To restore it on a fresh machine you also need {}: keep a copy separately from the snapshot.",
                data_dir.join(CLUSTER_KEY).display()
            ));
            if data_dir.join(coracle_registry::FOLDER).exists() {
                print_line(if saved.path.starts_with(data_dir) {
                    "This snapshot does not contain the files of pushed images: set backup-to, or use --dir with another disk."
                } else {
                    "The pushed images are in the folders `files` and `points` beside it: keep them together."
                });
            }
            return Ok(());
        };
        print_line(format_args!("{}  {}", copy.path.display(), size(copy.size)));
        let token = format!("the server token, {}", data_dir.join("server/token").display());
        let secret = if is_sealed_with_token { &token } else { "the passphrase" };
        print_line(format_args!("To restore that copy you need only {secret}: keep it outside the cluster."));
        Ok(())
    }

    /// An upload that a running server misses must fail the command.
    fn upload(&self, saved: &Snapshot) -> anyhow::Result<Vec<Uploaded>> {
        let operation = Operation::Upload(saved.path.clone());
        if self.is_running() {
            return self.offsite(operation);
        }
        let contents = Contents { data_dir: self.instance.data_dir.clone(), ..Contents::default() };
        let offsite = Offsite::without_server(Options::default(), Options::default(), PathBuf::new());
        let omitted = runtime()?.block_on(offsite.with_contents(contents).copy_images(&saved.path));
        self.remote_without_server(&operation)?;
        Ok(vec![Uploaded {
            copy: saved.clone(),
            omitted,
            advice: Vec::new(),
            is_sealed_with_token: false,
            totals: Default::default(),
        }])
    }

    fn list(&self, output: Output) -> anyhow::Result<()> {
        // Scripts take the last entry for the newest backup, which a replaced state is not.
        let mut all = self.replaced();
        // An agent, or a server whose snapshot directory is lost, still lists the rest.
        let saved = self.saved().map(|saved| all.extend(saved));
        // The local snapshots matter most when S3 is unreachable.
        let listed = self.remote(Operation::List).map(|copies| all.extend(copies));
        match saved {
            Err(error) if all.is_empty() => return Err(error),
            Err(error) => terminal::print_error(format_args!("{error:#}")),
            Ok(()) => {}
        }
        print(&all, output)?;
        listed
    }

    /// The question lists the whole series if only the server can tell which snapshots are the newest. Returns the reason if it
    /// could not list those in S3, which must not keep a full disk from being pruned.
    fn confirm_prune(&self, keep: Option<usize>, name: Option<&str>) -> anyhow::Result<Option<anyhow::Error>> {
        let settings = self.settings()?;
        let prefix = name.unwrap_or(&settings.name);
        let series = format!("{prefix}-{}-", settings.server);
        let kept =
            keep.map_or_else(|| "those that the retention keeps".to_owned(), |keep| format!("the newest {keep}"));
        let of_series = format!("Of these snapshots, all but {kept} in each place will be deleted for good:");
        let mut confirmed = terminal::Confirmed::default();
        let mut s3_failure = None;
        loop {
            let mut all = self.saved()?;
            if s3_failure.is_none() {
                s3_failure = self.remote(Operation::List).map(|copies| all.extend(copies)).err();
            }
            all.retain(|it| prefix.is_empty() || it.name.starts_with(&series));
            let consequence = if is_one_history(&all) {
                all.truncate(all.len().saturating_sub(keep.unwrap_or(settings.retention)));
                "These snapshots will be deleted for good:"
            } else {
                of_series.as_str()
            };
            let paths = Vec::from_iter(all.iter().map(|it| it.path.display().to_string()));
            if paths.is_empty() || !confirmed.prompt(consequence, paths)? {
                return Ok(s3_failure);
            }
        }
    }

    fn prune(&self, keep: Option<usize>, name: Option<String>, has_yes: bool) -> anyhow::Result<()> {
        let s3_failure = if has_yes { None } else { self.confirm_prune(keep, name.as_deref())? };
        let request = SnapshotRequest { keep, name: name.clone(), ..SnapshotRequest::default() };
        let local = print_deleted(&if self.responds() {
            Client::open(&self.instance)?.invoke(endpoints::SNAPSHOTS_PRUNE.with(&request))?
        } else {
            let settings = self.settings()?;
            let (prefix, keep) = (name.as_ref().unwrap_or(&settings.name), keep.unwrap_or(settings.retention));
            stopped::prune(&self.db(), &settings.server, &settings.dir, prefix, keep)?
        });
        if let Some(error) = s3_failure {
            return Err(error.context("S3 was not changed, because its snapshots could not be listed"));
        }
        let keep = keep.filter(|_| self.flags.get(Key::Retention).is_none());
        let count = local + print_deleted(&self.remote(Operation::Prune { name, keep })?);
        print_line(format_args!("{count} snapshot{} deleted", if count == 1 { "" } else { "s" }));
        Ok(())
    }

    fn confirm_delete(&self, names: &[String]) -> anyhow::Result<()> {
        let is_only_local = self.remote(Operation::List).is_ok_and(|copies| copies.is_empty());
        let places = if is_only_local { "" } else { ", locally and in S3" };
        terminal::consent(
            false,
            &format!("These snapshots will be deleted for good{places}:{}", terminal::lines(names)),
        )
    }

    fn delete(&self, name: String) -> anyhow::Result<()> {
        let request = SnapshotRequest { name: Some(name.clone()), ..SnapshotRequest::default() };
        if print_deleted(&snapshots::delete(&coracle_raft::aside::dir(&self.db()), &name)?) > 0 {
            return Ok(());
        }
        let local = print_deleted(&match self.responds() {
            true => Client::open(&self.instance)?.invoke(endpoints::SNAPSHOTS_DELETE.with(&request))?,
            false => snapshots::delete(&self.settings()?.dir, &name)?,
        });
        if local + print_deleted(&self.remote(Operation::Delete(name.clone()))?) == 0 {
            bail!("there is no snapshot {name:?}; `coracle snapshot ls` shows the names");
        }
        Ok(())
    }
}

/// Has the running server perform an operation, however long that takes.
pub(super) fn request<T: DeserializeOwned>(
    instance: &Instance,
    flags: Options,
    operation: Operation,
) -> anyhow::Result<T> {
    let endpoint = coracle_server::admin::offsite::endpoint().with(&OffsiteRequest { flags, operation });
    Client::open(instance)?.without_timeout().invoke(endpoint)?.map_err(anyhow::Error::msg)
}

/// Whether all are local files whose order by date is also that by revision, which the retention follows.
fn is_one_history(all: &[Snapshot]) -> bool {
    let heads: Result<Vec<_>, _> = all.iter().map(|it| coracle_raft::snapshot_head(&it.path)).collect();
    heads.is_ok_and(|heads| heads.is_sorted_by(|a, b| a.cluster == b.cluster && a.revision <= b.revision))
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
        terminal::print_json(all)?;
        return Ok(());
    }
    let row = |s: &Snapshot| [s.name.clone(), s.path.display().to_string(), size(s.size), s.created.clone()];
    print_table(["NAME", "FILE", "SIZE", "CREATED"], &all.iter().map(row).collect::<Vec<_>>());
    Ok(())
}

pub(super) fn size(bytes: u64) -> String {
    match bytes {
        0..1_000_000 => format!("{:.1}kB", bytes as f64 / 1e3),
        _ => format!("{:.1}MB", bytes as f64 / 1e6),
    }
}
