//! What a node and a server give away: to the disk, the terminal, registries, other nodes and the network.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver};

use coracle_common::instance::Instance;
use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Host, Server, binary, run};
use crate::image::ImageFiles;

const USES_SECRET: &str = "
apiVersion: v1
kind: Secret
metadata: {name: db}
stringData: {password: a-value-for-memory-only}
---
apiVersion: v1
kind: Pod
metadata: {name: user}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{name: v, secret: {secretName: db}}]
  containers:
  - {name: c, image: coracle.local/hello, envFrom: [{secretRef: {name: db}}], volumeMounts: [{name: v, mountPath: /v}]}
";

/// The files below a folder that hold the value of that Secret, plain or in base64.
fn copies(folder: &Path) -> Vec<PathBuf> {
    let values = ["-e", "a-value-for-memory-only", "-e", "YS12YWx1ZS1mb3ItbWVtb3J5LW9ubHk"];
    let found = Command::new("grep").arg("-rlsaF").args(values).arg(folder).output().unwrap();
    String::from_utf8_lossy(&found.stdout).lines().map(PathBuf::from).collect()
}

#[test]
fn a_server_keeps_the_secrets_of_its_pods_off_its_disk() {
    let mut server = Server::start(&[]);
    server.apply(USES_SECRET);
    server.kubectl(&["wait", "--for=condition=Ready", "--timeout=60s", "pod/user"]);
    assert_eq!(copies(&server.data_dir()), [] as [PathBuf; 0]);

    // Earlier versions kept the same file in the pod's folder on disk.
    server.stop();
    let memory = Instance::of(&server.data_dir()).run_dir().join("volumes");
    let copy = copies(&memory).into_iter().find(|file| file.extension().is_some_and(|it| it == "json")).unwrap();
    let old = server.data_dir().join("agent/pods").join(copy.strip_prefix(&memory).unwrap());
    run(Command::new("mv").arg(&copy).arg(&old));
    server.start_again();
    assert_eventually!(60, "the copy has moved", if old.exists() { Err("it is on disk".to_owned()) } else { Ok(()) });
    assert!(copy.exists() && copies(&server.data_dir()).is_empty());

    server.kubectl(&["delete", "pod", "user"]);
    assert_eventually!(60, "the copies go with the pod", {
        let left = copies(&memory);
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
}

#[test]
fn other_users_of_the_machine_read_no_secret_setting() {
    let mut server = Server::start(&["--disable-agent", "--token", "a-planted-secret"]);
    let command_line = std::fs::read_to_string(format!("/proc/{}/cmdline", server.pid())).unwrap();
    assert!(command_line.contains("--disable-agent"), "{command_line}");
    assert!(!command_line.contains("planted"), "{command_line}");
    let token = std::fs::read_to_string(server.data_dir().join("server/token")).unwrap();
    assert!(token.ends_with(":a-planted-secret\n"), "the flag has lost its effect");

    let config = server.dir.path().join("config.yaml");
    std::fs::write(&config, "token: a-planted-secret\n").unwrap();
    std::fs::set_permissions(&config, PermissionsExt::from_mode(0o644)).unwrap();
    server.restart_with(&["--disable-agent", &format!("--config={}", config.display())]);
    assert_eq!(config.metadata().unwrap().permissions().mode() & 0o777, 0o640);
}

const FORGES_TEXT: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: forger}
spec:
  volumes: [{name: v, emptyDir: {}}]
  containers:
  - name: c
    image: coracle.local/hello
    env: [{name: A, value: "/\e[2J\u202e\n  Fix    FORGED"}]
    volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(A)}]
"#;

