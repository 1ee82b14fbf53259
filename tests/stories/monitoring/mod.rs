//! Prometheus in a pod, with both usual ways to find a cluster's metrics. It is conda-forge's, which `tests/run` installs:
//! Debian's is built without discovery in Kubernetes.

use std::process::Command;

use coracle_apimachinery::client::query_escape;
use prost::Message;
use serde_json::Value;

use crate::assert_eventually;
use crate::harness::{Server, run};
use crate::storage::import_shell;

const PROMETHEUS: &str = r#"
apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: prometheus}
rules:
- {apiGroups: [""], resources: [nodes, nodes/metrics, services, endpoints, pods], verbs: [get, list, watch]}
- {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus}
subjects: [{kind: ServiceAccount, name: prometheus, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus, annotations: {prometheus.io/scrape: 'true', prometheus.io/port: '9090'}}
spec:
  serviceAccountName: prometheus
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 65534, fsGroup: 65534}
  containers:
  - name: prometheus
    image: shell:1
    command: [/prometheus, --config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/data]
    ports: [{containerPort: 9090}]
    readinessProbe: {httpGet: {path: /-/ready, port: 9090}, periodSeconds: 1}
    volumeMounts: [{name: config, mountPath: /etc/prometheus}, {name: data, mountPath: /data}, {name: program, mountPath: /prometheus}]
  volumes: [{name: config, configMap: {name: prometheus}}, {name: data, emptyDir: {}}, {name: program, hostPath: {path: PROGRAM}}]
"#;

/// Metrics of the cluster that come from more than one job. Each component has API requests and a process.
const TWICE: &str = "count by (__name__) (group by (__name__, job) ({job!~'kubernetes-pods|',__name__!~'up|scrape_.+|rest_client_.+|process_.+|kubernetes_build_info'})) > 1";

/// Starts Prometheus; so many targets must come up, each query must find one series, and nothing may be there twice.
fn scrape(server: &Server, config: &str, targets: usize, queries: &[&str]) {
    let program = String::from_utf8(run(Command::new("which").arg("prometheus")).stdout).unwrap();
    import_shell(server);
    server.kubectl(&["create", "configmap", "prometheus", &format!("--from-literal=prometheus.yml={config}")]);
    server.apply(&PROMETHEUS.replace("PROGRAM", program.trim()));
    server.kubectl(&["wait", "pod/prometheus", "--for=condition=Ready", "--timeout=120s"]);
    let ip = server.kubectl(&["get", "pod", "prometheus", "-o", "jsonpath={.status.podIP}"]);
    let get = |path: &str| server.fetch(&format!("http://{ip}:9090/api/v1/{path}"), false);
    let expect = |query: &str, series: usize| {
        assert_eventually!(120, format!("{series} series of {query}"), {
            let answer: Value = serde_json::from_str(&get(&format!("query?query={}", query_escape(query)))?).unwrap();
            let found = answer["data"]["result"].as_array().map(Vec::len);
            if found == Some(series) { Ok(()) } else { Err(format!("{answer}\n{}", get("targets?state=active")?)) }
        });
    };
    expect("max_over_time(up[1h]) == 1", targets);
    expect("up", targets);
    expect("container_memory_working_set_bytes{pod='prometheus',container='prometheus'}", 1);
    for query in queries {
        expect(query, 1);
    }
    expect(TWICE, 0);
}

#[test]
fn prometheus_finds_everything_through_the_api_server_and_nothing_twice() {
    scrape(&Server::start(&[]), include_str!("proxy.yml"), 4, &[]);
}

#[test]
fn prometheus_finds_each_component_on_its_own_port_and_nothing_twice() {
    let queries = [
        "sum(apiserver_request_sli_duration_seconds_bucket{job='apiserver',le='5'})",
        "etcd_request_duration_seconds_count{job='apiserver',operation='txn'}",
        "sum(scheduler_pod_scheduling_sli_duration_seconds_count{job='kube-scheduler'}) == 1",
        "rest_client_requests_total{job='kube-scheduler',method='POST',code='201'}",
        "sum(workqueue_queue_duration_seconds_count{job='kube-controller-manager'})",
        "kubelet_node_name{job='kubelet',node='n1'}",
        "kubelet_pod_start_duration_seconds_count == 1",
        "kubelet_running_containers{container_state='running'} == 1",
        "kubelet_runtime_operations_total{operation_type='start_container'}",
        "kubelet_certificate_manager_client_ttl_seconds > 86400",
        "kubelet_cgroup_manager_duration_seconds_count{operation_type='create'} > 0",
        "kubelet_certificate_manager_client_expiration_renew_errors == 0",
        "kubernetes_build_info{job='kubelet'}",
        "coredns_cache_entries{job='dns',type='success'}",
        "container_network_receive_bytes_total{pod='prometheus',image!='',interface='eth0'} > 0",
        "container_start_time_seconds{container='prometheus',image!='',id=~'/kubepods/.+'}",
        "container_fs_limit_bytes{id='/'} > 0",
    ];
    scrape(&Server::start(&["--metrics-bind-address=0.0.0.0"]), include_str!("ports.yml"), 6, &queries);
}

