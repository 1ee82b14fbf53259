//! What a Service must not say; texts and order of upstream's `ValidateService`.

use std::collections::HashSet;
use std::net::IpAddr;

use coracle_apimachinery::address::not_endpoint;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::load_balancer::SOURCE_RANGES_ANNOTATION;
use coracle_apimachinery::names::{self, port_name};
use serde_json::{Value, json};

use super::allocation::ServiceNetwork;
use super::{TOPOLOGY_HINTS, TOPOLOGY_MODE, families, has_health_check, is_balancer, is_exposed, is_headless};
use crate::address::{NO_RANGE, ambiguous_ip, ambiguous_range, check_new, unparsed};
use crate::field::Field;
use crate::network::{BALANCER_IPS, balancer_status};
use crate::selector::labels;
use crate::value::list;
use crate::{Context, internal};

const TYPES: [&str; 4] = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const ONLY_BALANCERS: &str = "may only be used when `type` is 'LoadBalancer'";
const TRAFFIC_POLICIES: [&str; 2] = ["Cluster", "Local"];

pub(super) fn create(context: &Context<'_>, new: &Value) -> ErrorList {
    match families::init(&mut new["spec"].clone(), None, &context.services.families()) {
        Ok(()) => {
            let mut errors = service(new);
            errors.extend(allocated_addresses(&new["spec"], &Value::Null, context.services));
            errors
        }
        Err(errors) => errors,
    }
}

pub(super) fn update(context: &Context<'_>, new: &Value, old: &Value) -> ErrorList {
    if context.subresource == "status" {
        let balancer = Field::new(&new["status"]["loadBalancer"], "status.loadBalancer");
        if !is_balancer(&new["spec"]) && !balancer.get("ingress").is_empty() {
            return ErrorList::from([balancer
                .get("ingress")
                .forbidden("may only be used when `spec.type` is 'LoadBalancer'")]);
        }
        return balancer_status(&balancer);
    }
    let (was, is) = (&old["spec"], &new["spec"]);
    if let Err(errors) = families::init(&mut is.clone(), Some(was), &context.services.families()) {
        return errors;
    }
    let mut errors = families::transition(is, was);
    if is_balancer(is) && is_balancer(was) && is["loadBalancerClass"] != was["loadBalancerClass"] {
        errors.push(Field::new(is, "spec").get("loadBalancerClass").invalid("may not change once set"));
    }
    if has_health_check(is) && has_health_check(was) && is["healthCheckNodePort"] != was["healthCheckNodePort"] {
        errors.push(FieldError::forbidden("spec.healthCheckNodePort", "field is immutable"));
    }
    errors.extend(service(new));
    errors.extend(allocated_addresses(is, was, context.services));
    errors
}

pub(super) fn stricter(subresource: &str, new: &Value, old: Option<&Value>) -> ErrorList {
    if subresource == "status" {
        return check_new(new, old, &[BALANCER_IPS], ambiguous_ip);
    }
    let mut errors = check_new(new, old, &["spec.clusterIPs[]", "spec.externalIPs[]"], ambiguous_ip);
    let mut stored = HashSet::new();
    if let Some(old) = old {
        each_source_range(old, &mut |_, range| _ = stored.insert(range));
    }
    each_source_range(new, &mut |field, range| {
        let faults = ambiguous_range(range).into_iter().filter(|_| !stored.contains(range));
        errors.extend(faults.map(|why| FieldError::invalid(field.to_string(), range, why)));
    });
    errors
}

/// Visits the ranges that may reach the load balancer of a Service, each with the field that upstream blames for it.
fn each_source_range<'v>(service: &'v Value, visit: &mut dyn FnMut(&Field, &'v str)) {
    let listed = Field::new(&service["spec"]["loadBalancerSourceRanges"], "spec.LoadBalancerSourceRanges");
    listed.items().for_each(|item| visit(&item, item.text().trim()));
    let annotations = Field::new(&service["metadata"]["annotations"], "metadata.annotations");
    let annotated = annotations.key(SOURCE_RANGES_ANNOTATION);
    if !listed.is_set() && !annotated.text().trim().is_empty() {
        annotated.text().split(',').for_each(|range| visit(&annotated, range.trim()));
    }
}

