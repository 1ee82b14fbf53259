//! MVCC key-value state with the semantics of etcd v3: one global revision, transactions, ranges at a revision,
//! watches without gap or repeat, compaction and leases.
//!
//! # Layout
//! In the order data flows through it:
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`types`] | keys, values, transactions, commands, events: what goes in and comes out |
//! | [`codec`] | the byte form of commands (what the consensus log carries) |
//! | [`writer`] | [`Writer`]: the only one that changes state; applies commands in order |
//! | [`compact`] | the end of history, and what is done when memory runs short |
//! | [`idle`] | returns memory after a burst of writes |
//! | [`store`] | [`Store`]: the read handle; ranges, leases, pinned snapshots |
//! | `reader` | [`Reader`]: any number of rows at one revision, in pages of bytes |
//! | [`watch`] | [`Watcher`]s |
//! | [`index`] | watchers grouped by something in the values |
//! | `hub` | routes events to the rings of those who watch them |
//! | [`decoder`] | values that are stored encrypted and read in the clear |
//! | `view` | reads at a revision: memory over the engine |
//! | `recent` | what changed lately: all versions that can still be read, and the events |
//! | `block` | superseded values, packed |
//! | `spill` | versions that only a pin keeps, in temporary files |
//! | `checkpoint` | the newest versions on their way to the engine |
//! | `rows` | how keys and values are laid out as rows of the engine |
//! | [`engine`] | the ordered byte map underneath: `memory`, or `pages` of rows in `sled` and its file of `values` |
//!
//! # Where a version lives
//! A write goes into memory, and most are superseded there. A superseded value is packed with others like it, and goes when the
//! compaction passes it: after five minutes, or earlier when [`Options::memory`] does not hold them all. The engine gets the
//! newest version of each key now and then: when enough of them have gathered, with each snapshot, and at a clean stop. So it
//! holds the state as of one revision and no history; after a restart the oldest readable revision is that of the last checkpoint.
//!
//! The state is a materialised view: durability is the consensus log's and the snapshot file's concern (crate
//! `coracle-raft`), which is why nothing here calls `fsync`.
//!
//! # Tasks
//! The thread `coracle-view` packs values and writes checkpoints; it alone writes to the engine, except while a snapshot is restored.
//! The [`Writer`] belongs to the one thread that applies the log; [`Store`] handles may be used from any thread and never block
//! it for longer than the copy of a few hundred references.
#![forbid(unsafe_code)]

mod block;
mod checkpoint;
pub mod codec;
pub mod compact;
pub mod decoder;
pub mod engine;
mod hub;
pub mod idle;
pub mod index;
mod reader;
mod recent;
mod rows;
mod spill;
pub mod store;
pub mod types;
mod view;
pub mod watch;
pub mod writer;

pub use engine::EngineKind;
pub use index::WatchIndex;
pub use reader::Reader;
pub use store::{Options, Pinned, SnapshotMeta, Store, StoreError};
pub use types::{
    Command, Compare, Event, EventKind, KeyValue, Op, OpResponse, RangeRequest, RangeResponse, Response, Txn,
    TxnResponse, key_after, prefix_end,
};
pub use watch::{WatchBatch, WatchError, WatchRequest, Watcher};
pub use writer::Writer;

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
