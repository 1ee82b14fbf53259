//! Host access and other code that the crates of a node share.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`addresses`] | detects the node's addresses when `--node-ip` is not set |
//! | [`contact`] | whether any server handles the node's requests |
//! | [`events`] | records, aggregates and rate-limits Events |
//! | [`fd_link`] | messages with file descriptors between two processes |
//! | [`field_ref`] | `fieldRef` and `resourceFieldRef` |
//! | [`huge_pages`] | the huge pages of the machine |
//! | [`idmap`] | mounts that show files under the ids of a pod's user namespace |
//! | [`key_generation`] | the node's progress in a key rotation |
//! | [`mounts`] | the mount table, and unmounting |
//! | [`secret_file`] | cached Secrets on disk |
//! | [`threshold`] | resource thresholds |
//! | [`tree`] | removes, walks and copies untrusted folders |
//! | [`writeback`] | syncs cached files in the background |
#![forbid(unsafe_code)]

pub mod addresses;
pub mod contact;
pub mod events;
pub mod fd_link;
pub mod field_ref;
pub mod huge_pages;
pub mod idmap;
pub mod key_generation;
pub mod mounts;
pub mod secret_file;
pub mod threshold;
pub mod tree;
pub mod writeback;
