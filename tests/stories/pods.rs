//! What the node does with pods beyond running them.

use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Server, run};
use crate::image::ImageFiles;
use crate::storage::import_shell;

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: slow}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: shell:1
    command: [sh, -c, 'sleep 1; echo > /ready; sleep 1000000']
    readinessProbe: {exec: {command: [cat, /ready]}, periodSeconds: 600, timeoutSeconds: 60}
---
apiVersion: v1
kind: Pod
metadata: {name: limited}
spec:
  terminationGracePeriodSeconds: 1
  resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {cpu: "1", memory: 64Mi}}
  containers: [{name: c, image: shell:1, command: [sleep, '1000000']}]
---
apiVersion: v1
kind: Pod
metadata: {name: greedy}
spec:
  restartPolicy: Never
  volumes: [{name: v, emptyDir: {sizeLimit: 10Mi}}]
  containers:
  - name: c
    image: shell:1
    command: [busybox, sh, -c, 'busybox dd if=/dev/zero of=/v/data bs=1M count=200; sleep 1000000']
    volumeMounts: [{name: v, mountPath: /v}]
"#;

#[test]
fn slow_starters_limited_greedy_and_static_pods_are_dealt_with() {
    let server = Server::start(&[]);
    import_shell(&server);
    server.apply(PODS);
    let manifest =
        "metadata: {name: file}\nspec: {containers: [{name: c, image: 'shell:1', command: [sleep, '1000000']}]}";
    std::fs::write(server.data_dir().join("agent/pod-manifests/file.yaml"), manifest).unwrap();

    // Long before the period of its probe has passed.
    server.kubectl(&["wait", "pod/slow", "--for=condition=Ready", "--timeout=60s"]);
    server.kubectl(&["wait", "pod/limited", "--for=condition=Ready", "--timeout=60s"]);
    server.kubectl(&["delete", "pod/limited", "--timeout=60s"]);

    let phase = |pod: &str| server.kubectl_try(&["get", "pod", pod, "-o", "jsonpath={.status.phase} {.status.reason}"]);
    assert_eventually!(60, "the static pod shows", {
        let phase = phase("file-n1")?;
        if phase == "Running" { Ok(()) } else { Err(phase) }
    });
    assert_eventually!(60, "the greedy pod is evicted", {
        let phase = phase("greedy")?;
        if phase == "Failed Evicted" { Ok(()) } else { Err(phase) }
    });
}

fn create_pod(server: &Server, name: &str, spec: Value) {
    server.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
}

/// Starts a pod whose container `c` sleeps and has these further fields.
fn start_sleeper(server: &Server, name: &str, mut container: Value) {
    (container["name"], container["image"], container["command"]) =
        (json!("c"), json!("shell:1"), json!(["sleep", "1000000"]));
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
    create_pod(server, name, spec);
    server.kubectl(&["wait", "pod", name, "--for=condition=Ready", "--timeout=60s"]);
}

fn resize(server: &Server, pod: &str, resources: Value) {
    let patch = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
    server.kubectl(&["patch", "pod", pod, "--subresource=resize", "-p", &patch.to_string()]);
}

#[test]
fn a_pod_grows_only_when_its_node_has_room_also_after_a_restart() {
    const CPU: &str = "{.status.containerStatuses[0].resources.requests.cpu} {.status.conditions[?(@.type=='PodResizePending')].reason}";
    let mut server = Server::start(&[]);
    import_shell(&server);
    for name in ["grows", "other"] {
        start_sleeper(&server, name, json!({"resources": {"requests": {"cpu": "100m"}}}));
    }
    let huge = r#"{"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "10000"}}}]}}"#;
    let refusal = server.kubectl_try(&["patch", "pod/grows", "--subresource=resize", "-p", huge]).unwrap_err();
    assert!(refusal.contains("node didn't have enough allocatable resources: cpu"), "{refusal}");

    server.restart_with(&[]);
    let all = server.kubectl(&["get", "node/n1", "-o", "jsonpath={.status.allocatable.cpu}"]);
    resize(&server, "grows", json!({"requests": {"cpu": all}}));
    server.wait_for_field("pod/grows", CPU, "100m Deferred");
    server.kubectl(&["delete", "pod/other"]);
    server.wait_for_field("pod/grows", CPU, &all);

    // What it gives back goes to others.
    resize(&server, "grows", json!({"requests": {"cpu": "100m"}}));
    start_sleeper(&server, "next", json!({"resources": {"requests": {"cpu": "100m"}}}));
}

