//! Access to the machine, and the other code that the parts of a node share.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`addresses`] | which addresses a machine has, when nobody said them with `--node-ip` |
//! | [`events`] | Events: written by one task, repeated ones counted, floods held back as upstream does |
//! | [`field_ref`] | `fieldRef` and `resourceFieldRef` |
//! | [`huge_pages`] | the huge pages of the machine |
//! | [`idmap`] | mounts that show files under the ids of a pod's user namespace |
//! | [`key_generation`] | how far the node has followed a rotation of the cluster's keys |
//! | [`mounts`] | the mount table of this process, and taking mounts away |
//! | [`threshold`] | the amount of a resource below which the node is short of it |
//! | [`tree`] | removing, walking and copying folders that others filled |

pub mod addresses;
pub mod events;
pub mod field_ref;
pub mod huge_pages;
pub mod idmap;
pub mod key_generation;
pub mod mounts;
pub mod threshold;
pub mod tree;
