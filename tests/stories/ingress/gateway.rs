//! The Gateway API on one machine. `tests/run gateway-conformance` covers its details.

use std::process::Command;

use super::{HOST, SHOP, no_proxy, output, via, wait_for};
use crate::harness::Server;

const ROUTES: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge}
spec:
  gatewayClassName: coracle
  listeners: [{name: http, port: 8080, protocol: HTTP}, {name: ssh, port: 22, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs: [{name: edge}]
  hostnames: [shop.example.com]
  rules:
    - backendRefs: [{name: shop, port: 80}]
    - matches: [{path: {value: /admin}}]
      filters: [{type: ExtensionRef, extensionRef: {group: example.com, kind: Login, name: staff}}]
      backendRefs: [{name: shop, port: 80}]
";

#[test]
fn a_gateway_serves_once_its_definitions_exist_and_reports_what_it_refuses() {
    let directory = tempfile::tempdir().unwrap();
    let definitions = directory.path().join("gateway-api.yaml");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/gateway-conformance/definitions");
    std::fs::write(&definitions, output(&mut Command::new(script)).unwrap() + "\n").unwrap();
    let server = Server::start(&[]);
    let field = |object: &str, path: &str| server.kubectl_try(&["get", object, "-o", &format!("jsonpath={{{path}}}")]);
    server.kubectl(&["apply", "--server-side", "-f", definitions.to_str().unwrap()]);
    wait_for("True", || field("gatewayclass/coracle", ".status.conditions[0].status"));
    server.kubectl(&["wait", "--for=condition=Established", "crd", "--all", "--timeout=90s"]);

    server.apply(SHOP);
    server.kubectl(&["delete", "ingress", "shop"]);
    server.apply(ROUTES);
    let get = |path: &str| {
        output(via(server.host.outside("curl"), &server.host.address).arg(format!("http://{HOST}:8080{path}")))
    };
    wait_for("Hello from shop", || get("/"));
    assert!(get("/admin").unwrap_err().contains("500"));
    wait_for(&server.host.address, || field("gateway/edge", ".status.addresses[*].value"));
    wait_for("Accepted PortUnavailable", || field("gateway/edge", ".status.listeners[*].conditions[0].reason"));
    wait_for("Accepted InvalidKind UnsupportedValue", || {
        field("httproute/shop", ".status.parents[0].conditions[*].reason")
    });

    server.kubectl(&["delete", "gateway", "edge"]);
    wait_for(r#"{"parents":[]}"#, || field("httproute/shop", ".status"));
    no_proxy(&server.data_dir());
}