#[test]
fn a_resize_restarts_a_container_only_when_its_policy_says_so() {
    const STATE: &str = "{.status.containerStatuses[0].restartCount} {.status.containerStatuses[0].ready} \
                         {.status.conditions[?(@.type=='PodResizeInProgress')].reason}";
    let server = Server::start(&[]);
    import_shell(&server);
    let resources = json!({"requests": {"cpu": "10m", "memory": "1Ki"}, "limits": {"cpu": "200m", "memory": "64Mi"}});
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    start_sleeper(&server, "restarts", json!({"resources": resources, "resizePolicy": policy}));
    resize(&server, "restarts", json!({"requests": {"memory": "2Mi"}, "limits": {"cpu": "400m"}}));
    server.wait_for_field("pod/restarts", STATE, "1 true");

    start_sleeper(&server, "stays", json!({"resources": resources}));
    resize(&server, "stays", json!({"limits": {"memory": "4Ki"}}));
    server.wait_for_field("pod/stays", STATE, "0 true Error");
    resize(&server, "stays", json!({"limits": {"memory": "32Mi"}}));
    server.wait_for_field("pod/stays", STATE, "0 true");
}

#[test]
fn a_container_without_limits_follows_the_resize_of_its_pod() {
    const STATE: &str = "{.status.resources.limits.memory} {.status.allocatedResources.memory} \
                         {.status.containerStatuses[0].restartCount} {.status.containerStatuses[0].ready}";
    const LIMIT: &str = "cat /sys/fs/cgroup/memory.max 2>/dev/null || cat /sys/fs/cgroup/memory/memory.limit_in_bytes";
    let server = Server::start(&[]);
    import_shell(&server);
    let sized = |memory: &str| json!({"requests": {"memory": memory}, "limits": {"memory": memory}});
    let spec = json!({"terminationGracePeriodSeconds": 1, "resources": sized("64Mi"),
        "containers": [{"name": "c", "image": "shell:1", "command": ["sleep", "1000000"]}]});
    create_pod(&server, "p", spec);
    server.wait_for_field("pod/p", STATE, "64Mi 64Mi 0 true");
    // The pod's cgroup must change before the container's when they grow, and after it when they shrink.
    for mebibytes in [128_u64, 32] {
        let memory = format!("{mebibytes}Mi");
        let patch = json!({"spec": {"resources": sized(&memory)}});
        server.kubectl(&["patch", "pod/p", "--subresource=resize", "-p", &patch.to_string()]);
        server.wait_for_field("pod/p", STATE, &format!("{memory} {memory} 0 true"));
        assert_eventually!(60, "the container has the limit", {
            let limit = server.kubectl_try(&["exec", "p", "--", "sh", "-c", LIMIT])?;
            if limit.trim() == (mebibytes << 20).to_string() { Ok(()) } else { Err(limit) }
        });
    }
}

#[test]
fn a_rule_runs_the_init_containers_again_on_the_same_volumes() {
    let server = Server::start(&[]);
    import_shell(&server);
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
    let script = "read runs < /v/runs; case $runs in x) exit 42;; esac; echo $runs";
    let spec = json!({"restartPolicy": "Never", "volumes": [{"name": "v", "emptyDir": {}}],
        "initContainers": [{"name": "count", "image": "shell:1", "volumeMounts": mounts,
            "command": ["sh", "-c", "runs=$(cat /v/runs); echo x$runs > /v/runs"]}],
        "containers": [{"name": "c", "image": "shell:1", "volumeMounts": mounts, "command": ["sh", "-c", script],
            "restartPolicy": "Never", "restartPolicyRules": [rule]}]});
    create_pod(&server, "p", spec);
    server.wait_for_field("pod/p", "{.status.phase} {.status.containerStatuses[0].restartCount}", "Succeeded 1");
    assert_eq!(server.kubectl(&["logs", "p", "-c", "c"]), "xx");
}

