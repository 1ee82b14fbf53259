//! The loops over the real API service in this process: stories about what users see.

#[path = "claim_tests.rs"]
mod claim_tests;
#[path = "field_tests.rs"]
mod field_tests;
#[path = "migration_tests.rs"]
mod migration_tests;
#[path = "standby_tests.rs"]
mod standby_tests;
#[path = "workload_tests.rs"]
mod workload_tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use coracle_apimachinery::client::{Client, Informers};
use coracle_apiserver::{ApiServer, Parts, client};
use coracle_auth::Identity;
use coracle_common::dns::resolve::Resolver;
use coracle_controller_runtime::{Context, Standby, Term};
use coracle_controllers::servicelb::LoadBalancers;
use coracle_controllers::{Settings, start};
use coracle_storage::backend::memory;
use coracle_strategy::service::allocation::ServiceNetwork;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How long a busy machine may take.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

struct Cluster {
    client: Client,
    shutdown: CancellationToken,
    leadership: watch::Sender<bool>,
    /// How many terms were set up, and the caches of the last.
    terms: Arc<AtomicUsize>,
    informers: Arc<Mutex<Option<Arc<Informers>>>>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

impl Cluster {
    /// A cluster with one node and the namespace `default`.
    async fn start() -> Cluster {
        Cluster::start_with(client).await
    }

    /// `connect` makes the clients of the loops.
    async fn start_with(connect: impl Fn(&ApiServer, Identity) -> Client + Send + Sync + 'static) -> Cluster {
        // RUST_LOG=coracle=debug shows what loops complain about.
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        let _another_test_did = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
        let shutdown = CancellationToken::new();
        let backend = memory::backend();
        let authorizer = coracle_auth::Authorizer::new(backend.store().clone());
        let server = ApiServer::new(Parts {
            admission: coracle_admission::Admission::new(
                backend.clone(),
                authorizer.clone(),
                Resolver::new("/dev/null".into()),
            ),
            authorizer,
            backend,
            address: "10.0.0.1:6443".to_owned(),
            services: ServiceNetwork {
                ranges: vec!["10.43.0.0/16".parse().unwrap()],
                node_ports: 30000..=32767,
                load_balancer_pool: "192.0.2.200-192.0.2.210".parse().unwrap(),
            },
            shutdown: shutdown.clone(),
        });
        let own = client(&server, Identity::apiserver());
        for namespace in ["default", "kube-system", "kube-public", "kube-node-lease"] {
            own.create::<_, Value>("/api/v1/namespaces", &json!({"metadata": {"name": namespace}})).await.unwrap();
        }
        coracle_auth::rbac::bootstrap::reconcile(&own).await.unwrap();
        let (sender, leadership) = watch::channel(true);
        let client_for = move |user: &str| connect(&server, Identity::task(user));
        let settings = Settings {
            cluster_cidrs: vec!["10.42.0.0/16".parse().unwrap()],
            service_cidrs: Vec::new(),
            node_mask_sizes: coracle_controllers::NodeMaskSizes::default(),
            root_ca_pem: tokio::sync::watch::channel("PEM".into()).1,
            node_monitor: coracle_controllers::NodeMonitor::default(),
            failover_after: None,
            server: None,
            terminated_pods_kept: 12_500,
            local_storage: true,
            load_balancers: LoadBalancers::Nodes { api_port: 6443 },
        };
        let context = Context { client_for: Arc::new(client_for), leadership, shutdown: shutdown.clone() };
        let cluster =
            Cluster { client: own, shutdown, leadership: sender, terms: Arc::default(), informers: Arc::default() };
        let (terms, informers) = (cluster.terms.clone(), cluster.informers.clone());
        let prepare = Box::new(move |term: &Term| {
            start(term, &settings);
            coracle_scheduler::start(term);
            *informers.lock() = Some(term.informers.clone());
            terms.fetch_add(1, Ordering::SeqCst);
        });
        let standby = Standby { needed: Box::new(|| Box::pin(async {})), prepare };
        coracle_controller_runtime::run_with_standby(context, standby, |_| ());
        cluster.post("/api/v1/nodes", json!({"metadata": {"name": "one"}})).await;
        let status = json!({"status": {"allocatable": {"cpu": "8", "memory": "8Gi", "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": "2999-01-01T00:00:00Z"}]}});
        cluster.merge("/api/v1/nodes/one/status", status).await;
        // Pods are refused before their account exists.
        cluster.eventually("/api/v1/namespaces/default/serviceaccounts/default", Value::is_object).await;
        cluster
    }

