//! A new cluster for each object, on the calling thread, where the allocator counts. Its clock is paused, so a sleep ends only when
//! every loop has done what it can.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_admission::Admission;
use coracle_apimachinery::client::{ApiResult, Client, PatchKind};
use coracle_apiserver::{ApiServer, Parts, client};
use coracle_auth::Authorizer;
use coracle_common::dns::resolve::Resolver;
use coracle_common::pod::{containers, limits};
use coracle_controller_runtime::Context;
use coracle_controllers::Settings;
use coracle_controllers::servicelb::LoadBalancers;
use coracle_diagnosis::{Kind, Snapshot};
use coracle_host::field_ref::NodeFacts;
use coracle_kubelet::admission;
use coracle_kubelet::context::Facts;
use coracle_kubelet::lifecycle::observed::Observed;
use coracle_kubelet::setup::{config, env};
use coracle_kubelet::worker::Wanted;
use coracle_kubelet::worker::event::Event;
use coracle_kubelet::worker::state::PodState;
use coracle_storage::objects::Objects;
use coracle_strategy::service::allocation::ServiceNetwork;
use coracle_volumes::{Mounted, payload};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::objects::{Case, POD};
use crate::budget::{Allocated, allocated};
use crate::targets::requests::{backend, identity};

pub const STAGES: [&str; 6] =
    ["the request", "the control loops", "the restart", "the diagnosis", "the kubelet", "the deletion"];
const CORE: &str = "/api/v1/namespaces/team";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
/// Bytes of the ConfigMap `shared` for each entry of a scaled list: what a pod refers to grows with it.
const SHARED_PER_ENTRY: usize = 4000;

/// What an object did to a cluster.
pub struct Outcome {
    /// By [`STAGES`].
    pub costs: [Allocated; STAGES.len()],
    /// The beginning of the API's reason.
    pub refusal: Option<String>,
}

pub fn measure(case: &Case, size: usize) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(Box::pin(async {
        let (admin, tenant, leadership, objects) = start().await;
        let (object, seed) = (case.object(size), case.seed);
        let collection =
            format!("/{}/{}/namespaces/team/{}", if seed.0 == "v1" { "api" } else { "apis" }, seed.0, seed.2);
        let path = format!("{collection}/{}", object["metadata"]["name"].as_str().unwrap());
        let mut marks = vec![allocated()];
        let created: ApiResult<IgnoredAny> = tenant.create(&collection, &object).await;
        marks.push(allocated());
        settle().await;
        marks.push(allocated());
        // A new term builds all caches and queues from the store, as after a start.
        for leads in [false, true] {
            leadership.send_replace(leads);
            settle().await;
        }
        marks.push(allocated());
        diagnose(&objects);
        marks.push(allocated());
        let shared = [("k".to_owned(), "x".repeat(size.min(250) * SHARED_PER_ENTRY))];
        let shared = ConfigMap { data: Some(shared.into()), ..ConfigMap::default() };
        let pods: k8s_openapi::List<Pod> = admin.get(&format!("{CORE}/pods")).await.unwrap();
        pods.items.into_iter().filter(|pod| containers::name(pod) != "peer").take(1).for_each(|pod| plan(pod, &shared));
        marks.push(allocated());
        if created.is_ok() {
            let deleted = tenant.delete(&path, &json!({})).await;
            // An object without a living owner is gone already.
            assert!(deleted.as_ref().err().is_none_or(|error| error.is_not_found()), "{case}: {deleted:?}");
            settle().await;
        }
        marks.push(allocated());
        let refusal = created.err().map(|error| error.to_string().chars().take(240).collect());
        Outcome { costs: std::array::from_fn(|stage| marks[stage + 1].since(marks[stage])), refusal }
    }))
}

/// The part of a scrape that reads objects.
fn diagnose(objects: &Objects) {
    // Rules ignore young objects.
    let mut snapshot = Snapshot::new(jiff::Timestamp::now().as_second() + 3600, None);
    for kind in Kind::ALL {
        let info = kind.info();
        let read = objects
            .scan(info.group, info.plural, "")
            .raw(|item| snapshot.add_named(*kind, item.namespace, item.name, item.json));
        read.unwrap().complete().unwrap();
        snapshot.mark_listed(*kind, None);
    }
    std::hint::black_box(snapshot.diagnose());
}

async fn settle() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

