//! Pods spread evenly over domains (upstream's PodTopologySpread).

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use coracle_apimachinery::selector::Labels;
use coracle_apimachinery::taint::{SCHEDULING, find_untolerated};

use super::filter::{Plugin, Rejection};
use super::pod_info::{PodInfo, Spread};
use super::world::{ClusterSnapshot, Node};

/// Matching pods by domain, per hard constraint.
#[derive(Clone, Debug, Default)]
pub struct SpreadState {
    counts: Vec<HashMap<Box<str>, i64>>,
    /// The least of each of `counts`.
    smallest: Vec<i64>,
}

fn constraints(pod: &PodInfo, hard: bool) -> impl Iterator<Item = &Spread> {
    pod.rules.iter().flat_map(|rules| &rules.spread).filter(move |spread| spread.hard == hard)
}

fn matches(spread: &Spread, pod: &PodInfo, other: &PodInfo) -> bool {
    !other.deleting && other.key.namespace() == pod.key.namespace() && spread.selector.matches(&other.labels)
}

/// How many pods on the node count for a constraint.
fn matching(spread: &Spread, pod: &PodInfo, node: &Node) -> i64 {
    node.pods.iter().map(|other| i64::from(matches(spread, pod, other))).sum()
}

/// Whether a node takes part in a constraint.
fn eligible(spread: &Spread, pod: &PodInfo, node: &Node) -> bool {
    (!spread.honor_affinity || pod.admits_node(&node.name, &node.labels))
        && (!spread.honor_taints || find_untolerated(&node.taints, &pod.template.tolerations, &SCHEDULING).is_none())
}

impl SpreadState {
    /// `None` when the pod has no hard constraint.
    pub fn new(world: &ClusterSnapshot, pod: &PodInfo) -> Option<SpreadState> {
        let hard: Vec<&Spread> = constraints(pod, true).collect();
        if hard.is_empty() {
            return None;
        }
        let mut state = SpreadState { counts: vec![HashMap::new(); hard.len()], smallest: Vec::new() };
        for node in world.nodes() {
            if !hard.iter().all(|spread| node.labels.get(&spread.topology_key).is_some()) {
                continue;
            }
            for (spread, counts) in hard.iter().zip(&mut state.counts) {
                let Some(domain) = node.labels.get(&spread.topology_key) else { continue };
                if eligible(spread, pod, node) {
                    *counts.entry(domain.into()).or_default() += matching(spread, pod, node);
                }
            }
        }
        state.find_smallest();
        Some(state)
    }

    fn find_smallest(&mut self) {
        self.smallest = self.counts.iter().map(|counts| counts.values().min().copied().unwrap_or(0)).collect();
    }

    /// Counts another pod in or out.
    pub fn adjust(&mut self, pod: &PodInfo, other: &PodInfo, node: &Node, added: bool) {
        for (spread, counts) in constraints(pod, true).zip(&mut self.counts) {
            let Some(domain) = node.labels.get(&spread.topology_key) else { continue };
            if eligible(spread, pod, node)
                && matches(spread, pod, other)
                && let Some(count) = counts.get_mut(domain)
            {
                *count += if added { 1 } else { -1 };
            }
        }
        self.find_smallest();
    }

    /// Whether the node's domains stay within the skew.
    pub fn check(&self, pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
        for ((spread, counts), smallest) in constraints(pod, true).zip(&self.counts).zip(&self.smallest) {
            let Some(domain) = node.labels.get(&spread.topology_key) else {
                let reason = "node(s) didn't match pod topology spread constraints (missing required label)";
                return Err(Rejection::new(Plugin::PodTopologySpread, reason, true));
            };
            let domains = i32::try_from(counts.len()).unwrap_or(i32::MAX);
            let smallest = if spread.min_domains.is_some_and(|wanted| domains < wanted) { 0 } else { *smallest };
            let own = i64::from(spread.selector.matches(&pod.labels));
            let here = counts.get(domain).copied().unwrap_or(0);
            if here + own - smallest > i64::from(spread.max_skew) {
                let reason = "node(s) didn't match pod topology spread constraints";
                return Err(Rejection::new(Plugin::PodTopologySpread, reason, false));
            }
        }
        Ok(())
    }
}

