//! From policies and pods to the content of the table. Pure.
//!
//! Only policies that select a pod of this node get a chain. Pods that the same policies select share a chain of jumps to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::quarantine::{self, Verdict, Work};
use coracle_tasks::budget::{self, Budget};

use super::base;
use super::by_address;
use super::directory::{Directory, Inherited, LocalPod};
use super::model::{Direction, Group, Peers, Policy, Ports, Rule};
use super::ranges::Ranges;
use super::ruleset::{ANY, Chain, Ruleset, Set, Statement, of_family, set_name};
use crate::NetworkConfig;
use crate::names::content_hash;
use crate::nft::expr::{Address, Expr};
use crate::nft::{Family, KeyType, SetData, SetSpec};
use crate::proxy::desired::protocol_number;
use crate::proxy::model::Key;
use crate::proxy::tables::{address_key, within};

/// In the [`quarantine`], whose keys are namespaces.
pub const COMPONENT: &str = "network-policy";
/// What the policies of one namespace may cost a node, in set elements. Rules beyond it allow nothing; pods stay isolated.
const NAMESPACE_BUDGET: usize = 400_000;
/// The cost of an nftables rule and of a set, in set elements.
const RULE_COST: usize = 20;
const SET_COST: usize = 100;
/// So many tests of a pod against a short selector cost as much as a set element.
const TESTS_PER_ELEMENT: usize = 100;
/// Names of chains have at most 255 bytes; namespace and name of a policy can have more.
const READABLE_NAME_MAX: usize = 200;

/// A condition, and the family that it is limited to.
type Match = (Option<Family>, Vec<Expr>);

/// The table, and the namespaces that exceed their budget.
pub fn plan(
    config: &NetworkConfig,
    policies: &BTreeMap<Key, Policy>,
    directory: &Directory,
    inherited: Inherited<'_>,
) -> (Ruleset, BTreeSet<String>) {
    let mut closed = BTreeSet::new();
    for namespace in quarantine::set_aside(COMPONENT) {
        if !directory.local().any(|pod| pod.key.namespace == namespace) {
            Work { component: COMPONENT, key: &namespace }.check(String::new);
        }
    }
    loop {
        match plan_without(&closed, config, policies, directory, inherited) {
            Ok(planned) => return planned,
            Err(Abandoned(namespace)) => closed.insert(namespace),
        };
    }
}

/// The work for this namespace has ended halfway, so the table has to be planned again.
struct Abandoned(String);

/// The policies of `closed` namespaces isolate their pods and allow nothing.
fn plan_without(
    closed: &BTreeSet<String>,
    config: &NetworkConfig,
    policies: &BTreeMap<Key, Policy>,
    directory: &Directory,
    inherited: Inherited<'_>,
) -> Result<(Ruleset, BTreeSet<String>), Abandoned> {
    let ruleset = base::ruleset(config);
    let mut planner = Planner { config, directory, inherited, ruleset, cost: 0 };
    // The proxy's source address is not ours to choose on another network.
    if !directory.has_cni() {
        super::proxies::add_chains(&mut planner.ruleset, config, directory.own_proxy());
    }
    let mut pods: Vec<&LocalPod> = directory.local().collect();
    pods.order_by_key(|pod| &pod.key);
    let mut over_budget = BTreeSet::new();
    for pods in pods.chunk_by(|a, b| a.key.namespace == b.key.namespace) {
        let first = Key { namespace: pods[0].key.namespace.clone(), name: String::new() };
        let own = policies.range(&first..).take_while(|(key, _)| key.namespace == first.namespace);
        let work = Work { component: COMPONENT, key: &first.namespace };
        let version = || quarantine::digest((format!("{:?}", own.clone().collect::<Vec<_>>()), pods.len()));
        let is_closed = closed.contains(&first.namespace) || work.check(version) != Verdict::Admitted;
        planner.cost = if is_closed { NAMESPACE_BUDGET + 1 } else { 0 };
        let mut add_pods = || {
            for local in pods {
                let selecting: Vec<_> =
                    own.clone().filter(|(_, one)| one.selector.matches(&local.pod.labels)).collect();
                Direction::ALL.into_iter().for_each(|direction| planner.pod(local, direction, &selecting));
            }
        };
        if is_closed {
            add_pods();
        } else if work.attempt(Budget::OBJECT.with_objects(directory.pod_count()), &version, add_pods).is_err() {
            return Err(Abandoned(first.namespace));
        }
        if planner.is_over_budget() {
            over_budget.insert(first.namespace);
        }
    }
    Ok((planner.ruleset, over_budget))
}

struct Planner<'a> {
    config: &'a NetworkConfig,
    directory: &'a Directory,
    inherited: Inherited<'a>,
    ruleset: Ruleset,
    /// Of the current namespace so far.
    cost: usize,
}

