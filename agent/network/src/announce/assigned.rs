//! The addresses that the leading server last gave this node, for a start without a server.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use crate::ipam::write_by_rename;

#[derive(Debug)]
pub(super) struct Assigned {
    pub addresses: BTreeSet<IpAddr>,
    /// `None` writes nothing.
    pub file: Option<PathBuf>,
}

impl Assigned {
    pub fn load(file: Option<PathBuf>) -> Self {
        let stored = file.as_ref().and_then(|file| serde_json::from_slice(&std::fs::read(file).ok()?).ok());
        Self { addresses: stored.unwrap_or_default(), file }
    }

    pub fn set(&mut self, addresses: BTreeSet<IpAddr>) {
        if std::mem::replace(&mut self.addresses, addresses) != self.addresses
            && let Some(file) = &self.file
            && let Err(error) = write_by_rename(file, &self.addresses)
        {
            tracing::warn!(%error, "failed to record the load balancer addresses of this node");
        }
    }
}
