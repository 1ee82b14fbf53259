//! What upgrades need of the server that they run in, beside its store.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::status::Status;
use coracle_raft::MemberState;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::Full;

/// The server of this process.
pub trait Host: Send + Sync {
    /// Sends one request to another server, with this server's certificate. It fails after `limit` without progress.
    fn request<'a>(
        &'a self,
        to: &'a MemberState,
        request: Request<Full<Bytes>>,
        limit: Duration,
    ) -> BoxFuture<'a, io::Result<Response<Bytes>>>;

    /// Whether the server with this id was removed from the cluster.
    ///
    /// # Errors
    /// The store cannot be read.
    fn is_removed(&self, id: u64) -> Result<bool, Status>;

    /// Saves the snapshot that precedes an upgrade, and returns its file.
    fn save_snapshot(&self) -> BoxFuture<'_, anyhow::Result<PathBuf>>;
}
