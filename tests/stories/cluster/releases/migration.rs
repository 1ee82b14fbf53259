//! A cluster that is older than this binary serves is migrated at its start, and only then.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::super::hosts::{Cluster, Role};
use super::{archive_directory, cluster_version, compare, copy_data_directory, previous_binary, recorded, unpack};
use super::{served, stored};
use crate::assert_eventually;
use crate::harness::run;

/// A cluster with Kubernetes 1.35.
const ARCHIVE: &str = "bfa8b85.tar.xz";
/// Its cluster version.
const VERSION: u64 = 3;
const NO_AGENT: &str = "--disable-agent";

fn snapshots(directory: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|file| file.file_name().unwrap().to_string_lossy().starts_with("before-coracle-upgrade")).collect()
}

#[test]
fn a_migration_needs_room_for_its_snapshot_and_brings_the_newer_api() {
    let (archive, mut cluster) = (unpack(&archive_directory().join(ARCHIVE)), Cluster::empty());
    let (server, other) = (cluster.add(Role::Server, &[NO_AGENT]), cluster.add(Role::Client, &[]));
    let disk = cluster.small_disk(other);
    let filler = disk.at.join("filler");
    io::copy(&mut io::repeat(0), &mut File::create(&filler).unwrap()).unwrap_err();
    cluster.hosts[server].flags.push(format!("--snapshot-dir={}", disk.at.display()));
    copy_data_directory(&cluster, &archive.path().join("stopped"));
    cluster.start(server);
    let log = cluster.hosts[server].wait_for_end(120);
    assert!(log.contains(&format!("the cluster keeps version {VERSION}")), "{log}");
    assert!(log.contains("free disk space"), "{log}");

    fs::remove_file(filler).unwrap();
    cluster.start(server);
    cluster.wait_ready(server);
    compare(&cluster, &recorded(archive.path(), "stopped"));
    served::assert_current(&cluster);
    stored::update_everything(&cluster, "migrated");

    // The snapshot has the earlier version, so its restore is followed by another migration.
    let [before] = &snapshots(&disk.at)[..] else { panic!("expected one snapshot: {:?}", snapshots(&disk.at)) };
    cluster.hosts[server].coracle(&["snapshot", "restore", before.to_str().unwrap()]).unwrap();
    assert_eventually!(120, "the restored state is migrated", {
        let all = snapshots(&disk.at);
        if all.len() == 2 { Ok(()) } else { Err(format!("{all:?}")) }
    });
    cluster.wait_ready(server);
    compare(&cluster, &recorded(archive.path(), "stopped"));
}

/// The previous release keeps the archive's version for a day, so it stands in for the binary that wrote it.
#[test]
#[ignore = "needs the binary of the last release in PREVIOUS_BIN: tests/run previous-release"]
fn servers_are_migrated_only_when_all_have_this_binary_or_are_removed() {
    let (archive, mut cluster) = (unpack(&archive_directory().join(ARCHIVE)), Cluster::empty());
    let saved = tempfile::tempdir().unwrap();
    let flag = format!("--snapshot-dir={}", saved.path().display());
    let servers = [Role::Server; 4].map(|role| cluster.add(role, &[NO_AGENT, &flag]));
    copy_data_directory(&cluster, &archive.path().join("stopped"));
    for server in servers {
        cluster.hosts[server].program = Some(previous_binary());
        cluster.start(server);
        cluster.wait_ready(server);
    }

    cluster.hosts[2].stop();
    cluster.hosts[2].program = None;
    cluster.start(2);
    let log = cluster.hosts[2].wait_for_end(120);
    assert!(log.contains("still has an earlier binary: stop all servers"), "{log}");
    assert_eq!(cluster_version(&cluster), VERSION);

    for server in [0, 1, 3] {
        cluster.hosts[server].stop();
        cluster.hosts[server].program = None;
    }
    let waits_for = |cluster: &Cluster, name: &str| {
        assert_eventually!(120, format!("the majority waits for {name}"), {
            let log = cluster.hosts[1].log();
            if log.contains(&format!("start {name} with this release")) { Ok(()) } else { Err(log) }
        });
        assert_eq!(snapshots(saved.path()), [] as [PathBuf; 0]);
    };
    for server in [1, 2, 3] {
        cluster.start(server);
    }
    waits_for(&cluster, "s1");
    cluster.hosts[3].kill9();
    cluster.start(0);
    waits_for(&cluster, "s4");
    // The API is still closed.
    assert_eventually!(60, "the dead server is removed", cluster.hosts[1].coracle(&["member", "remove", "s4"]));
    for server in [0, 1, 2] {
        cluster.wait_ready(server);
    }
    compare(&cluster, &recorded(archive.path(), "stopped"));
    drop(cluster);

    let mut back = Cluster::empty();
    let server = back.add(Role::Server, &[NO_AGENT]);
    let mut restore = back.hosts[server].command(previous_binary());
    restore.args(["snapshot", "restore"]).arg(snapshots(saved.path()).into_iter().min().unwrap());
    restore.arg("--cluster-key").arg(archive.path().join("saved/cluster.key"));
    run(restore.arg("--data-dir").arg(back.hosts[server].data_dir()));
    back.hosts[server].program = Some(previous_binary());
    back.start(server);
    back.wait_ready(server);
    assert_eq!(cluster_version(&back), VERSION);
}
