//! A pod's spec, in the order of upstream's `ValidatePodSpec`.

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use coracle_apimachinery::resource::{PodResources, is_huge_pages};
use serde_json::json;

use super::container::Surroundings;
use super::{affinity, container, os, security, volume};
use crate::address::{NO_ADDRESS, parse_ip};
use crate::field::Field;
use crate::node::tolerations;
use crate::resources;
use crate::selector::labels;

const SEARCHES_MAX: usize = 32;
const SEARCH_LIST_MAX: usize = 2048;
const HOSTNAME_MAX: usize = 64;

/// Checks the spec of a pod, or of a template when `pod` (its name) is none.
pub(super) fn spec(spec: &Field, pod: Option<&str>, errors: &mut ErrorList) {
    let grace = spec.get("terminationGracePeriodSeconds");
    if !grace.is_set() {
        errors.push(grace.required(""));
    }
    let claims = spec.get("resourceClaims");
    let around = Surroundings {
        volumes: volume::all(&spec.get("volumes"), pod.unwrap_or_default(), errors),
        claims: claims
            .list()
            .iter()
            .filter_map(|claim| claim["name"].as_str())
            .filter(|name| !name.is_empty())
            .collect(),
        grace: grace.int(),
        restart_policy: spec.get("restartPolicy").text(),
        host_users: *spec.get("hostUsers").value != json!(false),
        os: spec.get("os.name").text(),
    };
    resource_claims(&claims, errors);
    container::regular(&spec.get("containers"), &around, errors);
    container::init(spec, &around, errors);
    container::ephemeral(spec, &around, errors);
    pod_resources(spec, &around, errors);
    host_network(spec, pod.is_some(), errors);
    spec.get("restartPolicy").check_required_one_of(errors, &["Always", "OnFailure", "Never"]);
    let policies = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    spec.get("dnsPolicy").check_required_one_of(errors, &policies);
    errors.extend(labels(&spec.get("nodeSelector")));
    security::pod(spec, errors);
    affinity::affinity(&spec.get("affinity"), errors);
    dns_config(spec, errors);
    for gate in spec.get("readinessGates").items() {
        gate.get("conditionType").check(errors, names::qualified_name);
    }
    scheduling_gates(&spec.get("schedulingGates"), errors);
    affinity::spread(&spec.get("topologySpreadConstraints"), errors);
    os::host_processes(spec, errors);
    if !around.host_users {
        security::host_users(spec, errors);
    }
    hostname_override(spec, errors);
    spec.get("serviceAccountName").check_set(errors, names::dns1123_subdomain);
    spec.get("nodeName").check_set(errors, names::dns1123_subdomain);
    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.int().is_some_and(|seconds| !(1..=i64::from(i32::MAX)).contains(&seconds)) {
        errors.push(deadline.invalid("must be between 1 and 2147483647, inclusive"));
    }
    spec.get("hostname").check_set(errors, names::dns1123_label);
    spec.get("subdomain").check_set(errors, names::dns1123_label);
    errors.extend(tolerations(&spec.get("tolerations")));
    host_aliases(&spec.get("hostAliases"), errors);
    spec.get("priorityClassName").check_set(errors, names::dns1123_subdomain);
    let class = spec.get("runtimeClassName");
    if class.is_set() {
        class.check(errors, names::dns1123_subdomain);
    }
    spec.get("preemptionPolicy").check_one_of(errors, &["PreemptLowerPriority", "Never"]);
    let overhead = spec.get("overhead");
    let limits = json!({"limits": overhead.value});
    errors.extend(resources::requirements(&Field::new(&limits, &overhead.to_string()), false, &Default::default()));
    os::operating_system(spec, errors);
    file_references(spec, errors);
}

fn resource_claims(claims: &Field, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for claim in claims.items() {
        let (name, own, template) =
            (claim.get("name"), claim.get("resourceClaimName"), claim.get("resourceClaimTemplateName"));
        if !seen.insert(name.text()) && !name.is_empty() {
            errors.push(name.duplicate());
        } else {
            name.check_required(errors, names::dns1123_label);
        }
        match (own.is_set(), template.is_set()) {
            (true, true) => {
                let why = "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified";
                errors.push(claim.invalid(why));
            }
            (false, false) => {
                errors.push(claim.invalid("must specify one of: `resourceClaimName`, `resourceClaimTemplateName`"));
            }
            _ => {}
        }
        for name in [own, template].iter().filter(|name| name.is_set()) {
            name.check(errors, names::dns1123_subdomain);
        }
    }
}

