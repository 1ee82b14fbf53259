//! Replicated volumes: the leader's record of one, and what the leader and a node exchange about its copy.
//!
//! The kernel copies the blocks, and a primary that loses its peer freezes. `tests/models/replication.pml` checks the rules:
//!
//! - The leader reads the record, observes both copies, writes the record, and only then acts. It writes even if nothing changes.
//! - A node acts only with the ticket of its latest report, so a late request has no effect.
//! - A copy continues alone only after it was disconnected, and the kernel then still called it up to date.
//! - The standing is [`Standing::Joining`] before the copies are told to connect.
//! - After a restore or reset of the store, the record is [void](Standing::Void).

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Place;

/// On a PersistentVolume of the local provisioner, with the value `2`: its data belongs in replicated copies.
pub const COPIES: &str = "coracle.io/copies";
/// On a PersistentVolume, while it has copies: its [`Record`].
pub const RECORD: &str = "coracle.io/replication";
/// On a PersistentVolume that has or awaits copies: its [`Status`].
pub const STATUS: &str = "coracle.io/replication-status";
/// On a PersistentVolume: the node whose copy an administrator has chosen, although it may be stale. The leader removes it.
pub const PROMOTE: &str = "coracle.io/promote";
/// The node's path that takes a [`Request`] and returns a [`Report`].
pub const COPY_PATH: &str = "/coracle/replicas/copy";
/// The node's path that returns its [`Overview`]. With `?since=`, it first waits until the digest differs, or for [`WATCH_MAX`].
pub const OVERVIEW_PATH: &str = "/coracle/replicas/overview";
pub const WATCH_MAX: Duration = Duration::from_secs(50);
/// As the ID of a [`Request`] without an order: the state is [`State::Missing`] only if the node has no copy of the volume at all.
pub const ANY_COPY: &str = "any";
/// A primary is mounted at `MOUNTS/VOLUME` on every node.
pub const MOUNTS: &str = "/run/coracle-replicated";
/// The folder of the mount that pods get. It exists only while the volume is mounted, so no pod starts without the data.
pub const DATA: &str = "data";
/// After so long, a frozen primary kills its pods and fails their I/O.
pub const FREEZE_MAX: Duration = Duration::from_secs(45);

/// The data of a volume on its primary.
pub fn place(volume: &str) -> Place {
    Place { base: format!("{MOUNTS}/{volume}"), folder: DATA.to_owned() }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// Rises with every write, so that none is skipped as a repetition.
    pub serial: u64,
    /// That of the store when `standing` was decided.
    pub incarnation: u64,
    pub primary: Replica,
    pub secondary: Option<Replica>,
    pub standing: Standing,
    /// The size that both copies must have.
    pub bytes: u64,
    /// The folder on the primary's node from which the copies are being filled. Until then, that folder is the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<Place>,
}

/// One copy of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub node: String,
    /// Sixteen random hexadecimal digits. A node that gets a copy again gets another ID.
    pub id: String,
}

/// What is known about the copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Standing {
    /// The primary's copy has every write, even after a reboot, because nothing has been connected to it.
    Alone,
    /// The secondary may be stale. The primary's copy may be stale too, unless the kernel calls it up to date.
    Joining,
    /// Either copy has every write while the kernel calls it up to date.
    Both,
    /// The record may be older than the copies.
    Void,
}

