use coracle_apimachinery::client::watch::Event;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::gate::key;
use super::slices::Observed;
use super::*;
use crate::proxy::model::Slice;
use crate::reachability::Silence;

fn object(name: &str, mut json: Value) -> RawObject {
    json["metadata"] = json!({"namespace": "n", "name": name, "labels": {"kubernetes.io/service-name": "web"}});
    RawObject { namespace: "n".into(), name: name.into(), uid: String::new(), json: json.to_string().into() }
}

fn pod(app: &str, ips: &[&str], ready: &str) -> OwnPod {
    let ips: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip})).collect();
    let pod = json!({
        "metadata": {"namespace": "n", "name": app, "uid": app, "labels": {"app": app}},
        "spec": {"containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {"podIPs": ips, "conditions": [{"type": "Ready", "status": ready}]},
    });
    let pod: Arc<Pod> = Arc::new(coracle_apimachinery::json::from_slice(pod.to_string().as_bytes()).unwrap());
    OwnPod::new(pod.clone(), pod.status.as_ref().unwrap())
}

/// The ready endpoints of a Service that last had 10.0.0.2 on this node and 10.0.1.2 on the node `far`.
fn ready(pods: &[OwnPod], unreachable: &[&str], is_expected: bool) -> Vec<String> {
    let spec = json!({"selector": {"app": "web"}, "ipFamilies": ["IPv4", "IPv6"], "ports": [{"port": 80, "targetPort": "http"}]});
    let endpoints = json!([
        {"addresses": ["10.0.0.2"], "nodeName": "me", "targetRef": {"name": "web", "uid": "web"}},
        {"addresses": ["10.0.1.2"], "nodeName": "far"},
    ]);
    let slice = object("web-1", json!({"addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints}));
    let (mut slices, unreachable) =
        ([(key(&slice), slice)].into(), &unreachable.iter().map(|name| (name.to_string(), Silence::Unheard)).collect());
    let observed = Observed { node_name: "me", pods, is_expected: &|_| is_expected, unreachable };
    observed.correct(&[object("web", json!({"spec": spec}))], &mut slices);
    let slices = slices.values().map(|object| Slice::parse(&object.json, "me").unwrap().unwrap());
    let endpoints = slices.inspect(|slice| assert_eq!(slice.ports[0].port, 8080)).flat_map(|slice| slice.endpoints);
    endpoints.filter(|one| one.ready).map(|one| one.ip.to_string()).collect()
}

#[test]
fn endpoints_follow_the_addresses_and_readiness_of_own_pods() {
    let swapped = [pod("web", &["10.0.0.3", "fd00::3"], "True"), pod("db", &["10.0.0.2"], "True")];
    assert_eq!(ready(&swapped, &[], true), ["10.0.1.2", "10.0.0.3", "fd00::3"]);
    assert_eq!(ready(&[pod("web", &["10.0.0.2"], "False")], &[], true), ["10.0.1.2"]);
    assert_eq!(ready(&[], &[], true), ["10.0.0.2", "10.0.1.2"], "its worker has not started yet");
    assert_eq!(ready(&[], &[], false), ["10.0.1.2"]);
}

#[test]
fn endpoints_on_silent_nodes_are_dropped_unless_they_are_the_last() {
    assert_eq!(ready(&[pod("web", &["10.0.0.2"], "True")], &["far"], true), ["10.0.0.2"]);
    assert_eq!(ready(&[pod("web", &["10.0.0.2"], "False")], &["far"], true), ["10.0.1.2"]);
}

#[test]
fn the_gate_loses_no_event_when_it_opens_during_a_list() {
    let (sender, seen) = std::sync::mpsc::channel();
    let gate = Gate::new(vec![Box::new(move |event| sender.send(event).unwrap())], crate::mailbox::mailbox().0);
    let [old, own, new] = ["old", "own", "new"].map(|name| object(name, json!({})));
    gate.take(Event::Applied(old.clone()));
    gate.close(gate.version(), vec![old]);
    gate.take(Event::Restarted);
    gate.take(Event::Applied(new));
    gate.show(&[(key(&own), own)].into());
    gate.open();
    gate.take(Event::Synced);
    let text = |event| match event {
        Event::Applied(object) => format!("+{}", object.name),
        Event::Deleted(object) => format!("-{}", object.name),
        Event::Restarted => "[".to_owned(),
        Event::Synced => "]".to_owned(),
    };
    assert_eq!(seen.try_iter().map(text).collect::<String>(), "+old+own-old[+old][+new]");
}
