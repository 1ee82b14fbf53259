//! `coracle volume ls`.

use std::process::ExitCode;

use coracle_volume_operations::catalog::Backup;
use coracle_volume_operations::inventory;
use coracle_volume_operations::record::{Claim, Operation, Order, Phase};
use coracle_volume_operations::volume::{FormerCopy, Outcome, Volume};
use jiff::Timestamp;
use serde::Serialize;

use super::follow::Session;
use crate::cli::client::{Output, age, print_line, print_table};
use crate::cli::snapshot::size;
use crate::cli::terminal;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Overview {
    volumes: Vec<Row>,
    operations: Vec<Operation>,
    #[serde(skip_serializing_if = "Option::is_none")]
    repository_problem: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    claim: Claim,
    volume: String,
    node: String,
    path: String,
    capacity: u64,
    opted_out: bool,
    /// The last consistent one.
    last_backup: Option<Timestamp>,
    last_attempt: Option<Timestamp>,
    state: Option<Outcome>,
    message: String,
    former_copies: Vec<FormerCopy>,
}

impl Row {
    fn of(volume: &Volume) -> Self {
        let (status, site) = (volume.status(), &volume.site);
        Self {
            claim: volume.claim.clone(),
            volume: volume.name().to_owned(),
            node: site.node.clone(),
            path: format!("{}/{}", site.base, site.folder),
            capacity: volume.capacity(),
            opted_out: !volume.is_wanted(),
            last_backup: status.last_good,
            last_attempt: status.attempted,
            state: status.outcome,
            message: status.message,
            former_copies: volume.former_copies(),
        }
    }

    fn cells(&self) -> [String; 6] {
        let last =
            self.last_backup.map(|time| format!("{} ago", age(Timestamp::now().duration_since(time).as_secs().max(0))));
        let state = if self.opted_out { "opted out" } else { self.state.map_or("-", Outcome::as_str) };
        let copies = self.former_copies.iter().map(|copy| copy.node.as_str()).collect::<Vec<_>>().join(",");
        let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
        let Claim { namespace, name } = self.claim.clone();
        [namespace, name, self.node.clone(), or_dash(last.unwrap_or_default()), state.to_owned(), or_dash(copies)]
    }
}

impl Session {
    pub(super) fn volumes(&self, namespace: Option<&str>) -> anyhow::Result<Vec<Volume>> {
        inventory::volumes(&|kind, namespace, visit| self.scan(kind, namespace, visit), namespace.unwrap_or_default())
    }

    pub(super) fn list_volumes(&self, namespace: Option<&str>) -> anyhow::Result<ExitCode> {
        let volumes = self.volumes(namespace)?;
        let mut overview = Overview {
            volumes: volumes.iter().map(Row::of).collect(),
            operations: self.operations()?,
            repository_problem: self.state()?.problem(),
        };
        if self.output == Output::Json {
            terminal::print_json(&overview)?;
            return Ok(ExitCode::SUCCESS);
        }
        let rows: Vec<_> = overview.volumes.iter().map(Row::cells).collect();
        print_table(["NAMESPACE", "CLAIM", "NODE", "LAST BACKUP", "STATE", "FORMER COPIES"], &rows);
        for row in overview.volumes.iter().filter(|row| !row.message.is_empty() && !row.opted_out) {
            print_line(format_args!("{}: {}", row.claim, row.message));
        }
        if let Some(problem) = &overview.repository_problem {
            print_line(format_args!("Warning: {problem}"));
        }
        // No command has waited for these.
        let is_unattended = |it: &Operation| matches!(it.order, Order::Fill { .. } | Order::Recover { .. });
        let is_left =
            |it: &Operation| (is_unattended(it) && it.status.phase == Phase::Failed) || it.holds_mixed_group(&volumes);
        overview.operations.retain(|it| !it.is_finished() || is_left(it));
        for Operation { name, status, order, .. } in &overview.operations {
            let claims: String = order.claims().iter().take(5).map(|claim| format!(" {claim}")).collect();
            print_line("");
            print_line(format_args!(
                "Operation {name}{claims} ({:?}): {}",
                status.phase,
                status.message.replace('\n', ": ")
            ));
            status.results.iter().for_each(|line| print_line(format_args!("  {line}")));
        }
        Ok(ExitCode::SUCCESS)
    }
}

pub(super) fn print_backups(all: &[Backup]) {
    if all.is_empty() {
        return eprintln!("The repository has no such backups.");
    }
    let row = |it: &Backup| {
        let is_earlier =
            all.iter().rfind(|last| last.claim == it.claim).is_some_and(|last| last.origin.claim != it.origin.claim);
        let state = format!("{}{}", it.state_name(), if is_earlier { " (earlier claim)" } else { "" });
        let time = format!("{:.0}", it.time);
        [
            it.claim.namespace.clone(),
            it.claim.name.clone(),
            it.short_id().to_owned(),
            time,
            state,
            it.files.to_string(),
            size(it.bytes),
        ]
    };
    print_table(
        ["NAMESPACE", "CLAIM", "ID", "TIME", "STATE", "FILES", "SIZE"],
        &all.iter().map(row).collect::<Vec<_>>(),
    );
}
