//! `coracle volume ls`.

use std::process::ExitCode;

use coracle_common::evidence::volume::NodeVolume;
use coracle_common::evidence::{self, Evidence};
use coracle_volume_operations::catalog::Backup;
use coracle_volume_operations::inventory::{self, Claims};
use coracle_volume_operations::record::{Claim, Operation, Order, Phase};
use coracle_volume_operations::replicated::{describe, replicas};
use coracle_volume_operations::skipped::Skipped;
use coracle_volume_operations::unclaimed::Group;
use coracle_volume_operations::volume::{FormerCopy, Outcome, Volume};
use coracle_volume_types::replicated::Status;
use http::Method;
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
    not_backed_up: Vec<Skipped>,
    unclaimed_backups: Vec<Group>,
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
    /// The bytes of its files. This and the next are `None` unless its node has reported them.
    used: Option<u64>,
    exists: Option<bool>,
    opted_out: bool,
    /// The last consistent one.
    last_backup: Option<Timestamp>,
    last_attempt: Option<Timestamp>,
    state: Option<Outcome>,
    message: String,
    former_copies: Vec<FormerCopy>,
    /// The nodes of its replicated copies, the primary first.
    copies: Vec<String>,
    replication: Option<Status>,
}

impl Row {
    fn of(volume: &Volume, evidence: &Evidence) -> Self {
        let is_own = |entry: &&NodeVolume| entry.volume == volume.name();
        let found = evidence.volume_sizes.iter().find(is_own);
        let missing = evidence.missing_volumes.iter().find(is_own);
        let (status, site) = (volume.status(), &volume.site);
        Self {
            claim: volume.claim.clone(),
            volume: volume.name().to_owned(),
            node: site.node.clone(),
            path: volume.path(),
            capacity: volume.capacity(),
            used: found.and_then(|entry| entry.bytes),
            exists: found.or(missing).map(|_| found.is_some()),
            opted_out: !volume.is_wanted(),
            last_backup: status.last_good,
            last_attempt: status.attempted,
            state: status.outcome,
            message: status.message,
            former_copies: volume.former_copies(),
            copies: volume.record().iter().flat_map(replicas).map(|replica| replica.node.clone()).collect(),
            replication: volume.replication(),
        }
    }

    /// `None` unless it has or awaits copies.
    fn replication_cells(&self) -> Option<[String; 5]> {
        let (Claim { namespace, name }, status) = (self.claim.clone(), self.replication.as_ref()?);
        Some([
            namespace,
            name,
            or_dash(self.copies.join(",")),
            describe(status.health).to_owned(),
            or_dash(status.detail.clone()),
        ])
    }

    fn cells(&self) -> [String; 8] {
        let last =
            self.last_backup.map(|time| format!("{} ago", age(Timestamp::now().duration_since(time).as_secs().max(0))));
        let state = if self.opted_out { "not backed up" } else { self.state.map_or("-", Outcome::as_str) };
        let copies = self.former_copies.iter().map(|copy| copy.node.as_str()).collect::<Vec<_>>().join(",");
        let Claim { namespace, name } = self.claim.clone();
        let unmeasured = if self.exists == Some(false) { "missing" } else { "unknown" };
        let used = self.used.map_or_else(|| unmeasured.to_owned(), quantity);
        let capacity = quantity(self.capacity);
        [
            namespace,
            name,
            self.node.clone(),
            used,
            capacity,
            or_dash(last.unwrap_or_default()),
            state.to_owned(),
            or_dash(copies),
        ]
    }
}

impl Session {
    pub(super) fn volumes(&self, namespace: Option<&str>) -> anyhow::Result<Vec<Volume>> {
        Ok(self.claims(namespace)?.volumes)
    }

    pub(super) fn claims(&self, namespace: Option<&str>) -> anyhow::Result<Claims> {
        inventory::claims(&|kind, namespace, visit| self.scan(kind, namespace, visit), namespace.unwrap_or_default())
    }

    /// What the nodes report now. A failure is a warning, because a listing is of use without it.
    pub(super) fn evidence(&self) -> Evidence {
        let received = self.client.call(Method::GET, evidence::PATH, &());
        received.unwrap_or_else(|error| {
            eprintln!("Warning: the sizes are unknown: {}", terminal::escape(format!("{error:#}")));
            Evidence::default()
        })
    }

    pub(super) fn list_volumes(&self, namespace: Option<&str>) -> anyhow::Result<ExitCode> {
        let Claims { volumes, skipped } = self.claims(namespace)?;
        let mut unclaimed = self.unclaimed()?;
        unclaimed.entries.retain(|entry| namespace.is_none_or(|name| entry.claim.namespace == name));
        let evidence = if volumes.is_empty() { Evidence::default() } else { self.evidence() };
        let mut overview = Overview {
            volumes: volumes.iter().map(|volume| Row::of(volume, &evidence)).collect(),
            not_backed_up: skipped,
            unclaimed_backups: unclaimed.groups(),
            operations: self.operations()?,
            repository_problem: self.state()?.problem(),
        };
        if self.output == Output::Json {
            terminal::print_json(&overview)?;
            return Ok(ExitCode::SUCCESS);
        }
        let rows: Vec<_> = overview.volumes.iter().map(Row::cells).collect();
        print_table(["NAMESPACE", "CLAIM", "NODE", "USED", "CAPACITY", "LAST BACKUP", "STATE", "FORMER COPIES"], &rows);
        let rows: Vec<_> = overview.volumes.iter().filter_map(Row::replication_cells).collect();
        if !rows.is_empty() {
            print_line("");
            print_table(["NAMESPACE", "CLAIM", "COPIES", "HEALTH", "DETAIL"], &rows);
        }
        for row in overview.volumes.iter().filter(|row| !row.message.is_empty() && !row.opted_out) {
            print_line(format_args!("{}: {}", row.claim, row.message));
        }
        overview.not_backed_up.iter().for_each(print_line);
        for group in &overview.unclaimed_backups {
            print_line(format_args!("Warning: {group}; to restore it, run: {}", group.command));
        }
        if let Some(failure) = &unclaimed.failure {
            print_line(format_args!(
                "Warning: the search for backups that are newer than the snapshot fails: {failure}"
            ));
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

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}

/// In the units in which claims are written.
pub(super) fn quantity(bytes: u64) -> String {
    let power = bytes.max(1).ilog2() / 10;
    let number = format!("{:.1}", bytes as f64 / (1_u64 << (10 * power)) as f64);
    let unit = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"][power as usize];
    format!("{}{unit}", number.trim_end_matches(".0"))
}

pub(super) fn print_backups(all: &[Backup], cluster: &str) {
    if all.is_empty() {
        return eprintln!("The repository has no such backups.");
    }
    let row = |it: &Backup| {
        let last = all.iter().rfind(|last| last.claim == it.claim && last.origin.cluster == cluster);
        let note = match last {
            _ if it.origin.cluster != cluster => " (other cluster)",
            Some(last) if last.origin.claim != it.origin.claim => " (earlier claim)",
            _ => "",
        };
        let state = format!("{}{note}", it.state_name());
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
