//! Sysctls that the administrator of a node has allowed.

use std::process::Command;

use serde_json::json;

use crate::assert_eventually;
use crate::harness::{Server, binary};

#[test]
fn a_pod_sets_the_sysctls_that_its_node_allows_also_those_of_its_link() {
    let server = Server::start(&["--kubelet-arg=allowed-unsafe-sysctls=net.core.somaxconn,net.ipv4.conf.*"]);
    assert_eventually!(60, "the service account", server.kubectl_try(&["get", "sa/default"]));
    let pods = [
        ("name", "net.core.somaxconn", "Succeeded"),
        ("link", "net.ipv4.conf.eth0.arp_announce", "Succeeded"),
        ("other", "net.ipv4.tcp_sack", "FailedSysctlForbidden"),
    ];
    for (name, sysctl, _) in pods {
        let args = ["cat".to_owned(), format!("/proc/sys/{}", sysctl.replace('.', "/"))];
        let spec = json!({"restartPolicy": "Never", "securityContext": {"sysctls": [{"name": sysctl, "value": "2"}]},
            "containers": [{"name": "c", "image": "coracle.local/hello", "args": args}]});
        server.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string());
    }
    for (name, _, expected) in pods {
        assert_eventually!(60, format!("pod {name}: {expected}"), {
            let shown = server.kubectl_try(&["get", "pod", name, "-ojsonpath={.status.phase}{.status.reason}"])?;
            if shown == expected { Ok(()) } else { Err(shown) }
        });
    }
    assert_eq!(["name", "link"].map(|name| server.kubectl(&["logs", name])), ["2", "2"]);
}

#[test]
fn a_sysctl_of_the_whole_machine_cannot_be_allowed() {
    let args = ["agent", "--config=/dev/null", "--data-dir=/proc/nowhere", "--allowed-unsafe-sysctls=net.*,vm.*"];
    let error = String::from_utf8(Command::new(binary()).args(args).output().unwrap().stderr).unwrap();
    assert!(error.contains("--allowed-unsafe-sysctls \"vm.*\": not known to be namespaced"), "{error}");
}
