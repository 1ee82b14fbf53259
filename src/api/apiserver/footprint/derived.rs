//! What a server derives from objects. From routes and their Secrets, that is the compiled rules of the leader and of the feed, and
//! the table of its own proxy. From definitions and policies, it is their compiled expressions.
//!
//! It counts towards the total only, because namespaces have limits of their own for routes.

use crate::kinds::resources::Resource;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::scan;
use std::collections::BTreeSet;

/// The entries of a route in the indexes of each compiler and of the feed.
const ROUTE: u64 = 8 << 10;
/// The sites and the owner of a host name or a listener.
const HOST: u64 = 8 << 10;
/// A backend with its rules for HTTP and HTTPS.
const BACKEND: u64 = 3 << 10;
/// Each copy of a match for a host name and a parent.
const RULE: u64 = 1 << 10;
/// A route with more rules is closed.
const RULES_MAX: u64 = 10_000;
/// A regular expression of a route, with the transitions that the proxy caches.
const REGEX: u64 = 16 << 10;
/// A regular expression of a schema.
const PATTERN: u64 = 4 << 10;
/// An expression in CEL.
const EXPRESSION: u64 = 2 << 10;
/// An item of a list in an annotation.
const ITEM: u64 = 64;
/// The parts of the names of the annotations whose value each path has a copy of.
const COPIED_FOR_PATHS: [&str; 3] = ["/session-cookie", "/custom-http-errors", "/rewrite-target"];
/// The keys of a Secret with certificates and passwords for routes.
const KEYS: [&str; 8] =
    ["tls.crt", "tls.key", "coracle-previous.crt", "coracle-previous.key", "ca.crt", "tls.ca", "auth", "users"];
/// The copies of such a value: the server's, the proxy's, and the passing ones of a node that saves its routes.
const COPIES: u64 = 2;
/// The least that a Secret or ConfigMap of a route counts.
const SECRET_MIN: u64 = 12 << 10;
/// The most that a Secret with a usual certificate counts.
pub const SECRET_USUAL: u64 = 48 << 10;

/// The bytes that are derived from a stored object if it is in use. The use of a Secret is guessed from its keys.
pub fn weigh(resource: &Resource, json: &[u8]) -> u64 {
    let weigh: fn(&str) -> u64 = match (&*resource.group, &*resource.kind) {
        ("", "Secret") => secret,
        ("networking.k8s.io", "Ingress") => ingress,
        ("gateway.networking.k8s.io", "Gateway") => gateway,
        ("gateway.networking.k8s.io", "HTTPRoute" | "GRPCRoute" | "TLSRoute") => gateway_route,
        ("traefik.io" | "traefik.containo.us", "IngressRoute" | "IngressRouteTCP") => traefik_route,
        ("apiextensions.k8s.io", _) => definition,
        ("admissionregistration.k8s.io", _) => policy,
        _ => return 0,
    };
    std::str::from_utf8(json).map_or(0, weigh)
}

/// The same for a Secret or ConfigMap that routes name, and of which so many hosts have their own copy.
pub fn named(json: &[u8], hosts: u64) -> u64 {
    data(json).max(SECRET_MIN) + hosts * data(json)
}

/// The copies of all data of a Secret or ConfigMap.
pub fn data(json: &[u8]) -> u64 {
    COPIES * scan::find(json, &["data"]).map_or(0, <[u8]>::len) as u64
}

fn secret(json: &str) -> u64 {
    let read = scan::entries(member(json, &["data"])).filter(|(key, _)| KEYS.contains(&key.trim_matches('"')));
    match read.map(|(_, value)| value.len() as u64).sum::<u64>() {
        0 => 0,
        length => (COPIES * length).max(SECRET_MIN),
    }
}

fn ingress(json: &str) -> u64 {
    let (mut hosts, mut paths, mut regexes) = (BTreeSet::new(), 0_u64, 0_u64);
    for rule in scan::items(member(json, &["spec", "rules"])) {
        hosts.insert(member(rule, &["host"]));
        for path in scan::items(member(rule, &["http", "paths"])) {
            paths += 1;
            regexes += u64::from(member(path, &["path"]).contains(['(', '[', '*', '+', '?', '{', '$']));
        }
    }
    for entry in scan::items(member(json, &["spec", "tls"])) {
        hosts.extend(scan::items(member(entry, &["hosts"])));
    }
    let hosts = hosts.len().max(1) as u64;
    if !member(json, &["spec", "defaultBackend"]).is_empty() {
        paths += hosts;
    }
    let annotation = |(key, value): (&str, &str)| {
        let copies = if COPIED_FOR_PATHS.iter().any(|part| key.contains(part)) {
            paths
        } else if key.contains("/auth-") {
            // The server of `auth-url` can differ for each host.
            hosts
        } else {
            u64::from(key.contains("ingress.kubernetes.io/"))
        };
        copies * (2 * value.len() as u64 + ITEM * count(value, ","))
    };
    let annotations: u64 = scan::entries(member(json, &["metadata", "annotations"])).map(annotation).sum();
    ROUTE + hosts * HOST + paths * BACKEND + regexes * REGEX + annotations
}

fn gateway(json: &str) -> u64 {
    ROUTE + HOST * at_least_one(json, &["spec", "listeners"])
}

