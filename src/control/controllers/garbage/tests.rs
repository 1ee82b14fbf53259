use super::*;
use crate::testing::Model;
use coracle_apimachinery::client::object::parse;
use coracle_apimachinery::client::resource::PODS;

fn object(uid: &str, owners: &[&str], finalizers: &[&str]) -> Arc<Object> {
    let owners: Vec<_> = owners
        .iter()
        .map(|uid| json!({"apiVersion": "v1", "kind": "Pod", "name": uid, "uid": uid, "blockOwnerDeletion": true}))
        .collect();
    let json = json!({"metadata": {"name": uid, "namespace": "n", "uid": uid, "ownerReferences": owners, "finalizers": finalizers,
            "deletionTimestamp": (!finalizers.is_empty()).then_some("2026-01-01T00:00:00Z")}});
    Arc::new(parse(&PODS, json.to_string().as_bytes(), true).unwrap())
}

fn change(graph: &mut Graph, old: Option<&Arc<Object>>, new: Option<&Arc<Object>>) -> Vec<String> {
    let delta = Delta { old: old.cloned(), new: new.cloned() };
    let mut wake: Vec<String> =
        graph.apply(&Arc::new(PODS.clone()), &delta).iter().map(|uid| uid.to_string()).collect();
    wake.sort();
    wake
}

#[test]
fn dependents_are_checked_when_their_owner_goes() {
    let mut graph = Graph { complete: true, ..Graph::default() };
    let (owner, child) = (object("owner", &[], &[]), object("child", &["owner"], &[]));
    assert!(change(&mut graph, None, Some(&owner)).is_empty());
    assert!(change(&mut graph, None, Some(&child)).is_empty());
    assert_eq!(change(&mut graph, Some(&owner), None), ["child"]);
    // One whose owner never came is checked, too.
    assert_eq!(change(&mut graph, None, Some(&object("stray", &["nobody"], &[]))), ["stray"]);
}

#[test]
fn the_graph_keeps_no_earlier_state_alive() {
    let mut graph = Graph::default();
    let states = ["a", "a", "b"].map(|owner| object("child", &[owner], &[]));
    change(&mut graph, None, Some(&states[0]));
    for (index, old) in states.iter().enumerate() {
        change(&mut graph, Some(old), states.get(index + 1));
        assert_eq!(Arc::strong_count(old), 1, "state {index}");
    }
    assert!(graph.dependents.is_empty());
}

#[test]
fn before_everything_is_listed_nobody_is_taken_for_an_orphan() {
    let mut graph = Graph::default();
    assert!(change(&mut graph, None, Some(&object("child", &["owner"], &[]))).is_empty());
    assert!(change(&mut graph, None, Some(&object("stray", &["nobody"], &[]))).is_empty());
    change(&mut graph, None, Some(&object("owner", &[], &[])));
    assert_eq!(graph.completed(), ["stray".into()]);
    assert!(graph.completed().is_empty());
}

#[test]
fn a_resource_that_cannot_be_listed_does_not_delay_the_dependents_of_a_removed_owner() {
    let mut graph = Graph::default();
    let owner = object("owner", &[], &[]);
    change(&mut graph, None, Some(&owner));
    change(&mut graph, None, Some(&object("child", &["owner"], &[])));
    assert_eq!(change(&mut graph, Some(&owner), None), ["child"]);
}

#[test]
fn a_deletion_that_is_listed_before_its_dependents_waits_for_them() {
    for finalizer in [ORPHAN, FOREGROUND] {
        let mut graph = Graph::default();
        assert!(change(&mut graph, None, Some(&object("owner", &[], &[finalizer]))).is_empty());
        assert!(change(&mut graph, None, Some(&object("child", &["owner"], &[]))).is_empty());
        assert!(graph.completed().contains(&"owner".into()));
    }
}

#[test]
fn a_foreground_deletion_is_checked_again_whenever_a_dependent_goes() {
    let mut graph = Graph { complete: true, ..Graph::default() };
    let (owner, child) = (object("owner", &[], &[FOREGROUND]), object("child", &["owner"], &[]));
    assert_eq!(change(&mut graph, None, Some(&owner)), ["owner"]);
    assert_eq!(change(&mut graph, None, Some(&child)), ["child"]);
    assert_eq!(change(&mut graph, Some(&child), None), ["owner"]);
    assert!(graph.dependents_of("owner").is_empty());
}

