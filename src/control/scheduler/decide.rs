//! Where a pod goes, or why it goes nowhere.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;

use rand::RngExt;

use super::devices::{self, Attempt, Release, Unallocatable};
use super::filter::{Plugin, PodState, Rejection, check};
use super::pod_info::PodInfo;
use super::preempt::{self, Preemption};
use super::score::{normalized, scores};
use super::volumes;
use super::world::{ClusterSnapshot, Node};

/// Pods that were promised a node whose victims are still leaving, by node.
pub type Nominations = HashMap<Box<str>, Vec<Arc<PodInfo>>>;

/// The decision about one pod.
#[derive(Debug)]
pub enum Decision {
    /// Bind it to this node.
    Bind(Box<str>),
    /// It fits nowhere.
    Unschedulable {
        /// Upstream's FailedScheduling message.
        message: String,
        /// Who rejected it.
        plugins: HashSet<Plugin>,
        /// Pods that are to go for it, and where.
        preemption: Option<Preemption>,
        /// The node that it is promised from now on. A promise without victims ends, or promised pods would block each other.
        nominated: Option<Box<str>>,
        /// A ResourceClaim that is in its way.
        release: Option<Release>,
    },
}

impl Decision {
    fn refused(message: String, plugins: impl IntoIterator<Item = Plugin>) -> Decision {
        let plugins = plugins.into_iter().collect();
        Decision::Unschedulable { message, plugins, preemption: None, nominated: None, release: None }
    }

    /// Something keeps the pod from all nodes alike.
    fn obstructed(all: usize, obstacle: &str, plugins: impl IntoIterator<Item = Plugin>) -> Decision {
        Decision::refused(
            format!("0/{all} nodes are available: {obstacle}. preemption: {}", unhelpful(all, all)),
            plugins,
        )
    }
}

/// How many feasible nodes are enough to choose from: upstream's adaptive `percentageOfNodesToScore`.
fn nodes_to_score(all: usize) -> usize {
    let percent = 50usize.saturating_sub(all / 125).max(5);
    (all * percent / 100).max(100)
}

/// Decides about a pod. In a large cluster the search ends early; the next one begins behind `last_node`, so that all nodes get pods.
pub fn decide(world: &ClusterSnapshot, nominations: &Nominations, pod: &PodInfo, last_node: &mut Box<str>) -> Decision {
    let all = world.node_count();
    if all == 0 {
        return Decision::refused("no nodes available to schedule pods".to_owned(), []);
    }
    if let Some(message) = pod.rules.as_ref().and_then(|rules| rules.exceeded.clone()) {
        return Decision::refused(message, []);
    }
    if let Some(obstacle) = volumes::obstacle(world, pod) {
        return Decision::obstructed(all, &obstacle, [Plugin::VolumeBinding]);
    }
    let devices = match Attempt::new(&world.devices, pod) {
        Ok(devices) => devices.map(Rc::new),
        Err(Unallocatable::Refused(obstacle)) => {
            return Decision::obstructed(all, &obstacle, [Plugin::DynamicResources, Plugin::ResourceClaim]);
        }
        Err(error) => return Decision::refused(error.to_string(), [error.plugin()]),
    };
    let mut state = PodState::new(world, pod);
    state.devices = devices;
    if let Some(node) = pod.nominated.as_deref().and_then(|name| world.node(name))
        && check_with_nominated(world, &state, nominations, pod, node).is_ok()
    {
        return Decision::Bind(node.name.clone());
    }
    let mut rejections: BTreeMap<Box<str>, Rejection> = BTreeMap::new();
    let mut feasible: Vec<&Node> = Vec::new();
    for node in world.nodes_after(last_node) {
        match check_with_nominated(world, &state, nominations, pod, node) {
            Ok(()) => feasible.push(node),
            Err(rejection) if rejection.plugin == Plugin::DeviceSelector => {
                return Decision::refused(rejection.reasons.concat(), [rejection.plugin, Plugin::ResourceClaim]);
            }
            Err(rejection) => drop(rejections.insert(node.name.clone(), rejection)),
        }
        if feasible.len() == nodes_to_score(all) {
            last_node.clone_from(&node.name);
            break;
        }
    }
    match feasible.as_slice() {
        [] => unschedulable(world, nominations, pod, &state, &rejections),
        [only] => Decision::Bind(only.name.clone()),
        several => Decision::Bind(best(world, pod, &state, several)),
    }
}

