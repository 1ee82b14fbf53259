use coracle_apimachinery::client::object::parse;
use coracle_apimachinery::client::resource::{DEPLOYMENTS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, REPLICA_SETS};
use coracle_apimachinery::client::{Informers, Resource, testing};
use coracle_interruptions::{Store, watch_client};
use coracle_volume_types::replicated::{COPIES, RECORD};
use serde_json::{Value, json};

use super::outage::{Delays, Forecast, Outage};
use super::*;

pub(super) fn object(resource: &Resource, name: &str, extra: Value) -> Arc<Object> {
    let mut json =
        json!({"metadata": {"name": name, "uid": name, "namespace": if resource.namespaced { "n" } else { "" }}});
    json_patch::merge(&mut json, &extra);
    Arc::new(parse(resource, json.to_string().as_bytes(), false).unwrap())
}

pub(super) fn add(inventory: &mut Inventory, resource: &Resource, name: &str, extra: Value) {
    inventory.add(resource, vec![object(resource, name, extra)]);
}

/// A node for each address, named `n0`, `n1` and so on.
pub(super) fn nodes(addresses: &[&str]) -> Inventory {
    let mut inventory = Inventory::default();
    for (number, address) in addresses.iter().enumerate() {
        let status = json!({
            "addresses": [{"type": "InternalIP", "address": address}], "conditions": [{"type": "Ready", "status": "True"}],
            "allocatable": {"cpu": "4", "pods": "110"}, "volumesAttached": [{"name": "kubernetes.io/csi/d^h", "devicePath": ""}],
        });
        add(&mut inventory, &NODES, &format!("n{number}"), json!({"status": status}));
    }
    inventory
}

pub(super) fn owned_by(kind: &str) -> Value {
    json!({"ownerReferences": [{"apiVersion": "apps/v1", "kind": kind, "name": "web", "uid": "web", "controller": true}]})
}

fn outage_of_n0(inventory: &Inventory, loses_majority: bool) -> Outage {
    let mut forecast = Forecast::new(Some("n0"));
    for resource in Forecast::resources() {
        inventory.all(resource).for_each(|object| forecast.add(resource, object.clone()));
    }
    let delays = Delays { failover: Some(Duration::from_secs(15)), grace: Duration::from_secs(50) };
    forecast.without("n0", delays, loses_majority)
}

