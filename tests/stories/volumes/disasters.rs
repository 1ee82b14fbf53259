//! Machines are lost.

use std::os::unix::fs::MetadataExt;
use std::process::Command;

use serde_json::json;

use super::{BANK, IMAGE, Site, UNSCHEDULED, audit, deployment};
use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::Role;
use crate::harness::run;
use crate::image::ImageFiles;
use crate::offsite::Storage;

/// The archives in `tests/releases` that hold the backup of a volume.
const RELEASES_WITH_BACKUPS: [&str; 2] = ["20c042b", "08d1eb7"];

impl Site {
    /// Ends the machine with its pods and its disk.
    pub(super) fn destroy(&mut self, host: usize) {
        self.cluster.hosts[host].kill9();
        let data_dir = self.cluster.hosts[host].data_dir();
        assert_eq!(crate::run_dir::uninstall(&data_dir), None);
        assert!(!data_dir.exists());
    }

    /// Restores the newest snapshot on a machine that has neither settings nor the old name, and makes it the first host.
    fn restore_on_new_machine(&mut self, storage: &Storage, flags: &[&str], has_restic: bool) {
        let host = self.cluster.add(Role::Server, &[IMAGE]);
        let (mut given, passphrase) = (storage.flags(), storage.passphrase_flag());
        given.retain(|flag| !flag.contains("bucket") && !flag.contains("folder"));
        let line = ["snapshot", "restore", "s3://backups/site/one/", &passphrase]
            .into_iter()
            .chain(given.iter().map(String::as_str));
        self.cluster.hosts[host].coracle(&line.chain(flags.iter().copied()).collect::<Vec<_>>()).unwrap();
        self.cluster.hosts.swap(0, host);
        self.boot(0, has_restic);
        if flags.contains(&"--drill") {
            self.kubectl(&self.await_consent_request());
        }
        node_is(&mut self.cluster, 0, 0, "True");
    }

    /// Waits until a drill reports that it runs no node. Returns the arguments for kubectl that start it.
    fn await_consent_request(&self) -> String {
        assert_eventually!(90, "the drill asks whether to run pods", {
            let status = self.status();
            let mut problems = status["problems"].as_array().into_iter().flatten();
            let found = problems.find(|it| it["code"] == "drill" && it["command"].is_string());
            let line = found.and_then(|it| it["command"].as_str()?.strip_prefix("coracle kubectl "));
            line.map(str::to_owned).ok_or_else(|| status.to_string())
        })
    }
}

#[test]
fn a_drill_runs_no_pod_until_the_administrator_asks() {
    let mut site = Site::empty();
    site.add(Role::Server, &[], false);
    let (folder, labels) = (site.path("shared"), json!({"app": "writer"}));
    let marker = std::path::Path::new(&folder).join("ran");
    let has_run = || marker.exists().then_some(()).ok_or_else(|| "no marker".to_owned());
    let pod = json!({"tolerations": [{"operator": "Exists"}],
        "volumes": [{"name": "shared", "hostPath": {"path": folder, "type": "DirectoryOrCreate"}}],
        "containers": [{"name": "writer", "image": "app:1", "command": ["sh", "-c", "touch /shared/ran; sleep 3600"],
            "volumeMounts": [{"name": "shared", "mountPath": "/shared"}]}]});
    let set = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "writer"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}});
    site.cluster.apply(0, &set.to_string());
    assert_eventually!(120, "the original runs the pod", has_run());
    site.kubectl("annotate namespace kube-system coracle.io/drill-runs-pods=true");
    let (snapshot, key) = (site.path("drill.snapshot"), site.path("drill.key"));
    let saved = site.cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
    std::fs::copy(saved.split(' ').next().unwrap(), &snapshot).unwrap();
    std::fs::copy(site.cluster.hosts[0].data_dir().join("server/cluster.key"), &key).unwrap();
    site.destroy(0);
    std::fs::remove_file(&marker).unwrap();

    // The drill has the name of the node to which the pod is bound.
    site.cluster.hosts[0].coracle(&["snapshot", "restore", &snapshot, "--cluster-key", &key, "--drill"]).unwrap();
    site.boot(0, false);
    let consent = site.await_consent_request();
    site.restart(0);
    assert_eq!(site.await_consent_request(), consent);
    assert_eventually!(60, "an installer does not wait for the node", site.cluster.hosts[0].coracle(&["ready"]));
    assert!(!marker.exists());

    site.kubectl(&consent);
    assert_eventually!(120, "the drill runs the pod", has_run());
    let status = site.status().to_string();
    assert!(!status.contains("drill-runs-pods"), "{status}");
}