/// Crowdedness of each node's domains by the soft constraints, or, when the pod has no constraint at all, by pods of the
/// same controller on the same host and zone. Less is better.
pub fn crowding(world: &ClusterSnapshot, pod: &PodInfo, nodes: &[&Node]) -> Option<Vec<i64>> {
    let soft: Vec<&Spread> = constraints(pod, false).collect();
    if soft.is_empty() {
        if constraints(pod, true).next().is_some() {
            return None;
        }
        let owner = pod.template.owner.as_deref()?;
        return Some(replicas_nearby(world, owner, nodes));
    }
    let keys: Vec<&str> = soft.iter().map(|spread| &*spread.topology_key).collect();
    let counts = soft
        .iter()
        .enumerate()
        .flat_map(|(index, spread)| world.nodes().map(move |node| (index, node, matching(spread, pod, node))));
    Some(sum_by_domain(nodes, &keys, counts))
}

/// For each node the pods of a controller on its host, plus those in its zone. Nearly every pod needs this for hundreds of nodes.
fn replicas_nearby(world: &ClusterSnapshot, owner: &str, nodes: &[&Node]) -> Vec<i64> {
    let mut by_domain: BTreeMap<u64, i64> = BTreeMap::new();
    for (node, count) in world.replicas_of(owner) {
        node.default_domains.iter().flatten().for_each(|domain| *by_domain.entry(*domain).or_default() += count);
    }
    let crowd = |node: &&Node| node.default_domains.iter().flatten().filter_map(|domain| by_domain.get(domain)).sum();
    nodes.iter().map(crowd).collect()
}

/// Hashes of a node's host and zone, where it has such labels. A collision could only change a score.
pub fn default_domains(labels: &Labels) -> [Option<u64>; 2] {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    ["kubernetes.io/hostname", "topology.kubernetes.io/zone"].map(|key| Some(hasher.hash_one((key, labels.get(key)?))))
}

/// For each node the pods in its domains. `counts` has the index of a topology key, a node, and the pods that count there.
fn sum_by_domain<'a>(
    nodes: &[&'a Node],
    keys: &[&str],
    counts: impl Iterator<Item = (usize, &'a Node, i64)>,
) -> Vec<i64> {
    let mut by_domain: HashMap<(usize, &str), i64> = HashMap::new();
    for (index, node, count) in counts.filter(|(_, _, count)| *count > 0) {
        if let Some(domain) = node.labels.get(keys[index]) {
            *by_domain.entry((index, domain)).or_default() += count;
        }
    }
    let crowd = |node: &&Node| {
        keys.iter().enumerate().filter_map(|(index, key)| by_domain.get(&(index, node.labels.get(key)?))).sum::<i64>()
    };
    nodes.iter().map(crowd).collect()
}

#[cfg(test)]
mod tests {
    use crate::filter::{PodState, check};
    use crate::testing::{node, pod, world};
    use serde_json::json;

    #[test]
    fn a_hard_constraint_keeps_the_skew_and_wants_the_label() {
        let zoned = |name: &str, zone: &str| node(name, json!({"metadata": {"labels": {"zone": zone}}}));
        let there = |name: &str, node: &str| {
            pod(name, json!({"metadata": {"labels": {"app": "x"}}, "spec": {"nodeName": node}}))
        };
        let world = world(
            &[zoned("a", "1"), zoned("b", "2"), node("c", json!({}))],
            &[there("p", "a"), there("q", "a"), there("r", "b")],
        );
        let new = pod(
            "new",
            json!({"metadata": {"labels": {"app": "x"}}, "spec": {"topologySpreadConstraints": [
            {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
                "labelSelector": {"matchLabels": {"app": "x"}}}]}}),
        );
        let state = PodState::new(&world, &new);
        let verdicts: Vec<Option<String>> =
            world.nodes().map(|node| check(&world, &state, &new, node).err().map(|r| r.reasons[0].clone())).collect();
        assert_eq!(
            verdicts,
            [
                Some("node(s) didn't match pod topology spread constraints".to_owned()),
                None,
                Some("node(s) didn't match pod topology spread constraints (missing required label)".to_owned())
            ]
        );
    }
}
