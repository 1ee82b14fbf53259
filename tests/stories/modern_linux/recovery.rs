//! A real unit never starts an empty cluster in place of one that is recovered, or whose disk is absent.

use std::fs;

use serde_json::json;

use super::quickstart::{Installation, shell, succeed};
use super::require_guest;
use crate::assert_eventually;
use crate::harness::binary;
use crate::image::ImageFiles;

#[test]
#[ignore = "needs systemd: run it with tests/uml/run --systemd"]
fn one_command_recovers_a_service_whose_restart_keeps_later_writes() {
    require_guest();
    let dir = tempfile::tempdir().unwrap();
    let (program, folder) = (binary().display().to_string(), dir.path().display());
    fs::create_dir(dir.path().join("backups")).unwrap();
    fs::write(dir.path().join("passphrase"), "a passphrase of the story").unwrap();
    let image = ImageFiles::shell_in(dir.path().join("image"), &["sleep"]);
    let archive = image.archive("app:1", json!({"Env": ["PATH=/bin"], "Cmd": ["sleep", "3600"]}));
    let _installation = Installation;
    succeed(&format!(
        "{program} install --backup-to {folder}/backups --snapshot-passphrase-file {folder}/passphrase
        coracle images push {}
        coracle kubectl create deployment app --image cluster.coracle.local/default/app:1
        coracle kubectl create configmap orders --from-literal count=1
        coracle kubectl rollout status deployment/app --timeout=120s
        coracle backup
        coracle uninstall --yes
        test ! -e /var/lib/coracle",
        archive.display()
    ));

    let printed = succeed(&format!("{program} recover {folder}/backups --passphrase-file {folder}/passphrase"));

    assert!(printed.contains("its applications are ready"), "{printed}");
    assert_eq!(succeed("systemctl is-enabled coracle; systemctl is-active coracle"), "enabled\nactive");
    let orders = "coracle kubectl get configmap orders -o 'jsonpath={.data.count}'";
    assert_eq!(succeed(orders), "1");
    assert_eq!(succeed("coracle kubectl exec deployment/app -- busybox echo back"), "back");

    // The service must not depend on the file that the command was given.
    fs::remove_file(dir.path().join("passphrase")).unwrap();
    succeed(r#"coracle kubectl patch configmap orders -p '{"data": {"count": "2"}}'; systemctl restart coracle"#);
    assert_eventually!(120, "the server is ready again", shell("coracle ready"));
    assert_eq!(succeed(orders), "2");
    succeed("coracle backup; coracle uninstall --yes");
}

#[test]
#[ignore = "needs systemd: run it with tests/uml/run --systemd"]
fn nothing_starts_without_the_disk_of_the_data_directory() {
    require_guest();
    let disk = tempfile::tempdir().unwrap();
    let mount = format!("mount --bind {} /var/lib/coracle", disk.path().display());
    let _installation = Installation;
    succeed(&format!("mkdir -p /var/lib/coracle; {mount}; {} install --disable-agent", binary().display()));

    // After a reboot, a disk that was mounted by hand is absent.
    succeed("systemctl stop coracle; umount /var/lib/coracle");
    shell("systemctl start coracle").unwrap_err();
    let refusal = shell("coracle install").unwrap_err();
    assert!(refusal.contains("if its disk is not mounted"), "{refusal}");
    assert_eq!(succeed("ls -A /var/lib/coracle"), "");

    succeed(&format!("{mount}; systemctl start coracle"));
    assert_eventually!(120, "the server is ready again", shell("coracle ready"));
    succeed("coracle uninstall --yes; umount /var/lib/coracle; rmdir /var/lib/coracle");
}
