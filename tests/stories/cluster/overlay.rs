//! The choice of the path between nodes. `tests/run wireguard` and `tests/vm/run wireguard` have the traffic of the encrypted backend.

use std::time::Duration;

use super::agents::node_is;
use super::hosts::{Cluster, Host, Role};
use crate::assert_eventually;
use crate::harness::run;

fn output(host: &Host, script: &str) -> String {
    String::from_utf8_lossy(&run(host.command("sh").args(["-ec", script])).stdout).into_owned()
}

fn shows(host: &Host, script: &str, expected: &str) -> Result<(), String> {
    let text = output(host, script);
    if text.contains(expected) { Ok(()) } else { Err(text) }
}

#[test]
#[ignore = "fifty rounds"]
fn fifty_kills_of_a_neighbour_interrupt_no_traffic_and_leak_nothing() {
    const STATE: &str = "{ ip route; ip -o -4 addr | cut -d' ' -f2-7; bridge fdb show | grep dst; \
        nft -s list ruleset | sed 's/ # progname .*//'; } | sort";
    let mut cluster = Cluster::of(1, 0, &[]);
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    let pod = ["run", "web", "--image=coracle.local/hello", r#"--overrides={"spec": {"nodeName": "a1"}}"#];
    assert_eventually!(60, "the pod is created", cluster.kubectl(0, &pod));
    cluster.kubectl(0, &["wait", "pod/web", "--for=condition=Ready", "--timeout=120s"]).unwrap();
    let ip = cluster.kubectl(0, &["get", "pod", "web", "-o", "jsonpath={.status.podIP}"]).unwrap();
    let url = format!("http://{ip}:8080/");
    assert_eventually!(60, "the route is direct", shows(&cluster.hosts[agent], "ip route get 10.42.0.1", "dev eth0"));
    let before = output(&cluster.hosts[agent], STATE);
    for round in 0..50 {
        cluster.hosts[agent].kill9();
        if round < 20 {
            cluster.fetch(0, &url).unwrap();
            shows(&cluster.hosts[0], &format!("ip route get {ip}"), "dev eth0").unwrap();
        } else if round % 3 == 0 {
            // The next process is killed while it builds the routes and proves them.
            output(&cluster.hosts[agent], "ip route flush proto 192 dev eth0");
        }
        cluster.start(agent);
        std::thread::sleep(Duration::from_millis(rand::random_range(0..3000)));
    }
    // After so many failures the server would wait for minutes before it accepts an offer.
    cluster.hosts[0].stop();
    cluster.start(0);
    assert_eventually!(120, format!("the kernel holds what it held before:\n{before}"), {
        let after = output(&cluster.hosts[agent], STATE);
        if after == before { cluster.fetch(0, &url) } else { Err(after) }
    });
}

#[test]
fn a_node_of_an_encrypted_cluster_has_wireguard_or_does_not_start() {
    let mut cluster = Cluster::of(1, 0, &["--disable-agent", "--flannel-backend=wireguard-native"]);
    let agent = cluster.add(Role::Agent, &[]);
    let probe = cluster.hosts[agent].command("ip").args(["link", "add", "probe", "type", "wireguard"]).output();
    cluster.start(agent);
    if probe.unwrap().status.success() {
        assert_eventually!(60, "the node publishes its key", {
            let node = cluster.kubectl(0, &["get", "node", "a1", "-o", "yaml"])?;
            if node.contains("coracle.io/wireguard-public-key") { Ok(()) } else { Err(node) }
        });
        return;
    }
    let log = cluster.hosts[agent].wait_for_end(60);
    assert!(log.contains("this kernel has no WireGuard"), "{log}");
    let founder = cluster.add(Role::Client, &[]);
    let refusal =
        cluster.hosts[founder].coracle(&["server", "--config=/dev/null", "--flannel-backend=wireguard-native"]);
    assert!(refusal.unwrap_err().contains("--flannel-backend \"wireguard-native\": this kernel has no WireGuard"));
}
