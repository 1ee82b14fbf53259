//! Traefik's own routes, as a client outside the node sees them.

use std::io::{BufRead, BufReader, Write};

use serde_json::{Value, json};

use super::rules::{apply, expect, ingress, object, respond, service};
use super::{output, wait_for};
use crate::harness::Server;

fn traefik(kind: &str, name: &str, spec: Value) -> Value {
    object("traefik.io/v1alpha1", kind, name, json!({"spec": spec}))
}

fn to(rule: &str, service: &str) -> Value {
    json!({"match": rule, "services": [{"name": service, "port": 80}]})
}

#[test]
fn ingress_routes_serve_requests_and_connections_unless_they_are_dormant() {
    let server = Server::start(&[]);
    let outside = server.host.outside_address.clone();
    let mut items = Vec::new();
    for name in ["one", "two", "greeter"] {
        let listener = server.host.listen_outside(&format!("{outside}:0"));
        items.extend(service(name, listener.local_addr().unwrap()));
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                std::thread::spawn(move || {
                    if name != "greeter" {
                        return respond(name, &stream);
                    }
                    let header = BufReader::new(&stream).lines().next()?.ok()?;
                    writeln!(stream, "{header}").ok()
                });
            }
        });
    }
    let inside = format!("Host(`a.test`) && HeaderRegexp(`X-Beta`, `^y`) && ClientIP(`{outside}`)");
    let guard = json!({"match": "PathPrefix(`/metrics`)", "priority": 1000, "services": [{"kind": "TraefikService", "name": "noop@internal"}]});
    let (mut greeting, mut private) = (to("HostSNI(`*`)", "greeter"), to("HostSNI(`private.test`)", "two"));
    greeting["services"][0]["proxyProtocol"] = json!({"version": 1});
    private["middlewares"] = json!([{"name": "office"}]);
    let values = "ports: {mail: {port: 2525, exposedPort: 2525, expose: {default: true}}}";
    items.extend([
        object(
            "helm.cattle.io/v1",
            "HelmChartConfig",
            "kube-system/traefik",
            json!({"spec": {"valuesContent": values}}),
        ),
        ingress("b", &["Prefix b.test/ one"], &[]),
        ingress("c", &["Prefix c.test/admin one"], &[]),
        traefik("IngressRoute", "a", json!({"routes": [to("Host(`a.test`)", "one"), to(&inside, "two")]})),
        traefik("IngressRoute", "kube-system/guard", json!({"routes": [guard]})),
        traefik("IngressRouteTCP", "mail", json!({"entryPoints": ["mail"], "routes": [greeting]})),
        traefik("MiddlewareTCP", "office", json!({"ipAllowList": {"sourceRange": ["233.252.0.0/24"]}})),
        traefik("IngressRouteTCP", "tls", json!({"tls": {}, "routes": [to("HostSNI(`tcp.test`)", "two"), private]})),
        traefik("IngressRouteUDP", "dns", json!({})),
    ]);
    apply(&server, items);
    expect(
        &server,
        &[
            ("http://a.test/", "one /"),
            ("-k https://a.test/ -H X-Beta:yes", "two /"),
            ("http://a.test/metrics", " 418 "),
            ("http://b.test/metrics", " 418 "),
            ("-k --http1.1 https://tcp.test/metrics", "two /metrics"),
            ("-k --http1.1 https://tcp.test:80/", "two /"),
            ("telnet://any.test:2525", &format!("PROXY TCP4 {outside} ")),
        ],
    );
    let mut curl = super::via(server.host.outside("curl"), &server.host.address);
    assert!(output(curl.args(["-k", "https://private.test/"])).unwrap_err().contains("(35)"));

    wait_for("ingressrouteudp default/dns is not served", || Ok(server.coracle(&["status"])));
}