/// The best node; one of the best at random.
fn best(world: &ClusterSnapshot, pod: &PodInfo, state: &PodState, nodes: &[&Node]) -> Box<str> {
    let mut scores = scores(world, pod, nodes);
    if let Some(devices) = &state.devices {
        let preferences = normalized(&nodes.iter().map(|node| devices.score(node)).collect::<Vec<_>>());
        scores.iter_mut().zip(preferences).for_each(|(total, preference)| *total += 2 * preference);
    }
    let most = scores.iter().max().copied().unwrap_or(0);
    let best: Vec<&&Node> =
        nodes.iter().zip(&scores).filter(|(_, score)| **score == most).map(|(node, _)| node).collect();
    best.get(rand::rng().random_range(0..best.len().max(1))).map(|node| node.name.clone()).unwrap_or_default()
}

/// A node must do with the pods that it is promised to, and without them.
pub fn check_with_nominated(
    world: &ClusterSnapshot,
    state: &PodState,
    nominations: &Nominations,
    pod: &PodInfo,
    node: &Node,
) -> Result<(), Rejection> {
    let promised = nominations.get(&node.name).into_iter().flatten();
    let promised: Vec<&Arc<PodInfo>> =
        promised.filter(|other| other.uid != pod.uid && other.priority >= pod.priority).collect();
    if !promised.is_empty() {
        let (mut full, mut adjusted) = (node.clone(), state.clone());
        for other in promised {
            full.add(other.clone());
            adjusted.adjust(world, pod, other, node, true);
        }
        check(world, &adjusted, pod, &full)?;
    }
    check(world, state, pod, node)
}

fn unschedulable(
    world: &ClusterSnapshot,
    nominations: &Nominations,
    pod: &PodInfo,
    state: &PodState,
    rejections: &BTreeMap<Box<str>, Rejection>,
) -> Decision {
    let all = world.nodes().count();
    let mut plugins: HashSet<Plugin> = rejections.values().map(|rejection| rejection.plugin).collect();
    let reasons = rejections.values().flat_map(|rejection| &rejection.reasons);
    let mut message = fit_message(all, reasons.map(String::as_str));
    let mut release = None;
    if let Some(devices) = &state.devices {
        // Other pods change a claim that they share.
        let shares = devices::pod_claims(pod).iter().any(|claim| claim.template.is_none());
        plugins.extend((shares && plugins.contains(&Plugin::DynamicResources)).then_some(Plugin::ResourceClaim));
        release = devices.release(world, pod);
        plugins.extend(release.is_some().then_some(Plugin::ResourceClaim));
    }
    let outcome = match release {
        None => "",
        Some(Release::Deallocate(_)) => " deallocation of ResourceClaim completed,",
        Some(Release::Delete(_)) => " deletion of ResourceClaim completed,",
    };
    let preemption = match preempt::plan(world, nominations, pod, state, rejections) {
        Ok(preemption) => Some(preemption),
        Err(why) => {
            message.push_str(&format!("{outcome} preemption: {why}"));
            None
        }
    };
    let kept = || pod.nominated.clone().filter(|_| preempt::awaits_victims(world, pod, rejections));
    let nominated = preemption.as_ref().map(|preemption| preemption.node.clone()).or_else(kept);
    Decision::Unschedulable { message, plugins, preemption, nominated, release }
}

/// `0/3 nodes are available: 1 Insufficient cpu, 2 Too many pods.`
pub fn fit_message<'a>(all: usize, reasons: impl Iterator<Item = &'a str>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for reason in reasons {
        *counts.entry(reason).or_default() += 1;
    }
    let mut parts: Vec<String> = counts.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    parts.sort();
    if parts.is_empty() {
        return format!("0/{all} nodes are available:");
    }
    format!("0/{all} nodes are available: {}.", parts.join(", "))
}

