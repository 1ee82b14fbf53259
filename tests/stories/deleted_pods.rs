//! The logs of deleted pods: who reads them, and when they go.

use std::path::PathBuf;
use std::time::Duration;

use coracle_common::deleted_pods::List;
use serde_json::json;

use crate::assert_eventually;
use crate::harness::{Server, binary, run};
use crate::image::ImageFiles;

const SHELL: &str = "example.com/shell:1";

fn kubectl(server: &Server, line: &str) -> String {
    server.kubectl(&line.split(' ').collect::<Vec<_>>())
}

fn command(server: &Server, line: &str) -> String {
    server.coracle(&format!("deleted-pods {line}").split(' ').collect::<Vec<_>>())
}

fn folder(server: &Server) -> PathBuf {
    server.data_dir().join("agent/deleted-pods")
}

fn add_namespace(server: &Server, name: &str) {
    kubectl(server, &format!("create namespace {name}"));
    kubectl(server, &format!("-n {name} wait --for=create --timeout=60s serviceaccount/default"));
}

/// Runs a pod that prints `text`, until it has ended.
fn run_pod(server: &Server, namespace: &str, name: &str, text: &str) {
    let arguments =
        ["-n", namespace, "run", name, "--image=coracle.local/hello", "--restart=Never", "--", "echo", text];
    server.kubectl(&arguments);
    kubectl(
        server,
        &format!("-n {namespace} wait pod/{name} --for=jsonpath={{.status.phase}}=Succeeded --timeout=120s"),
    );
}

fn list(server: &Server, namespace: &str) -> Result<List, String> {
    let text = command(server, &format!("list -n {namespace} -o json"));
    serde_json::from_str(&text).map_err(|_| text)
}

fn names(server: &Server, namespace: &str) -> Result<Vec<String>, String> {
    Ok(list(server, namespace)?.items.into_iter().map(|pod| pod.name).collect())
}

fn is_listed(server: &Server, namespace: &str, name: &str) {
    assert_eventually!(60, format!("{name} is listed"), {
        let names = names(server, namespace)?;
        names.iter().any(|found| found == name).then_some(()).ok_or(format!("{names:?}"))
    });
}

fn run_and_delete(server: &Server, namespace: &str, name: &str, text: &str) {
    run_pod(server, namespace, name, text);
    kubectl(server, &format!("-n {namespace} delete pod {name}"));
    is_listed(server, namespace, name);
}

fn is_empty(path: PathBuf) {
    assert_eventually!(120, format!("{} is empty", path.display()), {
        let first = std::fs::read_dir(&path).into_iter().flatten().flatten().next();
        first.map_or(Ok(()), |entry| Err(entry.path().display().to_string()))
    });
}

