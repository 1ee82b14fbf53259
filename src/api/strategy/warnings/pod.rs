//! Warnings about pods and pod templates.

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::field::quote;
use coracle_apimachinery::names;
use serde_json::Value;

use super::{COMPARED_MAX, Warnings, cluster, network, storage};
use crate::field::Field;
use crate::pod::profiles::{APP_ARMOR, POD_SECCOMP, SECCOMP};
use crate::pod::{POD_TERMS, each_container};

const NO_SYSCTLS: &str = "non-functional in v1.11+; use the \"sysctls\" field instead";
const NO_SECCOMP: &str = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
const ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    ("security.alpha.kubernetes.io/sysctls", NO_SYSCTLS),
    ("security.alpha.kubernetes.io/unsafe-sysctls", NO_SYSCTLS),
];
const IN_BYTES: [&str; 2] = ["memory", "ephemeral-storage"];
const POD_NAMES: &str = "Pod names and hostnames";

/// Pods: only when they are created, since little of them can be corrected later.
pub fn pod(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    if old.is_none() {
        name(new, old, "the Pod's hostname", out);
        template(new, out);
    }
}

/// PodTemplates.
pub fn pod_template(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    if is_new_generation(new, old) {
        template(&new.get("template"), out);
    }
}

/// Deployments, ReplicaSets, ReplicationControllers, Jobs and CronJobs.
pub fn workload(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    name(new, old, POD_NAMES, out);
    if !is_new_generation(new, old) {
        return;
    }
    let spec = new.get(if new.get("spec.jobTemplate").is_set() { "spec.jobTemplate.spec" } else { "spec" });
    let exceeds = |key: &str, most: i64| spec.get(key).int() > Some(most);
    if spec.get("completionMode").text() == "Indexed"
        && exceeds("completions", 100_000)
        && exceeds("parallelism", 10_000)
    {
        out.at(&spec, &"In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail");
    }
    template(&spec.get("template"), out);
}

/// DaemonSets.
pub fn daemon_set(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    let own = new.get("spec.template");
    if old.is_none_or(|old| old["spec"]["template"] != *own.value) {
        template(&own, out);
    }
}

/// StatefulSets.
pub fn stateful_set(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    workload(new, old, out);
    new.each("spec.volumeClaimTemplates[]", &mut |claim| {
        let path = if old.is_some() { claim.get("Spec") } else { *claim };
        storage::claim_spec(&path.with(claim.get("spec").value), out);
    });
    let limit = new.get("spec.revisionHistoryLimit");
    if limit.int().is_some_and(i64::is_negative) {
        out.at(&limit, &"a negative value retains all historical revisions; a value >= 0 is recommended");
    }
}

fn is_new_generation(new: &Field, old: Option<&Value>) -> bool {
    old.is_none_or(|old| old["metadata"]["generation"] != new.value["metadata"]["generation"])
}

fn name(new: &Field, old: Option<&Value>, used_in: &str, out: &mut Warnings) {
    let name = new.get("metadata.name");
    let faults = names::dns1123_label(name.text()).join(" ");
    if old.is_none() && !faults.is_empty() {
        let advice = "which can result in surprising behavior; a DNS label is recommended";
        out.at(&name, &format_args!("this is used in {used_in}, {advice}: [{faults}]"));
    }
}

/// Metadata and spec of a pod or a template.
fn template(pod: &Field, out: &mut Warnings) {
    let (spec, annotations) = (pod.get("spec"), pod.get("metadata.annotations"));
    placement(&spec, out);
    ANNOTATIONS.iter().for_each(|(key, text)| out.if_set(&annotations.key(key), text));
    storage::pod_volumes(&spec, out);
    duplicates(&spec, "hostAliases", "ip", out);
    duplicates(&spec, "imagePullSecrets", "name", out);
    for secret in spec.get("imagePullSecrets").items().filter(|secret| secret.get("name").is_empty()) {
        out.at(&secret.get("name"), &"invalid empty name \"\"");
    }
    IN_BYTES.iter().for_each(|name| out.if_fractional(&spec.get("overhead").key(name)));
    if !spec.get("securityContext.seccompProfile").is_set() {
        out.if_set(&annotations.key(POD_SECCOMP), NO_SECCOMP);
    }
    each_container(&spec, &mut |container| {
        if annotations.is_set() {
            profile_annotations(pod, container, out);
        }
        for name in IN_BYTES {
            out.if_fractional(&container.get("resources.limits").key(name));
            out.if_fractional(&container.get("resources.requests").key(name));
        }
        hidden_variables(container, out);
    });
    ports(&spec, out);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.int().is_some_and(i64::is_negative) {
        out.at(&grace, &"must be >= 0; negative values are invalid and will be treated as 1");
    }
    POD_TERMS.iter().for_each(|path| spec.each(path, &mut |term| null_selector(term, out)));
    network::addresses(&spec, "dnsConfig.nameservers[]", out);
    network::addresses(&spec, "hostAliases[].ip", out);
}

