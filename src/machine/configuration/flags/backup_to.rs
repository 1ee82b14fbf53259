//! `backup-to`, and how it and the settings for its parts decide where snapshots and volumes go.

use std::path::Path;

use coracle_backup::offsite::destination::{Destination, IN_REPOSITORY, VOLUMES};
use coracle_backup::offsite::options::{Key, Options};
use coracle_schema::text::parse_bool;
use coracle_volume_operations::settings::Destination as Volumes;

/// The server whose settings are resolved.
pub(super) struct Machine<'a> {
    pub(super) data_dir: &'a Path,
    /// Only a node is required to have the folder of `volume-backup`.
    pub(super) has_node: bool,
}

/// Why `backup-to` is refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error("{0}, or false")]
    Invalid(#[from] coracle_backup::offsite::destination::InvalidDestination),
    #[error("it lies in the data directory, and would be lost with it; name a folder on another disk")]
    InDataDir,
    #[error("it contradicts {0}; remove one of the two")]
    Conflict(&'static str),
}

/// The settings of uploads and of volume backups. Volumes are of no use without their cluster, so their place also gets the snapshots
/// unless those have their own.
pub(super) fn resolve(
    text: &str,
    s3: Options,
    volumes: Volumes,
    machine: &Machine<'_>,
) -> Result<(Options, Volumes), Fault> {
    if text.is_empty() {
        let s3 = match &volumes {
            Volumes::S3 => Options { enabled: s3.enabled.or(Some(true)), ..s3 },
            Volumes::Folder(path) if !s3.is_enabled() && machine.has_node => {
                s3.at(Destination::Folder(Path::new(path).join(IN_REPOSITORY)))
            }
            _ => s3,
        };
        return Ok((s3, volumes));
    }
    if parse_bool(text) == Some(false) {
        if s3.is_enabled() {
            return Err(Fault::Conflict("snapshot-s3"));
        }
        let volumes = if volumes == Volumes::Unset { Volumes::Off } else { volumes };
        return Ok((Options { enabled: Some(false), ..s3 }, volumes));
    }
    let destination = Destination::parse(text)?;
    let differs = |key, own: &str| s3.get(key).is_some_and(|given| given.trim_matches('/') != own.trim_matches('/'));
    let repository = match &destination {
        Destination::Folder(path) if path.starts_with(machine.data_dir) => return Err(Fault::InDataDir),
        Destination::Folder(_) if s3.is_enabled() => return Err(Fault::Conflict("snapshot-s3")),
        Destination::Folder(path) => Volumes::Folder(path.join(VOLUMES).display().to_string()),
        Destination::S3 { .. } if s3.enabled == Some(false) => return Err(Fault::Conflict("snapshot-s3")),
        Destination::S3 { bucket, .. } if differs(Key::Bucket, bucket) => {
            return Err(Fault::Conflict("snapshot-s3-bucket"));
        }
        Destination::S3 { folder, .. } if differs(Key::Folder, folder) => {
            return Err(Fault::Conflict("snapshot-s3-folder"));
        }
        Destination::S3 { .. } => Volumes::S3,
    };
    let volumes = match volumes {
        Volumes::Off => Volumes::Off,
        given if given == Volumes::Unset || given == repository => repository,
        _ => return Err(Fault::Conflict("volume-backup")),
    };
    Ok((s3.at(destination), volumes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The destination of uploads and that of volumes, or the fault.
    fn outcome(text: &str, enabled: Option<bool>, volumes: Volumes) -> String {
        let s3 = Options { enabled, values: [(Key::Bucket, "b".to_owned())].into(), ..Options::default() };
        match resolve(text, s3, volumes, &Machine { data_dir: "/data".as_ref(), has_node: true }) {
            Ok((Options { destination: Some(place), .. }, volumes)) => format!("{place} {volumes:?}"),
            Ok((s3, volumes)) => format!("{} {volumes:?}", s3.is_enabled()),
            Err(fault) => fault.to_string(),
        }
    }

    #[test]
    fn one_setting_stands_for_its_parts_and_contradicts_none() {
        let folder = |path: &str| Volumes::Folder(path.to_owned());
        for (text, enabled, volumes, expected) in [
            ("", None, Volumes::Unset, "false Unset"),
            ("", Some(true), folder("/nas"), "true Folder(\"/nas\")"),
            ("", None, folder("/nas"), "/nas/recovery-points Folder(\"/nas\")"),
            ("", None, Volumes::S3, "true S3"),
            ("false", None, folder("/nas"), "false Folder(\"/nas\")"),
            ("/nas/", None, Volumes::Unset, "/nas Folder(\"/nas/volumes\")"),
            ("/nas", None, Volumes::Off, "/nas Off"),
            ("s3://b/f", Some(true), Volumes::S3, "s3://b/f/ S3"),
            ("s3://other", None, Volumes::Unset, "it contradicts snapshot-s3-bucket"),
            ("/nas", Some(true), Volumes::Unset, "it contradicts snapshot-s3;"),
            ("/nas", None, folder("/nas"), "it contradicts volume-backup"),
            ("/data/b", None, Volumes::Unset, "it lies in the data directory"),
            ("nas", None, Volumes::Unset, "expected an absolute path"),
        ] {
            let found = outcome(text, enabled, volumes);
            assert!(found.starts_with(expected), "{text}: {found}");
        }
    }
}