#[test]
fn the_last_runs_of_a_replaced_pod_are_read_until_the_node_is_told_to_keep_none() {
    let mut server = Server::start(&[]);
    add_namespace(&server, "shop");
    ImageFiles::shell(&server, "shell", &["sh", "sleep"]).import(&server, SHELL, json!({}));
    let script = "if [ -e /v/ran ]; then trap 'echo stopping; exit 7' TERM; echo second; sleep 999 & wait; fi; \
                  echo >/v/ran; echo first; exit 3";
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    let container =
        json!({"name": "app", "image": SHELL, "command": ["/bin/sh", "-c", script], "volumeMounts": mounts});
    let pod = json!({"containers": [container], "volumes": [{"name": "v", "emptyDir": {}}]});
    let labels = json!({"app": "web"});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    let metadata = json!({"name": "web", "namespace": "shop"});
    server
        .apply(&json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec}).to_string());
    assert_eventually!(120, "the second run", {
        let log = server.kubectl_try(&["-n", "shop", "logs", "deployment/web"])?;
        (log == "second").then_some(()).ok_or(log)
    });
    let name = kubectl(&server, "-n shop get pods -o jsonpath={.items[0].metadata.name}");
    assert!(command(&server, &format!("logs {name} -n shop")).contains("`kubectl logs` reads pods that exist"));
    kubectl(&server, "-n shop delete deployment web");
    is_listed(&server, "shop", &name);

    let refusal = server.kubectl_try(&["get", "--raw", &format!("/api/v1/namespaces/shop/pods/{name}/log")]);
    assert!(refusal.unwrap_err().contains("NotFound"));
    is_empty(server.data_dir().join("agent/logs/pods"));
    let table = command(&server, "list deploy/web -n shop");
    let row: Vec<&str> = table.lines().nth(1).unwrap_or_default().split_whitespace().collect();
    assert_eq!(row[..2], [name.as_str(), "Deployment/web"], "{table}");
    assert_eq!(row[row.len() - 5..row.len() - 1], ["Error", "(7)", "1", "n1"], "{table}");
    assert!(command(&server, "list deploy/other -n shop").starts_with("No logs"));
    assert!(command(&server, "logs deployment/web -n shop").starts_with("second\nstopping\nUsing the pod web-"));

    server.kill9();
    server.start_again();
    is_listed(&server, "shop", &name);
    let logs = |options: &str| command(&server, &format!("logs {name} -n shop {options}"));
    assert_eq!(logs("--previous"), "first\n");
    assert_eq!(logs("--tail=1"), "stopping\n");
    assert!(logs("--timestamps").ends_with("Z stopping\n"));
    assert!(logs("-c other").contains("has no log; expected app"));

    server.restart_with(&["--deleted-pod-logs-size=0"]);
    is_empty(folder(&server));
    run_pod(&server, "shop", "later", "text");
    kubectl(&server, "-n shop delete pod later");
    is_empty(server.data_dir().join("agent/logs/pods"));
    assert!(!folder(&server).exists());
}

#[test]
fn deleted_pods_need_the_right_to_read_logs_and_go_with_their_namespace() {
    let server = Server::start(&[]);
    for namespace in ["shop", "bank"] {
        add_namespace(&server, namespace);
    }
    for (namespace, name) in [("shop", "web"), ("shop", "db"), ("bank", "vault")] {
        run_and_delete(&server, namespace, name, &format!("words of {name}"));
    }
    for (user, role) in [
        ("reader", "--verb=get --resource=pods/log"),
        ("named", "--verb=get --resource=pods/log --resource-name=web"),
        ("lister", "--verb=get,list --resource=pods"),
    ] {
        kubectl(&server, &format!("-n shop create role {user} {role}"));
        kubectl(&server, &format!("-n shop create rolebinding {user} --role={user} --user={user}"));
        let mut issue = server.host.command(binary());
        issue.args(["kubeconfig", "--user", user, "--data-dir"]).arg(server.data_dir());
        std::fs::write(server.dir.path().join(user), run(&mut issue).stdout).unwrap();
    }
    let as_user = |user: &str, line: &str| {
        let mut command = server.host.command(binary());
        command.arg("deleted-pods").args(line.split(' ')).arg("--kubeconfig").arg(server.dir.path().join(user));
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    };
    assert_eq!(as_user("reader", "logs db -n shop").unwrap(), "words of db\n");
    assert_eq!(as_user("named", "logs web -n shop").unwrap(), "words of web\n");
    for (user, line) in [
        ("reader", "logs vault -n bank"),
        ("named", "logs db -n shop"),
        ("named", "list -n shop"),
        ("lister", "list -n shop"),
    ] {
        assert!(as_user(user, line).unwrap_err().contains("cannot get resource \"pods/log\""), "{user}: {line}");
    }
    // The uid of another pod opens nothing under a name that the caller may read.
    let read = |namespace: &str, name: &str| {
        let uid = list(&server, namespace).unwrap().items.into_iter().find(|pod| pod.name == name).unwrap().uid;
        let path = format!("/coracle/deleted-pods/shop/web/log?node=n1&uid={uid}");
        server.kubectl_try(&["--as=named", "get", "--raw", &path])
    };
    assert_eq!(read("shop", "web").unwrap(), "words of web");
    assert!(read("shop", "db").unwrap_err().contains("NotFound"));
    assert!(read("bank", "vault").unwrap_err().contains("NotFound"));

    run_pod(&server, "shop", "last", "text");
    kubectl(&server, "delete namespace shop --timeout=120s");
    add_namespace(&server, "shop");
    assert_eq!(names(&server, "shop").unwrap(), [""; 0]);
    assert_eventually!(120, "only the other namespace has files", {
        let count = std::fs::read_dir(folder(&server)).unwrap().count();
        (count == 1).then_some(()).ok_or(count.to_string())
    });
    assert_eq!(command(&server, "logs vault -n bank"), "words of vault\n");
}

