//! `coracle backup`, the checks that prove it, and what `coracle status` reports of both.

use std::process::Command;

use serde_json::Value;

use super::{IMAGE, Site, UNSCHEDULED};
use crate::assert_eventually;
use crate::cluster::hosts::Role;
use crate::harness::run;

fn has(status: &Value, list: &str, code: &str) -> bool {
    status[list].as_array().unwrap().iter().any(|finding| finding["code"] == code)
}

fn await_backup(site: &Site, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    assert_eventually!(240, what, {
        let status = site.status();
        if holds(&status["backup"]) { Ok(status) } else { Err(status["backup"].to_string()) }
    })
}

#[test]
fn one_command_backs_up_everything_and_checks_prove_it() {
    let mut site = Site::empty();
    site.add(Role::Server, &[IMAGE.into(), UNSCHEDULED.into()], true);
    assert!(!has(&site.status(), "advice", "no-backup-destination"));
    std::fs::write(site.claim("data", "s1").join("orders"), "42").unwrap();
    site.claim("cache", "s1");
    site.kubectl("annotate pvc/cache coracle.io/backup=false");
    assert!(has(&site.status(), "advice", "no-backup-destination"));
    assert!(site.cluster.hosts[0].coracle(&["backup"]).unwrap_err().contains("set backup-to"));

    let (folder, passphrase) = (site.path("backups"), site.path("passphrase"));
    let flags = [format!("--backup-to={folder}"), format!("--snapshot-passphrase-file={passphrase}")];
    site.cluster.hosts[0].flags.extend(flags);
    site.restart(0);
    let server = &site.cluster.hosts[0];
    let printed = server.coracle(&["backup"]).unwrap();
    for part in
        ["default/data: Backup", "imported images (", "Lacks    default/cache is not backed up", "restorable to"]
    {
        assert!(printed.contains(part), "{part:?} is missing in: {printed}");
    }
    let status = await_backup(&site, "the point is checked without a command", |backup| backup["unproven"].is_string());
    assert_eq!(status["backup"]["unproven"], "the repository of the volumes has not been checked yet");
    assert!(!has(&status, "advice", "no-backup-destination"));
    let printed = server.coracle(&["backup", "--check"]).unwrap();
    assert!(printed.contains("; proven "), "{printed}");
    assert_eq!(std::fs::read_dir(server.data_dir().join("server/staging")).unwrap().count(), 0);

    // It belongs to a layer of restic, which every point needs. The size stays, so only a check that reads the file notices.
    let overwrite = "f=$(find files -type f -size +2M | head -n1)
        printf 12345678 | dd of=$f bs=1 seek=2000 conv=notrunc";
    run(Command::new("sh").current_dir(&folder).args(["-ec", overwrite]));
    let error = server.coracle(&["backup", "--check"]).unwrap_err();
    assert!(error.contains("cannot be restored"), "{error}");
    assert!(has(&site.status(), "problems", "backup-check-failed"));

    // The next point replaces the damaged file, although the process that found it is gone.
    site.restart(0);
    std::fs::write(&passphrase, "another long passphrase").unwrap();
    let proven = await_backup(&site, "the new passphrase is proven", |backup| backup["proven"].is_string());
    assert_ne!(proven["backup"]["point"], status["backup"]["point"]);
    assert!(!has(&proven, "problems", "backup-check-failed"));
    run(site.restic().args(["--repo=backups/volumes", "snapshots"]));
}
