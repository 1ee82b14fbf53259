//! Servers that others cannot dial, or only through a port forward.

use super::agents::node_is;
use super::api_address::status;
use super::hosts::{Cluster, Role};
use super::sites::{Nat, Site};
use super::upgrade::publisher::{Publisher, sha256};
use super::upgrade::upgrade;
use crate::assert_eventually;
use crate::harness::run;

fn write(cluster: &Cluster, server: usize, name: &str) {
    assert_eventually!(90, format!("{name} is written"), {
        let created = cluster.kubectl(server, &["create", "configmap", name, "--request-timeout=3s"]);
        created.or_else(|error| if error.contains("already exists") { Ok(error) } else { Err(error) })
    });
}

fn start(cluster: &mut Cluster, server: usize) {
    cluster.start(server);
    assert_eventually!(120, "the server is ready", cluster.hosts[server].coracle(&["ready"]));
}

fn start_public_server(cluster: &mut Cluster) -> usize {
    let server = cluster.add(Role::Server, &["--disable-agent"]);
    start(cluster, server);
    server
}

fn start_forwarded_server(cluster: &mut Cluster) -> (Site, usize) {
    let home = cluster.site(Nat::PortPreserving);
    let external = format!("--node-external-ip={}", cluster.public_address(home));
    let server = cluster.add_at(home, Role::Server, &[&external, "--disable-agent"]);
    cluster.forward_port(home, "tcp", 6443, server);
    start(cluster, server);
    (home, server)
}

fn join_through(cluster: &mut Cluster, host: usize, through: usize) {
    let url = format!("--server=https://{}:6443", cluster.hosts[through].address);
    let token = format!("--token={}", cluster.token("token"));
    cluster.hosts[host].flags.extend([url, token]);
}

fn is_healthy(cluster: &Cluster, server: usize) {
    assert_eventually!(60, "all servers are ready", {
        let members = status(&cluster.hosts[server])["members"].take();
        let voters = members.as_array().into_iter().flatten().filter(|member| member["learner"] == false);
        let ready = voters.filter(|member| member["health"] == "ready").count();
        if ready == 3 { Ok(()) } else { Err(members.to_string()) }
    });
}

fn status_shows(cluster: &Cluster, server: usize, text: &str) {
    assert_eventually!(60, format!("the status shows {text:?}"), {
        let status = status(&cluster.hosts[server]).to_string();
        if status.contains(text) { Ok(()) } else { Err(status) }
    });
}

fn has_tunnel(cluster: &Cluster, server: usize, agent: usize) {
    let path = format!("/api/v1/nodes/{}/proxy/healthz", cluster.hosts[agent].name);
    assert_eventually!(60, "the agent has a tunnel", cluster.kubectl(server, &["get", "--raw", &path]));
}

/// A server at home, a public one, and a witness in another home that has the first server's address.
fn three_networks(cluster: &mut Cluster) -> ([usize; 3], Site) {
    let (home, forwarded) = start_forwarded_server(cluster);
    let public = cluster.add(Role::Server, &["--disable-agent"]);
    join_through(cluster, public, home.router);
    start(cluster, public);
    let office = cluster.site(Nat::TcpOnly);
    let witness = cluster.add_at(office, Role::Server, &["--witness"]);
    assert_eq!(cluster.hosts[witness].address, cluster.hosts[forwarded].address);
    join_through(cluster, witness, public);
    start(cluster, witness);
    ([forwarded, public, witness], office)
}

#[test]
fn a_witness_behind_nat_keeps_the_quorum() {
    let mut cluster = Cluster::internet();
    let ([forwarded, public, _], _) = three_networks(&mut cluster);
    is_healthy(&cluster, forwarded);
    cluster.hosts[forwarded].kill9();
    write(&cluster, public, "without-the-first");
}

#[test]
fn agents_on_both_sides_of_a_port_forward_have_tunnels() {
    let mut cluster = Cluster::internet();
    let (home, server) = start_forwarded_server(&mut cluster);
    let url = format!("https://{}:6443", cluster.public_address(home));
    let command = cluster.hosts[server].coracle(&["token", "create", "--print-join-command"]).unwrap();
    assert!(command.contains(&format!("agent --server {url} ")), "{command}");
    let inside = cluster.add_at(home, Role::Agent, &[]);
    let elsewhere = cluster.site(Nat::Random);
    let outside = cluster.add_at(elsewhere, Role::Agent, &[]);
    join_through(&mut cluster, outside, home.router);
    cluster.start(inside);
    cluster.start(outside);
    has_tunnel(&cluster, server, inside);
    has_tunnel(&cluster, server, outside);
    let ca = cluster.hosts[server].data_dir().join("server/tls/server-ca.crt");
    run(cluster.hosts[outside].command("curl").args(["-sf", &format!("{url}/ping"), "--cacert"]).arg(ca));

    // The server does not know its new public address, so the agent has only its --server.
    cluster.hosts[outside].kill9();
    cluster.change_public_address(home);
    cluster.hosts[outside].flags.retain(|flag| !flag.starts_with("--server=") && !flag.starts_with("--token="));
    join_through(&mut cluster, outside, home.router);
    cluster.start(outside);
    has_tunnel(&cluster, server, outside);
    node_is(&mut cluster, server, outside, "True");
}

