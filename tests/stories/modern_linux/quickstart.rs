//! The README's commands with the default paths and a real unit.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use super::require_guest;
use crate::assert_eventually;
use crate::harness::{binary, run};

const INSTALLED: &str = "/usr/local/bin/coracle";
/// The address of the guest's `eth0`.
const EXAMPLE: &str = "http://192.0.2.10/";

/// Runs a line in the checkout without the variables of the tests. Returns its output; a failure adds standard error.
pub(super) fn shell(line: &str) -> Result<String, String> {
    let mut command = Command::new("sh");
    command.args(["-ec", line]).current_dir(env!("CARGO_MANIFEST_DIR")).stdin(Stdio::null());
    command.env_clear().env("HOME", "/root").env("PATH", format!("/usr/local/bin:{}", std::env::var("PATH").unwrap()));
    let output = command.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
    if output.status.success() { Ok(printed) } else { Err(printed + &String::from_utf8_lossy(&output.stderr)) }
}

pub(super) fn succeed(line: &str) -> String {
    shell(line).unwrap_or_else(|printed| panic!("{line}: {printed}"))
}

/// Removes the installation if the story fails.
pub(super) struct Installation;

impl Drop for Installation {
    fn drop(&mut self) {
        if Path::new(INSTALLED).exists() {
            eprintln!("{}", shell("journalctl --unit coracle --lines 40").unwrap_or_else(|printed| printed));
            let _ = shell("coracle uninstall --yes");
        }
    }
}

fn assert_example_is_served() {
    let page = assert_eventually!(60, "the example", shell(&format!("curl -sSf --max-time 10 {EXAMPLE}")));
    assert!(page.contains("web-"), "{page}");
}

#[test]
#[ignore = "needs systemd and AppArmor: run it with tests/uml/run --systemd"]
fn the_quick_start_installs_a_service_whose_pods_outlast_a_restart() {
    require_guest();
    let release = tempfile::tempdir().unwrap();
    fs::copy(binary(), release.path().join("coracle-linux-amd64")).unwrap();
    let checksum = "sha256sum coracle-linux-amd64 >coracle-linux-amd64.sha256";
    run(Command::new("sh").args(["-c", checksum]).current_dir(release.path()));
    let _installation = Installation;

    succeed(&format!("INSTALL_CORACLE_URL={} ./install.sh --quickstart", release.path().display()));

    assert_eq!(succeed("systemctl is-enabled coracle; systemctl is-active coracle"), "enabled\nactive");
    assert_example_is_served();
    assert_eventually!(60, "a healthy cluster", shell("coracle status && coracle status deployment/web"));
    let label = succeed("coracle kubectl exec deployment/web -- /bin/cat /proc/1/attr/current");
    assert_eq!(label, "coracle-default (enforce)");
    succeed("coracle kubectl scale deployment/web --replicas=5");
    succeed("coracle kubectl rollout status deployment/web --timeout=120s");

    let containers = "coracle kubectl get pods -o 'jsonpath={.items[*].status.containerStatuses[*].containerID}'";
    let before = succeed(containers);
    succeed("systemctl daemon-reload; systemctl restart coracle");
    assert_eventually!(120, "a healthy cluster", shell("coracle status"));
    assert_example_is_served();
    succeed("coracle kubectl exec deployment/web -- /bin/id");
    assert_eq!(succeed(containers), before);

    succeed("coracle uninstall --yes");
    let files = "/usr/local/bin /etc/systemd/system /var/lib /sys/fs/cgroup";
    assert_eq!(succeed(&format!("find {files} -maxdepth 2 -name 'coracle*'")), "");
    assert!(!succeed("cat /sys/kernel/security/apparmor/profiles").contains("coracle"));
}