/// Preemption's own message when it cannot help on `nodes` of `all`.
pub fn unhelpful(all: usize, nodes: usize) -> String {
    fit_message(all, std::iter::repeat_n("Preemption is not helpful for scheduling", nodes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod, world};
    use serde_json::{Value, json};

    fn decide(world: &ClusterSnapshot, nominations: &Nominations, pod: &PodInfo) -> Decision {
        super::decide(world, nominations, pod, &mut Box::default())
    }

    fn using(name: &str, cpu: &str, priority: i32, node: Value) -> Arc<PodInfo> {
        pod(
            name,
            json!({"spec": {"nodeName": node, "priority": priority,
            "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}}),
        )
    }

    fn failure(world: &ClusterSnapshot, pod: &PodInfo) -> (String, Option<Preemption>) {
        match decide(world, &Nominations::new(), pod) {
            Decision::Unschedulable { message, preemption, .. } => (message, preemption),
            bound @ Decision::Bind(_) => panic!("{bound:?}"),
        }
    }

    #[test]
    fn failures_read_as_upstream_writes_them() {
        let cluster = world(&[], &[]);
        assert_eq!(failure(&cluster, &using("p", "1", 0, Value::Null)).0, "no nodes available to schedule pods");
        let one = world(&[node("a", json!({}))], &[using("x", "3500m", 0, json!("a"))]);
        assert_eq!(
            failure(&one, &using("p", "1", 0, Value::Null)).0,
            "0/1 nodes are available: 1 Insufficient cpu. preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod."
        );
        assert_eq!(
            failure(&one, &using("p", "9", 0, Value::Null)).0,
            "0/1 nodes are available: 1 Insufficient cpu. preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling."
        );
        let two = world(
            &[node("a", json!({"spec": {"unschedulable": true}})), node("b", json!({}))],
            &[using("x", "4", 0, json!("b"))],
        );
        assert_eq!(
            failure(&two, &using("p", "1", 0, Value::Null)).0,
            "0/2 nodes are available: 1 Insufficient cpu, 1 node(s) were unschedulable. preemption: 0/2 nodes are available: \
             1 No preemption victims found for incoming pod, 1 Preemption is not helpful for scheduling."
        );
    }

    #[test]
    fn the_cheapest_victims_are_preempted() {
        let cluster = world(
            &[node("a", json!({})), node("b", json!({}))],
            &[using("a1", "2", 5, json!("a")), using("a2", "2", 1, json!("a")), using("b1", "4", 5, json!("b"))],
        );
        let (_, preemption) = failure(&cluster, &using("p", "2", 10, Value::Null));
        let preemption = preemption.unwrap();
        assert_eq!(&*preemption.node, "a");
        assert_eq!(preemption.victims.iter().map(|victim| &*victim.uid).collect::<Vec<_>>(), ["a2"]);
    }

    #[test]
    fn a_promised_node_is_kept_for_the_one_it_is_promised_to() {
        let cluster = world(&[node("a", json!({}))], &[]);
        let promised = using("first", "3", 10, Value::Null);
        let nominations = Nominations::from([("a".into(), vec![promised.clone()])]);
        assert!(matches!(
            decide(&cluster, &nominations, &using("p", "2", 0, Value::Null)),
            Decision::Unschedulable { .. }
        ));
        assert!(matches!(decide(&cluster, &nominations, &promised), Decision::Bind(_)));
        assert!(matches!(decide(&cluster, &nominations, &using("p", "2", 20, Value::Null)), Decision::Bind(_)));
    }

    #[test]
    fn in_a_large_cluster_searches_end_early_take_turns_and_miss_no_node() {
        let nodes: Vec<_> = (0..200).map(|n| node(&format!("n{n:03}"), json!({}))).collect();
        let (cluster, mut last) = (world(&nodes, &[]), Box::default());
        let mut place = |extra| match super::decide(&cluster, &Nominations::new(), &pod("p", extra), &mut last) {
            Decision::Bind(node) => node,
            other => panic!("{other:?}"),
        };
        let in_first_half = [(); 9].map(|()| &*place(json!({})) < "n100");
        assert_eq!(in_first_half, std::array::from_fn(|turn| turn % 2 == 0));
        assert_eq!(&*place(json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": "n099"}}})), "n099");
    }

    #[test]
    fn a_pod_whose_policy_is_never_preempts_none() {
        let cluster = world(&[node("a", json!({}))], &[using("low", "4", 1, json!("a"))]);
        for (policy, preempts) in [("PreemptLowerPriority", true), ("Never", false)] {
            let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "1"}}}]);
            let pod = pod("p", json!({"spec": {"priority": 9, "preemptionPolicy": policy, "containers": containers}}));
            assert_eq!(failure(&cluster, &pod).1.is_some(), preempts);
        }
    }
}
