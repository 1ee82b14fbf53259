use super::*;
use serde_json::json;

fn container(cpu: &str) -> Value {
    json!({"name": "c", "resources": {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}})
}

fn sidecar(cpu: &str) -> Value {
    json!({"name": "s", "restartPolicy": "Always", "resources": {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}})
}

/// Both ways to read a pod must come to the same.
fn read(pod: Value) -> PodResources {
    let resources = PodResources::from_json_pod(&pod);
    let typed = PodResources::from_pod(&serde_json::from_value(pod).unwrap());
    assert_eq!((resources.requests(), resources.limits()), (typed.requests(), typed.limits()));
    resources
}

fn cpu(list: &ResourceList) -> String {
    list.get("cpu").map(ToString::to_string).unwrap_or_default()
}

#[test]
fn a_pod_needs_its_containers_together_or_its_greediest_init_container() {
    let requests = |init: Value| {
        let spec = json!({"containers": [container("300m"), container("200m")], "initContainers": init, "overhead": {"cpu": "1m"}});
        cpu(&read(json!({"spec": spec})).requests())
    };
    assert_eq!(requests(json!([])), "501m");
    assert_eq!(requests(json!([container("800m")])), "801m");
    assert_eq!(requests(json!([sidecar("100m")])), "601m");
    assert_eq!(requests(json!([sidecar("100m"), container("800m")])), "901m");
    assert_eq!(requests(json!([container("800m"), sidecar("100m")])), "801m");
}

#[test]
fn what_the_pod_says_itself_goes_before_its_containers() {
    let spec = json!({"containers": [container("1")], "overhead": {"cpu": "100m", "memory": "1Mi"},
        "resources": {"requests": {"cpu": "2", "example.com/x": "1"}, "limits": {"cpu": "3"}}});
    let pod = read(json!({"spec": spec}));
    assert_eq!((cpu(&pod.requests()), cpu(&pod.limits())), ("2100m".to_owned(), "3100m".to_owned()));
    assert_eq!(to_json(&pod.clone().without_overhead().requests()), json!({"cpu": "2"}));
    assert!(!pod.limits().contains_key("memory"), "overhead makes no limit");
}

#[test]
fn a_pod_that_is_being_resized_counts_with_the_most_of_both_sizes() {
    let pod = |reason: &str| {
        let status = json!({"name": "c", "allocatedResources": {"cpu": "500m"},
            "resources": {"requests": {"cpu": "700m"}, "limits": {"cpu": "700m"}},
            "image": "", "imageID": "", "ready": true, "restartCount": 0});
        read(json!({"spec": {"containers": [container("2")]}, "status": {"containerStatuses": [status],
            "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}]}}))
    };
    assert_eq!((cpu(&pod("Deferred").requests()), cpu(&pod("Deferred").limits())), ("2".to_owned(), "2".to_owned()));
    assert_eq!(
        (cpu(&pod("Infeasible").requests()), cpu(&pod("Infeasible").limits())),
        ("700m".to_owned(), "700m".to_owned())
    );
}

#[test]
fn what_moves_between_containers_counts_once_and_init_containers_count_as_they_run() {
    let sized = |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
    let moved = json!({"spec": {"containers": [sized("a", "1"), sized("b", "3")]},
        "status": {"containerStatuses": [sized("a", "3"), sized("b", "1")]}});
    assert_eq!(cpu(&read(moved).requests()), "4");
    let shrunk = json!({"spec": {"containers": [], "initContainers": [sized("i", "1")]},
        "status": {"initContainerStatuses": [sized("i", "2")]}});
    assert_eq!(cpu(&read(shrunk).requests()), "2");
}

#[test]
fn a_pod_whose_own_requests_change_counts_with_the_most_of_both_sizes() {
    let requests = |wanted: &str, reason: &str| {
        let spec = json!({"containers": [], "overhead": {"cpu": "100m"}, "resources": {"requests": {"cpu": wanted}}});
        let status = json!({"allocatedResources": {"cpu": "1100m"}, "resources": {"requests": {"cpu": "2100m"}},
            "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}]});
        let pod = serde_json::from_value(json!({"spec": spec, "status": status})).unwrap();
        cpu(&PodResources::from_pod(&pod).requests())
    };
    assert_eq!(
        [requests("1", ""), requests("3", "Deferred"), requests("3", "Infeasible")],
        ["2100m", "3100m", "2100m"]
    );
}

#[test]
fn a_limit_holds_when_every_container_or_the_pod_has_one() {
    let limit = |spec: Value| read(json!({"spec": spec})).enforced_limit("cpu").map(|limit| limit.to_string());
    let unlimited = json!({"name": "u"});
    assert_eq!(limit(json!({"containers": [container("1"), container("2")]})).as_deref(), Some("3"));
    assert_eq!(limit(json!({"containers": [container("1"), unlimited]})), None);
    assert_eq!(limit(json!({"containers": [container("1")], "initContainers": [unlimited]})), None);
    let own = json!({"containers": [container("1"), unlimited], "resources": {"limits": {"cpu": "4"}}});
    assert_eq!(limit(own).as_deref(), Some("4"));
}

#[test]
fn requests_follow_limits_and_the_pods_own_follow_its_containers() {
    let with_defaults = |spec: Value| {
        let pod = PodResources::from_json_spec(spec.as_object().unwrap()).with_defaults();
        (to_json(&pod.container_requests()), pod.pod_level.map(|own| to_json(&own.requests)))
    };
    let limited = json!({"resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}}});
    assert_eq!(with_defaults(json!({"containers": [limited]})), (json!({"cpu": "500m", "memory": "1Gi"}), None));
    let spec = json!({"containers": [{"resources": {"requests": {"cpu": "500m"}}}], "resources": {"limits": {"cpu": "2", "memory": "1Gi"}}});
    assert_eq!(with_defaults(spec).1, Some(json!({"cpu": "500m", "memory": "1Gi"})));
    let spec = json!({"containers": [limited], "resources": {}});
    assert_eq!(with_defaults(spec).1, Some(json!({})));
}

#[test]
fn what_requests_nothing_is_taken_to_need_the_least() {
    let least = ResourceList::from([("cpu".to_owned(), Quantity::parse("100m").unwrap())]);
    let pod = read(json!({"spec": {"containers": [container("1"), {"name": "u"}]}}));
    assert_eq!(cpu(&pod.with_least_requests(&least).requests()), "1100m");
}

#[test]
fn a_resize_after_an_infeasible_one_counts() {
    let container = |cpu: &str| json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
    let condition =
        json!({"type": "PodResizePending", "status": "True", "reason": "Infeasible", "observedGeneration": 2});
    for (generation, counted) in [(2, 1), (3, 4)] {
        let status = json!({"containerStatuses": [container("1")], "conditions": [condition]});
        let pod =
            json!({"metadata": {"generation": generation}, "spec": {"containers": [container("4")]}, "status": status});
        assert_eq!(PodResources::from_json_pod(&pod).requests()["cpu"].value(), counted);
    }
}
