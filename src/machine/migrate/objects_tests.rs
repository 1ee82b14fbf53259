//! From the freeze to the list of changes, with Coracle's own API server in the place of k3s's.

mod components;
mod storage;

use std::collections::BTreeMap;
use std::path::Path;

use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::migration;
use coracle_apiserver::definitions::bundled::{HELM_CHART_CONFIGS, HELM_CHARTS};
use coracle_apiserver::testing::Harness;
use coracle_auth::Identity;
use coracle_storage::object::{self, meta};
use coracle_store::{Op, RangeRequest, StoreError, Txn};
use serde_json::{Value, json};

use crate::changes::{runs_since_migration, since_migration};
use crate::convert::{Reader, describe};
use crate::report::Report;
use crate::seed::{SeedError, Target, seed};
use crate::source::Source;

const K3S: &str = include_str!("convert/k3s.yaml");

struct Cluster {
    api: Harness,
    source: Source,
    options: crate::check::Options,
}

impl Cluster {
    async fn with(yaml: &str) -> Cluster {
        let api = Harness::new();
        api.server.open();
        api.server.registry().add_bundled(&HELM_CHARTS);
        api.server.registry().add_bundled(&HELM_CHART_CONFIGS);
        let source = Source::of(coracle_apiserver::client(&api.server, Identity::apiserver())).await.unwrap();
        let cluster = Cluster { api, source, options: Default::default() };
        cluster.store(yaml).await;
        cluster
    }

    /// Past admission and validation.
    async fn store(&self, yaml: &str) {
        let (list, kinds) =
            (coracle_schema::yaml::to_json(yaml.as_bytes()).unwrap().0, self.api.server.registry().snapshot());
        for given in items(&list) {
            let (group, version) = text(given, "apiVersion").split_once('/').unwrap_or(("", "v1"));
            let (row, mut object) = (kinds.find_kind(group, version, text(given, "kind")).unwrap(), given.clone());
            object["metadata"]["uid"] = format!("{}-{}", row.kind, meta(given, "name")).into();
            let key = row.key(meta(given, "namespace"), meta(given, "name"));
            let put = Op::Put { key, value: object::encode(row.head(), &object).unwrap(), lease: 0 };
            self.api.server.backend().txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
        }
    }

    /// The objects by subject, and the codes of the findings.
    async fn convert(&self) -> (BTreeMap<String, Value>, Vec<&'static str>) {
        let (mut reader, mut all, mut report) =
            (Reader::new(&self.source, &self.options.disabled).await.unwrap(), BTreeMap::new(), Report::default());
        while let Some(converted) = reader.next().await.unwrap() {
            assert_eq!(all.insert(describe(&converted.object), converted.object), None);
        }
        reader.report(&mut report);
        assert!(!report.is_blocked(), "{report}");
        (all, report.items().iter().map(|item| item.code).collect())
    }
}

fn target(data_dir: &Path) -> Target {
    Target {
        data_dir: data_dir.to_owned(),
        name: "one".to_owned(),
        encrypts_secrets: true,
        kms: None,
        disabled: [].into(),
    }
}

async fn open(data_dir: &Path) -> coracle_raft::Node {
    coracle_raft::Node::start(coracle_raft::Options::new(data_dir.join("server/db"))).await.unwrap()
}

#[tokio::test]
async fn packaged_components_give_way_and_take_nothing_of_the_user_along() {
    let (all, codes) = Cluster::with(K3S).await.convert().await;
    for gone in [
        "ReplicaSet kube-system/dns",
        "Pod kube-system/dns",
        "APIService v1beta1.metrics.k8s.io",
        "HelmChart kube-system/traefik",
        "Endpoints kube-system/traefik",
        "IngressClass traefik",
        "Job default/helm-install-shop",
    ] {
        assert!(!all.contains_key(gone), "{gone}");
    }
    assert_eq!(all["Deployment kube-system/coredns"]["spec"]["replicas"], 0);
    assert_eq!(all["Deployment default/coredns"]["spec"]["replicas"], 2);
    assert!(all["PersistentVolumeClaim kube-system/traefik"]["metadata"]["ownerReferences"][0].is_null());
    assert!(codes.contains(&"ingress-class"));
    assert!(codes.contains(&"corefile") && all.contains_key("ConfigMap kube-system/coredns"));
    let service = &all["Service kube-system/traefik"];
    assert!(coracle_routes::cluster::services::is_own(service));
    assert_eq!(json!([service["spec"]["type"], service["spec"]["ports"][0]["nodePort"]]), json!(["NodePort", 30080]));
}

