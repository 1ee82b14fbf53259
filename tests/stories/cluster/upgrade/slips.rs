//! Upgrades with invalid settings, repeated commands, and a link that fails.

use std::fs;

use super::super::hosts::{Cluster, Role};
use super::publisher::Publisher;
use super::{add, assert_has, command, installed, restarts, status, upgrade};
use crate::assert_eventually;

#[test]
fn nothing_stops_while_a_machine_could_not_start_again() {
    let (publisher, mut cluster) = (Publisher::new(), Cluster::empty());
    let files = ["s1.yaml", "a1.yaml"].map(|name| publisher.dir.path().join(name));
    for (role, file) in [Role::Server, Role::Agent].into_iter().zip(&files) {
        fs::write(file, "").unwrap();
        add(&mut cluster, &publisher, role, &["--config", file.to_str().unwrap()]);
    }
    let server = &cluster.hosts[0];
    let release = publisher.strict("0.2.0", r#"[ "$2" != agent ] || { echo 'a key was removed' >&2; exit 1; }"#);
    assert_eventually!(120, "the machines are healthy", upgrade(server, &[&release, "--dry-run"]));
    for (host, setting, error) in [
        (1, "node-lables: [a=b]", "a1: it would not start again"),
        (0, "agent-token-file: /nonexistent", "/nonexistent"),
        (0, "bind-address: 192.0.2.77", "an address of this machine"),
        (0, "cluster-cidr: 10.99.0.0/16", "cannot be changed"),
        (0, "cluster-reset: true", "would reset"),
        (0, "", "a1: with version 0.2.0"),
    ] {
        fs::write(&files[host], setting).unwrap();
        assert_has(&upgrade(server, &[&release]).unwrap_err(), error);
        fs::write(&files[host], "").unwrap();
    }
    server.coracle(&["snapshot", "save"]).unwrap();
    let mut saved = fs::read_dir(server.data_dir().join("server/snapshots")).unwrap().map(|it| it.unwrap().path());
    let snapshot = saved.find(|path| path.to_str().unwrap().contains("on-demand")).unwrap();
    fs::write(&files[0], "tls-sans: [a]").unwrap();
    assert_has(&server.coracle(&["snapshot", "restore", snapshot.to_str().unwrap()]).unwrap_err(), "tls-sans");
    assert!(status(server).unwrap()["plan"].is_null() && restarts(&cluster) == 0);

    cluster.hosts[0].stop();
    cluster.start(0);
    cluster.hosts[0].wait_for_end(60);
    let server = &cluster.hosts[0];
    let report = super::outcome(server.command(crate::harness::binary()).args(["status", "-d"]).arg(server.data_dir()));
    assert_has(&report.unwrap_err(), "tls-sans");
}

#[test]
#[ignore = "tests/run upgrade"]
fn commands_can_be_repeated_and_an_agent_that_is_cut_off_follows_later() {
    let (publisher, mut cluster) = (Publisher::new(), Cluster::empty());
    let file = publisher.dir.path().join("s1.yaml");
    fs::write(&file, "").unwrap();
    add(&mut cluster, &publisher, Role::Server, &["--config", file.to_str().unwrap()]);
    add(&mut cluster, &publisher, Role::Agent, &[]);
    let (server, agent, release) = (&cluster.hosts[0], &cluster.hosts[1], publisher.release("0.2.0"));
    let is_on_trial = |host: usize| {
        assert_eventually!(
            600,
            "a trial begins",
            cluster.hosts[host].log().find("on trial").ok_or("not yet".to_owned())
        );
    };
    assert_eventually!(120, "the machines are healthy", upgrade(server, &[&release, "--dry-run"]));
    let mut first = command(server, &[&release, "--timeout=40s"]).spawn().unwrap();
    is_on_trial(0);
    let mut second = command(server, &[&release]).spawn().unwrap();
    is_on_trial(1);
    cluster.part(&[0], &[1]);
    assert!([first.wait(), second.wait()].into_iter().all(|status| status.unwrap().success()));
    let plan = status(server).unwrap()["plan"].take();
    assert_has(&upgrade(server, &[&release]).unwrap(), "a1 follows when it is back");
    assert_eq!(status(server).unwrap()["plan"], plan);
    let metrics = cluster.kubectl(0, &["get", "--raw", "/metrics"]).unwrap();
    assert_has(&metrics, "coracle_upgrade_phase{phase=\"upgraded\"} 1");
    assert_has(&metrics, "coracle_upgrade_pending_machines 1");

    cluster.switch.heal();
    assert_eventually!(600, "the agent follows", {
        std::thread::sleep(std::time::Duration::from_secs(1));
        let plan = status(server)?["plan"].take();
        if plan["pending"][0].is_null() { Ok(()) } else { Err(plan.to_string()) }
    });
    assert_eq!(installed(agent.program.as_ref().unwrap()), "0.2.0");
    assert_eq!(cluster.kubectl(0, &["get", "nodes", "-o", "wide"]).unwrap().matches("coracle://0.2.0").count(), 2);

    fs::write(&file, "tls-sans: [a]").unwrap();
    assert_has(&upgrade(server, &["--rollback"]).unwrap_err(), "the rollback is refused");
    fs::write(&file, "").unwrap();
    upgrade(server, &["--rollback"]).unwrap();
    let before = restarts(&cluster);
    for action in ["--rollback", "--finalize", "--finalize"] {
        upgrade(server, &[action]).unwrap();
    }
    assert!(before > 0 && restarts(&cluster) == before);
}
