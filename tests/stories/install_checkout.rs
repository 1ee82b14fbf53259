//! `install.sh` in a checkout, where scripts stand for cargo and apt.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use crate::harness::{Host, binary};

/// What apt 2.6 prints while another process holds one of its locks.
const LOCKED: &str =
    "echo 'E: Could not get lock /var/lib/apt/lists/lock. It is held by process 7 (apt-get)' >&2; exit 100";

struct Checkout {
    host: Host,
    dir: tempfile::TempDir,
}

impl Checkout {
    fn new() -> Checkout {
        let checkout = Checkout { host: Host::new(), dir: tempfile::tempdir().unwrap() };
        for folder in ["src", "path", "target/release"] {
            fs::create_dir_all(checkout.path(folder)).unwrap();
        }
        fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/install.sh"), checkout.path("install.sh")).unwrap();
        fs::write(checkout.path("Cargo.toml"), "name = \"coracle\"\n").unwrap();
        fs::write(checkout.path("src/main.rs"), "").unwrap();
        let build = format!("echo cargo >>calls; cp '{}' target/release/coracle", binary().display());
        checkout.script("cargo", &format!("[ \"$1\" = build ] || exit 0\n{build}"));
        // Without make, a build begins with the installation of packages.
        for entry in ["/usr/bin", "/usr/sbin"].into_iter().flat_map(|folder| fs::read_dir(folder).unwrap()) {
            let program = entry.unwrap().path();
            let link = checkout.path("path").join(program.file_name().unwrap());
            if !link.is_symlink() && !link.exists() && !link.ends_with("make") && !link.ends_with("apt-get") {
                symlink(program, link).unwrap();
            }
        }
        checkout
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn script(&self, name: &str, body: &str) {
        let path = self.path("path").join(name);
        fs::write(&path, format!("#!/bin/sh\n{body}\n")).unwrap();
        fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    }

    /// Returns the calls of the scripts that this run has made, or its errors.
    fn install(&self) -> Result<String, String> {
        fs::write(self.path("calls"), "").unwrap();
        let mut command = self.host.command("env");
        command.arg(format!("PATH={}", self.path("path").display())).args(["sh", "./install.sh"]);
        command.current_dir(self.dir.path()).env("HOME", self.dir.path()).env("CORACLE_CONFIG_FILE", "/dev/null");
        command.env("INSTALL_CORACLE_BIN_DIR", self.path("bin")).env("CORACLE_DATA_DIR", self.path("data"));
        command.env("INSTALL_CORACLE_SKIP_SYSTEMD", "true").env("INSTALL_CORACLE_SKIP_START", "true");
        let output = command.output().unwrap();
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(fs::read_to_string(self.path("calls")).unwrap().replace('\n', " "))
    }
}

#[test]
fn the_binary_is_built_again_only_after_a_source_has_changed() {
    let checkout = Checkout::new();
    checkout.script("apt-get", "");
    assert_eq!(checkout.install().unwrap(), "cargo ");
    assert_eq!(checkout.install().unwrap(), "");

    let pulled = SystemTime::now() + Duration::from_secs(5);
    File::open(checkout.path("src/main.rs")).unwrap().set_modified(pulled).unwrap();
    assert_eq!(checkout.install().unwrap(), "cargo ");
}

#[test]
fn a_locked_apt_is_waited_for() {
    let checkout = Checkout::new();
    checkout.script("apt-get", &format!("echo $1 >>calls; [ -e $1.tried ] && exit; : >$1.tried; {LOCKED}"));
    assert_eq!(checkout.install().unwrap(), "update update install install cargo ");
}

#[test]
fn any_other_error_of_apt_ends_the_installation() {
    let checkout = Checkout::new();
    checkout.script("apt-get", "[ $1 = update ] || { echo 'E: Unable to locate package make' >&2; exit 100; }");
    let errors = checkout.install().unwrap_err();
    assert!(errors.contains("Unable to locate package make"), "{errors}");
    assert!(!checkout.path("bin/coracle").exists());
}
