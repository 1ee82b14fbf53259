//! Translates NetworkPolicies, and the admin policies of `policy.networking.k8s.io`.

use coracle_apimachinery::json::{items, text};
use serde_json::Value;

use super::model::{
    ADMIN_TIER, Action, BASELINE_TIER, DEFAULT_ORDER, DEFAULT_TIER, Direction, EVERYTHING, Key, Match, PODS, Policy,
    Ports, Rule,
};
use crate::check::{describe, name_of};

pub(super) fn network_policy(object: &Value) -> Policy {
    let spec = &object["spec"];
    let namespace = name_of(object).0;
    let isolates = Direction::listed(&spec["policyTypes"]);
    let mut rules = Vec::new();
    for &direction in &isolates {
        for rule in items(&spec[direction.field()]) {
            let peers: Vec<_> = items(&rule[direction.preposition()]).map(|it| peer(it, namespace)).collect();
            let peers = if peers.is_empty() { EVERYTHING } else { Match::Any(peers) };
            let ports = items(&rule["ports"]).map(|it| Ports::new(protocol(it), &it["port"], &it["endPort"]));
            rules.push(Rule::new(direction, Action::Allow, peers, ports.collect()));
        }
    }
    let subject = peer(spec, namespace);
    Policy { name: describe(object), subject, tier: DEFAULT_TIER, order: DEFAULT_ORDER, isolates, rules }
}

/// For AdminNetworkPolicy, BaselineAdminNetworkPolicy and their successor, ClusterNetworkPolicy.
pub(super) fn admin_policy(object: &Value) -> Policy {
    let spec = &object["spec"];
    let mut rules = Vec::new();
    for direction in Direction::BOTH {
        for rule in items(&spec[direction.field()]) {
            let action = match text(rule, "action") {
                "Allow" | "Accept" => Action::Allow,
                "Pass" => Action::Pass,
                _ => Action::Deny,
            };
            let peers = Match::Any(items(&rule[direction.preposition()]).map(admin_peer).collect());
            let ports = items(&rule["ports"]).chain(items(&rule["protocols"])).filter_map(admin_ports);
            rules.push(Rule::new(direction, action, peers, ports.collect()));
        }
    }
    let is_baseline = object["kind"] == "BaselineAdminNetworkPolicy" || spec["tier"] == "Baseline";
    Policy {
        name: describe(object),
        subject: admin_peer(&spec["subject"]),
        tier: if is_baseline { BASELINE_TIER } else { ADMIN_TIER },
        order: spec["priority"].as_f64().unwrap_or_default(),
        isolates: Vec::new(),
        rules,
    }
}

fn peer(peer: &Value, namespace: &str) -> Match {
    let block = &peer["ipBlock"];
    if block.is_object() {
        Match::All(vec![Match::networks([&block["cidr"]]), Match::networks(items(&block["except"])).negated()])
    } else if peer["namespaceSelector"].is_object() {
        pods(peer)
    } else {
        Match::All(vec![Match::equals(Key::Namespace, namespace), pods(peer)])
    }
}

fn pods(peer: &Value) -> Match {
    let namespaces = Match::labels(&peer["namespaceSelector"], Key::NamespaceLabel);
    Match::All(vec![PODS, namespaces, Match::labels(&peer["podSelector"], Key::Label)])
}

fn admin_peer(peer: &Value) -> Match {
    if peer["namespaces"].is_object() {
        Match::All(vec![PODS, Match::labels(&peer["namespaces"], Key::NamespaceLabel)])
    } else if peer["pods"].is_object() {
        pods(&peer["pods"])
    } else if peer["nodes"].is_object() {
        Match::Has(Key::Entity)
    } else {
        Match::networks(items(&peer["networks"]))
    }
}

/// The entry is a union, so it has one field.
fn admin_ports(entry: &Value) -> Option<Ports> {
    let (field, value) = entry.as_object()?.iter().next()?;
    let port = &value["destinationPort"];
    Some(match field.as_str() {
        "namedPort" | "destinationNamedPort" => Ports::new("", value, &Value::Null),
        "portNumber" => Ports::new(protocol(value), &value["port"], &Value::Null),
        "portRange" => Ports::new(protocol(value), &value["start"], &value["end"]),
        _ => Ports::new(field, port.get("number").unwrap_or(&port["range"]["start"]), &port["range"]["end"]),
    })
}

fn protocol(port: &Value) -> &str {
    port["protocol"].as_str().unwrap_or("TCP")
}
