//! The server's flags of volume backups.

use clap::Args;
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::schedule::Schedule;
use coracle_schema::text::parse_bool;
use coracle_volume_operations::settings::{Destination, Retention, Settings};

use crate::configuration::flags::settings::Faults;

/// restic needs this much to derive its key.
const MEMORY_MIN: u64 = 128 << 20;

/// Whichever server leads uses its own values.
#[derive(Debug, Args)]
#[command(next_help_heading = "Volume backups")]
pub struct BackupArgs {
    /// Where to back up local-path volumes: s3 for the bucket of the snapshots, the absolute path of a directory that every node has, or false (default: below --backup-to)
    #[arg(long, env = "CORACLE_VOLUME_BACKUP", value_name = "WHERE")]
    volume_backup: Option<String>,
    /// Cron schedule of volume backups in local time; empty disables it
    #[arg(long, env = "CORACLE_VOLUME_BACKUP_SCHEDULE_CRON", default_value = "30 2 * * *", value_name = "SCHEDULE")]
    volume_backup_schedule_cron: String,
    /// Number of each claim's newest backups to keep
    #[arg(long, env = "CORACLE_VOLUME_BACKUP_KEEP_LAST", default_value_t = 5, value_name = "N")]
    volume_backup_keep_last: usize,
    /// Number of days whose last backup is kept
    #[arg(long, env = "CORACLE_VOLUME_BACKUP_KEEP_DAILY", default_value_t = 7, value_name = "N")]
    volume_backup_keep_daily: usize,
    /// Number of weeks whose last backup is kept
    #[arg(long, env = "CORACLE_VOLUME_BACKUP_KEEP_WEEKLY", default_value_t = 4, value_name = "N")]
    volume_backup_keep_weekly: usize,
    /// Number of months whose last backup is kept
    #[arg(long, env = "CORACLE_VOLUME_BACKUP_KEEP_MONTHLY", default_value_t = 6, value_name = "N")]
    volume_backup_keep_monthly: usize,
    /// Memory limit of a restic Job
    #[arg(long, env = "CORACLE_VOLUME_BACKUP_MEMORY", default_value = "1Gi", value_name = "QUANTITY")]
    volume_backup_memory: String,
    /// Image with restic 0.18 or later (default: the image of this release)
    #[arg(long, env = "CORACLE_VOLUME_BACKUP_IMAGE", value_name = "IMAGE")]
    volume_backup_image: Option<String>,
}

impl BackupArgs {
    pub(super) fn check(&self, faults: &mut Faults) -> Settings {
        let text = self.volume_backup.as_deref().unwrap_or_default().trim();
        let destination = faults.check("volume-backup", text, destination(text)).unwrap_or_default();
        let cron = self.volume_backup_schedule_cron.trim();
        let schedule =
            (!cron.is_empty()).then(|| faults.check("volume-backup-schedule-cron", cron, schedule(cron))).flatten();
        let memory =
            Quantity::parse(self.volume_backup_memory.trim()).ok().and_then(|it| u64::try_from(it.value()).ok());
        let memory = memory.filter(|bytes| *bytes >= MEMORY_MIN).ok_or("expected a quantity of at least 128Mi");
        let memory = faults.check("volume-backup-memory", &self.volume_backup_memory, memory).unwrap_or_default();
        let last = self.volume_backup_keep_last;
        faults.check(
            "volume-backup-keep-last",
            &last.to_string(),
            if last > 0 { Ok(()) } else { Err("expected at least 1") },
        );
        let (daily, weekly, monthly) =
            (self.volume_backup_keep_daily, self.volume_backup_keep_weekly, self.volume_backup_keep_monthly);
        let image =
            self.volume_backup_image.as_deref().map(str::trim).filter(|image| !image.is_empty()).map(str::to_owned);
        Settings { destination, schedule, retention: Retention { last, daily, weekly, monthly }, image, memory }
    }
}

fn destination(text: &str) -> Result<Destination, &'static str> {
    let parts: Vec<&str> = text.split('/').filter(|part| !["", "."].contains(part)).collect();
    match parse_bool(text) {
        _ if text.is_empty() => Ok(Destination::Unset),
        Some(false) => Ok(Destination::Off),
        Some(true) => Ok(Destination::S3),
        None if text.eq_ignore_ascii_case("s3") => Ok(Destination::S3),
        None if text.starts_with('/')
            && !parts.is_empty()
            && !parts.contains(&"..")
            && !text.contains(char::is_control) =>
        {
            Ok(Destination::Folder(format!("/{}", parts.join("/"))))
        }
        None => Err(
            "expected s3 (with snapshot-s3-bucket and its like), an absolute path such as /mnt/nas/backups, or false",
        ),
    }
}

fn schedule(text: &str) -> Result<String, String> {
    let parsed = Schedule::parse(text, jiff::tz::TimeZone::UTC).map_err(|error| error.to_string())?;
    parsed.next(jiff::Timestamp::now()).map(|_| text.to_owned()).ok_or_else(|| "expected a date that exists".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_destination_is_the_bucket_a_folder_or_none() {
        for (text, wanted) in
            [("", Destination::Unset), ("false", Destination::Off), ("true", Destination::S3), ("S3", Destination::S3)]
        {
            assert_eq!(destination(text), Ok(wanted));
        }
        assert_eq!(destination("/mnt//nas/./b/"), Ok(Destination::Folder("/mnt/nas/b".into())));
        assert!(["/", "nas", "/mnt/../etc", "s3://bucket", "~/backups"].iter().all(|text| destination(text).is_err()));
    }
}
