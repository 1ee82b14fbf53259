//! Translates Calico's NetworkPolicies and GlobalNetworkPolicies.

use coracle_apimachinery::json::{items, text};
use serde_json::Value;

use super::calico_selector::{SelectorError, parse};
use super::model::{
    Action, DEFAULT_TIER, Direction, Key, Match, NOTHING, PODS, Policy, Ports, Rule, has_items, strings, within,
};
use crate::check::{describe, name_of};

const NAME: &str = "projectcalico.org/name";

/// Two API groups have a kind NetworkPolicy.
pub(super) fn name(object: &Value) -> String {
    format!("Calico {}", describe(object))
}

/// `tier` is the specification of the policy's Tier, or null.
pub(super) fn policy(object: &Value, tier: &Value) -> Result<Policy, SelectorError> {
    let spec = &object["spec"];
    let namespace = name_of(object).0;
    let mut directions = Direction::listed(&spec["types"]);
    if directions.is_empty() {
        directions.extend(Direction::BOTH.into_iter().filter(|it| has_items(&spec[it.field()])));
    }
    if directions.is_empty() {
        directions.push(Direction::Ingress);
    }
    let mut rules = Vec::new();
    for &direction in &directions {
        for written in items(&spec[direction.field()]) {
            rules.extend(rule(written, direction, namespace)?);
        }
    }
    let is_for_hosts = spec["preDNAT"] == true || spec["doNotTrack"] == true;
    let subject = Match::All(vec![
        if is_for_hosts { NOTHING } else { within(namespace) },
        parse(text(spec, "selector"), pod_key)?,
        parse(text(spec, "namespaceSelector"), namespace_key)?,
        parse(text(spec, "serviceAccountSelector"), account_key)?,
    ]);
    let is_default = tier.is_null() || text(spec, "tier") == "default";
    Ok(Policy {
        name: name(object),
        subject,
        tier: if is_default { DEFAULT_TIER } else { order(tier) },
        order: order(spec),
        isolates: if tier["defaultAction"] == "Pass" { Vec::new() } else { directions },
        rules,
    })
}

fn order(spec: &Value) -> f64 {
    spec["order"].as_f64().unwrap_or(f64::INFINITY)
}

/// None for a rule that only logs.
fn rule(rule: &Value, direction: Direction, namespace: &str) -> Result<Option<Rule>, SelectorError> {
    let action = match text(rule, "action") {
        "Allow" => Action::Allow,
        "Deny" => Action::Deny,
        "Pass" => Action::Pass,
        _ => return Ok(None),
    };
    let listed = |field: &str| -> Vec<Ports> {
        items(&rule["destination"][field]).map(|port| ports_of(&rule["protocol"], port)).collect()
    };
    let mut ports = listed("ports");
    if ports.is_empty() {
        ports.push(ports_of(&rule["protocol"], &Value::Null));
    }
    let mut excluded_ports = listed("notPorts");
    excluded_ports.extend(rule.get("notProtocol").map(|protocol| ports_of(protocol, &Value::Null)));
    let source = entity(&rule["source"], namespace)?;
    let destination = entity(&rule["destination"], namespace)?;
    Ok(Some(match direction {
        Direction::Ingress => {
            Rule { subject: destination, excluded_ports, ..Rule::new(direction, action, source, ports) }
        }
        Direction::Egress => {
            Rule { subject: source, excluded_ports, ..Rule::new(direction, action, destination, ports) }
        }
    }))
}

fn ports_of(protocol: &Value, port: &Value) -> Ports {
    let name = match protocol.as_u64() {
        Some(6) => "TCP",
        Some(17) => "UDP",
        Some(_) => "other",
        None => protocol.as_str().unwrap_or_default(),
    };
    Ports::new(name, port, &Value::Null)
}

/// One side of a rule. All its fields must match.
fn entity(entity: &Value, namespace: &str) -> Result<Match, SelectorError> {
    let mut parts = vec![Match::networks(items(&entity["notNets"])).negated()];
    if has_items(&entity["nets"]) {
        parts.push(Match::networks(items(&entity["nets"])));
    }
    if let Some(service) = entity.get("services") {
        parts.push(within(service["namespace"].as_str().unwrap_or(namespace)));
        parts.push(Match::equals(Key::Service, text(service, "name")));
    }
    let has = |field: &str| !text(entity, field).is_empty();
    let accounts = &entity["serviceAccounts"];
    if has("namespaceSelector") {
        parts.extend([PODS, parse(text(entity, "namespaceSelector"), namespace_key)?]);
    } else if has("selector") || accounts.is_object() || (has("notSelector") && !namespace.is_empty()) {
        parts.push(within(namespace));
    }
    parts.push(parse(text(entity, "selector"), pod_key)?);
    if has("notSelector") {
        parts.push(Match::All(vec![PODS, parse(text(entity, "notSelector"), pod_key)?]).negated());
    }
    parts.push(parse(text(accounts, "selector"), account_key)?);
    if has_items(&accounts["names"]) {
        parts.push(Match::In(Key::Account, strings(&accounts["names"])));
    }
    Ok(Match::All(parts))
}

fn pod_key(name: String) -> Key {
    match name.as_str() {
        "projectcalico.org/namespace" => Key::Namespace,
        "projectcalico.org/serviceaccount" => Key::Account,
        _ => Key::Label(name),
    }
}

fn namespace_key(name: String) -> Key {
    if name == NAME { Key::Namespace } else { Key::NamespaceLabel(name) }
}

fn account_key(name: String) -> Key {
    if name == NAME { Key::Account } else { Key::AccountLabel(name) }
}
