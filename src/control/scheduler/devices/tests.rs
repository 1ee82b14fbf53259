//! Decisions about pods with claims.

use std::sync::Arc;

use coracle_apimachinery::client::Key;
use serde_json::{Value, from_value, json};

use super::reserve::Reservation;
use super::{Release, is_early, reservations};
use crate::decide::{Decision, Nominations, decide};
use crate::pod_info::PodInfo;
use crate::testing::{node, pod, world};
use crate::world::ClusterSnapshot;

/// Nodes a and b, and the class `gpu` for the devices of `gpu.org`.
fn cluster() -> ClusterSnapshot {
    let racked = |name: &str| node(name, json!({"metadata": {"labels": {"rack": name}}}));
    let mut world = world(&[racked("a"), racked("b")], &[]);
    let class = json!({"selectors": [{"cel": {"expression": "device.driver == 'gpu.org'"}}],
        "config": [{"opaque": {"driver": "gpu.org", "parameters": {"of": "class"}}}]});
    world.devices.set_class("gpu", from_value(json!({"spec": class})).unwrap());
    world.devices.is_listed = true;
    world
}

/// A pool on a node with a device `d<index>` for each NUMA node listed.
fn publish(world: &mut ClusterSnapshot, name: &str, numa: &[i64], extra: Value) {
    let device = |(index, numa)| json!({"name": format!("d{index}"), "attributes": {"numa": {"int": numa}}});
    let devices: Vec<Value> = numa.iter().enumerate().map(device).collect();
    let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
    let mut spec = json!({"driver": "gpu.org", "nodeName": name, "pool": pool, "devices": devices});
    json_patch::merge(&mut spec, &extra);
    world.devices.set_slice(name, Some(from_value(spec).unwrap()));
}

fn request(name: &str, mut exactly: Value) -> Value {
    exactly["deviceClassName"] = json!("gpu");
    json!({"name": name, "exactly": exactly})
}

fn selecting(expression: &str) -> Value {
    json!({"selectors": [{"cel": {"expression": expression}}]})
}