#[test]
fn a_node_under_pressure_says_so_removes_unused_images_and_evicts() {
    let mut server = Server::start(&[]);
    ImageFiles::shell(&server, "nightly", &["false"]).import(&server, "nightly:1", json!({}));
    server.kubectl(&["create", "cronjob", "report", "--image=nightly:1", "--schedule=0 0 29 2 *"]);
    for (signal, taint) in [
        ("memory.available", "memory"),
        ("pid.available", "pid"),
        ("nodefs.available", "disk"),
        ("nodefs.inodesFree", "disk"),
    ] {
        let name = signal.to_lowercase();
        import_shell(&server);
        ImageFiles::shell(&server, "unused", &["true"]).import(&server, "unused:1", json!({}));
        start_sleeper(&server, &name, json!({}));

        server.restart_with(&[&format!("--eviction-hard={signal}<1Pi")]);
        server.wait_for_field(&format!("pod/{name}"), "{.status.reason}", "Evicted");
        server.wait_for_field("node/n1", "{.spec.taints[*].key}", &format!("node.kubernetes.io/{taint}-pressure"));
        let (status, images) = (server.coracle(&["status"]), server.coracle(&["images", "ls"]));
        assert!(status.contains("node n1 is low on"), "{status}");
        assert_eq!(images.contains("unused"), taint != "disk", "{images}");
        assert!(images.contains("nightly"), "an imported image that a workload names is an only copy: {images}");
        server.restart_with(&[]);
    }
}

#[test]
fn attach_ends_with_its_input_and_leaves_the_container_running() {
    let server = Server::start(&[]);
    import_shell(&server);
    start_sleeper(&server, "p", json!({"stdin": true}));
    let mut attach = server.host.command("timeout");
    run(attach
        .args(["60", "kubectl", "attach", "-i", "p"])
        .env("KUBECONFIG", server.kubeconfig())
        .env("HOME", server.dir.path()));
    server.wait_for_field("pod/p", "{.status.containerStatuses[0].restartCount}", "0");
}

