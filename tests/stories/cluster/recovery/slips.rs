//! Restores on every server, beside the running cluster, and from a forgotten setting.

use std::process::Command;

use super::{NO_AGENT, agree, disputes, key_file, listed, save, write};
use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::harness::{Background, binary, run};

fn restore(cluster: &Cluster, server: usize, args: &[&str]) -> String {
    cluster.hosts[server].coracle(&[&["snapshot", "restore"], args].concat()).unwrap()
}

pub(super) fn reports(cluster: &Cluster, server: usize, text: &str) {
    assert_eventually!(90, format!("status reports {text:?}"), {
        let (_, status) = cluster.get(server, "/coracle/v1/status").map_err(|error| format!("{error:?}"))?;
        let problems = status["problems"].to_string();
        if problems.contains(text) { Ok(()) } else { Err(problems) }
    });
}

fn no_lost_writes(cluster: &Cluster) -> Result<(), String> {
    let (_, status) = cluster.get(0, "/coracle/v1/status").map_err(|error| format!("{error:?}"))?;
    let problems = status["problems"].to_string();
    if problems.contains("ran as separate clusters") { Err(problems) } else { Ok(()) }
}

#[test]
fn a_majority_that_follows_an_isolated_reset_reports_its_later_writes() {
    let (mut cluster, all) = (Cluster::of(3, 0, &[NO_AGENT]), [0, 1, 2]);
    cluster.part(&[0, 1], &[2]);
    disputes::reset(&mut cluster, 2);
    write(&cluster, 0, "later");
    cluster.switch.heal();
    disputes::stops_serving(&cluster, 2);
    all.into_iter().for_each(|server| reports(&cluster, server, "coracle member keep reset"));
    disputes::keep(&cluster, 2, "reset");
    agree(&cluster, &all, &[]);
    let kept = listed(&cluster, 0, "before-rejoin");
    all.into_iter().for_each(|server| reports(&cluster, server, &kept));
    restore(&cluster, 0, &[&kept]);
    agree(&cluster, &all, &["later"]);
    assert_eventually!(60, "the report ends", no_lost_writes(&cluster));
}

#[test]
fn a_restore_on_every_server_ends_in_one_cluster_with_the_later_writes() {
    let (mut cluster, all) = (Cluster::of(3, 0, &[NO_AGENT]), [0, 1, 2]);
    let file = save(&cluster, 0);
    write(&cluster, 0, "discarded");
    restore(&cluster, 0, &[&file]);
    write(&cluster, 0, "later");
    agree(&cluster, &all, &["later"]);
    cluster.hosts[2].stop();
    std::fs::remove_dir_all(cluster.hosts[2].data_dir().join("server/db")).unwrap();
    for server in [1, 2] {
        assert!(restore(&cluster, server, &[&file]).contains("already restored"));
    }
    cluster.start(2);
    agree(&cluster, &all, &["later"]);
    assert_eq!(no_lost_writes(&cluster), Ok(()));

    let own = all.map(|server| save(&cluster, server));
    cluster.hosts.iter_mut().for_each(|host| host.stop());
    for server in all {
        restore(&cluster, server, &[&own[server]]);
    }
    cluster.start(1);
    cluster.start(2);
    write(&cluster, 2, "on-s3");
    write(&cluster, 1, "on-s2");
    cluster.start(0);
    write(&cluster, 0, "on-s1");
    agree(&cluster, &all, &["later", "on-s1", "on-s2", "on-s3"]);

    cluster.hosts[0].stop();
    std::fs::remove_dir_all(cluster.hosts[0].data_dir()).unwrap();
    cluster.start(0);
    reports(&cluster, 1, "another cluster responds at its address");
    reports(&cluster, 1, "run `coracle uninstall`");
}

#[test]
fn servers_that_were_reset_in_a_partition_merge_and_report_the_other_writes() {
    let mut cluster = Cluster::of(2, 0, &[NO_AGENT]);
    cluster.part(&[0], &[1]);
    for server in [0, 1] {
        cluster.hosts[server].stop();
        cluster.hosts[server].coracle(&["server", "--cluster-reset", "--config=/dev/null", NO_AGENT]).unwrap();
        cluster.start(server);
    }
    write(&cluster, 0, "few");
    let many: Vec<_> = (10..50).map(|n| format!("many-{n}")).collect();
    many.iter().for_each(|name| write(&cluster, 1, name));
    cluster.switch.heal();
    agree(&cluster, &[0, 1], &many.iter().map(String::as_str).collect::<Vec<_>>());
    let kept = listed(&cluster, 0, "before-rejoin");
    reports(&cluster, 0, &kept);
    restore(&cluster, 0, &[&kept]);
    agree(&cluster, &[0, 1], &["few"]);
}

