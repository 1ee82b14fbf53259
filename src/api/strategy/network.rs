//! Ingresses, IngressClasses and NetworkPolicies.

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;

use super::address::{
    ambiguous_ip, ambiguous_range, check_new, ip_faults, parse_ip, parse_range, range_faults, texts_at,
};
use super::field::Field;
use super::selector::label_selector;
use super::{Context, Strategy, declarative, fixed, service, warnings};

/// What named the class of an Ingress before `spec.ingressClassName`.
pub(crate) const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const CONTROLLER_MAX: usize = 250;
const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];
/// Where an Ingress or a Service has the addresses of its load balancer.
pub(crate) const BALANCER_IPS: &str = "status.loadBalancer.ingress[].ip";
/// Where a NetworkPolicy has ranges.
const POLICY_RANGES: [&str; 4] = [
    "spec.ingress[].from[].ipBlock.cidr",
    "spec.ingress[].from[].ipBlock.except[]",
    "spec.egress[].to[].ipBlock.cidr",
    "spec.egress[].to[].ipBlock.except[]",
];

/// Ingresses.
pub static INGRESS: Strategy = Strategy {
    warnings: warnings::network::ingress,
    status_warnings: warnings::network::load_balancer,
    validate_create: |_, new| {
        let root = Field::new(new, "");
        let mut errors = ingress(&root.get("spec"), None);
        let (annotations, class) = (root.get("metadata.annotations"), root.get("spec.ingressClassName"));
        let annotated = annotations.key(CLASS_ANNOTATION);
        if annotated.is_set() && class.is_set() && annotated.text() != class.text() {
            let why = "must match `ingressClassName` when both are specified";
            errors.push(FieldError::invalid(format!("annotations.{CLASS_ANNOTATION}"), annotated.text(), why));
        }
        errors
    },
    validate_update: |context, new, old| match context.subresource {
        "" => ingress(&Field::new(new, "").get("spec"), Some(&Field::new(old, "").get("spec"))),
        _ => balancer_status(&Field::new(new, "").get("status.loadBalancer")),
    },
    stricter: |_, new, old| check_new(new, old, &[BALANCER_IPS], ambiguous_ip),
    generation: true,
    ..Strategy::DEFAULT
};

fn ingress(spec: &Field, old: Option<&Field>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (backend, rules) = (spec.get("defaultBackend"), spec.get("rules"));
    if rules.is_empty() && !backend.is_set() {
        let why = "either `defaultBackend` or `rules` must be specified";
        errors.push(FieldError::invalid(spec.to_string(), Value::Null, why));
    }
    if backend.is_set() {
        ingress_backend(&backend, &mut errors);
    }
    // What older versions let through may stay.
    let was_lax = old.is_some_and(|old| {
        old.get("rules").items().any(|rule| {
            let mut errors = ErrorList::new();
            ingress_paths(&rule.get("http"), &mut errors);
            rule.get("host").text().contains('*') && !errors.is_empty()
        })
    });
    for rule in rules.items() {
        let host = rule.get("host");
        if parse_ip(host.text()).is_some() {
            errors.push(host.invalid("must be a DNS name, not an IP address"));
        }
        host.check_set(&mut errors, host_faults);
        if !(was_lax && host.text().contains('*')) {
            ingress_paths(&rule.get("http"), &mut errors);
        }
    }
    let has_odd_secret = |tls: &Field| !names::dns1123_subdomain(tls.get("secretName").text()).is_empty();
    let had_odd_secrets = old
        .is_some_and(|old| old.get("tls").items().any(|tls| !tls.get("secretName").is_empty() && has_odd_secret(&tls)));
    for tls in spec.get("tls").items() {
        tls.get("hosts").items().for_each(|host| host.check(&mut errors, host_faults));
        if !had_odd_secrets {
            tls.get("secretName").check_set(&mut errors, names::dns1123_subdomain);
        }
    }
    let class = spec.get("ingressClassName");
    if class.is_set() {
        class.check(&mut errors, names::dns1123_subdomain);
    }
    errors
}

