//! The part of `coracle status` about Services whose selector finds no ready pod.

use std::collections::BTreeSet;

use coracle_apimachinery::time::epoch;
use coracle_common::problem::Problem;
use coracle_storage::objects::{ObjectError, Objects, decode, prefix};
use serde_json::Value;

use super::status::problem;

/// Seconds after which a Service should have pods, and after which these should be ready.
const CREATED: i64 = 10;
const STARTED: i64 = 60;
/// Services that are compared with the pods and workloads of their namespaces, and those that are shown.
const EXAMINED: usize = 200;
const SHOWN: usize = 10;

/// Group and plural of what makes pods, where its labels for them are, and where the wanted number is. Jobs have pods only at times.
const WORKLOADS: [(&str, &str, &str, Option<&str>); 7] = [
    ("apps", "deployments", "/spec/template", Some("/spec/replicas")),
    ("apps", "statefulsets", "/spec/template", Some("/spec/replicas")),
    ("apps", "replicasets", "/spec/template", Some("/spec/replicas")),
    ("", "replicationcontrollers", "/spec/template", Some("/spec/replicas")),
    ("apps", "daemonsets", "/spec/template", Some("/status/desiredNumberScheduled")),
    ("batch", "jobs", "/spec/template", None),
    ("batch", "cronjobs", "/spec/jobTemplate/spec/template", None),
];

/// A Service without ready endpoints.
struct Candidate {
    service: Value,
    /// The age in seconds of the youngest pod that it selects.
    youngest: Option<i64>,
    /// Whether the workloads that it selects are all meant to have no pods; none without such workloads.
    is_idle: Option<bool>,
}

impl Candidate {
    fn selects(&self, pod: &Value) -> bool {
        let mut selector = self.service["spec"]["selector"].as_object().into_iter().flatten();
        selector.all(|(key, value)| pod["metadata"]["labels"][key] == *value)
    }

    fn problem(&self) -> Option<Problem> {
        let why = match self.youngest {
            _ if self.is_idle == Some(true) => return None,
            Some(age) if age <= STARTED => return None,
            Some(_) => "none of the pods that it selects is ready and has its target port",
            None => "its selector matches no pod",
        };
        let (namespace, name) = key(&self.service);
        Some(problem(
            format!("service {namespace}/{name} has no ready endpoints: {why}"),
            format!("compare `coracle kubectl -n {namespace} describe service {name}` with `get pods --show-labels`"),
        ))
    }
}

fn key(object: &Value) -> (&str, &str) {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
    (text("namespace"), text("name"))
}

fn age(object: &Value, now: i64) -> i64 {
    object["metadata"]["creationTimestamp"].as_str().and_then(epoch).map_or(0, |(then, _)| now - then)
}

/// Decodes the objects one by one.
fn each(objects: &Objects, prefix: &str, mut visit: impl FnMut(Value)) -> Result<(), ObjectError> {
    objects.rows(prefix)?.iter().try_for_each(|row| decode(row).map(&mut visit))
}

fn candidates(objects: &Objects, now: i64) -> Result<Vec<Candidate>, ObjectError> {
    // Namespace, name, and whether the endpoints have a port.
    let mut served = BTreeSet::new();
    each(objects, &prefix("discovery.k8s.io", "endpointslices", ""), |slice| {
        if slice["endpoints"].as_array().into_iter().flatten().any(|one| one["conditions"]["ready"] != false) {
            let name = slice["metadata"]["labels"]["kubernetes.io/service-name"].as_str().unwrap_or_default();
            served.insert((key(&slice).0.to_owned(), name.to_owned(), slice["ports"][0].is_object()));
        }
    })?;
    let mut found = Vec::new();
    each(objects, &prefix("", "services", ""), |service| {
        let ((namespace, name), spec) = (key(&service), &service["spec"]);
        let selects = spec["selector"].as_object().is_some_and(|labels| !labels.is_empty());
        let is_served = served.contains(&(namespace.to_owned(), name.to_owned(), spec["ports"][0].is_object()));
        let is_due = age(&service, now) > CREATED && service["metadata"]["deletionTimestamp"].is_null();
        if selects && spec["type"] != "ExternalName" && !is_served && is_due && found.len() < EXAMINED {
            found.push(Candidate { service, youngest: None, is_idle: None });
        }
    })?;
    Ok(found)
}

