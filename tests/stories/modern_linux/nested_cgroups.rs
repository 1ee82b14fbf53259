//! A container that manages cgroups below its own, as systemd and BuildKit do.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::require_guest;
use crate::assert_eventually;
use crate::harness::Server;
use crate::storage::import_shell;

/// Moves to `init`, enables the memory controller, and leaves a frozen process two levels down.
const NEST: &str = r#"set -e
cd "/sys/fs/cgroup$(busybox cut -d: -f3 /proc/self/cgroup)"
busybox mkdir -p init jobs/one
echo 1 >init/cgroup.procs
until echo +memory >cgroup.subtree_control; do sleep 1; done
sleep 1000000 &
echo $! >jobs/one/cgroup.procs
echo 1 >jobs/cgroup.freeze
echo "$PWD" >/out/cgroup
exec sleep 1000000"#;

fn pod(out: &Path) -> Value {
    let exec = |script: &str| json!({"exec": {"command": ["sh", "-c", script]}});
    let mut probe = exec("test -s /out/cgroup");
    probe["periodSeconds"] = json!(1);
    probe["timeoutSeconds"] = json!(60);
    let container = json!({
        "name": "c", "image": "shell:1", "command": ["sh", "-c", NEST],
        "securityContext": {"privileged": true},
        "resources": {"limits": {"memory": "64Mi"}},
        "readinessProbe": probe,
        "lifecycle": {"preStop": exec("echo ran >/out/hook")},
        "volumeMounts": [{"name": "out", "mountPath": "/out"}],
    });
    let volume = json!({"name": "out", "hostPath": {"path": out, "type": "DirectoryOrCreate"}});
    let spec = json!({"terminationGracePeriodSeconds": 10, "containers": [container], "volumes": [volume]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "builder"}, "spec": spec})
}

#[test]
#[ignore = "needs cgroup v2: run it with tests/uml/run"]
fn a_pod_that_nests_cgroups_is_probed_entered_measured_resized_and_removed() {
    require_guest();
    let mut server = Server::start(&[]);
    import_shell(&server);
    let out = server.dir.path().join("out");
    assert_eventually!(60, "the pod is accepted", server.apply_try(&pod(&out).to_string()));
    server.kubectl(&["wait", "pod/builder", "--for=condition=Ready", "--timeout=120s"]);
    let cgroup = fs::read_to_string(out.join("cgroup")).unwrap();
    let cgroup = Path::new(cgroup.trim());

    // A server that adopts the container finds its first process, too.
    server.restart_with(&[]);
    let command = ["exec", "builder", "--", "cat", "/proc/self/cgroup"];
    let joined = assert_eventually!(60, "a command", server.kubectl_try(&command));
    assert_eq!(Path::new(&joined.replace("0::", "/sys/fs/cgroup")), cgroup.join("init"));

    assert_eventually!(60, "the statistics count both nested processes", {
        let summary = server.kubectl_try(&["get", "--raw", "/api/v1/nodes/n1/proxy/stats/summary"])?;
        let summary: Value = serde_json::from_str(&summary).unwrap();
        let pods = summary["pods"].as_array().ok_or("no pods")?;
        let pod = pods.iter().find(|pod| pod["podRef"]["name"] == "builder").ok_or("not listed")?;
        let has_memory = pod["containers"][0]["memory"]["workingSetBytes"].as_u64() > Some(0);
        let has_processes = pod["process_stats"]["process_count"].as_u64() >= Some(2);
        if has_memory && has_processes { Ok(()) } else { Err(pod.to_string()) }
    });

    let larger = json!({"spec": {"containers": [{"name": "c", "resources": {"limits": {"memory": "128Mi"}}}]}});
    server.kubectl(&["patch", "pod/builder", "--subresource=resize", "--patch", &larger.to_string()]);
    assert_eventually!(60, "the new limit", {
        let limit = fs::read_to_string(cgroup.join("memory.max")).unwrap();
        if limit.trim() == (128 << 20).to_string() { Ok(()) } else { Err(limit) }
    });

    server.kubectl(&["delete", "pod/builder", "--timeout=120s"]);
    assert_eq!(fs::read_to_string(out.join("hook")).unwrap(), "ran\n");
    assert_eventually!(60, "the pod's cgroup is removed", {
        if cgroup.parent().unwrap().exists() { Err("it exists".to_owned()) } else { Ok(()) }
    });
}
