//! Pods that leave a dead machine: those without state here and in `handover`, and fenced ones in `fence`.

mod fence;
mod handover;
pub mod watchdog;

use serde_json::{Value, json};

use super::agents::node_is;
use super::dead_machine::unplug;
use super::hosts::{Cluster, Role};
use crate::assert_eventually;

/// A workload of one replica that prefers a node. `extra` is merged into its `spec`.
pub(super) fn workload(kind: &str, name: &str, node: &str, extra: &Value) -> String {
    let on_node = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    let preferred =
        json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": on_node}]});
    let pod =
        json!({"affinity": {"nodeAffinity": preferred}, "containers": [{"name": "c", "image": "coracle.local/hello"}]});
    let labels = json!({"app": name});
    let mut spec =
        json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    json_patch::merge(&mut spec, extra);
    json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string()
}

/// The node of each pod that is not being deleted, and whether it is ready.
pub(super) fn placement(cluster: &Cluster, server: usize, name: &str) -> Result<Vec<(String, bool)>, String> {
    let path = format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{name}");
    let (_, list) = cluster.get(server, &path).map_err(|error| format!("{error:?}"))?;
    let pods = list["items"].as_array().ok_or_else(|| list.to_string())?.iter();
    let place = |pod: &Value| {
        let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        let is_ready = conditions.any(|it| it["type"] == "Ready" && it["status"] == "True");
        (pod["spec"]["nodeName"].as_str().unwrap_or_default().to_owned(), is_ready)
    };
    Ok(pods.filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()).map(place).collect())
}

pub(super) fn await_ready(cluster: &Cluster, server: usize, name: &str, is_right: impl Fn(&str) -> bool) {
    assert_eventually!(120, format!("{name} is ready on the right node"), {
        match &placement(cluster, server, name)?[..] {
            [(node, true)] if is_right(node) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// The workloads of `coracle status --if-lost`, each with its delay.
fn forecast(cluster: &Cluster, node: &str) -> (bool, Value) {
    let text = cluster.hosts[0].coracle(&["status", "--if-lost", node, "-o", "json"]).unwrap();
    let outage = &serde_json::from_str::<Value>(&text).unwrap()[0];
    let entry = |it: &Value| (it["name"].as_str().unwrap().to_owned(), it["replacedAfterSeconds"].clone());
    (outage["losesMajority"] == true, outage["workloads"].as_array().unwrap().iter().map(entry).collect())
}

/// Gives a node the pod of another namespace, whose ReplicaSet contains the last time that the API accepts.
fn add_last_day_owner(cluster: &Cluster, node: &str) {
    cluster.kubectl(0, &["create", "namespace", "odd"]).unwrap();
    let set = workload("ReplicaSet", "odd", node, &json!({"template": {"spec": {"nodeName": node}}}));
    let mut set: Value = serde_json::from_str(&set).unwrap();
    set["metadata"]["namespace"] = json!("odd");
    cluster.apply(0, &set.to_string());
    assert_eventually!(60, "the ReplicaSet has its pod", {
        let pods = cluster.kubectl(0, &["-n", "odd", "get", "pods", "-oname"])?;
        if pods.contains("odd-") { Ok(()) } else { Err(pods) }
    });
    let patch = json!({"spec": {"template": {"metadata": {"creationTimestamp": "9999-12-31T23:59:59Z"}}}});
    cluster.kubectl(0, &["-n", "odd", "patch", "replicaset", "odd", "-p", &patch.to_string()]).unwrap();
}

#[test]
fn only_pods_without_state_leave_and_only_a_machine_that_is_gone() {
    // The node is not NotReady for its silence alone.
    let mut cluster = Cluster::of(1, 0, &["--node-monitor-grace-period=1h", "--failover-after=15s"]);
    let [dead, stopped] = [(); 2].map(|()| cluster.add(Role::Agent, &[]));
    [dead, stopped].into_iter().for_each(|agent| cluster.start(agent));
    (0..3).for_each(|host| node_is(&mut cluster, 0, host, "True"));
    let with = |spec: Value| json!({"template": {"spec": spec}});
    let workloads = [
        ("Deployment", "web", "a1", with(json!({"terminationGracePeriodSeconds": 1}))),
        ("Deployment", "recreate", "a1", json!({"strategy": {"type": "Recreate"}})),
        ("Deployment", "bound", "a1", with(json!({"nodeSelector": {"kubernetes.io/hostname": "a1"}}))),
        ("StatefulSet", "db", "a1", json!({"template": {"metadata": {"annotations": {"coracle.io/fence": "true"}}}})),
        ("Deployment", "serving", "a2", json!({})),
    ];
    workloads.iter().for_each(|(kind, name, node, extra)| cluster.apply(0, &workload(kind, name, node, extra)));
    workloads.iter().for_each(|(_, name, node, _)| await_ready(&cluster, 0, name, |found| found == *node));

    assert_eq!(forecast(&cluster, "a1"), (false, json!({"web": 15, "recreate": 315, "bound": null, "db": null})));
    assert_eq!(forecast(&cluster, "s1"), (true, json!({})));
    assert!(cluster.hosts[0].coracle(&["status", "--if-lost"]).unwrap().contains("deployment default/serving"));
    assert!(cluster.hosts[0].coracle(&["status", "--if-lost", "a9"]).unwrap_err().contains("no node or server"));
    assert!(cluster.get(0, "/coracle/v1/status").unwrap().1["problems"].to_string().contains("pod-not-fenced"));

    add_last_day_owner(&cluster, "a1");
    assert_eq!(forecast(&cluster, "a1").1["web"], 15);

    // The replacement needs the room of the pod that cannot end.
    cluster.kubectl(0, &["create", "quota", "full", "--hard=pods=5"]).unwrap();
    // This lease is overdue first, but its machine responds.
    cluster.hosts[stopped].kill9();
    cluster.kubectl(0, &["cordon", "a2"]).unwrap();
    unplug(&cluster, dead);
    await_ready(&cluster, 0, "web", |node| node == "s1");
    assert!(cluster.kubectl(0, &["get", "events"]).unwrap().contains("Failover"));
    for name in ["recreate", "bound", "db"] {
        assert_eq!(placement(&cluster, 0, name).unwrap(), [("a1".to_owned(), false)], "{name}");
    }
    assert_eq!(placement(&cluster, 0, "serving").unwrap(), [("a2".to_owned(), true)]);

    cluster.switch.heal();
    await_ready(&cluster, 0, "db", |node| node == "a1");
}
