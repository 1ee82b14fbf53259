//! The proxy's process on one machine: when it exists, what it may do, and which ports it takes.

use std::process::Command;

use coracle_common::ingress::{NODE_LABEL, USER_ID};
use coracle_common::routes;
use serde_json::json;

use super::{HOST, SHOP, first_commit, no_proxy, output, proxies, proxy_other_than, via, wait_for};
use crate::harness::{Server, kill9, run, status_of};

fn get(server: &Server, arguments: &[&str]) -> Result<String, String> {
    output(via(server.host.outside("curl"), &server.host.address).args(arguments).arg(format!("http://{HOST}/")))
}

fn port_holders(server: &Server) -> Result<String, String> {
    let field = r"-o=jsonpath={.metadata.annotations.coracle\.io/port-holders}";
    server.kubectl_try(&["get", "service", "coracle-ingress", "--namespace=kube-system", field])
}

fn listeners(server: &Server) -> String {
    output(server.host.command("ss").args(["-Htln", "sport = :80 or sport = :443"])).unwrap()
}

#[test]
fn the_proxy_is_confined_and_exists_only_while_there_are_routes() {
    let logs = tempfile::tempdir().unwrap();
    let log = logs.path().join("access.log");
    let mut server = Server::start(&[]);
    server.kubectl(&[
        "create",
        "ingress",
        "foreign",
        "--class=haproxy",
        "--rule=other.example.com/*=other:80,tls=private",
    ]);
    server.kubectl(&["create", "secret", "generic", "private", "--from-literal=key=value"]);
    wait_for(" Ready", || server.kubectl_try(&["get", "node", "n1"]));
    assert_eq!((proxies(&server.data_dir()), listeners(&server)), (vec![], String::new()));

    server.apply(SHOP);
    wait_for("Hello from shop", || get(&server, &[]));
    wait_for("Hello from shop", || output(via(server.host.command("curl"), "[::1]").arg(format!("http://{HOST}/"))));
    let first = proxy_other_than(&server.data_dir(), None);
    assert_confined(first);
    only_nodes_read_the_feed_and_it_has_only_the_secrets_of_routes(&server);
    wait_for("\ncoracle_ingress_", || server.kubectl_try(&["get", "--raw", "/api/v1/nodes/n1/proxy/metrics"]));

    kill9(first);
    let second = proxy_other_than(&server.data_dir(), Some(first));
    wait_for("Hello from shop", || get(&server, &[]));

    let flags = [&*format!("--ingress-access-log={}", log.display()), "--ingress-proxy-protocol-from=127.0.0.1"];
    server.restart_with(&flags);
    proxy_other_than(&server.data_dir(), Some(second));
    let by_balancer = |mut curl: Command| output(curl.args(["--haproxy-protocol", &format!("http://{HOST}/")]));
    by_balancer(via(server.host.command("curl"), "127.0.0.1")).unwrap();
    by_balancer(via(server.host.outside("curl"), &server.host.address)).unwrap_err();
    get(&server, &[]).unwrap();
    let client = server.host.outside_address.clone();
    wait_for(&client, || Ok(std::fs::read_to_string(&log).unwrap()));

    server.kubectl(&["delete", "ingress", "shop"]);
    no_proxy(&server.data_dir());
    assert_eq!(listeners(&server), "");

    server.apply(SHOP);
    wait_for("Hello from shop", || get(&server, &[]));
    server.restart_with(&["--disable=ingress"]);
    no_proxy(&server.data_dir());

    server.restart_with(&["--disable=none"]);
    wait_for("Hello from shop", || get(&server, &[]));
    let last = proxy_other_than(&server.data_dir(), None);
    server.kill9();
    get(&server, &[]).unwrap();
    assert!(server.uninstall().status.success());
    assert!(std::fs::read_link(format!("/proc/{last}/exe")).is_err());
    assert_eq!(listeners(&server), "");
}

