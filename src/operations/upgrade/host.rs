//! What upgrades need of the server that they run in, beside its store.

use std::path::PathBuf;

use bytes::Bytes;
use coracle_apimachinery::status::Status;
use coracle_common::endpoint::Channel;
use coracle_common::upgrade::protocol::State;
use coracle_common::upgrade::release::Binary;
use coracle_raft::MemberState;
use futures::future::BoxFuture;

/// The server of this process.
pub trait Host: Send + Sync {
    /// The way to another server.
    fn to_peer<'a>(&'a self, member: &'a MemberState) -> Channel<'a>;

    /// Passes an encoded request to this machine.
    fn request_own(&self, body: Bytes) -> BoxFuture<'_, anyhow::Result<State>>;

    /// Whether this machine has verified the binary.
    fn has_binary(&self, binary: &Binary) -> bool;

    /// Reads at most `length` bytes of a binary of this machine. It blocks.
    ///
    /// # Errors
    /// The file cannot be read.
    fn read_binary(&self, binary: &Binary, offset: u64, length: u64) -> anyhow::Result<Vec<u8>>;

    /// Keeps the binaries with these digests for other machines, and removes the rest. It blocks.
    fn retain_binaries(&self, digests: Vec<String>);

    /// Whether the server with this id was removed from the cluster.
    ///
    /// # Errors
    /// The store cannot be read.
    fn is_removed(&self, id: u64) -> Result<bool, Status>;

    /// Saves the snapshot that precedes an upgrade, and returns its file.
    fn save_snapshot(&self) -> BoxFuture<'_, anyhow::Result<PathBuf>>;
}
