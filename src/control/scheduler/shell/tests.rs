//! The scheduler past its budget, and its late reports.

use coracle_apimachinery::client::object::parse;
use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::client::testing::scripted;
use coracle_apimachinery::reading::unreadable::recorded;
use coracle_controller_runtime::event::Recorder;
use serde_json::json;

use super::write::{report_unschedulable, unschedulable_patch};
use super::*;
use crate::devices::{self, Release, reserve};
use crate::testing::node;

fn no_budget() -> budget::Budget {
    budget::Budget { cpu: Duration::ZERO, ..budget::Budget::OBJECT }
}

/// Adds or changes the one pod of a namespace, which is also its uid.
fn put(scheduler: &mut Scheduler, namespace: &str, generation: u8) {
    let metadata = json!({"namespace": namespace, "name": "p", "uid": namespace, "generation": generation,
        "resourceVersion": generation.to_string()});
    let pod = json!({"metadata": metadata, "spec": {"schedulerName": NAME, "containers": [{"name": "c"}]}});
    let pod = Arc::new(parse(&PODS, pod.to_string().as_bytes(), false).unwrap());
    let old = scheduler.pods.get(&pod.key);
    scheduler.api.informers().observe_object(&PODS, &pod);
    scheduler.observe(Source::Pod, &Delta { old, new: Some(pod) });
}

