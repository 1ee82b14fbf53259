//! `coracle migrate`: moves a k3s cluster to Coracle in place, and back.
//!
//! The command only checks, requests confirmation and shows progress. A service does the work, so it needs no terminal.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `check` | `--check` |
//! | `settings` | Coracle's configuration from k3s's |
//! | `preflight` | what the switch needs of the machine |
//! | `request` | from the arguments to a confirmed request |
//! | `progress` | the worker's log as it grows, and `--status` |
//! | `installer` | what [`worker`], the service, needs of the command line |

mod check;
mod installer;
mod preflight;
mod progress;
mod request;
mod settings;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{ArgGroup, Args};
use coracle_migrate::paths::data_dir;
use coracle_migrate::switch::journal::{Journal, Request};
use coracle_migrate::switch::rendezvous::Secret;
use coracle_migrate::switch::step::Step;
use coracle_migrate::worker;

use super::client::Output;

/// Flags of `coracle migrate`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action").args(["check", "status", "revert", "cancel_revert", "finish", "resume", "standby"]))]
pub struct MigrateArgs {
    /// Print what moves unchanged, what will differ and what blocks; change nothing
    #[arg(long)]
    check: bool,
    /// Show the progress, and the machines that are missing
    #[arg(long)]
    status: bool,
    /// Follow the first server, which prints this address and the secret; with --revert, back to k3s
    #[arg(long, value_name = "IP:PORT", requires = "secret", conflicts_with_all = ["check", "status", "cancel_revert", "finish", "resume", "standby"])]
    join: Option<SocketAddr>,
    /// Go back to k3s with the volumes' current data; run it on every machine
    #[arg(long)]
    revert: bool,
    /// Stay with Coracle while --revert still waits for other machines
    #[arg(long, conflicts_with_all = ["allow_storage_driver", "timeout"])]
    cancel_revert: bool,
    /// Remove k3s, and with it the way back; run it on every machine
    #[arg(long)]
    finish: bool,
    /// Execute the journal; coracle-migrate.service runs this
    #[arg(long)]
    resume: bool,
    /// Go back to k3s if the migration stops running; coracle-migrate-standby.service runs this
    #[arg(long)]
    standby: bool,
    /// Secret of the migration, for --join
    #[arg(long, value_name = "SECRET")]
    secret: Option<Secret>,
    /// Join token for --join, if that of k3s has expired
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,
    /// Cluster for --check (default: the k3s server on this machine)
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Output format of --check and --status
    #[arg(long, short, value_enum)]
    output: Option<Output>,
    /// Migrate although this storage driver is untested; may be repeated
    #[arg(long, value_name = "NAME", conflicts_with_all = ["status", "join", "revert", "finish"])]
    allow_storage_driver: Vec<String>,
    /// Revert although k3s may use stale data of this driver or claim; may be repeated
    #[arg(long, value_name = "NAME")]
    accept_stale_storage: Vec<String>,
    /// Machine that --revert or --finish does not wait for, because it is turned off; may be repeated
    #[arg(long, value_name = "NODE")]
    without: Vec<String>,
    /// How long to wait for the node, and then for the pods that were Ready
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = super::duration::parse, conflicts_with_all = ["check", "status", "finish"])]
    timeout: Duration,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    yes: bool,
}

impl MigrateArgs {
    /// clap waives `requires` when the required flag conflicts with a given one.
    fn validate(&self) -> anyhow::Result<()> {
        for (flag, is_given, action, has_action) in [
            ("--secret", self.secret.is_some(), "--join", self.join.is_some()),
            ("--token", self.token.is_some(), "--join without --revert", self.join.is_some() && !self.revert),
            ("--kubeconfig", self.kubeconfig.is_some(), "--check", self.check),
            ("--output", self.output.is_some(), "--check or --status", self.check || self.status),
            ("--accept-stale-storage", !self.accept_stale_storage.is_empty(), "--revert", self.revert),
            ("--without", !self.without.is_empty(), "--revert or --finish", self.revert || self.finish),
        ] {
            ensure!(!is_given || has_action, "{flag} applies only to {action}");
        }
        Ok(())
    }
}

/// Runs the command.
pub fn run(args: &MigrateArgs) -> anyhow::Result<ExitCode> {
    args.validate()?;
    super::runtime()?.block_on(Box::pin(dispatch(args)))
}

async fn dispatch(args: &MigrateArgs) -> anyhow::Result<ExitCode> {
    let json = args.output == Some(Output::Json);
    if args.check {
        let (kubeconfig, allowed_drivers) = (args.kubeconfig.clone(), args.allow_storage_driver.clone());
        return Box::pin(check::run(&check::Options { kubeconfig, json, allowed_drivers })).await;
    }
    ensure!(nix::unistd::geteuid().is_root(), "migrate needs root: run it with sudo");
    if args.standby {
        return worker::standby::run(super::uninstall::installed_binary().0).await.map(|()| ExitCode::SUCCESS);
    }
    if args.resume {
        return worker::run(Box::new(installer::ThisMachine)).await.map(|()| ExitCode::SUCCESS);
    }
    let journal = Journal::load()?;
    let begun = || journal.as_ref().context("no migration has begun on this machine; see `coracle migrate --check`");
    let request = match &journal {
        _ if args.status => return progress::status(begun()?, json).await,
        _ if args.revert => match args.join {
            Some(address) => Box::pin(request::join_revert(journal.as_ref(), address, args)).await?,
            None => request::revert(begun()?, args).await?,
        },
        _ if args.cancel_revert => Some(request::cancel_revert(begun()?)?),
        _ if args.finish => request::finish(begun()?, args).await?,
        Some(journal) if !journal.step.is_final() => {
            let doing = journal.step.description();
            ensure!(!journal.step.leads_back(), "this machine is going back to k3s ({doing}); see --status");
            // Success must mean that the pods are Ready, also for a user who has missed the first result.
            let has_failed = journal.step.is_idle() && journal.progress.problem.is_some();
            has_failed.then_some(Request::Await { timeout: args.timeout })
        }
        _ => Some(Box::pin(request::begin(args)).await?),
    };
    let was_preparing = journal.is_some_and(|it| !it.is_server() && it.step <= Step::Gather);
    let is_requested = request.is_some();
    let code = progress::follow(request)?;
    // A command in another terminal or on another machine may have decided otherwise.
    if let Some(journal) = Journal::load()?.filter(|_| is_requested) {
        // An agent that was still preparing its move has only undone that, which is enough unless the servers have moved.
        if let Some(first) = args.join.filter(|_| args.revert)
            && was_preparing
            && journal.step == Step::RolledBack
            && !request::runs_k3s(&journal.k3s, first).await
        {
            return Box::pin(dispatch(args)).await;
        }
        let has_stayed = journal.step == Step::Migrated || journal.step == Step::RolledBack && journal.only_reverts();
        ensure!(!(args.revert && has_stayed), "the revert was cancelled");
        if args.cancel_revert {
            ensure!(has_stayed, "it was too late to cancel the revert");
            progress::print_lines("The revert is cancelled.");
        }
    }
    Ok(code)
}

/// For commands that would leave the machine without either distribution.
pub(super) fn require_none(of: &Path) -> anyhow::Result<()> {
    let is_default = of.canonicalize().ok() == data_dir().canonicalize().ok();
    ensure!(
        !is_default || Journal::load()?.is_none_or(|journal| journal.step.is_final()),
        "the migration from k3s has not ended; nothing was removed: first run `coracle migrate --revert` to go back \
         to k3s, or `coracle migrate --finish` to remove it"
    );
    Ok(())
}
