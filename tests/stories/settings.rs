//! Settings of k3s have their effect, and every command finds its instance in the same configuration.

use std::os::unix::fs::MetadataExt;
use std::process::Command;

use base64::Engine;
use serde_json::{Value, json};

use crate::assert_eventually;
use crate::harness::{Server, binary, printed, run};

const CONFIG: &str = "\
write-kubeconfig-mode: 0o640
write-kubeconfig-group: 4242
write-kubeconfig-name: home
node-internal-dns: n1.lan
node-external-dns: [n1.example.com]
node-label: node-role.kubernetes.io/worker=true, disk=ssd
with-node-id: yes
embedded-registry: on
alsologtostderr: 1
kubelet-arg: provider-id=metal://one
kube-apiserver-arg:
  - service-account-issuer=https://id.example.com
  - api-audiences=home
  - service-account-max-token-expiration=2h
  - default-unreachable-toleration-seconds=30
";

fn claims(token: &str) -> Value {
    let payload = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
    serde_json::from_slice(&payload).unwrap()
}

#[test]
fn settings_of_k3s_have_their_effect() {
    let dir = tempfile::tempdir().unwrap();
    let (config, log) = (dir.path().join("config.yaml"), dir.path().join("coracle.log"));
    std::fs::write(&config, format!("{CONFIG}log: {}\n", log.display())).unwrap();
    let flag = format!("--config={}", config.display());
    let mut server = Server::start(&[&flag]);
    let shared = |server: &Server| {
        let file = std::fs::metadata(server.kubeconfig()).unwrap();
        (file.mode() & 0o777, file.gid(), server.kubectl(&["config", "current-context"]))
    };
    assert_eventually!(60, "the group may read the kubeconfig", {
        let found = shared(&server);
        if found == (0o640, 4242, "home".to_owned()) { Ok(()) } else { Err(format!("{found:?}")) }
    });
    assert!(std::fs::read_to_string(&log).unwrap().contains("embedded-registry is not supported"));

    let nodes = ["get", "nodes", "-l", "node-role.kubernetes.io/worker=true,disk=ssd", "-o", "jsonpath={.items[0]}"];
    assert_eventually!(60, "the server's node has its role", server.kubectl_try(&nodes));
    let node: Value = serde_json::from_str(&server.kubectl(&nodes)).unwrap();
    let name = node["metadata"]["name"].as_str().unwrap();
    assert_eq!((&name[..3], name.len(), &node["spec"]["providerID"]), ("n1-", 11, &json!("metal://one")));
    for (kind, address) in [("InternalDNS", "n1.lan"), ("ExternalDNS", "n1.example.com")] {
        assert!(node["status"]["addresses"].as_array().unwrap().contains(&json!({ "type": kind, "address": address })));
    }

    server.kubectl(&["create", "serviceaccount", "app"]);
    let token = server.kubectl(&["create", "token", "app", "--duration=24h"]);
    let issued = claims(&token);
    assert_eq!((&issued["iss"], &issued["aud"]), (&json!("https://id.example.com"), &json!(["home"])));
    assert_eq!(issued["exp"].as_i64().unwrap() - issued["iat"].as_i64().unwrap(), 7200);
    let overrides = r#"--overrides={"spec":{"serviceAccountName":"app"}}"#;
    let seconds = "-o=jsonpath={.spec.tolerations[*].tolerationSeconds}";
    assert_eq!(server.kubectl(&["run", "p", "--image=a:1", "--dry-run=server", overrides, seconds]), "300 30");

    // The same file leads other commands to this instance.
    let more = format!("data-dir: {}\ndocker: true\nnode-name: n1\n", server.data_dir().display());
    std::fs::write(&config, format!("{CONFIG}{more}")).unwrap();
    let coracle = |server: &Server, args: &[&str]| {
        let mut command = server.host.command(binary());
        command.args(args).env("CORACLE_CONFIG_FILE", &config).env("CORACLE_DATA_DIR", "").env_remove("KUBECONFIG");
        printed(command.env("KUBECACHEDIR", dir.path()))
    };
    assert_eq!(coracle(&server, &["kubectl", "get", "nodes", "-o", "name"]), format!("node/{name}\n"));
    let rotated = coracle(&server, &["certificate", "rotate"]);
    assert_eq!(shared(&server), (0o640, 4242, "home".to_owned()), "{rotated}");
    assert!(coracle(&server, &["show-config", "server"]).contains(&format!("node-name={name}\n")));

    // What would stop a first start is a finding here.
    server.restart_with(&[&flag]);
    assert_eventually!(60, "status names the setting", {
        let status = coracle(&server, &["status"]);
        if status.contains("docker is not supported") { Ok(()) } else { Err(status) }
    });
}

