//! `coracle stop-pods`: what a service manager runs before the machine goes down.

use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use coracle_agent::replication::stop_pods_and_copies;

use super::client::Instance;

/// Flags of `coracle stop-pods`.
#[derive(Debug, Args)]
pub struct StopPodsArgs {
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
}

/// Runs the command.
pub fn run(args: &StopPodsArgs) -> anyhow::Result<ExitCode> {
    if !nix::unistd::geteuid().is_root() {
        bail!("stop-pods needs root: run it with sudo");
    }
    let data_dir = &args.instance.data_dir;
    if !data_dir.is_dir() {
        bail!("--data-dir {:?}: no such directory", data_dir.display());
    }
    stop_pods_and_copies(data_dir).context("stop the pods")?;
    println!("the pods of this node are stopped; they start again when Coracle restarts");
    Ok(ExitCode::SUCCESS)
}
