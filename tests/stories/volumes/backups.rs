//! Backups to a folder, and restores within the cluster.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::statvfs::{FsFlags, statvfs};
use serde_json::{Value, json};

use super::{BANK, IDLE, Site, audit, claim, deployment, describe, furnish};
use crate::assert_eventually;
use crate::cluster::disks::Disk;
use crate::harness::{Background, binary, run};

fn ids(site: &Site, claim: &str) -> Vec<String> {
    site.json(&format!("ls {claim}"))
        .as_array()
        .unwrap()
        .iter()
        .map(|backup| backup["id"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn a_busy_application_is_backed_up_whole_and_restored_in_every_way() {
    let site = Site::with_folder(1, &[]);
    let files = site.claim("files", "a1");
    site.claim("db", "a1");
    site.claim("cache", "a1");
    site.kubectl("annotate pvc/cache coracle.io/backup=false");
    furnish(&files);
    let wanted = describe(&files);
    let hooks = json!({
        "pre.hook.backup.velero.io/command": r#"["touch", "/data/dump"]"#,
        "post.hook.backup.velero.io/command": r#"["mv", "/data/dump", "/data/done"]"#,
    });
    site.deploy(BANK, &["db", "files", "cache"], &hooks);
    let (pod, before) = (site.await_pod("app", None), site.await_bank("db", 0));

    let made = site.json("backup db")["status"]["backups"].clone();
    let states: Vec<_> =
        made.as_array().unwrap().iter().map(|it| format!("{} {}", it["claim"]["name"], it["state"])).collect();
    assert_eq!(states, [r#""db" "consistent""#, r#""files" "consistent""#]);
    let (id, time) = (made[0]["id"].as_str().unwrap(), made[0]["time"].as_str().unwrap());
    site.await_event("db", "is consistent; its pods were paused for");
    assert_eq!(site.kubectl(r"get pvc/db -ojsonpath={.metadata.annotations.coracle\.io/last-backup}"), time);
    assert!(site.folder("db").join("done").exists() && site.await_pod("app", None) == pod);

    run(site.restic().args(["restore", id, "--target", "plain", "--sparse"]));
    let plain = site.dir.path().join("plain/volumes");
    let saved = audit(&plain.join("db")).unwrap();
    assert!(saved >= before && plain.join("db/dump").exists() && !plain.join("cache").exists());
    assert_eq!(describe(&plain.join("files")), wanted);

    site.await_bank("db", saved);
    site.volume("backup");
    site.volume(&format!("restore db --as trial --node s1 --at {time}"));
    site.kubectl("wait pvc/trial --for=jsonpath={.status.phase}=Bound --timeout=60s");
    assert_eq!((audit(&site.folder("trial")), &site.row("trial")["node"]), (Ok(saved), &json!("s1")));
    site.refuses("restore db --as trial", "exists already");
    site.refuses("restore db files --at 2020-01-01", "no usable backup of default/db matches");
    site.refuses("restore cache", "has no backup of default/cache");

    std::fs::write(files.join("newer"), "").unwrap();
    site.refuses("restore files", "pods use default/db, default/files together");
    site.volume(&format!("restore files --force --backup {}", &id[..8]));
    assert_ne!(site.await_pod("app", Some("a1")), pod);
    assert_eq!(describe(&files), wanted);
    assert_eq!(site.await_finding("volume-copy-kept")["command"], "coracle volume release default/files");
    site.volume("restore files --undo");
    assert!(files.join("newer").exists());
    site.refuses("release files", ".replaced-");
    site.volume("release files --yes");
    assert_eq!(site.hidden(".replaced-").len(), 0);
    assert_eventually!(60, "the findings end", {
        let findings = site.findings();
        if findings.is_empty() { Ok(()) } else { Err(format!("{findings:?}")) }
    });
    site.await_tidy();
}

/// Changes two bytes, but neither the size nor the time of modification.
fn overwrite(path: &Path, bytes: &[u8; 2]) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    let time = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file.set_modified(time).unwrap();
}

#[test]
fn what_rests_in_a_busy_volume_is_read_in_place_and_no_change_of_it_is_missed() {
    let mut site = Site::with_folder(0, &[]);
    let folder = site.claim("db", "s1");
    for name in ["archive", "files"] {
        std::fs::create_dir(folder.join(name)).unwrap();
    }
    furnish(&folder.join("files"));
    (0..300).for_each(|number| std::fs::write(folder.join(format!("archive/{number}")), "00").unwrap());
    std::os::unix::fs::symlink("/credentials/password", folder.join("archive/link")).unwrap();
    std::fs::write(folder.join("large"), vec![1; 8 << 20]).unwrap();
    site.deploy(BANK, &["db"], &json!({}));
    site.await_bank("db", 0);
    let rest = || std::thread::sleep(Duration::from_secs(3));
    let saved =
        |site: &Site| run(site.restic().args(["dump", "latest", "--tag=consistent", "/volumes/db/archive/7"])).stdout;
    let await_mount = |site: &Site| {
        let begun = std::time::Instant::now();
        loop {
            let mut all = site.hidden(".copy-").into_iter().map(|copy| copy.join("data/archive"));
            let is_read_only = |path: &PathBuf| statvfs(path).is_ok_and(|it| it.flags().contains(FsFlags::ST_RDONLY));
            if let Some(mount) = all.find(is_read_only) {
                return mount;
            }
            assert!(begun.elapsed() < Duration::from_secs(120), "the archive is not mounted");
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    rest();
    for _ in 0..3 {
        site.volume("backup");
    }
    let listing = run(site.restic().args(["snapshots", "--json"])).stdout;
    let snapshots: Vec<Value> = serde_json::from_slice(&listing).unwrap();
    assert_eq!(snapshots.len(), 3);
    assert_eq!(snapshots[2]["summary"]["files_unmodified"], 301);
    run(site.restic().args(["restore", "latest", "--target", "plain", "--sparse"]));
    let plain = site.dir.path().join("plain/volumes/db");
    audit(&plain).unwrap();
    assert_eq!(describe(&plain.join("files")), describe(&folder.join("files")));
    for name in ["archive", "large"] {
        run(Command::new("diff").args(["-r", "--no-dereference"]).arg(plain.join(name)).arg(folder.join(name)));
    }

    // The archive changes between backups. It is copied once, and rests again afterwards.
    overwrite(&folder.join("archive/7"), b"11");
    rest();
    site.volume("backup");
    assert_eq!(saved(&site), b"11");

    // It changes during a backup, whose first snapshot therefore does not count.
    site.await_tidy();
    std::thread::scope(|scope| {
        scope.spawn(|| site.volume("backup"));
        await_mount(&site);
        overwrite(&folder.join("archive/7"), b"22");
    });
    assert_eq!(saved(&site), b"22");
    let backups = site.json("ls db");
    assert_eq!(backups.as_array().unwrap().iter().filter(|backup| backup["state"] == "incomplete").count(), 1);

    // The next agent removes the mounts of one that has died, and nothing in them.
    rest();
    site.volume("backup");
    site.await_tidy();
    let kill_during_backup = |site: &mut Site| {
        let host = &site.cluster.hosts[0];
        let mut command = host.command(binary());
        command.args(["volume", "backup", "-d"]).arg(host.data_dir()).stdout(Stdio::null()).stderr(Stdio::null());
        let _backup = Background(command.spawn().unwrap());
        let mount = await_mount(site);
        site.cluster.hosts[0].kill9();
        mount
    };
    let mount = kill_during_backup(&mut site);
    assert_eq!(std::fs::remove_file(mount.join("7")).unwrap_err().kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    site.restart(0);
    assert_eventually!(120, "the copy is removed", if mount.exists() { Err("it exists".to_owned()) } else { Ok(()) });
    assert_eq!(std::fs::read_dir(folder.join("archive")).unwrap().count(), 301);

    // So does an uninstall that keeps the data.
    site.volume("backup");
    site.await_tidy();
    let mount = kill_during_backup(&mut site);
    site.cluster.hosts[0].coracle(&["uninstall", "--keep-data"]).unwrap();
    assert!(!mount.exists());
    assert_eq!(std::fs::read_dir(folder.join("archive")).unwrap().count(), 301);
}

#[test]
fn a_small_change_of_a_large_file_writes_little_where_the_disk_has_reflinks() {
    let site = Site::with_folder(0, &[]);
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let image = dir.path().join("image");
    let storage = site.cluster.hosts[0].data_dir().join("storage");
    let disk =
        Disk::formatted(Command::new("mkfs.xfs").args(["-q", "-m", "reflink=1"]), dir, &image, &storage, 4 << 30);
    let file = site.claim("data", "s1").join("file");
    std::fs::write(&file, vec![1; 128 << 20]).unwrap();
    site.deploy("while :; do touch /data/busy; sleep 1; done", &["data"], &json!({}));
    site.volume("backup");
    overwrite(&file, b"22");
    let before = disk.written();
    site.volume("backup");
    let written = disk.written() - before;
    assert!(written < 8 << 20, "{written} bytes were written");
    let saved = run(site.restic().args(["dump", "latest", "/volumes/data/file"])).stdout;
    assert!(saved == std::fs::read(&file).unwrap(), "the backup lacks the change");
}

#[test]
fn small_claims_share_one_confirmation_and_do_not_wait_for_a_large_one() {
    let site = Site::with_folder(0, &[]);
    for (name, length) in [("a", 1), ("b", 1), ("c", 1), ("large", 257 << 20)] {
        std::fs::File::create(site.claim(name, "s1").join("file")).unwrap().set_len(length).unwrap();
    }
    let made = site.json("backup a b c large")["status"]["backups"].clone();

    let tagged = run(site.restic().args(["snapshots", "--json", "--tag=consistent"])).stdout;
    let tagged: Vec<Value> = serde_json::from_slice(&tagged).unwrap();
    assert_eq!(tagged.len(), 4);
    for snapshot in &tagged {
        let backup = made.as_array().unwrap().iter().find(|backup| backup["id"] == snapshot["id"]).unwrap();
        assert_eq!(snapshot["paths"][0], format!("/volumes/{}", backup["claim"]["name"].as_str().unwrap()));
    }
    assert_eventually!(30, "two Jobs have tagged them", {
        let jobs = site.kubectl("get events -ncoracle-volumes --field-selector=reason=SuccessfulCreate");
        if jobs.matches("job/tag-").count() == 2 { Ok(()) } else { Err(jobs) }
    });
}

#[test]
fn a_namespace_at_its_limit_is_refused_until_pruning_has_made_room() {
    let keep = ["last=1", "daily=0", "weekly=0", "monthly=0"].map(|it| format!("--volume-backup-keep-{it}"));
    let site = Site::with_folder(0, &keep.each_ref().map(String::as_str));
    let file = site.claim("data", "s1").join("file");
    site.kubectl("create configmap coracle-namespace-limits -nkube-system --from-literal=default.backups=7Mi");
    let rewrite = || {
        let noise = run(Command::new("head").args(["-c3M", "/dev/urandom"])).stdout;
        std::fs::write(&file, noise).unwrap();
    };
    for _ in 0..2 {
        rewrite();
        site.volume("backup");
    }
    site.await_finding("volume-backup-limit");
    rewrite();
    site.refuses("backup", "set `default.backups: 1Gi`");
    assert!(site.volume("check").contains("Expired backups removed: 1"));
    site.volume("backup");
}

#[test]
fn failures_are_findings_and_the_repository_maintains_itself() {
    let keep = ["last=1", "daily=0", "weekly=0", "monthly=0"].map(|it| format!("--volume-backup-keep-{it}"));
    let mut site = Site::with_folder(0, &keep.each_ref().map(String::as_str));
    let (folder, repository) = (site.claim("data", "s1"), site.dir.path().join("backups"));
    std::fs::write(folder.join("file"), "first").unwrap();
    site.volume("backup");

    // At rest it is read in place, and a change that keeps size and time is noticed.
    let time = folder.join("file").metadata().unwrap().modified().unwrap();
    std::fs::write(folder.join("file"), "other").unwrap();
    std::fs::File::open(folder.join("file")).unwrap().set_modified(time).unwrap();
    std::thread::sleep(std::time::Duration::from_secs(3));
    std::fs::write(site.dir.path().join("passphrase"), "another long passphrase").unwrap();
    site.volume("backup");
    assert_eq!(run(site.restic().args(["dump", "latest", "/volumes/data/file"])).stdout, b"other");
    let snapshots: Value =
        serde_json::from_slice(&run(site.restic().args(["snapshots", "latest", "--json"])).stdout).unwrap();
    assert!(!snapshots[0]["tags"].as_array().unwrap().contains(&json!("copy")));

    // The lock of a running restic is respected, and stops no backup.
    let mut reader = site.restic();
    let mut reader =
        Background(reader.args(["backup", "--stdin"]).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
    assert_eventually!(
        60,
        "it locks",
        std::fs::read_dir(repository.join("locks")).unwrap().next().map(drop).ok_or(String::new())
    );
    std::fs::remove_file(folder.join("file")).unwrap();
    assert!(site.volume("backup").contains("is empty"));
    let status = site.kubectl(r"get pv -ojsonpath={.items[0].metadata.annotations.coracle\.io/backup-status}");
    assert!(status.contains(r#""failures":0"#), "a confirmation is as good as the tag: {status}");
    assert_eq!(site.json("ls data")[2]["state"], "empty");
    assert_eq!(site.json("ls --backups")[0]["state"], "empty");
    assert!(site.volume("check").contains("Nothing is pruned now: the repository is locked by root"));
    std::io::Write::write_all(&mut reader.0.stdin.take().unwrap(), b"foreign").unwrap();
    assert!(reader.0.wait().unwrap().success());
    let all = ids(&site, "data");
    assert!(site.volume("check").contains("Expired backups removed: 1"));
    let left = ids(&site, "data");
    assert_eq!(left.len(), 2);
    assert_eq!(left[0], all[1]);
    assert_ne!(left[1], all[2], "its tag gives it a new ID");
    assert_eq!(site.json("ls data")[1]["state"], "empty");
    assert_eq!(run(site.restic().args(["dump", "latest", "--path", "/stdin", "/stdin"])).stdout, b"foreign");

    let hook = json!({"pre.hook.backup.velero.io/command": r#"["sh", "-c", "echo private >&2; exit 7"]"#});
    site.deploy(IDLE, &["data"], &hook);
    site.refuses("backup", "has exited with 7: private");
    site.await_event("data", "has exited with 7: «private»");
    let finding = site.await_finding("volume-backup-failed").to_string();
    assert!(finding.contains("has exited with 7") && !finding.contains("private"), "{finding}");
    let metrics = site.kubectl("get --raw /metrics");
    assert!(metrics.contains(r#"coracle_volume_backup_failing{namespace="default",persistentvolumeclaim="data"} 1"#));
    site.kubectl("delete deployment/app --cascade=foreground");

    // An unmounted share does not get a second repository.
    std::fs::rename(&repository, site.path("away")).unwrap();
    site.refuses("backup", "lacks the directory");
    std::fs::create_dir(&repository).unwrap();
    site.refuses("backup", "finds no repository");
    std::fs::rename(site.path("away"), &repository).unwrap();

    site.cluster.hosts[0].flags.retain(|flag| flag != super::UNSCHEDULED);
    site.cluster.hosts[0].flags.push("--volume-backup-schedule-cron=@every 20s".into());
    site.restart(0);
    assert_eventually!(
        120,
        "the schedule repeats it",
        Some(site.findings()).filter(Vec::is_empty).ok_or(site.volume("ls"))
    );

    run(Command::new("find").arg(repository.join("data")).args(["-type", "f", "-delete"]));
    site.refuses("check", "some backups of default/data are damaged");
    site.await_finding("volume-repository-failing");
    site.cluster.hosts[0].flags.retain(|flag| !flag.starts_with("--volume-backup="));
    site.restart(0);
    site.await_finding("volume-backup-unset");
}

#[test]
fn a_claim_from_git_fills_itself_but_only_with_its_own_namespaces_data() {
    let site = Site::with_folder(0, &[]);
    let deploy = |namespace: &str| {
        site.kubectl(&format!("create namespace {namespace}"));
        let (mut claim, mut app) =
            (claim(namespace, "data"), deployment(namespace, "app:1", &["sh", "-c", IDLE], &["data"], &json!({})));
        claim["spec"]["dataSourceRef"] = json!({"apiGroup": "coracle.io", "kind": "VolumeBackup", "name": "data"});
        app["metadata"]["namespace"] = namespace.into();
        site.cluster.apply(0, &json!({"apiVersion": "v1", "kind": "List", "items": [claim, app]}).to_string());
    };
    let filled = |namespace: &str| {
        site.await_pod(namespace, None);
        std::path::PathBuf::from(site.json(&format!("ls -n {namespace}"))["volumes"][0]["path"].as_str().unwrap())
    };
    deploy("shop");
    let folder = filled("shop");
    site.await_event("data", "an empty directory, because no repository exists yet");
    site.await_finding("volume-repository-missing");
    furnish(&folder);
    let wanted = describe(&folder);
    site.volume("backup shop/data");

    deploy("other");
    assert_eq!(std::fs::read_dir(filled("other")).unwrap().count(), 0);
    site.kubectl("create clusterrolebinding editor --clusterrole=edit --user=jane");
    let forged = site
        .cluster
        .kubectl(0, &["--as=jane", "-ncoracle-volumes", "create", "configmap", "grants", "--from-literal=shop=*"]);
    assert!(forged.unwrap_err().contains("only a cluster administrator"));

    site.kubectl("delete namespace shop");
    deploy("shop");
    let events = site.await_event("data", "coracle volume grant shop");
    assert!(!events.contains(&site.path("backups")), "{events}");
    assert_eq!(site.kubectl("get -n shop pvc/data -ojsonpath={.status.phase}"), "Pending");
    site.volume("grant shop");
    site.await_event("data", "coracle volume undelete");
    site.kubectl(&format!("--as=jane annotate -n shop pvc/data coracle.io/restore-at={}", ids(&site, "shop/data")[0]));
    assert_eq!(describe(&filled("shop")), wanted);
    site.volume("backup shop/data");
    assert_eq!(site.volume("ls shop/data").matches("(earlier claim)").count(), 1);
    assert!(site.volume("restore shop/data").contains("An earlier claim named shop/data has backup"));
}

#[test]
fn a_recreated_claim_waits_beside_newer_data_until_it_is_undeleted() {
    let site = Site::with_folder(0, &[]);
    let folder = site.claim("wal", "s1");
    site.claim("db", "s1");
    let mut app = deployment("pg", "app:1", &["sh", "-c", IDLE], &["db", "wal"], &json!({}));
    app["spec"]["replicas"] = 0.into();
    site.cluster.apply(0, &app.to_string());
    std::fs::write(folder.join("log"), "old").unwrap();
    site.volume("backup");
    std::fs::write(folder.join("log"), "new").unwrap();

    site.kubectl("delete pvc/wal");
    let mut again = claim("default", "wal");
    again["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "s1"});
    again["spec"]["dataSourceRef"] = json!({"apiGroup": "coracle.io", "kind": "VolumeBackup", "name": "wal"});
    site.cluster.apply(0, &again.to_string());
    let finding = site.await_finding("volume-fill-failed").to_string();
    for part in ["coracle volume undelete", "together with default/db", "coracle.io/restore-at="] {
        assert!(finding.contains(part), "{finding}");
    }

    site.volume("undelete wal");
    assert_eventually!(90, "the claim shows its backup, and no failure", {
        let list = site.volume("ls");
        if list.contains("consistent") && !list.contains("fill-") { Ok(()) } else { Err(list) }
    });
    assert_eq!(std::fs::read(format!("{}/log", site.row("wal")["path"].as_str().unwrap())).unwrap(), b"new");
}

#[test]
fn the_tutorial_restores_its_note_with_the_image_of_the_release() {
    let import = |data_dir: &std::path::Path| super::import_restic(data_dir, "docker.io/restic/restic:0.18.1");
    crate::tutorial::follow(&crate::tutorial::page(), &import);
}
