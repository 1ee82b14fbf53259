//! Sharing among owners, such as namespaces, users or nodes. `docs/limits.md` lists the queues that users can fill.
//!
//! There are two rules. Owners that wait are served in [`Rotation`]. An owner gets another place only while it holds fewer than are
//! free, so the first gets half of them, the second a quarter, and the last place goes to an owner that has none.
//!
//! An [`Owner`] must come from something that the server wrote or verified, never from a label or an annotation of a tenant or node.

mod channel;
mod lane;
mod rotation;
#[cfg(test)]
mod tests;

pub use self::channel::{Receiver, Sender, channel};
pub use self::lane::{Lane, Turn};
pub use self::rotation::Rotation;
pub use crate::budget::Owner;
