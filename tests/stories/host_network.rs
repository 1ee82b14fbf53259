//! Machines with networks and firewalls of their own: the start is refused, or `coracle status` names the cause.

use crate::harness::{Host, Server, binary, run};

#[test]
fn a_lan_in_the_pod_range_is_refused_before_anything_is_stored() {
    let (host, folder) = (Host::new(), tempfile::tempdir().unwrap());
    run(host.command("ip").args(["address", "add", "10.42.0.1/24", "dev", "eth0"]));
    let mut command = host.command("timeout");
    command.arg("120").arg(binary()).args(["server", "--config", "/dev/null", "--data-dir"]).arg(folder.path());
    let output = command.arg("--write-kubeconfig").arg(folder.path().join("kubeconfig")).output().unwrap();
    let files = std::fs::read_dir(folder.path().join("server")).unwrap();
    let stored: Vec<_> = files.map(|file| file.unwrap().file_name()).filter(|name| name != "coracle.pid").collect();
    run(host.command(binary()).args(["uninstall", "--yes", "--data-dir"]).arg(folder.path()));
    let refusal = String::from_utf8_lossy(&output.stderr);
    assert!(refusal.contains("10.42.0.1/24 on eth0 overlaps --cluster-cidr 10.42.0.0/16"), "{refusal}");
    assert!(stored.is_empty(), "{stored:?}");
}

#[test]
fn a_router_passes_only_private_clients_to_a_cluster_ip_even_while_the_server_is_down() {
    let mut server = Server::start(&[]);
    server.apply(crate::ingress::SHOP);
    let ip = server.kubectl(&["get", "service/shop", "-o=jsonpath={.spec.clusterIP}"]);
    run(server.host.outside("ip").args(["route", "add", &ip, "via", &server.host.address]));
    let (private, public) = ("192.168.7.7", "203.0.113.7");
    for source in [private, public] {
        run(server.host.outside("ip").args(["address", "add", source, "dev", "lo"]));
    }
    for is_down in [false, true] {
        if is_down {
            server.kill9();
        }
        let fetch = |source: &str| {
            let mut curl = server.host.outside("curl");
            crate::ingress::output(curl.args(["-sS", "--noproxy", "*", "-m", "3", "--interface", source, &ip]))
        };
        crate::ingress::wait_for("Hello from", || fetch(private));
        assert!(fetch(public).is_err_and(|error| error.contains("(28)")), "curl does not time out");
    }
}

#[test]
fn status_sends_probes_and_prints_the_rules_that_a_firewall_needs() {
    let server = Server::start(&[]);
    let nft = |script: &str| run(server.host.command("nft").arg(script));
    nft("add table inet own; add chain inet own input { type filter hook input priority 0; policy drop; }; \
         add rule inet own input iifname lo accept");
    let text = server.wait_until_status("the probes fail", |text| text.contains("cannot reach the cluster's DNS"));
    let rule = "insert rule inet own input ip saddr 10.42.0.0/16 accept";
    assert!(text.contains("cannot reach the Service kubernetes") && text.contains(&format!("`nft {rule}`")), "{text}");
    nft(rule);
    server.wait_until_status("the probes pass", |text| is_probed_without(text, "cannot reach"));
}

#[test]
fn status_reports_a_firewall_that_closes_the_ports_of_routes() {
    let server = Server::start(&[]);
    let nft = |script: &str| run(server.host.command("nft").arg(script));
    nft("add table inet own; add chain inet own input { type filter hook input priority 0; }; \
         add rule inet own input tcp dport 80 drop");
    let text = server.coracle(&["status"]);
    assert!(!text.contains("firewall"), "without routes: {text}");
    server.apply(crate::ingress::SHOP);
    let text = server
        .wait_until_status("the firewall is named", |text| text.contains("drops connections to the ingress on 80/tcp"));
    let rule = "insert rule inet own input tcp dport 80 accept";
    let has = |text: &str, label: &str, ports: &str| {
        text.lines().any(|line| line.starts_with(label) && line.ends_with(&format!("the ingress on {ports}")))
    };
    assert!(text.contains(rule) && has(&text, "Advice", "80/tcp"), "{text}");
    nft("add rule inet own input tcp dport 443 drop");
    let text = server.wait_until_status("both ports are closed", |text| has(text, "Problem", "80/tcp and 443/tcp"));
    assert!(text.contains("node-restriction.kubernetes.io/ingress=true"), "{text}");
    nft(rule);
    nft("insert rule inet own input tcp dport 443 accept");
    server.wait_until_status("both ports are open", |text| is_probed_without(text, "firewall"));
}

/// The absence of a finding proves nothing if the probes have no result.
fn is_probed_without(status: &str, finding: &str) -> bool {
    !status.contains("the pod network of") && !status.contains(finding)
}

#[test]
fn a_server_that_listens_on_loopback_reaches_itself() {
    let server = Server::start(&["--bind-address=127.0.0.1", "--disable-agent"]);
    server.wait_until_status("nothing is wrong", |text| {
        text.contains("Nothing is wrong") && !text.contains("unreachable")
    });
}
