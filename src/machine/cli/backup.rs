//! `coracle backup`: backs up everything now, or checks the last backup.

use std::process::ExitCode;

use anyhow::ensure;
use clap::Args;
use coracle_backup::offsite::Uploaded;
use coracle_backup::offsite::options::Options;
use coracle_common::status::snapshots::BackupView;
use coracle_server::admin::backup_check::Proof;
use coracle_server::admin::coverage::Report;
use coracle_server::admin::offsite::Operation;
use coracle_volume_operations::record::{Maintenance, Order};
use jiff::Timestamp;
use serde::de::DeserializeOwned;

use super::client::{Instance, age, print_line};
use super::snapshot::{self, size};
use super::{terminal, volume};

/// `coracle backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// Instead, open the newest backup as a new machine would, and check the repository of the volumes
    #[arg(long)]
    pub check: bool,
    /// Which instance.
    #[command(flatten)]
    pub instance: Instance,
}

/// Runs the command. A part that fails does not stop the other.
pub fn run(BackupArgs { check, instance }: &BackupArgs) -> anyhow::Result<ExitCode> {
    let Report { has_destination, is_witness, volumes, .. } = request(instance, Operation::Coverage)?;
    ensure!(has_destination, "this server has no destination for backups: set backup-to; see docs/guide/backup.md");
    ensure!(
        !is_witness,
        "a witness reaches neither the volumes nor the imported images: run this on a full server, or save only the objects \
         with `coracle snapshot save`"
    );
    let perform = |claims: usize, order| if claims > 0 { volume::perform(instance, &order) } else { Ok(()) };
    let results = if *check {
        // The point comes first, because its check notices a new secret, which voids earlier checks of the volumes.
        let order = Order::Maintain(Maintenance { must_check: true, ..Maintenance::default() });
        [prove(instance), perform(volumes.backed_up, order)]
    } else {
        // The volumes come first, so that the objects in the point record their backups.
        [perform(volumes.wanted.len(), Order::Backup { claims: volumes.wanted, may_init: false }), take(instance)]
    };
    let failures: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    for error in &failures {
        terminal::print_error(format_args!("{error:#}"));
    }
    let Report { view, volumes, .. } = request(instance, Operation::Coverage)?;
    for claim in &volumes.left_out {
        print_line(format_args!("Lacks    {claim}"));
    }
    print_line(status_line(&view, Timestamp::now()));
    Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn request<T: DeserializeOwned>(instance: &Instance, operation: Operation) -> anyhow::Result<T> {
    snapshot::request(instance, Options::default(), operation)
}

fn take(instance: &Instance) -> anyhow::Result<()> {
    let Uploaded { copy, omitted, advice, totals, is_sealed_with_token } = request(instance, Operation::Take)?;
    let mut parts = vec![format!("the objects ({})", size(copy.size))];
    parts.extend(
        totals
            .iter()
            .filter(|(_, total)| total.bytes > 0)
            .map(|(kind, total)| format!("{} ({})", kind.title(), size(total.bytes))),
    );
    print_line(format_args!("Point    {}", copy.path.display()));
    print_line(format_args!("Holds    {}", parts.join(", ")));
    let token = format!("the server token in {}", instance.data_dir.join("server/token").display());
    let secret = if is_sealed_with_token { token.as_str() } else { "the passphrase" };
    print_line(format_args!("Needs    {secret}: keep it outside the cluster"));
    for what in &omitted {
        print_line(format_args!("Lacks    {what}"));
    }
    for what in &advice {
        print_line(format_args!("Advice   {what}"));
    }
    ensure!(omitted.is_empty(), "the recovery point is incomplete");
    Ok(())
}

fn prove(instance: &Instance) -> anyhow::Result<()> {
    let Proof { snapshot, files, read_bytes } = request(instance, Operation::Check)?;
    let (objects, secrets, files) = (snapshot.objects, count(snapshot.secrets, "Secret"), count(files as u64, "file"));
    print_line(format_args!("Point    {}", snapshot.source));
    print_line(format_args!("Intact   {objects} objects with {secrets}, and {files} ({})", size(read_bytes)));
    Ok(())
}

/// To when the cluster can be restored, and when that was proven.
pub(super) fn status_line(view: &BackupView, now: Timestamp) -> String {
    let Some(point) = &view.point else {
        return "Backup   no recovery point yet; `coracle backup` takes one".to_owned();
    };
    let ago = |time| format!("{} ago", age(now.duration_since(time).as_secs().max(0)));
    let mut except = match view.claims_without_backup {
        0 => String::new(),
        claims => format!(", except {} without a backup", count(claims as u64, "claim")),
    };
    if let Some(server) = &view.lost_with {
        except.insert_str(0, &format!(", but not after the loss of server {server}"));
    }
    let proof = match (view.proven, &view.unproven) {
        (Some(time), _) => format!("proven {}", ago(time)),
        (None, Some(cause)) => format!("not proven: {}", terminal::excerpt(cause)),
        (None, None) => "not proven yet".to_owned(),
    };
    let folder = point.path.parent().unwrap_or(&point.path).display();
    match view.restorable_to {
        Some(time) => format!("Backup   restorable to {time:.0} ({}) from {folder}{except}; {proof}", ago(time)),
        None => format!("Backup   in doubt at {folder}{except}; {proof}"),
    }
}

fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use coracle_common::status::snapshots::Snapshot;

    use super::*;

    #[test]
    fn one_line_has_the_time_the_gaps_and_the_proof() {
        let day = |number: i64| Timestamp::from_second(number * 86_400).unwrap();
        let line = |view: &BackupView| status_line(view, day(10));
        let mut view = BackupView::default();
        assert!(line(&view).contains("no recovery point yet"));
        let path = "s3://backups/shop/a.sealed".into();
        view.point = Some(Snapshot { name: "a".into(), path, size: 1, created: String::new() });
        view.restorable_to = Some(day(8));
        let start = "Backup   restorable to 1970-01-09T00:00:00Z (2d ago) from s3://backups/shop";
        assert_eq!(line(&view), format!("{start}; not proven yet"));
        view.unproven = Some("denied".into());
        assert_eq!(line(&view), format!("{start}; not proven: denied"));
        let doubtful = BackupView { restorable_to: None, ..view.clone() };
        assert_eq!(line(&doubtful), "Backup   in doubt at s3://backups/shop; not proven: denied");
        let view = BackupView { proven: Some(day(5)), unproven: None, claims_without_backup: 1, ..view };
        assert_eq!(line(&view), format!("{start}, except 1 claim without a backup; proven 5d ago"));
        let view = BackupView { lost_with: Some("s1".into()), claims_without_backup: 0, ..view };
        assert_eq!(line(&view), format!("{start}, but not after the loss of server s1; proven 5d ago"));
    }
}
