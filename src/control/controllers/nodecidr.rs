//! Every node gets a range of pod addresses out of the cluster's ranges.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use coracle_apimachinery::address::parse_range;
use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::client::{Api, Informer, Key, Object, PatchKind, Subscription};
use coracle_controller_runtime::{
    Controller, EventType, Events, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self,
};
use futures::future::{BoxFuture, FutureExt};
use ipnet::IpNet;
use parking_lot::Mutex;
use serde_json::json;

/// Prefix lengths of the ranges that nodes get from now on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeMaskSizes {
    /// Of IPv4 ranges.
    pub ipv4: u8,
    /// Of IPv6 ranges.
    pub ipv6: u8,
}

impl Default for NodeMaskSizes {
    fn default() -> Self {
        NodeMaskSizes { ipv4: 24, ipv6: 64 }
    }
}

/// Starts the loop, unless the cluster has no ranges.
pub fn start(term: &Term, cluster: &[IpNet], services: &[IpNet], masks: NodeMaskSizes) {
    if cluster.is_empty() {
        return;
    }
    let queue = Arc::new(Queue::default());
    let nodes = term.informers.of(&NODES);
    let assigned: Arc<Mutex<Assigned>> = Arc::new(Mutex::new(Assigned::new(masks, services)));
    let subscriptions = vec![follow_ranges(&nodes, assigned.clone()), enqueue_self(&queue, &nodes)];
    let api = term.api("node-controller");
    let reconcile = Arc::new(NodeCidrs {
        events: term.recorder.events(&api, "cidrAllocator"),
        api,
        nodes: nodes.clone(),
        cluster: cluster.to_vec(),
        assigned,
    });
    term.start(Controller { name: "node-cidr", queue, concurrency: 16, needs: vec![nodes], subscriptions, reconcile });
}

/// The ranges that cannot be given to another node.
#[derive(Default)]
struct Assigned {
    masks: NodeMaskSizes,
    /// With their nodes, in the order of their addresses.
    ranges: BTreeSet<(IpNet, Key)>,
    /// Chosen, and among `ranges` until the node has any or is gone: a write that failed may have taken effect.
    reserved: HashMap<Key, Vec<IpNet>>,
}

impl Assigned {
    /// The ranges of Services may lie inside the cluster's, so they are held under a name that no node has.
    fn new(masks: NodeMaskSizes, services: &[IpNet]) -> Self {
        let mut assigned = Assigned { masks, ..Assigned::default() };
        assigned.observe(&Key::new("", ""), &[], Some(services));
        assigned
    }

    /// Takes in the ranges of a node before and after a change; `None` when it is gone.
    fn observe(&mut self, node: &Key, old: &[IpNet], new: Option<&[IpNet]>) {
        let is_settled = new.is_none_or(|ranges| !ranges.is_empty());
        let reserved = is_settled.then(|| self.reserved.remove(node)).flatten();
        for range in old.iter().chain(reserved.iter().flatten()) {
            self.ranges.remove(&(range.trunc(), node.clone()));
        }
        self.ranges.extend(new.into_iter().flatten().map(|range| (range.trunc(), node.clone())));
    }

    /// One range out of each of the cluster's, the same ones until they are observed; `None` when one of those is full.
    fn reserve(&mut self, node: &Key, cluster: &[IpNet]) -> Option<Vec<IpNet>> {
        if !self.reserved.contains_key(node) {
            let choose =
                |cluster: &IpNet| first_free(*cluster, self.masks, self.ranges.iter().map(|(range, _)| *range));
            let chosen: Vec<IpNet> = cluster.iter().map(choose).collect::<Option<_>>()?;
            self.ranges.extend(chosen.iter().map(|range| (*range, node.clone())));
            self.reserved.insert(node.clone(), chosen);
        }
        self.reserved.get(node).cloned()
    }
}

fn follow_ranges(nodes: &Arc<Informer>, assigned: Arc<Mutex<Assigned>>) -> Subscription {
    let ranges = |node: &Object| {
        let ranges = ranges_of(node)
            .inspect_err(|error| tracing::error!(node = %node.key, %error, "the pod ranges of a node cannot be read"));
        ranges.unwrap_or_default()
    };
    nodes.subscribe(move |delta| {
        let Some(node) = delta.latest() else { return };
        let (old, new) = (delta.old.as_deref().map(ranges).unwrap_or_default(), delta.new.as_deref().map(ranges));
        assigned.lock().observe(&node.key, &old, new.as_deref());
    })
}

/// The first range of a node's size in `cluster` that overlaps none of `used`, which must be sorted.
pub fn first_free(cluster: IpNet, masks: NodeMaskSizes, used: impl IntoIterator<Item = IpNet>) -> Option<IpNet> {
    let length = if cluster.addr().is_ipv4() { masks.ipv4 } else { masks.ipv6 };
    let length = length.max(cluster.prefix_len());
    let mut candidate = IpNet::new(cluster.network(), length).ok()?;
    for taken in used {
        if taken.network() > candidate.broadcast() {
            break;
        }
        if taken.broadcast() >= candidate.network() {
            // Behind all of it at once: a range of an earlier size may cover very many of this one.
            let last = IpNet::new(taken.broadcast(), length).ok()?.broadcast();
            candidate = IpNet::new(successor(last)?, length).ok()?;
        }
    }
    cluster.contains(&candidate).then_some(candidate)
}

fn successor(ip: IpAddr) -> Option<IpAddr> {
    Some(match ip {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().checked_add(1)?).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().checked_add(1)?).into(),
    })
}

