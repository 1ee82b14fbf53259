//! The cluster DNS as its administrator sees it.

use crate::assert_eventually;
use crate::harness::{Server, run};
use crate::network::dig;

const CUSTOM: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, namespace: kube-system}
data:
  api.override: |
    rewrite name api.example.test kubernetes.default.svc.cluster.local
    whoami
  lan.server: |
    lan.test:53 {
      hosts {
        192.0.2.7 nas.lan.test
      }
    }
"#;

fn resolves(server: &Server, name: &str, expected: &str) -> Result<(), String> {
    dig(server, name).and_then(|found| if found == expected { Ok(()) } else { Err(found) })
}

#[test]
fn the_cluster_dns_follows_coredns_custom_knows_nodes_and_leaves_port_53_free() {
    // No upstream server: other names get SERVFAIL at once.
    let server = Server::start(&["--resolv-conf=/dev/null"]);
    let first_node = ["get", "nodes", "-o", "jsonpath={.items[0].metadata.name}"];
    let node = assert_eventually!(60, "the node is registered", server.kubectl_try(&first_node));
    assert_eventually!(60, "the node has a name", resolves(&server, &node, &server.host.address));
    let bind =
        "import socket\nfor kind in socket.SOCK_DGRAM, socket.SOCK_STREAM: socket.socket(type=kind).bind(('', 53))";
    run(server.host.command("python3").args(["-c", bind]));

    server.apply(CUSTOM);
    assert_eventually!(60, "the fixed host resolves", resolves(&server, "nas.lan.test", "192.0.2.7"));
    resolves(&server, "api.example.test", "10.43.0.1").unwrap();
    let reported = || {
        let text = server.kubectl(&["describe", "configmap", "coredns-custom", "-n", "kube-system"]);
        if text.contains("api.override, line 2: whoami is ignored") { Ok(()) } else { Err(text) }
    };
    assert_eventually!(60, "an event names the unknown directive", reported());
    let metrics = server.kubectl(&["get", "--raw", &format!("/api/v1/nodes/{node}/proxy/metrics")]);
    let series = r#"coredns_dns_responses_total{server="dns://:53",zone="lan.test.",rcode="NOERROR",plugin="hosts"} 1"#;
    assert!(metrics.contains(series), "{metrics}");

    let as_node = ["--as", &format!("system:node:{node}"), "--as-group=system:nodes", "-n", "kube-system"];
    let refusal = server.kubectl_try(&[&["get", "configmaps"][..], &as_node].concat()).unwrap_err();
    assert!(refusal.contains("Forbidden"), "{refusal}");

    server.kubectl(&["delete", "configmap", "coredns-custom", "-n", "kube-system"]);
    assert_eventually!(60, "the fixed host is gone", resolves(&server, "nas.lan.test", "rcode 2"));
}