#[tokio::test]
async fn the_cluster_its_nodes_charts_and_volumes_are_marked() {
    let cluster = Cluster::with(K3S).await;
    let (all, codes) = cluster.convert().await;
    let (pending, without_job) = Cluster::with(&K3S.replace("/chart: shop", "/chart: other")).await.convert().await;
    assert!(pending["HelmChart default/shop"]["metadata"]["annotations"].is_null());
    assert!(!codes.contains(&"helm-unconfirmed") && without_job.contains(&"helm-unconfirmed"));
    let with_repo = K3S.replace("{chart: shop}", "{chart: shop, repo: 'https://example.com'}");
    let (_, valid) = Cluster::with(&with_repo).await.convert().await;
    assert!(codes.contains(&"helm-refused") && !valid.contains(&"helm-refused"));
    for (subject, key, value) in [
        ("Namespace kube-system", migration::FROM, cluster.source.version()),
        ("Namespace kube-system", "defaults.coracle.io/kubelet-port", "true"),
        ("Namespace kube-system", "defaults.coracle.io/failover", "false"),
        ("Namespace kube-system", "coracle.io/share-hosts-with", "blog,default"),
        ("Node one", migration::PENDING, "true"),
        ("HelmChart default/shop", "coracle.io/helm-adopted", "3"),
        ("PersistentVolume data", "local.path.provisioner/selected-node", "one"),
        ("PersistentVolume data", "coracle.io/local-path-base", "/storage"),
        ("PersistentVolume data", "coracle.io/local-path-folder", "default/data"),
    ] {
        assert_eq!(all[subject]["metadata"]["annotations"][key], value, "{subject} {key}");
    }
    assert_eq!(all["Secret default/password"]["metadata"]["deletionTimestamp"], "2026-01-01T00:00:00Z");
}

#[tokio::test]
async fn a_middleware_with_a_credential_stays_shared_with_the_namespaces_that_have_routes() {
    let cluster = Cluster::with(K3S).await;
    for definition in coracle_apiserver::definitions::bundled::traefik() {
        cluster.api.server.registry().add_bundled(&definition);
    }
    for (header, shared) in [("Authorization", json!("blog,default")), ("X-Forwarded-Proto", Value::Null)] {
        let middleware = json!([{
            "apiVersion": "traefik.io/v1alpha1", "kind": "Middleware", "metadata": {"name": "m", "namespace": "default"},
            "spec": {"headers": {"customRequestHeaders": {header: "value"}}},
        }]);
        cluster.store(&middleware.to_string()).await;
        let (all, _) = cluster.convert().await;
        assert_eq!(all["Middleware default/m"]["metadata"]["annotations"]["coracle.io/share-with"], shared, "{header}");
    }
}

#[tokio::test]
async fn a_released_volume_that_its_driver_would_delete_is_held() {
    for (policy, phase) in [("Delete", "Bound"), ("Retain", "Released")] {
        let volume = format!(
            "- {{apiVersion: v1, kind: PersistentVolume, metadata: {{name: a}}, status: {{phase: Released}}, \
             spec: {{persistentVolumeReclaimPolicy: {policy}, csi: {{driver: d, volumeHandle: h}}}}}}"
        );
        assert_eq!(Cluster::with(&volume).await.convert().await.0["PersistentVolume a"]["status"]["phase"], phase);
    }
}

