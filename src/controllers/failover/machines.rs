//! When silent nodes look like a fault of the network rather than dead machines, and which nodes can tell.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::failover::Sighting;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use super::Inventory;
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
    /// Its lease is overdue. That precedes its condition, so machines that die together count together.
    is_silent: bool,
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
        let machines = inventory.all(&NODES).filter_map(|object| {
            let (node, zone): (Node, _) = (object.decode().ok()?, Zone::of(&object.labels));
            let has_zone = object.labels.get("topology.kubernetes.io/zone").is_some();
            let ready = condition(&node, "Ready").filter(|_| object.labels.get(EXCLUDE_DISRUPTION).is_none());
            Some(Machine {
                name: object.key.name().to_owned(),
                site: if has_zone { Site::Zone(zone.clone()) } else { Site::Subnet(subnet(&node)) },
                zone,
                is_silent: silent.contains(object.key.name()),
                is_ready: ready.map(|ready| ready.status == "True"),
            })
        });
        Self(machines.collect())
    }

    /// Whether, with this node silent, upstream would stop the evictions in its zone, or its site of several nodes is gone.
    pub fn is_braked(&self, name: &str) -> bool {
        let Some(own) = self.0.iter().find(|machine| machine.name == name) else { return true };
        let is_alive = |other: &Machine| other.name != name && !other.is_silent && other.is_ready != Some(false);
        let counted = self.0.iter().filter(|other| other.zone == own.zone && other.is_ready.is_some());
        let ready = counted.clone().filter(|other| is_alive(other)).count();
        let mut site = self.0.iter().filter(|other| other.site == own.site);
        zone::pace(Count { ready, silent: counted.count() - ready }).is_none()
            || (site.clone().count() > 1 && !site.any(is_alive))
    }

    /// Live nodes that probe this one, first those of its site.
    pub fn observers(&self, name: &str) -> Vec<&str> {
        let Some(at) = self.0.iter().position(|machine| machine.name == name) else { return Vec::new() };
        let probers = self.0[at + 1..].iter().chain(&self.0[..at]).rev().take(PROBERS);
        let (near, far): (Vec<_>, Vec<_>) =
            probers.filter(|it| !it.is_silent).partition(|it| it.site == self.0[at].site);
        near.into_iter().chain(far).take(OBSERVERS_MAX).map(|machine| machine.name.as_str()).collect()
    }
}

/// Whether one node has lost the machine, and none has had a response within `delay`.
pub(super) fn is_lost(sightings: impl Iterator<Item = Sighting>, delay: Duration) -> bool {
    let silences = sightings.filter_map(|sighting| match sighting {
        Sighting::Responds => Some(0),
        Sighting::Lost { seconds } => Some(seconds),
        Sighting::Unheard => None,
    });
    silences.min().is_some_and(|seconds| seconds >= delay.as_secs())
}
