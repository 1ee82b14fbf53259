//! A server whose state differs from that of the others, or whose log is lost.

use std::fs;

use coracle_raft::aside::{self, Reason};
use coracle_store::{Options, Store, StoreError};
use serde_json::Value;

use super::hosts::{Cluster, Host};
use super::state_files::{output, restore_own_snapshot};
use crate::assert_eventually;

const TIMEOUT: u64 = 180;

/// Removes the ConfigMap `precious` from the state of a stopped server, leaving every checksum valid.
fn lose_object(host: &Host) {
    let db = host.data_dir().join("server/db");
    let marker: Value = serde_json::from_slice(&fs::read(db.join("view.json")).unwrap()).unwrap();
    let (_store, mut writer) = Store::open(Options::sled(db.join(marker["directory"].as_str().unwrap()))).unwrap();
    let state = writer.pin();
    let (lost, rows): (Vec<_>, Vec<_>) =
        state.rows().map(Result::unwrap).partition(|row| row.key.ends_with(b"/precious"));
    assert_eq!(lost.len(), 1);
    writer.restore::<StoreError>(state.meta().clone(), rows.into_iter().map(Ok)).unwrap();
    writer.flush().unwrap();
}

fn with_object(servers: usize) -> Cluster {
    let cluster = Cluster::of(servers, 0, &["--disable-agent"]);
    cluster.kubectl(0, &["create", "configmap", "precious"]).unwrap();
    wait_equal(&cluster, 0);
    cluster
}

fn wait_equal(cluster: &Cluster, server: usize) {
    assert_eventually!(TIMEOUT, "it has the object", cluster.kubectl(server, &["get", "configmap", "precious"]));
    assert_eventually!(TIMEOUT, "all servers vote and have one hash", {
        let text = output(&cluster.hosts[server], &["member", "hash", "-o", "json"]);
        let view: Value = serde_json::from_str(&text).unwrap_or_default();
        let voters = view["members"].as_array().into_iter().flatten().filter(|member| member["learner"] == false);
        (view["result"] == "equal" && voters.count() == cluster.hosts.len()).then_some(()).ok_or(text)
    });
}

fn kept(host: &Host) -> Option<Reason> {
    aside::list(&host.data_dir().join("server/db")).pop().map(|copy| copy.reason)
}

#[test]
fn a_leader_that_differs_is_reported_without_a_majority_and_reseeded_by_one() {
    let mut cluster = with_object(3);
    cluster.hosts[2].stop();
    cluster.hosts[1].stop();
    lose_object(&cluster.hosts[1]);
    cluster.start(1);
    while cluster.wait_leader() != 1 {
        cluster.hosts[0].stop();
        cluster.start(0);
    }
    for host in &cluster.hosts[..2] {
        assert_eventually!(TIMEOUT, "status reports it", {
            let text = output(host, &["status"]);
            (text.contains("state differs") && text.contains("every copy is kept")).then_some(()).ok_or(text)
        });
        assert!(host.coracle(&["member", "hash"]).is_err());
        assert_eq!(kept(host), None);
    }
    assert!(cluster.kubectl(0, &["get", "--raw", "/metrics"]).unwrap().contains("coracle_state_differs 1"));
    cluster.start(2);
    wait_equal(&cluster, 1);
    assert_eq!(cluster.hosts.iter().map(kept).collect::<Vec<_>>(), [None, Some(Reason::Diverged), None]);
    assert_eventually!(TIMEOUT, "the report ends", {
        let text = output(&cluster.hosts[0], &["status"]);
        (!text.contains("state differs")).then_some(()).ok_or(text)
    });
}

#[test]
fn reseeding_resumes_after_an_interruption() {
    let mut cluster = with_object(3);
    cluster.hosts[2].stop();
    lose_object(&cluster.hosts[2]);
    // A folder in the way stops the server after it has left the membership, and then while it sets its state aside.
    for obstacle in ["server/again.json", "server/db/member.tmp"] {
        // On a busy machine, the comparison can come first, and the API is then not ready before the restart.
        let starts =
            |host: &Host| ["the API is ready", "the state differs"].map(|line| host.log().matches(line).count());
        let (obstacle, before) = (cluster.hosts[2].data_dir().join(obstacle), starts(&cluster.hosts[2]));
        cluster.start(2);
        let host = &mut cluster.hosts[2];
        assert_eventually!(TIMEOUT, "it starts", (starts(host) != before).then_some(()).ok_or(String::new()));
        fs::create_dir(&obstacle).unwrap();
        host.wait_for_end(TIMEOUT);
        fs::remove_dir(obstacle).unwrap();
        assert_eq!(cluster.members(0).unwrap().len(), 2);
        cluster.kubectl(0, &["label", "configmap", "precious", &format!("start-{}=failed", before[1])]).unwrap();
    }
    cluster.start(2);
    wait_equal(&cluster, 2);
    assert_eq!(kept(&cluster.hosts[2]), Some(Reason::Diverged));
}

#[test]
fn a_lost_log_is_replaced_only_when_the_others_have_a_majority() {
    let mut cluster = with_object(3);
    cluster.hosts[0].stop();
    cluster.hosts[1].stop();
    let segment = cluster.hosts[0].data_dir().join(format!("server/db/wal/{:020}.wal", 1));
    fs::File::options().write(true).open(&segment).unwrap().set_len(5000).unwrap();
    cluster.start(0);
    let log = cluster.hosts[0].wait_for_end(TIMEOUT);
    assert!(log.contains(segment.to_str().unwrap()) && log.contains("Start them"), "{log}");
    assert_eq!(kept(&cluster.hosts[0]), None);
    cluster.start(1);
    cluster.wait_ready(1);
    cluster.start(0);
    wait_equal(&cluster, 0);
    assert_eq!(kept(&cluster.hosts[0]), Some(Reason::Damaged));
}

#[test]
fn the_remedies_for_two_servers_work() {
    let mut cluster = with_object(2);
    cluster.hosts[1].stop();
    lose_object(&cluster.hosts[1]);
    cluster.start(1);
    cluster.wait_ready(1);
    assert_eventually!(TIMEOUT, "the hashes differ", {
        let text = output(&cluster.hosts[0], &["member", "hash"]);
        text.contains("state differs").then_some(()).ok_or(text)
    });
    restore_own_snapshot(&mut cluster);
    cluster.start(0);
    wait_equal(&cluster, 1);

    cluster.hosts.iter_mut().for_each(Host::stop);
    fs::remove_dir_all(cluster.hosts[1].data_dir().join("server/db/wal")).unwrap();
    fs::write(cluster.hosts[0].data_dir().join("server/db/member.json"), "").unwrap();
    let reset = ["server", "--cluster-reset", "--disable-agent", "--config=/dev/null", "--node-name=s1"];
    cluster.hosts[0].coracle(&reset).unwrap();
    cluster.start(0);
    cluster.wait_ready(0);
    cluster.start(1);
    wait_equal(&cluster, 1);
    assert_eq!(kept(&cluster.hosts[1]), Some(Reason::Damaged));
}
