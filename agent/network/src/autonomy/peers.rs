//! Which other nodes respond. Their kernels do, so a node counts although its agent is down, as its pods still run.

use std::collections::BTreeSet;

use coracle_apimachinery::client::watch::RawObject;
use coracle_apimachinery::ordering::Gather;

use crate::network::on_thread;
use crate::nodes::Node;
use crate::overlay::plan::overlay_address;
use crate::overlay::probe::{self, Peer};

/// Each takes a neighbour entry. Further nodes count as reachable.
const PROBED_MAX: usize = 128;

#[derive(Default)]
pub(super) struct Peers {
    /// The nodes that missed the last round.
    silent: BTreeSet<String>,
}

impl Peers {
    /// Probes the `wanted` nodes once. Returns those that have missed two rounds in a row.
    pub(super) async fn probe(&mut self, nodes: &[RawObject], wanted: &BTreeSet<String>) -> BTreeSet<String> {
        let peers: Vec<Peer> =
            nodes.iter().filter(|node| wanted.contains(&node.name)).filter_map(peer).take(PROBED_MAX).collect();
        let round = on_thread(move || {
            let responses = probe::echo(&peers);
            let silent = peers.into_iter().zip(responses).filter(|(_, got)| !(got.machine || got.small || got.large));
            Ok(silent.map(|(peer, _)| peer.node).gather())
        });
        let before = std::mem::replace(&mut self.silent, round.await.unwrap_or_default());
        before.intersection(&self.silent).cloned().gather()
    }
}

fn peer(object: &RawObject) -> Option<Peer> {
    let node = Node::parse(&object.json).ok()?;
    let machine = *node.internal_ips.first().or(node.external_ips.first())?;
    let overlay = node.pod_cidrs.first().copied().map_or(machine, overlay_address);
    Some(Peer { node: node.name, machine, overlay, mtu: 0 })
}
