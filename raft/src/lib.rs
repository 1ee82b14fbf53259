//! Consensus: a replicated log of commands, applied in order to the MVCC state of `coracle-store`.
//!
//! openraft decides; everything on disk and every type outside is ours.
//!
//! # Layout
//! In the order a command flows through it:
//!
//! | module | what it holds |
//! | --- | --- |
//! | `node` | [`Node`]: start, propose, read barrier, members, leadership, shutdown |
//! | `propose` | concurrent commands gathered into one log entry and carried to its end |
//! | `pending` | who waits for which answer |
//! | `forward` | commands of a follower on their way to the leader |
//! | `read` | linearizable reads |
//! | `entry` | what a log entry carries, its byte form, openraft's types |
//! | `membership` | who is in the cluster, its byte form |
//! | `members` | changes of the membership |
//! | `leadership` | who leads, heartbeats, a leader with a slow disk |
//! | `server_watch` | changes of this member's role, vote and membership |
//! | `elections` | when a member calls an election |
//! | `lease` | when a member refuses a candidate, and a leader a write |
//! | `failover` | an early election when the leader's process is gone |
//! | `majority` | whether this member is part of a majority with a leader |
//! | `peers` | connections to the other members and what is said on them |
//! | `log` | the log as openraft sees it, with its tail in memory |
//! | `wal` | the write-ahead log: segments, records, recovery, one thread |
//! | `machine` | the apply thread, snapshots as openraft sees them |
//! | `applied` | how far the state is, stored with it |
//! | `snapshot` | snapshot files |
//! | `view` | the sled directory: kept or rebuilt |
//! | `repair` | what replaces a damaged file |
//! | [`state_hash`] | compares the states of all members at one log index |
//! | `upkeep` | compaction, lease expiry, snapshots when due |
//! | `member` | identity, incarnation of the cluster, lock |
//! | `snapshot_position` | incarnation and revision of a saved snapshot |
//! | `holder` | one machine for each member: copied, moved and rolled-back disks |
//! | `offline` | restore, reset, forget |
//! | [`aside`] | bounded copies of the state that these replace |
//! | `export` | a snapshot of a member that does not run |
//! | [`metrics`] | syncs, leaders and failed proposals |
//! | `files` | durable names |
//! | [`foreign`] | every decoder, for tests that feed them anything |
//!
//! # Tasks and threads
//!
//! | what | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | thread `coracle-wal` | the log's files | [`Node::start`] | with the last handle to the log |
//! | thread `coracle-wal-fill` | the spare segment while it is filled | when the log is half full | when it is filled |
//! | thread `coracle-apply` | the store's writer | [`Node::start`] | [`Node::shutdown`] |
//! | openraft's tasks | votes, terms, commit index | [`Node::start`] | [`Node::shutdown`] or a failed disk |
//! | proposer task | commands waiting to be proposed | [`Node::start`] | [`Node::shutdown`] |
//! | reader task | reads waiting for a round | [`Node::start`] | [`Node::shutdown`] |
//! | follower task | what is reported about leadership | [`Node::start`] | with openraft's tasks |
//! | elections, failover, promotion, announcement, keeping in touch, majority, holder | nothing | [`Node::start`] | [`Node::shutdown`] |
//! | one task per connection and request | the connection | [`Node::serve_peer`], a request | with it, or [`Node::shutdown`] |
//! | upkeep tasks | nothing | [`Node::start`] | [`Node::shutdown`] |
#![forbid(unsafe_code)]

mod applied;
pub mod aside;
mod elections;
mod entry;
mod export;
mod failover;
mod files;
#[doc(hidden)]
pub mod foreign;
mod forward;
mod holder;
pub mod id_text;
mod leadership;
mod lease;
mod log;
mod machine;
mod majority;
mod member;
mod members;
mod membership;
pub mod metrics;
mod node;
mod offline;
mod peers;
mod pending;
mod propose;
mod read;
mod repair;
mod server_watch;
mod snapshot;
mod snapshot_position;
pub mod state_hash;
mod upkeep;
mod view;
mod wal;

#[cfg(test)]
mod tests;

pub use holder::{Holder, HolderState, Refusal, Takeover};
pub use member::member_id;
pub use members::{MemberState, MembershipError};
pub use membership::Peer;
pub use node::{Node, Options, SaveError, SnapshotInfo, StartError};
pub use offline::{
    LastIdentity, OfflineError, Restored, SnapshotHead, check_snapshot, export, forget, identity, read_snapshot, reset,
    restore, resume, revert, revision_after, set_aside, snapshot_head,
};
pub use peers::{Dial, Latency, MembershipStatus, SupersessionCheck};
pub use propose::ProposeError;
pub use repair::{LostIdentity, salvage};
pub use snapshot::SnapshotError;
pub use snapshot_position::{SnapshotPosition, snapshot_position};
pub use view::{ViewEngine, ViewError};
pub use wal::WalError;
