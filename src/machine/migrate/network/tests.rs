//! Against the kernel, each in a network namespace of its own. `tests/migrate/network` has the rules of the real programs.

use std::io::{BufRead, BufReader, Write};
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};

use serde_json::json;

use super::*;

const HOST: &str = r#"
ip link set lo up; ip link add eth0 up type veth peer name lan; ip link set lan up; ip address add 192.0.2.1/24 dev eth0
ip link add docker0 type bridge; ip link add veth1 master docker0 type veth peer name container
ip route add 198.51.100.0/24 via 192.0.2.9; ip address add 2001:db8::1/64 dev eth0 nodad; ip route add fd99::/64 via 2001:db8::9
ipset create KUBE-CLUSTER-IPS-ALLOWED hash:ip; nft add table ip tailscale
for t in $TOOLS; do
  for chain in DOCKER KUBE-VIP-EGRESS KUBE-EXTRA KUBE-FIREWALL-OWN ufw-input; do $t -N $chain; $t -A $chain -i x -c 7 700; $t -A $chain -i x -j DROP; $t -A FORWARD -j $chain; done
  $t -A ufw-input -i x -m comment --comment "flannel, KUBE-SERVICES" -j ACCEPT
  for chain in CNI-HOSTPORT-DNAT CNI-DN-ff; do $t -t nat -N $chain; done
  $t -t nat -A PREROUTING -j CNI-HOSTPORT-DNAT
  $t -t nat -A CNI-HOSTPORT-DNAT -m comment --comment 'dnat name: "podman" id: "f00df00d"' -j CNI-DN-ff
done
"#;
const FLANNEL: &str = r#"
ip link add flannel.1 type vxlan id 1 dstport 8472; ip route add 10.42.1.0/24 via 192.0.2.2
ip link add flannel-v6.1 type bridge; ip route add fd42:0:0:1::/64 via 2001:db8::2
ip link add cni0 type bridge; ip address add 10.42.0.1/24 dev cni0; ip link add veth2 master cni0 type veth peer name pod
ipset create KUBE-SRC-A hash:ip; ipset create inet6:KUBE-DST-A hash:ip family inet6
for t in $TOOLS; do
  for chain in FLANNEL-FWD KUBE-ROUTER-FORWARD KUBE-POD-FW-A; do $t -N $chain; $t -I FORWARD 2 -j $chain; done
  $t -A FORWARD -m comment --comment "KUBE-ROUTER rule to explicitly ACCEPT traffic that comply to network policies" -j ACCEPT
  $t -t nat -N CNI-DN-aa; $t -t nat -I CNI-HOSTPORT-DNAT -m comment --comment 'dnat name: "cbr0" id: "uncached"' -j CNI-DN-aa
done
iptables-nft -A KUBE-POD-FW-A -m set --match-set KUBE-SRC-A src -j ACCEPT
"#;
const KUBE_PROXY_AND_PODS: &str = r#"
echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
nft add table ip kube-proxy; nft add table ip6 kube-proxy; ipset create KUBE-CLUSTER-IP hash:ip; ip link add kube-ipvs0 type bridge
for t in $TOOLS; do
  for chain in KUBE-NODEPORTS KUBE-FIREWALL; do $t -N $chain; $t -I FORWARD -j $chain; done
  for chain in KUBE-SERVICES KUBE-SVC-A CNI-DN-bb; do $t -t nat -N $chain; done
  $t -t nat -I PREROUTING -j KUBE-SERVICES; $t -t nat -A KUBE-SERVICES -g KUBE-SVC-A
  $t -t nat -A CNI-HOSTPORT-DNAT -m comment --comment 'dnat name: "other" id: "c0ffee01"' -j CNI-DN-bb
done
"#;
const STATE: &str = r"
for t in $TOOLS; do $t-save -c | sed '/^#/d; /^:/s/ \[.*//'; done
nft list tables; ipset list -n; ip -br link | cut -d' ' -f1; ip route | cut -d' ' -f1-3; cat /proc/sys/net/ipv4/conf/all/route_localnet
ip -6 route show root fd00::/8
";