#[test]
fn a_bucket_and_a_passphrase_bring_an_application_back_on_a_new_machine() {
    let mut site = Site::empty();
    let server = site.cluster.add(Role::Server, &[IMAGE, UNSCHEDULED, "--volume-backup=s3"]);
    let storage = Storage::new(&mut site.cluster);
    site.cluster.hosts[server].flags.extend(storage.flags().into_iter().chain([storage.passphrase_flag()]));
    site.start(server, true);
    let agent = site.add(Role::Agent, &[], true);
    site.claim("db", "a1");
    std::fs::write(site.claim("unsaved", "s1").join("file"), "").unwrap();
    site.deploy(BANK, &["db"], &json!({}));
    site.cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
    let ticks = site.await_bank("db", 0);
    // It is newer than the snapshot, which knows nothing of it.
    site.volume("backup db");
    [agent, server].into_iter().for_each(|host| site.destroy(host));

    let listing =
        |site: &Site| storage.curl(&site.cluster, "?list-type=2", &[]).map(|bytes| String::from_utf8(bytes).unwrap());
    for (flags, name) in [(&["--drill"], "s2"), (&["--volume-wait=3s"], "s3")] {
        let before = (name == "s2").then(|| listing(&site).unwrap());
        site.restore_on_new_machine(&storage, flags, before.is_some());
        if before.is_none() {
            assert_eventually!(300, "the missing image is reported", {
                let all = serde_json::Value::from(site.findings()).to_string();
                if all.contains("is not recovered yet") && all.contains("restic does not start") {
                    Ok(())
                } else {
                    Err(all)
                }
            });
            super::import_restic(&site.cluster.hosts[0].data_dir(), "restic:test");
        }
        site.await_pod("app", Some(name));
        assert!(audit(&site.folder("db")).unwrap() >= ticks);
        if let Some(before) = before {
            let host = &mut site.cluster.hosts[0];
            host.flags
                .extend(storage.flags().into_iter().chain([storage.passphrase_flag(), "--volume-backup=s3".into()]));
            site.restart(0);
            site.refuses("backup db", "restore drill");
            site.refuses("check", "restore drill");
            assert_eq!(listing(&site).unwrap(), before);
            site.destroy(0);
        }
    }
    assert_eventually!(120, "the claim without a backup is reported", {
        let all = serde_json::Value::from(site.findings()).to_string();
        if all.contains("volumes without data: default/unsaved") { Ok(()) } else { Err(all) }
    });
    site.volume("restore unsaved --empty --node s3");
    assert_eq!(std::fs::read_dir(site.folder("unsaved")).unwrap().count(), 0);
    assert!(site.findings().iter().all(|finding| finding["code"] != "volume-recovery-failed"));
}

#[test]
fn the_volume_backup_of_each_release_is_restored_on_a_new_machine() {
    for release in RELEASES_WITH_BACKUPS {
        let mut site = Site::empty();
        let archive = format!("{}/tests/releases/{release}.tar.xz", env!("CARGO_MANIFEST_DIR"));
        run(Command::new("tar").args(["-xf", &archive, "--strip-components=2", "-C", &site.path(""), "./volumes"]));
        let flags = site.folder_flags();
        let server = site.cluster.add(Role::Server, &flags.iter().map(String::as_str).collect::<Vec<_>>());
        let restore =
            ["snapshot", "restore", &site.path("cluster.snapshot"), "--cluster-key", &site.path("cluster.key")];
        site.cluster.hosts[server].coracle(&restore).unwrap();
        site.start(server, true);
        assert_eventually!(300, "the volume is on the new machine", {
            let row = site.row("data");
            if row["node"] == "s1" { Ok(()) } else { Err(format!("{row} {:?}", site.findings())) }
        });
        let file = site.folder("data").join("orders");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "three paddles\n");
        let metadata = file.metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.gid(), metadata.mode() & 0o7777), (70, 71, 0o640));
        site.volume("backup shop/data");
        site.volume("check");
    }
}

#[test]
fn the_volume_of_a_dead_node_waits_for_the_administrator_and_is_set_aside_when_the_node_returns() {
    let mut site = Site::with_folder(1, &["--kube-controller-manager-arg=node-monitor-grace-period=15s"]);
    let old = site.claim("db", "a1");
    site.deploy(BANK, &["db"], &json!({}));
    let ticks = site.await_bank("db", 0);
    site.volume("backup");
    std::fs::write(old.join("newer"), "").unwrap();
    site.cluster.hosts[1].kill9();

    let finding = site.await_finding("volume-node-lost");
    assert!(finding["what"].as_str().unwrap().ends_with("min old") && site.row("db")["node"] == "a1");
    site.refuses("move db --to s1", "coracle volume restore default/db --node s1");
    site.volume(finding["command"].as_str().unwrap().strip_prefix("coracle volume ").unwrap());
    site.await_pod("app", Some("s1"));
    site.await_bank("db", ticks);
    assert!(!site.folder("db").join("newer").exists());

    site.restart(1);
    let kept =
        assert_eventually!(180, "its copy is set aside", site.hidden(".replaced-").pop().ok_or(site.volume("ls")));
    assert!(kept.join("newer").exists() && !old.exists());
    site.await_finding("volume-copy-kept");
    site.volume("restore db --undo");
    site.await_pod("app", Some("a1"));
    assert!(old.join("newer").exists());
}

