//! The repository loses data, or is replaced by another.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use super::{Site, claim};
use crate::assert_eventually;
use crate::harness::run;

impl Site {
    /// The one pack that holds the large file.
    fn large_pack(&self) -> PathBuf {
        let found = run(Command::new("find").arg(self.path("backups/data")).args(["-type", "f", "-size", "+200k"]));
        String::from_utf8(found.stdout).unwrap().trim().into()
    }

    fn backups_in_state(&self, state: &str) -> Vec<Value> {
        self.json("ls data").as_array().unwrap().iter().filter(|backup| backup["state"] == state).cloned().collect()
    }
}

#[test]
#[ignore = "takes minutes"]
fn damage_is_repaired_from_the_volume_or_costs_one_file() {
    let mut site = Site::with_folder(0, &[]);
    let folder = site.claim("data", "s1");
    std::fs::write(folder.join("letter"), "text").unwrap();
    site.volume("backup");
    let oldest = site.row("data")["lastBackup"].clone();
    std::fs::write(folder.join("large"), run(Command::new("head").args(["-c400k", "/dev/urandom"])).stdout).unwrap();
    site.volume("backup");

    std::fs::remove_file(site.large_pack()).unwrap();
    assert!(site.volume("check").contains("is repaired"));
    assert_eq!(site.backups_in_state("consistent").len(), 3);
    run(site.restic().args(["check", "--read-data"]));

    // restic's restore reports this only as files that it has not created.
    let pack = site.large_pack();
    let whole = std::fs::read(&pack).unwrap();
    std::fs::write(&pack, &whole[..1000]).unwrap();
    site.refuses("restore data", "is damaged");
    assert!(site.volume("ls").contains("its last backup is damaged"));
    std::fs::write(&pack, whole).unwrap();
    site.volume("check");
    assert!(!site.volume("ls").contains("damaged"));

    // The volume of a claim that has opted out repairs nothing.
    site.kubectl("annotate pvc/data coracle.io/backup=false");
    std::fs::File::options().write(true).open(site.large_pack()).unwrap().write_all_at(b"rotten", 100_000).unwrap();
    site.refuses("restore data", "coracle volume check --read-data");
    site.await_finding("volume-repository-failing");
    for _ in 0..2 {
        site.refuses("check --read-data --yes", "some backups of default/data are damaged");
    }
    assert_eq!(site.row("data")["lastBackup"], oldest);
    assert_eq!(site.backups_in_state("failed").len(), 2);
    let salvaged = site.backups_in_state("incomplete");
    assert_eq!(salvaged.len(), 2);
    assert!(site.volume("restore data").contains("has the newer backup"));

    let mut unattended = claim("default", "copy");
    unattended["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "s1"});
    unattended["spec"]["dataSourceRef"] = json!({"apiGroup": "coracle.io", "kind": "VolumeBackup", "name": "data"});
    site.cluster.apply(0, &unattended.to_string());
    assert!(site.await_finding("volume-fill-failed").to_string().contains("doubtful"));
    site.kubectl("delete pvc/copy");

    site.volume(&format!("restore data --backup {}", salvaged[1]["id"].as_str().unwrap()));
    assert_eq!(std::fs::read(folder.join("letter")).unwrap(), b"text");
    site.refuses("check --read-data", "add --yes");
    site.refuses("check --discard-damaged", "add --yes");
    site.volume("check --discard-damaged --yes");
    run(site.restic().args(["check", "--read-data"]));

    std::fs::create_dir(site.path("other")).unwrap();
    for (repository, last) in [("other", Value::Null), ("backups", oldest)] {
        let flag = format!("--volume-backup={}", site.path(repository));
        site.cluster.hosts[0].flags.retain(|flag| !flag.starts_with("--volume-backup="));
        site.cluster.hosts[0].flags.push(flag);
        site.restart(0);
        assert_eventually!(120, "the volume shows what this repository has", {
            let row = site.row("data");
            if row["lastBackup"] == last { Ok(()) } else { Err(row.to_string()) }
        });
    }
}