/// The pods that have a node once their backoff has ended.
async fn placed(scheduler: &mut Scheduler) -> Vec<&'static str> {
    tokio::time::sleep(Duration::from_secs(20)).await;
    scheduler.take_turn();
    while scheduler.has_work() {
        scheduler.take_turn();
    }
    ["undecided", "unread", "neighbour"].into_iter().filter(|uid| scheduler.world.is_assumed(uid)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_pod_over_budget_gets_one_event_and_waits_for_a_change_while_others_are_placed() {
    let (client, requests) = scripted(vec![(201, "{}".to_owned()); 10]);
    let api = Api::new(client, Informers::new(scripted(Vec::new()).0, Default::default(), Default::default()));
    let (recorder, writer) = Recorder::new();
    tokio::spawn(writer);
    let (events, pods) = (recorder.events(&api, NAME), api.informers().of(&PODS));
    let scheduler = &mut Scheduler::new(api, events, pods, mpsc::unbounded_channel().0);
    scheduler.world.set_node(&node("one", json!({})));

    put(scheduler, "undecided", 1);
    scheduler.unit_budget = no_budget;
    put(scheduler, "unread", 1);
    assert!(placed(scheduler).await.is_empty());
    assert_eq!(quarantine::set_aside(COMPONENT), ["undecided/p", "unread/p"]);

    scheduler.unit_budget = unit_budget;
    put(scheduler, "neighbour", 1);
    assert_eq!(placed(scheduler).await, ["neighbour"]);

    put(scheduler, "undecided", 2);
    put(scheduler, "unread", 2);
    assert_eq!(placed(scheduler).await, ["undecided", "unread", "neighbour"]);
    assert!(quarantine::set_aside(COMPONENT).is_empty());

    scheduler.unit_budget = no_budget;
    let metadata = json!({"namespace": "neighbour", "name": "p", "uid": "neighbour", "resourceVersion": "9"});
    let bound = json!({"metadata": metadata, "spec": {"nodeName": "one", "containers": [{"name": "c"}]}});
    let bound = Arc::new(parse(&PODS, bound.to_string().as_bytes(), false).unwrap());
    scheduler.observe(Source::Pod, &Delta { old: None, new: Some(bound.clone()) });
    assert!(scheduler.world.placed("neighbour").is_some(), "a running pod keeps its room");
    scheduler.observe(Source::Pod, &Delta { old: Some(bound), new: None });
    assert!(scheduler.world.placed("neighbour").is_none());
    for path in ["/namespaces/undecided/events", "/namespaces/unread/events"] {
        assert_eq!(requests.lock().iter().filter(|request| request.contains(path)).count(), 1, "{path}");
    }
}

fn unconnected() -> Scheduler {
    let informers = Informers::new(scripted(Vec::new()).0, Default::default(), Default::default());
    let api = Api::new(scripted(Vec::new()).0, informers);
    let (events, pods) = (Recorder::new().0.events(&api, NAME), api.informers().of(&PODS));
    Scheduler::new(api, events, pods, mpsc::unbounded_channel().0)
}

#[tokio::test]
async fn an_undecodable_node_is_reported_and_gets_no_pods() {
    let mut scheduler = unconnected();
    scheduler.world.set_node(&node("odd", json!({})));
    let odd = json!({"metadata": {"name": "odd", "uid": "o", "resourceVersion": "7"}, "spec": {"providerID": 1}});
    let odd = Arc::new(parse(&NODES, odd.to_string().as_bytes(), false).unwrap());
    scheduler.observe(Source::Node, &Delta { old: None, new: Some(odd) });
    assert!(scheduler.world.node("odd").is_none());
    assert!(recorded().iter().any(|object| object.resource == "nodes" && object.name == "odd"));
}

#[tokio::test]
async fn an_undecodable_pod_counts_on_its_node() {
    let mut scheduler = unconnected();
    let container = json!({"name": "c", "resources": {"requests": {"cpu": "2"}}});
    let pod = json!({"metadata": {"namespace": "n", "name": "p", "uid": "u", "resourceVersion": "7"},
        "spec": {"nodeName": "one", "hostIPC": "yes", "containers": [container]}});
    let pod = Arc::new(parse(&PODS, pod.to_string().as_bytes(), false).unwrap());
    assert!(PodInfo::of(&pod).is_err());
    scheduler.observe(Source::Pod, &Delta { old: None, new: Some(pod) });
    let placed = scheduler.world.placed("u").unwrap();
    assert_eq!((placed.node.as_deref(), placed.template.requests.milli_cpu), (Some("one"), 2000));
}

#[tokio::test]
async fn a_report_is_repeated_for_a_changed_pod_unless_it_is_bound() {
    let pod = |node: Option<&str>| {
        let metadata = json!({"namespace": "n", "name": "p", "uid": "u", "resourceVersion": "7"});
        json!({"metadata": metadata, "spec": {"nodeName": node, "containers": []}}).to_string()
    };
    let object = parse(&PODS, pod(None).as_bytes(), false).unwrap();
    let patch = unschedulable_patch(object.decode().unwrap(), "u", "Unschedulable", "full", None).unwrap();
    assert_eq!(patch["metadata"]["resourceVersion"], "7");
    for (node, patches) in [(None, 2), (Some("one"), 1)] {
        let (client, requests) = scripted(vec![(409, "{}".to_owned()), (200, pod(node)), (200, pod(node))]);
        let api = Api::new(client, Informers::new(scripted(Vec::new()).0, Default::default(), Default::default()));
        report_unschedulable(&api, &object, "Unschedulable", "full", None).await.unwrap();
        assert_eq!(requests.lock().iter().filter(|request| request.starts_with("PATCH")).count(), patches);
    }
}

#[tokio::test]
async fn the_claim_of_a_pod_that_is_bound_after_all_is_not_released() {
    let key = coracle_apimachinery::client::Key::new("n", "p");
    let claim = devices::inventory::Claim { key: key.clone(), object: Arc::default(), writer: Arc::default() };
    for (node, expected) in [(None, 2), (Some("one"), 1)] {
        let pod = json!({"spec": {"nodeName": node, "containers": []}}).to_string();
        let (client, requests) = scripted(vec![(200, pod), (409, "{}".to_owned())]);
        let api = Api::new(client, Informers::new(scripted(Vec::new()).0, Default::default(), Default::default()));
        let result = reserve::release(&api, &key, &claim, &Release::Delete(key.clone())).await;
        assert_eq!((result.is_ok(), requests.lock().len()), (node.is_some(), expected));
    }
}
