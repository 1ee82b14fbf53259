//! An administrator saves the whole ruleset, and loads it at boot or while the node runs.

use super::cluster::Cluster;
use super::*;
use crate::policy::Source;

const POLICY: &str = "ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}], \
    egress: [{to: [{ipBlock: {cidr: 0.0.0.0/0, except: [192.0.2.0/24]}}, {ipBlock: {cidr: '::/0'}}], \
    ports: [{port: http}, {port: 53, protocol: UDP}, {port: 90, endPort: 65535, protocol: SCTP}]}]";

/// Returns the command that loads the ruleset again.
fn save(host: &Host) -> String {
    let file = host.directory.path().join("nftables.conf");
    let rules = host.node.command("nft list ruleset");
    std::fs::write(&file, format!("flush ruleset\n{rules}table inet own {{}}\n")).unwrap();
    format!("nft -f {}", file.display())
}

#[test]
fn a_saved_ruleset_loads_and_its_stale_tables_are_replaced() {
    let Some(cluster) = Cluster::for_policies("0000b01", 1) else { return };
    let (host, db, web) = (&cluster.hosts[0], cluster.pod(0, "db"), cluster.pod(0, "web"));
    let _exposed = host
        .pod("exposed", vec![HostPort { protocol: Protocol::Tcp, host_ip: None, host_port: 81, container_port: 8080 }]);
    cluster.policy("db", POLICY);
    let kinds = [r#""sessionAffinity":"ClientIP""#, r#""externalTrafficPolicy":"Local""#];
    for (number, (ip, kind)) in db.ips.iter().flat_map(|ip| kinds.map(|kind| (ip, kind))).enumerate() {
        let (name, prefix) = (format!("s{number}"), if ip.is_ipv4() { "10.43.0." } else { "fd43::" });
        let ports = format!(r#""ports":[{{"port":80,"nodePort":3000{number}}}]"#);
        host.service(&name, &format!(r#""type":"NodePort","clusterIP":"{prefix}5{number}",{ports},{kind}"#));
        host.slice(&name, TO_8080, &[(&ip.to_string(), &host.config.node_name)]);
    }
    host.settle();
    web.space.ask("10.43.0.50:80").unwrap();
    assert!(host.nft().contains("size 65535"), "the kernel bounds the clients of an endpoint");
    let load = save(host);

    let booted = Space::new();
    booted.command(&load);
    let tables = booted.command("nft list tables");
    assert!(tables.contains("inet own") && !tables.contains("guard"), "{tables}");

    host.service("later", &format!(r#""clusterIP":"10.43.0.60",{TCP_80}"#));
    host.slice("later", TO_8080, &[(&web.ips[0].to_string(), &host.config.node_name)]);
    cluster.list(Source::Policies, Vec::new());
    host.settle();
    host.node.command(&load);
    until("the later Service is back, and the deleted policy is gone", || db.space.probe("10.43.0.60:80").is_ok());
    assert!(host.nft().contains("inet own"));
}

#[test]
fn no_denied_packet_passes_during_a_reload() {
    let Some(cluster) = Cluster::for_policies("0000b02", 1) else { return };
    let (host, db, other) = (&cluster.hosts[0], cluster.pod(0, "db"), cluster.pod(0, "other"));
    let load = save(host);
    cluster.policy("db", POLICY);
    let [victim, flood] = [&db, &other].map(|pod| pod.space.run(|| std::net::UdpSocket::bind("0.0.0.0:9000").unwrap()));
    std::thread::scope(|scope| {
        let reloads = scope.spawn(|| (0..5).for_each(|_| drop(host.node.command(&load))));
        while !reloads.is_finished() {
            flood.send_to(b"?", (db.ips[0], 9000)).unwrap();
        }
    });
    victim.set_nonblocking(true).unwrap();
    assert_eq!(victim.recv(&mut [0]).map_err(|error| error.kind()), Err(std::io::ErrorKind::WouldBlock));
}