impl Planner<'_> {
    fn is_over_budget(&self) -> bool {
        self.cost > NAMESPACE_BUDGET
    }

    fn pod(&mut self, local: &LocalPod, direction: Direction, selecting: &[(&Key, &Policy)]) {
        let isolating = selecting.iter().filter_map(|(key, policy)| Some((*key, policy.rules(direction)?)));
        let identity: String = isolating.clone().flat_map(|(key, _)| [&key.namespace, "/", &key.name, " "]).collect();
        if identity.is_empty() {
            return;
        }
        let name = format!("{}-{}", direction.name(), content_hash(&identity));
        if !self.ruleset.chains.contains_key(&name) {
            let chains = isolating.filter_map(|(key, rules)| self.policy(key, direction, rules));
            let rules = chains.map(|chain| (ANY, vec![Expr::Jump(chain)])).collect();
            self.ruleset.chains.insert(name.clone(), Chain { hook: None, rules });
        }
        if local.link.is_empty() {
            local
                .pod
                .ips
                .iter()
                .for_each(|ip| by_address::isolate(&mut self.ruleset, self.config, direction, *ip, &name));
        } else {
            base::isolate(&mut self.ruleset, direction, &local.link, name);
        }
    }

    /// The name of the chain that accepts what a policy allows.
    fn policy(&mut self, key: &Key, direction: Direction, rules: &[Rule]) -> Option<String> {
        if self.is_over_budget() {
            return None;
        }
        self.cost += RULE_COST;
        let mut name = format!("{}/{key}", direction.name());
        if name.len() > READABLE_NAME_MAX {
            name = format!("{name:.READABLE_NAME_MAX$}/{}", content_hash(&name));
        }
        if !self.ruleset.chains.contains_key(&name) {
            let rules = rules.iter().flat_map(|rule| self.rule(direction, rule)).collect();
            self.ruleset.chains.insert(name.clone(), Chain { hook: None, rules });
        }
        Some(name)
    }

    /// Peers and ports are sets, so the number of statements does not depend on how many a rule lists.
    fn rule(&mut self, direction: Direction, rule: &Rule) -> Vec<Statement> {
        budget::checkpoint();
        let mut statements = Vec::new();
        if self.is_over_budget() {
            return statements;
        }
        let everything = || vec![(None, Vec::new())];
        let peers = rule.peers.as_ref().map_or_else(everything, |peers| self.peers(direction, peers));
        let ports = rule.ports.as_ref().map_or_else(everything, |ports| self.ports(ports));
        for (peer_family, peer) in &peers {
            for (port_family, port) in &ports {
                let both = [peer, port, &[Expr::Accept][..]].concat();
                match (*peer_family, *port_family) {
                    (Some(one), Some(other)) if one != other => {}
                    (Some(family), _) | (_, Some(family)) => statements.push(of_family(family, both)),
                    (None, None) => statements.push((ANY, both)),
                }
            }
        }
        self.cost += RULE_COST * statements.len();
        statements
    }

    fn peers(&mut self, direction: Direction, peers: &Peers) -> Vec<Match> {
        let which = if direction == Direction::Ingress { Address::Source } else { Address::Destination };
        let mut matches = self.group(peers.pods.as_ref(), &|_| vec![Expr::Address(which, 0)]);
        for (family, ranges) in &peers.blocks {
            let name = set_name(&format!("blocks-{}", content_hash(&format!("{ranges:?}"))), *family);
            let lookup = self.intervals(name, *family, &[KeyType::Address], family.address_len(), ranges);
            matches.push((Some(*family), vec![Expr::Address(which, 0), lookup]));
            // Elsewhere the cluster DNS is a pod, so a block that includes all pods includes it.
            let pods = self.config.cluster_cidrs.iter().find(|cidr| Family::of(cidr.addr()) == *family);
            if direction == Direction::Egress && pods.is_some_and(|pods| ranges.covers(Ranges::bounds(*pods))) {
                let dns = self.config.cluster_dns.iter().filter(|ip| Family::of(**ip) == *family);
                matches.extend(dns.map(|&ip| (Some(*family), within(which, ip.into(), true))));
            }
        }
        matches
    }

    fn ports(&mut self, ports: &Ports) -> Vec<Match> {
        let mut matches = self.group(ports.named.as_ref(), &|family| address_key(family).0);
        for (protocol, ranges) in &ports.numbered {
            let test = match *ranges.as_slice() {
                [(first, last)] if first == last => Expr::Equal(0, (first as u16).to_be_bytes().to_vec()),
                _ => {
                    let name = format!("ports-{}", content_hash(&format!("{ranges:?}")));
                    self.intervals(name, ANY, &[KeyType::Port], size_of::<u16>(), ranges)
                }
            };
            let protocol = Expr::Equal(0, vec![protocol_number(*protocol)]);
            matches.push((None, vec![Expr::L4Proto(0), protocol, Expr::DestinationPort(0), test]));
        }
        matches
    }

    /// Adds the sets of a group; returns for each family the lookup of the key that `load` puts in register 0.
    fn group(&mut self, group: Option<&Arc<Group>>, load: &dyn Fn(Family) -> Vec<Expr>) -> Vec<Match> {
        let Some(group) = group else { return Vec::new() };
        if !self.ruleset.groups.contains_key(&group.name) {
            self.cost += group.weight.saturating_mul(self.directory.pod_count()) / TESTS_PER_ELEMENT;
            if self.is_over_budget() {
                return Vec::new();
            }
            let membership = self.directory.membership(group, self.inherited);
            self.cost += SET_COST + membership.members.len();
            self.ruleset.groups.insert(group.name.clone(), membership);
        }
        let lookup = |family| [load(family), vec![Expr::InSet(0, set_name(&group.name, family))]].concat();
        self.ruleset.families.iter().map(|&family| (Some(family), lookup(family))).collect()
    }

    /// Adds an interval set with keys of `width` bytes; returns the lookup of register 0 in it.
    fn intervals(
        &mut self,
        name: String,
        family: Family,
        key: &'static [KeyType],
        width: usize,
        ranges: &Ranges,
    ) -> Expr {
        self.ruleset.sets.entry(name.clone()).or_insert_with(|| {
            self.cost += SET_COST + 2 * ranges.as_slice().len();
            Set { family, spec: SetSpec { key, data: SetData::Intervals }, elements: ranges.elements(width).collect() }
        });
        Expr::InSet(0, name)
    }
}
