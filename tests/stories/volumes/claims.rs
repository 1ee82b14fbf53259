//! Every claim returns after the loss of its machine, or is named.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};

use super::{IDLE, Site, claim, deployment};
use crate::assert_eventually;
use crate::cluster::disks::Disk;

impl Site {
    /// A PersistentVolume with this source, and its claim.
    fn provide(&self, name: &str, mut spec: Value) {
        spec["accessModes"] = json!(["ReadWriteOnce"]);
        spec["capacity"] = json!({"storage": "1Gi"});
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec});
        let mut request = claim("default", name);
        request["spec"]["storageClassName"] = json!("");
        request["spec"]["volumeName"] = json!(name);
        self.cluster.apply(0, &json!({"apiVersion": "v1", "kind": "List", "items": [volume, request]}).to_string());
        self.kubectl(&format!("wait pvc/{name} --for=jsonpath={{.status.phase}}=Bound --timeout=120s"));
    }

    /// Saves a snapshot, and returns what starts the destroyed server from it.
    fn snapshot_for_replacement(&self) -> impl FnOnce(&mut Site) + use<> {
        let (snapshot, key) = (self.path("last.snapshot"), self.path("last.key"));
        let saved = self.cluster.hosts[0].coracle(&["snapshot", "save"]).unwrap();
        fs::copy(saved.split(' ').next().unwrap(), &snapshot).unwrap();
        fs::copy(self.cluster.hosts[0].data_dir().join("server/cluster.key"), &key).unwrap();
        move |site: &mut Site| {
            site.cluster.hosts[0].coracle(&["snapshot", "restore", &snapshot, "--cluster-key", &key]).unwrap();
            site.start(0, true);
        }
    }

    fn await_text(&self, text: &str) {
        assert_eventually!(240, text, {
            let all = Value::from(self.findings()).to_string();
            if all.contains(text) { Ok(()) } else { Err(all) }
        });
    }
}

fn note(folder: &Path) -> String {
    fs::read_to_string(folder.join("note")).unwrap()
}

#[test]
fn the_folders_of_a_host_are_backed_up_on_request_and_return_only_to_their_disks() {
    let mut site = Site::with_folder(0, &[]);
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let [ssd, media, image] = ["ssd", "media", "image"].map(|name| dir.path().join(name));
    let disk = Disk::new(dir.clone(), &image, &ssd, 1 << 30);
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["s1"]}]});
    site.provide("db", json!({"local": {"path": ssd}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}));
    site.provide("media", json!({"hostPath": {"path": media, "type": "DirectoryOrCreate"}}));
    site.provide("share", json!({"nfs": {"server": "127.0.0.1", "path": "/unused"}}));
    site.deploy("touch /data/started; sleep 100000", &["db", "media"], &json!({}));
    site.await_text("no backup is made of default/db, default/media: a local or hostPath volume needs");
    assert!(site.volume("ls").contains("default/share is not backed up: the volume is on an NFS server"));

    site.kubectl("annotate pvc/db pvc/media coracle.io/backup=true");
    for folder in [&ssd, &media] {
        fs::write(folder.join("note"), "saved").unwrap();
    }
    let said = site.volume("backup");
    assert_eq!(said.matches("is consistent").count(), 2, "{said}");
    assert!(said.contains("default/share is not backed up"), "{said}");
    let mut copy = claim("default", "copy");
    copy["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "s1"});
    copy["spec"]["dataSourceRef"] = json!({"apiGroup": "coracle.io", "kind": "VolumeBackup", "name": "media"});
    site.cluster.apply(0, &copy.to_string());
    site.await_event("copy", "only an administrator restores");
    site.kubectl("delete pvc/copy");
    site.refuses("restore db media", "its files cannot be set aside");
    fs::write(media.join("note"), "newer").unwrap();
    site.volume("restore media --force");
    assert_eq!(note(&media), "saved");
    site.volume("restore media --undo");
    assert_eq!(note(&media), "newer");

    let replace = site.snapshot_for_replacement();
    site.destroy(0);
    drop(disk);
    replace(&mut site);
    site.await_text("has no disk mounted at");
    assert_eq!(fs::read_dir(&ssd).unwrap().count(), 0);
    let _disk = Disk::new(dir.clone(), &image, &ssd, 1 << 30);
    assert_eventually!(240, "the disk is filled", {
        let found = fs::read_to_string(ssd.join("note"));
        if found.is_ok_and(|text| text == "saved") { Ok(()) } else { Err(site.volume("ls")) }
    });
    site.await_text("default/media was not restored");
    assert_eq!(note(&media), "newer");
    site.volume("dismiss media");
    assert_eventually!(
        120,
        "the pod runs",
        site.cluster.kubectl(0, &["exec", "deployment/app", "--", "touch", "/data/note"])
    );
}

#[test]
fn claims_that_are_newer_than_the_snapshot_are_listed_until_they_return_or_are_dismissed() {
    let mut site = Site::with_folder(0, &[]);
    let fill = |site: &Site, name: &str| fs::write(site.claim(name, "s1").join("note"), name).unwrap();
    fill(&site, "deleted");
    site.volume("backup");
    site.kubectl("delete pvc/deleted");
    let replace = site.snapshot_for_replacement();
    site.kubectl("create namespace wiki");
    ["invoices", "trial", "wiki/pages"].into_iter().for_each(|name| fill(&site, name));
    site.volume("backup");
    site.destroy(0);
    replace(&mut site);

    site.await_text("has data of wiki/pages");
    let listed = || site.json("ls")["unclaimedBackups"].as_array().unwrap().clone();
    let mut names: Vec<_> = listed().iter().map(|it| it["claims"][0]["name"].as_str().unwrap().to_owned()).collect();
    names.sort();
    assert_eq!(names, ["invoices", "pages", "trial"]);

    let app = deployment("app", "app:1", &["sh", "-c", IDLE], &["invoices"], &json!({}));
    let manifest = json!({"apiVersion": "v1", "kind": "List", "items": [claim("default", "invoices"), app]});
    site.cluster.apply(0, &manifest.to_string());
    let command = listed().pop().unwrap()["command"].as_str().unwrap().to_owned();
    site.volume(command.strip_prefix("coracle volume ").unwrap());
    site.volume("dismiss trial");
    site.refuses("dismiss trial", "has no unclaimed backup");
    site.await_pod("app", None);
    assert_eq!([note(&site.folder("invoices")), note(&site.folder("pages"))], ["invoices", "wiki/pages"]);
    assert_eventually!(60, "no backup is left unclaimed", {
        let left = listed();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    assert_eq!(fs::read_dir(site.claim("trial", "s1")).unwrap().count(), 0);
}