/// For people. No decision depends on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub health: Health,
    /// When `health` last changed, as in RFC 3339.
    pub since: String,
    /// The cause or the obstacle, if one is known.
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Health {
    /// Its data is being copied between a plain folder and the copies, or waits for that.
    Converting,
    Replicated,
    /// It serves, and the second copy is catching up.
    Resyncing,
    /// It serves without a second copy.
    OneCopy,
    /// It does not serve, and the leader can change that by itself.
    Interrupted,
    /// The primary does not respond, but is connected to the secondary.
    Unobserved,
    /// No copy that responds is known to have every write, so it waits for a machine or for [`PROMOTE`].
    Undecided,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Request {
    /// The name of the PersistentVolume.
    pub volume: String,
    pub id: String,
    /// Without it, the node only reports.
    pub order: Option<Order>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// That of the copy's latest report.
    pub ticket: u64,
    pub action: Action,
}

/// Every action can be repeated, also after an interruption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Action {
    /// Allocates a missing copy, which is inconsistent and all zeros. It appears complete or not at all.
    Create { bytes: u64 },
    /// Brings an existing copy up, as a standalone secondary.
    Attach,
    /// Replaces any connection. With `discards`, this copy yields if both have writes of their own.
    Connect { peer: Endpoint, discards: bool },
    /// Drops the connection without notice to the peer, and accepts none.
    Isolate,
    /// Declares two new, connected copies equal.
    Initialize,
    /// Makes it the primary if the kernel agrees, and mounts it unless it is new.
    Promote { is_new: bool },
    /// As `Promote`, but for a standalone copy and without the kernel's checks. It thaws a frozen primary.
    ContinueAlone { is_new: bool },
    /// Unmounts it and makes it a secondary. This fails while a pod uses it.
    Demote,
    /// Kills its pods, fails their I/O, and brings it down.
    GiveUp,
    /// Enlarges the backing file.
    Extend { bytes: u64 },
    /// Enlarges the device and the mounted file system to what the backing files allow.
    Resize,
    /// Begins a [`Transfer`] that formats and mounts a new primary, and copies a folder into it.
    Import { name: String, from: Place },
    /// Begins a [`Transfer`] that copies the data to a folder, which appears complete or not at all, and replaces what is there.
    Export { name: String, to: Place },
    /// As `GiveUp`, and then deletes the copy. With `keeps_for`, a `NAMESPACE/CLAIM`, its image stays like a deleted volume.
    Remove { keeps_for: Option<String> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Random. Every report replaces it.
    pub ticket: u64,
    pub state: State,
    /// Why the order was refused or has failed.
    pub failure: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// The node has no such copy.
    Missing,
    /// The kernel does not know it.
    Down,
    Up(Box<Live>),
}

/// A copy as the kernel sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Live {
    pub is_primary: bool,
    pub is_frozen: bool,
    pub is_mounted: bool,
    pub disk: Disk,
    pub link: Link,
    /// `None` while the node has no address in the pod network.
    pub own: Option<Endpoint>,
    /// That of the last [`Action::Connect`].
    pub peer: Option<Endpoint>,
    /// What the kernel may use of the backing file.
    pub backing_bytes: u64,
    /// The size for which the mounted file system was made or last resized; 0 if it is not mounted.
    pub mounted_bytes: u64,
    pub transfer: Option<Transfer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Disk {
    /// Detached, or failing.
    Absent,
    /// Between two other states.
    Changing,
    /// New, or the target of an unfinished resync.
    Inconsistent,
    Outdated,
    /// Whole, but the kernel cannot know whether the peer has more.
    Consistent,
    UpToDate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Link {
    /// It accepts no connection.
    Standalone,
    /// It has lost its peer, or has yet to reach it.
    Waiting,
    /// `percent` is the progress of a resync.
    Connected { peer_disk: Disk, percent: Option<u8> },
}

/// Where a copy listens. It stays the same while the copy is up and the node keeps its address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub address: SocketAddr,
    /// Random. The secret of a connection is derived from the keys of both ends.
    pub key: String,
}

/// The latest copying of files into or out of a volume. A restart of the agent ends and forgets it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Transfer {
    /// The leader's name for it. An action with the same name does not begin it again.
    pub name: String,
    pub progress: Progress,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Progress {
    Running,
    /// The data is durable at `path`.
    Done {
        path: String,
    },
    Failed {
        message: String,
    },
}

/// A node's part in replication.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    /// Changes with the state of any copy, but not with the progress of a resync.
    pub digest: u64,
    /// Why the node can hold no copy, with the command that changes this.
    pub obstacle: Option<String>,
    /// What a new copy may take.
    pub free_bytes: u64,
}
