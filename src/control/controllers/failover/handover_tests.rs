use coracle_apimachinery::client::resource::REPLICA_SETS;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use serde_json::{Value, json};

use super::handover::{Move, judge};
use super::tests::{add, nodes, object, owned_by};
use super::*;

/// Pods `p0`, `p1` and so on, created a second apart from second 10. Each is its node, followed by `ready`, `fenced`, `data` or its mark.
fn pods(descriptions: &[&str]) -> Vec<Arc<Object>> {
    let mut pods = Vec::new();
    for (number, description) in (0..).zip(descriptions) {
        let mut words = description.split(' ');
        let toleration = json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300});
        let mut spec = json!({"nodeName": words.next(), "containers": [{"name": "c"}], "tolerations": [toleration]});
        let mut metadata = owned_by("ReplicaSet");
        metadata["creationTimestamp"] = Timestamp::from_second(10 + number).unwrap().to_string().into();
        let mut conditions = Vec::new();
        for word in words {
            match word {
                "ready" => conditions.push(json!({"type": "Ready", "status": "True",
                    "lastTransitionTime": metadata["creationTimestamp"]})),
                "fenced" => metadata["annotations"] = json!({"coracle.io/fence": "true"}),
                "data" => spec["volumes"] = json!([{"name": "data", "emptyDir": {}}]),
                reason => conditions.push(json!({"type": Handover::CONDITION, "status": "True", "reason": reason})),
            }
        }
        let pod = json!({"metadata": metadata, "spec": spec, "status": {"conditions": conditions}});
        pods.push(object(&PODS, &format!("p{number}"), pod));
    }
    pods
}

fn divided(wanted: i32, descriptions: &[&str]) -> Replicas {
    Replicas::new(wanted, pods(descriptions).iter())
}