#[test]
fn variables_come_from_an_init_containers_file_and_the_pods_limits() {
    let server = Server::start(&[]);
    import_shell(&server);
    let variable = |key: &str| {
        let file = json!({"volumeName": "v", "path": "env", "key": key, "optional": true});
        json!({"name": key, "valueFrom": {"fileKeyRef": file}})
    };
    let spec = json!({"restartPolicy": "Never", "volumes": [{"name": "v", "emptyDir": {}}],
        "initContainers": [{"name": "write", "image": "shell:1", "command": ["sh", "-c", "echo \"A='from a file'\" > /v/env"],
            "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        "containers": [{"name": "c", "image": "shell:1", "command": ["sh", "-c", "echo $A ${B-unset} $LIMIT"],
            "env": [variable("A"), variable("B"), {"name": "LIMIT", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory"}}}]}],
        "resources": {"limits": {"memory": "64Mi"}}});
    create_pod(&server, "p", spec);
    server.wait_for_field("pod/p", "{.status.phase}", "Succeeded");
    assert_eq!(server.kubectl(&["logs", "p", "-c", "c"]), "from a file unset 67108864");
}

#[test]
fn a_pod_does_not_run_without_the_resources_or_devices_that_it_asks_for() {
    let server = Server::start(&[]);
    import_shell(&server);
    let create = |name: &str, mut spec: Value, cpu: &str| {
        spec["containers"] = json!([{"name": "c", "image": "shell:1", "command": ["sleep", "1000000"],
            "resources": {"requests": {"cpu": cpu}}}]);
        create_pod(&server, name, spec);
    };
    start_sleeper(&server, "first", json!({}));
    let all = server.kubectl(&["get", "node/n1", "-o=jsonpath={.status.allocatable.cpu}"]);
    create("greedy", json!({}), &all);
    server.wait_for_field("pod/greedy", "{.status.phase}", "Running");
    create("late", json!({"nodeName": "n1"}), "1m");
    server.wait_for_field("pod/late", "{.status.phase} {.status.reason}", "Failed OutOfcpu");
    // What the scheduler sees as free is free, although the containers are still being stopped.
    create("heir", json!({}), &all);
    server.kubectl(&["delete", "pod/greedy", "--force"]);
    server.wait_for_field("pod/heir", "{.status.phase}", "Running");
    let running = server.kubectl(&["get", "--raw", "/api/v1/nodes/n1/proxy/runningpods/"]);
    assert!(running.contains(r#""heir""#) && !running.contains(r#""late""#), "{running}");

    let claims = json!([{"name": "gpu", "resourceClaimName": "gpu"}]);
    create("waiting", json!({"resourceClaims": claims}), "0");
    server.wait_for_field("pod/waiting", "{.status.conditions[0].reason}", "Unschedulable");
    create("placed", json!({"resourceClaims": claims, "nodeName": "n1"}), "0");
    assert_eventually!(60, "the reason", {
        let events = server.kubectl(&["events", "--for=pod/placed"]);
        if events.contains("fetch ResourceClaim gpu") { Ok(()) } else { Err(events) }
    });
    server.wait_for_field("pod/placed", "{.status.phase}", "Pending");
}

#[test]
fn a_pod_that_asks_for_another_runtime_does_not_start() {
    let server = Server::start(&[]);
    import_shell(&server);
    for name in ["kata", "runc"] {
        let metadata = json!({"name": name});
        let class =
            json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": metadata, "handler": name});
        server.apply(&class.to_string());
        let spec = json!({"runtimeClassName": name, "restartPolicy": "Never",
            "volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}],
            "containers": [{"name": "c", "image": "shell:1", "command": ["stat", "-c", "%a", "/v"],
                "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]});
        create_pod(&server, name, spec);
    }
    server.wait_for_field("pod/runc", "{.status.phase}", "Succeeded");
    assert_eq!(server.kubectl(&["logs", "runc"]), "1777", "a volume in memory is sticky");
    assert_eventually!(60, "the reason", {
        let events = server.kubectl(&["events", "--for=pod/kata"]);
        if events.contains(r#"no runtime for "kata" is configured"#) { Ok(()) } else { Err(events) }
    });
    server.wait_for_field("pod/kata", "{.status.phase}", "Pending");
}

#[test]
fn an_extended_resource_in_a_nodes_capacity_can_be_requested_until_it_is_withdrawn() {
    let server = Server::start(&[]);
    import_shell(&server);
    server.kubectl(&["wait", "node/n1", "--for=create", "--timeout=60s"]);
    let advertise = |amount: Value| {
        let patch = json!({"status": {"capacity": {"example.com/dongle": amount}}}).to_string();
        server.kubectl(&["patch", "node/n1", "--subresource=status", "-p", &patch]);
    };
    advertise(json!("4"));
    start_sleeper(&server, "p", json!({"resources": {"limits": {"example.com/dongle": "3"}}}));
    advertise(Value::Null);
    server.wait_for_field("node/n1", r"{.status.allocatable.example\.com/dongle}", "");
}

#[test]
fn pods_that_were_promised_the_same_room_do_not_block_each_other() {
    let server = Server::start(&[]);
    import_shell(&server);
    start_sleeper(&server, "holder", json!({"ports": [{"containerPort": 80, "hostPort": 8080}]}));
    for name in ["a", "b"] {
        let container = json!({"name": "c", "image": "shell:1", "ports": [{"containerPort": 80, "hostPort": 8080}]});
        create_pod(&server, name, json!({"containers": [container]}));
        server.wait_for_field(&format!("pod/{name}"), "{.status.conditions[0].reason}", "Unschedulable");
        server.kubectl(&[
            "patch",
            "pod",
            name,
            "--subresource=status",
            "-p",
            r#"{"status": {"nominatedNodeName": "n1"}}"#,
        ]);
    }
    server.kubectl(&["delete", "pod/holder"]);
    server.wait_for_field("pods", "{.items[*].spec.nodeName}", "n1");
    server.wait_for_field("pods", "{.items[*].status.nominatedNodeName}", "");
}
