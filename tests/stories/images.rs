//! Images from real registries: secrets, mirrors, interrupted pulls, archives through a pipe.

use std::process::{Command, Stdio};

use crate::assert_eventually;
use crate::harness::{Server, binary, run};
use crate::registry::Registry;

/// A server whose `registries.yaml` lies in the folder.
fn server(dir: &tempfile::TempDir) -> Server {
    let file = dir.path().join("registries.yaml");
    Server::start(&["--private-registry", file.to_str().unwrap()])
}

fn pod(server: &Server, name: &str, image: &str, secret: &str) {
    let secrets =
        if secret.is_empty() { String::new() } else { format!("  imagePullSecrets: [{{ name: {secret} }}]\n") };
    server.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{ name: {name} }}\nspec:\n  terminationGracePeriodSeconds: 0\n{secrets}  \
         containers: [{{ name: c, image: \"{image}\" }}]\n"
    ));
}

fn wait_ready(server: &Server, name: &str) {
    server.kubectl(&["wait", "--for=condition=Ready", &format!("pod/{name}"), "--timeout=120s"]);
}

/// Reason and message of a container that does not start.
fn waiting(server: &Server, name: &str) -> String {
    let path = "jsonpath={.status.containerStatuses[0].state.waiting}";
    server.kubectl(&["get", "pod", name, "-o", path])
}