/// The Services that should have ready endpoints and have none.
///
/// # Errors
/// The store cannot be read.
pub(super) fn problems(objects: &Objects, now: i64) -> Result<Vec<Problem>, ObjectError> {
    let mut all = candidates(objects, now)?;
    for candidates in all.chunk_by_mut(|a, b| key(&a.service).0 == key(&b.service).0) {
        let namespace = key(&candidates[0].service).0.to_owned();
        each(objects, &prefix("", "pods", &namespace), |pod| {
            for candidate in candidates.iter_mut().filter(|candidate| candidate.selects(&pod)) {
                candidate.youngest = Some(age(&pod, now).min(candidate.youngest.unwrap_or(i64::MAX)));
            }
        })?;
        for (group, plural, template, replicas) in WORKLOADS {
            each(objects, &prefix(group, plural, &namespace), |workload| {
                // Old revisions of a Deployment have no replicas either.
                let is_revision = plural == "replicasets" && workload["metadata"]["ownerReferences"][0].is_object();
                let Some(template) = workload.pointer(template).filter(|_| !is_revision) else { return };
                let is_idle = replicas.is_none_or(|path| workload.pointer(path).is_some_and(|count| *count == 0));
                for candidate in candidates.iter_mut().filter(|candidate| candidate.selects(template)) {
                    candidate.is_idle = Some(is_idle && candidate.is_idle.unwrap_or(true));
                }
            })?;
        }
    }
    let mut problems: Vec<Problem> = all.iter().filter_map(Candidate::problem).collect();
    if problems.len() > SHOWN {
        problems.truncate(SHOWN);
        problems.push(problem("more services have no ready endpoints", "coracle kubectl get endpointslices -A"));
    }
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use coracle_storage::objects::testing::World;

    #[test]
    fn only_services_that_should_have_ready_endpoints_are_reported() {
        let (old, now) = ("2026-01-01T00:00:00Z", "2026-01-01T01:00:00Z");
        let metadata = |name: &str, created: &str| {
            let labels = json!({"app": name, "kubernetes.io/service-name": name});
            json!({"name": name, "namespace": "shop", "creationTimestamp": created, "labels": labels})
        };
        let mut world = World::new();
        for name in ["served", "typo", "new", "scaled", "starting", "unready"] {
            let spec = json!({"selector": {"app": name}, "ports": [{"port": 80}]});
            world.put(
                "",
                "services",
                json!({"metadata": metadata(name, if name == "new" { now } else { old }), "spec": spec}),
            );
        }
        world.put("", "services", json!({"metadata": metadata("manual", old), "spec": {}}));
        for (name, ready) in [("served", true), ("unready", false)] {
            let endpoints = json!([{"conditions": {"ready": ready}}]);
            let slice = json!({"metadata": metadata(name, old), "ports": [{"port": 80}], "endpoints": endpoints});
            world.put("discovery.k8s.io", "endpointslices", slice);
        }
        world.put("", "pods", json!({"metadata": metadata("starting", now)}));
        world.put("", "pods", json!({"metadata": metadata("unready", old)}));
        let spec = json!({"replicas": 0, "template": {"metadata": metadata("scaled", old)}});
        world.put("apps", "deployments", json!({"metadata": metadata("scaled", old), "spec": spec}));
        let found = problems(&world.objects, epoch(now).unwrap().0).unwrap();
        let expected = [
            "service shop/typo has no ready endpoints: its selector matches no pod",
            "service shop/unready has no ready endpoints: none of the pods that it selects is ready and has its target port",
        ];
        assert_eq!(found.iter().map(|problem| &problem.what).collect::<Vec<_>>(), expected);
    }
}