#[test]
fn a_resource_that_is_no_longer_served_releases_the_owners_of_its_objects() {
    let mut graph = Graph { complete: true, ..Graph::default() };
    change(&mut graph, None, Some(&object("owner", &[], &[FOREGROUND])));
    graph.put(&Arc::new(API_SERVICES.clone()), &object("child", &["owner"], &[]), &mut Vec::new());
    graph.remove_resource(&API_SERVICES);
    assert!(graph.dependents.is_empty() && !graph.complete);
    assert_eq!(graph.completed(), ["owner".into()]);
}

#[test]
fn an_object_of_another_namespace_is_no_dependent() {
    let mut graph = Graph::default();
    change(&mut graph, None, Some(&object("owner", &[], &[FOREGROUND])));
    change(&mut graph, None, Some(&object("child", &["owner"], &[])));
    for (namespace, count) in [("n", 1), ("", 1), ("other", 0)] {
        let mut owner = object("owner", &[], &[FOREGROUND]);
        Arc::get_mut(&mut owner).unwrap().key = Key::new(namespace, "owner");
        change(&mut graph, None, Some(&owner));
        assert_eq!(graph.dependents_of("owner").len(), count, "{namespace}");
        assert_eq!(graph.referrers("owner", false).len(), 1 - count, "{namespace}");
    }
}

/// An owner in foreground deletion with the dependents `a` and `b`, on an API with these responses.
fn collector(responses: Vec<(u16, String)>) -> (Garbage, Arc<Mutex<Vec<String>>>) {
    let (api, _, requests) = crate::testing::scripted(responses);
    let mut graph = Graph::default();
    for one in [object("owner", &[], &[FOREGROUND]), object("a", &["owner"], &[]), object("b", &["owner"], &[])] {
        change(&mut graph, None, Some(&one));
    }
    (Garbage { discovery: Discovery::new(api.clone()), api, graph: Arc::new(Mutex::new(graph)) }, requests)
}

#[tokio::test]
async fn a_dependent_that_fails_does_not_hold_up_the_others() {
    let (garbage, requests) = collector(vec![(500, "{}".to_owned()); 2]);
    let node = garbage.graph.lock().nodes.get("owner").unwrap().clone();
    assert!(garbage.wait_for_dependents("owner", &node, &ObjectMeta::default()).await.is_err());
    assert_eq!(requests.lock().len(), 2);
}

#[tokio::test]
async fn an_owner_keeps_its_finalizer_until_everything_is_listed() {
    let live =
        json!({"metadata": {"uid": "owner", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [ORPHAN]}});
    let (garbage, requests) = collector(vec![(200, live.to_string()); 4]);
    garbage.reconcile_owner("owner").await.unwrap();
    assert_eq!(requests.lock().len(), 1);
}

#[tokio::test]
async fn a_deletion_is_repeated_after_a_conflict_unless_the_owners_have_changed() {
    let adopter = json!([{"apiVersion": "v1", "kind": "Pod", "name": "new", "uid": "new"}]);
    for (owners, is_deleted) in [(json!(null), true), (adopter, false)] {
        let current = json!({"metadata": {"ownerReferences": owners}}).to_string();
        let (garbage, requests) = collector(vec![(409, "{}".to_owned()), (200, current), (200, "{}".to_owned())]);
        let node = garbage.graph.lock().nodes.get("a").unwrap().clone();
        let result = garbage.delete("a", &node, &ObjectMeta::default(), "Background").await;
        assert_eq!((result.is_ok(), requests.lock().len()), (is_deleted, 2 + usize::from(is_deleted)));
    }
}

#[tokio::test]
async fn another_version_replaces_a_watch_although_discovery_is_incomplete() {
    let (api, ..) = crate::testing::scripted(Vec::new());
    let (watched, queue, graph) = (Mutex::default(), Arc::default(), Arc::default());
    let next = Resource { version: "v2".into(), ..PODS.clone() };
    for resource in [PODS.clone(), next.clone()] {
        watch(api.informers(), &HashSet::from([resource]), false, &watched, &queue, &graph);
    }
    assert!(watched.lock().keys().eq([&next]));
}