/// The fields of Prometheus' `MetricFamily` that lead to the schema of a native histogram.
#[derive(prost::Message)]
struct Family {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "4")]
    metrics: Vec<Metric>,
}

#[derive(prost::Message)]
struct Metric {
    #[prost(message, optional, tag = "7")]
    histogram: Option<Histogram>,
}

#[derive(prost::Message)]
struct Histogram {
    #[prost(sint32, optional, tag = "5")]
    schema: Option<i32>,
}

#[test]
fn components_serve_native_histograms_to_a_scraper_that_prefers_protobuf() {
    const PROTOBUF: &str =
        "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited";
    let server = Server::start(&["--metrics-bind-address=0.0.0.0"]);
    assert_eventually!(60, "a pod", server.kubectl_try(&["run", "web", "--image=coracle.local/hello"]));
    server.kubectl(&["wait", "pod/web", "--for=condition=Ready", "--timeout=120s"]);
    server.kubectl(&[
        "create",
        "clusterrolebinding",
        "b",
        "--clusterrole=cluster-admin",
        "--user=system:serviceaccount:default:default",
    ]);
    let token = server.kubectl(&["create", "token", "default"]);
    for (target, name) in [
        ("6443/metrics", "apiserver_request_duration_seconds"),
        ("6443/api/v1/nodes/n1/proxy/metrics", "kubelet_pod_start_duration_seconds"),
        ("10250/metrics", "kubelet_pod_start_duration_seconds"),
        ("10257/metrics", "workqueue_queue_duration_seconds"),
        ("10259/metrics", "scheduler_pod_scheduling_sli_duration_seconds"),
    ] {
        assert_eventually!(60, format!("a native {name} at {target}"), {
            let mut curl = server.host.command("curl");
            curl.args(["-sSfk", "--max-time", "30", "--oauth2-bearer", &token, "-w", "%{stderr}%{content_type}"]);
            curl.args(["-H", &format!("Accept: {PROTOBUF}"), &format!("https://127.0.0.1:{target}")]);
            let output = curl.output().unwrap();
            let (mut body, mut native) = (output.stdout.as_slice(), Vec::new());
            while output.stderr == PROTOBUF.as_bytes() && !body.is_empty() {
                let family = Family::decode_length_delimited(&mut body).unwrap();
                let schema = family.metrics[0].histogram.as_ref().and_then(|histogram| histogram.schema);
                native.extend(schema.map(|_| family.name));
            }
            let found = format!("{}: {native:?}", String::from_utf8_lossy(&output.stderr));
            if native.iter().any(|family| family == name) { Ok(()) } else { Err(found) }
        });
    }
}

#[test]
fn a_taken_port_is_reported_and_serves_the_summary_once_it_is_free() {
    let host = crate::harness::Host::new();
    let taken = host.listen_inside("0.0.0.0:10250");
    let server = Server::start_on(host, &[]);
    let reports = |expected: &str| {
        assert_eventually!(60, expected, {
            let status = server.coracle(&["status"]);
            if status.contains(expected) { Ok(()) } else { Err(status) }
        });
    };
    reports("cannot serve metrics on 0.0.0.0:10250");
    assert_eventually!(60, "a pod", server.kubectl_try(&["run", "web", "--image=coracle.local/hello"]));
    server.kubectl(&["wait", "pod/web", "--for=condition=Ready", "--timeout=120s"]);
    let port = "jsonpath={.status.daemonEndpoints.kubeletEndpoint.Port}";
    assert_eq!(server.kubectl(&["get", "node/n1", "-o", port]), "0");
    drop(taken);
    server.kubectl(&["wait", "node/n1", &format!("--for={port}=10250"), "--timeout=60s"]);

    // kubectl verifies the certificate.
    let account = "--serviceaccount=default:default";
    server.kubectl(&["create", "clusterrolebinding", "b", "--clusterrole=system:kubelet-api-admin", account]);
    let (url, token) =
        (format!("https://{}:10250", server.host.address), server.kubectl(&["create", "token", "default"]));
    let get = ["--server", &url, "--token", &token, "get", "--raw", "/stats/summary"];
    let summary: Value = serde_json::from_str(&assert_eventually!(60, "a summary", server.kubectl_try(&get))).unwrap();
    for pointer in [
        "/node/cpu/usageNanoCores",
        "/node/network/rxBytes",
        "/node/systemContainers/1/memory/workingSetBytes",
        "/pods/0/ephemeral-storage/usedBytes",
        "/pods/0/containers/0/cpu/usageNanoCores",
        "/pods/0/containers/0/rootfs/capacityBytes",
    ] {
        assert!(summary.pointer(pointer).is_some_and(Value::is_u64), "{pointer} in {summary}");
    }
    let started = server.kubectl(&["get", "pod/web", "-o", "jsonpath={..running.startedAt}"]);
    assert_eq!(summary["pods"][0]["containers"][0]["startTime"], started);

    let series = server.kubectl(&["get", "--raw", "/api/v1/nodes/n1/proxy/metrics/cadvisor"]);
    for part in ["id=\"/", "failure_type", "/pause", "container_memory_failures_total{"] {
        assert!(series.contains(part), "{part} in {series}");
    }
}