#[test]
fn show_config_checks_as_a_start_does_and_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let command = |words: &[&str], flags: &[&str]| {
        let mut command = Command::new(binary());
        command.args(words).args(["--config=/dev/null", "--node-name=n1", "-d"]).arg(&data_dir).args(flags);
        command.env("CORACLE_TOKEN", "a-secret-of-my-own");
        command.env("CORACLE_SNAPSHOT_PASSPHRASE", "another-secret-of-mine").env("https_proxy", "http://u:p@192.0.2.1");
        command
    };
    let shown = run(&mut command(&["show-config", "server"], &["-o", "/k", "--cluster-init", "--with-node-id"])).stdout;
    let expected = format!(
        "data-dir={0}\nwrite-kubeconfig=/k\nhttps-listen-port=6443\nnode-name=n1\nserver=\nhas-token=true\ndisable-agent=false\n\
         set=config: /dev/null (flag)\nset=data-dir: {0} (flag)\nset=node-name: n1 (flag)\n\
         set=token: <hidden> (environment variable CORACLE_TOKEN)\nset=with-node-id: true (flag)\nset=write-kubeconfig: /k (flag)\n\
         moot=cluster-init: every cluster can grow: other servers join with --server\n",
        data_dir.display()
    );
    let shown = String::from_utf8(shown).unwrap();
    let (settings, variables) = shown.split_at(shown.find("variable=").unwrap());
    assert_eq!(settings, expected);
    for line in ["CORACLE_SNAPSHOT_PASSPHRASE: <hidden>\n", "https_proxy: http://<hidden>@192.0.2.1\n"] {
        assert!(variables.contains(line), "{variables}");
    }
    let bad = ["--datastore-endpoint=mysql://db", "--https-listen-port=0"];
    let [shown, started] =
        [&["show-config", "server"][..], &["server"]].map(|words| command(words, &bad).output().unwrap());
    assert!(!shown.status.success() && String::from_utf8_lossy(&shown.stderr).contains("--datastore-endpoint"));
    assert_eq!(shown.stderr, started.stderr);
    assert!(!data_dir.exists());
}

#[test]
fn flags_of_the_controller_manager_have_their_effect() {
    let server = Server::start(&[
        "--disable-agent",
        "--kube-controller-arg=node-monitor-grace-period=1s",
        "--kube-controller-manager-arg=node-monitor-period=1s",
        "--kube-controller-manager-arg=terminated-pod-gc-threshold=1",
    ]);
    let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "silent" },
        "status": { "conditions": [{ "type": "Ready", "status": "True" }] } });
    server.apply_try(&node.to_string()).unwrap();
    assert_eventually!(60, "there is an account for pods", server.kubectl_try(&["get", "serviceaccount", "default"]));
    for pod in ["first", "second"] {
        server.kubectl(&["run", pod, "--image=a:1", r#"--overrides={"spec":{"schedulerName":"none"}}"#]);
        server.kubectl(&["patch", "pod", pod, "--subresource=status", "-p", r#"{"status":{"phase":"Failed"}}"#]);
    }
    assert_eventually!(60, "the older pod is gone and the node is given up", {
        let ready = "-o=jsonpath={.status.conditions[?(@.type=='Ready')].status}";
        let found = [server.kubectl(&["get", "pods", "-o=name"]), server.kubectl(&["get", "node", "silent", ready])];
        if found == ["pod/second", "Unknown"] { Ok(()) } else { Err(format!("{found:?}")) }
    });
}
