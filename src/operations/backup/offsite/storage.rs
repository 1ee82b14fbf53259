//! What a bucket and a folder have in common. Names are relative to the destination.

use std::io::{Cursor, Read};
use std::path::Path;

use bytes::Bytes;
use coracle_common::status::snapshots::Snapshot;
use jiff::Timestamp;

use super::name::CopyName;

/// An entry of a listing.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) name: String,
    pub(super) size: u64,
    /// By the storage's clock.
    pub(super) stored: Timestamp,
}

/// A copy in a listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Listed {
    pub(super) name: CopyName,
    pub(super) size: u64,
    /// By the storage's clock.
    pub(super) stored: Timestamp,
}

/// The access key lacks the permission for a request.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Denied(pub(super) String);

/// Whether an error is the refusal of a permission, as for a key that may only write.
pub fn is_denied(error: &anyhow::Error) -> bool {
    let is_forbidden = |error: &std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
    error.chain().any(|cause| cause.is::<Denied>() || cause.downcast_ref().is_some_and(is_forbidden))
}

#[async_trait::async_trait]
pub(super) trait Storage: Send + Sync {
    /// The URL or path of an object.
    fn url(&self, name: &str) -> String;

    /// Creates or replaces an object, which appears only when it is complete and durable, and returns its size.
    async fn upload(&self, name: &str, content: Box<dyn Read + Send>) -> anyhow::Result<u64>;

    /// A small object, if it exists.
    async fn read(&self, name: &str) -> anyhow::Result<Option<Bytes>>;

    /// Writes an object to a new file.
    async fn download(&self, name: &str, to: &Path) -> anyhow::Result<()>;

    /// The objects whose names begin with `prefix` and have no further slash.
    async fn objects(&self, prefix: &str) -> anyhow::Result<Vec<Object>>;

    /// The names of the first folders in it, as far as they can be listed.
    async fn folders(&self) -> Vec<String> {
        Vec::new()
    }

    /// An object that does not exist is no error.
    async fn delete(&self, name: &str) -> anyhow::Result<()>;

    /// Tests the access with one cheap request.
    async fn check_access(&self) -> anyhow::Result<()> {
        Ok(())
    }

    /// A time of this machine by the storage's clock; correct after the first response.
    fn service_time(&self, local: Timestamp) -> Timestamp {
        local
    }

    /// Copies to keep, if it differs from the number of local snapshots.
    fn retention(&self) -> Option<usize> {
        None
    }

    async fn write(&self, name: &str, bytes: Vec<u8>) -> anyhow::Result<()> {
        self.upload(name, Box::new(Cursor::new(bytes))).await.map(drop)
    }

    /// The copies whose names begin with `prefix`, by date. Other objects are omitted.
    async fn list(&self, prefix: &str) -> anyhow::Result<Vec<Listed>> {
        let listed = |Object { name, size, stored }| Some(Listed { name: CopyName::parse(&name)?, size, stored });
        let mut copies: Vec<Listed> = self.objects(prefix).await?.into_iter().filter_map(listed).collect();
        copies.sort();
        Ok(copies)
    }

    fn describe(&self, name: &CopyName, size: u64) -> Snapshot {
        let (path, created) = (self.url(&name.to_string()).into(), name.created.to_string());
        Snapshot { name: name.snapshot_name(), path, size, created }
    }
}