/// When and why the only pod of a Deployment with this strategy and template leaves `n0`. `extra` may also hold its `status`.
fn recovery(strategy: Value, extra: Value, loses_majority: bool) -> (Option<u64>, String) {
    let mut inventory = nodes(&["10.0.0.1", "10.0.0.2"]);
    let mut spec = json!({"containers": [{"name": "c"}]});
    json_patch::merge(&mut spec, &extra);
    add(&mut inventory, &DEPLOYMENTS, "web", json!({"spec": {"strategy": strategy}}));
    add(
        &mut inventory,
        &REPLICA_SETS,
        "web",
        json!({"metadata": owned_by("Deployment"), "spec": {"template": {"spec": spec}}}),
    );
    spec["nodeName"] = "n0".into();
    if spec["tolerations"].is_null() {
        spec["tolerations"] =
            json!([{"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}]);
    }
    let mut status = extra["status"].clone();
    status["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    add(&mut inventory, &PODS, "web-1", json!({"metadata": owned_by("ReplicaSet"), "spec": spec, "status": status}));
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n0"]}]});
    for standing in ["both", "joining"] {
        let record = json!({"serial": 1, "incarnation": 1, "standing": standing, "bytes": 1,
            "primary": {"node": "n0", "id": "a"}, "secondary": {"node": "n1", "id": "b"}});
        let metadata = json!({"annotations": {coracle_volume_types::replicated::RECORD: record.to_string()}});
        let spec = json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        add(&mut inventory, &PERSISTENT_VOLUMES, standing, json!({"metadata": metadata, "spec": spec}));
        let claim = json!({"spec": {"volumeName": standing}, "status": {"phase": "Bound"}});
        add(&mut inventory, &PERSISTENT_VOLUME_CLAIMS, standing, claim);
    }
    for (name, spec) in [
        ("local", json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}})),
        ("disk", json!({"csi": {"driver": "d", "volumeHandle": "h"}, "accessModes": ["ReadWriteOnce"]})),
        ("share", json!({"csi": {"driver": "d", "volumeHandle": "h"}, "accessModes": ["ReadWriteMany"]})),
    ] {
        add(&mut inventory, &PERSISTENT_VOLUMES, name, json!({"spec": spec}));
        add(
            &mut inventory,
            &PERSISTENT_VOLUME_CLAIMS,
            name,
            json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}}),
        );
    }
    for standing in ["both", "alone"] {
        let [primary, secondary] = ["n0", "n1"].map(|node| json!({"node": node, "id": node}));
        let record = json!({"serial": 1, "incarnation": 1, "primary": primary, "secondary": secondary, "standing": standing, "bytes": 1});
        let metadata = json!({"annotations": {COPIES: "2", RECORD: record.to_string()}});
        let spec = json!({"claimRef": {"namespace": "n", "name": standing}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        add(&mut inventory, &PERSISTENT_VOLUMES, standing, json!({"metadata": metadata, "spec": spec}));
        let claim = json!({"spec": {"volumeName": standing}, "status": {"phase": "Bound"}});
        add(&mut inventory, &PERSISTENT_VOLUME_CLAIMS, standing, claim);
    }
    let outage = outage_of_n0(&inventory, loses_majority);
    let [only] = &outage.workloads[..] else { panic!("{outage:?}") };
    assert_eq!((&*only.kind, &*only.name, only.lost, only.remaining), ("Deployment", "web", 1, 0));
    (only.replaced_after_seconds, only.reason.clone())
}

#[test]
fn a_pod_follows_a_replicated_volume_whose_second_copy_is_current() {
    let seconds = |claims: &[&str], loses_majority| {
        let volumes = claims.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        recovery(json!({"type": "Recreate"}), json!({"volumes": Vec::from_iter(volumes)}), loses_majority).0
    };
    assert_eq!(seconds(&["both"], false), Some(20));
    assert_eq!(seconds(&["both"], true), None);
    assert_eq!(seconds(&["joining"], false), None);
    assert_eq!(seconds(&["both", "local"], false), None);
}

#[test]
fn an_outage_names_what_happens_to_each_replicated_volume() {
    for (primary, secondary, standing, loses_majority, expected) in [
        ("n0", "n1", "both", false, Some((Some("n1"), "fails over to n1"))),
        ("n0", "n1", "both", true, Some((None, "without a majority"))),
        ("n0", "n1", "joining", false, Some((None, "no other copy"))),
        ("n1", "n0", "both", false, Some((Some("n1"), "one copy on n1"))),
        ("n1", "n0", "both", true, Some((None, "without a majority"))),
        ("n1", "n0", "alone", true, Some((Some("n1"), "one copy on n1"))),
        ("n1", "n2", "both", false, None),
    ] {
        let mut inventory = nodes(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
        let record = json!({"serial": 1, "incarnation": 1, "standing": standing, "bytes": 1,
            "primary": {"node": primary, "id": "a"}, "secondary": {"node": secondary, "id": "b"}});
        let metadata = json!({"annotations": {COPIES: "2", RECORD: record.to_string()}});
        let spec = json!({"claimRef": {"namespace": "n", "name": "data"}});
        add(&mut inventory, &PERSISTENT_VOLUMES, "v", json!({"metadata": metadata, "spec": spec}));
        let volumes = outage_of_n0(&inventory, loses_majority).volumes;
        assert_eq!(volumes.len(), usize::from(expected.is_some()), "{record}");
        if let Some((node, reason)) = expected {
            assert_eq!(volumes[0].serves_on.as_deref(), node, "{record}");
            assert!(volumes[0].reason.contains(reason), "{volumes:?}");
        }
    }
}

#[test]
fn an_undecided_volume_does_not_fail_over() {
    let mut inventory = nodes(&["10.0.0.1", "10.0.0.2"]);
    let record = json!({"serial": 1, "incarnation": 1, "standing": "both", "bytes": 1,
        "primary": {"node": "n0", "id": "a"}, "secondary": {"node": "n1", "id": "b"}});
    let status = json!({"health": "undecided", "since": "", "detail": ""}).to_string();
    let metadata = json!({"annotations": {RECORD: record.to_string(), "coracle.io/replication-status": status}});
    let spec = json!({"claimRef": {"namespace": "n", "name": "data"}});
    add(&mut inventory, &PERSISTENT_VOLUMES, "v", json!({"metadata": metadata, "spec": spec}));
    assert_eq!(outage_of_n0(&inventory, false).volumes[0].serves_on, None);
}

#[test]
fn the_brake_of_a_site_waits_for_its_last_lease_if_that_is_metered() {
    let mut inventory = nodes(&["10.0.0.1", "10.0.0.2"]);
    let status = json!({"addresses": [{"type": "InternalIP", "address": "10.0.0.3"}]});
    let node = json!({"metadata": {"annotations": {metered::ANNOTATION: "true"}}, "status": status});
    add(&mut inventory, &NODES, "n2", node);
    assert!(!Machines::new(&inventory, &BTreeSet::new()).awaits_metered_leases("n0"));
    assert!(Machines::new(&inventory, &["n1".to_owned()].into()).awaits_metered_leases("n0"));
}

#[test]
fn a_metered_node_does_not_delay_the_failover_of_others() {
    let mut inventory = nodes(&["10.0.0.1", "10.0.0.2"]);
    add(&mut inventory, &NODES, "n2", json!({"metadata": {"annotations": {metered::ANNOTATION: "true"}}}));
    assert_eq!(Machines::new(&inventory, &BTreeSet::new()).observers("n0"), ["n1"]);
    assert_eq!(Machines::new(&inventory, &["n1".to_owned()].into()).observers("n0"), ["n2"]);
}

#[test]
fn only_pods_without_state_of_a_workload_that_may_surge_leave_early() {
    let surge = |amount: Value| json!({"rollingUpdate": {"maxSurge": amount}});
    let claim = |name: &str| json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]});
    let large = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "5"}}}]});
    for (extra, seconds, reason) in [
        (json!({"volumes": [{"name": "v", "emptyDir": {}}]}), Some(15), "failover-after"),
        (json!({"volumes": [{"name": "v", "configMap": {}}]}), Some(15), "failover-after"),
        (json!({"volumes": [{"name": "v", "secret": {}}]}), Some(15), "failover-after"),
        (json!({"volumes": [{"name": "v", "downwardAPI": {}}]}), Some(15), "failover-after"),
        (json!({"volumes": [{"name": "v", "projected": {}}]}), Some(15), "failover-after"),
        (json!({"volumes": [{"name": "v", "image": {}}]}), Some(15), "failover-after"),
        (json!({"volumes": [{"name": "v", "hostPath": {"path": "/"}}]}), Some(315), "host path"),
        (json!({"volumes": [{"name": "v", "nfs": {"server": "s", "path": "/"}}]}), Some(315), "other storage"),
        (json!({"resourceClaims": [{"name": "gpu", "resourceClaimName": "gpu"}]}), Some(315), "resource claim"),
        (json!({"status": {"extendedResourceClaimStatus": {"resourceClaimName": "c"}}}), Some(315), "resource claim"),
        (json!({"tolerations": [{"operator": "Exists", "tolerationSeconds": 300}]}), Some(315), "own toleration"),
        (json!({"tolerations": [{"operator": "Exists"}]}), None, "without limit"),
        (json!({"nodeName": "n0"}), None, "nodeName"),
        (claim("share"), Some(315), "a claim"),
        (claim("disk"), None, "behind a fence"),
        (claim("both"), Some(20), "replicated volume"),
        (claim("alone"), None, "pinned"),
        (claim("local"), None, "claim local is pinned"),
        (large, None, "1 Insufficient cpu"),
    ] {
        let found = recovery(surge("25%".into()), extra, false);
        assert!(found.0 == seconds && found.1.contains(reason), "{reason}: {found:?}");
    }
    for strategy in [surge(0.into()), surge("0%".into()), json!({"type": "Recreate"})] {
        assert_eq!(recovery(strategy, json!({}), false), (Some(315), "its workload may not surge".to_owned()));
    }
    assert_eq!(recovery(surge(1.into()), json!({}), true).0, None);
}

