//! The part of `coracle status` about the data path: the nodes send the probes, and report what failed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::ordering::{Gather, Order};
use coracle_common::endpoint::{CallError, Endpoint};
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_common::overlay::probes::{Failure, Target};
use coracle_common::routes;
use coracle_common::status::members::MemberHealth;
use coracle_diagnosis::Unchecked;
use coracle_storage::objects::Objects;
use rand::seq::SliceRandom;
use serde::Deserialize;

use crate::Server;
use crate::member_latency::SLOW;

/// Nodes that send probes at once.
pub(crate) const NODES_MAX: usize = 8;
/// Probes create network namespaces and write a lock file on their nodes, so repeated checks reuse a result for this long.
const REUSE_TIME: Duration = Duration::from_secs(300);
/// The deadline covers a node that has just started and repeats its probes.
const PROBES: Endpoint<(), Vec<Failure>> =
    Endpoint::new(routes::NODE_NETWORK).within(Duration::from_secs(8)).limit(64 << 10);
/// Responses are untrusted, so only this many failures of one are shown.
const FAILURES_MAX: usize = 5;

/// Whether a check may use earlier probes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Probes {
    Fresh,
    Reused,
}

/// The last result of each node. Clones share it.
#[derive(Clone, Default)]
pub struct History(Arc<parking_lot::Mutex<Results>>);

#[derive(Default)]
struct Results {
    started: Option<Instant>,
    by_node: BTreeMap<String, NodeResult>,
}

struct NodeResult {
    at: Instant,
    has_responded: bool,
    is_late: bool,
    findings: Vec<Finding>,
}

impl NodeResult {
    fn has_failed(&self) -> bool {
        self.findings.iter().any(Finding::is_problem)
    }
}

/// The state of the data path.
#[derive(Default)]
pub struct Network {
    /// What the probes have found, each about the node that sent them.
    pub findings: Vec<Finding>,
    /// The nodes without a result.
    pub unprobed: Vec<Reference>,
    /// The nodes that were too slow for the probes, which shows no fault of their network.
    pub unchecked: Vec<Unchecked>,
    /// This machine's firewall, if it shuts out machines that are missing.
    pub firewall: Option<Finding>,
}

/// What the check keeps of a Node.
pub(crate) struct Node {
    pub name: String,
    pub is_ready: bool,
    pub is_silent: bool,
    pub address: Option<IpAddr>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredNode {
    status: NodeStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    conditions: Vec<Entry>,
    addresses: Vec<Entry>,
}

/// A condition or an address.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    #[serde(rename = "type")]
    kind: String,
    #[serde(rename = "status", alias = "address")]
    value: String,
}

impl Results {
    /// The `available` nodes that probe now: this server's own, those that have failed, then those that have waited longest.
    fn begin<'a>(&mut self, mut available: Vec<&'a str>, own: &str, probes: Probes, now: Instant) -> Vec<&'a str> {
        let names: BTreeSet<&str> = available.iter().copied().gather();
        self.by_node.retain(|name, _| names.contains(name.as_str()));
        if probes == Probes::Reused && self.started.is_some_and(|started| now - started < REUSE_TIME) {
            return Vec::new();
        }
        self.started = Some(now);
        available.shuffle(&mut rand::rng());
        available.order_by_key(|name| self.by_node.get(*name).map(|last| last.at));
        let has_failed = |name: &&str| self.by_node.get(*name).is_some_and(NodeResult::has_failed);
        // Half at most, or the others would never get their turn.
        let failed: Vec<&str> = available.iter().copied().filter(has_failed).take(NODES_MAX / 2).collect();
        available.order_by_key(|name| (*name != own, !failed.contains(name)));
        available.truncate(NODES_MAX);
        available
    }

    /// A new failure is not reused, because one bad moment would then last long enough for an alert.
    fn record(&mut self, node: &str, result: NodeResult) {
        if result.has_failed() && !self.by_node.get(node).is_some_and(NodeResult::has_failed) {
            self.started = None;
        }
        self.by_node.insert(node.to_owned(), result);
    }
}

