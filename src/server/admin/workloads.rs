//! Nodes, pods and what keeps them from running, as the cluster's objects show it.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::conditions::{find_json, is_true_json};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::time::epoch;
use coracle_common::findings;
use coracle_common::problem::Problem;
use coracle_storage::objects::{ObjectError, Objects, decode, prefix};
use serde_json::Value;

use super::status::problem;

/// Seconds that an object may take before its state is a problem.
const SETTLED: i64 = 10;
/// Seconds that a pod may run without being ready, or outlast its end.
const OVERDUE: i64 = 60;
/// Objects of one kind that are shown; the others are counted.
const SHOWN: usize = 10;

/// Why an object is not as it should be.
#[derive(Debug, PartialEq, Eq)]
enum Diagnosis {
    /// This.
    Known(String),
    /// Its latest event says so, if that is a warning. Without one nothing is wrong.
    Warning,
    /// Its latest event says so, else this.
    Event(&'static str),
}

/// An object that is not as it should be.
#[derive(Debug, PartialEq, Eq)]
struct Finding {
    /// What is the matter: "does not start".
    what: &'static str,
    why: Diagnosis,
    /// Arguments for kubectl that show more, before the namespace; empty: describe it.
    command: String,
}

fn finding(what: &'static str, why: Diagnosis) -> Option<Finding> {
    Some(Finding { what, why, command: String::new() })
}

/// What a judgement needs beside the object.
struct Facts {
    /// Seconds since 1970.
    now: i64,
    /// Storage classes whose claims wait for a pod.
    late: BTreeSet<String>,
}

/// Group, plural and singular of a kind, and what can be wrong with an object of it.
type Kind = (&'static str, &'static str, &'static str, fn(&Value, &Facts) -> Option<Finding>);

const KINDS: [Kind; 7] = [
    ("", "pods", "pod", of_pod),
    ("apps", "replicasets", "replicaset", |object, _| lacks_pods(object, "/spec/replicas", "/status/replicas")),
    ("apps", "statefulsets", "statefulset", |object, _| lacks_pods(object, "/spec/replicas", "/status/replicas")),
    ("apps", "daemonsets", "daemonset", |object, _| {
        lacks_pods(object, "/status/desiredNumberScheduled", "/status/currentNumberScheduled")
    }),
    ("batch", "jobs", "job", of_job),
    ("", "persistentvolumeclaims", "pvc", of_claim),
    ("", "services", "service", of_load_balancer),
];

/// Everything that is wrong with the cluster's objects. The findings of `own_node` are left to the caller, whose are newer.
///
/// # Errors
/// The store cannot be read.
pub fn problems(objects: &Objects, now: i64, own_node: Option<&str>) -> Result<Vec<Problem>, ObjectError> {
    let nodes = objects.list::<Value>("", "nodes", "")?;
    let mut problems: Vec<Problem> = nodes.iter().flat_map(of_node).collect();
    let is_own = |node: &&Value| Some(text_at(node, "/metadata/name")) == own_node;
    problems.extend(nodes.iter().filter(|node| !is_own(node)).flat_map(findings_of));
    if let Some(name) = own_node.filter(|_| !nodes.iter().any(|node| is_own(&node))) {
        problems.push(problem(format!("this server's node {name} is not registered"), "check the log"));
    }
    let classes = objects.list::<Value>("storage.k8s.io", "storageclasses", "")?;
    let late = classes.iter().filter(|class| class["volumeBindingMode"] == "WaitForFirstConsumer");
    let facts = Facts { now, late: late.map(|class| text_at(class, "/metadata/name").to_owned()).collect() };
    let mut events = BTreeMap::new();
    for (group, plural, singular, judge) in KINDS {
        let mut more = 0;
        let mut shown = 0;
        // One by one: all pods at once would take much memory.
        for row in objects.rows(&prefix(group, plural, ""))? {
            let object: Value = decode(&row)?;
            let Some(found) = judge(&object, &facts) else { continue };
            let Some(why) = explain(objects, &mut events, &object, found.why)? else { continue };
            if shown == SHOWN {
                more += 1;
                continue;
            }
            shown += 1;
            let (namespace, name) = (text_at(&object, "/metadata/namespace"), text_at(&object, "/metadata/name"));
            let command = if found.command.is_empty() { format!("describe {singular} {name}") } else { found.command };
            problems.push(problem(
                format!("{singular} {namespace}/{name} {}: {why}", found.what),
                format!("coracle kubectl -n {namespace} {command}"),
            ));
        }
        if more > 0 {
            let remedy = format!("coracle kubectl get {plural} -A");
            problems.push(problem(format!("{more} more {plural} have problems"), remedy));
        }
    }
    problems.extend(super::endpoints::problems(objects, now)?);
    problems.extend(super::ingress::problems(objects, now)?);
    problems.extend(super::defaults::problems(objects)?);
    problems.extend(super::leftovers::problems(objects, now)?);
    Ok(problems)
}

/// The latest event of each object of a namespace, by the object's uid: when, whether it is a warning, its message.
type Events = BTreeMap<String, ((i64, u32), bool, String)>;

/// The reason in words; `None`: nothing is wrong.
fn explain(
    objects: &Objects,
    events: &mut BTreeMap<String, Events>,
    object: &Value,
    why: Diagnosis,
) -> Result<Option<String>, ObjectError> {
    let otherwise = match why {
        Diagnosis::Known(why) => return Ok(Some(why)),
        Diagnosis::Warning => None,
        Diagnosis::Event(otherwise) => Some(otherwise.to_owned()),
    };
    let namespace = text_at(object, "/metadata/namespace");
    if !events.contains_key(namespace) {
        events.insert(namespace.to_owned(), latest_events(objects, namespace)?);
    }
    let latest = events.get(namespace).and_then(|events| events.get(text_at(object, "/metadata/uid")));
    let latest = latest.filter(|(_, warning, _)| *warning || otherwise.is_some());
    Ok(latest.map(|(.., message)| message.clone()).or(otherwise))
}

fn latest_events(objects: &Objects, namespace: &str) -> Result<Events, ObjectError> {
    let mut latest = Events::new();
    for event in objects.list::<Value>("", "events", namespace)? {
        let times = ["/lastTimestamp", "/series/lastObservedTime", "/eventTime", "/metadata/creationTimestamp"];
        let at = times.iter().filter_map(|path| epoch(text_at(&event, path))).max().unwrap_or_default();
        // Of two in one second the warning counts.
        let new = (at, event["type"] == "Warning", text_at(&event, "/message").to_owned());
        let known = latest.entry(text_at(&event, "/involvedObject/uid").to_owned()).or_default();
        if (new.0, new.1) >= (known.0, known.1) {
            *known = new;
        }
    }
    Ok(latest)
}

fn number(object: &Value, path: &str, otherwise: i64) -> i64 {
    object.pointer(path).and_then(Value::as_i64).unwrap_or(otherwise)
}

/// Seconds since the time at `path`; 0 without one.
pub(super) fn since(object: &Value, path: &str, now: i64) -> i64 {
    epoch(text_at(object, path)).map_or(0, |(then, _)| now - then)
}

fn findings_of(node: &Value) -> Vec<Problem> {
    let list = findings::parse(node["metadata"]["annotations"][findings::ANNOTATION].as_str().unwrap_or_default());
    let name = text_at(node, "/metadata/name");
    let on_node = |found: findings::Finding| {
        problem(format!("node {name} reports: {}", found.what), format!("node {name} suggests: {}", found.remedy))
    };
    list.into_iter().map(on_node).collect()
}

fn of_node(node: &Value) -> Vec<Problem> {
    let name = text_at(node, "/metadata/name");
    let mut problems = Vec::new();
    if !is_true_json(node, "Ready") {
        let ready = find_json(node, "Ready");
        let why = ready.map_or("it has not reported yet", |ready| text_at(ready, "/message"));
        problems.push(problem(
            format!("node {name} is not ready: {why}"),
            format!(
                "run `coracle status` on that node to check that Coracle is running and can reach a server; if it is permanently gone: \
                 coracle kubectl delete node {name}"
            ),
        ));
    }
    for (condition, what) in
        [("MemoryPressure", "memory"), ("DiskPressure", "disk space"), ("PIDPressure", "process IDs")]
    {
        if is_true_json(node, condition) {
            let what = format!("node {name} is low on {what}: it evicts pods and restricts new ones");
            problems.push(problem(what, format!("coracle kubectl describe node {name}")));
        }
    }
    problems
}

fn of_pod(pod: &Value, facts: &Facts) -> Option<Finding> {
    // The time by which it should have ended.
    let late = since(pod, "/metadata/deletionTimestamp", facts.now);
    if late > OVERDUE {
        return finding("is stuck terminating", Diagnosis::Known(format!("its grace period ended {late} s ago")));
    }
    let phase = text_at(pod, "/status/phase");
    if matches!(phase, "Succeeded" | "Failed") || pod["metadata"]["deletionTimestamp"].is_string() {
        return None;
    }
    if let Some(scheduled) = find_json(pod, "PodScheduled").filter(|scheduled| scheduled["status"] == "False") {
        let gated = scheduled["reason"] == "SchedulingGated";
        return if gated {
            None
        } else {
            finding("cannot be scheduled", Diagnosis::Known(text_at(scheduled, "/message").to_owned()))
        };
    }
    let lists = ["/status/initContainerStatuses", "/status/containerStatuses"];
    let containers = lists.iter().filter_map(|path| pod.pointer(path)?.as_array()).flatten();
    for container in containers {
        let reason = text_at(container, "/state/waiting/reason");
        if matches!(reason, "" | "ContainerCreating" | "PodInitializing") {
            continue;
        }
        let (name, message) = (text_at(container, "/name"), text_at(container, "/state/waiting/message"));
        let why = Diagnosis::Known(format!("container {name}: {reason}: {message}"));
        let command = match reason {
            // The command is meant to be pasted, and names in a status are not validated.
            "CrashLoopBackOff" if coracle_apimachinery::names::dns1123_label(name).is_empty() => {
                format!("logs {} -c {name} --previous", text_at(pod, "/metadata/name"))
            }
            _ => String::new(),
        };
        return Some(Finding { what: "does not start", why, command });
    }
    if phase != "Running" {
        return finding("does not start", Diagnosis::Warning);
    }
    let ready = find_json(pod, "Ready").filter(|ready| ready["status"] == "False")?;
    let unready = since(ready, "/lastTransitionTime", facts.now) > OVERDUE;
    if unready {
        let why = match text_at(ready, "/message") {
            "" => "its node has not confirmed that it is ready",
            message => message,
        };
        finding("is running but not ready", Diagnosis::Known(why.to_owned()))
    } else {
        None
    }
}

/// Whatever makes pods and may not: by quota, Pod Security or a webhook.
fn lacks_pods(object: &Value, wanted: &str, there: &str) -> Option<Finding> {
    let lacks = number(object, wanted, 1) > number(object, there, 0);
    if lacks { finding("is missing pods", Diagnosis::Warning) } else { None }
}

fn of_job(job: &Value, _: &Facts) -> Option<Finding> {
    let idle = number(job, "/status/active", 0) == 0 && job["spec"]["suspend"] != true;
    let ended = is_true_json(job, "Complete") || is_true_json(job, "Failed");
    if idle && !ended { finding("is missing pods", Diagnosis::Warning) } else { None }
}

fn of_claim(claim: &Value, facts: &Facts) -> Option<Finding> {
    if text_at(claim, "/status/phase") == "Lost" {
        return finding("has lost its volume", Diagnosis::Event("the volume was deleted"));
    }
    let waits = facts.late.contains(text_at(claim, "/spec/storageClassName"))
        && claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].is_null();
    let pending = text_at(claim, "/status/phase") == "Pending"
        && !waits
        && since(claim, "/metadata/creationTimestamp", facts.now) > SETTLED;
    if pending {
        finding("has no volume", Diagnosis::Event("no volume matches, and no provisioner has created one"))
    } else {
        None
    }
}

fn of_load_balancer(service: &Value, facts: &Facts) -> Option<Finding> {
    let pending = service["spec"]["type"] == "LoadBalancer"
        && service["spec"]["loadBalancerClass"].is_null()
        && service["status"]["loadBalancer"]["ingress"].as_array().is_none_or(Vec::is_empty)
        && since(service, "/metadata/creationTimestamp", facts.now) > SETTLED;
    if pending { finding("has no address", Diagnosis::Event("no load balancer has assigned one")) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    const NOW: &str = "2026-01-01T01:00:00Z";

    fn found(world: &World) -> Vec<String> {
        problems(&world.objects, epoch(NOW).unwrap().0, None).unwrap().into_iter().map(|problem| problem.what).collect()
    }

    fn object(name: &str, rest: Value) -> Value {
        let metadata =
            json!({"name": name, "namespace": "shop", "uid": name, "creationTimestamp": "2026-01-01T00:00:00Z"});
        let mut object = json!({"metadata": metadata});
        object.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
        object
    }

    fn event(about: &str, kind: &str, at: &str, message: &str) -> Value {
        let about = json!({"involvedObject": {"uid": about}, "type": kind, "lastTimestamp": at, "message": message});
        object(&format!("{message}.1"), about)
    }

    fn ready(status: &str, message: &str) -> Value {
        let since = "2026-01-01T00:10:00Z";
        json!([{"type": "Ready", "status": status, "message": message, "lastTransitionTime": since}])
    }

    #[test]
    fn a_cluster_at_work_has_no_problems() {
        let mut world = World::new();
        world.put("", "nodes", json!({"metadata": {"name": "n1"}, "status": {"conditions": ready("True", "")}}));
        let running = json!({"status": {"phase": "Running", "conditions": ready("True", "")}});
        let pulling = json!({"status": {"phase": "Pending", "containerStatuses": [{"state": {"waiting": {"reason": "ContainerCreating"}}}]}});
        world.put("", "pods", object("web", running)).put("", "pods", object("new", pulling));
        world.put(
            "",
            "pods",
            object("done", json!({"status": {"phase": "Succeeded", "conditions": ready("False", "")}})),
        );
        world.put("", "events", event("new", "Warning", "2026-01-01T00:00:01Z", "no address yet"));
        world.put("", "events", event("new", "Normal", "2026-01-01T00:00:02Z", "Pulling image"));
        let class = json!({"metadata": {"name": "late"}, "volumeBindingMode": "WaitForFirstConsumer"});
        world.put("storage.k8s.io", "storageclasses", class);
        let claim = json!({"spec": {"storageClassName": "late"}, "status": {"phase": "Pending"}});
        world.put("", "persistentvolumeclaims", object("unused", claim));
        world.put("apps", "replicasets", object("web", json!({"spec": {"replicas": 0}, "status": {"replicas": 0}})));
        assert_eq!(found(&world), [""; 0]);
    }

    #[test]
    fn what_does_not_run_is_named_with_the_reason() {
        let mut world = World::new();
        let node = json!({"metadata": {"name": "n1"}, "status": {"conditions": ready("Unknown", "Kubelet stopped posting node status.")}});
        world.put("", "nodes", node);
        let waiting =
            |reason: &str| json!([{"name": "c", "state": {"waiting": {"reason": reason, "message": "back-off"}}}]);
        let unschedulable = json!([{"type": "PodScheduled", "status": "False", "message": "0/1 nodes are available"}]);
        for (name, status) in [
            ("crashes", json!({"phase": "Running", "containerStatuses": waiting("CrashLoopBackOff")})),
            ("large", json!({"phase": "Pending", "conditions": unschedulable})),
            ("mounts", json!({"phase": "Pending", "containerStatuses": waiting("ContainerCreating")})),
            (
                "unready",
                json!({"phase": "Running", "conditions": ready("False", "containers with unready status: [c]")}),
            ),
        ] {
            world.put("", "pods", object(name, json!({"status": status})));
        }
        world.put("", "events", event("mounts", "Normal", "2026-01-01T00:00:01Z", "Successfully assigned"));
        world.put("", "events", event("mounts", "Warning", "2026-01-01T00:00:01Z", "configmap \"settings\" not found"));
        world.put("apps", "statefulsets", object("db", json!({"spec": {"replicas": 1}, "status": {}})));
        world.put("", "events", event("db", "Warning", "2026-01-01T00:00:01Z", "violates PodSecurity"));
        world.put("", "persistentvolumeclaims", object("data", json!({"status": {"phase": "Pending"}})));
        world.put(
            "",
            "services",
            object("web", json!({"spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {}}})),
        );
        let expected = [
            "node n1 is not ready: Kubelet stopped posting node status.",
            "pod shop/crashes does not start: container c: CrashLoopBackOff: back-off",
            "pod shop/large cannot be scheduled: 0/1 nodes are available",
            "pod shop/mounts does not start: configmap \"settings\" not found",
            "pod shop/unready is running but not ready: containers with unready status: [c]",
            "statefulset shop/db is missing pods: violates PodSecurity",
            "pvc shop/data has no volume: no volume matches, and no provisioner has created one",
            "service shop/web has no address: no load balancer has assigned one",
        ];
        assert_eq!(found(&world), expected);
    }

    #[test]
    fn many_of_a_kind_are_counted() {
        let mut world = World::new();
        for n in 0..SHOWN + 5 {
            let deleted = "2026-01-01T00:58:00Z";
            let mut pod = object(&format!("p{n:02}"), json!({"status": {"phase": "Running"}}));
            pod["metadata"]["deletionTimestamp"] = json!(deleted);
            world.put("", "pods", pod);
        }
        let found = found(&world);
        assert_eq!(found[0], "pod shop/p00 is stuck terminating: its grace period ended 120 s ago");
        assert_eq!((found.len(), found[SHOWN].as_str()), (SHOWN + 1, "5 more pods have problems"));
    }

    #[test]
    fn a_name_in_a_status_never_becomes_part_of_a_command() {
        let mut world = World::new();
        for (pod, container) in [("a", "web"), ("b", "x; reboot")] {
            let statuses = json!([{"name": container, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}]);
            world.put("", "pods", object(pod, json!({"status": {"phase": "Running", "containerStatuses": statuses}})));
        }
        let found = problems(&world.objects, 0, None).unwrap();
        let commands: Vec<&str> = found.iter().map(|problem| problem.remedy.as_str()).collect();
        assert_eq!(
            commands,
            ["coracle kubectl -n shop logs a -c web --previous", "coracle kubectl -n shop describe pod b"]
        );
    }
}
