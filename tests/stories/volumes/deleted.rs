//! Deleted volumes that are brought back or purged.

use std::path::PathBuf;
use std::process::Command;

use serde_json::json;

use super::{IDLE, Site, claim};
use crate::assert_eventually;
use crate::cluster::hosts::Role;

impl Site {
    /// A bound claim on the first node, with one file.
    fn filled(&self, name: &str, content: &str) {
        let node = self.kubectl("get nodes -ojsonpath={.items[0].metadata.name}");
        std::fs::write(self.claim(name, &node).join("file"), content).unwrap();
    }

    /// Deletes objects, and waits until no volume is left.
    fn delete_all(&self, objects: &str) {
        self.kubectl(&format!("delete {objects}"));
        assert_eventually!(120, "the volumes are gone", {
            let left = self.kubectl("get pv -oname");
            if left.is_empty() { Ok(()) } else { Err(left) }
        });
    }

    /// One field of each deleted volume.
    fn deleted(&self, pointer: &str) -> Vec<String> {
        let all = self.json("deleted");
        all.as_array().unwrap().iter().map(|it| it.pointer(pointer).unwrap().as_str().unwrap().to_owned()).collect()
    }

    fn bound_content(&self, namespace: &str, name: &str) -> String {
        self.kubectl(&format!("wait -n {namespace} pvc/{name} --for=jsonpath={{.status.phase}}=Bound --timeout=120s"));
        std::fs::read_to_string(self.folder(name).join("file")).unwrap()
    }
}

#[test]
fn an_administrator_brings_a_deleted_volume_back_but_not_to_a_stranger() {
    let mut site = Site::empty();
    site.add(Role::Server, &[], false);
    site.filled("db", "first");
    site.filled("cache", "unwanted");
    site.kubectl("annotate pvc/cache coracle.io/keep-deleted=false");
    site.delete_all("pvc/db pvc/cache");
    assert_eq!(site.deleted("/origin/claim"), ["db"]);
    let first = site.deleted("/id").remove(0);

    site.filled("db", "second");
    site.refuses("undelete db", "that claim exists");
    site.kubectl("create namespace shop");
    site.filled("shop/orders", "orders");
    site.filled("shop/photos", "photos");
    site.delete_all("pvc/db namespace/shop");
    site.refuses("undelete db", "more than once");

    // A command that was interrupted after the node's step, and a claim that Git has created again.
    let node = site.deleted("/node").remove(0);
    let step = format!("create --raw /api/v1/nodes/{node}/proxy/coracle/local-path/deleted?id={first} -f /dev/null");
    site.kubectl(&step);
    site.restart(0);
    assert_eventually!(120, "the node responds", site.try_volume("deleted"));
    site.refuses(&format!("purge {first} --yes"), "being brought back");
    site.cluster.apply(0, &claim("default", "db").to_string());
    site.volume(&format!("undelete {first}"));
    assert_eq!(site.bound_content("default", "db"), "first");
    site.deploy(IDLE, &["db"], &json!({}));
    assert_eq!(site.kubectl("exec deployment/app -- head /data/file"), "first");

    site.volume("undelete shop/orders");
    assert_eq!(site.bound_content("shop", "orders"), "orders");
    site.volume("undelete shop/photos --as pictures");
    assert_eq!(site.bound_content("shop", "pictures"), "photos");

    site.delete_all("deployment/app pvc/db namespace/shop");
    site.kubectl("create namespace shop");
    site.refuses("undelete shop/orders", "--to-namespace shop");
    site.volume("undelete shop/orders --to-namespace shop");
    assert_eq!(site.bound_content("shop", "orders"), "orders");
    site.delete_all("namespace/shop");
    site.refuses("purge --all", "add --yes");
    site.volume("purge --all -n shop --yes");
    assert_eq!(site.deleted("/origin/claim"), ["db", "db"]);
    site.volume("purge --all --yes");
    assert_eq!(site.hidden(""), Vec::<PathBuf>::new());
}

/// A tmpfs of 20 MiB.
struct Disk(tempfile::TempDir);

impl Disk {
    fn mount() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", "size=20m", "disk"]).arg(dir.path()).status();
        assert!(mounted.unwrap().success());
        Self(dir)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

#[test]
fn a_full_disk_purges_the_largest_namespace_and_an_uninstall_the_rest() {
    let disk = Disk::mount();
    let storage = disk.0.path().join("volumes");
    let mut site = Site::empty();
    site.add(Role::Server, &[format!("--default-local-storage-path={}", storage.display())], false);
    site.kubectl("create namespace ci");
    for (name, mebibytes) in [("db", 4), ("ci/a", 3), ("ci/b", 3)] {
        site.filled(name, &"x".repeat(mebibytes << 20));
        site.delete_all("pvc --all -A");
    }
    std::fs::write(disk.0.path().join("filler"), vec![1_u8; 10 << 20]).unwrap();
    assert_eventually!(120, "one volume is purged", {
        let left = site.deleted("/origin/claim");
        if left == ["db", "b"] { Ok(()) } else { Err(format!("{left:?}")) }
    });
    site.cluster.hosts[0].kill9();
    site.cluster.hosts[0].coracle(&["uninstall", "--yes"]).unwrap();
    assert_eq!(std::fs::read_dir(storage).unwrap().count(), 0);
}

#[test]
fn a_volume_that_outgrows_its_claim_costs_its_own_pod_and_no_deleted_volume() {
    let mut site = Site::empty();
    let server = site.cluster.add(Role::Server, &["--eviction-hard=nodefs.available<30Mi"]);
    let disk = site.cluster.small_disk(server);
    site.start(server, false);
    site.kubectl("create namespace accounts");
    site.filled("accounts/ledger", &"x".repeat(20 << 20));
    site.delete_all("pvc --all -A");
    let mut small = claim("default", "log");
    small["spec"]["resources"]["requests"]["storage"] = "1Mi".into();
    site.cluster.apply(0, &small.to_string());
    site.deploy(
        "until [ -e /data/go ]; do sleep 1; done; while yes | head -c 3000000 >>/data/log; do sleep 1; done",
        &["log"],
        &json!({}),
    );
    let folder = site.folder("log");
    let available = coracle_common::room::measure(&disk.at).unwrap().available.bytes;
    crate::harness::run(
        Command::new("fallocate").arg(format!("-l{}", available - (55 << 20))).arg(disk.at.join("foreign")),
    );
    std::fs::write(folder.join("go"), "").unwrap();
    assert_eventually!(120, "the pod is stopped", {
        let messages = site.kubectl("get pods -ojsonpath={..status.message}");
        if messages.contains("claim log keeps growing") { Ok(()) } else { Err(messages) }
    });

    let holds = |site: &Site| site.cluster.hosts[server].log().matches("a volume exceeds its claim").count();
    site.restart(server);
    let before = holds(&site);
    assert_eventually!(
        120,
        "the node leaves the rest alone",
        (holds(&site) > before).then_some(()).ok_or(String::new())
    );
    assert_eq!(site.deleted("/origin/claim"), ["ledger"]);
    assert!(folder.join("log").metadata().unwrap().len() > 20 << 20);

    // The Deployment stays, since its imported image would otherwise go first, and might be enough.
    site.kubectl("scale deployment/app --replicas=0");
    site.delete_all("pods,pvc --all");
    assert_eventually!(120, "the deleted log is purged, which is enough", {
        let left = site.deleted("/origin/claim");
        if left == ["ledger"] && !folder.exists() { Ok(()) } else { Err(format!("{left:?}")) }
    });
    drop(site);
}
