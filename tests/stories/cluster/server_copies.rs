//! Copies of a server's disk.

use std::process::Command;
use std::time::Duration;

use coracle_node::lock::DataDirLock;

use super::hosts::{Cluster, Role};
use crate::assert_eventually;
use crate::harness::run;

/// Waits until `coracle status` on a host prints `text`.
pub fn wait_for_status(cluster: &Cluster, host: usize, text: &str) {
    cluster.hosts[host].wait_for_status(text);
}

#[test]
fn a_copy_of_a_partitioned_leader_has_no_vote_until_it_takes_over() {
    let mut cluster = Cluster::of(3, 0, &["--disable-agent"]);
    let original = cluster.wait_leader();
    let (left, right) = ((original + 1) % 3, (original + 2) % 3);
    let copy = cluster.add(Role::Server, &["--disable-agent"]);
    cluster.hosts[copy].name = cluster.hosts[original].name.clone();
    cluster.part(&[original, left], &[copy, right]);
    cluster.hosts[original].kill9();
    run(Command::new("cp").arg("-a").arg(cluster.hosts[original].data_dir()).arg(cluster.hosts[copy].data_dir()));
    cluster.start(copy);
    wait_for_status(&cluster, copy, "coracle member takeover");
    wait_for_status(&cluster, right, "at 10.80.0.4:6443 has started on other hardware");
    assert!(cluster.kubectl(right, &["--request-timeout=3s", "get", "--raw", "/readyz"]).is_err());

    cluster.hosts[left].stop();
    cluster.hosts[copy].coracle(&["member", "takeover"]).unwrap();
    cluster.wait_ready(copy);
    cluster.kubectl(copy, &["create", "configmap", "after"]).unwrap();

    cluster.switch.heal();
    cluster.start(original);
    let data_dir = cluster.hosts[original].data_dir();
    assert_eventually!(60, "the original runs", DataDirLock::holder(&data_dir).ok_or_else(String::new));
    let error = std::thread::scope(|scope| {
        let takeover = scope.spawn(|| {
            wait_for_status(&cluster, original, "this server is refused");
            cluster.hosts[original].coracle(&["member", "takeover"])
        });
        // The refusal restarts it in place.
        while !takeover.is_finished() {
            assert!(DataDirLock::holder(&data_dir).is_some(), "the server appears to be stopped");
            std::thread::sleep(Duration::from_millis(1));
        }
        takeover.join().unwrap().unwrap_err()
    });
    wait_for_status(&cluster, right, "is refused");
    assert!(error.contains("the server at 10.80.0.4:6443"), "{error}");
    cluster.start(left);
    cluster.wait_ready(left);
    cluster.kubectl(left, &["get", "configmap", "after"]).unwrap();
}

#[test]
fn a_retired_server_stops_its_pods_when_the_partition_ends() {
    let mut cluster = Cluster::of(1, 0, &[]);
    let [other, copy] = [(); 2].map(|()| cluster.add(Role::Server, &["--disable-agent"]));
    cluster.start(other);
    cluster.wait_ready(other);
    assert_eventually!(60, "the pod is created", cluster.kubectl(0, &["run", "web", "--image=coracle.local/hello"]));
    let url = assert_eventually!(120, "the pod responds", {
        let url = cluster.kubectl(0, &["get", "pod", "web", "-o", "jsonpath=http://{.status.podIP}:8080"])?;
        cluster.fetch(0, &url).map(|_| url)
    });

    cluster.part(&[0], &[other, copy]);
    wait_for_status(&cluster, 0, "there is no majority");
    let target = cluster.hosts[copy].data_dir();
    std::fs::create_dir(&target).unwrap();
    // The server runs, so a temporary file may vanish during the copy.
    assert_eventually!(60, "the disk is copied", {
        crate::ingress::output(
            Command::new("cp").arg("-a").arg(cluster.hosts[0].data_dir().join("server")).arg(&target),
        )
    });
    cluster.hosts[copy].name = "s1".to_owned();
    cluster.start(copy);
    cluster.wait_ready(copy);
    cluster.fetch(0, &url).unwrap();

    cluster.switch.heal();
    wait_for_status(&cluster, 0, "this server is refused");
    assert_eventually!(60, "the pod has stopped", cluster.fetch(0, &url).map_or(Ok(()), Err));
    cluster.kubectl(other, &["create", "configmap", "after"]).unwrap();
}

#[test]
fn a_reinstalled_first_server_reports_that_its_former_peers_dial_it() {
    const REPORT: &str = "this server is a cluster of its own";
    let mut cluster = Cluster::of(2, 0, &["--disable-agent"]);
    cluster.hosts.iter_mut().for_each(|host| host.stop());
    std::fs::remove_dir_all(cluster.hosts[0].data_dir()).unwrap();
    cluster.start(0);
    cluster.wait_ready(0);
    let status = super::state_files::output(&cluster.hosts[0], &["status", "--verbose"]);
    assert!(status.contains("leader") && !status.contains(REPORT), "{status}");
    cluster.start(1);
    wait_for_status(&cluster, 0, REPORT);
}
