//! What controllers derive in one namespace is bounded.

use crate::assert_eventually;
use crate::harness::Server;
use serde_json::json;

/// A pod for which the controller creates `count` claims of 50 kB.
fn pod(namespace: &str, count: usize) -> String {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let template = json!({"apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaimTemplate",
        "metadata": {"namespace": namespace, "name": "t"},
        "spec": {"metadata": {"annotations": {"a": "x".repeat(25_000)}}, "spec": {}}});
    let claims: Vec<_> =
        (0..count).map(|n| json!({"name": format!("c{n}"), "resourceClaimTemplateName": "t"})).collect();
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": namespace, "name": "p"}, "spec": {
        "containers": [{"name": "c", "image": "coracle.local/hello"}], "resourceClaims": claims,
        "volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}}]}});
    json!({"apiVersion": "v1", "kind": "List", "items": [template, pod]}).to_string()
}

#[test]
fn controllers_stop_at_the_limit_of_a_namespace_report_it_and_continue_when_it_is_raised() {
    let server = Server::start(&["--disable-agent"]);
    let limit = |limit: &str| {
        let metadata = json!({"namespace": "kube-system", "name": "coracle-namespace-limits"});
        server.apply(
            &json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"team": limit}})
                .to_string(),
        )
    };
    let count = |namespace: &str, kind: &str| server.kubectl(&["-n", namespace, "get", kind, "-oname"]).lines().count();
    let has = |namespace: &str, kind: &str, wanted: usize| match count(namespace, kind) {
        found if found == wanted => Ok(()),
        found => Err(format!("{found} {kind}")),
    };
    limit("4Mi");
    server.kubectl(&["create", "namespace", "team"]);
    assert_eventually!(60, "the pod is created", server.apply_try(&pod("team", 30)));
    let message = "namespace team has reached its limit of 1 MiB for resourceclaims";
    assert_eventually!(60, "the pod has an event", {
        let events = server.kubectl(&["-n", "team", "get", "events", "--field-selector=reason=NamespaceFull"]);
        if events.contains(message) { Ok(()) } else { Err(events) }
    });
    assert!(count("team", "resourceclaims") <= 20);
    let mut status = server.host.command(crate::harness::binary());
    let status = status.args(["status", "--data-dir"]).arg(server.data_dir()).output().unwrap();
    assert!(String::from_utf8_lossy(&status.stdout).contains(message), "{status:?}");

    server.apply(&pod("default", 30));
    assert_eventually!(60, "another namespace is served", has("default", "resourceclaims", 30));
    assert_eventually!(60, "another kind is served", has("team", "pvc", 1));
    limit("1Gi");
    assert_eventually!(120, "the controller continues", has("team", "resourceclaims", 30));
}

#[test]
fn finished_pods_make_room_for_the_pods_of_controllers() {
    let server = Server::start(&["--disable-agent"]);
    server.kubectl(&["-n", "kube-system", "create", "cm", "coracle-namespace-limits", "--from-literal=default=4Mi"]);
    // With the copy that `kubectl apply` adds, each weighs 210 kB; controllers stop at 2 MiB.
    for name in (0..12).map(|n| format!("done-{n}")) {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [{"name": "c", "image": "i"}]},
            "metadata": {"name": name, "annotations": {"a": "x".repeat(50_000)}}});
        assert_eventually!(60, "the pod is created", server.apply_try(&pod.to_string()));
        server.kubectl(&["patch", "pod", &name, "--subresource=status", "-p", r#"{"status":{"phase":"Succeeded"}}"#]);
    }
    let template = json!({"metadata": {"annotations": {"a": "x".repeat(50_000)}},
        "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "next"},
        "spec": {"parallelism": 10, "template": template}});
    server.apply(&job.to_string());
    let pods = || server.kubectl(&["get", "pods", "-oname"]);
    assert_eventually!(120, "the Job has its pods", {
        let pods = pods();
        if pods.matches("next-").count() == 10 { Ok(()) } else { Err(pods) }
    });
    assert!(!pods().contains("done-0") && pods().contains("done-11"));
    assert_eventually!(60, "an event gives the reason", {
        let events = server.kubectl(&["get", "events"]);
        if events.contains("NamespaceNearlyFull") { Ok(()) } else { Err(events) }
    });
}

#[test]
fn the_administrator_sets_the_memory_share_of_a_node() {
    let server = Server::start(&["--namespace-memory-share=1Mi"]);
    let copies = (0..20).map(|n| json!({"name": format!("V{n}"), "value": "$(A)"}));
    let env: Vec<_> = [json!({"name": "A", "value": "x".repeat(70_000)})].into_iter().chain(copies).collect();
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"containers": [{"name": "c", "image": "coracle.local/hello", "env": env}]}});
    assert_eventually!(60, "the pod is created", server.apply_try(&pod.to_string()));
    assert_eventually!(60, "the status names the flag", {
        let status = server.kubectl(&["get", "pod", "p", "-ojsonpath={.status.containerStatuses}"]);
        if status.contains("(--namespace-memory-share) exceed the limit of 1 MiB") { Ok(()) } else { Err(status) }
    });
}
