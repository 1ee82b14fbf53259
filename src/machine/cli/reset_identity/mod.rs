//! `coracle reset-identity`: prepares a disk image, or turns a copy into a machine of its own.
//!
//! Nothing is deleted before the backup is complete. From then on a marker prevents a start until a run has finished.

mod backup;
mod state;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::Args;
use coracle_agent::join::holder::Holder;
use coracle_common::files::write_durably;
use coracle_common::join::holder::Provenance;
use coracle_node::lock::{DataDirLock, pid_file};

use super::client::{Instance, print_line};
use super::uninstall;
use crate::configuration::flags::node_identity;

const UNFINISHED: &str = "server/reset-identity.unfinished";

/// Flags of `coracle reset-identity`.
#[derive(Debug, Args)]
pub struct ResetIdentityArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
    /// New .tar.gz file on another disk that receives the keys and state; required on the only server of a cluster (default: in
    /// /dev/shm, until the next boot)
    #[arg(long, value_name = "FILE")]
    pub backup: Option<PathBuf>,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

/// Fails while a data directory has only a part of its identity.
pub(super) fn check_finished(data_dir: &Path) -> anyhow::Result<()> {
    let shown = data_dir.display();
    ensure!(
        !data_dir.join(UNFINISHED).exists(),
        "`coracle reset-identity --data-dir {shown}` was interrupted: run it again"
    );
    Ok(())
}

/// Runs the command.
pub fn run(args: &ResetIdentityArgs) -> anyhow::Result<ExitCode> {
    ensure!(nix::unistd::geteuid().is_root(), "reset-identity needs root: run it with sudo");
    let given = &args.instance.data_dir;
    let data_dir = given.canonicalize().ok().filter(|dir| pid_file(dir).exists());
    let data_dir =
        data_dir.with_context(|| format!("--data-dir {given:?}: no Coracle instance has run in this directory"))?;
    ensure!(uninstall::owns_pid_file(&data_dir), "--data-dir {given:?}: the directory must belong to root");
    super::migrate::require_none(&data_dir)?;
    let is_resumed = data_dir.join(UNFINISHED).exists();
    if !is_resumed && state::list(&data_dir)?.is_empty() && DataDirLock::holder(&data_dir).is_none() {
        print_line(format_args!("{} has no identity; nothing was changed.", data_dir.display()));
        return Ok(ExitCode::SUCCESS);
    }
    let backup = (!is_resumed).then(|| prepare(args, &data_dir)).transpose()?;

    let mut errors = Vec::new();
    uninstall::stop_instance(&data_dir, &mut errors);
    let _lock = DataDirLock::take(&data_dir)?;
    let holder = Holder::open(&data_dir);
    if let Some(path) = &backup {
        backup::write(path, &data_dir, &state::list(&data_dir)?)
            .with_context(|| format!("--backup {path:?}: Coracle is stopped, but nothing was deleted"))?;
        print_line(format_args!(
            "To undo this before the next start: tar -xzf {} --keep-directory-symlink -C {}",
            path.display(),
            data_dir.display()
        ));
        write_durably(&data_dir.join(UNFINISHED), b"", 0o600).context("mark the data directory")?;
    }
    node_identity::mark_shared(&data_dir, holder.last_name())?;
    // The records on a copy that has never run a node here describe the resources of another machine.
    if holder.provenance() != Provenance::Moved {
        // Gracefully, since their volumes stay. Whatever survives is killed and reported next.
        let _ = coracle_kubelet::shutdown::request::stop_pods(&data_dir);
        uninstall::remove_pods(&data_dir, &mut errors);
    }
    ensure!(errors.is_empty(), "{}; correct that and run the command again", errors.join("; "));
    state::erase(&data_dir).context("the reset is incomplete; correct the cause and run the command again")?;
    std::fs::remove_file(data_dir.join(UNFINISHED))?;
    nix::unistd::syncfs(std::fs::File::open(&data_dir)?)?;
    print_line(
        "Coracle is stopped. At its next start, this machine and each copy of its disk create their own keys, and join",
    );
    print_line(
        "with --server and a valid --token, or create a new cluster. An unchanged node name gets a random suffix.",
    );
    print_line("Images, manifests, volumes and the configuration, including its token, were kept.");
    print_line("Before you copy the disk, also reset /etc/machine-id and the SSH host keys, and run `fstrim -a`.");
    Ok(ExitCode::SUCCESS)
}

/// Checks the backup's path and obtains consent, before anything stops.
fn prepare(args: &ResetIdentityArgs, data_dir: &Path) -> anyhow::Result<PathBuf> {
    let is_server = coracle_server::settings::db(data_dir).join("wal").exists();
    let is_only_server = is_server && coracle_server::cluster::remembered::read(data_dir).len() <= 1;
    let path = match &args.backup {
        Some(path) => std::path::absolute(path)?,
        None if is_only_server => bail!(
            "this server has the only copy of its cluster: specify --backup FILE on another disk, or \
             --backup /dev/shm/identity.tar.gz to keep it only until the next boot"
        ),
        None => format!("/dev/shm/coracle-identity-{:08x}.tar.gz", rand::random::<u32>()).into(),
    };
    backup::check(&path, data_dir).with_context(|| format!("--backup {path:?}"))?;
    if is_server && !is_only_server {
        eprintln!(
            "Unless this disk is a copy, first run `coracle member remove` on another server, or the cluster loses a vote."
        );
    }
    let state = if is_server { "keys, store and local snapshots" } else { "keys" };
    let consequence = format!("Coracle will stop, delete its pods, and move its {state} to {}.", path.display());
    super::terminal::consent_if_attended(args.yes, &consequence)?;
    Ok(path)
}
