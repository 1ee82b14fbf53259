//! `coracle snapshot restore`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, bail};
use clap::Args;
use coracle_backup::offsite::source;
use coracle_node::lock::{DataDirLock, pid_file};
use coracle_raft::aside::{self, Reason};
use coracle_server::admin::offsite::Operation;
use coracle_server::admin::{SnapshotRequest, endpoints};
use coracle_server::reset::{self, RestoreOptions};

use super::{Invocation, runtime};
use crate::cli::client::{Client, print_line};
use crate::cli::{s3, terminal};
use crate::configuration::is_agent;

/// How long a server may take to open its port: before the restore, and with it.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RESTORE_TIMEOUT: Duration = Duration::from_secs(120);
/// A server that restarts in place releases its lock for less than this.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Its arguments.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Snapshot to restore: a file, a name, s3://BUCKET/FOLDER/NAME, or a directory or s3://BUCKET/FOLDER/ for its newest
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Key of the snapshot's cluster, required on a new machine unless --passphrase-file has the passphrase or token that seals it: DATA/server/cluster.key of one of its servers
    #[arg(long, value_name = "FILE")]
    cluster_key: Option<PathBuf>,
    /// Restore a copy on a spare machine that accepts no other machines and announces no addresses
    #[arg(long)]
    drill: bool,
    /// Restore even if another server has restored the same snapshot in the last 24 hours
    #[arg(long)]
    force: bool,
    /// How long nodes may take to return; on a new machine, the volumes of the others are then restored from their backups (default: until the Node is deleted)
    #[arg(long, value_name = "TIME", value_parser = crate::cli::duration::parse, conflicts_with = "drill")]
    volume_wait: Option<Duration>,
    /// Leave missing volumes as they are
    #[arg(long, conflicts_with = "volume_wait")]
    no_volumes: bool,
    /// Restore without prompting; the prompt appears only on a terminal
    #[arg(long, short)]
    yes: bool,
}

impl Invocation {
    pub(super) fn restore(&self, args: &RestoreArgs) -> anyhow::Result<()> {
        let (data_dir, local) = (&self.instance.data_dir, self.find(&args.file)?);
        let source = local.as_ref().unwrap_or(&args.file).display().to_string();
        let is_sealed = local.as_deref().filter(|path| !path.is_dir()).map(source::is_sealed).transpose();
        let is_plain = is_sealed.with_context(|| format!("restore {source}"))? == Some(false);
        let has_cluster = self.db().join("wal").exists();
        if args.drill && (has_cluster || self.is_running() || is_agent(data_dir)) {
            bail!("--drill: {} belongs to a cluster; use a spare machine without an installation", data_dir.display());
        }
        if self.is_running() && (args.no_volumes || args.volume_wait.is_some()) {
            bail!("--no-volumes and --volume-wait need a stopped server; stop it, or omit them");
        }
        if has_cluster {
            terminal::consent_if_attended(
                args.yes,
                &format!(
                    "The whole cluster returns to the state of {source}; its current state is kept as a snapshot."
                ),
            )?;
        }
        if self.is_running() && !self.wait_for_port(None, START_TIMEOUT) && self.is_running() {
            bail!("the server in {} does not respond: stop it, and repeat this command", data_dir.display());
        }
        if self.is_running() {
            return self.restore_running(args, source, is_plain);
        }
        crate::cli::install::require_disk(data_dir)?;
        coracle_node::disk::release_reserve(data_dir);
        let _lock = DataDirLock::take(data_dir)?;
        let offsite = (!is_plain).then(|| s3::without_server(&self.instance, self.flags.clone())).transpose()?;
        let volume_wait = (!args.no_volumes).then(|| args.volume_wait.unwrap_or(reset::VOLUME_WAIT));
        let options = RestoreOptions {
            key_file: args.cluster_key.clone(),
            is_drill: args.drill,
            force: args.force,
            volume_wait,
            gives_up_nodes: args.volume_wait.is_some(),
        };
        let report = runtime()?.block_on(reset::restore_from(data_dir, offsite.as_ref(), &source, options))?;
        crate::cli::stopped::forget(data_dir);
        report.lines().for_each(print_line);
        if !has_cluster && !args.no_volumes {
            print_line(
                "Volumes that have backups are restored after the start; `coracle volume ls` shows the progress.",
            );
        }
        print_line("Start the server as usual.");
        Ok(())
    }

    fn restore_running(&self, args: &RestoreArgs, source: String, is_plain: bool) -> anyhow::Result<()> {
        let (data_dir, db) = (&self.instance.data_dir, self.db());
        if let Some(key_file) = &args.cluster_key
            && reset::key_to_install(data_dir, key_file)?.is_some()
        {
            bail!("--cluster-key: a server is running in {} with another key; stop it first", data_dir.display());
        }
        let (copies, started) = (aside::list(&db), start_time(data_dir));
        let Some(origin) = self.request_restore(&source, is_plain, args.force)? else {
            print_line(reset::repetition(&source, "another server"));
            return Ok(());
        };
        let is_back = self.wait_for_port(started, RESTORE_TIMEOUT);
        if let Some(failure) = failure(data_dir).filter(|_| is_back) {
            bail!(failure);
        }
        let mut made = aside::list(&db);
        made.retain(|kept| !copies.contains(kept));
        match made.iter().find(|kept| kept.reason == Reason::Restore) {
            Some(kept) => reset::success(data_dir, &origin, Some(&kept.path)).lines().for_each(print_line),
            None if !made.is_empty() => {
                bail!("{origin} was not restored: this server followed another restore or reset")
            }
            None => {
                print_line(format_args!("The server is restoring {origin}. Any other servers follow automatically."))
            }
        }
        print_line("`coracle status` shows when the cluster is ready.");
        Ok(())
    }

    /// Returns the path or URL that `source` stands for; `None` if another server has restored it already.
    fn request_restore(&self, source: &str, is_plain: bool, force: bool) -> anyhow::Result<Option<String>> {
        if force && is_plain {
            let request = SnapshotRequest { file: Some(source.into()), ..SnapshotRequest::default() };
            Client::open(&self.instance)?.invoke(endpoints::SNAPSHOTS_RESTORE.with(&request))?;
            return Ok(Some(source.to_owned()));
        }
        let operation = if force { Operation::Restore } else { Operation::RestoreOnce };
        let mut found = self.remote(operation(source.to_owned()))?;
        Ok(found.pop().map(|found| found.path.display().to_string()))
    }

    /// Whether a server responds that has another start time than `previous`.
    fn wait_for_port(&self, previous: Option<SystemTime>, timeout: Duration) -> bool {
        let (begin, mut seen) = (Instant::now(), Instant::now());
        while begin.elapsed() < timeout && seen.elapsed() < EXIT_TIMEOUT {
            if start_time(&self.instance.data_dir) != previous && self.responds() {
                return true;
            }
            if self.is_running() {
                seen = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        false
    }
}

/// A restart in place keeps the pid, but writes its file again.
fn start_time(data_dir: &Path) -> Option<SystemTime> {
    pid_file(data_dir).metadata().ok()?.modified().ok()
}

fn failure(data_dir: &Path) -> Option<String> {
    let run_dir = coracle_common::instance::Instance::of(data_dir).run_dir();
    let report = coracle_common::findings::read_file(&run_dir, DataDirLock::holder(data_dir)?)?;
    report.findings.into_iter().find(|finding| finding.remedy == reset::RESTORE_REMEDY).map(|finding| finding.what)
}
