//! Other runtimes than the built-in one: OCI runtimes that a RuntimeClass names.
//! The ignored stories are slow; `tests/run runtimes` runs them.

mod containerd;
mod ids;
mod oci;

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use coracle_common::instance::Instance;
use serde_json::{Value, json};

use crate::assert_eventually;
use crate::environment::number;
use crate::harness::{Background, Server, run};

/// Serves the volume on port 8080, and leaves with code 7 on SIGTERM.
const WEB: &str = "trap 'exit 7' TERM; echo started; busybox httpd -p 8080 -h /v; while :; do busybox sleep 0.2; done";

/// A container of an image with busybox.
fn container(name: &str, image: &str, script: &str) -> Value {
    json!({"name": name, "image": image, "imagePullPolicy": "IfNotPresent", "command": ["/bin/busybox", "sh", "-c", script]})
}

fn create_pod(server: &Server, name: &str, spec: Value) {
    server.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
}

fn field(server: &Server, object: &str, template: &str) -> String {
    server.kubectl(&["get", object, "-o", &format!("jsonpath={template}")])
}

fn await_field(server: &Server, object: &str, template: &str, expected: &str) {
    assert_eventually!(120, format!("{template} of {object} is {expected:?}"), {
        let shown = server.kubectl_try(&["get", object, "-o", &format!("jsonpath={template}")])?;
        if shown.trim() == expected { Ok(()) } else { Err(format!("{shown}\n{}", server.kubectl(&["events"]))) }
    });
}

fn await_event(server: &Server, pod: &str, text: &str) {
    assert_eventually!(150, format!("the event {text:?}"), {
        let events = server.kubectl(&["events", &format!("--for=pod/{pod}")]);
        if events.contains(text) { Ok(()) } else { Err(events) }
    });
}

fn exec(server: &Server, pod: &str, script: &str) -> Result<String, String> {
    server.kubectl_try(&["exec", pod, "-c", "web", "--", "/bin/busybox", "sh", "-c", script])
}