/// A claim and a pod of the same name that uses it.
fn claim(world: &mut ClusterSnapshot, name: &str, devices: Value, status: Value) -> Arc<PodInfo> {
    let claim = json!({"metadata": {"name": name, "uid": name}, "spec": {"devices": devices}, "status": status});
    world.devices.set_claim(&Key::new("n", name), Some(from_value(claim).unwrap()));
    pod(name, json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": name}]}}))
}

/// Schedules a pod with a new claim and keeps its devices taken. Returns the allocation, or the message.
fn allocate(world: &mut ClusterSnapshot, name: &str, devices: Value) -> Result<Value, String> {
    let pod = claim(world, name, devices, json!({}));
    place(world, &pod).map(|(_, reserved)| json!(reserved[0].allocation))
}

/// The node of a pod and its claims, whose devices stay taken; or the message.
fn place(world: &mut ClusterSnapshot, pod: &PodInfo) -> Result<(Box<str>, Vec<Reservation>), String> {
    match decide(world, &Nominations::new(), pod, &mut Box::default()) {
        Decision::Unschedulable { message, .. } => Err(message),
        Decision::Bind(node) => {
            let reserved = reservations(&world.devices, pod, world.node(&node).unwrap()).unwrap();
            world.devices.assume(&pod.uid, &reserved);
            Ok((node, reserved))
        }
    }
}

/// The claim that is given up for a pod that fits nowhere.
fn released(world: &ClusterSnapshot, pod: &PodInfo) -> Option<Release> {
    match decide(world, &Nominations::new(), pod, &mut Box::default()) {
        Decision::Unschedulable { release, .. } => release,
        bound @ Decision::Bind(_) => panic!("{bound:?}"),
    }
}

/// `request=pool/device` of each device.
fn devices(world: &mut ClusterSnapshot, name: &str, spec: Value) -> Result<String, String> {
    let allocation = allocate(world, name, spec)?;
    let results = allocation["devices"]["results"].as_array().unwrap().iter();
    let shown = results.map(|one| format!("{}={}/{}", one["request"], one["pool"], one["device"]).replace('"', ""));
    Ok(shown.collect::<Vec<_>>().join(" "))
}

fn one(exactly: Value) -> Value {
    json!({"requests": [request("r", exactly)]})
}

#[test]
fn a_device_is_given_to_one_claim_and_again_when_that_has_let_go() {
    let mut world = cluster();
    publish(&mut world, "a", &[0, 0, 0], json!({}));
    publish(&mut world, "b", &[0], json!({"driver": "other.org"}));
    assert_eq!(devices(&mut world, "p", one(json!({"count": 2}))).unwrap(), "r=a/d0 r=a/d1");
    assert_eq!(
        devices(&mut world, "q", one(json!({"count": 2}))).unwrap_err(),
        "0/2 nodes are available: 2 cannot allocate all claims. preemption: 0/2 nodes are available: \
         2 Preemption is not helpful for scheduling."
    );
    let written = allocate(&mut world, "q", one(json!({}))).unwrap();
    assert_eq!(written["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["values"], json!(["a"]));
    let sharing = claim(&mut world, "q", one(json!({})), json!({}));
    assert!(is_early(&world.devices, &sharing), "its allocation is being written");
    claim(&mut world, "q", one(json!({})), json!({"allocation": written}));
    assert!(!is_early(&world.devices, &sharing) && !world.devices.forget("q"));
    assert!(devices(&mut world, "s", one(json!({}))).is_err());
    assert!(world.devices.set_claim(&Key::new("n", "q"), None));
    assert_eq!(devices(&mut world, "s", one(json!({}))).unwrap(), "r=a/d2");
}

#[test]
fn all_devices_are_all_that_match_and_admin_access_takes_none_away() {
    let mut world = cluster();
    publish(&mut world, "a", &[0, 1], json!({}));
    let (all, admin) = (json!({"allocationMode": "All"}), json!({"allocationMode": "All", "adminAccess": true}));
    assert_eq!(devices(&mut world, "watch", one(admin.clone())).unwrap(), "r=a/d0 r=a/d1");
    assert_eq!(devices(&mut world, "p", one(selecting("device.attributes['gpu.org'].numa == 1"))).unwrap(), "r=a/d1");
    assert!(devices(&mut world, "all", one(all.clone())).is_err());
    assert_eq!(allocate(&mut world, "again", one(admin)).unwrap()["devices"]["results"][1]["adminAccess"], true);
    world.devices.forget("p");
    assert_eq!(devices(&mut world, "all", one(all)).unwrap(), "r=a/d0 r=a/d1");
}

#[test]
fn constraints_make_the_search_go_back() {
    let mut world = cluster();
    publish(&mut world, "a", &[0, 1, 2, 1, 1], json!({}));
    let requests = json!([request("x", json!({})), request("y", json!({"count": 2})), request("z", json!({}))]);
    let spec =
        json!({"requests": requests, "constraints": [{"requests": ["x", "y"], "matchAttribute": "gpu.org/numa"}]});
    assert_eq!(devices(&mut world, "p", spec).unwrap(), "x=a/d1 y=a/d3 y=a/d4 z=a/d0");
    let absent = json!({"requests": [request("x", json!({}))], "constraints": [{"matchAttribute": "other.org/numa"}]});
    assert!(devices(&mut world, "q", absent).is_err());
}

#[test]
fn the_first_available_alternative_chooses_the_node_and_the_configuration() {
    let mut world = cluster();
    publish(&mut world, "a", &[0], json!({}));
    publish(&mut world, "b", &[0, 0], json!({}));
    let choice = |name: &str, count: u8| json!({"name": name, "deviceClassName": "gpu", "count": count});
    let config_of = |name: &str| json!({"requests": [name], "opaque": {"driver": "gpu.org", "parameters": {}}});
    let spec = json!({"requests": [{"name": "r", "firstAvailable": [choice("two", 2), choice("one", 1)]}],
        "config": [config_of("r"), config_of("r/two"), config_of("r/one")]});
    for _ in 0..20 {
        assert_eq!(devices(&mut world, "p", spec.clone()).unwrap(), "r/two=b/d0 r/two=b/d1");
        world.devices.forget("p");
    }
    world.devices.set_slice("b", None);
    let allocation = allocate(&mut world, "q", spec).unwrap();
    let config = allocation["devices"]["config"].as_array().unwrap().iter();
    let config: Vec<Value> = config.map(|entry| json!([entry["source"], entry["requests"][0]])).collect();
    assert_eq!(json!(config), json!([["FromClass", null], ["FromClaim", null], ["FromClaim", null]]));
    publish(&mut world, "b", &[0, 0], json!({}));
    let spec = json!({"requests": [request("x", json!({})), request("y", json!({}))], "config": [config_of("y")]});
    assert_eq!(allocate(&mut world, "s", spec).unwrap()["devices"]["config"][1]["requests"], json!(["y"]));
}

#[test]
fn only_the_newest_generation_of_a_complete_and_valid_pool_is_used() {
    let mut world = cluster();
    let part = |generation: u8| json!({"nodeName": "a", "pool": {"name": "p", "generation": generation, "resourceSliceCount": 2}});
    let refusal = |world: &mut ClusterSnapshot, exactly| devices(world, "p", one(exactly)).unwrap_err();
    publish(&mut world, "old", &[0], json!({"nodeName": "a", "pool": {"name": "p"}}));
    publish(&mut world, "first", &[0], part(2));
    assert!(refusal(&mut world, json!({})).contains("2 cannot allocate all claims"));
    assert!(
        refusal(&mut world, json!({"allocationMode": "All"})).contains("pool gpu.org/p is currently being updated")
    );
    publish(&mut world, "second", &[0], part(2));
    assert!(refusal(&mut world, json!({})).contains("1 invalid resource pools were encountered"));
    publish(&mut world, "second", &[], part(2));
    assert_eq!(devices(&mut world, "p", one(json!({"allocationMode": "All"}))).unwrap(), "r=p/d0");
}

#[test]
fn devices_of_several_nodes_pass_their_selector_on_and_idle_claims_are_deallocated() {
    let mut world = cluster();
    let rack =
        json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "rack", "operator": "In", "values": ["b"]}]}]});
    publish(&mut world, "net", &[0, 0], json!({"nodeName": null, "nodeSelector": rack}));
    let allocation = allocate(&mut world, "p", one(json!({"count": 2}))).unwrap();
    assert_eq!(allocation["nodeSelector"], rack);
    publish(&mut world, "any", &[0], json!({"nodeName": null, "allNodes": true}));
    assert_eq!(allocate(&mut world, "q", one(json!({}))).unwrap()["nodeSelector"], Value::Null);
    world.remove_node("b");
    for (consumer, is_idle) in [("p", true), ("other", false)] {
        let status =
            json!({"allocation": allocation, "reservedFor": [{"resource": "pods", "name": "x", "uid": consumer}]});
        let pod = claim(&mut world, "p", one(json!({})), status);
        let decision = decide(&world, &Nominations::new(), &pod, &mut Box::default());
        let Decision::Unschedulable { message, release, .. } = decision else { panic!("{decision:?}") };
        assert!(message.contains("1 resourceclaim not available on the node"), "{message}");
        assert_eq!(release.is_some(), is_idle);
    }
}

