//! The form into which all kinds of policy are translated, and the decision about one connection.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use coracle_apimachinery::json::{items, text};
use ipnet::IpNet;
use serde_json::Value;

/// A property of an endpoint that a policy can test.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Label(String),
    /// Only pods have it.
    Namespace,
    NamespaceLabel(String),
    Account,
    AccountLabel(String),
    Service,
    /// Cilium's name for a node: `host` or `remote-node`.
    Entity,
}

/// A pod or a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Endpoint {
    pub properties: BTreeMap<Key, String>,
    pub address: Option<IpAddr>,
}

/// A set of endpoints.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Match {
    All(Vec<Match>),
    Any(Vec<Match>),
    Not(Box<Match>),
    Has(Key),
    In(Key, Vec<String>),
    Contains(Key, String),
    StartsWith(Key, String),
    EndsWith(Key, String),
    Network(IpNet),
}

pub(super) const EVERYTHING: Match = Match::All(Vec::new());
pub(super) const NOTHING: Match = Match::Any(Vec::new());
pub(super) const PODS: Match = Match::Has(Key::Namespace);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Allow,
    Deny,
    /// Leaves the decision to the next tier.
    Pass,
}

/// The destination of a connection. An unknown number is 0, and an unknown name is empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Port {
    pub protocol: &'static str,
    pub number: u64,
    pub name: String,
}

/// The ports of one protocol, or of all if that is empty.
pub(super) struct Ports {
    protocol: String,
    numbers: RangeInclusive<u64>,
    name: Option<String>,
}

pub(super) struct Rule {
    pub direction: Direction,
    pub action: Action,
    pub peers: Match,
    /// Narrows the subject of the policy.
    pub subject: Match,
    /// Empty for all.
    pub ports: Vec<Ports>,
    pub excluded_ports: Vec<Ports>,
    /// The ports with Cilium's `rules.dns`. It learns the addresses for `toFQDNs` only from responses on those.
    pub inspected_ports: Vec<Ports>,
    pub has_fqdns: bool,
}

/// The orders of Calico's predefined tiers. Other plug-ins have the same sequence.
pub(super) const ADMIN_TIER: f64 = 1e3;
pub(super) const DEFAULT_TIER: f64 = 1e6;
pub(super) const BASELINE_TIER: f64 = 1e7;
/// The order that Calico gives to Kubernetes' NetworkPolicies.
pub(super) const DEFAULT_ORDER: f64 = 1e3;

pub(super) struct Policy {
    /// As the report names it.
    pub name: String,
    pub subject: Match,
    pub tier: f64,
    pub order: f64,
    /// The directions in which its tier denies what no rule matches.
    pub isolates: Vec<Direction>,
    pub rules: Vec<Rule>,
}

pub(super) struct Decision<'a> {
    pub is_allowed: bool,
    /// The last rule that matched.
    pub rule: Option<(&'a Policy, &'a Rule)>,
}

impl Endpoint {
    pub fn get(&self, key: &Key) -> Option<&str> {
        self.properties.get(key).map(String::as_str)
    }

    pub fn with(mut self, key: Key, value: &str) -> Endpoint {
        self.properties.insert(key, value.to_owned());
        self
    }

    pub fn with_labels(mut self, key: fn(String) -> Key, labels: &Value) -> Endpoint {
        for (name, value) in labels.as_object().into_iter().flatten() {
            self.properties.insert(key(name.clone()), value.as_str().unwrap_or_default().to_owned());
        }
        self
    }
}

impl Match {
    pub fn equals(key: Key, value: &str) -> Match {
        Match::In(key, vec![value.to_owned()])
    }

    pub fn negated(self) -> Match {
        Match::Not(Box::new(self))
    }

