//! A server that dies while it pulls, unpacks, mounts, starts and stops leaves nothing behind once it runs again.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use coracle_common::instance::Instance;

use crate::assert_eventually;
use crate::harness::{Server, binary, eventually};
use crate::registry::Registry;

/// Between them the pods need everything that a node makes: layers, mounts of each kind, addresses, ports, folders of claims.
fn pods(registry: &str) -> String {
    let pod = |name: &str, image: u32, volumes: &str, mounts: &str, port: &str| {
        format!(
            "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: leaks}}}}\nspec:\n  \
             terminationGracePeriodSeconds: 0\n  volumes: [{volumes}]\n  containers:\n  - name: c\n    \
             image: {registry}/app{image}:1\n    ports: [{port}]\n    volumeMounts: [{mounts}]\n"
        )
    };
    let claim = "{name: v, ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}}}";
    [
        pod("memory", 0, "{name: v, emptyDir: {medium: Memory}}", "{name: v, mountPath: /v}", ""),
        pod("sub", 1, "{name: v, configMap: {name: kube-root-ca.crt}}", "{name: v, mountPath: /ca, subPath: ca.crt}", ""),
        pod("claim", 2, claim, "{name: v, mountPath: /v}", "{containerPort: 80, hostPort: 8099}"),
        "---\napiVersion: v1\nkind: Service\nmetadata: {name: leaks}\nspec: {selector: {app: leaks}, ports: [{port: 80}]}\n".to_owned(),
    ]
    .concat()
}

/// Everything that the instance has on the machine.
pub fn footprint(server: &Server) -> BTreeSet<String> {
    let data = server.data_dir().canonicalize().unwrap();
    let instance = Instance::of(&data);
    let mut found = BTreeSet::new();
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(4)).map(Path::new);
    let ours = points.filter(|point| point.starts_with(&data) || point.starts_with(instance.run_dir()));
    found.extend(ours.map(|point| format!("mount {}", point.display())));
    let mut list = |what: &str, command: &mut Command, wanted: &dyn Fn(&str) -> bool| {
        // Things go while they are listed.
        let output = command.output().unwrap().stdout;
        let lines = String::from_utf8_lossy(&output).into_owned();
        // As a table's owner, nft may name a child of the server before its exec.
        let lines = lines.lines().filter_map(|line| line.split(" # progname ").next());
        found.extend(lines.filter(|line| wanted(line)).map(|line| format!("{what} {}", line.trim())));
    };
    let scope = instance.scoped_name();
    list("cgroup", Command::new("find").args(["/sys/fs/cgroup", "-type", "d"]), &|line| line.contains(&scope));
    let mut links = server.host.command("ip");
    list("link", links.args(["-o", "link"]), &|_| true);
    let mut rules = server.host.command("nft");
    list("rule", rules.args(["-s", "list", "ruleset"]), &|_| true);
    // The server's own state grows; layers have a check of their own.
    let agent = [data.join("agent"), data.join("storage"), instance.run_dir()];
    let mut files = Command::new("find");
    files.args(agent).args(["-path", "*/agent/store/*/*", "-prune", "-o"]);
    // The logs of deleted pods are kept on purpose, but a hidden folder among them is unfinished.
    files.args(["-path", "*/agent/deleted-pods/[!.]*", "-prune", "-o", "!", "-name", "deleted-pods", "-print"]);
    // These files first appear seconds after the start.
    let is_late = |line: &str| {
        line.contains("agent/address.json") || line.ends_with("agent/history") || line.ends_with("/room.sock")
    };
    // What was being written under a name that stays is replaced by the next write.
    list("file", &mut files, &|line| !line.ends_with("index.json.tmp") && !is_late(line));
    found
}

/// Unpacked layers that the image store does not know. It keeps those of an interrupted pull for a day.
fn forgotten_layers(server: &Server) -> Vec<String> {
    let store = server.data_dir().join("agent/store");
    let index = std::fs::read_to_string(store.join("index.json")).unwrap();
    let layers = std::fs::read_dir(store.join("layers")).unwrap().flatten();
    let names = layers.map(|layer| layer.file_name().into_string().unwrap());
    names.filter(|name| !index.contains(&format!("\"sha256:{name}"))).collect()
}