/// `spec.resources` (KEP-2837): what the pod as a whole gets holds all of its containers.
fn pod_resources(spec: &Field, around: &Surroundings, errors: &mut ErrorList) {
    let own = spec.get("resources");
    let Some(fields) = spec.value.as_object().filter(|_| own.is_set()) else { return };
    if own.get("claims").is_set() {
        errors.push(own.get("claims").forbidden("claims may not be set for Resources at pod-level"));
    }
    errors.extend(resources::requirements(&own, true, &around.claims));
    let pod = PodResources::from_json_spec(fields);
    let huge_limits = pod.container_limits().into_iter().filter(|(name, _)| is_huge_pages(name));
    for (list, what, together) in [
        ("requests", "requests", pod.container_requests().into_iter().collect::<Vec<_>>()),
        ("limits", "limits", huge_limits.collect()),
    ] {
        let list = own.get(list);
        for (name, needed) in together {
            let amount = list.key(&name);
            if amount.quantity().is_some_and(|amount| needed > amount) {
                let why = format!("must be greater than or equal to aggregate container {what} of {needed}");
                errors.push(amount.invalid(why));
            }
        }
    }
    for (i, container) in spec.get("containers").items().enumerate() {
        for (name, limit) in container.get("resources.limits").entries() {
            let (limits, at) = (own.get("limits"), format!("{own}.containers[{i}][{name}].limits"));
            let most = limits.key(name);
            if most.quantity().is_some_and(|most| limit.quantity().is_some_and(|limit| limit > most)) {
                let why = format!("must be less than or equal to pod limits of {}", most.text());
                errors.push(FieldError::invalid(at, limit.text(), why));
            }
        }
    }
}

/// On the host's network a container's port is the host's. A template may leave that to the pods.
fn host_network(spec: &Field, is_pod: bool, errors: &mut ErrorList) {
    if !spec.get("hostNetwork").truth() {
        return;
    }
    for container in spec.get("containers").items() {
        for port in container.get("ports").items() {
            let (host, own) = (port.get("hostPort"), port.get("containerPort"));
            let number = host.int().unwrap_or(0);
            if (is_pod || number != 0) && number != own.int().unwrap_or(0) {
                let why = "must match `containerPort` when `hostNetwork` is true";
                errors.push(FieldError::invalid(host.to_string(), number, why));
            }
        }
    }
}

fn dns_config(spec: &Field, errors: &mut ErrorList) {
    let config = spec.get("dnsConfig");
    let (servers, searches) = (config.get("nameservers"), config.get("searches"));
    if spec.get("dnsPolicy").text() == "None" {
        if !config.is_set() {
            errors.push(config.required("must provide `dnsConfig` when `dnsPolicy` is None"));
            return;
        }
        if servers.is_empty() {
            errors.push(servers.required("must provide at least one DNS nameserver when `dnsPolicy` is None"));
            return;
        }
    }
    if servers.list().len() > 3 {
        errors.push(servers.invalid("must not have more than 3 nameservers"));
    }
    for server in servers.items().filter(|server| parse_ip(server.text()).is_none()) {
        errors.push(server.invalid(NO_ADDRESS));
    }
    if searches.list().len() > SEARCHES_MAX {
        errors.push(searches.invalid(format!("must not have more than {SEARCHES_MAX} search paths")));
    }
    let length: usize = searches.items().map(|search| search.text().len() + 1).sum();
    if length > SEARCH_LIST_MAX + 1 {
        let why = "must not have more than 2048 characters (including spaces) in the search list";
        errors.push(searches.invalid(why));
    }
    for search in searches.items().filter(|search| search.text() != ".") {
        let name = search.text().strip_suffix('.').unwrap_or(search.text());
        let faults = names::subdomain_with_underscores(name).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid(search.to_string(), name, why)));
    }
    for option in config.get("options").items().filter(|option| option.get("name").is_empty()) {
        errors.push(option.required("must not be empty"));
    }
}

fn scheduling_gates(gates: &Field, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for gate in gates.items() {
        let name = gate.get("name").text();
        let faults = names::qualified_name(name).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid(gate.to_string(), name, why)));
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(gate.to_string(), name));
        }
    }
}

