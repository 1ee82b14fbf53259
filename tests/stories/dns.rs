//! The cluster DNS as its administrator sees it.

use std::net::UdpSocket;

use crate::harness::{Network, Server, container_of, run};
use crate::network::dig;
use crate::restart::{Probes, beside};
use crate::{assert_eventually, web};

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

/// A home's name server on the loopback address of a process. Every name below `home.test` that it does not know is the ingress.
fn serve_wildcard(pid: u32) -> impl FnMut(u64) -> Result<(), String> + Send + 'static {
    let socket = beside(pid, || UdpSocket::bind("127.0.0.1:53").unwrap()).join().unwrap();
    socket.set_nonblocking(true).unwrap();
    move |_| {
        let mut query = [0; 512];
        while let Ok((_, peer)) = socket.recv_from(&mut query) {
            let end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap();
            let host = match &query[12..end] {
                b"\x03www\x07example\x04test" => Some(1),
                b"\x03nas\x04home\x04test" | b"\x03nas\x03lab\x04home\x04test" => Some(2),
                name => name.ends_with(b"\x04home\x04test").then_some(80),
            };
            let record = match (host, &query[end + 1..end + 3]) {
                (Some(host), [0, 1]) => vec![0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4, 192, 0, 2, host],
                _ => Vec::new(),
            };
            let code = if host.is_some() { 0x80 } else { 0x83 };
            let head = [0x81, code, 0, 1, 0, u8::from(!record.is_empty()), 0, 0, 0, 0];
            let _ = socket.send_to(&[&query[..2], &head, &query[12..end + 5], &record].concat(), peer);
        }
        Ok(())
    }
}

#[test]
fn a_pod_resolves_outside_names_as_its_host_does_despite_a_wildcard_in_the_search_domain() {
    let of_host = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&of_host, "search home.test\nnameserver 127.0.0.1\n").unwrap();
    let server = Server::start(&[&format!("--resolv-conf={}", of_host.path().display())]);
    let mut upstream = Probes::default();
    upstream.add(server.pid(), "upstream".into(), serve_wildcard(server.pid()));
    web::deploy(&server);
    let uid = server.kubectl(&["get", "pods", "-o", "jsonpath={.items[0].metadata.uid}"]);
    let of_pod = server.data_dir().join("agent/pods").join(&uid).join("resolv.conf");
    let (host, pod) = ((server.pid(), of_host.path()), (container_of(&uid).unwrap(), of_pod.as_path()));
    // The C library searches, in the network and with the file of the host or the pod.
    let resolve = |(pid, file): (u32, &std::path::Path), name: &str| {
        let script = r#"mount --bind "$0" /etc/resolv.conf && getent -s dns ahosts "$1" | sed 's/ .*//;q'"#;
        let mut command = Network::of(pid).command("unshare");
        command.args(["--mount", "sh", "-c", script]);
        String::from_utf8(run(command.arg(file).arg(name)).stdout).unwrap().trim().to_owned()
    };
    assert_eventually!(60, "the Service has a name", dig(&server, "kubernetes.default.svc.cluster.local"));
    for (name, expected) in [
        ("www.example.test", "192.0.2.1"),
        ("nas", "192.0.2.2"),
        ("nas.lab", "192.0.2.2"),
        ("www.example.test.home.test", "192.0.2.80"),
    ] {
        assert_eq!(resolve(host, name), expected, "{name} on the host");
        assert_eq!(resolve(pod, name), expected, "{name} in the pod");
    }
    assert_eq!(resolve(pod, "kubernetes.default"), "10.43.0.1");
    assert_eq!(resolve(pod, "absent.default.svc.cluster.local"), "");
}