#[test]
#[ignore = "tests/run faults"]
fn a_witness_behind_nat_outlasts_a_rotation_restarts_and_a_new_public_address() {
    let mut cluster = Cluster::internet();
    let (all, office) = three_networks(&mut cluster);
    let [forwarded, public, witness] = all;
    cluster.hosts[public].coracle(&["certificate", "rotate-ca", "--now"]).unwrap();
    all.into_iter().for_each(|server| is_healthy(&cluster, server));
    for (running, survivor) in [(all.to_vec(), forwarded), (vec![forwarded, witness], public)] {
        running.into_iter().for_each(|server| cluster.hosts[server].kill9());
        cluster.start(survivor);
        cluster.start(witness);
        write(&cluster, survivor, &format!("restarted-{survivor}"));
        cluster.change_public_address(office);
        write(&cluster, survivor, &format!("moved-{survivor}"));
    }
    cluster.kubectl(public, &["get", "configmap", &format!("moved-{forwarded}")]).unwrap();
    cluster.start(forwarded);
    all.into_iter().for_each(|server| is_healthy(&cluster, server));
}

#[test]
#[ignore = "tests/run faults"]
fn a_server_gets_no_vote_until_it_has_a_path_to_every_other() {
    let mut cluster = Cluster::internet();
    let public = start_public_server(&mut cluster);
    let home = cluster.site(Nat::Random);
    let external = format!("--node-external-ip={}", cluster.public_address(home));
    let hidden = cluster.add_at(home, Role::Server, &[&external, "--disable-agent"]);
    start(&mut cluster, hidden);
    let office = cluster.site(Nat::TcpOnly);
    let witness = cluster.add_at(office, Role::Server, &["--witness"]);
    cluster.start(witness);
    status_shows(&cluster, public, "this server and s2 cannot reach each other");
    assert_eq!(cluster.members(public).unwrap()[2]["learner"], true);

    cluster.forward_port(home, "tcp", 6443, hidden);
    is_healthy(&cluster, public);
    cluster.part(&[home.router], &[office.router]);
    status_shows(&cluster, public, "servers-disconnected");
    write(&cluster, public, "disconnected");
}

#[test]
#[ignore = "tests/run faults"]
fn a_witness_behind_nat_follows_a_reset() {
    let mut cluster = Cluster::internet();
    let first = start_public_server(&mut cluster);
    let second = start_public_server(&mut cluster);
    let office = cluster.site(Nat::TcpOnly);
    let witness = cluster.add_at(office, Role::Server, &["--witness"]);
    start(&mut cluster, witness);
    [first, second, witness].into_iter().for_each(|server| cluster.hosts[server].kill9());
    cluster.hosts[first].coracle(&["server", "--cluster-reset", "--config=/dev/null", "--disable-agent"]).unwrap();
    start(&mut cluster, first);
    cluster.start(witness);
    cluster.start(second);
    is_healthy(&cluster, first);
}

#[test]
#[ignore = "tests/run faults"]
fn a_witness_behind_nat_receives_an_upgrade() {
    let publisher = Publisher::new();
    let mut cluster = Cluster::internet();
    let [first, second] = [(); 2].map(|()| cluster.add(Role::Server, &["--disable-agent"]));
    let office = cluster.site(Nat::TcpOnly);
    let witness = cluster.add_at(office, Role::Server, &["--witness"]);
    for server in [first, second, witness] {
        cluster.hosts[server].program = Some(publisher.install(&cluster.hosts[server].name));
        start(&mut cluster, server);
    }
    // A long script that executes the binary needs less time to hash than the binary itself.
    let release = publisher.flawed("0.2.0", &format!("exec \"$real\" \"$@\"\n{}", "#".repeat(8 << 20)));
    assert_eventually!(60, "the upgrade can begin", upgrade(&cluster.hosts[first], &[&release, "--dry-run"]));
    upgrade(&cluster.hosts[first], &[&release]).unwrap();
    assert_eq!(sha256(cluster.hosts[witness].program.as_ref().unwrap()), sha256(&Publisher::binary_of(&release)));
    is_healthy(&cluster, first);
}
