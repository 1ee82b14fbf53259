//! Machines that come back with another address.

use super::hosts::{Cluster, Role, moved};
use super::load::Load;
use super::server_copies::wait_for_status;
use crate::assert_eventually;
use crate::harness::run;

fn addresses_are_known(cluster: &Cluster) {
    for server in cluster.servers() {
        assert_eventually!(60, "the members' addresses are known", {
            let members = cluster.members(server)?;
            let known = cluster.servers().into_iter().all(|s| {
                let host = &cluster.hosts[s];
                members
                    .iter()
                    .any(|m| m["name"] == host.name && m["address"] == format!("https://{}:6443", host.address))
            });
            if known { Ok(()) } else { Err(format!("{members:?}")) }
        });
    }
}

#[test]
fn a_server_ignores_a_dead_uplink_at_boot_and_moves_to_the_link_that_reaches_its_peer() {
    let mut cluster = Cluster::of(2, 0, &["--disable-agent"]);
    assert_eventually!(60, "the address is remembered", {
        let text = std::fs::read_to_string(cluster.hosts[1].data_dir().join("agent/address.json")).unwrap_or_default();
        if text.contains(r#""isConfirmed":true"#) { Ok(()) } else { Err(text) }
    });
    cluster.hosts[1].kill9();
    let dead_uplink = "ip -4 address flush dev eth0
        ip link add eth1 type veth peer name modem
        ip link set modem up arp off
        ip link set eth1 up
        ip address add 172.31.0.2/24 dev eth1
        ip route add default via 172.31.0.1";
    run(cluster.hosts[1].command("sh").args(["-ec", dead_uplink]));
    cluster.start(1);
    wait_for_status(&cluster, 1, "the cluster has reached it at no other");

    let other_link = "ip link add br0 up type bridge; ip link set eth0 master br0; ip address add $0/24 dev br0";
    run(cluster.hosts[1].command("sh").args(["-ec", other_link]).arg(moved(1).to_string()));
    cluster.hosts[1].address = moved(1);
    cluster.wait_ready(1);
    addresses_are_known(&cluster);
}

#[test]
fn status_names_the_command_that_finds_servers_at_new_addresses() {
    let mut cluster = Cluster::of(3, 0, &["--disable-agent"]);
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    assert_eventually!(120, "the agent has joined", cluster.kubectl(0, &["get", "node", "a1"]));
    for server in cluster.servers() {
        cluster.hosts[server].kill9();
        cluster.readdress(server, moved(server));
    }
    cluster.readdress(0, [169, 254, 7, 7].into());
    cluster.servers().into_iter().for_each(|server| cluster.start(server));
    wait_for_status(&cluster, 0, "check its network link and the DHCP server");
    cluster.readdress(0, moved(0));
    for host in [0, agent] {
        wait_for_status(&cluster, host, "coracle member locate");
        cluster.hosts[host].coracle(&["member", "locate", &moved(1).to_string(), &moved(2).to_string()]).unwrap();
    }
    cluster.servers().into_iter().for_each(|server| cluster.wait_ready(server));
    addresses_are_known(&cluster);
    assert_eventually!(
        120,
        "the agent is back",
        cluster.kubectl(0, &["get", "--raw", "/api/v1/nodes/a1/proxy/healthz"])
    );
}

#[test]
fn one_and_then_all_servers_change_their_address() {
    let mut cluster = Cluster::of(3, 1, &["--disable-agent"]);
    let load = Load::start(&cluster, 4, &cluster.clients());
    load.wait_for_writes(20, 120);
    cluster.hosts[1].stop();
    cluster.readdress(1, moved(1));
    cluster.start(1);
    load.servers_are_at(cluster.servers().into_iter().map(|s| cluster.hosts[s].api()).collect());
    load.wait_ready(&mut cluster, &[1]);
    load.paced(|| addresses_are_known(&cluster));
    load.wait_for_writes(20, 120);

    load.paced(|| {
        for server in cluster.servers() {
            cluster.hosts[server].stop();
            cluster.readdress(server, moved(10 + server));
        }
    });
    load.servers_are_at(cluster.servers().into_iter().map(|s| cluster.hosts[s].api()).collect());
    // Nobody is where the others know it: one of them is named, as at the first join.
    let token = cluster.token("token");
    for server in cluster.servers() {
        let flags = &mut cluster.hosts[server].flags;
        flags.retain(|f| !f.starts_with("--server=") && !f.starts_with("--token="));
        flags.extend([
            format!("--server=https://{}:6443", moved(if server == 0 { 11 } else { 10 })),
            format!("--token={token}"),
        ]);
        cluster.start(server);
    }
    load.wait_ready(&mut cluster, &[0, 1, 2]);
    load.paced(|| addresses_are_known(&cluster));
    load.wait_for_writes(20, 120);
    load.finish(&cluster);
}
