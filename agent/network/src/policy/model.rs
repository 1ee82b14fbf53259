//! What is kept of NetworkPolicies and pods. Whatever cannot be understood in a rule allows nothing.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use coracle_apimachinery::address::{parse_ip, parse_range};
use coracle_apimachinery::selector::{Labels, Selector};
use serde::Deserialize;
use serde_json::Value;

use super::ranges::Ranges;
use crate::Protocol;
use crate::names::content_hash;
use crate::nft::Family;

/// The JSON of a peer with one label.
const SELECTOR_BYTES: usize = 64;

/// The direction of a connection, seen from the pod that a policy selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// To the pod.
    Ingress,
    /// From the pod.
    Egress,
}

impl Direction {
    /// Both.
    pub const ALL: [Self; 2] = [Self::Ingress, Self::Egress];

    /// Its field in `spec`, and the prefix of its chains and sets.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }
}

/// A NetworkPolicy.
#[derive(Debug, PartialEq)]
pub struct Policy {
    /// `metadata.uid`.
    pub uid: String,
    /// `spec.podSelector`.
    pub selector: Selector,
    ingress: Option<Vec<Rule>>,
    egress: Option<Vec<Rule>>,
}

/// Allows connections that match both a peer and a port.
#[derive(Debug, PartialEq)]
pub struct Rule {
    /// `None` matches every address.
    pub peers: Option<Peers>,
    /// `None` matches every protocol and port.
    pub ports: Option<Ports>,
}

/// `from` or `to` of a rule.
#[derive(Debug, PartialEq)]
pub struct Peers {
    /// The entries that select pods.
    pub pods: Option<Arc<Group>>,
    /// The union of the `ipBlock`s, each without its exceptions.
    pub blocks: Vec<(Family, Ranges)>,
}

/// `ports` of a rule.
#[derive(Debug, PartialEq)]
pub struct Ports {
    /// Ports and ranges given by number.
    pub numbered: Vec<(Protocol, Ranges)>,
    /// Ports given by name, which each destination pod resolves for itself.
    pub named: Option<Arc<Group>>,
}

/// A set whose members follow the pods of the cluster.
#[derive(Debug, PartialEq)]
pub struct Group {
    /// Derived from the query alone: equal queries share a set, also across restarts.
    pub name: String,
    /// What belongs to it.
    pub query: Query,
    /// The work of testing one pod, in units of a short selector.
    pub weight: usize,
}

/// What belongs to a [`Group`].
#[derive(Debug, PartialEq)]
pub enum Query {
    /// The addresses of pods that match any of these.
    Pods(Vec<(Namespaces, Selector)>),
    /// Address, protocol and number of container ports with any of these names, which are sorted.
    Ports(Namespaces, Vec<(Protocol, String)>),
}

/// The namespaces that a query covers.
#[derive(Debug, PartialEq)]
pub enum Namespaces {
    /// That of the policy.
    Named(String),
    /// By `namespaceSelector`.
    Selected(Selector),
}

impl Namespaces {
    /// A namespace whose labels are not known yet matches the empty selector only, not `NotIn` or `DoesNotExist`.
    pub fn contains(&self, name: &str, labels: Option<&Labels>) -> bool {
        match self {
            Self::Named(own) => own == name,
            Self::Selected(selector) => selector.is_empty() || labels.is_some_and(|labels| selector.matches(labels)),
        }
    }
}

impl Policy {
    /// Reads a policy as the API serves it, with its defaults filled in.
    ///
    /// # Errors
    /// It is not JSON.
    pub fn parse(json: &[u8]) -> serde_json::Result<Self> {
        let object: Value = serde_json::from_slice(json)?;
        let (namespace, spec) = (text(&object["metadata"]["namespace"]), &object["spec"]);
        let selector = Selector::from_json(&spec["podSelector"]);
        let [ingress, egress] = Direction::ALL.map(|direction| {
            let isolates =
                list(&spec["policyTypes"]).iter().any(|one| text(one).eq_ignore_ascii_case(direction.name()));
            let rules = list(&spec[direction.name()]).iter().filter(|_| selector.is_some());
            isolates.then(|| rules.map(|rule| Rule::parse(rule, direction, namespace)).collect())
        });
        Ok(Self {
            uid: text(&object["metadata"]["uid"]).to_owned(),
            selector: selector.unwrap_or_default(),
            ingress,
            egress,
        })
    }

