//! Two machines and a witness.

use std::process::Command;
use std::time::Duration;

use super::agents::node_is;
use super::dead_machine::unplug;
use super::hosts::{Cluster, Role};
use super::switch::Weather;
use crate::harness::{printed, run};
use crate::{assert_eventually, recover};

const WITNESS: usize = 2;

fn write(cluster: &Cluster, server: usize, name: &str) {
    assert_eventually!(90, format!("{name} is written"), {
        let created = cluster
            .kubectl(server, &["create", "deployment", name, "--image=x", "--replicas=0", "--request-timeout=5s"]);
        created.or_else(|error| if error.contains("already exists") { Ok(error) } else { Err(error) })
    });
    assert_eventually!(90, "controllers run", {
        let sets = cluster.kubectl(server, &["get", "replicasets", "-o", "name", "--request-timeout=5s"])?;
        if sets.contains(name) { Ok(()) } else { Err(sets) }
    });
}

#[test]
fn a_witness_takes_no_clients_and_hands_its_log_to_the_surviving_server() {
    let mut cluster = Cluster::of(2, 0, &[]);
    cluster.add(Role::Server, &["--witness"]);
    for server in 0..WITNESS {
        for (from, to) in [(server, WITNESS), (WITNESS, server)] {
            cluster.weather(from, to, Weather { delay: Duration::from_millis(100), ..Weather::default() });
        }
    }
    cluster.start(WITNESS);
    assert_eventually!(120, "the witness is ready", cluster.hosts[WITNESS].coracle(&["ready"]));
    (0..WITNESS).for_each(|server| node_is(&mut cluster, 0, server, "True"));
    assert_eq!(cluster.members(0).unwrap()[WITNESS]["witness"], true);
    assert_eq!(cluster.kubectl(0, &["get", "nodes", "-o", "name"]).unwrap(), "node/s1\nnode/s2");
    assert_eventually!(60, "only full servers are endpoints", {
        let addresses =
            cluster.kubectl(0, &["get", "endpointslice", "kubernetes", "-o", "jsonpath={..addresses[*]}"])?;
        if addresses == "10.80.0.1 10.80.0.2" { Ok(()) } else { Err(addresses) }
    });
    let mut refused = cluster.hosts[0].command("curl");
    let refused = refused.args(["-sk", "https://10.80.0.3:6443/readyz"]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stdout).contains("is a witness"));
    for host in [0, WITNESS] {
        assert_eventually!(60, "nothing is wrong", cluster.hosts[host].coracle(&["status"]));
    }

    // Only the witness has this write when its leader dies, so only the witness can be elected.
    let leader = cluster.wait_leader();
    let other = 1 - leader;
    cluster.hosts[other].kill9();
    write(&cluster, leader, "before");
    cluster.hosts[leader].kill9();
    cluster.start(other);
    write(&cluster, other, "after");
    cluster.kubectl(other, &["get", "deployment", "before"]).unwrap();
    assert_eq!(cluster.wait_leader(), other);
    assert!(cluster.hosts[WITNESS].log().contains("transferring leadership"));

    cluster.start(leader);
    cluster.wait_ready(leader);
    unplug(&cluster, other);
    write(&cluster, leader, "again");
}

#[test]
fn the_point_of_a_surviving_witness_recovers_a_full_server() {
    let dir = tempfile::tempdir().unwrap();
    let [backups, passphrase] = ["backups", "passphrase"].map(|name| dir.path().join(name).display().to_string());
    std::fs::create_dir(&backups).unwrap();
    std::fs::write(&passphrase, "a passphrase of the story").unwrap();
    let flags = |first| [first, "--backup-to", &backups, "--snapshot-passphrase-file", &passphrase];
    let mut cluster = Cluster::of(2, 0, &flags("--disable-agent"));
    let manifest = "{apiVersion: v1, kind: ConfigMap, metadata: {name: declared, namespace: default}}";
    std::fs::create_dir_all(cluster.hosts[1].data_dir().join("server/manifests")).unwrap();
    std::fs::write(cluster.hosts[1].data_dir().join("server/manifests/own.yaml"), manifest).unwrap();
    cluster.hosts[1].coracle(&["snapshot", "save"]).unwrap();
    cluster.kubectl(0, &["create", "configmap", "kept"]).unwrap();
    cluster.add(Role::Server, &flags("--witness"));
    cluster.start(WITNESS);
    assert_eventually!(120, "the witness is ready", cluster.hosts[WITNESS].coracle(&["ready"]));
    cluster.hosts[WITNESS].coracle(&["snapshot", "save"]).unwrap();
    assert!(cluster.hosts[WITNESS].coracle(&["backup"]).unwrap_err().contains("run this on a full server"));
    let checked = cluster.hosts[1].coracle(&["backup", "--check"]).unwrap();
    assert!(checked.lines().any(|line| line.starts_with("Point") && line.contains("-s2-")), "{checked}");
    (0..WITNESS).for_each(|server| cluster.hosts[server].kill9());

    let new = cluster.add(Role::Server, &[]);
    let arguments = ["recover", &backups, "--passphrase-file", &passphrase, "--", "--disable-agent"];
    let in_backups = |script| run(Command::new("sh").current_dir(&backups).args(["-ec", script]));
    in_backups("cp -a points ../points; rm points/*/*-s[12]-*.index");
    let refusal = recover::command(&cluster.hosts[new]).args(arguments).output().unwrap();
    let refusal = String::from_utf8_lossy(&refusal.stderr);
    assert!(refusal.contains("nothing was changed") && refusal.contains("is a witness's"), "{refusal}");
    in_backups("cp -a ../points .");
    let text = printed(recover::command(&cluster.hosts[new]).args(arguments));
    assert!(text.contains("The cluster is recovered") && text.contains("Not recovered: any settings"), "{text}");
    assert!(text.contains("the last backup of server s2 lacks"), "{text}");
    cluster.kubectl(new, &["get", "configmap", "kept"]).unwrap();
    let members = cluster.members(new).unwrap();
    assert_eq!(members.len(), 1, "{members:?}");
    assert_eq!(members[0]["name"], "s2");
    let restored = std::fs::read_to_string(cluster.hosts[new].data_dir().join("server/manifests/own.yaml"));
    assert_eq!(restored.unwrap(), manifest);
    assert_ne!(members[0]["witness"], true);
    recover::stop_service(&cluster.hosts[new]);
}

#[test]
fn a_witness_founds_no_cluster() {
    let mut cluster = Cluster::empty();
    cluster.add(Role::Server, &["--witness"]);
    cluster.start(0);
    assert!(cluster.hosts[0].wait_for_end(60).contains("join one with --server"));
}
