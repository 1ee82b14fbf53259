//! Decisions about pods with claims.

use std::sync::Arc;

use coracle_apimachinery::client::Key;
use serde_json::{Value, from_value, json};

use super::{is_early, reservations};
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
    world.devices.classes.insert("gpu".into(), Arc::new(from_value(class).unwrap()));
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
    match decide(world, &Nominations::new(), &pod, &mut Box::default()) {
        Decision::Unschedulable { message, .. } => Err(message),
        Decision::Bind(node) => {
            let reserved = reservations(&world.devices, &pod, world.node(&node).unwrap()).unwrap();
            world.devices.assume(&pod.uid, &reserved);
            Ok(json!(reserved[0].allocation))
        }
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
        "0/2 nodes are available: 2 cannot allocate all claims. still not schedulable, preemption: 0/2 nodes are available: \
         2 Preemption is not helpful for scheduling."
    );
    let written = allocate(&mut world, "q", one(json!({}))).unwrap();
    assert_eq!(written["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["values"], json!(["a"]));
    let sharing = claim(&mut world, "q", one(json!({})), json!({}));
    assert!(is_early(&world.devices, &sharing), "its allocation is being written");
    claim(&mut world, "q", one(json!({})), json!({"allocation": written}));
    assert!(!is_early(&world.devices, &sharing) && world.devices.forget("q"));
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
    let config = |name: &str| json!({"requests": [name], "opaque": {"driver": "gpu.org", "parameters": {}}});
    let spec = json!({"requests": [{"name": "r", "firstAvailable": [choice("two", 2), choice("one", 1)]}],
        "config": [config("r"), config("r/two"), config("r/one")]});
    for _ in 0..20 {
        assert_eq!(devices(&mut world, "p", spec.clone()).unwrap(), "r/two=b/d0 r/two=b/d1");
        world.devices.forget("p");
    }
    world.devices.set_slice("b", None);
    let allocation = allocate(&mut world, "q", spec).unwrap();
    let config = allocation["devices"]["config"].as_array().unwrap().iter();
    let config: Vec<Value> = config.map(|entry| json!([entry["source"], entry["requests"][0]])).collect();
    assert_eq!(json!(config), json!([["FromClass", "r/one"], ["FromClaim", "r"], ["FromClaim", "r/one"]]));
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
        let Decision::Unschedulable { message, deallocate, .. } = decision else { panic!("{decision:?}") };
        assert!(message.contains("1 resourceclaim not available on the node"), "{message}");
        assert_eq!(deallocate.is_some(), is_idle);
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
            "claim n/p: selector #0: CEL runtime error: no such key: numa",
        ),
        (one(selecting("device.")), "claim n/p: selector #0: CEL compile error"),
        (one(json!({"count": 33})), "number of requested devices 33 exceeds the claim limit of 32"),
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
    let endless = devices(&mut world, "p", json!({"requests": requests})).unwrap_err();
    assert!(endless.contains("1 timed out trying to allocate devices"), "{endless}");
}
