//! The place that `backup-to` names.

use std::fmt;
use std::path::PathBuf;

use super::target;

pub(super) const SCHEME: &str = "s3://";
/// The repository of volume backups, below a destination.
pub const VOLUMES: &str = "volumes";
/// The destination within a repository of volume backups, where that is the only place that the settings name.
pub const IN_REPOSITORY: &str = "recovery-points";

/// Where recovery points go.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Destination {
    /// An absolute path, the same on every machine.
    Folder(PathBuf),
    /// A folder of a bucket. The `snapshot-s3` settings give the endpoint and the keys.
    S3 {
        /// Its name.
        bucket: String,
        /// Empty, or ends in a slash.
        folder: String,
    },
}

/// A text that names no destination.
#[derive(Debug, thiserror::Error)]
#[error("expected an absolute path without \"..\", such as /mnt/nas/backups, or s3://BUCKET/FOLDER")]
pub struct InvalidDestination;

impl Destination {
    /// Reads a destination as a user types it.
    ///
    /// # Errors
    /// It is neither an absolute path nor the URL of a bucket.
    pub fn parse(text: &str) -> Result<Destination, InvalidDestination> {
        let text = text.trim();
        let normalized = |path| target::folder(path).map_err(|_| InvalidDestination);
        if let Some(rest) = text.strip_prefix(SCHEME) {
            let (bucket, folder) = rest.split_once('/').unwrap_or((rest, ""));
            let bucket = target::bucket(bucket).map_err(|_| InvalidDestination)?;
            return Ok(Destination::S3 { bucket, folder: normalized(folder)? });
        }
        match normalized(text)?.strip_suffix('/') {
            Some(path) if text.starts_with('/') => Ok(Destination::Folder(format!("/{path}").into())),
            _ => Err(InvalidDestination),
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Destination::Folder(path) => path.display().fmt(f),
            Destination::S3 { bucket, folder } => write!(f, "{SCHEME}{bucket}/{folder}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_is_an_absolute_path_or_a_folder_of_a_bucket() {
        for (text, expected) in
            [("/mnt//nas/./b/", "/mnt/nas/b"), ("s3://b", "s3://b/"), (" s3://b/x//y", "s3://b/x/y/")]
        {
            assert_eq!(Destination::parse(text).unwrap().to_string(), expected);
        }
        for text in ["", "/", "nas", "~/b", "nas:/b", "/mnt/../etc", "s3://", "s3://k:s@b/", "https://b/f"] {
            assert!(Destination::parse(text).is_err(), "{text}");
        }
    }
}
