//! Addresses of the pool, and who answers for them.

use std::time::{Duration, Instant};

use super::agents::node_is;
use super::hosts::{Cluster, Role};
use crate::assert_eventually;
use crate::harness::output;
use crate::web::WEB;

const ADDRESS: &str = "10.80.0.200";

/// How long it takes until a machine gets the page.
fn answered(cluster: &Cluster, from: usize) -> Duration {
    let begin = Instant::now();
    assert_eventually!(60, "the load balancer answers", {
        let url = format!("http://{ADDRESS}/");
        output(cluster.hosts[from].command("curl").args(["-sSf", "--connect-timeout", "0.5", "--max-time", "10", &url]))
    });
    begin.elapsed()
}

/// The agent whose hardware address a machine has for the load balancer.
fn holder(cluster: &Cluster, client: usize, agents: &[usize]) -> Result<usize, String> {
    let neighbour = cluster.hosts[client].command("ip").args(["neighbour", "show", ADDRESS]).output().unwrap();
    let neighbour = String::from_utf8_lossy(&neighbour.stdout).into_owned();
    let is_holder = |agent: &&usize| {
        let link = cluster.hosts[**agent].command("ip").args(["-o", "link", "show", "eth0"]).output().unwrap();
        let link = String::from_utf8_lossy(&link.stdout).into_owned();
        let mac = link.split("link/ether ").nth(1).and_then(|rest| rest.split(' ').next());
        mac.is_some_and(|mac| neighbour.contains(mac))
    };
    agents.iter().find(is_holder).copied().ok_or(neighbour)
}

#[test]
fn an_address_of_the_pool_moves_when_the_node_that_announces_it_is_lost() {
    let mut cluster = Cluster::empty();
    let server = cluster.add(Role::Server, &["--loadbalancer-pool=10.80.0.200-10.80.0.200"]);
    cluster.start(server);
    cluster.wait_ready(server);
    let agents = [cluster.add(Role::Agent, &[]), cluster.add(Role::Agent, &[])];
    let client = cluster.add(Role::Client, &[]);
    for agent in agents {
        cluster.start(agent);
    }
    for agent in agents {
        node_is(&mut cluster, server, agent, "True");
    }
    // The pods are on the server's node; the others announce.
    node_is(&mut cluster, server, server, "True");
    cluster
        .kubectl(server, &["label", "node", "s1", "node.kubernetes.io/exclude-from-external-load-balancers="])
        .unwrap();
    cluster.kubectl(server, &["cordon", "a1", "a2"]).unwrap();
    cluster.apply(server, WEB);
    cluster.kubectl(server, &["rollout", "status", "deployment/web", "--timeout=120s"]).unwrap();
    let expose = ["expose", "deployment", "web", "--type=LoadBalancer", "--port=80", "--target-port=8080"];
    cluster.kubectl(server, &[&expose[..], &["--name=public"]].concat()).unwrap();
    answered(&cluster, client);
    cluster.kubectl(server, &[&expose[..], &["--name=late"]].concat()).unwrap();
    assert_eventually!(60, "an event says that the pool is exhausted", {
        let about = "--field-selector=involvedObject.name=late";
        let events = cluster.kubectl(server, &["get", "events", about, "-o", "jsonpath={..message}"])?;
        if events.contains("no IPv4 address is free") { Ok(()) } else { Err(events) }
    });

    let first = assert_eventually!(60, "an agent announces it", holder(&cluster, client, &agents));
    cluster.part(&[first], &[server, client, agents[0], agents[1]]);
    println!("answered {:?} after the cable of the node was cut", answered(&cluster, client));
    let second = assert_eventually!(60, "the other agent announces it", holder(&cluster, client, &agents));
    assert_ne!(first, second);

    cluster.switch.heal();
    node_is(&mut cluster, server, first, "True");
    cluster.hosts[second].kill9();
    let begin = Instant::now();
    assert_eventually!(60, "the first one has it again", {
        let now = holder(&cluster, client, &agents)?;
        if now == first { Ok(()) } else { Err("still the one that was killed".to_owned()) }
    });
    println!("moved {:?} after the agent was killed", begin.elapsed());
    answered(&cluster, client);
}

#[test]
fn a_service_yields_its_address_only_to_a_node_that_connects_from_it() {
    let mut cluster = Cluster::empty();
    let server = cluster.add(Role::Server, &["--disable-agent", "--loadbalancer-pool=10.80.0.200-10.80.0.201"]);
    cluster.start(server);
    cluster.wait_ready(server);
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    node_is(&mut cluster, server, agent, "True");
    let shows = |cluster: &Cluster, object: &str, path: &str, expected: &str| {
        assert_eventually!(90, format!("{object} has {expected}"), {
            let found = cluster.kubectl(server, &["get", object, "-o", &format!("jsonpath={{{path}}}")])?;
            if found.contains(expected) { Ok(()) } else { Err(found) }
        });
    };
    cluster.kubectl(server, &["create", "service", "loadbalancer", "public", "--tcp=81"]).unwrap();
    shows(&cluster, "service/public", ".status.loadBalancer", ADDRESS);

    cluster.hosts[agent].stop();
    cluster.hosts[agent].flags.push(format!("--node-external-ip={ADDRESS}"));
    cluster.start(agent);
    shows(&cluster, "node/a1", ".metadata.annotations", "a Service has it");

    cluster.hosts[agent].stop();
    cluster.hosts[agent].flags.pop();
    cluster.readdress(agent, ADDRESS.parse().unwrap());
    cluster.start(agent);
    shows(&cluster, "node/a1", ".status.addresses", ADDRESS);
    shows(&cluster, "service/public", ".status.loadBalancer", "10.80.0.201");
}