#[test]
fn a_pod_that_requests_a_fence_leaves_only_behind_one() {
    let mut metadata = owned_by("ReplicaSet");
    metadata["annotations"] = json!({"coracle.io/fence": "yes"});
    let pod = object(&PODS, "web-1", json!({"metadata": metadata}));
    let found = mobility::of(&Inventory::default(), &Node::default(), None, &pod);
    assert!(matches!(found, Mobility::Immobile(_)), "{found:?}");
}

#[test]
fn mass_failures_and_sites_without_uplink_are_braked() {
    let inventory = nodes(&["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.1.1", "10.0.1.2"]);
    let machines = |silent: &[&str]| Machines::new(&inventory, &silent.iter().map(ToString::to_string).collect());
    let cases = [&["n3"][..], &["n3", "n0"], &["n3", "n4"], &["n3", "n0", "n1"]];
    assert_eq!(cases.map(|silent| machines(silent).is_braked("n3")), [false, false, true, true]);
    assert_eq!(machines(&["n3", "n1"]).observers("n3"), ["n4", "n2", "n0"]);
}

#[test]
fn homes_with_equal_subnets_are_separate_sites() {
    let inventory = nodes(&["192.168.1.10", "192.168.1.11", "192.168.1.10", "192.168.1.11", "198.51.100.9"]);
    let is_braked = |silent: [&str; 2]| {
        let mut machines = Machines::new(&inventory, &silent.map(str::to_owned).into());
        machines.split_sites(|node, _| Some([198, 51, 100, if node < "n2" { 1 } else { 2 }].into()));
        machines.is_braked("n0")
    };
    assert!(is_braked(["n0", "n1"]));
    assert!(!is_braked(["n0", "n2"]));
}

