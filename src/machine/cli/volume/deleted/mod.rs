//! `coracle volume deleted`, `undelete` and `purge`. Only the nodes have records of deleted volumes.

mod inventory;
mod undelete;

use std::process::ExitCode;

use clap::Subcommand;
use http::Method;
use jiff::Timestamp;

use self::inventory::{Found, Inventory};
use crate::cli::client::{Client, Instance, Output, age, print_line, print_table};
use crate::cli::snapshot::size;
use crate::cli::terminal;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the deleted volumes that can be brought back
    Deleted,
    /// Put the data of deleted volumes into new claims
    Undelete(undelete::UndeleteArgs),
    /// Remove the data of deleted volumes now
    Purge {
        /// Deleted claims, or IDs as `coracle volume deleted` shows them
        #[arg(value_name = "CLAIM", required_unless_present = "all", conflicts_with = "all")]
        volumes: Vec<String>,
        /// Purge all deleted volumes, in --namespace if given
        #[arg(long)]
        all: bool,
        /// Do not ask for confirmation; required without a terminal
        #[arg(long, short)]
        yes: bool,
    },
}

impl Command {
    pub(super) fn run(self, instance: &Instance, namespace: Option<&str>, output: Output) -> anyhow::Result<ExitCode> {
        let client = Client::open(instance)?;
        let inventory = Inventory::read(&client, namespace)?;
        let mut messages = Vec::new();
        let mut report = |message: String| match output {
            Output::Table => print_line(message),
            Output::Json => messages.push(message),
        };
        match self {
            Self::Deleted => return list(&inventory, output),
            Self::Undelete(args) => args.run(&client, &inventory, &mut report)?,
            Self::Purge { all: true, yes, .. } => {
                purge(&client, &inventory.in_namespace(), yes, &mut report)?;
                inventory.require_complete()?;
            }
            Self::Purge { volumes, yes, .. } => purge(&client, &inventory.select(&volumes)?, yes, &mut report)?,
        }
        if output == Output::Json {
            return super::done(output, &messages.join("\n"));
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn list(inventory: &Inventory, output: Output) -> anyhow::Result<ExitCode> {
    let row = |found: &Found| {
        let volume = &found.volume;
        let left = volume.seconds_left.map(|seconds| age(i64::try_from(seconds).unwrap_or_default()));
        let kind = if volume.origin.is_image { " (disk image of a copy)" } else { "" };
        [
            volume.origin.namespace.clone(),
            format!("{}{kind}", volume.origin.claim),
            volume.id.clone(),
            found.node.clone(),
            size(volume.bytes),
            Timestamp::from_second(volume.deleted_at).unwrap_or_default().to_string(),
            left.unwrap_or_else(|| "never: repeat the undelete".to_owned()),
        ]
    };
    let all = inventory.in_namespace();
    match output {
        Output::Json => terminal::print_json(&all)?,
        Output::Table if all.is_empty() => eprintln!("No deleted volumes were found."),
        Output::Table => {
            let rows: Vec<_> = all.into_iter().map(row).collect();
            print_table(["NAMESPACE", "CLAIM", "ID", "NODE", "SIZE", "DELETED", "PURGED IN"], &rows);
        }
    }
    inventory.require_complete()?;
    Ok(ExitCode::SUCCESS)
}

fn purge(client: &Client, chosen: &[&Found], is_confirmed: bool, report: &mut dyn FnMut(String)) -> anyhow::Result<()> {
    if chosen.is_empty() {
        report("No deleted volumes were found.".to_owned());
        return Ok(());
    }
    let list = terminal::lines(chosen);
    terminal::consent(is_confirmed, &format!("The data of these volumes will be deleted for good:{list}"))?;
    let mut failures = Vec::new();
    for found in chosen {
        match client.send(Method::DELETE, &found.path(), &()) {
            Ok(_) => report(format!("Purged {found}.")),
            Err(error) => failures.push(format!("{found}: {error:#}")),
        }
    }
    anyhow::ensure!(failures.is_empty(), "failed to purge {}", failures.join("; "));
    Ok(())
}
