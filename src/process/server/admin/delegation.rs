//! A role that names the URL of a snapshot route may use the configured directory, bucket and passphrase. With any other it could read
//! the cluster's state or key.

use std::path::{Path, PathBuf};

use coracle_apimachinery::status::Status;
use coracle_auth::Identity;
use coracle_backup::offsite::options::{Key, Options};
use coracle_backup::snapshots::Settings;
use http::StatusCode;

use super::offsite::{OffsiteRequest, Operation};
use super::{Admin, SnapshotRequest};

/// The part of a request that is reserved for administrators.
#[derive(Debug, thiserror::Error)]
pub(super) enum Reserved {
    #[error("dir: {0} requires cluster-admin; omit it to use the configured directory")]
    Directory(PathBuf),
    #[error("operation: {0} requires cluster-admin; name a snapshot in the configured directory or bucket")]
    Source(PathBuf),
    #[error("flags.{0} requires cluster-admin; omit it to use the server's settings")]
    Flag(String),
    #[error("operation: a restore or a key file requires cluster-admin")]
    Operation,
}

impl Admin {
    pub(super) async fn authorize(&self, caller: Option<&Identity>, reserved: Option<Reserved>) -> Result<(), Status> {
        let Some(reserved) = reserved else { return Ok(()) };
        if let Some(caller) = caller
            && self.api.authorizer().is_administrator(caller.user()).await
        {
            return Ok(());
        }
        Err(Status::new(StatusCode::FORBIDDEN, "Forbidden", reserved.to_string()))
    }
}

pub(super) fn of_local(settings: &Settings, request: &SnapshotRequest) -> Option<Reserved> {
    request.dir.clone().filter(|dir| *dir != settings.dir).map(Reserved::Directory)
}

pub(super) fn of_offsite(settings: &Settings, request: &OffsiteRequest) -> Option<Reserved> {
    let Options { enabled: _, destination, values, passphrase_file, environment } = &request.flags;
    for (key, value) in values {
        let is_allowed = match key {
            Key::Retention | Key::Timeout => true,
            Key::Bucket | Key::Endpoint | Key::Folder | Key::Region => settings.s3.get(*key) == Some(value.as_str()),
            _ => false,
        };
        if !is_allowed {
            return Some(Reserved::Flag(format!("values[{}]", serde_json::json!(key))));
        }
    }
    let elsewhere =
        |file: &Path| (file.parent() != Some(settings.dir.as_path())).then(|| Reserved::Source(file.to_owned()));
    match &request.operation {
        _ if passphrase_file.is_some() => Some(Reserved::Flag("passphraseFile".to_owned())),
        _ if destination.is_some() => Some(Reserved::Flag("destination".to_owned())),
        _ if !environment.is_empty() => Some(Reserved::Flag("environment".to_owned())),
        Operation::List | Operation::Prune { .. } | Operation::Delete(_) => None,
        Operation::Coverage | Operation::Take | Operation::Check => None,
        Operation::Upload(file) => elsewhere(file),
        Operation::Verify { source, key_file: None } => elsewhere(Path::new(source)).filter(|_| source.contains('/')),
        Operation::Verify { .. } | Operation::Restore(_) | Operation::RestoreOnce(_) => Some(Reserved::Operation),
    }
}