    async fn call(&self, method: &str, path: &str, kind: &str, body: Value) -> (u16, Value) {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let method = method.parse().unwrap();
        match self.client.send(method, path, kind, body).await {
            Ok(bytes) => (200, serde_json::from_slice(&bytes).unwrap_or_default()),
            Err(error) => (error.code().unwrap_or_default(), json!(error.to_string())),
        }
    }

    async fn get(&self, path: &str) -> Value {
        self.call("GET", path, "", Value::Null).await.1
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        let (code, answer) = self.call("POST", path, "application/json", body).await;
        assert_eq!(code, 200, "{path}: {answer}");
        answer
    }

    async fn merge(&self, path: &str, patch: Value) -> Value {
        let (code, answer) = self.call("PATCH", path, "application/merge-patch+json", patch).await;
        assert_eq!(code, 200, "{path}: {answer}");
        answer
    }

    async fn delete(&self, path: &str, options: Value) {
        let (code, answer) = self.call("DELETE", path, "application/json", options).await;
        assert_eq!(code, 200, "{path}: {answer}");
    }

    async fn items(&self, path: &str) -> Vec<Value> {
        self.get(path).await["items"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until `what` holds of the answer at `path`.
    async fn eventually(&self, path: &str, what: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let answer = self.get(path).await;
            if what(&answer) {
                return answer;
            }
            assert!(Instant::now() < deadline, "{path} is still {answer:#}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// What a kubelet does: every bound pod runs and is ready, every deleted one goes.
    async fn run_pods(&self, namespace: &str) {
        let pods = format!("/api/v1/namespaces/{namespace}/pods");
        for (index, pod) in self.items(&pods).await.into_iter().enumerate() {
            let path = format!("{pods}/{}", pod["metadata"]["name"].as_str().unwrap());
            if pod["metadata"]["deletionTimestamp"].is_string() {
                self.call("DELETE", &path, "application/json", json!({"gracePeriodSeconds": 0})).await;
            } else if pod["spec"]["nodeName"].is_string() && pod["status"]["phase"] != "Running" {
                let ip = format!("10.42.0.{}", index + 2);
                let status = json!({"status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
                    "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
                self.call("PATCH", &format!("{path}/status"), "application/merge-patch+json", status).await;
            }
        }
    }

    /// Runs pods until `what` holds of the answer at `path`.
    async fn running_until(&self, path: &str, what: impl Fn(&Value) -> bool) -> Value {
        self.running_in("default", path, what).await
    }

    async fn running_in(&self, namespace: &str, path: &str, what: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            self.run_pods(namespace).await;
            let answer = self.get(path).await;
            if what(&answer) {
                return answer;
            }
            assert!(Instant::now() < deadline, "{path} is still {answer:#}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";

fn count(list: &Value) -> usize {
    list["items"].as_array().map_or(0, Vec::len)
}

fn web(replicas: u32, image: &str) -> Value {
    json!({"metadata": {"name": "web"}, "spec": {
        "replicas": replicas, "selector": {"matchLabels": {"app": "web"}}, "progressDeadlineSeconds": 600, "revisionHistoryLimit": 10,
        "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [
            {"name": "c", "image": image, "ports": [{"containerPort": 8080, "name": "http"}]}]}}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_becomes_pods_endpoints_and_a_status_rolls_and_goes_with_all_it_made() {
    let cluster = Cluster::start().await;
    cluster
        .post(
            "/api/v1/namespaces/default/services",
            json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "clusterIP": "10.43.0.9",
                "ports": [{"port": 80, "targetPort": "http", "protocol": "TCP"}]}}),
        )
        .await;
    cluster.post(DEPLOYMENTS, web(3, "a")).await;
    let deployment =
        cluster.running_until(&format!("{DEPLOYMENTS}/web"), |web| web["status"]["availableReplicas"] == 3).await;
    assert_eq!(deployment["metadata"]["annotations"]["deployment.kubernetes.io/revision"], "1");
    let slice = cluster
        .eventually(SLICES, |list| list["items"][0]["endpoints"].as_array().is_some_and(|all| all.len() == 3))
        .await;
    assert_eq!(slice["items"][0]["ports"][0]["port"], 8080);
    cluster
        .eventually("/api/v1/namespaces/default/endpoints/web", |endpoints| {
            endpoints["subsets"][0]["addresses"].as_array().is_some_and(|all| all.len() == 3)
        })
        .await;

    cluster
        .merge(&format!("{DEPLOYMENTS}/web"), json!({"spec": {"template": {"metadata": {"labels": {"v": "2"}}}}}))
        .await;
    let rolled = cluster
        .running_until(&format!("{DEPLOYMENTS}/web"), |web| {
            // The status of the generation before looks just as finished.
            web["status"]["observedGeneration"] == web["metadata"]["generation"]
                && web["status"]["updatedReplicas"] == 3
                && web["status"]["replicas"] == 3
                && web["status"]["availableReplicas"] == 3
        })
        .await;
    assert_eq!(rolled["metadata"]["annotations"]["deployment.kubernetes.io/revision"], "2");
    assert_eq!(cluster.items(SETS).await.len(), 2);

    cluster.delete(&format!("{DEPLOYMENTS}/web"), json!({"propagationPolicy": "Foreground"})).await;
    cluster.running_until(PODS, |pods| count(pods) == 0).await;
    cluster.eventually(SETS, |sets| count(sets) == 0).await;
    cluster.eventually(DEPLOYMENTS, |all| count(all) == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphaned_pods_stay_and_are_adopted_again() {
    let cluster = Cluster::start().await;
    let mut set = web(2, "a");
    set["spec"]
        .as_object_mut()
        .unwrap()
        .retain(|field, _| ["replicas", "selector", "template"].contains(&field.as_str()));
    cluster.post(SETS, set.clone()).await;
    cluster.running_until(&format!("{SETS}/web"), |set| set["status"]["readyReplicas"] == 2).await;
    let before: Vec<Value> = cluster.items(PODS).await.iter().map(|pod| pod["metadata"]["uid"].clone()).collect();
    cluster.delete(&format!("{SETS}/web"), json!({"propagationPolicy": "Orphan"})).await;
    cluster.eventually(SETS, |sets| count(sets) == 0).await;
    assert!(cluster.items(PODS).await.iter().all(|pod| pod["metadata"]["ownerReferences"].is_null()));
    cluster.post(SETS, set).await;
    cluster.eventually(&format!("{SETS}/web"), |set| set["status"]["readyReplicas"] == 2).await;
    let after: Vec<Value> = cluster.items(PODS).await.iter().map(|pod| pod["metadata"]["uid"].clone()).collect();
    assert_eq!(before, after);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_gets_its_account_and_ca_and_goes_with_its_content() {
    let cluster = Cluster::start().await;
    cluster
        .post("/api/v1/namespaces", json!({"metadata": {"name": "team"}, "spec": {"finalizers": ["kubernetes"]}}))
        .await;
    cluster.eventually("/api/v1/namespaces/team/serviceaccounts/default", Value::is_object).await;
    let map = cluster.eventually("/api/v1/namespaces/team/configmaps/kube-root-ca.crt", Value::is_object).await;
    assert_eq!(map["data"]["ca.crt"], "PEM");
    cluster.post("/api/v1/namespaces/team/configmaps", json!({"metadata": {"name": "c"}})).await;
    cluster.delete("/api/v1/namespaces/team", Value::Null).await;
    cluster.eventually("/api/v1/namespaces/team", Value::is_string).await;
    assert_eq!(cluster.items("/api/v1/namespaces/team/configmaps").await, Vec::<Value>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_goes_while_a_job_in_it_wants_more_pods() {
    let cluster = Cluster::start().await;
    cluster.post("/api/v1/namespaces", json!({"metadata": {"name": "batch"}})).await;
    cluster.eventually("/api/v1/namespaces/batch/serviceaccounts/default", Value::is_object).await;
    let job = json!({"metadata": {"name": "job"}, "spec": {"completions": 4, "parallelism": 2,
        "template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x"}]}}}});
    cluster.post("/apis/batch/v1/namespaces/batch/jobs", job).await;
    cluster.running_in("batch", "/api/v1/namespaces/batch/pods", |list| count(list) == 2).await;
    cluster.delete("/api/v1/namespaces/batch", Value::Null).await;
    // Pods in their last state keep the Job's finalizer until it has counted them.
    cluster.running_in("batch", "/api/v1/namespaces/batch", |answer| !answer.is_object()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fifty_pods_are_bound_at_once_and_what_does_not_fit_says_why() {
    let cluster = Cluster::start().await;
    cluster.eventually("/api/v1/namespaces/default/serviceaccounts/default", Value::is_object).await;
    let start = Instant::now();
    let mut set = web(50, "a");
    set["spec"]
        .as_object_mut()
        .unwrap()
        .retain(|field, _| ["replicas", "selector", "template"].contains(&field.as_str()));
    cluster.post(SETS, set).await;
    cluster
        .eventually(PODS, |pods| {
            count(pods) == 50 && pods["items"].as_array().unwrap().iter().all(|pod| pod["spec"]["nodeName"] == "one")
        })
        .await;
    println!("50 pods created and bound in {:?}", start.elapsed());
    cluster
        .post(
            PODS,
            json!({"metadata": {"name": "huge"}, "spec": {"containers": [
                {"name": "c", "image": "a", "resources": {"requests": {"cpu": "100"}}}]}}),
        )
        .await;
    let huge = cluster
        .eventually(&format!("{PODS}/huge"), |pod| pod["status"]["conditions"][0]["reason"] == "Unschedulable")
        .await;
    assert_eq!(
        huge["status"]["conditions"][0]["message"],
        "0/1 nodes are available: 1 Insufficient cpu. preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling."
    );
    cluster
        .eventually("/api/v1/namespaces/default/events", |events| {
            let all = events["items"].as_array().cloned().unwrap_or_default();
            all.iter().any(|event| event["reason"] == "FailedScheduling" && event["involvedObject"]["name"] == "huge")
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_kinds_get_names_owners_quotas_and_go_with_their_definition() {
    const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let definition = |plural: &str, kind: &str| {
        json!({"metadata": {"name": format!("{plural}.example.com")}, "spec": {
            "group": "example.com", "scope": "Namespaced",
            "names": {"plural": plural, "kind": kind, "shortNames": ["wg"]},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema":
                {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}]}})
    };
    let is_established = |definition: &Value| {
        definition["status"]["conditions"].as_array().is_some_and(|all| {
            all.iter().any(|condition| condition["type"] == "Established" && condition["status"] == "True")
        })
    };
    let cluster = Cluster::start().await;
    cluster.post(DEFINITIONS, definition("widgets", "Widget")).await;
    let widgets = format!("{DEFINITIONS}/widgets.example.com");
    cluster.eventually(&widgets, is_established).await;
    // The short name is taken until the first definition is gone.
    cluster.post(DEFINITIONS, definition("wagons", "Wagon")).await;
    let wagons = format!("{DEFINITIONS}/wagons.example.com");
    let refused = cluster.eventually(&wagons, |wagons| wagons["status"]["conditions"][0]["status"] == "False").await;
    assert_eq!(refused["status"]["conditions"][0]["reason"], "ShortNamesConflict", "{refused}");

    cluster
        .post("/api/v1/namespaces", json!({"metadata": {"name": "team"}, "spec": {"finalizers": ["kubernetes"]}}))
        .await;
    let path = "/apis/example.com/v1/namespaces/team/widgets";
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"count/widgets.example.com": "2"}}});
    cluster.post("/api/v1/namespaces/team/resourcequotas", quota).await;
    cluster.eventually("/api/v1/namespaces/team/resourcequotas/q", |quota| quota["status"]["used"].is_object()).await;
    let widget = |name: &str| json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": name}});
    let owner = cluster.post(path, widget("a")).await;
    let mut owned = widget("b");
    owned["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "example.com/v1", "kind": "Widget", "name": "a", "uid": owner["metadata"]["uid"]}]);
    cluster.post(path, owned).await;
    assert_eq!(cluster.call("POST", path, "application/json", widget("c")).await.0, 403);
    cluster.delete(&format!("{path}/a"), json!({"propagationPolicy": "Background"})).await;
    cluster.eventually(path, |all| count(all) == 0).await;
    cluster
        .eventually("/api/v1/namespaces/team/resourcequotas/q", |quota| {
            quota["status"]["used"]["count/widgets.example.com"] == "0"
        })
        .await;
    cluster.post(path, widget("d")).await;
    cluster.delete("/api/v1/namespaces/team", Value::Null).await;
    cluster.eventually("/api/v1/namespaces/team", Value::is_string).await;
    assert_eq!(cluster.items("/apis/example.com/v1/widgets").await, Vec::<Value>::new());

    cluster.post("/apis/example.com/v1/namespaces/default/widgets", widget("e")).await;
    cluster.delete(&widgets, Value::Null).await;
    cluster.eventually(&widgets, Value::is_string).await;
    cluster.eventually(&wagons, is_established).await;
    assert!(cluster.get("/apis/example.com/v1/widgets").await.is_string());
    cluster.post(DEFINITIONS, definition("widgets", "Widget")).await;
    cluster.eventually(&widgets, |widgets| widgets["status"]["conditions"].is_array()).await;
}

#[tokio::test]
async fn a_pending_pod_of_a_stateful_set_gets_its_deleted_claim_again() {
    let cluster = Cluster::start().await;
    let claim = json!({"metadata": {"name": "data"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let set = json!({"metadata": {"name": "db"}, "spec": {
        "selector": {"matchLabels": {"app": "db"}}, "volumeClaimTemplates": [claim],
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {
            "nodeSelector": {"no": "node"}, "containers": [{"name": "c", "image": "db"}]}}}});
    cluster.post("/apis/apps/v1/namespaces/default/statefulsets", set).await;
    cluster.eventually(&format!("{PODS}/db-0"), |pod| pod["status"]["conditions"].is_array()).await;
    let path = "/api/v1/namespaces/default/persistentvolumeclaims/data-db-0";
    let first = cluster.eventually(path, Value::is_object).await;
    cluster.delete(path, Value::Null).await;
    cluster.eventually(path, |claim| claim.is_object() && claim["metadata"]["uid"] != first["metadata"]["uid"]).await;
}

fn workload(name: &str, labels: Value) -> Value {
    let spec = json!({"containers": [{"name": "c", "image": "i"}]});
    json!({"metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_creates_nothing_that_its_selector_would_lose() {
    let cluster = Cluster::start().await;
    for (kind, label) in [("deployments", "pod-template-hash"), ("daemonsets", "controller-revision-hash")] {
        cluster.post(&format!("/apis/apps/v1/namespaces/default/{kind}"), workload(kind, json!({label: "x"}))).await;
        let events = format!("/api/v1/namespaces/default/events?fieldSelector=involvedObject.name={kind}");
        cluster.eventually(&events, |events| events.to_string().contains("spec.selector does not match")).await;
    }
    assert_eq!(cluster.items("/apis/apps/v1/namespaces/default/replicasets").await.len(), 0);
    assert_eq!(cluster.items("/api/v1/namespaces/default/pods").await.len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_that_fails_at_once_is_replaced_only_after_a_delay() {
    let cluster = Cluster::start().await;
    let replaced = async |kind: &str| {
        cluster.post(&format!("/apis/apps/v1/namespaces/default/{kind}"), workload(kind, json!({"app": kind}))).await;
        let pods = format!("/api/v1/namespaces/default/pods?labelSelector=app={kind}");
        let first =
            cluster.eventually(&pods, |list| list["items"][0].is_object()).await["items"][0]["metadata"].clone();
        let status = format!("/api/v1/namespaces/default/pods/{}/status", first["name"].as_str().unwrap());
        cluster.merge(&status, json!({"status": {"phase": "Failed"}})).await;
        let next = |list: &Value| {
            list["items"].as_array()?.iter().map(|pod| pod["metadata"].clone()).find(|pod| pod["uid"] != first["uid"])
        };
        let second = next(&cluster.eventually(&pods, |list| next(list).is_some()).await).unwrap();
        let created =
            |pod: &Value| coracle_apimachinery::time::epoch(pod["creationTimestamp"].as_str().unwrap()).unwrap().0;
        assert!(created(&second) - created(&first) >= 5, "{kind}");
    };
    tokio::join!(replaced("replicasets"), replaced("statefulsets"), replaced("daemonsets"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_from_another_load_balancer_stays() {
    const SERVICES: &str = "/api/v1/namespaces/default/services";
    let cluster = &Cluster::start().await;
    let has = |name: &'static str, ip: &'static str| async move {
        let is_assigned = |service: &Value| service["status"]["loadBalancer"]["ingress"][0]["ip"] == ip;
        cluster.eventually(&format!("{SERVICES}/{name}"), is_assigned).await;
    };
    let create = |name: &str, port: u16| {
        let metadata = json!({"name": name, "annotations": {"metallb.io/ip-allocated-from-pool": "lan"}});
        cluster
            .post(SERVICES, json!({"metadata": metadata, "spec": {"type": "LoadBalancer", "ports": [{"port": port}]}}))
    };
    let addresses = json!({"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
    cluster.merge("/api/v1/nodes/one/status", addresses).await;
    create("a", 80).await;
    has("a", "192.0.2.1").await;
    let foreign = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.50"}]}}});
    cluster.merge(&format!("{SERVICES}/a/status"), foreign).await;
    create("b", 81).await;
    has("b", "192.0.2.1").await;
    has("a", "192.0.2.50").await;

    // With MetalLB, it no longer holds the port of the nodes.
    let definition = json!({"metadata": {"name": "ipaddresspools.metallb.io"}, "spec": {
        "group": "metallb.io", "scope": "Namespaced", "names": {"plural": "ipaddresspools", "kind": "IPAddressPool"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}],
    }});
    cluster.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    create("c", 80).await;
    has("c", "192.0.2.1").await;
    has("a", "192.0.2.50").await;
}

#[tokio::test]
async fn a_volume_is_not_released_before_a_migration_is_finished() {
    const VOLUME: &str = "/api/v1/persistentvolumes/data";
    let cluster = Cluster::start().await;
    let mark = |from: Value| json!({"metadata": {"annotations": {coracle_apimachinery::migration::FROM: from}}});
    cluster.merge("/api/v1/namespaces/kube-system", mark("v1.35.1+k3s1".into())).await;
    let (size, modes) = (json!({"storage": "1Gi"}), ["ReadWriteOnce"]);
    let metadata = json!({"name": "data", "annotations": {"pv.kubernetes.io/provisioned-by": "csi.example.com"}});
    let spec = json!({"capacity": size, "accessModes": modes, "persistentVolumeReclaimPolicy": "Delete",
        "csi": {"driver": "csi.example.com", "volumeHandle": "h"}});
    cluster.post("/api/v1/persistentvolumes", json!({"metadata": metadata, "spec": spec})).await;
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": modes, "resources": {"requests": size}}});
    cluster.post("/api/v1/namespaces/default/persistentvolumeclaims", claim).await;
    cluster.eventually(VOLUME, |volume| volume["status"]["phase"] == "Bound").await;
    cluster.delete("/api/v1/namespaces/default/persistentvolumeclaims/data", json!({})).await;
    let held = cluster.eventually(VOLUME, |volume| volume["status"]["reason"] == "VolumeHeld").await;
    assert_eq!(held["status"]["phase"], "Bound");
    cluster.merge("/api/v1/namespaces/kube-system", mark(Value::Null)).await;
    cluster.eventually(VOLUME, |volume| volume["status"]["phase"] == "Released").await;

    let policy = |policy: &str| json!({"spec": {"persistentVolumeReclaimPolicy": policy}});
    cluster.merge(VOLUME, policy("Retain")).await;
    for (from, code) in [("v1.35.1+k3s1".into(), 403), (Value::Null, 200)] {
        cluster.merge("/api/v1/namespaces/kube-system", mark(from)).await;
        assert_eq!(cluster.call("PATCH", VOLUME, "application/merge-patch+json", policy("Delete")).await.0, code);
    }
}

#[tokio::test]
async fn a_job_of_another_controller_is_left_alone() {
    const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
    let cluster = Cluster::start().await;
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    for (name, manager) in [("foreign", "example.com/queue"), ("own", "kubernetes.io/job-controller")] {
        let job = json!({"metadata": {"name": name}, "spec": {"managedBy": manager, "template": template}});
        cluster.post(JOBS, job).await;
    }
    cluster.eventually(&format!("{JOBS}/own"), |job| job["status"]["active"] == 1).await;
    assert_eq!(cluster.items(PODS).await.len(), 1);
    assert!(cluster.get(&format!("{JOBS}/foreign")).await["status"]["startTime"].is_null());
}