#[test]
fn a_pod_writes_no_line_of_status_and_no_image_makes_it_root() {
    let server = Server::start(&[]);
    server.apply(FORGES_TEXT);
    let image = ImageFiles::shell(&server, "largest", &["id"]);
    image.import(&server, "test.local/largest:1", json!({"User": "4294967295", "Cmd": ["/bin/id"]}));
    let non_root = r#"--overrides={"spec": {"securityContext": {"runAsNonRoot": true}}}"#;
    server.kubectl(&["run", "checked", "--image=test.local/largest:1", "--restart=Never", non_root]);
    server.kubectl(&["run", "unchecked", "--image=test.local/largest:1", "--restart=Never"]);
    let status = assert_eventually!(60, "status explains why none of them starts", {
        let status = server.coracle(&["status", "-n", "default"]);
        let reasons = ["FORGED", "invalid user id (4294967295)", "4294967295 is out of range"];
        if reasons.iter().all(|reason| status.contains(reason)) { Ok(status) } else { Err(status) }
    });
    let json = server.coracle(&["status", "-n", "default", "-o", "json"]);
    for text in [&status, &json, &server.log()] {
        assert!(!text.contains(['\x1b', '\u{202e}']) && !text.contains("\n  Fix    FORGED"), "{text:?}");
    }
    let view: Value = serde_json::from_str(&json).unwrap();
    let is_exact = |problem: &Value| problem["what"].as_str().unwrap().contains("/\x1b[2J\u{202e}\n  Fix    FORGED");
    assert!(view["problems"].as_array().unwrap().iter().any(is_exact), "{json}");
    assert!(status.contains("\nProblem  ") && status.contains("\n  Fix    "), "{status}");
    // An expanded variable may be a secret, so the status of the cluster leaves it out.
    let json = server.coracle(&["status", "-o", "json"]);
    assert!(json.contains("SubPath `<hidden>`") && !json.contains("FORGED"), "{json}");
    let view: Value = serde_json::from_str(&json).unwrap();
    assert!(view["role"] == "leader" && view["members"][0]["health"] == "ready", "{json}");
    assert_eq!(view["certificates"][0]["state"], "ok");
    let output = server.host.command(binary()).args(["version", "-o", "json"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let version: Value = serde_json::from_slice(&output.stdout).unwrap();
    let api: Value = serde_json::from_str(&server.kubectl(&["get", "--raw", "/version"])).unwrap();
    assert_eq!((&version["version"], &version["kubernetesVersion"]), (&view["version"], &api["gitVersion"]));
}

/// Sends this head in response to every request; returns the request lines.
fn serve(listener: TcpListener, head: String) -> Receiver<String> {
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines: Vec<String> =
                BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let _ = sender.send(lines.first().cloned().unwrap_or_default());
            let _ = write!(stream, "HTTP/1.1 {head}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
    });
    requests
}

#[test]
fn only_a_registry_on_the_node_leads_to_the_nodes_own_address() {
    let (host, dir) = (Host::new(), tempfile::tempdir().unwrap());
    let (own, other) = (&host.address, host.outside_address.clone());
    let service = serve(host.listen_inside(&format!("{own}:5000")), "404 Not Found".to_owned());
    let redirect = format!("307 Temporary Redirect\r\nLocation: http://{own}:5000/private");
    let challenge = format!("401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"http://{own}:5000/token\"");
    for (port, head) in [(5001, redirect), (5002, challenge)] {
        for (address, is_followed) in [(&other, false), (own, true)] {
            let registry = format!("{address}:{port}");
            let listener = if is_followed { host.listen_inside(&registry) } else { host.listen_outside(&registry) };
            let _requests = serve(listener, head.clone());
            let config = dir.path().join("registries.yaml");
            std::fs::write(&config, format!("mirrors: {{\"{registry}\": {{endpoint: [\"http://{registry}\"]}}}}"))
                .unwrap();
            let mut pull = host.command(binary());
            pull.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
            pull.args(["images", "pull", &format!("{registry}/app:1"), "--private-registry"]).arg(&config);
            let output = pull.arg("--data-dir").arg(dir.path()).output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            assert_eq!(service.try_iter().count() > 0, is_followed, "{registry}: {error}");
            assert_eq!(error.contains("belongs to this machine"), !is_followed, "{registry}: {error}");
        }
    }
}

/// SECURITY.md lists the same kinds.
const READ_BY_EVERY_NODE: [&str; 10] = [
    "certificatesigningrequests.certificates.k8s.io",
    "clustertrustbundles.certificates.k8s.io",
    "csidrivers.storage.k8s.io",
    "endpoints",
    "endpointslices.discovery.k8s.io",
    "namespaces",
    "networkpolicies.networking.k8s.io",
    "nodes",
    "runtimeclasses.node.k8s.io",
    "services",
];

#[test]
fn of_objects_that_are_not_its_own_a_node_reads_only_the_listed_kinds() {
    let server = Server::start(&["--disable-agent"]);
    let kinds = server.kubectl(&["api-resources", "--verbs=get", "-o", "name"]);
    assert!(kinds.lines().any(|kind| kind == "secrets"), "{kinds}");
    let review = |kind: &str, verb: &str, name: &str| {
        let (resource, group) = kind.split_once('.').unwrap_or((kind, ""));
        let attributes =
            json!({"group": group, "resource": resource, "verb": verb, "namespace": "default", "name": name});
        json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": {
            "user": "system:node:a", "groups": ["system:nodes", "system:authenticated"], "resourceAttributes": attributes}})
    };
    let items: Vec<Value> =
        kinds.lines().flat_map(|kind| [review(kind, "get", "other"), review(kind, "list", "")]).collect();
    let file = server.dir.path().join("reviews.json");
    std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()).unwrap();
    let template =
        "jsonpath={.status.allowed} {.spec.resourceAttributes.resource}.{.spec.resourceAttributes.group}{\"\\n\"}";
    let verdicts = server.kubectl(&["create", "--validate=false", "-f", file.to_str().unwrap(), "-o", template]);
    let allowed: BTreeSet<&str> =
        verdicts.lines().filter_map(|line| Some(line.strip_prefix("true ")?.trim_end_matches('.'))).collect();
    assert_eq!(allowed, BTreeSet::from(READ_BY_EVERY_NODE));
}

