//! The bytes that informers, the garbage collector and the other controllers hold for each object, and return when it is deleted.
//! The API is a fake that stores nothing, so the allocator counts only them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::Client;
use coracle_controller_runtime::Context;
use futures::StreamExt;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};

use crate::budget::held;
use crate::growth::controller_settings;

const OBJECTS: usize = 900;
const REPLICAS: usize = 30;
const TIME: &str = "2027-01-01T00:00:00Z";

/// The open watches, by the plural of their resource.
type Watches = Arc<Mutex<HashMap<String, mpsc::Sender<Bytes>>>>;

fn response(watches: &Watches, uri: &http::Uri) -> Body {
    if uri.query().is_some_and(|query| query.contains("watch=true")) {
        let (sender, mut lines) = mpsc::channel(1);
        watches.lock().insert(uri.path().rsplit('/').next().unwrap().to_owned(), sender);
        return Body::stream(futures::stream::poll_fn(move |context| lines.poll_recv(context)).map(Ok));
    }
    let served = [("pods", "Pod"), ("configmaps", "ConfigMap")].map(
        |(name, kind)| json!({"name": name, "kind": kind, "namespaced": true, "verbs": ["list", "watch", "delete"]}),
    );
    let document = match uri.path() {
        "/api/v1" => json!({"groupVersion": "v1", "resources": served}),
        "/apis" => json!({"groups": []}),
        _ => json!({"metadata": {"resourceVersion": "1"}, "items": []}),
    };
    Body::full(document.to_string())
}

/// Hexadecimal digits that no compression predicts.
fn id(purpose: &str, number: usize, length: usize) -> String {
    let hash = digest(&SHA256, format!("{purpose}{number}").as_bytes());
    hash.as_ref()[..length / 2].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn node(number: usize) -> Value {
    json!({"metadata": {"name": format!("node-{number}"), "uid": id("node", number, 36)},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

fn config_map(number: usize) -> Value {
    json!({"metadata": {"name": format!("web-{number}"), "namespace": "shop", "uid": id("map", number, 36)}})
}

/// A running pod as a kubelet reports it. Its owner is a ConfigMap, for which no controller writes anything.
fn pod(number: usize) -> Value {
    let set = number / REPLICAS;
    let volume = format!("kube-api-access-{}", id("volume", number, 6));
    let mount = json!({"name": volume, "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount", "readOnly": true});
    let image = format!("registry.example/web-{set}@sha256:{}", id("image", set, 64));
    let ip = format!("10.42.{}.{set}", number % REPLICAS);
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
        .map(|kind| json!({"type": kind, "status": "True", "lastProbeTime": null, "lastTransitionTime": TIME}));
    let tolerations = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"]
        .map(|key| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}));
    let metadata = json!({"name": format!("web-{set}-{}", id("name", number, 16)), "namespace": "shop",
        "uid": id("pod", number, 36), "creationTimestamp": TIME,
        "labels": {"app": format!("web-{set}"), "pod-template-hash": id("hash", set, 10)},
        "ownerReferences": [{"apiVersion": "v1", "kind": "ConfigMap", "name": format!("web-{set}"),
            "uid": id("map", set, 36), "controller": true, "blockOwnerDeletion": true}]});
    let spec = json!({"nodeName": format!("node-{}", number % REPLICAS), "tolerations": tolerations,
        "dnsPolicy": "ClusterFirst", "restartPolicy": "Always", "schedulerName": "default-scheduler",
        "containers": [{"name": "web", "image": image, "volumeMounts": [mount]}],
        "volumes": [{"name": volume, "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}]});
    let status = json!({"phase": "Running", "conditions": conditions, "podIP": ip, "podIPs": [{"ip": ip}],
        "containerStatuses": [{"name": "web", "image": image, "imageID": image, "ready": true, "restartCount": 0,
            "containerID": id("container", number, 64), "volumeMounts": [mount]}]});
    json!({"metadata": metadata, "spec": spec, "status": status})
}

#[tokio::test(start_paused = true)]
async fn the_memory_of_the_controllers_follows_the_objects() {
    let watches = Watches::default();
    let opened = watches.clone();
    let client = Client::new(tower::service_fn(move |request: http::Request<Body>| {
        std::future::ready(Ok::<_, BoxError>(http::Response::new(response(&opened, request.uri()))))
    }));
    let (_leads, leadership) = watch::channel(true);
    let context =
        Context { client_for: Arc::new(move |_: &str| client.clone()), leadership, shutdown: Default::default() };
    let settings = controller_settings();
    coracle_controller_runtime::run(context, move |term| coracle_controllers::start(term, &settings));
    tokio::time::sleep(Duration::from_secs(1)).await;

    let mut revision = 1_u64;
    // Returns the bytes that are held afterwards, divided by `OBJECTS`.
    let mut send = async |kind: &str, plural: &str, object: fn(usize) -> Value, count: usize| {
        let lines = watches.lock()[plural].clone();
        for mut object in (0..count).map(object) {
            revision += 1;
            object["metadata"]["resourceVersion"] = revision.to_string().into();
            lines.send(format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n").into()).await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        held() / OBJECTS as isize
    };
    let idle = send("ADDED", "nodes", node, REPLICAS).await;
    let with_maps = send("ADDED", "configmaps", config_map, OBJECTS).await;
    send("ADDED", "pods", pod, OBJECTS).await;
    let with_pods = send("MODIFIED", "pods", pod, OBJECTS).await;
    send("DELETED", "pods", pod, OBJECTS).await;
    let left = send("DELETED", "configmaps", config_map, OBJECTS).await - idle;

    let per_map = with_maps - idle;
    let per_pod = with_pods - with_maps;
    println!("ConfigMap: {per_map}, pod of {} bytes: {per_pod}, left: {left}", pod(0).to_string().len());
    // The lower bounds show that the objects have arrived.
    assert!((100..480).contains(&per_map), "{per_map} bytes for a ConfigMap");
    assert!((300..1200).contains(&per_pod), "{per_pod} bytes for a pod");
    assert!(left < 30, "{left} bytes are left of a pod and a ConfigMap");
}
