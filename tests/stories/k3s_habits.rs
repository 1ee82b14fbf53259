//! What people bring along from k3s: their configuration, their token, their manifests.

use crate::assert_eventually;
use crate::harness::{Server, binary};

const CONFIG: &str = "\
cluster-init: true
token: a-secret-of-my-own
disable: [traefik]
node-external-ip: 203.0.113.7
kubelet-arg: [max-pods=42, sync-frequency=1m]
";

fn config_map(name: &str) -> String {
    format!("---\napiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {name}\n")
}

#[test]
fn a_configuration_of_k3s_a_chosen_token_and_manifests_work() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("config.yaml");
    std::fs::write(&config, CONFIG).unwrap();
    let mut server = Server::start(&["--config", config.to_str().unwrap()]);
    let log = server.log();
    for setting in ["cluster-init", "kubelet-arg sync-frequency"] {
        assert_eq!(log.matches(&format!("setting=\"{setting}\"")).count(), 1, "{log}");
    }
    let token = std::fs::read_to_string(server.data_dir().join("server/token")).unwrap();
    assert!(token.trim_end().ends_with("::server:a-secret-of-my-own"), "{token}");
    assert_eventually!(60, "the node shows what was set", {
        let path =
            "jsonpath={.items[0].status.addresses[?(@.type=='ExternalIP')].address} {.items[0].status.capacity.pods}";
        let found = server.kubectl_try(&["get", "nodes", "-o", path])?;
        if found == "203.0.113.7 42" { Ok(()) } else { Err(found) }
    });

    // Manifests follow their file.
    let manifest = server.data_dir().join("server/manifests/app.yaml");
    std::fs::write(&manifest, config_map("one") + &config_map("two")).unwrap();
    assert_eventually!(60, "the manifest is applied", server.kubectl_try(&["get", "configmap", "one", "two"]));
    std::fs::write(&manifest, config_map("one")).unwrap();
    assert_eventually!(60, "an event announces the deletion of what the file has lost", {
        let events = server.kubectl_try(&["-n", "kube-system", "get", "events"])?;
        if events.contains("are deleted (1): v1 configmaps default/two") { Ok(()) } else { Err(events) }
    });
    server.kubectl(&["get", "configmap", "two"]);
    std::fs::write(&manifest, "apiVersion: k3s.cattle.io/v1\nkind: Addon\nmetadata:\n  name: x\n").unwrap();
    assert_eventually!(60, "an event says what is wrong", {
        let events = server.kubectl_try(&["-n", "kube-system", "get", "events"])?;
        if events.contains("no matches for kind \"Addon\"") { Ok(()) } else { Err(events) }
    });
    std::fs::remove_file(&manifest).unwrap();
    server.kubectl(&["get", "configmap", "one"]);

    // A file that is no snapshot changes nothing.
    let mut restore = server.host.command(binary());
    restore.args(["snapshot", "restore", "/etc/passwd", "--data-dir"]).arg(server.data_dir());
    let output = restore.output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && error.contains("/etc/passwd"), "{error}");
    server.kubectl(&["get", "configmap", "one"]);

    server.stop();
    let log = server.log();
    assert!(!log.contains("ERROR"), "{log}");
}
