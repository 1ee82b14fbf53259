//! The effect of each field of affinities and topology spread constraints. `tests/fields.txt` lists all fields.

use coracle_apimachinery::selector::Labels;
use serde_json::{Value, json};

use super::filter::{PodState, check};
use super::score::scores;
use super::testing::{node, pod, world};
use super::world::ClusterSnapshot;

/// Nodes a, b and c, each in a zone of its own; c is tainted. On a runs `web` of version 1, on b `web` of another namespace.
fn cluster() -> ClusterSnapshot {
    let zoned = |name: &str, taints: Value| {
        node(name, json!({"metadata": {"labels": {"zone": name}}, "spec": {"taints": taints}}))
    };
    let nodes =
        [zoned("a", json!([])), zoned("b", json!([])), zoned("c", json!([{"key": "k", "effect": "NoSchedule"}]))];
    let web = |name: &str, namespace: &str| {
        let labels = json!({"app": "web", "version": "1"});
        pod(name, json!({"metadata": {"namespace": namespace, "labels": labels}, "spec": {"nodeName": name}}))
    };
    let mut cluster = world(&nodes, &[web("a", "n"), web("b", "other")]);
    cluster.namespaces.insert("other".into(), Labels::from_pairs([("team", "x")]));
    cluster
}

fn new_pod(spec: Value) -> Value {
    json!({"metadata": {"labels": {"app": "web", "version": "2"}}, "spec": spec})
}

/// Names of the nodes on which `web` of version 2 fits.
fn fitting(cluster: &ClusterSnapshot, spec: Value) -> String {
    let pod = pod("new", new_pod(spec));
    let state = PodState::new(cluster, &pod);
    cluster.nodes().filter(|node| check(cluster, &state, &pod, node).is_ok()).map(|node| &*node.name).collect()
}

#[test]
fn a_term_chooses_pods_by_labels_namespaces_and_keys() {
    let web = json!({"matchLabels": {"app": "web"}});
    let expression =
        |operator: &str| json!({"matchExpressions": [{"key": "app", "operator": operator, "values": ["web"]}]});
    for (mut term, expected) in [
        (json!({"labelSelector": web}), "b"),
        (json!({"labelSelector": {"matchLabels": {"app": "db"}}}), "ab"),
        (json!({"labelSelector": expression("In")}), "b"),
        (json!({"labelSelector": expression("NotIn")}), "ab"),
        (json!({"labelSelector": web, "namespaces": ["other"]}), "a"),
        (json!({"labelSelector": web, "namespaceSelector": {"matchLabels": {"team": "x"}}}), "a"),
        (json!({"labelSelector": web, "matchLabelKeys": ["version"]}), "ab"),
        (json!({"labelSelector": {}, "mismatchLabelKeys": ["app"]}), "ab"),
        (json!({"labelSelector": web, "topologyKey": "rack"}), "ab"),
    ] {
        term.as_object_mut().unwrap().entry("topologyKey").or_insert(json!("zone"));
        let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        assert_eq!(fitting(&cluster(), json!({"affinity": affinity})), expected, "{term}");
    }
}

#[test]
fn the_heavier_preference_wins() {
    let best = |kind: &str, terms: Value| {
        let affinity = json!({kind: {"preferredDuringSchedulingIgnoredDuringExecution": terms}});
        let (cluster, pod) = (cluster(), pod("new", new_pod(json!({"affinity": affinity}))));
        let scores = scores(&cluster, &pod, &cluster.nodes().take(2).collect::<Vec<_>>());
        scores[0].cmp(&scores[1])
    };
    let of_pods = |weight: i32, namespace: &str| {
        let term = json!({"labelSelector": {}, "namespaces": [namespace], "topologyKey": "zone"});
        json!({"weight": weight, "podAffinityTerm": term})
    };
    let of_nodes = |weight: i32, zone: &str| json!({"weight": weight, "preference": {"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]}});
    for (a, b) in [(90, 10), (10, 90)] {
        assert_eq!(best("nodeAffinity", json!([of_nodes(a, "a"), of_nodes(b, "b")])), a.cmp(&b));
        assert_eq!(best("podAffinity", json!([of_pods(a, "n"), of_pods(b, "other")])), a.cmp(&b));
        assert_eq!(best("podAntiAffinity", json!([of_pods(a, "n"), of_pods(b, "other")])), b.cmp(&a));
    }
}

#[test]
fn each_field_of_a_spread_constraint_changes_the_nodes_that_fit() {
    let mut cluster = cluster();
    cluster.set_pod(pod("second", json!({"metadata": {"labels": {"app": "web"}}, "spec": {"nodeName": "b"}})));
    let only_a = json!({"zone": "a"});
    // Zones a and b have one pod each. The empty zone c counts although its node is tainted.
    for (change, selector, expected) in [
        (json!({}), json!({}), ""),
        (json!({"maxSkew": 2}), json!({}), "ab"),
        (json!({"maxSkew": 2, "topologyKey": "rack"}), json!({}), ""),
        (json!({"whenUnsatisfiable": "ScheduleAnyway"}), json!({}), "ab"),
        (json!({"labelSelector": {"matchLabels": {"app": "db"}}}), json!({}), "ab"),
        (json!({"matchLabelKeys": ["version"]}), json!({}), "ab"),
        (json!({"nodeTaintsPolicy": "Honor"}), json!({}), "ab"),
        (json!({"nodeTaintsPolicy": "Honor", "minDomains": 3}), json!({}), ""),
        (json!({}), only_a.clone(), "a"),
        (json!({"nodeAffinityPolicy": "Ignore"}), only_a, ""),
    ] {
        let mut constraint = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}}});
        json_patch::merge(&mut constraint, &change);
        let spec = json!({"nodeSelector": selector, "topologySpreadConstraints": [constraint]});
        assert_eq!(fitting(&cluster, spec), expected, "{change}");
    }
}
