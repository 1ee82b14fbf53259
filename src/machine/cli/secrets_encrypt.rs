//! `coracle secrets-encrypt`: the cluster re-encrypts by itself; this command starts that and shows its progress.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::{Args, Subcommand};
use coracle_common::endpoint::Endpoint;
use coracle_server::admin::endpoints;
use coracle_server::encryption::EncryptionStatus;

use super::client::{Client, Instance, Output, print_line};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The command gives up when nothing has changed for so long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// `coracle secrets-encrypt`.
#[derive(Debug, Args)]
pub struct SecretsEncryptArgs {
    #[command(flatten)]
    instance: Instance,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show whether Secrets are encrypted, and how many use the active key
    Status {
        /// Output format
        #[arg(long, short, value_enum, default_value = "table")]
        output: Output,
    },
    /// Enable encryption of Secrets without a restart
    Enable,
    /// Re-encrypt all Secrets with a new key without a restart, or wait for a rotation in progress
    RotateKeys,
}

/// Runs the command.
pub fn run(args: &SecretsEncryptArgs) -> anyhow::Result<ExitCode> {
    let client = Client::open(&args.instance)?;
    match args.action {
        Action::Status { output: Output::Json } => super::terminal::print_json(&status(&client)?)?,
        Action::Status { output: Output::Table } => {
            let status = status(&client)?;
            print_line(summary(&status));
            if let Some(key) = status.kms_key {
                print_line(format_args!("This server's cluster.key is encrypted with the KMS key {key:?}"));
            }
        }
        Action::RotateKeys => change(&client, endpoints::SECRETS_ENCRYPT_ROTATE_KEYS)?,
        Action::Enable => {
            change(&client, endpoints::SECRETS_ENCRYPT_ENABLE)?;
            print_line(
                "Data written before encryption remains readable in earlier snapshots, and in the servers' files until it is \
                 overwritten: change those Secrets if that matters.",
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn status(client: &Client) -> anyhow::Result<EncryptionStatus> {
    client.invoke(endpoints::SECRETS_ENCRYPT)
}

fn summary(status: &EncryptionStatus) -> String {
    let (all, done) = (status.secrets, status.secrets.saturating_sub(status.pending));
    match &status.active_key {
        None => {
            format!("Disabled: {all} Secrets are stored unencrypted; `coracle secrets-encrypt enable` encrypts them")
        }
        Some(key) => format!("Enabled: {done} of {all} Secrets are encrypted with the active key {key} (AES-256-GCM)"),
    }
}

fn change(client: &Client, action: Endpoint<(), ()>) -> anyhow::Result<()> {
    client.invoke(action)?;
    let (mut shown, mut changed) = (String::new(), Instant::now());
    while changed.elapsed() < STALL_TIMEOUT {
        let status = status(client);
        let line = status.as_ref().map_or_else(|error| format!("Waiting: {error}"), summary);
        if line != shown {
            print_line(&line);
            (shown, changed) = (line, Instant::now());
        }
        if status.is_ok_and(|status| status.pending == 0) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    bail!("no progress; the cluster keeps retrying: see `coracle secrets-encrypt status` and the leader's log")
}
