//! What surrounds a restore or a reset (see [`crate::reset`]), so that it ends in one cluster and harms no other.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`verify`] | proves that a snapshot and its key open |
//! | [`memo`] | what a recovery needs when the store is stopped or damaged |
//! | `order` | the record of the last restore or reset, and which of two prevails |
//! | `unseen` | what a snapshot says of nodes and pods stops counting as their state |
//! | [`survey`] | requests to the servers of before |
//! | `rivals` | merges servers that were restored or reset separately |
//! | `stragglers` | recalls and reports the servers that have not followed |
//! | `client_writes`, `moment` | when a client last changed the cluster |
//! | `challengers` | spares the servers that accepted writes after a reset |
//! | `dispute` | stops a reset cluster in favour of their majority, until the administrator chooses |
//! | `abandoned` | reports the writes that a server gave up to follow |
//! | `drill` | isolates a copy of a cluster that still runs |
//! | `reinstalled` | reports a new cluster at the address of another one's server |

pub(crate) mod abandoned;
pub(crate) mod challengers;
pub(crate) mod client_writes;
pub(crate) mod dispute;
pub(crate) mod drill;
pub mod memo;
mod moment;
pub(crate) mod order;
pub(crate) mod reinstalled;
pub(crate) mod rivals;
mod stragglers;
pub mod survey;
mod unseen;
pub mod verify;