/// The clients of an administrator and of the tenant of `team`, which has a quota, a running pod and a Service without a selector.
async fn start() -> (Client, Client, watch::Sender<bool>, Objects) {
    let backend = backend();
    let objects = Objects::new(backend.store().clone());
    let (admin, tenant) = (identity(&backend, "admin", "system:masters"), identity(&backend, "tenant", "tenants"));
    let authorizer = Authorizer::new(backend.store().clone());
    let server = ApiServer::new(Parts {
        admission: Admission::new(backend.clone(), authorizer.clone(), Resolver::new("/dev/null".into())),
        authorizer,
        backend,
        address: "10.0.0.1:6443".to_owned(),
        services: ServiceNetwork {
            ranges: vec!["10.43.0.0/16".parse().unwrap()],
            node_ports: 30000..=32767,
            load_balancer_pool: Default::default(),
        },
        shutdown: Default::default(),
    });
    let (admin, tenant) = (client(&server, admin), client(&server, tenant));
    let create = async |path: &str, name: &str, mut object: Value| {
        object["metadata"]["name"] = json!(name);
        admin.create::<_, IgnoredAny>(path, &object).await.unwrap();
    };
    let set_status = async |path: &str, status: Value| {
        let patch = json!({"status": status});
        admin.patch::<_, IgnoredAny>(&format!("{path}/status"), PatchKind::Merge, &patch).await.unwrap();
    };
    let ready = json!([{"type": "Ready", "status": "True"}]);
    create("/api/v1/namespaces", "team", json!({})).await;
    // Without `escalate` and `bind`, so that the rules of a role are checked.
    let rule = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["create", "get", "delete"]});
    create(&format!("{RBAC}/clusterroles"), "tenant", json!({"rules": [rule]})).await;
    let binding =
        json!({"roleRef": {"kind": "ClusterRole", "name": "tenant"}, "subjects": [{"kind": "User", "name": "tenant"}]});
    create(&format!("{RBAC}/namespaces/team/rolebindings"), "tenant", binding).await;
    create("/api/v1/nodes", "one", json!({"metadata": {"labels": {"kubernetes.io/hostname": "one"}}})).await;
    set_status("/api/v1/nodes/one", json!({"allocatable": {"cpu": "8", "pods": "110"}, "conditions": ready})).await;
    create(&format!("{CORE}/serviceaccounts"), "default", json!({})).await;
    let mut peer =
        json!({"metadata": {"labels": {"app": "peer"}}, "spec": serde_json::from_str::<Value>(POD).unwrap()});
    peer["spec"]["nodeName"] = json!("one");
    create(&format!("{CORE}/pods"), "peer", peer).await;
    set_status(&format!("{CORE}/pods/peer"), json!({"phase": "Running", "podIP": "10.42.0.2", "conditions": ready}))
        .await;
    create(&format!("{CORE}/services"), "manual", json!({"spec": {"ports": [{"name": "p", "port": 80}]}})).await;
    let hard = json!({"pods": "3", "persistentvolumeclaims": "4"});
    create(&format!("{CORE}/resourcequotas"), "quota", json!({"spec": {"hard": hard}})).await;

    let (sender, leadership) = watch::channel(true);
    let own = admin.clone();
    let context =
        Context { client_for: Arc::new(move |_: &str| own.clone()), leadership, shutdown: Default::default() };
    let settings = controller_settings();
    coracle_controller_runtime::run(context, move |term| {
        coracle_controllers::start(term, &settings);
        coracle_scheduler::start(term);
    });
    settle().await;
    (admin, tenant, sender, objects)
}

/// What the kubelet computes for a pod before the kernel has a part in it.
fn plan(mut pod: Pod, shared: &ConfigMap) {
    if admission::unsupported(&pod, &[]).is_some() {
        pod = limits::stripped(&pod);
    }
    admission::shares_port(&pod, &pod);
    let (node, mut budget, mut volumes) = (NodeFacts::default(), payload::budget(), BTreeMap::new());
    let objects =
        payload::Objects { config_maps: [("shared".to_owned(), Some(shared.clone()))].into(), ..Default::default() };
    for volume in containers::spec(&pod).volumes.iter().flatten() {
        let _ = payload::payload(
            volume,
            &payload::Input { pod: &pod, objects: &objects, pod_ips: &[], node: &node },
            &mut budget,
        );
        volumes.insert(volume.name.clone(), Mounted { path: "/volume".into(), ..Mounted::default() });
    }
    let sources = env::Sources { config_maps: objects.config_maps.into_iter().collect(), ..Default::default() };
    for found in containers::containers(&pod) {
        let Ok(environment) = env::environment(&pod, &found.container, &sources, &[], &node) else { continue };
        let input = config::ContainerInput {
            kind: found.kind,
            attempt: 0,
            image: &Default::default(),
            environment: &environment,
            volumes: &volumes,
            pod_dir: Path::new("/pod"),
            seccomp_dir: Path::new("/seccomp"),
            seccomp_default: true,
            node_memory: 1 << 30,
            cpu_period: 100_000,
        };
        let _ = config::container(&pod, &found.container, &input);
    }
    let facts = Facts { now: SystemTime::now(), instant: tokio::time::Instant::now(), host_ips: Vec::new() };
    PodState::new(Wanted::new(pod), None).step(Event::Observed(Some(Observed::default())), &facts);
}

pub fn controller_settings() -> Settings {
    Settings {
        cluster_cidrs: Vec::new(),
        service_cidrs: Vec::new(),
        node_mask_sizes: Default::default(),
        node_monitor: coracle_controllers::NodeMonitor::default(),
        failover_after: None,
        server: None,
        terminated_pods_kept: 100,
        root_ca_pem: watch::channel("PEM".into()).1,
        local_storage: false,
        load_balancers: LoadBalancers::Foreign,
    }
}
