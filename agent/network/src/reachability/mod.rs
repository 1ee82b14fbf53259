//! Which other nodes this one reaches. Their kernels respond, so a node counts while its agent is down, as its pods still run.
//!
//! | module | what it holds |
//! | --- | --- |
//! | here | which nodes are probed |
//! | `health` | when a node is probed, and when it counts as lost (pure) |
//! | `overlay` | when the paths to a node are to be probed (pure) |
//! | `prober` | the thread, which runs from the first other node on, as long as the watch of Nodes |

mod health;
mod overlay;
mod prober;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use coracle_apimachinery::client::watch::Event;
use coracle_common::findings::Findings;
use ipnet::IpNet;

use self::health::Pace;
use crate::detours::Detours;
use crate::mailbox::Mailbox;
use crate::nodes::Node;
use crate::overlay::paths::Paths;
use crate::overlay::plan::overlay_address;

/// Each takes a neighbour entry. Further nodes count as reachable.
pub(crate) const PROBED_MAX: usize = 128;

/// The nodes that do not respond, by name.
pub(crate) type Silent = BTreeMap<String, Silence>;
/// Those of them that have responded before.
pub(crate) type Losses = BTreeMap<String, Loss>;
/// Gets each change.
pub(crate) type Report = Arc<dyn Fn(&Silent, &Losses) + Send + Sync>;

/// What a missing response means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Silence {
    /// The node has responded before.
    Lost,
    /// It never has, so a firewall may drop the probes and nothing else.
    Unheard,
}

/// A node that is [`Silence::Lost`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub addresses: Addresses,
    pub last_response: Instant,
    /// Its Node is not ready, or deleted.
    pub is_abandoned: bool,
}

/// What connects the pods of different nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PodNetwork {
    /// Nodes have an address in their pod range.
    Overlay,
    Routed,
    /// CNI plug-ins, which may ignore the ranges of Nodes.
    Foreign,
}

/// Where a node and its pods respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Addresses {
    /// `None` if another machine may respond at that address.
    pub machine: Option<IpAddr>,
    overlay: Option<IpAddr>,
    pods: [Option<IpNet>; 2],
}

/// What the prober knows of a node besides its addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Traits {
    /// The cluster counts it as ready.
    is_ready: bool,
    pace: Pace,
}

type Peers = BTreeMap<String, (Addresses, Traits)>;

/// Follows the Nodes, and has them probed until it is dropped.
pub(crate) struct Reachability {
    own_name: String,
    is_metered: bool,
    report: Report,
    findings: Findings,
    paths: Paths,
    others: Peers,
    detours: Detours,
    /// What the list in progress has not shown yet.
    unseen: Option<BTreeSet<String>>,
    prober: Option<Mailbox<Peers>>,
}

impl Reachability {
    pub(crate) fn new(own_name: String, report: Report, findings: Findings, paths: Paths) -> Self {
        Self {
            own_name,
            is_metered: false,
            report,
            findings,
            paths,
            others: Peers::new(),
            detours: Detours::default(),
            unseen: None,
            prober: None,
        }
    }

    pub(crate) fn take(&mut self, event: &Event, network: PodNetwork) {
        if !self.apply(event, network) || self.unseen.is_some() {
            return;
        }
        if self.prober.is_none() && !self.others.is_empty() {
            let started = prober::start(self.report.clone(), self.findings.clone(), self.paths.clone());
            self.prober = started.inspect_err(|error| tracing::warn!(%error, "failed to probe the other nodes")).ok();
        }
        if let Some(prober) = &self.prober {
            prober.send(self.probed());
        }
    }

    pub(crate) fn set_detours(&mut self, detours: Detours) {
        self.detours = detours;
        if let Some(prober) = &self.prober {
            prober.send(self.probed());
        }
    }