fn names(pods: &[Arc<Object>]) -> String {
    pods.iter().map(|pod| pod.key.name()).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_lost_pod_goes_when_its_replacement_is_ready_or_needs_its_quota() {
    for (wanted, described, lacks_quota, expected) in [
        (1, &["a NodeLost"][..], false, false),
        (1, &["a NodeLost", "b"], false, false),
        (1, &["a NodeLost", "b ready"], false, true),
        (2, &["a NodeLost", "b ready", "b"], false, false),
        (2, &["a NodeLost", "a NodeLost", "b ready", "b"], false, true),
        (1, &["a NodeLost"], true, true),
        (2, &["a NodeLost", "a NodeLost", "b"], true, true),
        (2, &["a NodeLost", "b"], true, false),
    ] {
        assert_eq!(
            divided(wanted, described).can_spare_lost(lacks_quota, 0, Timestamp::now()),
            expected,
            "{described:?}"
        );
    }
}

#[test]
fn a_replacement_that_was_ready_for_a_moment_replaces_nothing() {
    let replicas = divided(1, &["a NodeLost", "b ready"]);
    let spares =
        |(least, age): (i32, i64)| replicas.can_spare_lost(false, least, Timestamp::from_second(11 + age).unwrap());
    assert_eq!([(0, 3), (0, 11), (30, 11), (30, 31)].map(spares), [false, true, false, true]);
}

#[test]
fn no_mark_makes_a_fenced_pod_overlap() {
    assert_eq!(names(&divided(2, &["a fenced NodeLost", "a fenced Moving"]).counted), "p0 p1");
}

#[test]
fn the_replacement_goes_if_the_old_pod_is_ready_again() {
    let needless = |wanted, described: &[&str]| names(&divided(wanted, described).needless_replacements());
    assert_eq!(needless(2, &["a ready Staying", "b ready", "b ready"]), "p2");
    assert_eq!(needless(3, &["a ready Staying", "b ready", "b ready"]), "");
    assert_eq!(needless(1, &["a Staying", "b ready"]), "");
}

#[test]
fn one_pod_moves_at_a_time_and_the_status_shows_no_change() {
    let replicas = divided(3, &["a ready", "a ready Moving", "a ready Moving", "b"]);
    assert_eq!(names(&replicas.counted), "p0 p3 p1");
    assert_eq!(names(&replicas.reported()), "p0 p1 p2");
    assert_eq!(names(&divided(0, &["a ready Moving"]).counted), "p0");
}

#[test]
fn a_move_completes_only_with_a_ready_replacement_on_an_emptier_node() {
    for (new, age, expected) in [
        ("c", 0, Move::Wait),
        ("c", 301, Move::Abandon),
        ("c ready", 0, Move::Complete),
        ("b ready", 0, Move::Abandon),
        ("a ready", 0, Move::Abandon),
    ] {
        let replicas = divided(3, &["a ready", "b ready", "b ready Moving", new]);
        let moving = replicas.moving.as_ref().unwrap();
        assert_eq!(judge(&ReplicaSet::default(), &replicas, moving, age, Timestamp::now()), expected, "{new}");
    }
}

#[test]
fn the_youngest_pods_move_until_the_set_is_even_and_no_more_than_were_displaced() {
    let chosen = |described: &[&str], from: i64, spec: Value| {
        let mut inventory = nodes(&["10.0.0.1", "10.0.0.2"]);
        for name in ["n0", "n1"] {
            let mut node: Value = inventory.get(&NODES, &Key::new("", name)).unwrap().decode().unwrap();
            node["metadata"]["labels"] = json!({"kubernetes.io/hostname": name});
            node["spec"] = if name == "n1" { spec.clone() } else { json!({}) };
            add(&mut inventory, &NODES, name, node);
        }
        add(&mut inventory, &REPLICA_SETS, "web", json!({"spec": {"template": {"spec": {"containers": []}}}}));
        inventory.add(&PODS, pods(described));
        // The later reboot of n0 has displaced nothing.
        let absences = [("n1".to_owned(), from..=20), ("n0".to_owned(), 30..=40)];
        names(&spread::choose(&inventory, &absences))
    };
    assert_eq!(chosen(&["n0"; 5], 11, json!({})), "p3 p4");
    assert_eq!(chosen(&["n0"; 5], 14, json!({})), "p4");
    // In a rolling reboot, the last replacement has filled the gap that the reboot before left.
    assert_eq!(chosen(&["n0", "n0", "n2"], 12, json!({})), "p1");
    assert_eq!(chosen(&["n0 data", "n0 data", "n2 data"], 12, json!({})), "");
    assert_eq!(chosen(&["n0 data"; 2], 11, json!({})), "p1");
    assert_eq!(chosen(&["n0"; 5], 15, json!({})), "");
    assert_eq!(chosen(&["n0"], 10, json!({})), "");
    assert_eq!(chosen(&["n0 fenced"; 2], 10, json!({})), "");
    assert_eq!(chosen(&["n0"; 2], 10, json!({"unschedulable": true})), "");
}

struct Server {
    is_only_voter: bool,
    has_carrier: bool,
}

impl OwnServer for Server {
    fn name(&self) -> &str {
        "s"
    }

    fn is_only_voter(&self) -> bool {
        self.is_only_voter
    }

    fn has_carrier(&self, _: std::net::IpAddr) -> bool {
        self.has_carrier
    }

    fn has_timed_out(&self, _: &str) -> bool {
        false
    }

    fn nat_address(&self, _: &str, _: std::net::IpAddr) -> Option<std::net::IpAddr> {
        None
    }
}

#[tokio::test(start_paused = true)]
async fn the_only_server_is_connected_only_while_it_reaches_another_machine() {
    tokio::time::advance(Duration::from_secs(1000)).await;
    let lost = Sighting::Lost { seconds: 20 };
    for (is_only_voter, has_carrier, silences, sighting, expected) in [
        (true, true, &[20, 5][..], lost, Standing::Connected),
        (true, true, &[20, 25], Sighting::Responds, Standing::Connected),
        (false, true, &[20, 25], lost, Standing::Connected),
        (true, true, &[20, 25], lost, Standing::Isolated),
        (true, false, &[20], lost, Standing::Isolated),
        (true, true, &[20], lost, Standing::Unconfirmed),
        (true, true, &[20, 900], lost, Standing::Unconfirmed),
    ] {
        let (api, events, _) = crate::testing::scripted(vec![(200, json!(sighting).to_string()); 2]);
        let informers = vec![api.informers().of(&NODES)];
        let addresses = json!([{"type": "InternalIP", "address": "10.0.0.1"}]);
        let own =
            object(&NODES, "s", json!({"metadata": {"resourceVersion": "1"}, "status": {"addresses": addresses}}));
        api.informers().observe_object(&NODES, &own);
        let mut renewals = Renewals::new();
        for (name, seconds) in ["s", "a", "b"].into_iter().zip([0].iter().chain(silences)) {
            let seen = Instant::now() - Duration::from_secs(*seconds);
            renewals.insert(name.to_owned(), Renewal::new(object(&LEASES, name, json!({})), seen));
        }
        let failover = Failover {
            reader: api.clone(),
            api,
            events,
            informers,
            writer: PodWriter::default(),
            setting: None,
            monitor: NodeMonitor::default(),
            server: Some(Arc::new(Server { is_only_voter, has_carrier })),
            vantage: Vantage::default(),
        };
        assert_eq!(failover.standing(&Mutex::new(renewals)).await, expected, "{silences:?}");
    }
}