fn host_faults(host: &str) -> Vec<String> {
    if host.contains('*') { names::wildcard_subdomain(host) } else { names::dns1123_subdomain(host) }
}

fn ingress_paths(http: &Field, errors: &mut ErrorList) {
    if !http.is_set() {
        return;
    }
    let paths = http.get("paths");
    if paths.is_empty() {
        errors.push(paths.required(""));
    }
    for one in paths.items() {
        let (path, kind) = (one.get("path"), one.get("pathType"));
        if !kind.is_set() {
            errors.push(kind.required("pathType must be specified"));
            continue;
        }
        let is_absolute = path.text().starts_with('/');
        match kind.text() {
            "Exact" | "Prefix" => {
                if !is_absolute {
                    errors.push(path.invalid("must be an absolute path"));
                }
                let within = ["//", "/./", "/../", "%2f", "%2F"].into_iter().filter(|part| path.text().contains(part));
                errors.extend(within.map(|part| path.invalid(format!("must not contain '{part}'"))));
                let ends = ["/..", "/."].into_iter().filter(|end| path.text().ends_with(end));
                errors.extend(ends.map(|end| path.invalid(format!("cannot end with '{end}'"))));
            }
            "ImplementationSpecific" if path.is_empty() || is_absolute => {}
            "ImplementationSpecific" => errors.push(path.invalid("must be an absolute path")),
            _ => errors.push(kind.not_supported(&["Exact", "ImplementationSpecific", "Prefix"])),
        }
        ingress_backend(&one.get("backend"), errors);
    }
}

fn ingress_backend(backend: &Field, errors: &mut ErrorList) {
    let refuse = |why: &str| FieldError::invalid(backend.to_string(), "", why);
    let (resource, service) = (backend.get("resource"), backend.get("service"));
    match (resource.is_set(), service.is_set()) {
        (true, true) => errors.push(refuse("cannot set both resource and service backends")),
        (true, false) => reference(&resource, errors),
        (false, false) => errors.push(refuse("resource or service backend is required")),
        (false, true) => {
            service.get("name").check_required(errors, service::name_faults);
            let (name, number) = (service.get("port.name"), service.get("port.number"));
            match (!name.is_empty(), number.int().unwrap_or(0) != 0) {
                (true, true) => errors.push(refuse("cannot set both port name & port number")),
                (true, false) => name.check(errors, names::port_name),
                (false, true) => number.check_port(errors),
                (false, false) => errors.push(backend.required("port name or number is required")),
            }
        }
    }
}

/// A `TypedLocalObjectReference`.
fn reference(reference: &Field, errors: &mut ErrorList) {
    let group = reference.get("apiGroup");
    if group.is_set() {
        group.check(errors, names::dns1123_subdomain);
    }
    for key in ["kind", "name"] {
        reference.get(key).check_required(errors, names::path_segment_name);
    }
}

/// `status.loadBalancer` of an Ingress or a Service.
pub(crate) fn balancer_status(balancer: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    for ingress in balancer.get("ingress").items() {
        let (ip, host) = (ingress.get("ip"), ingress.get("hostname"));
        ip.check_set(&mut errors, ip_faults);
        let mode = ingress.get("ipMode");
        if mode.is_set() && ip.is_empty() {
            errors.push(mode.forbidden("may not be specified when `ip` is not set"));
        } else {
            mode.check_one_of(&mut errors, &["Proxy", "VIP"]);
        }
        host.check_set(&mut errors, names::dns1123_subdomain);
        if parse_ip(host.text()).is_some() {
            errors.push(host.invalid("must be a DNS name, not an IP address"));
        }
    }
    errors
}

/// IngressClasses.
pub static INGRESS_CLASS: Strategy = Strategy {
    validate_create: |_, new| ingress_class(new),
    validate_update: |context: &Context<'_>, new, old| {
        let mut errors = fixed::changes(context, new, old);
        errors.extend(ingress_class(new));
        errors
    },
    generation: true,
    ..Strategy::DEFAULT
};

