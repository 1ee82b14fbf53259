//! What upgrades need of the server that they run in, beside its store.

use std::path::PathBuf;

use coracle_apimachinery::status::Status;
use coracle_common::endpoint::Channel;
use coracle_raft::MemberState;
use futures::future::BoxFuture;

/// The server of this process.
pub trait Host: Send + Sync {
    /// The way to another server.
    fn to_peer<'a>(&'a self, member: &'a MemberState) -> Channel<'a>;

    /// Whether the server with this id was removed from the cluster.
    ///
    /// # Errors
    /// The store cannot be read.
    fn is_removed(&self, id: u64) -> Result<bool, Status>;

    /// Saves the snapshot that precedes an upgrade, and returns its file.
    fn save_snapshot(&self) -> BoxFuture<'_, anyhow::Result<PathBuf>>;
}
