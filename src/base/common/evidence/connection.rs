//! Connections of pods, as the kernels of nodes have seen them.
//!
//! The other end is only an address. A rule names it if the reader of its findings may list the object that has the address.

use serde::{Deserialize, Serialize};

use super::{Entry, Observer};

/// Connections between a pod and one address that had the same outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Connection {
    pub namespace: String,
    pub pod: String,
    /// The other end. Policies see the pod behind a Service, and the other outcomes have the address that the client used.
    pub address: String,
    pub peer: Peer,
    /// As a NetworkPolicy spells it. It is empty for [`Outcome::NoPod`], which has no port either.
    pub protocol: String,
    /// The destination port.
    pub port: u16,
    pub outcome: Outcome,
    /// Seconds since the last attempt, or 0 for a connection that the kernel still tracks.
    pub age: u64,
}

/// What is at the other end. The order is that of their importance to an application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Peer {
    Dns,
    IngressProxy,
    Pod,
    #[default]
    #[serde(other)]
    Other,
}

/// What has become of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    /// The pod has connected to a Service or to another pod.
    Connected,
    /// The pod's own policies do not allow its connection.
    EgressDropped,
    /// The policies of the destination do not allow the pod's connection.
    DroppedAtDestination,
    /// The pod's policies do not allow a connection from outside its namespace.
    IngressDropped,
    /// The address and port belong to no Service with a ready endpoint.
    NoService,
    /// The address is in the range of pods, but none is reachable there.
    NoPod,
    /// An outcome of a later release.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Entry for Connection {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn observer(&self) -> Observer<'_> {
        if self.outcome == Outcome::DroppedAtDestination { Observer::AnyNode } else { Observer::NodeOf(&self.pod) }
    }
}