#[test]
fn a_private_image_is_for_pods_with_its_secret() {
    let dir = tempfile::tempdir().unwrap();
    let server = server(&dir);
    let registry = Registry::start(&server.host, &dir.path().join("registry"), 5000, true);
    registry.push(&server.host, "team/app", "1", 1000);
    let ca = dir.path().join("registry/ca.pem");
    let config = format!("configs:\n  {:?}: {{ tls: {{ ca_file: {:?} }} }}\n", registry.host, ca);
    std::fs::write(dir.path().join("registries.yaml"), config).unwrap();
    let image = format!("{}/team/app:1", registry.host);
    let login = ["--docker-username=me", "--docker-password=secret"];
    let place = format!("--docker-server={}", registry.host);
    server.kubectl(&["create", "secret", "docker-registry", "pull", &place, login[0], login[1]]);

    pod(&server, "with", &image, "pull");
    wait_ready(&server, "with");
    let events = server.kubectl(&["events", "--for=pod/with"]);
    assert!(events.contains(&format!("Pulling image \"{image}\"")), "{events}");
    assert!(events.contains(&format!("Successfully pulled image \"{image}\" in ")), "{events}");

    // The image is on the node now, and still not for everybody.
    pod(&server, "without", &image, "");
    assert_eventually!(60, "the pod without secret waits", {
        let state = waiting(&server, "without");
        if state.contains("ImagePullBackOff") && state.contains("401 Unauthorized") { Ok(()) } else { Err(state) }
    });

    // Those of the service account are the pod's.
    server.kubectl(&["patch", "serviceaccount", "default", "-p", r#"{"imagePullSecrets":[{"name":"pull"}]}"#]);
    pod(&server, "account", &image, "");
    wait_ready(&server, "account");
    let events = server.kubectl(&["events", "--for=pod/account"]);
    assert!(events.contains("already present on machine and can be accessed by the pod"), "{events}");
}

#[test]
fn a_mirror_stands_in_for_a_registry_that_nobody_reaches() {
    let dir = tempfile::tempdir().unwrap();
    let server = server(&dir);
    let registry = Registry::start(&server.host, &dir.path().join("registry"), 5001, false);
    registry.push(&server.host, "hub/library/app", "1", 1000);
    let config = format!(
        "mirrors:\n  docker.io:\n    endpoint: [\"http://{}\"]\n    rewrite: {{ \"^(.*)$\": \"hub/$1\" }}\n",
        registry.host
    );
    std::fs::write(dir.path().join("registries.yaml"), config).unwrap();
    pod(&server, "short", "app:1", "");
    wait_ready(&server, "short");
    let image = server.kubectl(&["get", "pod", "short", "-o", "jsonpath={.status.containerStatuses[0].imageID}"]);
    assert!(image.starts_with("docker.io/library/app@sha256:"), "{image}");
}

#[test]
fn a_pull_that_was_killed_goes_on_where_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = server(&dir);
    let registry = Registry::start(&server.host, &dir.path().join("registry"), 5002, false);
    let size = 100_000_000;
    registry.push(&server.host, "big", "1", size);
    // The transfer stalls after a tenth, so it cannot finish before the kill.
    let nft = |server: &Server, script: &str| run(server.host.command("nft").arg(script));
    nft(&server, "add table inet stall; add chain inet stall input { type filter hook input priority 0; }");
    nft(&server, "add rule inet stall input tcp sport 5002 quota over 10 mbytes drop");
    pod(&server, "big", &format!("{}/big:1", registry.host), "");
    let downloads = server.data_dir().join("agent/store/downloads");
    let transferred = || {
        let files = std::fs::read_dir(&downloads).into_iter().flatten().flatten();
        files.filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>()
    };
    assert_eventually!(
        120,
        "the transfer begins",
        (transferred() >= 2_000_000).then_some(()).ok_or_else(|| server.log())
    );
    server.kill9();
    assert!(transferred() < size, "killed too late");
    nft(&server, "delete table inet stall");
    server.start_again();
    wait_ready(&server, "big");
    assert_eventually!(
        60,
        "the rest was requested",
        registry.log().find("HTTP/1.1\" 206 ").ok_or_else(|| registry.log())
    );
    assert_eq!(std::fs::read_dir(&downloads).unwrap().count(), 0);
}

#[test]
fn the_command_line_pulls_and_imports_for_all_pods() {
    let dir = tempfile::tempdir().unwrap();
    let server = server(&dir);
    let registry = Registry::start(&server.host, &dir.path().join("registry"), 5003, false);
    registry.push(&server.host, "app", "1", 1000);
    let image = format!("{}/app:1", registry.host);
    let images = |args: &[&str]| {
        let mut command = server.host.command(binary());
        command.arg("images").arg("--data-dir").arg(server.data_dir()).args(args);
        command
    };
    let output = run(&mut images(&["pull", &image]));
    assert!(String::from_utf8_lossy(&output.stdout).starts_with(&format!("{}/app@sha256:", registry.host)));
    assert!(String::from_utf8_lossy(&output.stderr).contains("1 of 1 layers"), "{output:?}");
    drop(registry);
    pod(&server, "pulled", &image, "");
    wait_ready(&server, "pulled");

    // As `docker save app | coracle images import -`.
    let archive = dir.path().join("archive");
    std::fs::create_dir(&archive).unwrap();
    let layer = archive.join("layer.tar");
    run(Command::new("tar").args(["-C", "/", "-cf"]).arg(&layer).args(["--transform=s,bin,sbin,", "bin/busybox"]));
    let sum = run(Command::new("sha256sum").arg(&layer));
    let sum = String::from_utf8_lossy(&sum.stdout)[..64].to_owned();
    let config = format!(r#"{{"rootfs":{{"type":"layers","diff_ids":["sha256:{sum}"]}}}}"#);
    std::fs::write(archive.join("config.json"), config).unwrap();
    let manifest = r#"[{"Config":"config.json","RepoTags":["saved:1"],"Layers":["layer.tar"]}]"#;
    std::fs::write(archive.join("manifest.json"), manifest).unwrap();
    let mut save = Command::new("tar");
    save.arg("-C").arg(&archive).args(["-czf", "-", "."]).stdout(Stdio::piped());
    let mut save = save.spawn().unwrap();
    let import = images(&["import", "-"]).stdin(save.stdout.take().unwrap()).output().unwrap();
    assert!(save.wait().unwrap().success());
    assert_eq!(String::from_utf8_lossy(&import.stdout), "docker.io/library/saved:1\n", "{import:?}");

    let pruned = run(Command::new(binary()).args(["crictl", "rmi", "--prune", "--data-dir"]).arg(server.data_dir()));
    assert_eq!(String::from_utf8_lossy(&pruned.stdout), "removed docker.io/library/saved:1\n");
}
