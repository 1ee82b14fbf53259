//! `install.sh` in a checkout, where scripts stand for cargo, rustup and apt.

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
        for folder in [".ci", "src", "path", "target/release"] {
            fs::create_dir_all(checkout.path(folder)).unwrap();
        }
        fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/install.sh"), checkout.path("install.sh")).unwrap();
        fs::write(checkout.path("Cargo.toml"), "name = \"coracle\"\nrust-version = \"1.100\"\n").unwrap();
        fs::write(checkout.path(".ci/rust-version"), "1.100.1\n").unwrap();
        fs::write(checkout.path("src/main.rs"), "").unwrap();
        checkout.cargo("path/cargo", "1.100.0", "cargo");
        // Without make, a build begins with the installation of packages.
        for entry in ["/usr/bin", "/usr/sbin"].into_iter().flat_map(|folder| fs::read_dir(folder).unwrap()) {
            let program = entry.unwrap().path();
            let link = checkout.path("path").join(program.file_name().unwrap());
            let is_hidden = ["make", "apt-get", "rustup", "getent"].iter().any(|name| link.ends_with(name));
            if !link.is_symlink() && !link.exists() && !is_hidden {
                symlink(program, link).unwrap();
            }
        }
        checkout.script("getent", "[ \"$2\" = jane ] && echo \"jane:x:1000:1000::$PWD/jane:/bin/sh\"");
        checkout
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn script(&self, name: &str, body: &str) {
        self.program(&format!("path/{name}"), body);
    }

    /// Writes a cargo of this version, whose builds appear as `call`.
    fn cargo(&self, path: &str, version: &str, call: &str) {
        let build = format!("echo {call} >>calls; cp '{}' target/release/coracle", binary().display());
        self.program(path, &format!("[ \"$1\" = build ] || exec echo 'cargo {version} (0 2027-01-01)'\n{build}"));
    }

    fn program(&self, path: &str, body: &str) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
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
        command.env("SUDO_USER", "jane").env_remove("RUSTUP_HOME");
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
fn a_new_enough_toolchain_of_the_caller_of_sudo_is_used() {
    let checkout = Checkout::new();
    checkout.script("apt-get", "");
    checkout.cargo("path/cargo", "1.96.0", "debian");
    checkout.cargo(".rustup/toolchains/1.99.0-host/bin/cargo", "1.99.0", "root");
    checkout.cargo("jane/.rustup/toolchains/stable-host/bin/cargo", "1.101.0", "jane");
    assert_eq!(checkout.install().unwrap(), "jane ");
}

#[test]
fn an_old_rust_is_superseded_through_the_package_rustup() {
    let checkout = Checkout::new();
    checkout.cargo("path/cargo", "1.96.0", "debian");
    checkout.cargo("download/cargo", "1.100.1", "downloaded");
    checkout.program("package/rustup", "[ $1 = which ] && exec echo $PWD/download/cargo; echo $2 $3 >>calls");
    checkout.script("apt-get", "case $* in *--no-remove*rustup) cp package/rustup path; esac");
    assert_eq!(checkout.install().unwrap(), "install 1.100.1 downloaded ");
}

#[test]
fn without_a_way_to_get_rust_nothing_is_installed() {
    let checkout = Checkout::new();
    checkout.cargo("path/cargo", "1.96.0", "debian");
    checkout.script("apt-get", "case $* in *rustup) exit 100 ;; install*) echo packages >>calls; esac");
    let errors = checkout.install().unwrap_err();
    assert!(errors.contains("needs Rust 1.100 or later (found: 1.96.0)"), "{errors}");
    assert!(errors.contains("https://sh.rustup.rs | sh -s -- -y --default-toolchain 1.100.1"), "{errors}");

    checkout.script("rustup", "exit 1");
    let errors = checkout.install().unwrap_err();
    assert!(errors.contains("rustup toolchain install 1.100.1"), "{errors}");
    assert_eq!(fs::read_to_string(checkout.path("calls")).unwrap(), "");
    assert!(!checkout.path("bin/coracle").exists());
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