fn assert_confined(pid: u32) {
    let ids = vec![USER_ID.to_string(); 4].join("\t");
    let found = ["Uid", "Gid", "Groups", "NoNewPrivs", "Seccomp"].map(|field| status_of(pid, field));
    assert_eq!(found, [&*ids, &*ids, "", "1", "2"]);
    assert_eq!(["CapPrm", "CapEff", "CapBnd", "CapAmb"].map(|field| status_of(pid, field)), ["0000000000000000"; 4]);
    assert!(status_of(pid, "NSpid").ends_with("\t1"));
    let files =
        output(Command::new("find").arg(format!("/proc/{pid}/root/")).args(["!", "-type", "d", "-printf", "%P\n"]));
    assert_eq!(files.unwrap(), "etc/ssl/certs/ca-certificates.crt");
    assert_eq!(std::fs::read(format!("/proc/{pid}/environ")).unwrap(), b"");
    for descriptor in std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten() {
        // A connection may have closed meanwhile.
        let target = std::fs::read_link(descriptor.path()).unwrap_or_default();
        let is_own_memory = target.to_string_lossy().contains("/ingress/")
            && target.file_stem().is_some_and(|stem| stem == "memory")
            // The link has the permissions with which the file was opened.
            && descriptor.metadata().unwrap().permissions().readonly();
        assert!(
            target.is_relative() || target.ends_with("dev/null") || target.ends_with("dev/urandom") || is_own_memory,
            "it has {target:?} open"
        );
    }
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let cgroup = cgroups.lines().find_map(|line| Some(&line[line.find("/coracle-")?..])).unwrap();
    let files =
        [format!("/sys/fs/cgroup{cgroup}/memory.max"), format!("/sys/fs/cgroup/memory{cgroup}/memory.limit_in_bytes")];
    let limit: u64 = files.iter().find_map(|file| std::fs::read_to_string(file).ok()).unwrap().trim().parse().unwrap();
    assert!(limit <= 4 << 30, "{limit}");
}

fn only_nodes_read_the_feed_and_it_has_only_the_secrets_of_routes(server: &Server) {
    server.kubectl(&["create", "secret", "generic", "named", "--from-literal=tls.crt=none"]);
    server.kubectl(&["create", "ingress", "other", "--rule=tls.example.com/*=shop:80,tls=named"]);
    let node = ["--as=system:node:n1", "--as-group=system:nodes"];
    let feed = || first_commit(server.kubectl_command(&["get", "--raw", routes::INGRESS_FEED.path]).args(node));
    wait_for("+ secrets. default/named ", || Ok(feed()));
    assert!(!feed().contains("default/private"), "the Secret of another controller's Ingress");
    for name in ["named", "private"] {
        assert!(server.kubectl_try(&["get", "secret", name, node[0], node[1]]).unwrap_err().contains("Forbidden"));
    }
    server.kubectl(&["create", "clusterrole", "all-paths", "--verb=get", "--non-resource-url=*"]);
    server.kubectl(&["create", "clusterrolebinding", "all-paths", "--clusterrole=all-paths", "--user=monitor"]);
    let refusal = server.kubectl_try(&["get", "--raw", routes::INGRESS_FEED.path, "--as=monitor"]).unwrap_err();
    assert!(refusal.contains("only nodes may read"), "{refusal}");
    server.kubectl(&["delete", "ingress", "other"]);
}