#[test]
fn a_silent_relay_is_evidence_only_with_a_tunnel_that_timed_out() {
    let relayed = |seconds| Sighting::RelayLost { seconds };
    let direct = Sighting::Lost { seconds: 99 };
    for (sightings, has_timed_out, expected) in [
        (&[relayed(99)][..], false, false),
        (&[relayed(99)], true, true),
        (&[relayed(14)], true, false),
        (&[relayed(99), Sighting::Responds], true, false),
        (&[relayed(99), direct], false, true),
        (&[relayed(14), direct], false, false),
    ] {
        let is_lost = machines::is_lost(sightings.iter().copied(), Duration::from_secs(15), has_timed_out);
        assert_eq!(is_lost, expected, "{sightings:?} {has_timed_out}");
    }
}

#[test]
fn one_node_that_reaches_the_machine_outweighs_all_others() {
    let is_lost = |sightings: &[Sighting]| machines::is_lost(sightings.iter().copied(), Duration::from_secs(15), false);
    let lost = |seconds| Sighting::Lost { seconds };
    assert!(is_lost(&[lost(15), Sighting::Unheard]));
    for sightings in [&[][..], &[Sighting::Unheard], &[lost(99), lost(14)], &[lost(99), Sighting::Responds]] {
        assert!(!is_lost(sightings), "{sightings:?}");
    }
}

#[test]
fn the_default_applies_to_new_clusters_with_the_usual_grace_period() {
    let annotations = json!({WiderDefault::Failover.annotation(): "true"});
    let [old, new] =
        [json!({}), json!({"metadata": {"annotations": annotations}})].map(|it| object(&NAMESPACES, "s", it));
    let seconds = |setting, grace, system| {
        let monitor = NodeMonitor { grace: Duration::from_secs(grace), ..NodeMonitor::default() };
        delay(setting, monitor, Some(system)).map(|delay| delay.as_secs())
    };
    assert_eq!([seconds(None, 50, &new), seconds(None, 51, &new), seconds(None, 50, &old)], [Some(15), None, None]);
    assert_eq!([seconds(Some(0), 50, &new), seconds(Some(20), 51, &old)], [None, Some(20)]);
}

#[test]
fn a_node_that_only_a_restore_has_made_unknown_is_examined_like_a_ready_one() {
    for (reason, expected) in [("ClusterRestored", false), ("NotSeenSinceRestore", true), ("NodeStatusUnknown", true)] {
        let status = json!({"conditions": [{"type": "Ready", "status": "Unknown", "reason": reason}]});
        let node: Node = object(&NODES, "n0", json!({"status": status})).decode().unwrap();
        assert_eq!(is_marked_silent(&node, true), expected, "{reason}");
    }
}