    /// The addresses in any of these ranges. Calico also accepts single addresses.
    pub fn networks<'a>(ranges: impl IntoIterator<Item = &'a Value>) -> Match {
        let parse = |range: &str| range.parse::<IpNet>().ok().or_else(|| range.parse::<IpAddr>().ok().map(IpNet::from));
        Match::Any(ranges.into_iter().filter_map(Value::as_str).filter_map(parse).map(Match::Network).collect())
    }

    /// Translates a `metav1.LabelSelector`. An absent one matches everything.
    pub fn labels(selector: &Value, key: fn(String) -> Key) -> Match {
        Match::All(requirements(selector).map(|it| it.on(key(it.key.to_owned()))).collect())
    }

    pub fn matches(&self, endpoint: &Endpoint) -> bool {
        match self {
            Match::All(parts) => parts.iter().all(|part| part.matches(endpoint)),
            Match::Any(parts) => parts.iter().any(|part| part.matches(endpoint)),
            Match::Not(inner) => !inner.matches(endpoint),
            Match::Has(key) => endpoint.get(key).is_some(),
            Match::In(key, values) => endpoint.properties.get(key).is_some_and(|value| values.contains(value)),
            Match::Contains(key, part) => endpoint.get(key).is_some_and(|value| value.contains(part.as_str())),
            Match::StartsWith(key, part) => endpoint.get(key).is_some_and(|value| value.starts_with(part.as_str())),
            Match::EndsWith(key, part) => endpoint.get(key).is_some_and(|value| value.ends_with(part.as_str())),
            Match::Network(range) => endpoint.address.is_some_and(|address| range.contains(&address)),
        }
    }

    /// Adds the properties that this requires and `pod` lacks. The result need not match.
    pub fn example(&self, mut pod: Endpoint) -> Endpoint {
        let (key, value) = match self {
            Match::All(parts) => return parts.iter().fold(pod, |pod, part| part.example(pod)),
            Match::Any(parts) => return parts.iter().take(1).fold(pod, |pod, part| part.example(pod)),
            Match::Not(_) | Match::Network(_) => return pod,
            Match::Has(key) => (key, None),
            Match::In(key, values) => (key, values.first()),
            Match::Contains(key, part) | Match::StartsWith(key, part) | Match::EndsWith(key, part) => (key, Some(part)),
        };
        pod.properties.entry(key.clone()).or_insert_with(|| value.cloned().unwrap_or_default());
        pod
    }
}

/// One condition of a label selector, whose key each kind of policy interprets in its own way.
pub(super) struct Requirement<'a> {
    pub key: &'a str,
    operator: &'a str,
    values: Vec<String>,
}

impl Requirement<'_> {
    pub fn on(&self, key: Key) -> Match {
        match self.operator {
            "In" => Match::In(key, self.values.clone()),
            "NotIn" => Match::In(key, self.values.clone()).negated(),
            "Exists" => Match::Has(key),
            "DoesNotExist" => Match::Has(key).negated(),
            _ => NOTHING,
        }
    }
}

impl Direction {
    pub const BOTH: [Direction; 2] = [Direction::Ingress, Direction::Egress];

    /// The field with its rules.
    pub fn field(self) -> &'static str {
        if self == Direction::Ingress { "ingress" } else { "egress" }
    }

    /// The field with the peers of a rule.
    pub fn preposition(self) -> &'static str {
        if self == Direction::Ingress { "from" } else { "to" }
    }

    /// Those in a list such as `policyTypes`.
    pub fn listed(types: &Value) -> Vec<Direction> {
        let names = strings(types);
        Self::BOTH.into_iter().filter(|it| names.iter().any(|name| name.eq_ignore_ascii_case(it.field()))).collect()
    }
}

impl Port {
    pub fn tcp(number: u64, name: &str) -> Port {
        Port { protocol: "TCP", number, name: name.to_owned() }
    }
}