fn gateway_route(json: &str) -> u64 {
    let hosts = at_least_one(json, &["spec", "hostnames"]);
    let copies = hosts * at_least_one(json, &["spec", "parentRefs"]);
    let (mut backends, mut matches, mut bytes) = (0_u64, 0_u64, 0_u64);
    for rule in scan::items(member(json, &["spec", "rules"])) {
        backends += at_least_one(rule, &["backendRefs"]);
        matches += at_least_one(rule, &["matches"]);
        bytes += member(rule, &["matches"]).len() as u64;
    }
    let rules = (copies * matches).min(RULES_MAX) * (RULE + 2 * bytes / matches.max(1));
    ROUTE + hosts * HOST + backends * BACKEND + rules + REGEX * count(member(json, &["spec"]), "RegularExpression")
}

fn traefik_route(json: &str) -> u64 {
    let (mut hosts, mut weight) = (BTreeSet::new(), ROUTE);
    for route in scan::items(member(json, &["spec", "routes"])) {
        let expression = member(route, &["match"]);
        // Its arguments are between backticks or escaped quotes.
        let arguments = expression.split(['`', '\\']).skip(1).step_by(2);
        let own = Vec::from_iter(arguments.filter(|argument| !argument.trim_start_matches('"').starts_with('/')));
        weight += at_least_one(route, &["services"]) * BACKEND + own.len().max(1) as u64 * RULE;
        weight += REGEX * count(expression, "Regexp");
        hosts.extend(own);
    }
    weight + hosts.len().max(1) as u64 * HOST
}

fn definition(json: &str) -> u64 {
    // Equal patterns are compiled once, and generated schemas repeat a few of them hundreds of times.
    let values = json.split(r#""pattern":"#).skip(1).filter(|rest| rest.starts_with('"'));
    let patterns: BTreeSet<_> = values.filter_map(|rest| rest.get(..scan::skip_value(rest.as_bytes(), 0)?)).gather();
    PATTERN * patterns.len() as u64 + EXPRESSION * count(json, r#""rule":""#)
}

fn policy(json: &str) -> u64 {
    EXPRESSION * count(json, r#""expression":""#)
}

/// The raw JSON at `path`, or nothing.
pub fn member<'a>(json: &'a str, path: &[&str]) -> &'a str {
    scan::find_str(json, path).unwrap_or_default()
}

/// The length of the list at `path`. An empty one stands for a default.
pub fn at_least_one(json: &str, path: &[&str]) -> u64 {
    scan::items(member(json, path)).count().max(1) as u64
}

fn count(text: &str, part: &str) -> u64 {
    text.matches(part).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn an_ingress_counts_each_host_once_and_each_path() {
        let rule = |host: &str| json!({"host": host, "http": {"paths": [{"path": "/"}, {"path": "/a(.*)"}]}});
        let spec = json!({"rules": [rule("a"), rule("a"), rule("b")], "tls": [{"hosts": ["b", "c"]}]});
        let plain = ROUTE + 3 * HOST + 6 * BACKEND + 3 * REGEX;
        assert_eq!(ingress(&json!({"spec": spec}).to_string()), plain);
        for (key, copies) in [("cors-allow-headers", 1), ("auth-response-headers", 3), ("session-cookie-name", 6)] {
            let annotations = json!({format!("nginx.ingress.kubernetes.io/{key}"): "a,b", "note": "a,b"});
            let annotated = json!({"metadata": {"annotations": annotations}, "spec": spec});
            assert_eq!(ingress(&annotated.to_string()), plain + copies * (10 + ITEM), "{key}");
        }
    }

    #[test]
    fn the_matches_of_a_gateway_route_count_for_each_host_and_parent() {
        let weight = |hosts: usize, parents: usize| {
            let spec =
                json!({"hostnames": vec!["h"; hosts], "parentRefs": vec![json!({}); parents], "rules": [{}, {}]});
            gateway_route(&json!({"spec": spec}).to_string()) - hosts as u64 * HOST
        };
        assert_eq!(weight(4, 3) - weight(1, 1), 2 * 11 * RULE);
    }

    #[test]
    fn the_hosts_of_an_ingress_route_are_read_from_its_expressions() {
        let routes = ["Host(`a`) && PathPrefix(`/x`)", "Host(`a`, `b`) || Host(\"c\") && Path(\"/y\")"];
        let routes: Value = routes.into_iter().map(|text| json!({"match": text})).collect();
        let weight = traefik_route(&json!({"spec": {"routes": routes}}).to_string());
        assert_eq!(weight, ROUTE + 3 * HOST + 2 * BACKEND + 4 * RULE);
    }

    #[test]
    fn the_expressions_of_a_schema_count_but_not_fields_of_the_same_name() {
        let field =
            json!({"pattern": "a+", "description": r#""rule":"a""#, "x-kubernetes-validations": [{"rule": "true"}]});
        assert_eq!(definition(&json!({"properties": {"pattern": field}}).to_string()), PATTERN + EXPRESSION);
    }

    #[test]
    fn equal_patterns_of_a_definition_count_once() {
        let fields = ["\"a", "\"b", "\"a"].map(|pattern| json!({"pattern": pattern}));
        assert_eq!(definition(&json!({"anyOf": fields}).to_string()), 2 * PATTERN);
    }

    #[test]
    fn only_the_keys_that_routes_read_count_of_a_secret() {
        let with = |key: &str, length: usize| secret(&json!({"data": {key: "A".repeat(length)}}).to_string());
        assert_eq!(with("release", 100_000), 0);
        assert_eq!(with("tls.crt", 4), SECRET_MIN);
        assert_eq!(with("tls.crt", 99_998), COPIES * 100_000);
    }
}