#[test]
fn an_object_that_cannot_be_decoded_keeps_only_its_own_pods() {
    let mut inventory = nodes(&["10.0.0.1", "10.0.0.2"]);
    add(&mut inventory, &PERSISTENT_VOLUME_CLAIMS, "bad", json!({"spec": {"volumeName": 1}}));
    for (name, template, priority) in [
        ("bad-pod", json!({"spec": {}}), json!("high")),
        ("bad-set", json!({"spec": {"tolerations": 1}}), json!(0)),
        ("good", json!({"spec": {}}), json!(0)),
        ("last-day", json!({"metadata": {"creationTimestamp": "9999-12-31T23:59:59Z"}, "spec": {}}), json!(0)),
    ] {
        add(&mut inventory, &REPLICA_SETS, name, json!({"spec": {"template": template}}));
        let owner = json!({"kind": "ReplicaSet", "name": name, "uid": name, "controller": true});
        let pod = json!({"metadata": {"ownerReferences": [owner]}, "spec": {"nodeName": "n0", "priority": priority},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        add(&mut inventory, &PODS, name, pod);
    }
    let outage = outage_of_n0(&inventory, false);
    let found = Vec::from_iter(outage.workloads.iter().map(|it| (it.name.as_str(), it.replaced_after_seconds)));
    assert_eq!(found, [("bad-pod", None), ("bad-set", None), ("good", Some(15)), ("last-day", Some(15))]);
}

#[tokio::test(start_paused = true)]
async fn silence_since_the_start_of_a_round_does_not_count() {
    for (seconds, expected) in [(19, false), (20, true)] {
        let sighting = serde_json::to_string(&Sighting::Lost { seconds }).unwrap();
        let (api, events, _) = crate::testing::scripted(vec![(200, sighting); 2]);
        let failover = Failover {
            reader: api.clone(),
            api,
            writer: PodWriter::default(),
            events,
            informers: Vec::new(),
            setting: Some(15),
            monitor: NodeMonitor::default(),
            server: None,
            vantage: Vantage::default(),
        };
        let mut round = Round {
            began: Instant::now(),
            standing: Standing::Connected,
            inventory: Arc::new(nodes(&["10.0.0.1", "10.0.0.2", "10.0.0.3"])),
            silent: ["n0".to_owned()].into(),
            machines: None,
            rehearsal: None,
        };
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(failover.is_dead(&mut round, "n0").await, expected, "{seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_is_examined_once_a_second_while_its_lease_is_overdue() {
    let store = Arc::new(Mutex::new(Store::default()));
    for name in ["n0", "n1", "n2"] {
        store.lock().merge(
            "nodes",
            "",
            name,
            &json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}),
        );
    }
    let renew = |time: &str| store.lock().merge("leases", LEASE_NAMESPACE, "n0", &json!({"spec": {"renewTime": time}}));
    renew("2026-01-01T00:00:00.000000Z");
    let watched = store.clone();
    let watches = watch_client(move |uri| watched.lock().list_or_watch(uri));
    let informers = Informers::new(watches, Default::default(), Default::default());
    let sighting = serde_json::to_string(&Sighting::Responds).unwrap();
    let (reader, events, requests) = crate::testing::scripted(vec![(200, sighting); 100]);
    let failover = Failover {
        informers: vec![informers.of(&NODES), informers.of(&LEASES)],
        api: Api::new(testing::scripted(Vec::new()).0, informers),
        reader,
        writer: PodWriter::default(),
        events,
        setting: Some(15),
        monitor: NodeMonitor::default(),
        server: None,
        vantage: Vantage::default(),
    };
    tokio::spawn(Arc::new(failover).run());
    // Each examination consults both other nodes. They are due 12, 13, 14 and 15 s after the renewal.
    for (milliseconds, expected) in [(11_600, 0), (1_000, 2), (3_000, 8)] {
        tokio::time::sleep(Duration::from_millis(milliseconds)).await;
        assert_eq!(requests.lock().len(), expected);
    }
    renew("2026-01-01T00:00:15.600000Z");
    for (milliseconds, expected) in [(11_600, 8), (1_000, 10)] {
        tokio::time::sleep(Duration::from_millis(milliseconds)).await;
        assert_eq!(requests.lock().len(), expected);
    }
}