    /// Returns whether the other nodes may have changed.
    fn apply(&mut self, event: &Event, network: PodNetwork) -> bool {
        match event {
            Event::Restarted => self.unseen = Some(self.others.keys().cloned().collect()),
            Event::Synced => {
                let gone = self.unseen.take().unwrap_or_default();
                self.others.retain(|name, _| !gone.contains(name));
            }
            Event::Applied(object) if object.name == self.own_name => {
                let is_metered = Node::parse(&object.json).is_ok_and(|node| node.is_metered);
                return std::mem::replace(&mut self.is_metered, is_metered) != is_metered;
            }
            Event::Applied(object) => {
                self.unseen.iter_mut().for_each(|unseen| _ = unseen.remove(&object.name));
                let now = Node::parse(&object.json)
                    .ok()
                    // Its links come and go while it leaves k3s.
                    .filter(|node| !node.is_pending)
                    .and_then(|node| {
                        let pace = Pace { is_metered: node.is_metered, may_listen: self.own_name > object.name };
                        Some((Addresses::of(&node, network)?, Traits { is_ready: node.is_ready, pace }))
                    });
                let before = match now {
                    Some(peer) => self.others.insert(object.name.clone(), peer),
                    None => self.others.remove(&object.name),
                };
                return before != now;
            }
            Event::Deleted(object) => return self.others.remove(&object.name).is_some(),
        }
        true
    }

    /// Those whose names follow the own one, so that all nodes get equally many probes.
    fn probed(&self) -> Peers {
        let mut probed = Peers::new();
        let ring = self.others.range(self.own_name.clone()..).chain(self.others.range(..self.own_name.clone()));
        probed.extend(ring.take(PROBED_MAX).map(|(name, peer)| (name.clone(), *peer)));
        for (name, (addresses, traits)) in &mut probed {
            addresses.machine.take_if(|ip| self.detours.is_ambiguous(name, *ip));
            traits.pace.is_metered |= self.is_metered;
        }
        probed
    }
}

impl Addresses {
    fn of(node: &Node, network: PodNetwork) -> Option<Self> {
        let machine = Some(*node.internal_ips.first().or(node.external_ips.first())?);
        let pods = [0, 1].map(|at| node.pod_cidrs.get(at).copied().filter(|_| network != PodNetwork::Foreign));
        Some(Self { machine, overlay: pods[0].filter(|_| network == PodNetwork::Overlay).map(overlay_address), pods })
    }

    /// The machine's address and the ranges of its pods.
    pub(crate) fn ranges(self) -> impl Iterator<Item = IpNet> {
        self.pods.into_iter().flatten().chain(self.machine.map(IpNet::from))
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::watch::RawObject;
    use serde_json::json;

    use super::*;

    fn node(number: u32) -> Event {
        let address = json!({"type": "InternalIP", "address": std::net::Ipv4Addr::from_bits(0x0a00_0000 + number)});
        let (name, json) = (format!("n{number:04}"), json!({"status": {"addresses": [address]}}).to_string().into());
        Event::Applied(RawObject { namespace: String::new(), name, uid: String::new(), json })
    }

    #[test]
    fn of_a_thousand_nodes_the_next_ones_are_probed_and_a_list_forgets_the_missing() {
        let mut all = Reachability::new("n0900".into(), Arc::new(|_, _| ()), Findings::default(), Paths::default());
        assert_eq!((0..1000).filter(|number| all.apply(&node(*number), PodNetwork::Overlay)).count(), 999);
        assert!(!all.apply(&node(1), PodNetwork::Overlay));
        let probed = all.probed();
        assert_eq!(probed.len(), PROBED_MAX);
        assert_eq!(
            ["n0901", "n0028", "n0029", "n0899"].map(|name| probed.contains_key(name)),
            [true, true, false, false]
        );
        for event in [Event::Restarted, node(7), Event::Synced] {
            all.apply(&event, PodNetwork::Overlay);
        }
        assert_eq!(Vec::from_iter(all.probed().into_keys()), ["n0007"]);
    }

    #[test]
    fn the_private_address_of_a_relayed_node_is_not_probed() {
        let mut all = Reachability::new("here".into(), Arc::new(|_, _| ()), Findings::default(), Paths::default());
        for event in crate::detours::tests::events() {
            all.apply(&event, PodNetwork::Overlay);
        }
        all.set_detours(crate::detours::tests::relayed());
        let probed = all.probed();
        assert_eq!(["twin", "home", "vps"].map(|name| probed[name].0.machine.is_some()), [false, false, true]);
        assert_eq!(Vec::from_iter(probed["twin"].0.ranges().map(|range| range.to_string())), ["10.42.1.0/24"]);
    }
}
