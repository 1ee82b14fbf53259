//! `coracle alert`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use coracle_server::admin::endpoints;

use super::client::{Client, Instance, print_line};

/// `coracle alert`.
#[derive(Debug, Args)]
pub struct AlertCommandArgs {
    #[command(flatten)]
    instance: Instance,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Have the running server post a test alert to its alert-url
    Test,
    /// Have the running server send one heartbeat to its heartbeat-url, if the cluster works
    Heartbeat,
}

/// Runs the command.
pub fn run(args: &AlertCommandArgs) -> anyhow::Result<ExitCode> {
    let (endpoint, sent) = match args.action {
        Action::Test => (endpoints::ALERTS_TEST, "a test alert"),
        Action::Heartbeat => (endpoints::ALERTS_HEARTBEAT, "a heartbeat"),
    };
    let tested = Client::open(&args.instance)?.invoke(endpoint)?;
    print_line(format_args!("{} has accepted {sent}", tested.receiver));
    Ok(ExitCode::SUCCESS)
}
