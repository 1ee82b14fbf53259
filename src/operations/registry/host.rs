//! What the registry needs from its server.

use std::io;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_images::Copies;
use futures::future::BoxFuture;
use http::{Request, Response};

/// A server that keeps images, which a witness does not.
#[derive(Clone, Debug)]
pub struct Server {
    pub id: u64,
    pub name: String,
    /// A server that is still joining does not count towards a majority.
    pub is_voter: bool,
}

/// The cluster around a registry.
pub trait Host: Send + Sync {
    /// The ID of this server.
    fn id(&self) -> u64;

    /// Whether this server is the leader.
    fn is_leader(&self) -> bool;

    /// The servers that keep images, including this one.
    fn servers(&self) -> Vec<Server>;

    /// Sends a request to another server, and returns when the head of its response has arrived or the connection has stalled.
    fn send(&self, server: u64, request: Request<Body>) -> BoxFuture<'_, io::Result<Response<Body>>>;

    /// The size that the administrator has set under a key of the namespaces' limits.
    fn configured_limit(&self, key: &str) -> Result<Option<u64>, Status>;

    /// Makes the nodes delete their copies of removed images, and returns what stays of this namespace's.
    fn remove_copies<'a>(&'a self, namespace: &'a str, is_purge: bool) -> BoxFuture<'a, Result<Copies, Status>>;

    /// The content of a file of an [`Inventory`](crate::Inventory), if a backup has it.
    fn backed_up<'a>(&'a self, _name: &'a str, _size: u64) -> BoxFuture<'a, io::Result<Option<Body>>> {
        Box::pin(async { Ok(None) })
    }

    /// Erases the files of purged images from this server's backups, and returns the place where it may not.
    fn erase_backups(&self) -> BoxFuture<'_, io::Result<Option<String>>> {
        Box::pin(async { Ok(None) })
    }
}
