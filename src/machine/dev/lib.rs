//! Throw-away clusters in the namespaces of one machine.
//!
//! One detached process per cluster, the keeper, holds a network namespace with a bridge. Each node is its child, and process 1 of
//! further namespaces. When the keeper ends, the kernel therefore removes every process, mount and link of the cluster. What remains
//! has a name that derives from the cluster's folder, so that a later command can remove it without trusting a pid.
//!
//! # Layout
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`spec`] | what the user has requested, and its checks |
//! | [`folder`] | the folders of clusters, and their records |
//! | `lock` | locks on folders that their holder may delete |
//! | [`lifecycle`] | creates, starts, stops and removes a cluster |
//! | [`control`] | the requests of commands to a keeper |
//! | `keeper` | the process that runs the nodes and serves their ports on the host |
//! | `node` | the namespaces and the root directory of a node |
//! | `network` | the bridge, and the link to the host |
//! | `cgroups` | the cgroups that hold all processes of a cluster |
//! | [`cache`] | pulled images that outlast a cluster |
//! | [`exec`] | runs a command in a node |
//! | `error` | [`DevError`] |
#![forbid(unsafe_code)]

pub mod cache;
mod cgroups;
pub mod control;
mod error;
pub mod exec;
pub mod folder;
mod keeper;
pub mod lifecycle;
mod lock;
mod network;
mod node;
pub mod spec;

use std::ffi::OsString;

pub use error::DevError;

/// Runs the keeper or the setup of a node, if the arguments of this process request one of them.
pub fn run_if_requested(arguments: &[OsString]) -> Option<Result<(), DevError>> {
    match arguments {
        [_, command, folder] if command == keeper::COMMAND => Some(keeper::run(&folder::Cluster::at(folder.into()))),
        [_, command, folder, name] if command == node::COMMAND => {
            Some(node::boot(&folder::Cluster::at(folder.into()), &name.to_string_lossy()))
        }
        _ => None,
    }
}