#[test]
fn servers_with_new_addresses_follow_a_reset_and_merge_after_restores() {
    let (mut cluster, all) = (Cluster::of(3, 0, &[NO_AGENT]), [0, 1, 2]);
    let file = save(&cluster, 0);
    cluster.hosts.iter_mut().for_each(|host| host.stop());
    cluster.readdress(2, [10, 80, 0, 100].into());
    cluster.hosts[2].coracle(&["server", "--cluster-reset", "--config=/dev/null", NO_AGENT]).unwrap();
    all.into_iter().for_each(|server| cluster.start(server));
    write(&cluster, 2, "later");
    agree(&cluster, &all, &["later"]);

    cluster.hosts.iter_mut().for_each(|host| host.stop());
    let addresses = ["10.80.0.101", "10.80.0.102", "10.80.0.103"];
    for server in all {
        cluster.readdress(server, addresses[server].parse().unwrap());
        restore(&cluster, server, &[&file]);
    }
    all.into_iter().for_each(|server| cluster.start(server));
    agree(&cluster, &[0], &[]);
    cluster.apply(0, "{\"apiVersion\": \"v1\", \"kind\": \"Node\", \"metadata\": {\"name\": \"s2\"}}");
    reports(&cluster, 0, "have not followed");
    for host in &cluster.hosts {
        host.coracle(&[&["member", "locate"], &addresses[..]].concat()).unwrap();
    }
    agree(&cluster, &all, &[]);
}

#[test]
fn a_server_whose_removal_was_refused_rejoins_after_a_restore() {
    let mut cluster = Cluster::of(3, 0, &[NO_AGENT]);
    let file = save(&cluster, 0);
    cluster.hosts[2].stop();
    assert_eventually!(60, "the leader misses s3", {
        let views = [cluster.members(0)?, cluster.members(1)?].concat();
        let is_missed = views.iter().any(|view| view["name"] == "s3" && view["reachable"] == false);
        if is_missed { Ok(()) } else { Err(format!("{views:?}")) }
    });
    let refusal = cluster.hosts[0].coracle(&["member", "remove", "s2"]).unwrap_err();
    assert!(refusal.contains("leaving no majority"), "{refusal}");
    cluster.hosts[0].stop();
    cluster.hosts[1].stop();
    restore(&cluster, 0, &[&file]);
    (0..2).for_each(|server| cluster.start(server));
    agree(&cluster, &[0, 1], &[]);
}

#[test]
fn a_removed_server_stays_removed() {
    let mut cluster = Cluster::of(2, 0, &[NO_AGENT]);
    let file = save(&cluster, 0);
    cluster.hosts[0].coracle(&["member", "remove", "s2"]).unwrap();
    cluster.hosts[1].stop();
    cluster.hosts[0].kill9();
    restore(&cluster, 0, &[&file]);
    cluster.start(0);
    cluster.wait_ready(0);
    let before = cluster.hosts[1].log().len();
    cluster.start(1);
    assert_eventually!(60, "s2 is refused", {
        let log = cluster.hosts[1].log().split_off(before);
        if log.contains("was removed from the cluster; to join again") { Ok(()) } else { Err(log) }
    });
    reports(&cluster, 1, "this server was removed from the cluster");
    agree(&cluster, &[0], &[]);
}

#[test]
fn a_drill_that_gets_the_address_of_a_server_attracts_no_machine() {
    let mut cluster = Cluster::of(2, 0, &[NO_AGENT, "--api-address=10.80.0.200"]);
    let (agent, spare) = (cluster.add(Role::Agent, &[]), cluster.add(Role::Server, &[NO_AGENT]));
    cluster.start(agent);
    node_is(&mut cluster, 0, agent, "True");
    let (file, key) = (save(&cluster, 0), key_file(&cluster));
    write(&cluster, 0, "later");
    restore(&cluster, spare, &[&file, "--cluster-key", &key]);
    cluster.start(spare);
    cluster.wait_ready(spare);
    reports(&cluster, spare, "is a restore drill");
    let status = cluster.get(spare, "/coracle/v1/status").unwrap().1.to_string();
    assert!(!status.contains("cannot reach itself"), "{status}");
    let rejoin = cluster.call(spare, http::Method::POST, coracle_common::routes::JOIN_REJOIN_AGENT.path, None);
    assert_eq!(rejoin.ok().map(|(code, _)| code), Some(503));

    let swap = |cluster: &mut Cluster| {
        let addresses = [0, spare].map(|host| cluster.hosts[host].address);
        cluster.readdress(0, addresses[1]);
        cluster.readdress(spare, addresses[0]);
        for host in &cluster.hosts {
            crate::harness::run(host.command("ip").args(["neighbour", "flush", "all"]));
        }
    };
    cluster.hosts[0].stop();
    cluster.hosts[spare].stop();
    swap(&mut cluster);
    cluster.hosts[spare].flags.push("-v".to_owned());
    cluster.start(spare);
    for host in [1, agent] {
        let address = format!("{}:", cluster.hosts[host].address);
        assert_eventually!(90, format!("the drill refuses {address}"), {
            let is_refusal = |line: &str| line.contains("refused the connection") && line.contains(&address);
            if cluster.hosts[spare].log().lines().any(is_refusal) { Ok(()) } else { Err("no refusal".to_owned()) }
        });
    }
    agree(&cluster, &[spare], &[]);
    assert!(cluster.get(spare, "/coracle/v1/status").unwrap().1["apiAddresses"][0]["holder"].is_null());
    cluster.hosts[spare].stop();
    swap(&mut cluster);
    cluster.start(0);
    agree(&cluster, &[0, 1], &["later"]);
}

