//! Translates CiliumNetworkPolicies and CiliumClusterwideNetworkPolicies.

use coracle_apimachinery::json::{items, text};
use serde_json::Value;

use super::model::{
    Action, DEFAULT_ORDER, DEFAULT_TIER, Direction, EVERYTHING, Key, Match, NOTHING, PODS, Policy, Ports, Rule,
    has_items, requirements, within,
};
use crate::check::{describe, name_of};

/// Rules that deny take precedence over all that allow, so they become a policy of their own.
const SECTIONS: [(&str, Action, f64); 2] = [("Deny", Action::Deny, 0.0), ("", Action::Allow, DEFAULT_ORDER)];

pub(super) fn policies(object: &Value) -> Vec<Policy> {
    let namespace = name_of(object).0;
    let mut policies = Vec::new();
    for spec in items(&object["specs"]).chain([&object["spec"]]).filter(|it| it["endpointSelector"].is_object()) {
        for (suffix, action, order) in SECTIONS {
            let mut rules = Vec::new();
            for direction in Direction::BOTH {
                for rule in items(&spec[format!("{}{suffix}", direction.field())]) {
                    let ports = items(&rule["toPorts"]).flat_map(ports_of).collect();
                    let inspected = items(&rule["toPorts"]).filter(|it| has_items(&it["rules"]["dns"]));
                    rules.push(Rule {
                        inspected_ports: inspected.flat_map(ports_of).collect(),
                        has_fqdns: has_items(&rule["toFQDNs"]),
                        ..Rule::new(direction, action, peers(rule, direction, namespace), ports)
                    });
                }
            }
            if rules.is_empty() {
                continue;
            }
            let mut isolates: Vec<_> = rules.iter().map(|rule| rule.direction).collect();
            isolates.dedup();
            isolates.retain(|direction| spec["enableDefaultDeny"][direction.field()] != false);
            let subject = Match::All(vec![within(namespace), endpoints(&spec["endpointSelector"], namespace)]);
            policies.push(Policy { name: describe(object), subject, tier: DEFAULT_TIER, order, isolates, rules });
        }
    }
    policies
}

fn ports_of(entry: &Value) -> Vec<Ports> {
    items(&entry["ports"]).map(|it| Ports::new(text(it, "protocol"), &it["port"], &it["endPort"])).collect()
}

fn peers(rule: &Value, direction: Direction, namespace: &str) -> Match {
    if has_items(&rule["icmps"]) {
        return NOTHING;
    }
    let mut peers = Vec::new();
    for (field, list) in rule.as_object().into_iter().flatten() {
        peers.push(match field.strip_prefix(direction.preposition()) {
            None | Some("Ports" | "Requires") => continue,
            Some("Endpoints") => Match::Any(items(list).map(|it| endpoints(it, namespace)).collect()),
            Some("Entities") => Match::Any(items(list).filter_map(Value::as_str).map(entity).collect()),
            Some("Services") => Match::Any(items(list).map(service).collect()),
            Some("Nodes") => entity("remote-node"),
            // Ranges, DNS names and groups select only what is outside the cluster.
            Some(_) => NOTHING,
        });
    }
    if peers.is_empty() && has_items(&rule["toPorts"]) { EVERYTHING } else { Match::Any(peers) }
}

fn entity(name: &str) -> Match {
    match name {
        "all" | "cluster" => EVERYTHING,
        _ => Match::equals(Key::Entity, name),
    }
}

fn service(service: &Value) -> Match {
    if let Some(named) = service.get("k8sService") {
        let name = Match::equals(Key::Service, text(named, "serviceName"));
        return Match::All(vec![within(text(named, "namespace")), name]);
    }
    // The packaged Services share their identifying labels with their pods.
    let selected = &service["k8sServiceSelector"];
    Match::All(vec![Match::Has(Key::Service), endpoints(&selected["selector"], text(selected, "namespace"))])
}

/// A selector stays within the namespace of its policy, unless it mentions namespaces or entities.
fn endpoints(selector: &Value, namespace: &str) -> Match {
    let mut scope = within(namespace);
    let mut parts = Vec::new();
    for requirement in requirements(selector) {
        match requirement.key.split_once(':').unwrap_or(("any", requirement.key)) {
            ("reserved", name) => {
                // A requirement that holds without the label excludes the entity, and so selects pods.
                if !requirement.on(Key::Entity).matches(&Default::default()) {
                    return entity(name);
                }
            }
            // The cluster's own name is a setting of Cilium, so any name is taken for it.
            (_, "io.cilium.k8s.policy.cluster") => {}
            (_, name) => {
                let key = key(name);
                if matches!(key, Key::Namespace | Key::NamespaceLabel(_)) {
                    scope = PODS;
                }
                parts.push(requirement.on(key));
            }
        }
    }
    parts.push(scope);
    Match::All(parts)
}

fn key(name: &str) -> Key {
    match (name, name.strip_prefix("io.cilium.k8s.namespace.labels.")) {
        ("io.kubernetes.pod.namespace", _) => Key::Namespace,
        ("io.cilium.k8s.policy.serviceaccount", _) => Key::Account,
        (_, Some(label)) => Key::NamespaceLabel(label.to_owned()),
        (_, None) => Key::Label(name.to_owned()),
    }
}