#[test]
#[ignore = "takes minutes"]
fn the_volume_of_a_silent_agent_is_restored_only_when_its_node_is_deleted() {
    let mut site = Site::empty();
    let server = site.cluster.add(Role::Server, &[IMAGE, UNSCHEDULED, "--volume-backup=s3"]);
    let storage = Storage::new(&mut site.cluster);
    site.cluster.hosts[server].flags.extend(storage.flags().into_iter().chain([storage.passphrase_flag()]));
    site.start(server, true);
    site.add(Role::Agent, &[], true);
    site.claim("db", "a1");
    site.deploy(BANK, &["db"], &json!({}));
    let ticks = site.await_bank("db", 0);
    site.volume("backup db");
    site.cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
    site.destroy(server);

    site.restore_on_new_machine(&storage, &[], true);
    let finding = site.await_finding("volume-recovery-failed").to_string();
    assert!(finding.contains("kubectl delete node a1"), "{finding}");
    assert_eq!(site.row("db")["node"], "a1");
    site.kubectl("delete node a1");
    site.await_pod("app", Some("s2"));
    assert!(audit(&site.folder("db")).unwrap() >= ticks);
}

#[test]
fn imported_images_come_back_from_the_backup_without_a_command() {
    let mut site = Site::empty();
    let (backups, passphrase) =
        (site.path("backups"), format!("--snapshot-passphrase-file={}", site.path("passphrase")));
    let flags = [format!("--backup-to={backups}"), passphrase.clone(), IMAGE.into(), UNSCHEDULED.into()];
    let flags = flags.each_ref().map(String::as_str);
    let (server, agent) = (site.cluster.add(Role::Server, &flags), site.cluster.add(Role::Agent, &[]));
    for (host, name) in [(server, "restic:test"), (agent, "app:1"), (agent, "unused:1")] {
        let data_dirs = [site.cluster.hosts[host].data_dir()];
        std::fs::create_dir_all(&data_dirs[0]).unwrap();
        let files = ImageFiles::shell_in(site.dir.path().join("image"), &["sleep"]);
        files.script("/bin/name", name).import_into(&data_dirs, name, json!({"Env": ["PATH=/bin"]}));
    }
    site.cluster.start(server);
    site.cluster.wait_ready(server);
    site.cluster.start(agent);
    let deploy = |site: &Site, name: &str, image: &str| {
        let mut workload = deployment(name, image, &["sleep", "100000"], &[], &json!({}));
        workload["spec"]["template"]["spec"]["containers"][0]["imagePullPolicy"] = json!("Never");
        site.cluster.apply(0, &workload.to_string());
    };
    node_is(&mut site.cluster, 0, server, "True");
    site.kubectl("cordon s1");
    deploy(&site, "app", "app:1");
    site.await_pod("app", Some("a1"));
    let back_up = |site: &Site| {
        site.cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
        run(Command::new("find").arg(format!("{backups}/files")).args(["-size", "+200k", "-printf", "%p %T@\n"])).stdout
    };
    let layers = back_up(&site);
    assert_eq!(String::from_utf8_lossy(&layers).lines().count(), 2);

    // A point that is taken while the only node with the image is away still has it, and sends nothing again.
    site.destroy(agent);
    assert_eq!(back_up(&site), layers);
    site.kubectl("delete node a1");
    site.kubectl("delete pods --all --force");

    // No point is taken during this rotation, so the next must find the image under the key of a CA that is gone.
    std::fs::rename(&backups, site.path("away")).unwrap();
    site.cluster.hosts[0].coracle(&["certificate", "rotate-ca", "--now"]).unwrap();
    std::fs::rename(site.path("away"), &backups).unwrap();
    site.cluster.hosts[0].coracle(&["backup"]).unwrap();
    let layers = back_up(&site);
    assert_eq!(String::from_utf8_lossy(&layers).lines().count(), 4);
    site.cluster.hosts[agent].flags.clear();
    site.cluster.start(agent);
    site.await_pod("app", Some("a1"));
    assert_eq!(back_up(&site), layers);

    [agent, server].into_iter().for_each(|host| site.destroy(host));
    let host = site.cluster.add(Role::Server, &flags);
    site.cluster.hosts[host].coracle(&["snapshot", "restore", &backups, &passphrase]).unwrap();
    site.cluster.hosts.swap(0, host);
    site.cluster.start(0);
    site.cluster.wait_ready(0);
    site.kubectl("delete node s1 a1");
    site.kubectl("delete pods --all --force");
    deploy(&site, "restic", "restic:test");
    for (app, name) in [("app", "app:1"), ("restic", "restic:test")] {
        let pod = site.await_pod(app, Some("s2"));
        assert!(site.kubectl(&format!("exec {pod} -- busybox cat /bin/name")).contains(name));
    }
}