pub async fn check(server: &Server, members: &[MemberHealth], probes: Probes) -> Network {
    let objects = server.objects();
    let nodes = coracle_tasks::spawn_blocking(move || read_nodes(&objects)).await.unwrap_or_default();
    let own = server.name.as_str();
    let mut ready: BTreeSet<&str> = nodes.iter().filter(|node| node.is_ready).map(|node| node.name.as_str()).gather();
    let count = ready.len();
    ready.retain(|name| server.links.get(name).is_none_or(|link| link.progress().round_trip() <= SLOW));
    let available = ready.iter().copied().filter(|name| server.links.get(name).is_some()).collect();
    let probing = server.probes.0.lock().begin(available, own, probes, Instant::now());
    let fresh = futures::future::join_all(probing.iter().map(|name| probe(server, name, &ready))).await;
    let mut network = Network::default();
    if ready.len() < count {
        let reason = "their links are too slow for the probes";
        network.unchecked.push(Unchecked::new("the pod network of distant nodes", reason));
    }
    {
        let mut results = server.probes.0.lock();
        probing.iter().zip(fresh).for_each(|(name, result)| results.record(name, result));
        for name in nodes.iter().map(|node| node.name.as_str()) {
            let result = results.by_node.get(name).filter(|_| probes == Probes::Reused || probing.contains(&name));
            network.findings.extend(result.into_iter().flat_map(|result| result.findings.clone()));
            if result.is_none_or(|result| !result.has_responded) {
                network.unprobed.push(Reference::node(name));
            }
            if result.is_some_and(|result| result.is_late) {
                let subject = format!("the pod network of node {name}");
                network.unchecked.push(Unchecked::new(&subject, "the result of the probes did not arrive in time"));
            }
        }
    }
    let is_missing = |one: &&MemberHealth| one.health.is_unreachable() && one.member.name != server.name;
    let servers = members.iter().filter(is_missing).map(|one| {
        let address = one.member.address.trim_start_matches("https://").parse::<SocketAddr>();
        (one.member.name.clone(), address.ok().map(|address| address.ip()))
    });
    let silent =
        nodes.iter().filter(|node| node.is_silent && node.name != own).map(|node| (node.name.clone(), node.address));
    let missing: Vec<_> = servers.chain(silent).take(NODES_MAX).collect();
    if !missing.is_empty() {
        let server = server.clone();
        let found = coracle_tasks::spawn_blocking(move || closed_api(&server, &missing)).await;
        network.firewall = found.ok().flatten();
    }
    network
}

/// A Node that cannot be decoded is listed too, so that it counts as unprobed.
pub(crate) fn read_nodes(objects: &Objects) -> Vec<Node> {
    let mut nodes = Vec::new();
    let read = objects.scan("", "nodes", "").raw(|item| {
        let status = item.decode::<StoredNode>().unwrap_or_default().status;
        let ready = status.conditions.iter().find(|it| it.kind == "Ready").map(|it| it.value.as_str());
        let internal = status.addresses.iter().find(|it| it.kind == "InternalIP");
        nodes.push(Node {
            name: item.name.to_owned(),
            is_ready: ready == Some("True"),
            is_silent: ready == Some("Unknown"),
            address: internal.and_then(|it| it.value.parse().ok()),
        });
        Ok(())
    });
    // What cannot be read is reported with the workloads.
    read.map(|read| read.with(nodes).skip_unreadable()).unwrap_or_default()
}

/// Whether the store has a Node that is Ready.
pub async fn has_ready_node(objects: Objects) -> bool {
    let nodes = coracle_tasks::spawn_blocking(move || read_nodes(&objects)).await.unwrap_or_default();
    nodes.iter().any(|node| node.is_ready)
}

