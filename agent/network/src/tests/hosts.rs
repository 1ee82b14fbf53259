//! Machines with VPNs, firewalls, networks and programs of their own.

use std::io::ErrorKind::TimedOut;
use std::io::Write;
use std::process::{Child, Command, Stdio};

use coracle_common::overlay::probes::{Failure, Target};

use super::cluster::{Cluster, Families, node_object};
use super::*;
use crate::diagnosis;
use crate::policy::{Source, testing};

impl Host {
    fn findings(&self) -> String {
        format!("{:?}", self.config.findings.list())
    }

    /// The harness runs no DNS responder. The network counts as started long ago.
    fn diagnose(&self, has_proxy: bool) -> Vec<Failure> {
        let config = NetworkConfig { cluster_dns: Vec::new(), ..self.config.clone() };
        self.node.run(move || diagnosis::publish(&config, has_proxy, 1450).unwrap());
        let folder = self.config.agent_dir.clone();
        std::fs::File::open(folder.join("probes.json")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        self.node.run(move || diagnosis::run(&folder, std::process::id()))
    }

    /// Runs the first commands in a remedy.
    fn follow(&self, remedy: &str) {
        remedy.split('`').nth(1).unwrap().split("; ").for_each(|command| drop(self.node.command(command)));
    }
}

/// Another process owns the name of a table until it is dropped.
struct Owner(Child);

impl Owner {
    fn of(space: &Space, table: &str) -> Self {
        let mut child =
            space.run(|| Command::new("nft").arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
        writeln!(child.stdin.as_mut().unwrap(), "add table {table} {{ flags owner; }}").unwrap();
        let owner = Self(child);
        until("the table exists", || space.command("nft list tables").contains(table));
        owner
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn pods_work_beside_the_routing_rules_of_a_vpn() {
    if !is_root() {
        return;
    }
    let world = World::new("0000e001");
    let ((a, _), (_b, b_ip)) = (world.pod("a", Vec::new()), world.pod("b", Vec::new()));
    world.service("web", &format!(r#""clusterIP":"10.43.0.50",{TCP_80}"#));
    world.slice("web", TO_8080, &[(&b_ip.to_string(), "me")]);
    world.settle();
    let own_rules = || world.node.command("ip rule").matches("to 10.4").count();
    assert_eq!(own_rules(), 0, "a machine without a VPN needs none");
    world.node.command("ip route add default dev wire table 52");
    // As Tailscale does, and as wg-quick, whose rule goes before all others.
    for rule in ["pref 5270 lookup 52", "not fwmark 51820 lookup 52"] {
        world.node.command(&format!("ip rule add {rule}"));
        until("Services work", || a.probe("10.43.0.50:80").is_ok() && world.node.probe("10.43.0.50:80").is_ok());
    }
    world.node.command("ip rule delete to 10.42.0.0/16");
    until("the rule is back", || own_rules() == 2);
    let World { host: Host { node, network, proxy, overlay, directory, .. }, client: _client } = world;
    drop((network, proxy, overlay));
    until("the teardown succeeds", || teardown("0000e001", directory.path()).is_empty());
    assert!(!node.command("ip rule").contains("to 10.4"));
}

#[test]
fn a_network_in_the_clusters_ranges_refuses_a_new_node_and_is_a_finding_of_a_running_one() {
    if !is_root() {
        return;
    }
    let world = World::new("0000e002");
    let _pod = world.pod("a", Vec::new());
    let refusal = || {
        let (config, new) = (world.config.clone(), world.directory.path().join("new"));
        let check =
            move || conflicts::check_new_node(&new, &config.cluster_cidrs, &config.service_cidrs, config.backend);
        world.node.run(check).err().map(|error| error.to_string())
    };
    for wide in ["0.0.0.0/1", "10.0.0.0/8", "10.42.0.0/16 table 52"] {
        world.node.command(&format!("ip route add {wide} via {CLIENT}"));
    }
    assert_eq!(refusal(), None);
    for (kind, what, flag) in
        [("address", "10.42.7.1/24", "--cluster-cidr"), ("route", "10.43.5.0/24", "--service-cidr")]
    {
        world.node.command(&format!("ip {kind} add {what} dev wire"));
        assert!(refusal().unwrap().contains(&format!("{what} on wire overlaps {flag}")));
        until("it is a finding", || world.findings().contains(flag));
        world.node.command(&format!("ip {kind} delete {what} dev wire"));
        until("it is resolved", || world.findings() == "[]");
    }
    world.node.command(&format!("ip address add 169.254.7.7/16 dev {}", names::link("0000e002", "uid-a")));
    until("the network manager is a finding", || world.findings().contains("denyinterfaces"));
}

#[test]
fn a_second_instance_neither_takes_nor_removes_the_network_of_the_first() {
    if !is_root() {
        return;
    }
    let node = Space::new();
    let directory = tempfile::tempdir().unwrap();
    let refusal = |id: &'static str| {
        let agent_dir = directory.path().to_owned();
        node.run(move || crate::instances::check(id, &agent_dir)).err().map(|error| error.to_string())
    };
    assert_eq!(refusal("0000e0b2"), None);
    node.run(|| host::services_link(&mut crate::netlink::Socket::route().unwrap(), "0000e0b1").unwrap());
    assert!(refusal("0000e0b2").unwrap().contains("ID 0000e0b1"));
    assert_eq!(refusal("0000e0b1"), None);

    // An earlier release has let the second one start.
    std::fs::create_dir(directory.path().join("ipam")).unwrap();
    let config = config("0000e0b2", "me", directory.path());
    node.run(move || host::prepare(&config).and_then(|_| teardown::remember(&config)).unwrap());
    assert_eq!(refusal("0000e0b2"), None);
    assert!(node.run(|| crate::instances::finding("0000e0b2").unwrap()).unwrap().what.contains("ID 0000e0b1"));
    let shared = || [node.command("ip -4 route"), node.command("ip -4 address show lo")];
    let before = shared();
    assert!(teardown("0000e0b2", directory.path()).is_empty());
    assert_eq!(shared(), before);
}

#[test]
fn a_teardown_leaves_forwarding_on_for_docker() {
    if !is_root() {
        return;
    }
    for (trace, forwarding) in [
        ("ip link add docker0 type bridge", "1\n"),
        ("iptables-nft -t nat -A POSTROUTING -j MASQUERADE", "1\n"),
        ("iptables-legacy -w -t nat -A POSTROUTING -j MASQUERADE", "1\n"),
        // This leaves an empty table, as loading `iptable_nat` does before Linux 5.15.
        ("iptables-legacy -w -t nat -S", "0\n"),
    ] {
        let (node, directory) = (Space::new(), tempfile::tempdir().unwrap());
        let config = config("0000e003", "me", directory.path());
        node.run(move || host::prepare(&config).and_then(|_| teardown::remember(&config)).unwrap());
        node.command(trace);
        assert!(teardown("0000e003", directory.path()).is_empty());
        assert_eq!(node.command("cat /proc/sys/net/ipv4/ip_forward"), forwarding, "{trace}");
    }
}

#[test]
fn a_legacy_table_is_a_firewall_only_with_a_rule_or_a_policy() {
    if !is_root() {
        return;
    }
    for (arguments, is_firewall) in [("-S", false), ("-P INPUT DROP", true), ("-A INPUT -j DROP", true)] {
        let node = Space::new();
        node.command(&format!("iptables-legacy -w {arguments}"));
        let found = node.run(|| format!("{:?}", crate::firewall::advice::Firewalls::detect()));
        assert_eq!(found.contains("iptables-legacy"), is_firewall, "{arguments}");
    }
}

#[test]
fn a_refused_service_table_blocks_the_node_until_it_is_written() {
    if !is_root() {
        return;
    }
    let (node, directory) = (Space::new(), tempfile::tempdir().unwrap());
    let owner = Owner::of(&node, "ip coracle-0000e004");
    let config = config("0000e004", "me", directory.path());
    let findings = config.findings.clone();
    let proxy =
        node.run(move || proxy::start(&config, tokio::sync::watch::Sender::default(), Box::new(|| ())).unwrap());
    proxy.send(Input::Service(Event::Synced));
    proxy.send(Input::Slice(Event::Synced));
    until("it blocks", || findings.list().iter().any(|one| one.blocking && one.what.contains("nftables")));
    drop(owner);
    until("it is resolved", || findings.list().is_empty());
}

#[test]
fn a_refused_policy_table_lets_pods_run_without_policies_and_never_fails_open() {
    if !is_root() {
        return;
    }
    let (node, neighbour) = (Space::new(), Space::new());
    node.wire("wire", &neighbour, "wire".into());
    node.address("wire", &format!("{NODE}/24"));
    let owner = Owner::of(&node, "inet coracle-0000e005-policy-copy");
    let host = Host::new(node, "0000e005", "me", |_| ());
    host.network.set_pod_cidrs(&["10.42.0.0/24".parse().unwrap()]).unwrap();
    let [a, b, c] = ["n/a", "n/b", "n/c"].map(|key| host.unreported_pod(key));
    a.reaches(&b.ips, 8080);
    let is_blocked = || host.config.findings.list().iter().any(|one| one.blocking);
    assert!(!is_blocked());
    let rules = "podSelector: {matchLabels: {app: b}}, policyTypes: [Ingress], ingress: [{ports: [{port: 8081}]}]";
    host.send(Source::Policies, Event::Applied(testing::policy("n/b", testing::yaml(rules))));
    until("it blocks", is_blocked);
    assert!(a.space.probe(&format!("{}:8080", b.ips[0])).is_err());
    a.reaches(&c.ips, 8080);
    assert!(host.node.ask(&format!("{}:8080", b.ips[0])).is_ok(), "the node's probes pass");
    drop(owner);
    host.await_policies();
    until("it is resolved", || host.findings() == "[]");
    a.reaches(&b.ips, 8081);
    assert_eq!(a.space.probe(&format!("{}:8080", b.ips[0])), Err(TimedOut));
}

#[test]
fn a_listener_of_the_host_keeps_its_port_and_a_host_port_takes_no_other_address() {
    if !is_root() {
        return;
    }
    let world = World::new("0000e006");
    world.node.serve("0.0.0.0:9100".parse().unwrap(), "host");
    let (b, b_ip) = world.pod("b", Vec::new());
    let port = HostPort {
        protocol: Protocol::Tcp,
        host_ip: Some(CLIENT.parse().unwrap()),
        host_port: 81,
        container_port: 8080,
    };
    world.node.serve("127.0.0.53:81".parse().unwrap(), "resolver");
    let _tenant = world.pod("tenant", vec![HostPort { host_ip: None, ..port.clone() }, port]);
    world.client.serve(format!("{CLIENT}:81").parse().unwrap(), "neighbour");
    let ports = r#""ports":[{"name":"a","port":9100},{"name":"b","port":80}]"#;
    world.service("web", &format!(r#""clusterIP":"10.43.0.50","externalIPs":["{NODE}"],{ports}"#));
    world.slice("web", r#"{"name":"a","port":8080},{"name":"b","port":8080}"#, &[(&b_ip.to_string(), "me")]);
    world.settle();
    for (from, to, name) in [
        (&world.client, "192.0.2.1:9100", "host"),
        (&world.client, "192.0.2.1:80", "b"),
        (&b, "192.0.2.2:81", "neighbour"),
        (&b, "192.0.2.1:81", "tenant"),
        (&world.node, "127.0.0.53:81", "resolver"),
    ] {
        assert_eq!(from.ask(to).unwrap().0, name, "{to}");
    }
    assert!(world.findings().contains("9100/TCP"), "{}", world.findings());
}

#[test]
fn probes_name_the_rules_that_a_native_firewall_needs_and_leave_nothing() {
    if !is_root() {
        return;
    }
    let world = World::new("0000e007");
    world.node.serve(format!("{NODE}:8080").parse().unwrap(), "api");
    world.service("api", r#""clusterIP":"10.43.0.1","ports":[{"port":443}]"#);
    world.slice("api", TO_8080, &[(NODE, "me")]);
    world.settle();
    let slices = world.config.agent_dir.join("net").join(recall::SLICES.folder);
    let slice = serde_json::json!({
        "metadata": {"namespace": "default", "name": "kubernetes"}, "addressType": "IPv4",
        "ports": [{"port": 8080}], "endpoints": [{"addresses": [NODE]}],
    });
    std::fs::create_dir_all(&slices).unwrap();
    std::fs::write(slices.join("kubernetes"), slice.to_string()).unwrap();
    let _pod = world.unreported_pod("n/a");
    let deny = testing::policy("n/all", testing::yaml("podSelector: {}, policyTypes: [Ingress, Egress]"));
    world.send(Source::Policies, Event::Applied(deny));
    world.await_policies();
    let before = world.node.command("ip link");
    assert_eq!(world.diagnose(true), []);
    let folder = world.config.agent_dir.clone();
    let elsewhere = world.client.run(move || diagnosis::run(&folder, std::process::id()));
    assert!(elsewhere[0].what.contains("cannot find the node's network namespace"), "{elsewhere:?}");
    world.node.command("nft add table inet own");
    for hook in ["input", "forward"] {
        world
            .node
            .command(&format!("nft add chain inet own {hook} {{ type filter hook {hook} priority 0; policy drop; }}"));
    }
    let failures = world.diagnose(true);
    assert_eq!(failures.iter().map(|one| &one.target).collect::<Vec<_>>(), [&Target::Pod, &Target::Service]);
    failures.iter().for_each(|failure| world.follow(&failure.remedy));
    assert_eq!(world.diagnose(true), []);
    assert_eq!(world.node.command("ip link"), before);

    world.slice("api", r#"{"port":8081}"#, &[(NODE, "me")]);
    world.settle();
    let codes: Vec<_> = world.diagnose(true).into_iter().map(|failure| failure.code.to_string()).collect();
    assert_eq!(codes, ["api-service-unreachable"], "the firewall admits pods");
}

#[test]
fn probes_name_the_command_that_opens_the_overlays_port() {
    if !cluster::can_vxlan() {
        return;
    }
    let cluster = Cluster::new("0000e08", OverlayBackend::Vxlan, Families::Both, 2);
    cluster.tell_all();
    let host = &cluster.hosts[0];
    let (mut folder, _) = recall::CollectionDir::open(&host.config.agent_dir.join("net"), &recall::NODES).unwrap();
    folder.take(node_object(2, &["192.0.2.2".into()], &["10.42.2.0/24".into()]));
    folder.write().unwrap();
    assert_eq!(host.diagnose(false), []);
    host.node.command("iptables-nft -A INPUT -p tcp --dport 23 -j DROP");
    cluster.hosts[1].node.command("iptables-nft -A INPUT -p udp --dport 8472 -j DROP");
    let failures = host.diagnose(false);
    assert!(
        matches!(&failures[..], [one] if &*one.code == "overlay-unreachable" && !format!("{one:?}").contains("firewall")),
        "{failures:?}"
    );
    cluster.hosts[1].node.command("iptables-nft -F INPUT");
    host.node.command("iptables-nft -A INPUT -p udp --dport 8472 -j DROP");
    let failures = host.diagnose(false);
    assert_eq!(
        failures.iter().map(|one| &one.target).collect::<Vec<_>>(),
        [&Target::Node { name: "n2".into(), is_up: true }]
    );
    assert!(failures[0].remedy.contains("`iptables -I INPUT -p udp --dport 8472 -j ACCEPT`"), "{failures:?}");
}
