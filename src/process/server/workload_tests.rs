//! Workload controllers over the real API service, with watches that stall and requests that fail.

use std::sync::atomic::AtomicBool;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::conditions::{find_json, is_true_json};
use http::{Method, Request, Response};
use tower::ServiceExt;

use super::*;

const AUTOSCALERS: &str = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";

/// A cluster in which `intercept` sees each request of a loop, and may respond in place of the API.
async fn intercepted(intercept: impl Fn(&Request<Body>) -> Option<Response<Body>> + Send + Sync + 'static) -> Cluster {
    let intercept = Arc::new(intercept);
    let connect = move |server: &ApiServer, identity: Identity| {
        let (server, intercept) = (server.clone(), intercept.clone());
        Client::new(tower::service_fn(move |mut request: Request<Body>| {
            request.extensions_mut().insert(identity.clone());
            let (server, response) = (server.clone(), intercept(&request));
            async move {
                match response {
                    Some(response) => Ok(response),
                    None => server.oneshot(request).await,
                }
            }
        }))
    };
    Cluster::start_with(connect).await
}

fn job() -> Value {
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    json!({"metadata": {"name": "j"}, "spec": {"template": template}})
}

#[tokio::test(flavor = "multi_thread")]
async fn no_pod_is_created_twice_while_the_watch_of_pods_is_stalled() {
    static CREATIONS: AtomicUsize = AtomicUsize::new(0);
    static IS_STALLED: AtomicBool = AtomicBool::new(false);
    let cluster = intercepted(|request| {
        let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
        CREATIONS.fetch_add(usize::from(request.method() == Method::POST && path == PODS), Ordering::SeqCst);
        (path == "/api/v1/pods" && query.contains("watch=")).then(|| {
            IS_STALLED.store(true, Ordering::SeqCst);
            Response::new(Body::stream(futures::stream::pending()))
        })
    })
    .await;
    for (plural, counter) in
        [("replicasets", "replicas"), ("statefulsets", "replicas"), ("daemonsets", "currentNumberScheduled")]
    {
        let collection = format!("/apis/apps/v1/namespaces/default/{plural}");
        cluster.post(&collection, workload(plural, json!({"app": plural}))).await;
        let path = format!("{collection}/{plural}");
        cluster.eventually(&path, |set| set["status"][counter] == 1).await;
        cluster.merge(&path, json!({"spec": {"minReadySeconds": 1}})).await;
        cluster.eventually(&path, |set| set["status"]["observedGeneration"] == 2).await;
    }
    cluster.post(JOBS, job()).await;
    let path = format!("{JOBS}/j");
    cluster.eventually(&path, |job| job["status"]["active"] == 1).await;
    cluster.merge(&format!("{path}/status"), json!({"status": {"active": 7}})).await;
    cluster.eventually(&path, |job| job["status"]["active"] == 1).await;
    assert_eq!((CREATIONS.load(Ordering::SeqCst), IS_STALLED.load(Ordering::SeqCst)), (4, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_autoscaler_returns_from_zero_although_its_last_status_was_lost() {
    static QUEUE: AtomicUsize = AtomicUsize::new(0);
    static HAS_SCALED: AtomicBool = AtomicBool::new(false);
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    let cluster = intercepted(|request| {
        let path = request.uri().path();
        let has_scaled =
            HAS_SCALED.fetch_or(request.method() == Method::PUT && path.ends_with("/scale"), Ordering::SeqCst);
        if has_scaled && path.starts_with(AUTOSCALERS) && !HAS_FAILED.swap(true, Ordering::SeqCst) {
            return Some(Response::builder().status(500).body(Body::empty()).unwrap());
        }
        let values = json!({"items": [{"value": QUEUE.load(Ordering::SeqCst).to_string()}]});
        path.starts_with("/apis/external.metrics.k8s.io/").then(|| Response::new(Body::full(values.to_string())))
    })
    .await;
    let (deployment, autoscaler) = (format!("{DEPLOYMENTS}/web"), format!("{AUTOSCALERS}/web"));
    cluster.post(DEPLOYMENTS, web(1, "a")).await;
    let source = json!({"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": "10"}});
    let spec = json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
        "minReplicas": 0, "maxReplicas": 3, "metrics": [{"type": "External", "external": source}],
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}}});
    cluster.post(AUTOSCALERS, json!({"metadata": {"name": "web"}, "spec": spec})).await;
    cluster.eventually(&deployment, |web| web["spec"]["replicas"] == 0).await;
    assert!(is_true_json(&cluster.get(&autoscaler).await, "ScaledToZero"));

    QUEUE.store(20, Ordering::SeqCst);
    cluster.merge(&autoscaler, json!({"spec": {"maxReplicas": 4}})).await;
    let scaled = cluster.eventually(&autoscaler, |own| own["status"]["observedGeneration"] == 2).await;
    assert!(!is_true_json(&scaled, "ScaledToZero") && HAS_FAILED.load(Ordering::SeqCst), "{scaled}");
    assert_eq!(cluster.get(&deployment).await["spec"]["replicas"], 2);

    // A zero that a user sets is a pause.
    cluster.merge(&deployment, json!({"spec": {"replicas": 0}})).await;
    cluster.merge(&autoscaler, json!({"spec": {"maxReplicas": 5}})).await;
    let paused = cluster.eventually(&autoscaler, |own| own["status"]["observedGeneration"] == 3).await;
    assert_eq!(find_json(&paused, "ScalingActive").unwrap()["reason"], "ScalingDisabled");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_has_run_resumes_with_other_resources_and_nodes() {
    let (cluster, path) = (Cluster::start().await, format!("{JOBS}/j"));
    cluster.post(JOBS, job()).await;
    cluster.running_until(&path, |job| job["status"]["ready"] == 1).await;
    let container = json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": "2"}}});
    let change = json!({"spec": {"template": {"spec": {"containers": [container], "nodeSelector": {"a": "b"}}}}});
    assert_eq!(cluster.call("PATCH", &path, "application/merge-patch+json", change.clone()).await.0, 422);
    cluster.merge(&path, json!({"spec": {"suspend": true}})).await;
    cluster.running_until(PODS, |pods| count(pods) == 0).await;
    cluster.eventually(&path, |job| is_true_json(job, "Suspended") && job["status"]["active"].is_null()).await;
    cluster.merge(&path, change).await;
    cluster.merge(&path, json!({"spec": {"suspend": false}})).await;
    let spec = cluster.eventually(PODS, |pods| count(pods) == 1).await["items"][0]["spec"].take();
    assert_eq!(spec["containers"][0]["resources"], container["resources"]);
    assert_eq!(spec["nodeSelector"]["a"], "b");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bound_claim_is_unused_before_and_after_its_pod() {
    const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
    let (cluster, size) = (Cluster::start().await, json!({"storage": "1Gi"}));
    let volume = json!({"accessModes": ["ReadWriteOnce"], "capacity": size, "hostPath": {"path": "/data"}});
    cluster.post("/api/v1/persistentvolumes", json!({"metadata": {"name": "v"}, "spec": volume})).await;
    let claim = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "", "resources": {"requests": size}});
    cluster.post(CLAIMS, json!({"metadata": {"name": "data"}, "spec": claim})).await;
    let becomes = async |status: &str| {
        let has_status = |claim: &Value| find_json(claim, "Unused").is_some_and(|unused| unused["status"] == status);
        cluster.eventually(&format!("{CLAIMS}/data"), has_status).await
    };
    becomes("True").await;
    let pod = json!({"containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": "data"}}]});
    cluster.post(PODS, json!({"metadata": {"name": "p"}, "spec": pod})).await;
    becomes("False").await;
    cluster.merge(&format!("{PODS}/p/status"), json!({"status": {"phase": "Succeeded"}})).await;
    becomes("True").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_on_the_last_day_neither_stops_a_workload_nor_rolls_it_out() {
    const LAST_DAY: &str = "9999-12-31T23:59:59Z";
    const APPS: &str = "/apis/apps/v1/namespaces/default";
    let cluster = Cluster::start().await;
    for (plural, counter) in [
        ("deployments", "updatedReplicas"),
        ("statefulsets", "updatedReplicas"),
        ("daemonsets", "updatedNumberScheduled"),
    ] {
        let mut object = workload(plural, json!({"app": plural}));
        object["spec"]["template"]["metadata"]["creationTimestamp"] = json!(LAST_DAY);
        cluster.post(&format!("{APPS}/{plural}"), object).await;
        let path = format!("{APPS}/{plural}/{plural}");
        cluster.eventually(&path, |set| set["status"][counter] == 1).await;
        let condition = json!({"type": "Progressing", "status": "True", "lastUpdateTime": LAST_DAY});
        cluster.merge(&format!("{path}/status"), json!({"status": {"conditions": [condition]}})).await;
        cluster.merge(&path, json!({"spec": {"minReadySeconds": 1}})).await;
        let stored = cluster.eventually(&path, |set| set["status"]["observedGeneration"] == 2).await;
        assert_eq!(stored["spec"]["template"]["metadata"]["creationTimestamp"], LAST_DAY);
    }
    assert_eq!(cluster.items(&format!("{APPS}/replicasets")).await.len(), 1);
    assert_eq!(cluster.items(&format!("{APPS}/controllerrevisions")).await.len(), 2);
    assert_eq!(cluster.items(PODS).await.len(), 3);
}