fn hostname_override(spec: &Field, errors: &mut ErrorList) {
    let name = spec.get("hostnameOverride");
    if !name.is_set() {
        return;
    }
    for key in ["setHostnameAsFQDN", "hostNetwork"] {
        if spec.get(key).truth() {
            errors.push(name.forbidden(format!("may not be specified when {key} is true")));
        }
    }
    if name.text().len() > HOSTNAME_MAX {
        errors.push(FieldError::too_long(name.to_string(), HOSTNAME_MAX));
    }
    name.check(errors, names::dns1123_subdomain);
}

fn host_aliases(aliases: &Field, errors: &mut ErrorList) {
    for alias in aliases.items() {
        let ip = alias.get("ip");
        if parse_ip(ip.text()).is_none() {
            errors.push(FieldError::invalid(ip.to_string(), ip.text(), NO_ADDRESS));
        }
        alias.get("hostnames").items().for_each(|name| name.check(errors, names::dns1123_subdomain));
    }
}

/// Variables from files: those lie in volumes that the pod's own containers fill.
fn file_references(spec: &Field, errors: &mut ErrorList) {
    // Of several volumes with one name, the first counts.
    let volumes = spec.get("volumes").list().iter().rev();
    let volumes: HashMap<&str, _> = volumes.filter_map(|volume| Some((volume["name"].as_str()?, volume))).collect();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            for variable in container.get("env").items() {
                let reference = variable.get("valueFrom.fileKeyRef");
                let name = reference.get("volumeName");
                if !reference.is_set() {
                    continue;
                }
                match volumes.get(name.text()) {
                    None => errors.push(FieldError::not_found(name.to_string(), name.text())),
                    Some(volume) if volume["emptyDir"].is_null() => {
                        errors.push(name.invalid("referenced volume must be of type emptyDir"));
                    }
                    Some(_) => {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn texts(more: Value, pod: Option<&str>) -> Vec<String> {
        let mut value = json!({"terminationGracePeriodSeconds": 30, "restartPolicy": "Always", "dnsPolicy": "ClusterFirst",
            "containers": [{"name": "c", "image": "i", "imagePullPolicy": "Always", "terminationMessagePolicy": "File",
                "ports": [{"containerPort": 80, "protocol": "TCP"}], "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}}]});
        value.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let mut errors = ErrorList::new();
        spec(&Field::new(&value, "spec"), pod, &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_template_leaves_host_ports_to_its_pods() {
        assert!(texts(json!({}), Some("p")).is_empty());
        assert!(texts(json!({"hostNetwork": true}), None).is_empty());
        assert_eq!(
            texts(json!({"hostNetwork": true}), Some("p")),
            [
                "spec.containers[0].ports[0].hostPort: Invalid value: 0: must match `containerPort` when `hostNetwork` is true"
            ]
        );
    }

    #[test]
    fn a_pods_own_resources_hold_its_containers() {
        let own = |resources: Value| texts(json!({"resources": resources}), Some("p"));
        assert!(own(json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}})).is_empty());
        assert_eq!(
            own(json!({"requests": {"cpu": "500m"}})),
            [
                "spec.resources.requests[cpu]: Invalid value: \"500m\": must be greater than or equal to aggregate container requests of 1"
            ]
        );
        assert_eq!(
            own(json!({"limits": {"cpu": "1"}})),
            [
                "spec.resources.containers[0][cpu].limits: Invalid value: \"2\": must be less than or equal to pod limits of 1"
            ]
        );
        assert!(own(json!({"limits": {"ephemeral-storage": "1"}}))[0].contains("Unsupported value"));
    }

    #[test]
    fn names_and_addresses_of_the_pods_own_world_are_checked() {
        assert!(
            texts(json!({"hostAliases": [{"ip": "x"}]}), None)[0].starts_with("spec.hostAliases[0].ip: Invalid value")
        );
        assert!(texts(json!({"dnsPolicy": "None"}), None)[0].contains("must provide `dnsConfig`"));
        assert!(texts(json!({"dnsConfig": {"searches": ["_tcp.example", "."]}}), None).is_empty());
        assert_eq!(
            texts(json!({"schedulingGates": [{"name": "a/b"}, {"name": "a/b"}]}), None),
            ["spec.schedulingGates[1]: Duplicate value: \"a/b\""]
        );
    }
}