#[test]
fn mistakes_in_claims_are_named() {
    let mut world = cluster();
    publish(&mut world, "a", &[0], json!({}));
    publish(&mut world, "b", &[0], json!({"devices": [{"name": "bare"}]}));
    for (spec, message) in [
        (
            one(selecting("device.attributes['gpu.org'].numa == 0")),
            "claim n/p: selector #0 on device gpu.org/b/bare: CEL runtime error: no such key: numa",
        ),
        (one(selecting("device.")), "claim n/p: selector #0: CEL compile error"),
        (one(json!({"count": 33})), "request r: adding 33 devices exceeds the claim limit of 32"),
        (
            json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "tpu"}}]}),
            "available: request r: device class tpu does not exist.",
        ),
    ] {
        let refusal = devices(&mut world, "p", spec).unwrap_err();
        assert!(refusal.contains(message), "{refusal}");
    }
}

#[test]
fn a_search_for_devices_without_end_is_cut_short() {
    let mut world = cluster();
    publish(&mut world, "a", &[0; 20], json!({}));
    let singles = |count: usize| (0..count).map(|index| request(&format!("r{index}"), json!({}))).collect::<Vec<_>>();
    let too_many = devices(&mut world, "p", json!({"requests": singles(21)})).unwrap_err();
    assert!(too_many.contains("2 cannot allocate all claims"), "{too_many}");
    let mut requests = singles(15);
    requests.push(request("last", selecting("false")));
    let hopeless = devices(&mut world, "p", json!({"requests": requests})).unwrap_err();
    assert!(hopeless.contains("2 cannot allocate all claims"), "{hopeless}");
    let constraints = json!([{"requests": ["r15"], "matchAttribute": "gpu.org/absent"}]);
    let endless = devices(&mut world, "p", json!({"requests": singles(16), "constraints": constraints})).unwrap_err();
    assert!(endless.contains("1 timed out trying to allocate devices"), "{endless}");
}

