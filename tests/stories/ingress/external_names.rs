//! What a tenant reaches through a name that leads to a node.

use super::{HOST, SHOP, output, via, wait_for};
use crate::harness::Server;

const NGINX: &str = "nginx.ingress.kubernetes.io";

#[test]
fn an_external_name_reaches_no_port_of_the_node_and_passes_no_allowlist_as_the_node() {
    let logs = tempfile::tempdir().unwrap();
    let log = logs.path().join("access.log");
    let server = Server::start(&[&format!("--ingress-access-log={}", log.display())]);
    let node = &server.host.address;
    let status = |curl, host: &str| {
        let url = format!("http://{host}/");
        output(via(curl, node).args(["--no-fail", "--output", "/dev/null", "--write-out", "status %{http_code}", &url]))
    };
    server.apply(SHOP);
    server.kubectl(&["annotate", "ingress", "shop", &format!("{NGINX}/whitelist-source-range={node}/32,10.42.0.0/16")]);
    server.kubectl(&["create", "namespace", "team"]);
    for (name, target, port) in [
        ("address", node.as_str(), 80),
        ("service", "coracle-ingress.kube-system.svc.cluster.local", 80),
        ("port", node.as_str(), 6443),
    ] {
        server.kubectl(&["-n=team", "create", "service", "externalname", name, "--external-name", target]);
        let rule = format!("--rule={name}.test/*={name}:{port}");
        server.kubectl(&[
            "-n=team",
            "create",
            "ingress",
            name,
            &rule,
            &format!("--annotation={NGINX}/upstream-vhost={HOST}"),
        ]);
    }

    for host in [HOST, "address.test", "service.test"] {
        wait_for("status 200", || status(server.host.command("curl"), host));
        wait_for("status 403", || status(server.host.outside("curl"), host));
    }
    wait_for("status 502", || status(server.host.outside("curl"), "port.test"));
    wait_for("name a node's port in an EndpointSlice", || Ok(std::fs::read_to_string(&log).unwrap()));

    let own = server.kubectl(&["-n=kube-system", "get", "service/coracle-ingress", "-o=jsonpath={.spec.clusterIP}"]);
    server.kubectl(&["-n=team", "create", "service", "externalname", "own", "--external-name", &own]);
    let passthrough = format!("--annotation={NGINX}/ssl-passthrough=true");
    server.kubectl(&["-n=team", "create", "ingress", "own", "--rule=own.test/*=own:443", &passthrough]);
    wait_for(&format!("{own}:443 leads back to the proxy"), || {
        output(via(server.host.outside("curl"), node).arg("https://own.test/")).unwrap_err();
        Ok(std::fs::read_to_string(&log).unwrap())
    });
}

#[test]
fn the_node_and_its_routes_reach_an_ingress_at_an_external_address_that_no_router_returns() {
    const PUBLIC: &str = "203.0.113.9";
    let server = Server::start(&[&format!("--node-external-ip={PUBLIC}")]);
    let node = &server.host.address;
    server.apply(SHOP);
    server.kubectl(&["create", "service", "externalname", "public", "--external-name", PUBLIC]);
    let vhost = format!("--annotation={NGINX}/upstream-vhost={HOST}");
    server.kubectl(&["create", "ingress", "public", "--rule=public.test/*=public:80", &vhost]);
    let direct = || output(via(server.host.command("curl"), PUBLIC).arg(format!("http://{HOST}/")));
    let routed = || output(via(server.host.command("curl"), node).arg("http://public.test/"));
    wait_for("Hello from", direct);
    wait_for("Hello from", routed);

    server.kubectl(&["annotate", "ingress", "shop", &format!("{NGINX}/whitelist-source-range={node}/32")]);
    wait_for("403", routed);
    wait_for("Hello from", direct);
}