/// Whoever may write Services would get the traffic of others by naming their addresses: those of the pool and cluster
/// addresses are only allocated. What only nodes know is refused by their service proxies.
fn allocated_addresses(spec: &Value, old: &Value, network: &ServiceNetwork) -> ErrorList {
    let had: HashSet<Option<&str>> = list(old, "/externalIPs").iter().map(Value::as_str).collect();
    let named = list(spec, "/externalIPs").iter().enumerate().filter(|(_, ip)| !had.contains(&ip.as_str()));
    let named = named.filter_map(|(i, ip)| Some((i, ip.as_str()?, ip.as_str()?.parse::<IpAddr>().ok()?)));
    let why = |ip: IpAddr| {
        let of_pool =
            "belongs to --loadbalancer-pool: a Service of type LoadBalancer can request it with spec.loadBalancerIP";
        let of_services = "belongs to --service-cidr: a Service can request it with spec.clusterIP";
        let is_of_services = network.ranges.iter().any(|range| range.contains(&ip));
        network.load_balancer_pool.contains(ip).then_some(of_pool).or(is_of_services.then_some(of_services))
    };
    named
        .filter_map(|(i, text, ip)| Some(FieldError::invalid(format!("spec.externalIPs[{i}]"), text, why(ip)?)))
        .collect()
}

fn service(object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = Field::new(object, "");
    let (spec, annotations) = (root.get("spec"), root.get("metadata.annotations"));
    let (mode, hints) = (annotations.key(TOPOLOGY_MODE), annotations.key(TOPOLOGY_HINTS));
    if mode.is_set() && hints.is_set() && mode.value != hints.value {
        errors.push(mode.invalid(format!("must match annotations[{TOPOLOGY_HINTS}] when both are specified")));
    }
    match (spec.get("type").text(), is_headless(spec.value)) {
        ("ExternalName", _) => external_name(&spec, &mut errors),
        (kind @ ("LoadBalancer" | "NodePort"), true) => {
            errors.push(FieldError::invalid(
                "spec.clusterIPs[0]",
                "None",
                format!("may not be set to 'None' for {kind} services"),
            ));
        }
        (_, false) if spec.get("ports").is_empty() => errors.push(spec.get("ports").required("")),
        _ => {}
    }
    ports(&spec.get("ports"), &mut errors);
    errors.extend(labels(&spec.get("selector")));
    let (affinity, timeout) = (spec.get("sessionAffinity"), spec.get("sessionAffinityConfig.clientIP.timeoutSeconds"));
    affinity.check_required_one_of(&mut errors, &["ClientIP", "None"]);
    if affinity.text() == "ClientIP" && !(1..=86400).contains(&timeout.int().unwrap_or(0)) {
        errors.push(timeout.invalid("must be greater than 0 and less than 86400"));
    }
    errors.extend(families::related(spec.value));
    for ip in spec.get("externalIPs").items() {
        ip.check(&mut errors, |ip| ip.parse().map_or_else(|_| vec![unparsed(ip)], not_endpoint));
    }
    spec.get("type").check_required_one_of(&mut errors, &TYPES);
    port_conflicts(&spec, &mut errors);
    balancer(object, &spec, &annotations, &mut errors);
    traffic_policies(&spec, &mut errors);
    errors
}

fn external_name(spec: &Field, errors: &mut ErrorList) {
    for key in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
        spec.each(key, &mut |field| errors.push(field.forbidden("may not be set for ExternalName services")));
    }
    let name = spec.get("externalName");
    let relative = name.text().strip_suffix('.').unwrap_or(name.text());
    name.with(&json!(relative)).check_required(errors, names::dns1123_subdomain);
}

fn ports(ports: &Field, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for port in ports.items() {
        let (name, target) = (port.get("name"), port.get("targetPort"));
        if ports.list().len() > 1 || !name.is_empty() {
            name.check_required(errors, names::dns1123_label);
        }
        if !name.is_empty() && !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }
        port.get("port").check_port(errors);
        port.get("protocol").check_required_one_of(errors, &["SCTP", "TCP", "UDP"]);
        if target.value.is_string() {
            target.check(errors, port_name);
        } else {
            target.check_port(errors);
        }
        port.each("appProtocol", &mut |protocol| protocol.check(errors, names::qualified_name));
    }
}

