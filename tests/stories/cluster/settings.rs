//! What all machines of a cluster share: its settings, and the names of its nodes.

use std::process::Stdio;

use super::agents::node_is;
use super::hosts::{Cluster, Role};
use crate::assert_eventually;
use crate::harness::{Background, binary};

#[test]
fn settings_come_from_the_store_and_only_safe_changes_apply_to_all() {
    let ranges = ["--cluster-cidr=10.52.0.0/16", "--service-cidr=10.53.0.0/16", "--disable-agent"];
    let mut cluster =
        Cluster::of(1, 0, &[&ranges[..], &["--kube-controller-manager-arg=node-cidr-mask-size=22"]].concat());
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    let range = ["get", "node", "a1", "-o", "jsonpath={.spec.podCIDR}"];
    assert_eventually!(60, "the node has a range of that size", {
        cluster.kubectl(0, &range).and_then(|range| if range == "10.52.0.0/22" { Ok(()) } else { Err(range) })
    });

    let restart = |cluster: &mut Cluster, flags: &[&str]| {
        if cluster.hosts[0].runs() {
            cluster.hosts[0].stop();
        }
        cluster.hosts[0].flags = flags.iter().chain(&["--disable-agent"]).map(ToString::to_string).collect();
        cluster.start(0);
    };
    restart(&mut cluster, &["--cluster-cidr=10.42.0.0/16"]);
    let log = cluster.hosts[0].wait_for_end(60);
    let refusal = "--cluster-cidr: the cluster has 10.52.0.0/16, this server 10.42.0.0/16";
    assert!(log.lines().last().unwrap().contains(refusal), "{log}");

    restart(&mut cluster, &["--service-node-port-range=31000-31099"]);
    cluster.wait_ready(0);
    let second = cluster.add(Role::Server, &["--disable-agent", "--disable=coredns"]);
    cluster.start(second);
    let saved = cluster.hosts[agent].data_dir().join("agent/network.json");
    assert_eventually!(120, "the agent runs without the DNS responder", {
        let text = std::fs::read_to_string(&saved).map_err(|error| error.to_string())?;
        if text.contains("10.53.0.10") { Err(text) } else { Ok(()) }
    });
    cluster.hosts[agent].assert_alive();
    let create = ["create", "service", "nodeport", "web", "--tcp=80", "--dry-run=server", "-o"];
    let create = [&create[..], &["jsonpath={.spec.clusterIP} {.spec.ports[0].nodePort}"]].concat();
    cluster.wait_ready(second);
    let chosen = assert_eventually!(60, "a Service on the second server", cluster.kubectl(second, &create));
    assert!(chosen.starts_with("10.53.") && chosen.contains(" 310"), "{chosen}");
    assert_eventually!(60, "the first server follows", {
        let log = cluster.hosts[0].log();
        if log.matches("the cluster's settings have changed").count() == 2 { Ok(()) } else { Err(log) }
    });
}

#[test]
fn a_name_is_free_as_soon_as_its_node_is_deleted() {
    let mut cluster = Cluster::of(1, 0, &["--disable-agent"]);
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    cluster.hosts[agent].stop();
    let (data_dir, disk) = (cluster.hosts[agent].data_dir(), cluster.hosts[agent].data_dir().with_file_name("disk"));
    let former = data_dir.with_file_name("former.pem");
    std::fs::copy(data_dir.join("agent/client.pem"), &former).unwrap();
    let code = |cluster: &Cluster| {
        let mut curl = cluster.hosts[0].command("curl");
        curl.args(["-skm20", "-o/dev/null", "-w%{http_code}", "--cert"]).arg(&former);
        String::from_utf8(curl.arg(format!("https://{}/api", cluster.hosts[0].api())).output().unwrap().stdout).unwrap()
    };
    cluster.hosts[agent].coracle(&["uninstall", "--yes"]).unwrap();
    std::fs::create_dir(&disk).unwrap();
    std::os::unix::fs::symlink(&disk, &data_dir).unwrap();
    cluster.start(agent);
    let log = cluster.hosts[agent].wait_for_end(60);
    assert!(log.contains("belongs to another machine"), "{log}");

    cluster.kubectl(0, &["delete", "node", "a1"]).unwrap();
    assert_eq!(code(&cluster), "200", "its machine may register again");
    let host = &cluster.hosts[agent];
    let mut command = host.command("prlimit");
    command.arg("--nofile=512:1024").arg(binary()).args([
        "agent",
        "--config=/dev/null",
        "--node-name=a1",
        "--data-dir",
    ]);
    let process = Background(command.arg(&data_dir).args(&host.flags).stderr(Stdio::null()).spawn().unwrap());
    assert_eventually!(60, "the node is back", cluster.kubectl(0, &["get", "node", "a1"]));
    assert_eventually!(60, "the former machine is refused", {
        let code = code(&cluster);
        if code == "401" { Ok(()) } else { Err(code) }
    });
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", process.0.id())).unwrap();
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    assert_eq!(files.split_whitespace().next(), Some("1024"), "an agent raises its limit of open files");

    host.coracle(&["uninstall", "--yes"]).unwrap();
    assert!(!disk.exists() && !data_dir.is_symlink(), "the data behind the link is gone");
}