impl Ports {
    /// `port` is a number, a name or `FIRST:LAST`. Null and 0 mean all ports.
    pub fn new(protocol: &str, port: &Value, end: &Value) -> Ports {
        let written = port.as_str().map_or_else(|| port.as_u64().unwrap_or(0).to_string(), str::to_owned);
        let (first, last) = written.split_once(':').unwrap_or((&written, &written));
        let mut ports = Ports { protocol: protocol.to_ascii_uppercase(), numbers: 0..=u64::MAX, name: None };
        match (first.parse::<u64>(), last.parse::<u64>()) {
            (Ok(0), Ok(0)) => {}
            (Ok(first), Ok(last)) => ports.numbers = first..=last.max(end.as_u64().unwrap_or(0)),
            _ => ports.name = Some(written),
        }
        ports
    }

    pub fn is_all(&self) -> bool {
        self.name.is_none() && self.numbers == (0..=u64::MAX)
    }

    pub fn example(&self) -> Port {
        let protocol = if self.protocol == "UDP" { "UDP" } else { "TCP" };
        Port { protocol, number: *self.numbers.start(), name: self.name.clone().unwrap_or_default() }
    }

    fn contains(&self, port: &Port) -> bool {
        ["", "ANY", port.protocol].contains(&self.protocol.as_str())
            && self.numbers.contains(&port.number)
            && self.name.as_ref().is_none_or(|name| *name == port.name)
    }
}

impl Rule {
    pub fn new(direction: Direction, action: Action, peers: Match, ports: Vec<Ports>) -> Rule {
        Rule {
            direction,
            action,
            peers,
            subject: EVERYTHING,
            ports,
            excluded_ports: Vec::new(),
            inspected_ports: Vec::new(),
            has_fqdns: false,
        }
    }

    pub fn inspects(&self, server: &Endpoint, port: &Port) -> bool {
        self.peers.matches(server) && self.inspected_ports.iter().any(|ports| ports.contains(port))
    }

    fn covers(&self, port: &Port) -> bool {
        let is_among = |list: &[Ports]| list.iter().any(|ports| ports.contains(port));
        (self.ports.is_empty() || is_among(&self.ports)) && !is_among(&self.excluded_ports)
    }
}

/// Decides about a connection of `pod`. `policies` are those that select it, sorted by tier and order.
pub(super) fn decide<'a>(
    policies: &[&'a Policy],
    pod: &Endpoint,
    direction: Direction,
    peer: &Endpoint,
    port: &Port,
) -> Decision<'a> {
    let applies =
        |it: &Rule| it.direction == direction && it.covers(port) && it.peers.matches(peer) && it.subject.matches(pod);
    let mut passed = None;
    for tier in policies.chunk_by(|one, other| one.tier == other.tier) {
        let rule = tier.iter().copied().find_map(|policy| Some((policy, policy.rules.iter().find(|it| applies(it))?)));
        match rule.map(|(_, rule)| rule.action) {
            Some(Action::Pass) => passed = rule,
            Some(action) => return Decision { is_allowed: action == Action::Allow, rule },
            None if tier.iter().any(|policy| policy.isolates.contains(&direction)) => {
                return Decision { is_allowed: false, rule: None };
            }
            None => {}
        }
    }
    Decision { is_allowed: true, rule: passed }
}

pub(super) fn requirements(selector: &Value) -> impl Iterator<Item = Requirement<'_>> {
    let labels = selector["matchLabels"].as_object().into_iter().flatten().map(|(key, value)| Requirement {
        key,
        operator: "In",
        values: vec![value.as_str().unwrap_or_default().to_owned()],
    });
    labels.chain(items(&selector["matchExpressions"]).map(|it| Requirement {
        key: text(it, "key"),
        operator: text(it, "operator"),
        values: strings(&it["values"]),
    }))
}

pub(super) fn strings(list: &Value) -> Vec<String> {
    items(list).filter_map(Value::as_str).map(str::to_owned).collect()
}

pub(super) fn has_items(list: &Value) -> bool {
    items(list).next().is_some()
}

/// The pods of a namespace, or of all if it is empty.
pub(super) fn within(namespace: &str) -> Match {
    if namespace.is_empty() { PODS } else { Match::equals(Key::Namespace, namespace) }
}