#[tokio::test]
async fn traefik_stays_where_the_proxy_could_not_replace_it() {
    for obstacle in [
        "- {apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: traefik, namespace: kube-system}, \
         spec: {valuesContent: 'certificatesResolvers: {le: {acme: {email: a@example.com}}}'}}",
        "- {apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: lan}, spec: {controller: traefik.io/x}}",
        "- {apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: traefik, namespace: kube-system}, \
         spec: {valuesContent: 'experimental: {plugins: {ban: {version: v1}}}'}}",
    ] {
        let (all, codes) = Cluster::with(&format!("{K3S}{obstacle}")).await.convert().await;
        assert!(codes.contains(&"traefik-stays") && all.contains_key("HelmChart kube-system/traefik"), "{obstacle}");
        assert_eq!(all["Service kube-system/traefik"]["spec"]["type"], "LoadBalancer");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_has_all_pages_reservations_later_revisions_and_no_plaintext() {
    let (cluster, directory) = (Cluster::with(K3S).await, tempfile::tempdir().unwrap());
    for number in 100..150 {
        cluster
            .store(&format!("- {{apiVersion: v1, kind: ConfigMap, metadata: {{name: c{number}, namespace: z}}}}"))
            .await;
    }
    let target = target(directory.path());
    seed(&cluster.source, &target).await.unwrap();
    assert!(matches!(seed(&cluster.source, &target).await, Err(SeedError::Exists(_))));

    let node = open(directory.path()).await;
    let last = cluster.api.server.backend().store().revision();
    for key in ["core/configmaps/z/c149", "core/secrets/default/password", "networking.k8s.io/ipaddresses/10.43.0.80"] {
        assert!(node.store().get(format!("/registry/{key}").as_bytes()).unwrap().expect(key).mod_revision > last);
    }
    let secret = node.store().get(b"/registry/core/secrets/default/password").unwrap().unwrap();
    assert!(coracle_auth::pki::data_keys::key_of(&secret.value).is_some());
    assert_eq!(secret.version, 1, "the log has an earlier form of it");
    let earlier = node.store().range(&RangeRequest { revision: Some(last), ..RangeRequest::default() });
    assert!(matches!(earlier, Err(StoreError::Compacted { .. })));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_helm_blocks_and_leaves_no_store() {
    let (cluster, directory) =
        (Cluster::with(&K3S.replace("Complete", "Suspended")).await, tempfile::tempdir().unwrap());
    let error = seed(&cluster.source, &target(directory.path())).await.unwrap_err().to_string();
    assert!(error.starts_with("Job default/helm-install-shop: helm has not succeeded"), "{error}");
    assert!(["server/db", "server/db.partial"].iter().all(|name| !directory.path().join(name).exists()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_behind_the_reader_is_not_lost() {
    let (cluster, directory) = (std::sync::Arc::new(Cluster::with(K3S).await), tempfile::tempdir().unwrap());
    let (partial, once) =
        (directory.path().join("server/db.partial"), std::sync::Arc::new(tokio::sync::OnceCell::new()));
    let service = tower::service_fn(move |request: http::Request<coracle_apimachinery::body::Body>| {
        let (cluster, once) = (cluster.clone(), once.clone());
        let is_due = partial.exists() && request.uri().path() == "/api/v1/secrets";
        async move {
            if is_due {
                once.get_or_init(|| cluster.api.post("/api/v1/namespaces", json!({"metadata": {"name": "latecomer"}})))
                    .await;
            }
            let (method, uri) = (request.method().to_string(), request.uri().to_string());
            Ok::<_, std::convert::Infallible>(cluster.api.raw(&method, &uri, &[], String::new()).await)
        }
    });
    let source = Source::of(coracle_apimachinery::client::Client::new(service)).await.unwrap();
    seed(&source, &target(directory.path())).await.unwrap();
    let node = open(directory.path()).await;
    assert!(node.store().get(b"/registry/core/namespaces/latecomer").unwrap().is_some());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_changes_that_data_may_depend_on_need_confirmation() {
    const PODS: &str = "/api/v1/namespaces/default/pods";
    let (cluster, directory) = (Cluster::with("[]").await, tempfile::tempdir().unwrap());
    for (name, volume) in
        [("web", json!({"name": "v", "emptyDir": {}})), ("db", json!({"name": "v", "hostPath": {"path": "/d"}}))]
    {
        let spec = json!({"containers": [{"name": "c", "image": "1"}], "volumes": [volume]});
        assert_eq!(cluster.api.post(PODS, json!({"metadata": {"name": name}, "spec": spec})).await.0, 201);
    }
    cluster.store("- {apiVersion: v1, kind: Namespace, metadata: {name: default, labels: {kubernetes.io/metadata.name: default}}, spec: {}}").await;
    seed(&cluster.source, &target(directory.path())).await.unwrap();
    let changes = async || since_migration(&cluster.source, directory.path()).await.unwrap();
    assert!(changes().await.is_empty(), "{}", changes().await);
    for (name, is_critical) in [("web", false), ("db", true)] {
        let patch = json!([{"op": "replace", "path": "/spec/containers/0/image", "value": "2"}]);
        cluster
            .api
            .send("PATCH", &format!("{PODS}/{name}"), &[("content-type", "application/json-patch+json")], patch)
            .await;
        assert_eq!(changes().await.needs_confirmation(), is_critical, "{name}");
    }
    cluster.api.post("/api/v1/namespaces/default/secrets", json!({"metadata": {"name": "new"}})).await;
    cluster.source.client().delete("/api/v1/namespaces/default/serviceaccounts/default", &()).await.unwrap();
    let expected = "  changed  Pod default/web\n  deleted  ServiceAccount default/default\n\
        ! changed  Pod default/db\n! created  Secret default/new\n";
    assert!(changes().await.to_string().contains(expected), "{}", changes().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn completed_runs_are_recorded_in_a_frozen_k3s_and_the_others_are_listed() {
    let batch = |kind: &str, name: &str, status: &str| {
        format!(
            "- {{apiVersion: batch/v1, kind: {kind}, metadata: {{name: {name}, namespace: z}}, status: {{{status}}}}}\n"
        )
    };
    let pod = |job: &str, policy: &str| {
        format!(
            "- {{apiVersion: v1, kind: Pod, spec: {{restartPolicy: {policy}}}, status: {{phase: Running}}, metadata: \
             {{name: {job}, namespace: z, ownerReferences: [{{kind: Job, uid: Job-{job}, controller: true}}]}}}}\n"
        )
    };
    let complete = "conditions: [{type: Complete, status: 'True'}]";
    let later = [
        ("CronJob", "active", "lastScheduleTime: '2026-01-01T00:00:00Z', active: [{name: a}]"),
        // The success is that of an earlier run.
        ("CronJob", "done", "lastScheduleTime: '2026-01-01T00:00:00Z', lastSuccessfulTime: '2026-01-01T00:00:09Z'"),
        ("Job", "done-29453760", "conditions: []"),
        ("CronJob", "idle", ""),
        ("Job", "done", complete),
        ("Job", "half", "succeeded: 1"),
        ("Job", "restarts", complete),
    ];
    let before = later.map(|(kind, name, _)| batch(kind, name, "")).concat();
    let cluster = Cluster::with(&[before, pod("done", "Never"), pod("restarts", "OnFailure")].concat()).await;
    let directory = tempfile::tempdir().unwrap();
    seed(&cluster.source, &target(directory.path())).await.unwrap();
    cluster.store(&later.map(|(kind, name, status)| batch(kind, name, status)).concat()).await;
    let runs = runs_since_migration(&cluster.source, directory.path()).await.unwrap();
    assert_eq!(runs.repeated, ["CronJob z/active", "Job z/half", "Job z/restarts"]);
    let changes = since_migration(&cluster.source, directory.path()).await.unwrap();
    assert_eq!(changes.to_string().matches("may run again").count(), 3);

    // The responses for the version, the freeze and each status; the number of warnings.
    for (codes, warnings) in [(&[200, 404][..], Some(0)), (&[200, 200, 422, 200], Some(1)), (&[200, 200, 503], None)] {
        let responses = codes.iter().map(|code| (*code, r#"{"minor": "35"}"#.to_owned()));
        let (client, requests) = coracle_apimachinery::client::testing::scripted(responses.collect());
        let recorded = crate::runs::record(&Source::of(client).await.unwrap(), &runs.completed).await;
        assert_eq!((recorded.ok().map(|all| all.len()), requests.lock().len()), (warnings, codes.len()));
    }
    let mut successes = Vec::new();
    runs.add_successes_to(&mut successes);
    assert_eq!(items(&json!(successes)).map(|run| text(run, "subject")).collect::<Vec<_>>(), ["Job z/done"]);
}
