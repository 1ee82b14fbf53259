//! The verbs create, update, patch and delete.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`admit`] | the way into admission, the same for all verbs and subresources |
//! | [`bounds`] | limits on the size and shape of bodies and stored objects |
//! | [`confine`] | what an update may not change |
//! | [`delete`] | delete and deletecollection: preconditions, grace, finalizers, propagation |
//! | [`forms`] | the objects of a request in the versions that webhooks and policies ask for |
//! | [`metadata`] | `metadata`: what every object has, filled in and checked on each write with upstream's texts |
//! | [`patch`] | the verb patch |
//! | [`prepare`] | what every write passes on its way to the store |
//! | [`tracking`] | `metadata.managedFields`: who wrote which field, updated on every write |
//! | [`write`] | create and update: the walk of a write from a decoded object to a transaction |

pub mod admit;
pub mod bounds;
#[cfg(test)]
mod bounds_tests;
pub mod confine;
pub mod delete;
pub mod forms;
pub mod metadata;
pub mod patch;
pub mod prepare;
pub mod tracking;
pub mod write;
