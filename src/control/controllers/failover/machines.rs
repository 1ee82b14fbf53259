//! When silent nodes look like a fault of the network rather than dead machines, and which nodes can tell.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::failover::Sighting;
use coracle_apimachinery::metered;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use super::Inventory;
use crate::isolation;
use crate::node::zone::{self, Count, Zone};
use crate::node::{EXCLUDE_DISRUPTION, condition};

/// A node is probed by so many of those whose names precede its own.
const PROBERS: usize = 128;
pub(super) const OBSERVERS_MAX: usize = 8;

/// Nodes that probably share an uplink.
#[derive(PartialEq)]
enum Site {
    Zone(Zone),
    Subnet(Option<IpNet>),
}

struct Machine {
    name: String,
    zone: Zone,
    site: Site,
    address: Option<IpAddr>,
    /// The public address of its NAT, which tells homes with the same private subnet apart.
    nat: Option<IpAddr>,
    /// Its lease is overdue. That precedes its condition, so machines that die together count together.
    is_silent: bool,
    is_metered: bool,
    /// `None` if it does not count for upstream's brake.
    is_ready: Option<bool>,
}

/// In the order of their names.
pub(super) struct Machines(Vec<Machine>);

pub(super) fn address(node: &Node) -> Option<IpAddr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    addresses.iter().find(|address| address.type_ == "InternalIP")?.address.parse().ok()
}

fn subnet(node: &Node) -> Option<IpNet> {
    let ip = address(node)?;
    IpNet::new(ip, if ip.is_ipv4() { 24 } else { 64 }).ok().map(|net| net.trunc())
}

impl Machines {
    pub fn new(inventory: &Inventory, silent: &BTreeSet<String>) -> Self {
        let machines = inventory.all(&NODES).map(|object| {
            // The silence of a node that cannot be decoded still counts for the brakes.
            let decoded = isolation::decode::<Node>(&NODES, object);
            let is_unreadable = decoded.is_err();
            let node = decoded.unwrap_or_default();
            let zone = Zone::of(&object.labels);
            let has_zone = object.labels.get("topology.kubernetes.io/zone").is_some();
            let ready = condition(&node, "Ready").filter(|_| object.labels.get(EXCLUDE_DISRUPTION).is_none());
            Machine {
                name: object.key.name().to_owned(),
                site: if has_zone { Site::Zone(zone.clone()) } else { Site::Subnet(subnet(&node)) },
                address: address(&node),
                nat: None,
                zone,
                is_silent: silent.contains(object.key.name()),
                is_metered: node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(metered::ANNOTATION)),
                is_ready: ready.map(|ready| ready.status == "True").or(is_unreadable.then_some(true)),
            }
        });
        Self(machines.collect())
    }

    /// Separates the sites that have equal subnets. `nat_address` gets the name and the address of each node.
    pub fn split_sites(&mut self, nat_address: impl Fn(&str, IpAddr) -> Option<IpAddr>) {
        for machine in &mut self.0 {
            if let (Site::Subnet(_), Some(address)) = (&machine.site, machine.address) {
                machine.nat = nat_address(&machine.name, address);
            }
        }
    }

    /// Whether, with this node silent, upstream would stop the evictions in its zone, or its site of several nodes is gone.
    pub fn is_braked(&self, name: &str) -> bool {
        let Some(own) = self.0.iter().find(|machine| machine.name == name) else { return true };
        let is_alive = |other: &Machine| other.name != name && !other.is_silent && other.is_ready != Some(false);
        let counted = self.0.iter().filter(|other| other.zone == own.zone && other.is_ready.is_some());
        let ready = counted.clone().filter(|other| is_alive(other)).count();
        let mut site = self.0.iter().filter(|other| other.site == own.site);
        // One site may have several public addresses, so these only add a brake.
        let mut home = site.clone().filter(|other| own.nat.is_some() && other.nat == own.nat);
        zone::pace(Count { ready, silent: counted.count() - ready, undecodable: 0 }).is_none()
            || (site.clone().count() > 1 && !site.any(is_alive))
            || (home.clone().count() > 1 && !home.any(is_alive))
    }

    pub fn is_metered(&self, name: &str) -> bool {
        self.0.iter().any(|machine| machine.name == name && machine.is_metered)
    }

    /// Whether the brakes for this node depend on leases that may be overdue later than usual.
    pub fn awaits_metered_leases(&self, name: &str) -> bool {
        let Some(own) = self.0.iter().find(|machine| machine.name == name) else { return false };
        let neighbours = self.0.iter().filter(|it| it.name != name && it.site == own.site && it.nat == own.nat);
        let mut alive = neighbours.filter(|it| !it.is_silent).peekable();
        own.is_metered || (alive.peek().is_some() && alive.all(|it| it.is_metered))
    }

    /// Live nodes that probe this one, first those of its site.
    /// A metered node notices a death a minute late, so it observes a node that is not metered only if no other can.
    pub fn observers(&self, name: &str) -> Vec<&str> {
        let Some(at) = self.0.iter().position(|machine| machine.name == name) else { return Vec::new() };
        let probers = self.0[at + 1..].iter().chain(&self.0[..at]).rev().take(PROBERS).filter(|it| !it.is_silent);
        let takes_metered = self.0[at].is_metered || probers.clone().all(|it| it.is_metered);
        let (near, far): (Vec<_>, Vec<_>) =
            probers.filter(|it| takes_metered || !it.is_metered).partition(|it| it.site == self.0[at].site);
        near.into_iter().chain(far).take(OBSERVERS_MAX).map(|machine| machine.name.as_str()).collect()
    }
}

/// Whether one node has lost the machine, and none has had a response within `delay`.
///
/// A relayed path is also silent while the agent restarts or the relay fails. Its silence therefore counts only if the node's
/// tunnel `has_timed_out`, since the kernel of a running machine would have closed it.
pub(super) fn is_lost(sightings: impl Iterator<Item = Sighting>, delay: Duration, has_timed_out: bool) -> bool {
    let silences = sightings.filter_map(|sighting| match sighting {
        Sighting::Responds => Some(0),
        Sighting::Lost { seconds } => Some(seconds),
        Sighting::RelayLost { seconds } => (has_timed_out || seconds < delay.as_secs()).then_some(seconds),
        Sighting::Unheard => None,
    });
    silences.min().is_some_and(|seconds| seconds >= delay.as_secs())
}