#[test]
fn an_old_machine_that_returns_does_not_make_its_successor_a_drill() {
    let mut cluster = Cluster::of(1, 0, &[NO_AGENT]);
    let (new, file) = (cluster.add(Role::Server, &[NO_AGENT]), save(&cluster, 0));
    cluster.hosts[0].stop();
    restore(&cluster, new, &[&file, "--cluster-key", &key_file(&cluster)]);
    cluster.start(new);
    cluster.wait_ready(new);
    cluster.start(0);
    reports(&cluster, new, "a second cluster");
    restore(&cluster, new, &[&save(&cluster, new)]);
    reports(&cluster, new, "a second cluster");
}

#[test]
fn a_pod_that_was_deleted_by_mistake_runs_again_on_its_agent_after_a_restore() {
    let mut cluster = Cluster::of(1, 0, &[NO_AGENT]);
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    for name in ["kept", "p"] {
        cluster.kubectl(0, &["run", name, "--image=coracle.local/hello"]).unwrap();
        cluster.kubectl(0, &["wait", "pod", name, "--for=condition=Ready", "--timeout=120s"]).unwrap();
    }
    let file = save(&cluster, 0);
    cluster.kubectl(0, &["delete", "pod/p"]).unwrap();
    let pods = cluster.hosts[agent].data_dir().join("agent/pods");
    assert_eventually!(120, "the agent has removed the pod", {
        std::fs::read_dir(&pods).unwrap().nth(1).map_or(Ok(()), |pod| Err(format!("{pod:?}")))
    });

    cluster.hosts[0].stop();
    cluster.hosts[agent].freeze();
    restore(&cluster, 0, &[&file]);
    cluster.start(0);
    cluster.wait_ready(0);
    // With this write, the pod reaches the agent as a change instead of in a whole list.
    cluster.kubectl(0, &["label", "pod/p", "restored=yes"]).unwrap();
    run(Command::new("kill").args(["-CONT", &cluster.hosts[agent].pid().to_string()]));
    assert_eventually!(90, "the pod serves at the address that the API shows", {
        let address = cluster.kubectl(0, &["get", "pod/p", "-o", "jsonpath={.status.podIP}"])?;
        cluster.fetch(agent, &format!("http://{address}:8080"))
    });
}

#[test]
fn snapshots_from_before_a_restore_are_listed_last_bounded_and_pruned() {
    let mut cluster = Cluster::of(1, 0, &[NO_AGENT, "--snapshot-schedule-cron="]);
    let file = std::path::PathBuf::from(save(&cluster, 0));
    let old: Vec<_> = (1..=40).map(|second| file.with_file_name(format!("scheduled-s1-{second}.snapshot"))).collect();
    old.iter().for_each(|path| std::fs::hard_link(&file, path).unwrap());
    cluster.hosts[0].stop();
    restore(&cluster, 0, &[file.to_str().unwrap()]);
    assert_eq!(listed(&cluster, 0, ""), listed(&cluster, 0, "on-demand"));
    cluster.hosts[0].flags.retain(|flag| !flag.starts_with("--snapshot"));
    cluster.hosts[0].flags.push("--snapshot-schedule-cron=@every 1s".to_owned());
    cluster.start(0);
    let left = || old.iter().filter(|path| path.exists()).count();
    assert_eventually!(60, "25 stay", if left() == 25 { Ok(()) } else { Err(left().to_string()) });
    cluster.hosts[0].coracle(&["snapshot", "prune", "--keep=1", "--yes"]).unwrap();
    assert_eq!(left(), 0);
}

#[test]
fn a_restore_that_is_left_in_the_configuration_happens_once() {
    let mut cluster = Cluster::of(1, 0, &[NO_AGENT]);
    let config = cluster.hosts[0].data_dir().with_file_name("config.yaml");
    std::fs::write(&config, format!("cluster-reset: true\ncluster-reset-restore-path: {}", save(&cluster, 0))).unwrap();
    write(&cluster, 0, "discarded");
    cluster.hosts[0].stop();
    let (host, mut server) = (&cluster.hosts[0], cluster.hosts[0].command(binary()));
    server.args(["server", NO_AGENT, "--node-name=s1", "--config"]).arg(&config).arg("--data-dir").arg(host.data_dir());
    server.arg("--write-kubeconfig").arg(host.kubeconfig()).stderr(std::process::Stdio::null());
    assert!(server.output().unwrap().status.success());
    for name in ["first-boot", "second-boot"] {
        let _running = Background(server.spawn().unwrap());
        write(&cluster, 0, name);
        reports(&cluster, 0, "it applies only once");
        restore(&cluster, 0, &[&save(&cluster, 0)]);
    }
    cluster.start(0);
    agree(&cluster, &[0], &["first-boot", "second-boot"]);
}
