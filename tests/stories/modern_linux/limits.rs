//! What only cgroup v2 does for a container: swap, killing it as a whole, and runc's scale of weights.

use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use super::require_guest;
use crate::assert_eventually;
use crate::cgroups::{file, read, resize, run_pod};
use crate::harness::{Server, run};
use crate::storage::import_shell;

/// Keeps 48 MiB in a buffer, which exceeds the limit of the containers here.
const FILL: [&str; 6] = ["/bin/busybox", "dd", "if=/dev/zero", "of=/dev/null", "bs=48M", "count=1"];

/// A swap area of 4 GiB in compressed memory.
struct Zram(String);

impl Zram {
    fn turn_on() -> Zram {
        run(Command::new("modprobe").arg("zram"));
        let device = run(Command::new("zramctl").args(["--find", "--size", "4G"])).stdout;
        let zram = Zram(String::from_utf8(device).unwrap().trim().to_owned());
        run(Command::new("mkswap").arg(&zram.0));
        run(Command::new("swapon").arg(&zram.0));
        zram
    }
}

impl Drop for Zram {
    fn drop(&mut self) {
        let _ = Command::new("swapoff").arg(&self.0).status();
        let _ = Command::new("zramctl").args(["--reset", &self.0]).status();
    }
}

fn field(server: &Server, object: &str, template: &str) -> String {
    server.kubectl(&["get", object, &format!("-ojsonpath={template}")])
}

fn await_field(server: &Server, object: &str, template: &str, wanted: &str) {
    assert_eventually!(120, format!("{object} shows {wanted:?}"), {
        let shown = field(server, object, template);
        if shown == wanted { Ok(()) } else { Err(shown) }
    });
}

/// A file of the container of a Burstable pod.
fn container_file(server: &Server, pod: &str, name: &str) -> PathBuf {
    let path = field(server, &format!("pod/{pod}"), "pod{.metadata.uid}/{.status.containerStatuses[0].containerID}");
    file(server, &format!("kubepods/burstable/{}", path.replace("coracle://", "")), name)
}

fn fill(server: &Server, pod: &str) -> Result<String, String> {
    server.kubectl_try(&[&["exec", pod, "--"][..], &FILL[..]].concat())
}

fn small() -> Value {
    json!({"requests": {"memory": "30Mi"}, "limits": {"memory": "48Mi"}})
}

#[test]
#[ignore = "needs cgroup v2"]
fn only_burstable_containers_swap_and_only_under_limited_swap() {
    require_guest();
    let mut server = Server::start(&[]);
    import_shell(&server);
    let zram = Zram::turn_on();
    let swap = coracle_runtime::swap::capacity();
    run_pod(&server, "before", "shell:1", &small());
    assert_eq!(read(container_file(&server, "before", "memory.swap.max")), "0");
    fill(&server, "before").unwrap_err();
    await_field(&server, "node/n1", "{.status.nodeInfo.swap.capacity}", &swap.to_string());

    server.restart_with(&["--memory-swap=LimitedSwap"]);
    run_pod(&server, "swapping", "shell:1", &small());
    run_pod(&server, "fixed", "shell:1", &json!({"limits": {"memory": "48Mi"}}));
    assert_eq!(read(container_file(&server, "fixed", "memory.swap.max")), "0");
    let memory = coracle_kubelet::node::Machine::read_capacity(server.dir.path()).memory;
    let pages = |mebibytes: i64| (((mebibytes << 20) * swap / memory) >> 12 << 12).to_string();
    let limit = container_file(&server, "swapping", "memory.swap.max");
    assert_eq!(read(limit.clone()), pages(30));
    fill(&server, "swapping").unwrap();
    let metrics = server.kubectl(&["get", "--raw", "/api/v1/nodes/n1/proxy/metrics/resource"]);
    let series =
        format!(r#"container_swap_limit_bytes{{container="c",namespace="default",pod="swapping"}} {} "#, pages(30));
    assert!(metrics.contains(&series), "{metrics}");

    resize(&server, "swapping", &json!({"memory": "40Mi"}));
    assert_eventually!(60, "the limit follows the request", {
        let present = read(limit.clone());
        if present == pages(40) { Ok(()) } else { Err(present) }
    });

    drop(zram);
    await_field(&server, "node/n1", "{.status.nodeInfo.swap}", "");
    assert_eventually!(60, "the finding", {
        let status = server.coracle(&["status"]);
        if status.contains("the machine has no swap") { Ok(()) } else { Err(status) }
    });
}

#[test]
#[ignore = "needs cgroup v2"]
fn a_container_is_killed_as_a_whole_unless_single_processes_are_chosen() {
    require_guest();
    let mut server = Server::start(&[]);
    import_shell(&server);
    run_pod(&server, "whole", "shell:1", &small());
    fill(&server, "whole").unwrap_err();
    await_field(&server, "pod/whole", "{.status.containerStatuses[0].lastState.terminated.reason}", "OOMKilled");

    server.restart_with(&["--single-process-oom-kill"]);
    run_pod(&server, "single", "shell:1", &small());
    let refusal = fill(&server, "single").unwrap_err();
    assert!(refusal.contains("exit code 137"), "{refusal}");
    let events = read(container_file(&server, "single", "memory.events"));
    assert!(events.contains("oom_kill 1\n"), "{events}");
    server.kubectl(&["exec", "single", "--", "echo"]);
    assert_eq!(field(&server, "pod/single", "{.status.containerStatuses[0].restartCount}"), "0");
}

#[test]
#[ignore = "needs cgroup v2"]
fn a_container_has_its_quota_and_the_weight_that_runc_gives_also_after_an_upgrade() {
    require_guest();
    let mut server = Server::start(&[]);
    import_shell(&server);
    run_pod(&server, "web", "shell:1", &json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1500m"}}));
    for name in ["cpu.max", "../cpu.max"] {
        assert_eq!(read(container_file(&server, "web", name)), "150000 100000", "{name}");
    }
    let weight = container_file(&server, "web", "cpu.weight");
    assert_eq!(read(weight.clone()), "100");
    assert_eq!(read(container_file(&server, "web", "../cpu.weight")), "39");

    // The previous release gives a container the weight of its pod.
    server.stop();
    std::fs::write(&weight, "39").unwrap();
    server.start_again();
    assert_eventually!(60, "the container is adopted", {
        let present = read(weight.clone());
        if present == "100" { Ok(()) } else { Err(present) }
    });
}