/// Waits until nothing is there that was not there before; what still is.
pub fn leaked(server: &Server, before: &BTreeSet<String>) -> Vec<String> {
    let mut left = Vec::new();
    let _ = eventually(Duration::from_secs(120), &mut || {
        left = footprint(server).difference(before).cloned().collect();
        if left.is_empty() { Ok(()) } else { Err(String::new()) }
    });
    left
}

fn clean_up(server: &Server, images: &[String]) {
    let names = ["pod/memory", "pod/sub", "pod/claim", "service/leaks"];
    server.kubectl(&[&["delete", "--ignore-not-found", "--timeout=60s"], &names[..]].concat());
    for image in images {
        // One that was not pulled is none to remove.
        let _ = Command::new(binary()).args(["images", "rm", image, "--data-dir"]).arg(server.data_dir()).output();
    }
}

#[test]
fn a_finished_pod_keeps_its_log_but_no_mount_and_no_launch_files() {
    let mut server = Server::start(&[]);
    server.kubectl(&["run", "box", "--image=coracle.local/hello", "--restart=Never", "--", "echo", "done"]);
    server.kubectl(&["wait", "pod/box", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=60s"]);
    assert_eventually!(60, "its bundle is trimmed", {
        let is_left = |it: &String| it.contains("/pods/") && (it.starts_with("mount ") || it.ends_with("config.json"));
        footprint(&server).into_iter().find(is_left).map_or(Ok(()), Err)
    });
    server.kill9();
    server.start_again();
    assert_eventually!(60, "its log is served", server.kubectl_try(&["logs", "box"]).map(drop));
    assert_eq!(server.kubectl(&["logs", "box"]), "done");
    server.kubectl(&["delete", "pod/box", "--timeout=60s"]);
}

#[test]
#[ignore = "minutes: LEAK_ROUNDS rounds, 200 by default"]
fn killed_at_any_moment_a_server_leaks_nothing() {
    let rounds: u32 = std::env::var("LEAK_ROUNDS").map_or(200, |text| text.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("registries.yaml");
    let mut server = Server::start(&["--private-registry", config.to_str().unwrap()]);
    let registry = Registry::start(&server.host, &dir.path().join("registry"), 5004, false);
    let images: Vec<String> = (0..3).map(|n| format!("{}/app{n}:1", registry.host)).collect();
    for n in 0..3 {
        registry.push(&server.host, &format!("app{n}"), "1", 20_000_000);
    }
    let pods = pods(&registry.host);
    let wait_ready = |server: &Server| {
        server.kubectl(&["wait", "pods", "-l", "app=leaks", "--for=condition=Ready", "--timeout=60s"])
    };
    let mut before = footprint(&server);
    server.apply(&pods);
    wait_ready(&server);
    clean_up(&server, &images);
    // What is made once and kept, such as folders, does not count.
    before.extend(leaked(&server, &before));
    let mut leaks = Vec::new();
    for round in 1..=rounds {
        server.apply(&pods);
        let stopping = rand::random_bool(0.4);
        if stopping {
            wait_ready(&server);
            server.kubectl(&["delete", "pods", "-l", "app=leaks", "--wait=false"]);
        }
        let pause = Duration::from_millis(rand::random_range(0..if stopping { 600 } else { 2500 }));
        std::thread::sleep(pause);
        server.kill9();
        server.start_again();
        clean_up(&server, &images);
        let left = leaked(&server, &before);
        if !left.is_empty() {
            let moment = if stopping { "deletion" } else { "creation" };
            println!("round {round}, killed {pause:?} after the {moment} of the pods: {left:#?}");
            before.extend(left.iter().cloned());
            leaks.extend(left);
        }
        if round % 10 == 0 {
            println!("{round} kills, {} things leaked", leaks.len());
        }
    }
    assert!(leaks.is_empty(), "{leaks:#?}");
    assert_eq!(forgotten_layers(&server), [""; 0]);
}