/// The running collector, and the pod `owner` with one dependent for each list of finalizers.
async fn running(dependents: &[(&str, &[&str])]) -> Arc<Mutex<Model>> {
    let model = Model::led_by(|term| start(term, &Discovery::new(term.api("discovery"))));
    model.lock().store.merge("pods", "n", "owner", &json!({"metadata": {"uid": "owner"}}));
    let owners =
        json!([{"apiVersion": "v1", "kind": "Pod", "name": "owner", "uid": "owner", "blockOwnerDeletion": true}]);
    for (name, finalizers) in dependents {
        let pod = json!({"metadata": {"ownerReferences": owners, "finalizers": finalizers}});
        model.lock().store.merge("pods", "n", name, &pod);
    }
    tokio::time::sleep(RESYNC_INTERVAL / 4).await;
    assert_eq!(model.lock().deletions, []);
    model
}

#[tokio::test(start_paused = true)]
async fn the_dependents_of_a_removed_owner_are_deleted_as_their_own_finalizers_say() {
    let model = running(&[("a", &[]), ("b", &[ORPHAN]), ("c", &[FOREGROUND])]).await;
    model.lock().store.remove("pods", "owner");
    tokio::time::sleep(RESYNC_INTERVAL / 4).await;
    let model = model.lock();
    let mut policies: Vec<_> = model
        .deletions
        .iter()
        .map(|(name, options)| (&**name, options["propagationPolicy"].as_str().unwrap()))
        .collect();
    policies.sort_unstable();
    assert_eq!(policies, [("a", "Background"), ("b", "Orphan"), ("c", "Foreground")]);
}

#[tokio::test(start_paused = true)]
async fn an_owner_in_foreground_deletion_loses_its_dependents_and_then_its_finalizer() {
    let model = running(&[("a", &[])]).await;
    let deletion = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [FOREGROUND]}});
    model.lock().store.merge("pods", "n", "owner", &deletion);
    tokio::time::sleep(RESYNC_INTERVAL / 4).await;
    let model = model.lock();
    assert_eq!(model.pods(), ["owner"]);
    let owner = model.store.get("pods", "owner").unwrap();
    assert!(owner["metadata"]["finalizers"][0].is_null(), "{owner}");
}

#[tokio::test]
async fn a_dependent_is_not_judged_by_its_successor_of_the_same_name() {
    let owners = json!([{"apiVersion": "v1", "kind": "Pod", "name": "owner", "uid": "owner"}]);
    for (uid, is_judged) in [("a", true), ("successor", false)] {
        let live = json!({"metadata": {"uid": uid, "ownerReferences": owners}});
        // The search for its owner fails, and so shows that it has begun.
        let (garbage, _) = collector(vec![(200, live.to_string()), (500, "{}".to_owned())]);
        assert_eq!(garbage.reconcile_dependent("a").await.is_err(), is_judged, "{uid}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_what_can_be_listed_watched_and_deleted_is_followed_except_events() {
    let resources = [
        ("pods", ["list", "watch", "delete"]),
        ("events", ["list", "watch", "delete"]),
        ("unlistables", ["get", "watch", "delete"]),
        ("unwatchables", ["list", "get", "delete"]),
        ("undeletables", ["list", "watch", "get"]),
    ]
    .map(|(name, verbs)| json!({"name": name, "singularName": "", "kind": name, "namespaced": true, "verbs": verbs}));
    let answers = [json!({"groupVersion": "v1", "resources": resources}), json!({"groups": []})];
    let (api, ..) = crate::testing::scripted(answers.iter().map(|answer| (200, answer.to_string())).collect());
    let watched: Arc<Mutex<HashMap<Resource, Subscription>>> = Arc::default();
    let (informers, discovery) = (api.informers().clone(), Discovery::new(api.clone()));
    tokio::spawn(follow(informers, discovery, Arc::default(), Arc::default(), watched.clone()));
    tokio::time::sleep(RESYNC_INTERVAL / 4).await;
    let plurals: Vec<String> = watched.lock().keys().map(|resource| resource.plural.to_string()).collect();
    assert_eq!(plurals, ["pods"]);
}
