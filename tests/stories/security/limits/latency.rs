//! What the administrator notices while a tenant sends everything that is expensive.

use super::client::{CORE, Client, JSON, NESTS, RBAC, names, nested, with_controllers};
use crate::assert_eventually;
use crate::harness::{Background, Server};
use crate::https::serve;
use crate::peak_memory::PeakMemory;
use serde_json::{Value, json};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const IMAGE: &str = "coracle.local/hello";

/// Measures GETs of the administrator for so long, and prints their latencies.
fn measure(admin: &Client, when: &str, seconds: u64) {
    let (begin, mut latencies) = (Instant::now(), Vec::new());
    while begin.elapsed() < Duration::from_secs(seconds) {
        latencies.push(admin.get("/api/v1/namespaces/kube-system").accepted().latency);
    }
    latencies.sort();
    let at = |percent: usize| latencies[(latencies.len() - 1) * percent / 100];
    println!("{when}: {} GETs, median {:.1?}, p99 {:.1?}, slowest {:.1?}", latencies.len(), at(50), at(99), at(100));
}

/// Creates 10,000 bindings of the tenant.
fn bind_many_times(admin: &Client) {
    let binding = |name: String| {
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": name},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}, "subjects": [{"kind": "ServiceAccount", "name": "tenant"}]})
    };
    std::thread::scope(|scope| {
        for (part, names) in names(10_000).chunks(1250).enumerate() {
            let items: Value = names.iter().cloned().map(binding).collect();
            let file = admin.server.dir.path().join(format!("bindings-{part}.json"));
            std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()).unwrap();
            scope.spawn(move || admin.server.kubectl(&["create", "--validate=false", "-f", &file.to_string_lossy()]));
        }
    });
}

/// A webhook for ConfigMaps with the label `slow` that never responds.
fn add_silent_webhook(admin: &Client) {
    let silent = serve(&admin.server.host, None, None, |_| None);
    let hook = json!({"name": "slow.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": format!("https://{}/", silent.address), "caBundle": silent.ca_bundle},
        "objectSelector": {"matchLabels": {"slow": "yes"}},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]}]});
    let configuration = json!({"metadata": {"name": "slow"}, "webhooks": [hook]});
    admin.post("/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations", &configuration).accepted();
}

/// A pod with 9 MB of logs, and five streams of them that are not read.
fn unread_logs(tenant: &Client) -> Vec<Background> {
    let server = tenant.server;
    let text = ("x".repeat(999) + "\n").repeat(1000);
    tenant.post(&format!("{CORE}/configmaps"), &json!({"metadata": {"name": "text"}, "data": {"a": text}})).accepted();
    let args: Vec<&str> = std::iter::once("cat").chain(["/v/a"; 9]).collect();
    let container =
        json!({"name": "c", "image": IMAGE, "args": args, "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let pod = json!({"metadata": {"name": "logs"}, "spec": {"containers": [container], "restartPolicy": "Never",
        "volumes": [{"name": "v", "configMap": {"name": "text"}}]}});
    tenant.post(&format!("{CORE}/pods"), &pod).accepted();
    server.kubectl(&["wait", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=120s", "pod/logs"]);
    let follow = |_| server.kubectl_command(&["logs", "-f", "logs"]).stdout(Stdio::piped()).spawn().unwrap();
    (0..5).map(follow).map(Background).collect()
}

/// Objects that are expensive for the kubelet and for a controller.
fn add_workloads(tenant: &Client) {
    let data: Value = names(20_000).into_iter().map(|key| (key, "x".repeat(30))).collect();
    tenant.post(&format!("{CORE}/configmaps"), &json!({"metadata": {"name": "env"}, "data": data})).accepted();
    let sources = names(250).into_iter().map(|prefix| json!({"prefix": prefix, "configMapRef": {"name": "env"}}));
    let container = json!({"name": "c", "image": IMAGE, "envFrom": sources.collect::<Value>()});
    let pod = json!({"metadata": {"name": "env"}, "spec": {"containers": [container]}});
    tenant.post(&format!("{CORE}/pods"), &pod).accepted();
    tenant.server.kubectl(&["create", "quota", "none", "--hard=pods=0"]);
    let used = || tenant.server.kubectl(&["get", "quota", "none", "-o", "jsonpath={.status.used.pods}"]);
    assert_eventually!(60, "the quota's status", if used().is_empty() { Err(String::new()) } else { Ok(()) });
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": IMAGE}]}});
    let set = json!({"metadata": {"name": "huge"}, "spec": {"replicas": 2_000_000_000, "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": {"a": "b"}}, "template": template}});
    tenant.post("/apis/apps/v1/namespaces/default/statefulsets", &set).accepted();
}

#[test]
#[ignore = "a benchmark: prints figures"]
fn the_administrators_latency_while_a_tenant_sends_expensive_inputs() {
    let server = Server::start(&[]);
    let admin = Client::administrator(&server);
    let tenant = admin.tenant("tenant", json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["create", "get"]}]));
    let memory = PeakMemory::watch(&server.data_dir());
    admin.define_nests();
    measure(&admin, "idle", 5);

    bind_many_times(&admin);
    add_silent_webhook(&admin);
    let _logs = unread_logs(&tenant);
    add_workloads(&tenant);
    let all = names(50);
    let rule = json!({"apiGroups": all, "resources": all, "verbs": all, "resourceNames": all});
    let slow = json!({"metadata": {"name": "slow", "labels": {"slow": "yes"}}, "data": {"a": "x".repeat(900_000)}});
    let head = r#""apiVersion":"example.com/v1","kind":"Nest","metadata":{"name":"n"}"#;
    let repeated = [
        (1, format!("{RBAC}/roles"), json!({"metadata": {"name": "wide"}, "rules": [rule]}).to_string()),
        (1, format!("{CORE}/configmaps"), with_controllers(2000).to_string()),
        (1, NESTS.to_owned(), format!(r#"{{{head},"spec":{}}}"#, nested(124))),
        (12, format!("{CORE}/configmaps"), slow.to_string()),
    ];
    let (is_over, sent) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for (clients, path, body) in &repeated {
            for _ in 0..*clients {
                let (tenant, is_over, sent) = (&tenant, &is_over, &sent);
                scope.spawn(move || {
                    while !is_over.load(Ordering::Relaxed) {
                        assert!(tenant.send("POST", path, JSON, body).code >= 400);
                        sent.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        }
        // Joined by hand, so that the senders also stop after a failure.
        let measured = scope.spawn(|| measure(&admin, "under load", 20)).join();
        is_over.store(true, Ordering::Relaxed);
        measured.unwrap();
    });
    println!("{} requests of the tenant; peak memory {} MiB", sent.into_inner(), memory.mebibytes());
}