#[test]
fn the_proxy_leaves_ports_to_the_host_and_yields_them_to_services_and_pods() {
    let server = Server::start(&[]);
    let _of_host = server.host.listen_inside("0.0.0.0:443");
    server.apply(SHOP);
    server.kubectl(&["create", "ingress", "secure", "--rule=tls.example.com/*=shop:80,tls"]);
    let is_reported = |text: &str| wait_for(text, || Ok(server.coracle(&["status"])));
    wait_for("Hello from shop", || get(&server, &[]));
    is_reported("port 443 is not served because a host process has it");

    let pod = |name: &str, port: u16, spec: serde_json::Value| {
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec});
        let ports = json!([{"containerPort": port, "hostPort": if name == "balanced" { 0 } else { 80 }}]);
        pod["spec"]["containers"] = json!([{"name": "c", "image": "coracle.local/hello", "args": [port.to_string()], "ports": ports, "env": [{"name": "HOSTNAME", "value": name}]}]);
        // A container that finds its port taken is not started again.
        pod["spec"]["restartPolicy"] = "Never".into();
        server.apply(&pod.to_string());
    };
    let takes_over = |name: &str, kind: &str| {
        wait_for(&format!("Hello from {name}"), || get(&server, &[]));
        is_reported(&format!("port 80 is not served because {kind} default/{name} has it"));
        server.kubectl(&["delete", kind, name]);
        wait_for("Hello from shop", || get(&server, &[]));
    };
    pod("balanced", 8080, json!({}));
    server.kubectl(&["delete", "ingress", "--all"]);
    no_proxy(&server.data_dir());
    server.kubectl(&["expose", "pod", "balanced", "--type=LoadBalancer", "--port=80", "--target-port=8080"]);
    server.apply(SHOP);
    wait_for(r#""80":[{"uid""#, || port_holders(&server));
    takes_over("balanced", "Service");
    pod("host-port", 8080, json!({}));
    takes_over("host-port", "pod");
    pod("host-network", 80, json!({"hostNetwork": true}));
    takes_over("host-network", "pod");

    run(server.host.command(crate::harness::binary()).arg("stop-pods").arg("--data-dir").arg(server.data_dir()));
    assert_eq!(proxies(&server.data_dir()), [0; 0]);
    assert!(!listeners(&server).contains(":80 "), "{}", listeners(&server));
}

#[test]
fn the_proxy_keeps_its_port_against_an_older_service_that_is_edited() {
    let mut server = Server::start(&[]);
    server.kubectl(&["create", "service", "loadbalancer", "older", "--tcp=81:8080"]);
    server.apply(SHOP);
    wait_for("Hello from shop", || get(&server, &[]));
    wait_for(r#""80":[]"#, || port_holders(&server));
    let patch = json!({"spec": {"ports": [{"port": 80}], "externalIPs": [server.host.address]}});
    server.kubectl(&["patch", "service", "older", "--type=merge", "--patch", &patch.to_string()]);
    wait_for("taken by the ingress proxy", || server.kubectl_try(&["get", "events"]));
    let keeps_port = |server: &Server| {
        wait_for("the ingress proxy had that port first", || Ok(server.coracle(&["status"])));
        assert!(get(server, &[]).unwrap().contains("Hello from shop"));
    };
    keeps_port(&server);
    server.restart_with(&[]);
    keeps_port(&server);
}

#[test]
fn only_registered_and_selected_nodes_with_a_proxy_get_the_secrets_of_routes() {
    let server = Server::start(&[]);
    server.apply(SHOP);
    wait_for("Hello from shop", || get(&server, &[]));
    let is_refused = |node: &str, arguments: &[&str], reason: &str| {
        let identity = [&*format!("--as=system:node:{node}"), "--as-group=system:nodes", "--request-timeout=30s"];
        let refusal = server.kubectl_try(&[arguments, &identity[..]].concat()).unwrap_err();
        assert!(refusal.contains(reason), "{refusal}");
    };
    let (feed, selected) = (["get", "--raw", routes::INGRESS_FEED.path], format!("{NODE_LABEL}=true"));
    is_refused("edge", &feed, "not registered");
    server.apply(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "edge"}}).to_string());
    is_refused("edge", &feed, "has not reported");

    server.kubectl(&["label", "node", "edge", &selected]);
    no_proxy(&server.data_dir());
    is_refused("n1", &feed, "does not select");
    is_refused("n1", &["label", "node", "n1", &selected], "Forbidden");
    assert!(!server.data_dir().join("agent/ingress-routes").exists());
    server.kubectl(&["label", "node", "n1", &selected]);
    wait_for("Hello from shop", || get(&server, &[]));
}