    /// `None` when the policy does not isolate in this direction.
    pub fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

impl Rule {
    fn parse(rule: &Value, direction: Direction, namespace: &str) -> Self {
        let (peers, destinations) = match direction {
            Direction::Ingress => (list(&rule["from"]), Some(namespace)),
            Direction::Egress => (list(&rule["to"]), None),
        };
        let ports = list(&rule["ports"]);
        Self {
            peers: (!peers.is_empty()).then(|| Peers { pods: pod_group(peers, namespace), blocks: blocks(peers) }),
            ports: (!ports.is_empty()).then(|| Ports::parse(ports, destinations)),
        }
    }
}

fn pod_group(peers: &[Value], namespace: &str) -> Option<Arc<Group>> {
    let mut identity = String::new();
    let select = |peer: &Value| {
        let (namespaces, scope) = match &peer["namespaceSelector"] {
            Value::Null if peer["podSelector"].is_null() => return None,
            Value::Null => (Namespaces::Named(namespace.to_owned()), namespace),
            selector => (Namespaces::Selected(Selector::from_json(selector)?), ""),
        };
        identity.push_str(&format!("{scope}{peer}"));
        Some((namespaces, Selector::from_json(&peer["podSelector"])?))
    };
    let selectors: Vec<_> = peers.iter().filter_map(select).collect();
    let name = format!("pods-{}", content_hash(&identity));
    (!selectors.is_empty()).then(|| {
        Arc::new(Group { name, query: Query::Pods(selectors), weight: identity.len().div_ceil(SELECTOR_BYTES) })
    })
}

fn blocks(peers: &[Value]) -> Vec<(Family, Ranges)> {
    let of_family = |family| {
        let range = |cidr| parse_range(text(cidr)).filter(|cidr| Family::of(cidr.addr()) == family).map(Ranges::bounds);
        let parts = peers.iter().filter_map(|peer| {
            let except = list(&peer["ipBlock"]["except"]).iter().map(range).collect::<Option<_>>()?;
            Some(Ranges::new(except).gaps(range(&peer["ipBlock"]["cidr"])?))
        });
        let parts: Vec<_> = parts.flatten().collect();
        (!parts.is_empty()).then(|| (family, Ranges::new(parts)))
    };
    [Family::Ip, Family::Ip6].into_iter().filter_map(of_family).collect()
}

impl Ports {
    /// `namespace` is that of all destinations, when they have only one.
    fn parse(ports: &[Value], namespace: Option<&str>) -> Self {
        let (mut numbered, mut names) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        for port in ports {
            let Some(protocol) = protocol(port) else { continue };
            let range = match &port["port"] {
                Value::String(name) => {
                    names.push((protocol, name.clone()));
                    continue;
                }
                Value::Null => Some((0, u16::MAX)),
                first => number(first).map(|first| (first, number(&port["endPort"]).unwrap_or(first))),
            };
            numbered.entry(protocol).or_default().extend(range.map(|(first, last)| (first.into(), last.into())));
        }
        let named = (!names.is_empty()).then(|| {
            let name = format!("named-ports-{}", content_hash(&format!("{namespace:?}{names:?}")));
            let scope =
                namespace.map_or(Namespaces::Selected(Selector::default()), |own| Namespaces::Named(own.into()));
            names.sort_unstable();
            Arc::new(Group { name, query: Query::Ports(scope, names), weight: 1 })
        });
        Self { numbered: numbered.into_iter().map(|(protocol, all)| (protocol, Ranges::new(all))).collect(), named }
    }
}

/// What policies need to know of a pod.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Pod {
    /// `metadata.uid`.
    pub uid: Box<str>,
    /// `metadata.labels`.
    pub labels: Labels,
    /// Empty for pods that use the node's network or have ended.
    pub ips: Box<[IpAddr]>,
    /// Container ports that have a name.
    pub ports: Box<[(Box<str>, Protocol, u16)]>,
    /// Of two pods that report one address the greater has it: not being deleted, then created later (Unix seconds).
    pub precedence: (bool, i64),
}

impl Pod {
    /// Reads a pod in the API's `view=network`; also returns the name of its node.
    ///
    /// # Errors
    /// It is not JSON.
    pub fn parse(json: &[u8]) -> serde_json::Result<(Self, String)> {
        let object: Value = serde_json::from_slice(json)?;
        let (metadata, network) = (&object["metadata"], &object["network"]);
        let port = |port: &Value| Some((text(&port["name"]).into(), protocol(port)?, number(&port["port"])?));
        let created = text(&metadata["creationTimestamp"]).parse().map_or(0, jiff::Timestamp::as_second);
        let pod = Self {
            uid: text(&metadata["uid"]).into(),
            labels: labels(&object),
            ips: list(&network["ips"]).iter().filter_map(|ip| parse_ip(text(ip))).collect(),
            ports: list(&network["ports"]).iter().filter_map(port).collect(),
            precedence: (metadata["deletionTimestamp"].is_null(), created),
        };
        Ok((pod, text(&network["nodeName"]).to_owned()))
    }
}

/// The labels of any object.
pub fn labels(object: &Value) -> Labels {
    let pairs = object["metadata"]["labels"].as_object().into_iter().flatten();
    Labels::from_pairs(pairs.map(|(key, value)| (key, text(value))))
}

fn protocol(port: &Value) -> Option<Protocol> {
    port.get("protocol").map_or(Some(Protocol::Tcp), |name| Protocol::deserialize(name).ok())
}

fn number(port: &Value) -> Option<u16> {
    port.as_u64()?.try_into().ok()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