fn shell(script: &str) -> String {
    let tools = "iptables-nft ip6tables-nft iptables-legacy ip6tables-legacy";
    let output =
        Command::new("sh").args(["-ec", &script.replace("$t -", "$t -w -")]).env("TOOLS", tools).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// With the cached results of a pod and of a container of podman.
fn network(folder: &Path) -> K3sNetwork {
    let pod = json!([["K8S_POD_NAMESPACE", "shop"], ["K8S_POD_NAME", "web"], ["K8S_POD_UID", "uid-1"]]);
    let podman = json!([["K8S_POD_NAMESPACE", "db"], ["K8S_POD_NAME", "db"]]);
    let config = k8s_openapi::ByteString(br#"{"name":"n","cniVersion":"1.0.0","plugins":[{"type":"other"}]}"#.into());
    std::fs::create_dir(folder.join("results")).unwrap();
    std::fs::write(folder.join("results/emptied"), "").unwrap();
    for (id, arguments, address) in [("c0ffee01", pod, "10.42.0.2/24"), ("f00df00d", podman, "10.88.0.2/16")] {
        let result = json!({"containerId": id, "networkName": "n", "ifName": "eth0", "config": config,
            "cniArgs": arguments, "result": {"ips": [{"address": address}]}});
        std::fs::write(folder.join("results").join(id), result.to_string()).unwrap();
    }
    K3sNetwork { cni_dir: folder.into(), ..K3sNetwork::default() }
}

fn in_namespace(programs: &'static str, test: fn(K3sNetwork)) {
    let thread = std::thread::spawn(move || {
        let is_missing = |name: &str| shell(&format!("command -v {name} || true")).is_empty();
        if programs.split(' ').any(is_missing) || nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return coracle_golden::skip(&format!("needs root and {programs}"));
        }
        let folder = tempfile::tempdir().unwrap();
        test(network(folder.path()));
    });
    thread.join().unwrap();
}

#[test]
fn the_host_is_as_before_k3s_and_a_foreign_network_stays() {
    in_namespace("iptables-legacy nft ipset", |network| {
        let cluster_cidrs = vec![network.cluster_cidrs[0], "fd42::/56".parse().unwrap()];
        let network = K3sNetwork { is_host_gw: true, cluster_cidrs, ..network };
        let [host, with_flannel, _] = [HOST, FLANNEL, KUBE_PROXY_AND_PODS].map(|part| shell(&[part, STATE].concat()));
        K3sNetwork { has_flannel: false, has_network_policy: false, ..network.clone() }.remove().unwrap();
        assert_eq!(shell(STATE), with_flannel);
        for _ in 0..2 {
            network.remove().unwrap();
            assert_eq!(shell(STATE), host);
        }
    });
}

#[test]
fn only_the_connections_routes_and_bridge_of_the_cluster_go() {
    in_namespace("iptables-nft busybox", |network| {
        shell(
            "ip link set lo up; ip link add cni0 up type bridge; ip address add 10.88.0.1/16 dev cni0; ip address add 10.42.0.7 dev lo",
        );
        shell("iptables-nft -t nat -A OUTPUT -p udp --dport 30053 -j DNAT --to-destination 10.42.0.7:53");
        shell("busybox ping -c1 10.42.0.7; ip route add 10.42.200.0/24 via 10.88.0.9");
        let client = UdpSocket::bind("10.88.0.1:0").unwrap();
        let ports = || {
            let flows = Socket::netfilter().unwrap().flows(Ipv4Addr::UNSPECIFIED.into(), 17).unwrap();
            Vec::from_iter(flows.iter().map(|flow| flow.original.destination_port))
        };
        for to in ["10.88.0.1:30053", "10.88.0.1:123"] {
            client.send_to(b"x", to).unwrap();
        }
        assert_eq!(ports().len(), 2);
        network.remove().unwrap();
        assert_eq!(ports(), [123]);
        assert!(shell("ip link").contains("cni0"));
        assert!(shell("ip route").contains("10.42.200.0/24"));
    });
}

/// The findings for ServiceLB's pod of Traefik, each as its verdict, code and remedy.
fn port_findings(network: &K3sNetwork, ingress: Ingress) -> Vec<String> {
    let pod =
        json!([["K8S_POD_NAMESPACE", "kube-system"], ["K8S_POD_NAME", "svclb-traefik-1-a"], ["K8S_POD_UID", "u"]]);
    let ports = json!([{"HostPort": 80, "ContainerPort": 80, "Protocol": "tcp", "HostIP": ""}]);
    let sandbox = json!({"containerId": "c0ffee02", "networkName": "cbr0", "ifName": "eth0", "config": "",
        "cniArgs": pod, "capabilityArgs": {"portMappings": ports}, "result": {"ips": [{"address": "10.42.0.3/24"}]}});
    let mut report = Report::default();
    ports::check(network, &[serde_json::from_value(sandbox).unwrap()], ingress, &mut report);
    let command = |remedy: &str| remedy.split('`').nth(1).unwrap().replace("-legacy", "");
    report.items().iter().map(|it| format!("{:?} {}: {}", it.verdict, it.code, command(&it.remedy))).collect()
}

#[test]
fn a_firewall_is_judged_without_the_rules_of_k3s() {
    in_namespace("iptables-legacy nft ipset", |network| {
        shell(HOST);
        let port = "host-firewall: iptables -I INPUT -p tcp --dport 80 -j ACCEPT";
        let pods = "Differs host-firewall: iptables -I INPUT -s 10.42.0.0/16 -j ACCEPT";
        for tool in ["iptables-nft", "iptables-legacy"] {
            shell(&format!("t={tool}; $t -P INPUT DROP"));
            assert_eq!(port_findings(&network, Ingress::Undecided), [format!("Differs {port}")]);
            let comment = "KUBE-ROUTER rule to explicitly ACCEPT traffic that comply to network policies";
            shell(&format!("t={tool}; $t -A INPUT -m comment --comment '{comment}' -m mark --mark 0x20000 -j ACCEPT"));
            assert_eq!(port_findings(&network, Ingress::Proxy), [format!("Blocks {port}"), pods.to_owned()]);
            assert_eq!(port_findings(&network, Ingress::Traefik), [pods]);
            shell(&format!("t={tool}; $t -I INPUT -p tcp --dport 80 -j ACCEPT; $t -I INPUT -s 10.42.0.0/16 -j ACCEPT"));
            assert_eq!(port_findings(&network, Ingress::Proxy), [""; 0]);
        }
        shell("ip link add cni0 type bridge");
        for (hook, rule) in [("forward", "iifname cni0"), ("input", "iif cni0 tcp dport 6443")] {
            let rules = format!("type filter hook {hook} priority 0; policy drop; {rule} accept;");
            shell(&format!("nft 'table inet own {{ chain on_{hook} {{ {rules} }}; }}'"));
            let [finding] = port_findings(&network, Ingress::Traefik).try_into().unwrap();
            shell(finding.strip_prefix("Blocks host-firewall: ").unwrap());
            assert_eq!(port_findings(&network, Ingress::Traefik), [""; 0]);
        }
    });
}

#[test]
fn a_listener_behind_a_host_port_is_reported() {
    in_namespace("ip", |network| {
        shell(
            "ip link set lo up; ip address add 198.51.100.1 dev lo; ip link add eth0 up type veth peer name lan
            ip link set lan up; ip address add 192.0.2.1/24 dev eth0; ip route add default via 192.0.2.9",
        );
        let (blocks, differs) = (Some("Blocks"), Some("Differs"));
        for (address, verdict) in
            [([0; 4], blocks), ([192, 0, 2, 1], blocks), ([198, 51, 100, 1], differs), ([127, 0, 0, 1], None)]
        {
            let listener = std::net::TcpListener::bind((Ipv4Addr::from(address), 80)).unwrap();
            let expected = Vec::from_iter(verdict.map(|verdict| format!("{verdict} host-listener: ss -lntup")));
            assert_eq!(port_findings(&network, Ingress::Traefik), expected);
            assert_eq!(port_findings(&network, Ingress::Proxy), ["Blocks host-listener: ss -lntup"]);
            // A child that another test is starting may hold a copy of the descriptor.
            nix::sys::socket::shutdown(listener.as_raw_fd(), nix::sys::socket::Shutdown::Both).unwrap();
        }
    });
}

#[test]
#[ignore = "tests/vm/run ipvs"]
fn only_the_virtual_servers_of_kube_proxy_go() {
    in_namespace("ipvsadm ipset", |network| {
        // Without a table of local routes, no address counts as unicast.
        shell("ip link set lo up");
        shell(
            "ipvsadm -A -t 192.0.2.1:31000 -s rr; ipvsadm -A -u 192.0.2.1:8080 -s rr; ipvsadm -A -t 192.0.2.5:443 -s rr",
        );
        let before =
            shell("ipvsadm -A -t 192.0.2.1:6443 -s rr; ipvsadm -a -t 192.0.2.1:6443 -r 192.0.2.2 -m; ipvsadm -Sn");
        shell("ip link add kube-ipvs0 type bridge; ip address add 10.43.0.10 dev kube-ipvs0; ip address add fd43::1 dev kube-ipvs0
            ipvsadm -A -u 10.43.0.10:53 -s rr; ipvsadm -A -t '[fd43::1]:443' -s rr
            ipset create KUBE-NODE-PORT-TCP bitmap:port range 0-65535; ipset add KUBE-NODE-PORT-TCP 8080
            ipset create KUBE-LOAD-BALANCER hash:ip,port; ipset add KUBE-LOAD-BALANCER 192.0.2.1,tcp:443
            ipset create KUBE-6-EXTERNAL-IP hash:ip,port family inet6; ipset add KUBE-6-EXTERNAL-IP 2001:db8::1,udp:53
            ipvsadm -A -t 192.0.2.1:8080 -s rr; ipvsadm -A -t 192.0.2.1:443 -s rr; ipvsadm -A -u '[2001:db8::1]:53' -s rr
            ipvsadm -A -t 192.0.2.1:80 -s rr; ipvsadm -a -t 192.0.2.1:80 -r 10.42.0.5:8000 -m");
        network.remove().unwrap();
        assert_eq!(shell("ipvsadm -Sn; ipset list -n"), before);
    });
}

#[test]
fn a_pod_keeps_its_address_although_another_starts_first() {
    let folder = tempfile::tempdir().unwrap();
    network(folder.path()).hand_over(folder.path()).unwrap();
    let mut ipam = coracle_network::ipam::Ipam::load(folder.path().join("agent/ipam")).unwrap();
    ipam.set_ranges(&["10.42.0.0/24".parse().unwrap()]).unwrap();
    assert_eq!(["new", "uid-1"].map(|uid| ipam.addresses_for(uid).unwrap()[0].to_string()), ["10.42.0.3", "10.42.0.2"]);
}

#[test]
fn the_end_removes_only_the_files_of_the_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let network = network(folder.path());
    let paths = ["networks/cbr0", "networks/podman", "results/c0ffee01", "results/f00df00d"]
        .map(|name| folder.path().join(name));
    paths[..2].iter().for_each(|path| std::fs::create_dir_all(path).unwrap());
    network.finish(0).unwrap();
    assert!(paths.iter().all(|path| path.exists()));
    for has_flannel in [false, true] {
        K3sNetwork { has_flannel, ..network.clone() }.finish(i64::MAX).unwrap();
        assert_eq!(paths.each_ref().map(|path| path.exists()), [!has_flannel, true, false, true]);
    }
}

#[test]
fn a_saved_ruleset_with_services_blocks() {
    let etc = tempfile::tempdir().unwrap();
    std::fs::create_dir(etc.path().join("iptables")).unwrap();
    for (rules, blocks) in [("# without KUBE-SVC-*\n-A INPUT -j DROP", false), ("-A KUBE-SERVICES -j KUBE-SVC-A", true)]
    {
        std::fs::write(etc.path().join("iptables/rules.v4"), rules).unwrap();
        let mut report = Report::default();
        rules::check_saved(etc.path(), &mut report);
        assert_eq!(report.to_string().contains("rules.v4"), blocks, "{report}");
    }
}

/// The script has the story, and requests this module's functions for its hosts.
#[test]
#[ignore = "tests/run migrate-network"]
fn machines_move_one_by_one_beside_flannel_and_kube_proxy() {
    let mut script =
        Command::new("../../../tests/migrate/network").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut responses = script.stdin.take().unwrap();
    for request in BufReader::new(script.stdout.take().unwrap()).lines().map(Result::unwrap) {
        let words: Vec<&str> = request.split(' ').collect();
        nix::sched::setns(std::fs::File::open(words[0]).unwrap(), nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let result = match words[1..] {
            [data, "coracle", instance] => remove_coracle(instance, data.as_ref()),
            [data, backend, cni_dir] => {
                let (has_flannel, is_host_gw) = (backend != "none", backend == "host-gw");
                let network = K3sNetwork { cni_dir: cni_dir.into(), has_flannel, is_host_gw, ..K3sNetwork::default() };
                network.hand_over(data.as_ref()).and_then(|_| network.remove())
            }
            _ => panic!("{request}"),
        };
        writeln!(responses, "{result:?}").unwrap();
    }
    assert!(script.wait().unwrap().success());
}

#[test]
fn plug_ins_beside_flannel_block() {
    let data = tempfile::tempdir().unwrap();
    let folder = data.path().join("agent/etc/cni/net.d");
    std::fs::create_dir_all(folder.join("multus.d")).unwrap();
    for (file, plugin, blocks) in [
        ("10-flannel.conflist", "portmap", false),
        ("10-flannel.conflist", "istio-cni", true),
        ("00-multus.conf", "multus", true),
    ] {
        std::fs::write(folder.join(file), json!({"plugins": [{"type": plugin}]}).to_string()).unwrap();
        let mut report = Report::default();
        plugins::check(data.path(), &mut report);
        assert_eq!(report.to_string().contains(plugin), blocks, "{report}");
    }
}