fn ingress_class(class: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = Field::new(class, "");
    let (controller, parameters) = (root.get("spec.controller"), root.get("spec.parameters"));
    if controller.text().len() > CONTROLLER_MAX {
        errors.push(FieldError::too_long("spec.controller", CONTROLLER_MAX));
    }
    errors.extend(names::domain_prefixed_path(&controller.to_string(), controller.text()));
    if !parameters.is_set() {
        return errors;
    }
    reference(&parameters, &mut errors);
    let (scope, namespace) = (parameters.get("scope"), parameters.get("namespace"));
    match scope.text() {
        _ if !scope.is_set() => errors.push(scope.required("")),
        "Namespace" if !namespace.is_set() => {
            errors.push(namespace.required("`parameters.scope` is set to 'Namespace'"));
        }
        "Namespace" => namespace.check(&mut errors, names::dns1123_label),
        "Cluster" if namespace.is_set() => {
            errors.push(namespace.forbidden("`parameters.scope` is set to 'Cluster'"));
        }
        "Cluster" => {}
        _ => errors.push(scope.not_supported(&["Cluster", "Namespace"])),
    }
    declarative::missing_last(errors, &["parameters.kind", "parameters.name"])
}

/// NetworkPolicies.
pub static POLICY: Strategy = Strategy {
    warnings: warnings::network::policy,
    validate_create: |_, new| policy(new, None),
    validate_update: |_, new, old| policy(new, Some(old)),
    stricter: |_, new, old| check_new(new, old, &POLICY_RANGES, ambiguous_range),
    generation: true,
    ..Strategy::DEFAULT
};

fn policy(new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = Field::new(new, "");
    let spec = root.get("spec");
    // The ranges that it names already stay valid.
    let known = texts_at(old, &POLICY_RANGES);
    errors.extend(label_selector(&spec.get("podSelector")));
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for rule in spec.get(direction).items() {
            rule.get("ports").items().for_each(|port| policy_port(&port, &mut errors));
            rule.get(peers).items().for_each(|one| peer(&one, &known, &mut errors));
        }
    }
    let types = spec.get("policyTypes");
    if types.list().len() > 2 {
        errors.push(types.invalid("may not specify more than two policyTypes"));
    } else {
        types.items().for_each(|one| one.check_one_of(&mut errors, &["Ingress", "Egress"]));
    }
    declarative::missing_last(errors, &["ipBlock.cidr"])
}

fn policy_port(port: &Field, errors: &mut ErrorList) {
    let (number, end) = (port.get("port"), port.get("endPort"));
    port.get("protocol").check_one_of(errors, &PROTOCOLS);
    match (number.int(), end.int()) {
        (Some(first), last) => {
            number.check_port(errors);
            if let Some(last) = last {
                if last < first {
                    errors.push(end.invalid("must be greater than or equal to `port`"));
                }
                end.check_port(errors);
            }
        }
        (None, last) => {
            if last.is_some() {
                let why = if number.is_set() { "is non-numeric" } else { "is not specified" };
                errors.push(end.invalid(format!("may not be specified when `port` {why}")));
            }
            if number.is_set() {
                number.check(errors, names::port_name);
            }
        }
    }
}

fn peer(peer: &Field, known: &HashSet<&str>, errors: &mut ErrorList) {
    let block = peer.get("ipBlock");
    let selectors = ["podSelector", "namespaceSelector"].into_iter().filter(|key| peer.get(key).is_set());
    let mut count = 0;
    for key in selectors {
        count += 1;
        errors.extend(label_selector(&peer.get(key)));
    }
    if block.is_set() {
        ip_block(&block, known, errors);
        if count > 0 {
            errors.push(peer.forbidden("may not specify both ipBlock and another peer"));
        }
    } else if count == 0 {
        errors.push(peer.required("must specify a peer"));
    }
}