/// Decodes no other field, because the ranges of an unreadable node would be given to a second one.
fn ranges_of(node: &Object) -> serde_json::Result<Vec<IpNet>> {
    #[derive(serde::Deserialize)]
    struct Node {
        spec: Option<Spec>,
    }
    #[derive(Default, serde::Deserialize)]
    struct Spec {
        #[serde(rename = "podCIDR")]
        pod_cidr: Option<String>,
        #[serde(rename = "podCIDRs")]
        pod_cidrs: Option<Vec<String>>,
    }
    let spec = node.decode::<Node>()?.spec.unwrap_or_default();
    Ok(spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr).filter_map(|text| parse_range(text)).collect())
}

struct NodeCidrs {
    api: Api,
    events: Events,
    nodes: Arc<Informer>,
    cluster: Vec<IpNet>,
    assigned: Arc<Mutex<Assigned>>,
}

impl Reconcile for NodeCidrs {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl NodeCidrs {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let (object, chosen) = {
            // Locked first: the change that ends the reservation is either in the cache by now, or observed after it is made.
            let mut assigned = self.assigned.lock();
            let Some(object) = self.nodes.get(key).filter(|node| node.deleting.is_none()) else {
                return Ok(Next::Done);
            };
            if !ranges_of(&object)?.is_empty() {
                return Ok(Next::Done);
            }
            (object, assigned.reserve(key, &self.cluster))
        };
        let Some(chosen) = chosen else {
            let message = format!("Node {} status is now: CIDRNotAvailable", key.name());
            self.events.record(&NODES, &object, EventType::Normal, "CIDRNotAvailable", message);
            return Err(ReconcileError::NotYet("no range of pod addresses is available".to_owned()));
        };
        let chosen: Vec<String> = chosen.iter().map(ToString::to_string).collect();
        let patch = json!({
            "metadata": {"uid": &*object.uid, "resourceVersion": object.resource_version.to_string()},
            "spec": {"podCIDR": chosen.first(), "podCIDRs": chosen},
        });
        match self.api.patch(&NODES, key, "", PatchKind::Merge, &patch).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(Next::Done),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_another_size_go_around_those_that_nodes_have() {
        let used = ["10.42.0.0/24", "10.42.5.0/24", "fd42::/64"].map(|text| text.parse::<IpNet>().unwrap());
        for (cluster, (ipv4, ipv6), expected) in [
            ("10.42.0.0/16", (22, 64), "10.42.8.0/22"),
            ("10.42.0.0/16", (27, 64), "10.42.1.0/27"),
            ("fd42::/48", (24, 56), "fd42:0:0:100::/56"),
            ("fd42::/48", (24, 112), "fd42:0:0:1::/112"),
        ] {
            let found = first_free(cluster.parse().unwrap(), NodeMaskSizes { ipv4, ipv6 }, used);
            assert_eq!(found, Some(expected.parse().unwrap()));
        }
    }

    #[test]
    fn a_chosen_range_goes_to_nobody_else_until_its_node_has_another_or_is_gone() {
        let range = |text: &str| vec![text.parse::<IpNet>().unwrap()];
        let (cluster, [a, b, c]) = (range("10.42.0.0/23"), ["a", "b", "c"].map(|name| Key::new("", name)));
        let (first, second) = (range("10.42.0.0/24"), range("10.42.1.0/24"));
        let mut assigned = Assigned::default();
        let chosen = [&a, &b, &a, &c].map(|node| assigned.reserve(node, &cluster));
        assert_eq!(chosen, [Some(first.clone()), Some(second.clone()), Some(first.clone()), None]);
        assigned.observe(&a, &[], Some(&[]));
        assigned.observe(&b, &[], Some(&second));
        assert_eq!(assigned.reserve(&c, &cluster), None);
        assigned.observe(&a, &[], Some(&range("10.9.0.0/24")));
        assert_eq!(assigned.reserve(&c, &cluster), Some(first.clone()));
        assigned.observe(&c, &[], None);
        assert_eq!(assigned.reserve(&c, &cluster), Some(first));
    }

    #[test]
    fn ranges_are_handed_out_in_order_without_overlap_until_none_is_left() {
        let cluster: IpNet = "10.42.0.0/22".parse().unwrap();
        let mut used = BTreeSet::from(["10.42.1.0/24".parse().unwrap(), "10.42.2.128/25".parse().unwrap()]);
        let mut got = Vec::new();
        while let Some(range) = first_free(cluster, NodeMaskSizes::default(), used.clone()) {
            used.insert(range);
            got.push(range.to_string());
        }
        assert_eq!(got, ["10.42.0.0/24", "10.42.3.0/24"]);
        used.insert("fd00:42::/63".parse().unwrap());
        used.insert("fd00:42::/64".parse().unwrap());
        let six = first_free("fd00:42::/56".parse().unwrap(), NodeMaskSizes::default(), used).unwrap();
        assert_eq!(six.to_string(), "fd00:42:0:2::/64");
    }

    #[test]
    fn a_malformed_field_does_not_free_the_ranges_of_a_node() {
        let node = json!({"metadata": {"name": "a"}, "spec": {"unschedulable": "yes", "podCIDRs": ["10.42.0.0/24"]}});
        let node = coracle_apimachinery::client::object::parse(&NODES, node.to_string().as_bytes(), false).unwrap();
        assert_eq!(ranges_of(&node).unwrap(), ["10.42.0.0/24".parse::<IpNet>().unwrap()]);
    }
}
