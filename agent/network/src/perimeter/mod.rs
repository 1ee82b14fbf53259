//! Only members send into the pod network: tunnel packets come from peers, and new connections from private networks.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `admission` | who may send, given the machine's links and the Nodes (pure) |
//! | `rules` | the table that enforces it (pure) |
//!
//! The overlay's thread writes the table before its links and routes. The table outlives the process, and a guard table outlives a
//! flush. The fast path skips it only for connections that it has admitted, and only on the link that their route uses.

mod admission;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{Code, Finding};

use crate::mailbox::Informer;
use crate::netlink::{NetlinkError, Socket};
use crate::nodes::Node;
use crate::policy::kernel::Kernel;
use crate::replication::{Peers, ReplicationError, Reply};
use crate::{NFTABLES_REMEDY, NetworkConfig, NetworkError, cni, gateway, names, nft};
use admission::{Admission, Machine};

/// The filter of one node.
pub(crate) struct Perimeter {
    config: NetworkConfig,
    has_service_proxy: bool,
    kernel: Kernel,
    /// The cluster IPs from ServiceCIDRs that were added to the configured ranges.
    pub(crate) added_service_ips: BTreeSet<IpAddr>,
    replication: Option<Peers>,
    /// Those who wait until `replication` is in force.
    replies: Vec<Reply>,
}

impl Perimeter {
    /// Closes the perimeter in the namespace of the calling thread. `informer` gets `news` when another program changes the table.
    pub(crate) fn open<T: Clone + Send + 'static>(
        config: &NetworkConfig,
        has_service_proxy: bool,
        informer: Informer<T>,
        news: T,
    ) -> io::Result<Self> {
        let table = names::perimeter_table(&config.instance_id);
        nft::report_changes(&table, informer, news)?;
        let kernel = Kernel::open(table)?;
        let mut perimeter = Self {
            config: config.clone(),
            has_service_proxy,
            kernel,
            added_service_ips: BTreeSet::new(),
            replication: Peers::load(&config.agent_dir),
            replies: Vec::new(),
        };
        perimeter.sync_unlisted(&config.node_ips);
        Ok(perimeter)
    }

    /// Has the next sync replace the table.
    pub(crate) fn forget(&mut self) {
        self.kernel.forget();
    }

    /// Records the peers of replicated volumes. The next [`Self::sync`] replies.
    pub(crate) fn admit(&mut self, peers: Option<Peers>, reply: Reply) {
        // An unchanged list must not fail on a full disk.
        let is_saved = peers.is_some() && peers == self.replication;
        if !is_saved && let Err(error) = Peers::save(peers.as_ref(), &self.config.agent_dir) {
            let _ = reply.try_send(Err(error.into()));
            return;
        }
        self.replication = peers;
        self.replies.retain(|reply| !reply.is_closed());
        self.replies.push(reply);
    }

    /// Until the Nodes are listed, an existing table stays. Without one, the members are those that the overlay already sends to.
    pub(crate) fn sync_unlisted(&mut self, node_ips: &[IpAddr]) {
        let outcome = self.kernel.exists().and_then(|exists| {
            if exists {
                return Ok(());
            }
            let machine = Machine::read(&self.config.instance_id, node_ips)?;
            self.write(&machine, Admission::of_kernel(&self.config, &machine, &Socket::route()?.own_routes()?))
        });
        self.report(&outcome);
    }

    /// Admits the nodes. One that is not `is_clear` may send only through WireGuard and the relay.
    /// Returns false if this must be repeated, after a failure or once the overlay has replaced a link.
    pub(crate) fn sync(
        &mut self,
        node_ips: &[IpAddr],
        nodes: &BTreeMap<String, Node>,
        is_clear: &dyn Fn(&Node) -> bool,
    ) -> bool {
        let mut has_old_link = false;
        let outcome = Machine::read(&self.config.instance_id, node_ips).and_then(|machine| {
            let admission = Admission::of_nodes(&self.config, &machine, nodes, is_clear);
            has_old_link = !machine.vnis.is_subset(&admission.vnis);
            self.write(&machine, admission)
        });
        self.report(&outcome);
        let outcome = outcome.map_err(NetworkError::from).and_then(|()| self.assign_replication_address(nodes));
        let outcome = outcome.map_err(ReplicationError::from);
        for reply in self.replies.drain(..) {
            let _ = reply.try_send(outcome.clone());
        }
        outcome.is_ok() && !has_old_link
    }

    /// With `host-gw`, a node that has no pods has no gateway yet.
    fn assign_replication_address(&self, nodes: &BTreeMap<String, Node>) -> Result<(), NetworkError> {
        let Some((peers, node)) = self.replication.as_ref().zip(nodes.get(&self.config.node_name)) else {
            return Ok(());
        };
        let mut ranges = node.pod_cidrs.clone();
        ranges.retain(|range| gateway::address(*range) == peers.own && !cni::is_active(&self.config.agent_dir));
        gateway::assign(&mut Socket::route().map_err(NetlinkError::from)?, &self.config.instance_id, &ranges)
    }

    fn write(&mut self, machine: &Machine, mut admission: Admission) -> Result<(), NetlinkError> {
        let has_cni = cni::is_active(&self.config.agent_dir);
        if has_cni {
            admission = Admission::of_cni(&self.config, machine, self.has_service_proxy);
        }
        admission.vnis.extend(&machine.vnis);
        if admission.protected.is_empty() && admission.vnis.is_empty() {
            return self.kernel.delete();
        }
        admission.protected.extend(self.added_service_ips.iter().map(|ip| ipnet::IpNet::from(*ip)));
        self.kernel.apply(rules::ruleset(&self.config, machine, &admission, has_cni, self.replication.as_ref()))
    }

    fn report(&self, outcome: &Result<(), NetlinkError>) {
        let finding = outcome.as_ref().err().map(|error| {
            let what = "the nftables table that keeps other machines out of the pod network cannot be written";
            Finding::new(format!("{what}: {}", explain(error)), NFTABLES_REMEDY)
        });
        self.config.findings.set(Code::PerimeterRejected, finding);
    }
}

/// Deletes the table of an instance in the network namespace of the calling thread.
pub(crate) fn delete_table(instance_id: &str) -> Result<(), NetworkError> {
    Ok(Kernel::open(names::perimeter_table(instance_id)).map_err(NetlinkError::from)?.delete()?)
}