/// What kubectl prints for this input.
fn converse(server: &Server, arguments: &[&str], input: &str) -> String {
    let mut child = server.kubectl_command(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap()
}

/// Starts a pod with an init container, a probe, a volume, a web server, and a container that reads its input.
fn start_workload(server: &Server, name: &str, image: &str, class: Option<&str>) {
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    let (mut init, mut web) = (container("init", image, "echo page > /v/index.html"), container("web", image, WEB));
    (init["volumeMounts"], web["volumeMounts"]) = (mounts.clone(), mounts);
    web["readinessProbe"] = json!({"exec": {"command": ["/bin/busybox", "true"]}, "timeoutSeconds": 10});
    web["securityContext"] = json!({"runAsUser": 1000, "runAsGroup": 2000, "readOnlyRootFilesystem": true});
    web["env"] = json!([{"name": "GREETING", "value": "hello"}]);
    let script = "trap exit TERM; while read line && [ $line != end ]; do echo got $line; done; echo bye; exit 3";
    let mut reader = container("reader", image, script);
    reader["stdin"] = json!(true);
    let spec = json!({"runtimeClassName": class, "terminationGracePeriodSeconds": 5, "initContainers": [init],
        "containers": [web, reader], "volumes": [{"name": "v", "emptyDir": {}}]});
    create_pod(server, name, spec);
}

/// Everything that a user does with that pod, also after the agent was killed.
/// Returns the last line that an attached client received before the container ended.
fn use_workload(server: &mut Server, name: &str) -> Option<String> {
    let pod = format!("pod/{name}");
    await_field(server, &pod, "{.status.containerStatuses[*].ready}", "true true");
    let (ip, id) =
        (field(server, &pod, "{.status.podIP}"), "{.status.containerStatuses[?(@.name=='web')].containerID}");
    let before = field(server, &pod, id);
    server.kill9();
    server.start_again();

    assert_eventually!(60, "logs", {
        let log = server.kubectl_try(&["logs", name, "-c", "web"])?;
        if log == "started" { Ok(()) } else { Err(log) }
    });
    let identity = "echo $GREETING $(busybox id -u) $(busybox id -g) $(busybox hostname)";
    assert_eq!(assert_eventually!(60, "exec", exec(server, name, identity)), format!("hello 1000 2000 {name}"));
    let refused = exec(server, name, "echo > /file || exit 4").unwrap_err();
    assert!(refused.contains("Read-only") && refused.ends_with("exit code 4"), "{refused}");
    assert_eq!(converse(server, &["exec", "-i", name, "-c", "web", "--", "/bin/busybox", "cat"], "input"), "input");
    let kubectl = format!("timeout --foreground 120 kubectl --kubeconfig {}", server.kubeconfig().display());
    // The command stays until its output has arrived, since crun prints what it has not yet copied at an exit as an error.
    let in_terminal =
        format!("{kubectl} exec -it {name} -c web -- /bin/busybox sh -c 'test -t 0 && echo terminal && read line'");
    let mut script = server.host.command("script");
    let output = script.args(["-qc", &in_terminal, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut script = output.unwrap();
    let (mut keys, mut shown) = (script.stdin.take().unwrap(), BufReader::new(script.stdout.take().unwrap()).lines());
    assert_eq!(shown.next().unwrap().unwrap().trim(), "terminal");
    keys.write_all(b"\n").unwrap();
    script.wait().unwrap();

    assert_eq!(server.fetch(&format!("http://{ip}:8080/"), false).as_deref(), Ok("page"));
    let mut forward = server.kubectl_command(&["port-forward", name, "18080:8080"]);
    let _forward = Background(forward.stdout(Stdio::null()).spawn().unwrap());
    assert_eq!(assert_eventually!(60, "port-forward", server.fetch("http://127.0.0.1:18080/", false)), "page");

    let summary = server.kubectl(&["get", "--raw", "/api/v1/nodes/n1/proxy/stats/summary"]);
    let summary: Value = serde_json::from_str(&summary).unwrap();
    let stats = summary["pods"].as_array().unwrap().iter().find(|pod| pod["podRef"]["name"] == name).unwrap();
    let used = |part: &Value| part["memory"]["workingSetBytes"].as_u64().unwrap();
    assert!(used(stats) > 0 && stats["containers"].as_array().unwrap().iter().map(used).sum::<u64>() > 0, "{stats}");

    let mut attach = server.kubectl_command(&["attach", "-qi", name, "-c", "reader"]);
    let mut attach = attach.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = attach.stdin.take().unwrap();
    // containerd passes input on before it has connected the output, so the first replies can be lost.
    let mut output = BufReader::new(attach.stdout.take().unwrap()).lines();
    let reply = std::thread::spawn(move || (output.next(), output));
    assert_eventually!(60, "a reply", {
        input.write_all(b"this\n").unwrap();
        reply.is_finished().then_some(()).ok_or("none yet".to_owned())
    });
    let (line, rest) = reply.join().unwrap();
    assert_eq!(line.unwrap().unwrap(), "got this");
    input.write_all(b"end\n").unwrap();
    let last_line = rest.map(Result::unwrap).last();
    attach.wait().unwrap();
    let restart =
        "{range .status.containerStatuses[?(@.name=='reader')]}{.restartCount} {.lastState.terminated.exitCode}{end}";
    await_field(server, &pod, restart, "1 3");
    assert_eq!(field(server, &pod, id), before, "the web server ran through it all");

    // The finalizer keeps the final status readable.
    server.kubectl(&["patch", &pod, "-p", r#"{"metadata":{"finalizers":["example.com/keep"]}}"#]);
    server.kubectl(&["delete", &pod, "--wait=false"]);
    await_field(server, &pod, "{.status.containerStatuses[?(@.name=='web')].state.terminated.exitCode}", "7");
    server.kubectl(&["patch", &pod, "-p", r#"{"metadata":{"finalizers":null}}"#]);
    last_line
}

/// Waits until no address, link, mount, cgroup or shim of any pod is left.
fn await_no_remains(server: &Server) {
    let instance = Instance::of(&server.data_dir());
    let lines = |command: &mut Command| String::from_utf8(command.output().unwrap().stdout).unwrap();
    let (name, run_dir) = (instance.scoped_name(), instance.run_dir());
    assert_eventually!(180, "nothing of the pods is left", {
        let cgroups = lines(Command::new("find").args([
            "/sys/fs/cgroup",
            "-maxdepth",
            "5",
            "-path",
            &format!("*/{name}/*/pod*"),
        ]));
        let links = lines(server.host.command("ip").args(["-br", "link", "show", "type", "veth"]));
        let mounts = std::fs::read_to_string("/proc/thread-self/mounts").unwrap();
        let pods = run_dir.join("pods").display().to_string();
        let files = [run_dir.join("pods"), server.data_dir().join("agent/ipam")];
        let files =
            lines(Command::new("find").args(files).args(["-mindepth", "1", "-regex", ".*/[0-9a-f-]+\\(.json\\)?"]));
        let shims = std::fs::read_dir("/proc").unwrap().flatten().filter_map(|process| {
            let folder = std::fs::read_link(process.path().join("cwd")).ok()?;
            folder.to_str()?.starts_with(&pods).then(|| process.path().display().to_string())
        });
        let mut left: Vec<String> = shims.collect();
        let links = links.lines().filter(|link| !["eth0@", "cos-", "cot-"].iter().any(|own| link.starts_with(own)));
        let mounts = mounts.lines().filter(|mount| mount.contains(&pods));
        left.extend(cgroups.lines().chain(files.lines()).chain(links).chain(mounts).map(str::to_owned));
        if left.is_empty() { Ok(()) } else { Err(left.join("\n")) }
    });
}

/// Kills the agent `KILLS` times while it starts and stops a pod of each class, and checks that it recovers without a leak.
fn survive_kills(server: &mut Server, image: &str, classes: &[Option<&str>]) {
    let create = |server: &Server, round: u32| {
        for (index, class) in classes.iter().enumerate() {
            let containers = [container("web", image, "trap exit TERM; while :; do busybox sleep 0.2; done")];
            let spec = json!({"runtimeClassName": class, "terminationGracePeriodSeconds": 1, "containers": containers});
            create_pod(server, &format!("p{round}-{index}"), spec);
        }
    };
    let kills = number("KILLS", 50);
    for round in 1..=kills {
        server.kubectl(&["delete", "pods", "--all", "--wait=false"]);
        create(server, round);
        std::thread::sleep(Duration::from_millis(rand::random_range(0..1200)));
        server.kill9();
        server.start_again();
    }
    for index in 0..classes.len() {
        let pod = format!("p{kills}-{index}");
        assert_eq!(assert_eventually!(180, format!("{pod} runs"), exec(server, &pod, "echo runs")), "runs");
    }
    server.kubectl(&["delete", "pods", "--all", "--timeout=240s"]);
    await_no_remains(server);
}

/// Writes an executable script.
fn write_script(path: &std::path::Path, body: &str) -> String {
    std::fs::write(path, format!("#!/bin/sh\n{body}\n")).unwrap();
    run(Command::new("chmod").arg("755").arg(path));
    path.display().to_string()
}
