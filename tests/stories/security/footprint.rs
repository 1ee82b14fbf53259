//! What controllers derive in one namespace is bounded.

use crate::assert_eventually;
use crate::cluster::hosts::Cluster;
use crate::harness::Server;
use http::Method;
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
fn finished_pods_make_room_for_a_tenant_on_a_follower_and_for_controllers() {
    let cluster = Cluster::of(2, 0, &["--disable-agent"]);
    let follower = 1 - cluster.wait_leader();
    let kubectl = |line: &str| cluster.kubectl(follower, &line.split(' ').collect::<Vec<_>>());
    kubectl("-n kube-system create cm coracle-namespace-limits --from-literal=default=4Mi").unwrap();
    kubectl("create rolebinding ann --clusterrole=edit --user=ann").unwrap();
    assert_eventually!(60, "the tenant can create pods", kubectl("--as=ann run p --image=i --dry-run=server"));
    // Each pod weighs 290 kB, so 14 fit.
    let filler = "x".repeat(120_000);
    let pods = || kubectl("get pods -oname").unwrap();
    for number in 0..17 {
        let name = format!("done-{number}");
        kubectl(&format!("--as=ann run {name} --image=i --annotations=a={filler}")).unwrap();
        kubectl(&format!(r#"patch pod {name} --subresource=status -p {{"status":{{"phase":"Succeeded"}}}}"#)).unwrap();
    }
    assert_eq!(pods().lines().count(), 14);
    assert!(!pods().contains("done-2"));

    let template = json!({"metadata": {"annotations": {"a": filler}},
        "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}});
    let job = json!({"metadata": {"name": "next"}, "spec": {"parallelism": 4, "template": template}});
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    assert_eq!(cluster.call(follower, Method::POST, jobs, Some(&job)).unwrap().0, 201);
    assert_eventually!(120, "the Job has its pods", {
        let pods = pods();
        if pods.matches("next-").count() == 4 { Ok(()) } else { Err(pods) }
    });
    assert!(!pods().contains("done-3"));
    assert!(pods().contains("done-16"));
    assert_eventually!(60, "an event gives the reason", {
        let events = kubectl("get events")?;
        assert!(!events.contains("has reached its limit"), "{events}");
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