#[test]
fn an_alternative_that_leaves_no_room_in_its_claim_is_skipped() {
    let mut world = cluster();
    publish(&mut world, "a", &[0; 64], json!({}));
    let choices = [32, 16].map(|count| json!({"name": format!("n{count}"), "deviceClassName": "gpu", "count": count}));
    let requests = ["x", "y"].map(|name| json!({"name": name, "firstAvailable": choices}));
    let found = devices(&mut world, "p", json!({"requests": requests})).unwrap();
    assert_eq!([found.matches("x/n16").count(), found.matches("y/n16").count()], [16, 16]);
}

#[test]
fn taints_of_drivers_and_rules_keep_requests_away_unless_tolerated() {
    let mut world = cluster();
    let tainted = |name: &str, effect: &str| json!({"name": name, "taints": [{"key": "k", "effect": effect}]});
    publish(&mut world, "a", &[], json!({"devices": [tainted("hot", "NoSchedule"), tainted("noted", "None")]}));
    assert!(devices(&mut world, "p", one(json!({"allocationMode": "All"}))).is_err());
    let rule = json!({"deviceSelector": {"device": "noted"}, "taint": {"key": "broken", "effect": "NoExecute"}});
    assert!(!world.devices.set_rule("rule", from_value(rule).unwrap()));
    assert!(devices(&mut world, "p", one(json!({}))).is_err());
    let tolerations = json!([{"key": "k", "operator": "Exists"}]);
    let allocation = allocate(&mut world, "p", one(json!({"tolerations": tolerations}))).unwrap();
    let result = &allocation["devices"]["results"][0];
    assert_eq!((&result["device"], &result["tolerations"]), (&json!("hot"), &tolerations));
    assert!(world.devices.set_rule("rule", None));
    assert_eq!(devices(&mut world, "q", one(json!({}))).unwrap(), "r=a/noted");
}

fn memory(amount: &str) -> Value {
    json!({"memory": {"value": amount}})
}

/// The pool `p` of these devices, each on a node of its own, and of the counter set `board` with 8Gi.
fn publish_partitions(world: &mut ClusterSnapshot, devices: Value) {
    let pool = json!({"name": "p", "resourceSliceCount": 2});
    let sets = json!([{"name": "board", "counters": memory("8Gi")}]);
    publish(world, "counters", &[], json!({"pool": pool, "nodeName": null, "allNodes": true, "sharedCounters": sets}));
    let spec = json!({"pool": pool, "nodeName": null, "perDeviceNodeSelection": true, "devices": devices});
    publish(world, "devices", &[], spec);
}

fn partition(name: &str, node: &str, set: &str, amount: &str) -> Value {
    json!({"name": name, "nodeName": node, "consumesCounters": [{"counterSet": set, "counters": memory(amount)}]})
}