async fn probe(server: &Server, name: &str, ready: &BTreeSet<&str>) -> NodeResult {
    let response = PROBES.send(server.links.to(name)).await;
    let has_responded = response.is_ok();
    let is_late = matches!(response, Err(CallError::Timeout(_)));
    let attributed = |mut failure: Failure| {
        // Another machine's text must not pass for this server's.
        if name != server.name.as_str() {
            failure.what = format!("node {name} reports: {}", failure.what);
            failure.remedy = format!("node {name} suggests: {}", failure.remedy);
        }
        Finding::from(failure).about(Reference::node(name))
    };
    let findings = match response {
        Ok(failures) => shown(failures, ready).map(attributed).collect(),
        // The node is busy or has just lost its link, which is no fault of the pod network.
        Err(CallError::Timeout(_) | CallError::NotConnected | CallError::Transport(_)) => Vec::new(),
        Err(error) => {
            let what = format!("node {name} did not report on its network: {}", error.brief());
            let finding = Finding::coded(Code::NetworkUnchecked, what, "run `coracle status` on that node");
            vec![finding.about(Reference::node(name))]
        }
    };
    NodeResult { at: Instant::now(), has_responded, is_late, findings }
}

/// Names the first of the `missing` machines whose connections this machine's rules drop.
fn closed_api(server: &Server, missing: &[(String, Option<IpAddr>)]) -> Option<Finding> {
    let (port, own) = (server.port, &server.name);
    missing.iter().find_map(|(name, ip)| {
        let commands = (server.closed_port)(port, "tcp", *ip, &server.cluster_ranges)?;
        let what = format!("the firewall of server {own} drops the connections of {name} to port {port}/tcp");
        let finding = Finding::coded(Code::FirewallBlocks, what, "open the port and save the rules");
        Some(finding.with_command(commands).with_severity(Severity::Critical).about(Reference::node(own)))
    })
}

/// A node that is not Ready is a problem of its own, not one of the network.
fn shown(failures: Vec<Failure>, ready: &BTreeSet<&str>) -> impl Iterator<Item = Failure> {
    let counts =
        move |one: &Failure| !matches!(&one.target, Target::Node { name, .. } if !ready.contains(name.as_str()));
    failures.into_iter().filter(counts).take(FAILURES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_not_ready_is_no_fault_of_the_network() {
        let failure = |target, what: &str| Failure {
            code: Code::Unclassified.into(),
            target,
            what: what.into(),
            remedy: String::new(),
        };
        let node = |name: &str| failure(Target::Node { name: name.into(), is_up: false }, name);
        let ready = ["on"].into();
        let found = shown(vec![failure(Target::Dns, "dns"), node("off"), node("on")], &ready);
        assert_eq!(found.map(|one| one.what).collect::<Vec<_>>(), ["dns", "on"]);
    }

    #[test]
    fn a_failure_is_reused_only_after_the_next_probes_have_confirmed_it() {
        let (mut results, at) = (Results::default(), Instant::now());
        let mut is_probed = || {
            let probing = results.begin(vec!["n1"], "n1", Probes::Reused, at);
            for node in &probing {
                let findings = vec![Finding::new("", "")];
                results.record(node, NodeResult { at, has_responded: true, is_late: false, findings });
            }
            !probing.is_empty()
        };
        assert_eq!([is_probed(), is_probed(), is_probed()], [true, true, false]);
    }

    #[test]
    fn repeated_checks_reuse_probes_and_return_to_the_nodes_that_have_failed() {
        let names: Vec<String> = (0..100).map(|n| format!("n{n}")).collect();
        let (mut results, at) = (Results::default(), Instant::now());
        let failed = NodeResult { at, has_responded: true, is_late: false, findings: vec![Finding::new("", "")] };
        results.by_node.insert("n50".to_owned(), failed);
        let mut begin = |probes, now| results.begin(names.iter().map(String::as_str).collect(), "n7", probes, now);
        assert_eq!(begin(Probes::Reused, at)[..2], ["n7", "n50"]);
        assert_eq!(begin(Probes::Reused, at + REUSE_TIME / 2).len(), 0);
        assert_eq!(begin(Probes::Reused, at + REUSE_TIME).len(), NODES_MAX);
        assert_eq!(begin(Probes::Fresh, at + REUSE_TIME).len(), NODES_MAX);
        let failed = || NodeResult { at, has_responded: true, is_late: false, findings: vec![Finding::new("", "")] };
        results.by_node.extend(names[..99].iter().map(|name| (name.clone(), failed())));
        assert!(results.begin(names.iter().map(String::as_str).collect(), "n7", Probes::Fresh, at).contains(&"n99"));
    }
}
