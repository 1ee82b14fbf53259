//! The verbs create, update, patch and delete.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`admit`] | calls admission for all verbs and subresources |
//! | [`bounds`] | limits on the size and shape of bodies and stored objects |
//! | [`confine`] | what an update may not change |
//! | [`delete`] | delete and deletecollection: preconditions, grace, finalizers, propagation |
//! | [`empty`] | empty lists and maps, in errors and in the store |
//! | [`forms`] | a request's objects in the versions that webhooks and policies require |
//! | [`metadata`] | defaults and validation of `metadata` |
//! | [`patch`] | the verb patch |
//! | [`prepare`] | the steps common to all writes |
//! | [`tracking`] | updates `metadata.managedFields` |
//! | [`unsafe_delete`] | deletes an object that cannot be read |
//! | [`mod@write`] | the verbs create and update |

pub mod admit;
pub mod bounds;
#[cfg(test)]
mod bounds_tests;
pub mod confine;
pub mod delete;
pub mod empty;
pub mod forms;
pub mod metadata;
pub mod patch;
pub mod prepare;
pub mod tracking;
pub mod unsafe_delete;
pub mod write;