fn ip_block(block: &Field, known: &HashSet<&str>, errors: &mut ErrorList) {
    let check = |range: &Field, errors: &mut ErrorList| {
        if !known.contains(range.text()) {
            range.check(errors, range_faults);
        }
        parse_range(range.text())
    };
    let whole = block.get("cidr");
    if whole.is_empty() {
        errors.push(whole.required(""));
        return;
    }
    let Some(outer) = check(&whole, errors) else { return };
    for except in block.get("except").items() {
        let Some(inner) = check(&except, errors) else { continue };
        if !outer.contains(&inner.addr()) || outer.prefix_len() >= inner.prefix_len() {
            errors.push(except.invalid("must be a strict subset of `cidr`"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn texts(errors: ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    fn ingress_of(spec: Value) -> Vec<String> {
        texts(ingress(&Field::new(&spec, "spec"), None))
    }

    #[test]
    fn an_ingress_leads_somewhere() {
        let service = json!({"service": {"name": "web", "port": {"number": 80}}});
        let with = |path: Value| ingress_of(json!({"rules": [{"host": "a.example", "http": {"paths": [path]}}]}));
        assert!(with(json!({"path": "/", "pathType": "Prefix", "backend": service})).is_empty());
        assert_eq!(
            with(json!({"path": "/", "backend": service})),
            ["spec.rules[0].http.paths[0].pathType: Required value: pathType must be specified"]
        );
        assert_eq!(
            with(json!({"path": "/a/..", "pathType": "Exact", "backend": {"service": {"name": "web"}}})),
            [
                "spec.rules[0].http.paths[0].path: Invalid value: \"/a/..\": cannot end with '/..'",
                "spec.rules[0].http.paths[0].backend: Required value: port name or number is required"
            ]
        );
        assert_eq!(
            ingress_of(json!({})),
            ["spec: Invalid value: null: either `defaultBackend` or `rules` must be specified"]
        );
        assert!(
            ingress_of(json!({"rules": [{"host": "10.0.0.1"}]}))[0].ends_with("must be a DNS name, not an IP address")
        );
        assert!(ingress_of(json!({"rules": [{"host": "*.a.example"}]})).is_empty());
    }

    #[test]
    fn a_policy_names_peers_ports_and_ranges_that_mean_something() {
        let faults = |rule: Value| texts(policy(&json!({"spec": {"podSelector": {}, "ingress": [rule]}}), None));
        assert!(faults(json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}], "ports": [{"port": "http"}]})).is_empty());
        assert_eq!(faults(json!({"from": [{}]})), ["spec.ingress[0].from[0]: Required value: must specify a peer"]);
        assert!(
            faults(json!({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["11.0.0.0/16"]}}]}))[0]
                .ends_with("must be a strict subset of `cidr`")
        );
        assert!(
            faults(json!({"ports": [{"port": 80, "endPort": 79}]}))[0]
                .ends_with("must be greater than or equal to `port`")
        );
    }

    #[test]
    fn a_class_says_who_serves_it() {
        let faults = |spec: Value| texts(ingress_class(&json!({"spec": spec})));
        assert!(faults(json!({"controller": "example.com/ingress"})).is_empty());
        assert_eq!(faults(json!({})), ["spec.controller: Required value"]);
        let parameters = json!({"kind": "K", "name": "n", "scope": "Namespace"});
        assert_eq!(
            faults(json!({"controller": "a.b/c", "parameters": parameters})),
            ["spec.parameters.namespace: Required value: `parameters.scope` is set to 'Namespace'"]
        );
    }

    #[test]
    fn a_range_of_a_policy_with_host_bits_is_a_stricter_error() {
        let new =
            json!({"spec": {"egress": [{"to": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.1/16"]}}]}]}});
        assert!(policy(&new, None).is_empty());
        assert_eq!((POLICY.stricter)("", &new, None)[0].field, "spec.egress[0].to[0].ipBlock.except[0]");
    }

    #[test]
    fn a_backend_may_be_a_service_whose_name_begins_with_a_digit() {
        assert!(ingress_of(json!({"defaultBackend": {"service": {"name": "1st", "port": {"number": 80}}}})).is_empty());
    }
}
