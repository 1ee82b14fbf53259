//! The schedule and the retention of local snapshots.

use std::path::{Path, PathBuf};

use crate::assert_eventually;
use crate::clock::{DAY, IS_SUPPORTED};
use crate::cluster::hosts::{Cluster, Role};

fn start(cluster: &mut Cluster, dir: &Path, schedule: &str) {
    let flags = [format!("--snapshot-dir={}", dir.display()), format!("--snapshot-schedule-cron={schedule}")];
    cluster.hosts[0].flags = [["--disable-agent", "--snapshot-retention=2"].map(str::to_owned), flags].concat();
    cluster.start(0);
    cluster.wait_ready(0);
}

fn save(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.hosts[0].coracle(&["snapshot", "save", "--name", name]).unwrap().split(' ').next().unwrap().into()
}

fn wait_for_snapshots(cluster: &Cluster, count: usize) {
    assert_eventually!(60, format!("{count} scheduled snapshots are written"), {
        let written = cluster.hosts[0].log().matches("snapshot written").count();
        if written >= count { Ok(()) } else { Err(written.to_string()) }
    });
}

#[test]
fn retention_deletes_only_this_servers_snapshots_since_the_last_restore() {
    let (mut cluster, share) = (Cluster::empty(), tempfile::tempdir().unwrap());
    let copy = |from: &Path, name: &str| {
        let to = share.path().join(format!("{name}.snapshot"));
        std::fs::copy(from, &to).unwrap();
        to
    };
    cluster.add(Role::Server, &[]);
    start(&mut cluster, share.path(), "");
    let before_reinstall = save(&cluster, "scheduled");
    cluster.hosts[0].stop();
    std::fs::remove_dir_all(cluster.hosts[0].data_dir()).unwrap();
    start(&mut cluster, share.path(), "");
    let before_restore = save(&cluster, "scheduled");
    cluster.hosts[0].stop();
    cluster.hosts[0].coracle(&["snapshot", "restore", before_restore.to_str().unwrap()]).unwrap();
    start(&mut cluster, share.path(), "");
    let manual = save(&cluster, "scheduled-maintenance");
    cluster.hosts[0].stop();
    let misdated = ["scheduled-s1-5", "scheduled-s1-9000000000"].map(|name| copy(&manual, name));
    let spared = [copy(&manual, "scheduled-s1-2-100"), manual, before_reinstall, before_restore];

    start(&mut cluster, share.path(), "@every 1s");
    wait_for_snapshots(&cluster, 3);
    assert_eq!(spared.map(|file| file.exists()), [true; 4]);
    assert_eq!(misdated.map(|file| file.exists()), [false; 2]);
    assert_eventually!(60, "two are kept", {
        let count = std::fs::read_dir(share.path()).unwrap().count();
        if count == 6 { Ok(()) } else { Err(count.to_string()) }
    });
}

#[test]
fn a_missed_snapshot_is_made_up_and_clock_steps_neither_stop_nor_delete_snapshots() {
    if !IS_SUPPORTED {
        return coracle_golden::skip("the clock of a process can be shifted only on amd64");
    }
    let (mut cluster, dir) = (Cluster::empty(), tempfile::tempdir().unwrap());
    cluster.add(Role::Server, &[]);
    start(&mut cluster, dir.path(), "@every 24h");
    cluster.hosts[0].stop();
    cluster.hosts[0].clock = Some(2 * DAY);
    start(&mut cluster, dir.path(), "@every 24h");
    wait_for_snapshots(&cluster, 1);
    for (days, count) in [(30, 2), (3, 3)] {
        assert!(cluster.hosts[0].set_clock(days * DAY));
        wait_for_snapshots(&cluster, count);
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 3);
    let metrics = cluster.kubectl(0, &["get", "--raw", "/metrics"]).unwrap();
    let age = metrics.lines().find_map(|line| line.strip_prefix("coracle_backup_age_seconds{location=\"local\"} "));
    assert!(age.unwrap().parse::<i64>().unwrap() < DAY, "{age:?}");
}