#[test]
fn partitions_share_their_counters_across_nodes() {
    let mut world = cluster();
    let parts = [("whole", "a", "8Gi"), ("left", "a", "4Gi"), ("right", "a", "4Gi"), ("far", "b", "5Gi")];
    publish_partitions(
        &mut world,
        parts.iter().map(|(name, node, size)| partition(name, node, "board", size)).collect(),
    );
    assert_eq!(devices(&mut world, "p", one(json!({"count": 2}))).unwrap(), "r=p/left r=p/right");
    assert!(devices(&mut world, "q", one(json!({}))).is_err());
    world.devices.forget("p");
    world.remove_node("a");
    let allocation = allocate(&mut world, "q", one(json!({}))).unwrap();
    assert_eq!(allocation["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["values"], json!(["b"]));
    world.set_node(&node("a", json!({})));
    assert!(devices(&mut world, "s", one(json!({}))).is_err());
    publish_partitions(&mut world, json!([partition("odd", "a", "missing", "1")]));
    assert!(devices(&mut world, "s", one(json!({}))).unwrap_err().contains("invalid resource pools"));
}

#[test]
fn an_allocation_has_the_term_of_a_devices_selector_that_matches_the_node() {
    let mut world = cluster();
    let rack = |name: &str| json!({"matchExpressions": [{"key": "rack", "operator": "In", "values": [name]}]});
    publish_partitions(
        &mut world,
        json!([{"name": "d", "nodeSelector": {"nodeSelectorTerms": [rack("c"), rack("b")]}}]),
    );
    let allocation = allocate(&mut world, "p", one(json!({}))).unwrap();
    assert_eq!(allocation["nodeSelector"]["nodeSelectorTerms"], json!([rack("b")]));
}

#[test]
fn node_selectors_and_candidates_count_against_the_budget() {
    let choices: Vec<Value> = (0..8).map(|at| json!({"name": format!("s{at}"), "deviceClassName": "any"})).collect();
    let requests: Vec<Value> = (0..32).map(|at| json!({"name": format!("r{at}"), "firstAvailable": choices})).collect();
    let is_cut_short = |mut world: ClusterSnapshot| {
        provide(&mut world, "any", 2020);
        allocate(&mut world, "p", json!({"requests": requests})).is_err_and(|message| message.contains("timed out"))
    };
    let (mut selective, mut large) = (cluster(), cluster());
    let terms = vec![json!({"matchExpressions": [{"key": "rack", "operator": "Exists"}]}); 10_000];
    publish_partitions(&mut selective, json!([{"name": "d", "nodeSelector": {"nodeSelectorTerms": terms}}]));
    (0..16).for_each(|at| publish(&mut large, &format!("p{at}"), &[0; 128], json!({"nodeName": "a"})));
    assert_eq!([selective, large].map(is_cut_short), [true, true]);
}

#[test]
fn shares_consume_capacity_and_take_counters_once() {
    let mut world = cluster();
    let mut device = partition("d", "a", "board", "8Gi");
    let policy = json!({"default": "1Gi", "validRange": {"min": "1Gi", "step": "1Gi"}});
    device["allowMultipleAllocations"] = json!(true);
    device["capacity"] = json!({"memory": {"value": "8Gi", "requestPolicy": policy}});
    publish_partitions(&mut world, json!([device]));
    let wanting = |amount: &str| json!({"capacity": {"requests": {"memory": amount}}});
    let both = |x: &str| json!({"requests": [request("x", wanting(x)), request("y", json!({}))]});
    assert!(devices(&mut world, "p", both("8Gi")).is_err());
    let written = allocate(&mut world, "p", both("2500Mi")).unwrap();
    let results = &written["devices"]["results"];
    assert_eq!([0, 1].map(|at: usize| results[at]["consumedCapacity"]["memory"].as_str()), [Some("3Gi"), Some("1Gi")]);
    assert!(results[0]["shareID"].is_string() && results[0]["shareID"] != results[1]["shareID"]);
    // Written, while its pod is still being bound.
    claim(&mut world, "p", both("2500Mi"), json!({"allocation": written}));
    assert!(devices(&mut world, "q", one(wanting("5Gi"))).is_err());
    assert!(devices(&mut world, "q", one(json!({"capacity": {"requests": {"cores": "1"}}}))).is_err());
    assert_eq!(devices(&mut world, "q", one(wanting("4Gi"))).unwrap(), "r=p/d");
    assert!(devices(&mut world, "s", one(json!({}))).is_err());
    world.devices.set_claim(&Key::new("n", "p"), None);
    assert!(devices(&mut world, "s", one(wanting("4Gi"))).is_ok());
}

#[test]
fn a_capacity_request_only_filters_devices_that_are_not_shared() {
    let mut world = cluster();
    let sized = |amount: &str| json!({"name": amount, "capacity": memory(amount)});
    publish(&mut world, "a", &[], json!({"devices": [sized("1"), sized("9")]}));
    let wanted = one(json!({"capacity": {"requests": {"memory": "2"}}}));
    let allocation = allocate(&mut world, "p", wanted.clone()).unwrap();
    let expected = json!([{"request": "r", "driver": "gpu.org", "pool": "a", "device": "9"}]);
    assert_eq!(allocation["devices"]["results"], expected);
    assert!(devices(&mut world, "q", wanted).is_err());
}

#[test]
fn a_distinct_attribute_differs_between_all_devices() {
    let mut world = cluster();
    publish(&mut world, "a", &[0, 0, 1, 1], json!({}));
    let distinct = |count: u8| {
        let requests = json!([request("x", json!({})), request("y", json!({"count": count}))]);
        json!({"requests": requests, "constraints": [{"distinctAttribute": "gpu.org/numa"}]})
    };
    assert!(devices(&mut world, "p", distinct(2)).is_err());
    assert_eq!(devices(&mut world, "p", distinct(1)).unwrap(), "x=a/d0 y=a/d2");
}

#[test]
fn devices_with_binding_conditions_come_last_and_are_given_up_when_they_fail() {
    let mut world = cluster();
    let fabric = json!({"name": "d", "bindsToNode": true, "bindingConditions": ["Attached"],
        "bindingFailureConditions": ["Failed"]});
    publish(&mut world, "fabric", &[], json!({"nodeName": null, "allNodes": true, "devices": [fabric]}));
    publish(&mut world, "plain", &[0], json!({"nodeName": null, "allNodes": true}));
    assert_eq!(devices(&mut world, "first", one(json!({}))).unwrap(), "r=plain/d0");
    let mut allocation = allocate(&mut world, "p", one(json!({}))).unwrap();
    assert_eq!(allocation["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["key"], "metadata.name");
    let now = jiff::Timestamp::now();
    for (age, condition, is_usable) in [(0, "", true), (0, "Failed", false), (601, "", false), (601, "Attached", true)]
    {
        allocation["allocationTimestamp"] = json!(coracle_apimachinery::time::from_epoch(now.as_second() - age, None));
        let conditions = json!([{"type": condition, "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        let status = json!({"allocation": allocation,
            "devices": [{"driver": "gpu.org", "pool": "fabric", "device": "d", "conditions": conditions}],
            "reservedFor": [{"resource": "pods", "name": "x", "uid": "p"}, {"resource": "pods", "name": "y", "uid": "waits"}]});
        let pod = claim(&mut world, "p", one(json!({})), status);
        assert_eq!(place(&mut world, &pod).is_ok(), is_usable, "{age} {condition}");
        assert!(is_usable || released(&world, &pod) == Some(Release::Deallocate(Key::new("n", "p"))));
    }
}

const GPU: &str = "example.com/gpu";

fn wanting_gpus(name: &str, resource: &str, count: u8) -> Value {
    json!({"name": name, "resources": {"requests": {"cpu": "1m", resource: count.to_string()}}})
}

fn gpu_pod(name: &str, resource: &str, count: u8) -> Arc<PodInfo> {
    pod(name, json!({"spec": {"containers": [wanting_gpus("c", resource, count)]}}))
}

/// A class for [`GPU`] that was created in this year.
fn provide(world: &mut ClusterSnapshot, name: &str, year: u16) {
    let metadata = json!({"creationTimestamp": format!("{year}-01-01T00:00:00Z")});
    world
        .devices
        .set_class(name, from_value(json!({"metadata": metadata, "spec": {"extendedResourceName": GPU}})).unwrap());
}

#[test]
fn an_extended_resource_comes_from_a_device_plugin_or_else_from_the_newest_class() {
    let mut world = cluster();
    publish(&mut world, "a", &[0, 0], json!({}));
    publish(&mut world, "b", &[0, 0, 0], json!({}));
    world.set_node(&node("b", json!({"status": {"allocatable": {GPU: "1"}}})));
    let two = gpu_pod("p", GPU, 2);
    assert!(place(&mut world, &two).err().unwrap().contains("2 Insufficient example.com/gpu"));
    for (name, year) in [("a-old", 2020), ("new", 2021), ("z-new", 2021)] {
        provide(&mut world, name, year);
    }
    let (node, reserved) = place(&mut world, &two).unwrap();
    let claim = json!(&*reserved[0].claim.object);
    assert_eq!((&*node, &claim["metadata"]["generateName"]), ("a", &json!("p-extended-resources-")));
    let exactly = json!({"deviceClassName": "new", "allocationMode": "ExactCount", "count": 2});
    assert_eq!(claim["spec"]["devices"]["requests"], json!([{"name": "container-0-request-1", "exactly": exactly}]));
    let (node, reserved) = place(&mut world, &gpu_pod("q", GPU, 1)).unwrap();
    assert_eq!((&*node, reserved.len()), ("b", 0));
    let implicit = gpu_pod("s", "deviceclass.resource.kubernetes.io/gpu", 3);
    assert_eq!(&*place(&mut world, &implicit).unwrap().0, "b");
    assert!(place(&mut world, &gpu_pod("t", GPU, 33)).err().unwrap().contains("exceeds the claim limit of 32"));
}

#[test]
fn init_containers_borrow_the_devices_of_later_containers() {
    let mut world = cluster();
    provide(&mut world, "any", 2020);
    publish(&mut world, "a", &[0; 5], json!({}));
    let mut sidecar = wanting_gpus("sidecar", GPU, 1);
    sidecar["restartPolicy"] = json!("Always");
    let init_containers = [wanting_gpus("early", GPU, 3), sidecar, wanting_gpus("late", GPU, 3)];
    let pod =
        pod("p", json!({"spec": {"initContainers": init_containers, "containers": [wanting_gpus("main", GPU, 1)]}}));
    let (_, reserved) = place(&mut world, &pod).unwrap();
    let mappings =
        reserved[0].mappings.iter().map(|one| format!("{}={}", one.container_name, &one.request_name[10..11]));
    assert_eq!(mappings.collect::<Vec<_>>().join(" "), "sidecar=1 main=3 early=1 early=3 early=2 late=3 late=2");
    assert_eq!(coracle_apimachinery::device_claim::devices(&reserved[0].allocation).len(), 4);
}

#[test]
fn no_class_provides_for_an_outdated_agent() {
    let mut world = cluster();
    publish(&mut world, "a", &[0], json!({}));
    let pod = gpu_pod("p", "deviceclass.resource.kubernetes.io/gpu", 1);
    world.set_node(&node("a", crate::testing::outdated()));
    let refusal = place(&mut world, &pod).err().unwrap();
    assert!(refusal.contains("1 node(s) need an upgrade of their agent for DRAExtendedResource"), "{refusal}");
}

#[test]
fn the_claim_of_a_failed_attempt_is_deleted_before_the_next() {
    let mut world = cluster();
    provide(&mut world, "any", 2020);
    publish(&mut world, "a", &[0], json!({}));
    let pod = gpu_pod("p", GPU, 1);
    let (_, reserved) = place(&mut world, &pod).unwrap();
    let mut created = json!(&*reserved[0].claim.object);
    world.devices.set_claim(&Key::new("elsewhere", "forged"), from_value(created.clone()).unwrap());
    created["status"] = json!({"allocation": reserved[0].allocation});
    let key = Key::new("n", "p-extended-resources-x");
    world.devices.set_claim(&key, from_value(created).unwrap());
    assert!(!world.devices.forget("p"), "the claim has replaced the assumption");
    assert_eq!(released(&world, &pod), Some(Release::Delete(key.clone())));
    world.devices.set_claim(&key, None);
    assert!(place(&mut world, &pod).is_ok());
}