fn port_conflicts(spec: &Field, errors: &mut ErrorList) {
    if let kind @ ("ClusterIP" | "ExternalName") = spec.get("type").text() {
        spec.each("ports[].nodePort", &mut |port| {
            errors.push(port.forbidden(format!("may not be used when `type` is '{kind}'")))
        });
    }
    let (ports, mut seen) = (spec.get("ports"), HashSet::new());
    for key in ["nodePort", "port"] {
        for port in ports.items() {
            let (number, protocol) = (port.get(key), port.get("protocol").text());
            if number.is_set() && !seen.insert((key, number.int(), protocol)) {
                let compared = json!({"port": number.value, "protocol": protocol});
                let blamed = if key == "port" { port.with(&compared) } else { number };
                errors.push(internal::shown_as("core.ServicePort", blamed.duplicate()));
            }
        }
    }
}

/// What only Services of type LoadBalancer have.
fn balancer(service: &Value, spec: &Field, annotations: &Field, errors: &mut ErrorList) {
    let listed = spec.get("LoadBalancerSourceRanges").with(spec.get("loadBalancerSourceRanges").value);
    let ranges = if listed.is_set() { listed } else { annotations.key(SOURCE_RANGES_ANNOTATION) };
    let forbidden =
        |field: &Field| (field.is_set() && !is_balancer(spec.value)).then(|| field.forbidden(ONLY_BALANCERS));
    errors.extend(forbidden(&ranges));
    each_source_range(service, &mut |field, range| {
        if range.parse::<ipnet::IpNet>().is_err() {
            let why = ambiguous_range(range).pop().unwrap_or_else(|| NO_RANGE.to_owned());
            errors.push(FieldError::invalid(field.to_string(), range, why));
        }
    });
    errors.extend(forbidden(&spec.get("allocateLoadBalancerNodePorts")));
    spec.each("loadBalancerClass", &mut |class| match forbidden(class) {
        Some(error) => errors.push(error),
        None => class.check(errors, names::qualified_name),
    });
}

fn traffic_policies(spec: &Field, errors: &mut ErrorList) {
    let (external, check) = (spec.get("externalTrafficPolicy"), spec.get("healthCheckNodePort"));
    if external.is_set() && !is_exposed(spec.value) {
        errors.push(external.invalid("may only be set for externally-accessible services"));
    } else {
        external.check_one_of(errors, &TRAFFIC_POLICIES);
    }
    if check.is_set() && !has_health_check(spec.value) {
        errors.push(
            check.invalid("may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'"),
        );
    }
    spec.get("internalTrafficPolicy").check_one_of(errors, &TRAFFIC_POLICIES);
    spec.get("trafficDistribution").check_one_of(errors, &["PreferClose", "PreferSameZone", "PreferSameNode"]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_takes_an_address_of_the_pool_by_external_ips() {
        let (ranges, load_balancer_pool) =
            (vec!["10.43.0.0/16".parse().unwrap()], "192.0.2.200-192.0.2.210".parse().unwrap());
        let network = ServiceNetwork { ranges, node_ports: 30000..=32767, load_balancer_pool };
        let spec = json!({"externalIPs": ["198.51.100.1", "192.0.2.205", "10.43.0.1"]});
        let faults = allocated_addresses(&spec, &Value::Null, &network);
        assert_eq!(faults.len(), 2);
        assert!(faults[1].to_string().contains("--service-cidr"), "{}", faults[1]);
        assert!(faults[0].to_string().contains("spec.externalIPs[1]"), "{}", faults[0]);
        assert!(allocated_addresses(&spec, &spec, &network).is_empty(), "what was there before stays");
    }

    #[test]
    fn ambiguous_addresses_of_a_service_are_stricter_errors() {
        let service = json!({"metadata": {"annotations": {SOURCE_RANGES_ANNOTATION: "10.0.0.0/8, 192.0.2.1/24"}},
            "spec": {"externalIPs": ["::ffff:192.0.2.1"]}, "status": {"loadBalancer": {"ingress": [{"ip": "010.0.0.1"}]}}});
        let values = |subresource: &str, old: Option<&Value>| -> Vec<String> {
            stricter(subresource, &service, old).into_iter().filter_map(|error| error.value).collect()
        };
        assert_eq!(values("", None), [r#""::ffff:192.0.2.1""#, r#""192.0.2.1/24""#]);
        assert_eq!(values("status", None), [r#""010.0.0.1""#]);
        assert!(values("", Some(&service)).is_empty());
    }

    #[test]
    fn a_name_may_begin_with_a_digit() {
        assert!(crate::service::name_faults("1st").is_empty());
    }
}
