//! The endpoints on nodes that this one cannot reach. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::model::Endpoint;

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
pub(super) struct Stranded(BTreeMap<IpAddr, Box<str>>);

impl Stranded {
    pub fn update<'a>(&mut self, lost: &BTreeSet<String>, all: impl Iterator<Item = &'a Endpoint> + Clone) -> Fates {
        let mut fates = Fates::new();
        self.0.retain(|_, node| lost.contains(&**node));
        if lost.is_empty() {
            return fates;
        }
        let serving = all.filter(|one| one.ready || one.serving).filter_map(|one| Some((one.ip, one.node.as_ref()?)));
        for (ip, node) in serving.clone().filter(|(_, node)| lost.contains(&***node)) {
            if self.0.len() < ADDRESSES_MAX || self.0.contains_key(&ip) {
                self.0.insert(ip, node.clone());
                fates.insert(ip, Fate::Avoided);
            }
        }
        // A CNI plug-in may have given the address to a pod elsewhere.
        for (ip, _) in serving.filter(|(_, node)| !lost.contains(&***node)) {
            self.0.remove(&ip);
            fates.remove(&ip);
        }
        self.0.keys().for_each(|ip| _ = fates.entry(*ip).or_insert(Fate::Withdrawn));
        fates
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
            stranded
                .update(&lost.iter().map(ToString::to_string).collect(), slice.endpoints.iter())
                .into_values()
                .next()
        };
        assert_eq!([fate(&[], "a", true), fate(&["a"], "a", false)], [None, None]);
        assert_eq!([fate(&["a"], "a", true), fate(&["a"], "a", false)], [Some(Fate::Avoided), Some(Fate::Withdrawn)]);
        assert_eq!(fate(&[], "a", false), None, "the node has returned");
        assert_eq!([fate(&["a"], "a", true), fate(&["a"], "b", true)], [Some(Fate::Avoided), None]);
    }
}