fn placement(spec: &Field, out: &mut Warnings) {
    spec.get("nodeSelector").entries().for_each(|(key, label)| cluster::node_label(&label, key, out));
    let affinity = spec.get("affinity.nodeAffinity");
    let required = "requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[].matchExpressions[].key";
    affinity.each(required, &mut |key| cluster::node_label_key(key, out));
    affinity.each("preferredDuringSchedulingIgnoredDuringExecution[].preference.matchExpressions[]", &mut |one| {
        cluster::node_label_key(&one.get("key"), out);
        for value in one.get("values").items() {
            for why in names::label_value(value.text()) {
                out.at(&value, &format_args!("{} is invalid, {why}", value.text()));
            }
        }
    });
    for constraint in spec.get("topologySpreadConstraints").items() {
        cluster::node_label_key(&constraint.get("topologyKey"), out);
        null_selector(&constraint, out);
    }
}

fn null_selector(term: &Field, out: &mut Warnings) {
    let selector = term.get("labelSelector");
    if !selector.is_set() {
        out.at(&selector, &"a null labelSelector results in matching no pod");
    }
}

fn duplicates(spec: &Field, list: &str, key: &str, out: &mut Warnings) {
    let mut seen = HashSet::new();
    for item in spec.get(list).items().filter(|item| !seen.insert(item.get(key).text())) {
        out.at(&item.get(key), &format_args!("duplicate {key} {}", quote(item.get(key).text())));
    }
}

fn profile_annotations(pod: &Field, container: &Field, out: &mut Warnings) {
    let annotations = pod.get("metadata.annotations");
    if !container.get(SECCOMP.field).is_set() {
        out.if_set(&annotations.key(&SECCOMP.key(container)), NO_SECCOMP);
    }
    let key = APP_ARMOR.key(container);
    let annotation = annotations.key(&key);
    // In a pod, unlike in a template, the container's field has been filled from the annotation by now.
    let has_field = container.get(APP_ARMOR.field).is_set() && pod.get("kind").is_empty();
    if !has_field && APP_ARMOR.parse(annotation.text()).as_ref() != Some(pod.get("spec").get(APP_ARMOR.field).value) {
        out.if_set(&annotation, "deprecated since v1.30; use the \"appArmorProfile\" field instead");
    }
}

/// A variable may be defined again to extend it: `PATH=$(PATH):/opt`.
fn hidden_variables(container: &Field, out: &mut Warnings) {
    let mut seen = HashSet::new();
    for variable in container.get("env").items().filter(|variable| !seen.insert(variable.get("name").text())) {
        let (name, value) = (variable.get("name").text(), variable.get("value").text());
        let reference = format!("$({name})");
        if value == reference || !value.contains(&reference) {
            let name = quote(name);
            out.at(
                &variable,
                &format_args!("hides previous definition of {name}, which may be dropped when using apply"),
            );
        }
    }
}

struct Port<'v> {
    path: String,
    name: &'v str,
    number: i64,
    protocol: &'v str,
    host_ip: &'v str,
    host_port: i64,
}

fn ports(spec: &Field, out: &mut Warnings) {
    let mut all = Vec::new();
    each_container(spec, &mut |container| {
        for port in container.get("ports").items().take(COMPARED_MAX - all.len()) {
            let [name, protocol, host_ip] = ["name", "protocol", "hostIP"].map(|key| port.get(key).text());
            let [number, host_port] = ["containerPort", "hostPort"].map(|key| port.get(key).int().unwrap_or(0));
            all.push(Port { path: port.to_string(), name, number, protocol, host_ip, host_port });
        }
    });
    for (index, Port { path, name, number, protocol, host_ip, host_port }) in all.iter().enumerate() {
        if !host_ip.is_empty() && *host_port == 0 {
            let fields = format!("Name:{name} HostPort:0 ContainerPort:{number} Protocol:{protocol} HostIP:{host_ip}");
            out.add(&format_args!("{path}: hostIP set without hostPort: {{{fields}}}"));
        }
        for other in all[..index].iter().filter(|other| other.number == *number && other.protocol == *protocol) {
            let relation = match other.host_port == *host_port {
                true if other.host_ip == *host_ip => "duplicate",
                _ if other.host_port == 0 || *host_port == 0 => "overlapping",
                true if other.host_ip.is_empty() || host_ip.is_empty() => "dangerously ambiguous",
                _ => continue,
            };
            out.add(&format_args!("{path}: {relation} port definition with {}", other.path));
        }
    }
    let mut named = HashMap::new();
    for Port { path, name, .. } in all.iter().filter(|port| !port.name.is_empty()) {
        let first = *named.entry(*name).or_insert(path.as_str());
        if first != path {
            let effect = "services and probes that select ports by name will use";
            out.add(&format_args!("{path}: duplicate port name {name:?} with {first}, {effect} {first}"));
        }
    }
}