#[test]
fn a_stranger_finds_one_port_and_a_replaced_token_is_refused_there() {
    let server = Server::start(&[]);
    // Of several conditions, kubectl waits only for the last.
    for condition in ["--for=create", "--for=condition=Ready"] {
        server.kubectl(&["wait", condition, "--timeout=60s", "node/n1"]);
    }
    let sockets = run(server.host.command("ss").arg("-Hltn")).stdout;
    let sockets = String::from_utf8_lossy(&sockets);
    let local = sockets.lines().filter_map(|line| line.split_whitespace().nth(3)?.rsplit_once(':'));
    let reachable = local.filter(|(address, _)| ["*", "0.0.0.0", "[::]", &server.host.address].contains(address));
    let mut ports: BTreeSet<_> = reachable.map(|(_, port)| port).collect();
    for (scheme, port) in [("https", "10250"), ("http", "9153")] {
        let url = format!("{scheme}://{}:{port}/metrics", server.host.address);
        let responds = |mut curl: std::process::Command| {
            curl.args(["-sk", "--noproxy", "*", &url]).output().unwrap().status.success()
        };
        assert_eventually!(
            60,
            "the node reaches it",
            responds(server.host.command("curl")).then_some(()).ok_or(url.clone())
        );
        assert!(!responds(server.host.outside("curl")), "{url}");
        ports.remove(port);
    }
    assert_eq!(ports, BTreeSet::from(["6443"]), "{sockets}");

    let logins = || {
        ["token", "agent-token"].map(|name| {
            let token = std::fs::read_to_string(server.data_dir().join("server").join(name)).unwrap();
            token.trim().split_once("::").unwrap().1.to_owned()
        })
    };
    let code = |login: String| {
        let url = format!("https://{}:6443/coracle/v1/join/settings", server.host.address);
        let mut curl = server.host.outside("curl");
        let output =
            run(curl.args(["-sk", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "-u", &login, &url]));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let old = logins();
    server.coracle(&["token", "rotate"]);
    assert_eventually!(60, "the files have the new tokens", {
        if logins().iter().any(|login| old.contains(login)) { Err("an old one".to_owned()) } else { Ok(()) }
    });
    assert_eq!((old.map(code), logins().map(code)), (["401"; 2].map(String::from), ["200"; 2].map(String::from)));
}