#[test]
fn a_link_in_place_of_the_folder_of_logs_is_reported_and_stops_no_pod() {
    let dir = tempfile::tempdir().unwrap();
    let (link, target) = (dir.path().join("pods"), dir.path().join("disk"));
    std::fs::create_dir(&target).unwrap();
    std::os::unix::fs::symlink(&target, &link).unwrap();
    let server = Server::start(&[&format!("--pod-logs-dir={}", link.display())]);
    add_namespace(&server, "shop");
    run_pod(&server, "shop", "job", "text");
    assert_eq!(kubectl(&server, "-n shop logs job"), "text");
    let entries = |folder: PathBuf| std::fs::read_dir(folder).unwrap().count();
    assert_eq!((entries(target.clone()), entries(server.data_dir().join("agent/logs/pods"))), (0, 1));

    assert_eventually!(60, "the status names the link", {
        let mut status = server.host.command(binary());
        let status = status.args(["status", "-o", "json", "--data-dir"]).arg(server.data_dir()).output().unwrap();
        let report = String::from_utf8(status.stdout).unwrap();
        let is_named = report.contains("\"pod-logs-dir\"") && report.contains(target.to_str().unwrap());
        is_named.then_some(()).ok_or(report)
    });
}

#[test]
fn a_namespace_that_deletes_many_pods_displaces_only_its_own_logs() {
    let server = Server::start(&["--deleted-pod-logs-size=128Ki"]);
    for namespace in ["quiet", "noisy"] {
        add_namespace(&server, namespace);
    }
    run_and_delete(&server, "quiet", "oldest", "text");
    // Each takes 40 KiB with its folder and its record, and the quiet pod 12 KiB.
    for name in ["a", "b", "c", "d"] {
        run_and_delete(&server, "noisy", name, &"x".repeat(30_000));
    }
    let mut noisy = names(&server, "noisy").unwrap();
    noisy.sort();
    assert_eq!(noisy, ["c", "d"]);
    assert_eq!(command(&server, "logs oldest -n quiet"), "text\n");
    assert_eq!(std::fs::read_dir(folder(&server)).unwrap().count(), 3);
}

#[test]
fn neither_a_kill_nor_a_broken_folder_keeps_a_pod_from_being_deleted() {
    let mut server = Server::start(&[]);
    add_namespace(&server, "shop");
    let pauses = [0, 10, 30, 100];
    for pause in pauses {
        let name = format!("killed-{pause}");
        run_pod(&server, "shop", &name, &name);
        kubectl(&server, &format!("-n shop delete pod {name} --wait=false"));
        std::thread::sleep(Duration::from_millis(pause));
        server.kill9();
        server.start_again();
        is_listed(&server, "shop", &name);
        assert_eq!(command(&server, &format!("logs {name} -n shop")), format!("{name}\n"));
    }
    is_empty(server.data_dir().join("agent/logs/pods"));
    assert_eq!(std::fs::read_dir(folder(&server)).unwrap().count(), pauses.len());

    std::fs::remove_dir_all(folder(&server)).unwrap();
    std::fs::write(folder(&server), "").unwrap();
    run_pod(&server, "shop", "lost", "text");
    kubectl(&server, "-n shop delete pod lost --timeout=60s");
    is_empty(server.data_dir().join("agent/logs/pods"));
    assert!(server.log().contains("failed to keep the logs of a deleted pod"));
}
