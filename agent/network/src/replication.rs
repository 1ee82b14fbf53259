//! The connections between the copies of replicated volumes, whose sockets are the kernel's and lie in the node's namespace.
//!
//! They run between the [gateways](crate::gateway) of two nodes, so they take the path of pods and share its encryption. Their rules
//! are part of the perimeter's table, which outlives the process and is restored after a flush. Nothing exists without a peer.
//!
//! Programs and `hostNetwork` pods of the peer's machine count as the peer. So does what that machine masquerades while it has no
//! peers itself, because only the sender can tell. The secret of a connection keeps those out.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::overlay::OverlayBackend;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use crate::mailbox::Informer;
use crate::{NetworkConfig, NetworkError, cni, gateway, ipam, overlay};

/// The TCP ports of copies. They lie below the default node ports and ephemeral ports, and no common server uses one.
pub const PORTS: RangeInclusive<u16> = 28_672..=28_927;
/// The file below `DATA/agent` that holds the [`Peers`], so that the next process writes the same rules.
const FILE: &str = "replication-peers.json";
/// The rules are written only once the Nodes are known.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The node's end of the connections. [`crate::Network::replication`] returns it.
#[derive(Debug, Clone)]
pub struct Replication {
    pub(crate) config: NetworkConfig,
    pub(crate) ranges: watch::Receiver<Vec<IpNet>>,
    pub(crate) overlay: Option<Informer<overlay::Input>>,
}

/// Why copies cannot connect.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReplicationError {
    /// Nothing is known about the path between the nodes, or about who else can use it.
    #[error("replication needs the built-in pod network, but this node has a CNI plug-in or --flannel-backend none")]
    ForeignNetwork,
    /// The node has not registered.
    #[error("the node has no pod CIDR yet")]
    NoPodCidr,
    /// The port is outside [`PORTS`].
    #[error("{0} is not a port for replication: expected {first} to {last}", first = PORTS.start(), last = PORTS.end())]
    Port(u16),
    /// The address is not one that another node of this cluster could have.
    #[error("{0} is not the address of another node in the pod network")]
    Peer(IpAddr),
    /// The network is stopping, or has not seen the Nodes yet.
    #[error("the pod network is not ready")]
    NotReady,
    /// The kernel or the disk has refused.
    #[error("cannot restrict the ports for replication")]
    Refused(#[source] Arc<NetworkError>),
}

/// Takes the outcome of an [`overlay::Input::Replication`].
pub(crate) type Reply = mpsc::Sender<Result<(), ReplicationError>>;

/// Who may connect to which port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Peers {
    pub own: IpAddr,
    /// Local ports with the addresses of their peers. It is never empty.
    pub admitted: BTreeSet<(u16, IpAddr)>,
}

impl Replication {
    /// The address to which copies bind. It changes only with the node's pod range, and can be bound after [`Self::admit`].
    ///
    /// # Errors
    /// The node has none.
    pub fn address(&self) -> Result<IpAddr, ReplicationError> {
        if self.config.backend == OverlayBackend::None || cni::is_active(&self.config.agent_dir) {
            return Err(ReplicationError::ForeignNetwork);
        }
        self.ranges.borrow().first().copied().map(gateway::address).ok_or(ReplicationError::NoPodCidr)
    }

    /// Replaces the list of local ports, each with the [address](Self::address) of its peer, and returns when the kernel enforces it.
    ///
    /// The list lasts through restarts and reboots. A pair must be in it for as long as its port may be open.
    ///
    /// # Errors
    /// A pair is invalid, or the list is not in force yet. It may still take effect later.
    pub async fn admit(&self, pairs: &[(u16, IpAddr)]) -> Result<(), ReplicationError> {
        let peers = if pairs.is_empty() { None } else { Some(self.checked(pairs)?) };
        if peers.is_none() && !is_active(&self.config.agent_dir) {
            return Ok(());
        }
        let (reply, mut outcome) = mpsc::channel(1);
        if let Some(overlay) = &self.overlay {
            overlay.send(overlay::Input::Replication(peers, reply));
        }
        let outcome = tokio::time::timeout(APPLY_TIMEOUT, outcome.recv()).await;
        outcome.ok().flatten().unwrap_or(Err(ReplicationError::NotReady))
    }

    fn checked(&self, pairs: &[(u16, IpAddr)]) -> Result<Peers, ReplicationError> {
        let own = self.address()?;
        for &(port, peer) in pairs {
            if !PORTS.contains(&port) {
                return Err(ReplicationError::Port(port));
            }
            let is_in_cluster = self.config.cluster_cidrs.iter().any(|pods| pods.contains(&peer));
            let is_local = self.ranges.borrow().iter().any(|range| range.contains(&peer));
            if !is_in_cluster || is_local || peer.is_ipv4() != own.is_ipv4() {
                return Err(ReplicationError::Peer(peer));
            }
        }
        Ok(Peers { own, admitted: pairs.iter().copied().collect() })
    }
}

impl Peers {
    /// Those that were saved last. Only a power cut can damage the file, and no port is open after one.
    pub fn load(agent_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(agent_dir.join(FILE)).ok()?).ok()
    }

    pub fn save(peers: Option<&Self>, agent_dir: &Path) -> Result<(), NetworkError> {
        let path = agent_dir.join(FILE);
        let (step, outcome) = match peers {
            Some(peers) => ("write", ipam::write_by_rename(&path, peers)),
            None => ("remove", std::fs::remove_file(&path)),
        };
        match outcome {
            Err(error) if peers.is_none() && error.kind() == io::ErrorKind::NotFound => Ok(()),
            outcome => outcome.map_err(|source| NetworkError::Storage { step, path, source }),
        }
    }
}

impl From<NetworkError> for ReplicationError {
    fn from(error: NetworkError) -> Self {
        Self::Refused(Arc::new(error))
    }
}

/// Whether the node has peers.
pub(crate) fn is_active(agent_dir: &Path) -> bool {
    agent_dir.join(FILE).exists()
}
