//! The endpoints on nodes that this one cannot reach. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::model::Endpoint;
use crate::detours::Detours;

/// As many as the probed nodes can have pods.
const ADDRESSES_MAX: usize = 32_000;

/// What becomes of the connections to an endpoint on a lost node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fate {
    /// New ones go elsewhere, and established ones may recover.
    Avoided,
    /// The cluster has given the endpoint up too, so they are ended.
    Withdrawn,
}

/// By the endpoint's address.
pub type Fates = BTreeMap<IpAddr, Fate>;

/// Remembers the endpoints of a lost node beyond their removal, until the node returns.
#[derive(Debug, Default)]
pub(super) struct Stranded {
    lost: BTreeSet<String>,
    detours: Detours,
    /// The node of each.
    nodes: BTreeMap<IpAddr, Box<str>>,
    /// Any change of a slice may withdraw one.
    has_avoided: bool,
    /// A node may be off for months, and most changes meanwhile do not concern it.
    is_outdated: bool,
}

impl Stranded {
    pub fn set_lost(&mut self, nodes: BTreeSet<String>) {
        (self.lost, self.is_outdated) = (nodes, true);
    }

    /// Forgets the addresses that are replaced now, since they may be those of other machines.
    pub fn set_detours(&mut self, detours: Detours) {
        self.nodes.retain(|ip, node| detours.resolve(node, *ip) == *ip);
        self.detours = detours;
        self.is_outdated = true;
    }

    /// A slice now has these endpoints.
    pub fn notice(&mut self, endpoints: &[Endpoint]) {
        let matters = |one: &Endpoint| one.is_on(&self.lost) || self.nodes.contains_key(&one.ip);
        self.is_outdated |= self.has_avoided || endpoints.iter().any(matters);
    }

    /// `None` if nothing can have changed.
    pub fn update<'a>(&mut self, all: impl Iterator<Item = &'a Endpoint> + Clone) -> Option<Fates> {
        if !std::mem::take(&mut self.is_outdated) {
            return None;
        }
        let (Self { lost, nodes, detours, .. }, mut fates) = (&mut *self, Fates::new());
        let detours = &*detours;
        nodes.retain(|_, node| lost.contains(&**node));
        let serving = all
            .filter(|one| one.ready || one.serving)
            .filter_map(|one| Some((one.resolve(detours), one.node.as_ref()?, one)));
        for (ip, node, one) in serving.clone().filter(|(_, node, _)| lost.contains(&***node)) {
            if nodes.len() < ADDRESSES_MAX || nodes.contains_key(&ip) {
                nodes.insert(ip, node.clone());
                // A pod that is being deleted keeps serving until its node reports its end, which a lost one cannot.
                fates.extend((one.ready || !one.terminating).then_some((ip, Fate::Avoided)));
            }
        }
        // A CNI plug-in may have given the address to a pod elsewhere.
        for (ip, ..) in serving.filter(|(_, node, _)| !lost.contains(&***node)) {
            nodes.remove(&ip);
            fates.remove(&ip);
        }
        self.has_avoided = !fates.is_empty();
        self.nodes.keys().for_each(|ip| _ = fates.entry(*ip).or_insert(Fate::Withdrawn));
        Some(fates)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::model::Slice;
    use super::*;

    #[test]
    fn an_endpoint_is_withdrawn_only_if_it_is_removed_while_its_node_is_lost() {
        let mut stranded = Stranded::default();
        let mut fate = |lost: &[&str], node: &str, is_ready: bool| {
            let slice = json!({
                "metadata": {"labels": {"kubernetes.io/service-name": "s"}}, "addressType": "IPv4",
                "endpoints": [{"addresses": ["10.42.1.2"], "nodeName": node, "conditions": {"ready": is_ready}}],
            });
            let slice = Slice::parse(slice.to_string().as_bytes(), "").unwrap().unwrap();
            stranded.set_lost(lost.iter().map(ToString::to_string).collect());
            let fate = stranded.update(slice.endpoints.iter()).unwrap().into_values().next();
            stranded.notice(&[]);
            assert_eq!(stranded.update(slice.endpoints.iter()).is_some(), fate == Some(Fate::Avoided));
            fate
        };
        assert_eq!([fate(&[], "a", true), fate(&["a"], "a", false)], [None, None]);
        assert_eq!([fate(&["a"], "a", true), fate(&["a"], "a", false)], [Some(Fate::Avoided), Some(Fate::Withdrawn)]);
        assert_eq!(fate(&[], "a", false), None, "the node has returned");
        assert_eq!([fate(&["a"], "a", true), fate(&["a"], "b", true)], [Some(Fate::Avoided), None]);
    }

    #[test]
    fn the_deletion_of_a_pod_on_a_lost_node_withdraws_it() {
        let conditions = json!({"ready": false, "serving": true, "terminating": true});
        let slice = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": "s"}}, "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.42.1.2"], "nodeName": "a", "conditions": conditions}],
        });
        let slice = Slice::parse(slice.to_string().as_bytes(), "").unwrap().unwrap();
        let mut stranded = Stranded::default();
        stranded.set_lost(["a".to_owned()].into());
        assert_eq!(Vec::from_iter(stranded.update(slice.endpoints.iter()).unwrap().into_values()), [Fate::Withdrawn]);
    }

    #[test]
    fn the_loss_of_a_node_spares_another_with_its_address() {
        let slice = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": "s"}}, "addressType": "IPv4",
            "endpoints": [{"addresses": ["192.168.1.10"], "nodeName": "twin"}],
        });
        let slice = Slice::parse(slice.to_string().as_bytes(), "").unwrap().unwrap();
        let mut stranded = Stranded::default();
        stranded.set_lost(["twin".to_owned()].into());
        stranded.update(slice.endpoints.iter());
        stranded.set_detours(crate::detours::tests::relayed());
        let expected = Fates::from([(IpAddr::from([10, 42, 1, 1]), Fate::Avoided)]);
        assert_eq!(stranded.update(slice.endpoints.iter()), Some(expected));
    }
}
