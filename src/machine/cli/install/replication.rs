//! Installs what a node needs to hold copies of replicated volumes, with the distribution's package manager.

use std::io;
use std::path::Path;
use std::process::{Output, Stdio};

use coracle_common::child;
use coracle_migrate::switch::files::failed;

use super::error::InstallError;
use crate::cli::client::print_line;

/// It hides the file of the same name in `/lib`, with which drbd-utils loads its module at every boot. See modules-load.d(5).
const BOOT_OVERRIDE: &str = "etc/modules-load.d/drbd.conf";
const BOOT_OVERRIDE_TEXT: &str =
    "# Coracle loads drbd when a volume needs it. Delete this file to load it at every boot.\n";

/// None of these packages enables `drbd.service`.
struct Manager {
    program: &'static str,
    /// The arguments that refresh its lists.
    refresh: Option<&'static str>,
    install: &'static str,
    packages: &'static str,
    /// The package that may have the module, without the kernel's release.
    module: Option<&'static str>,
}

const MANAGERS: [Manager; 4] = [
    Manager {
        program: "apt-get",
        refresh: Some("update -qq"),
        // In a new machine's first minutes, unattended upgrades hold the lock.
        install: "install -y -qq --no-install-recommends --no-remove -o DPkg::Lock::Timeout=600",
        packages: "drbd-utils e2fsprogs",
        module: Some("linux-modules-extra-"),
    },
    Manager {
        program: "dnf",
        refresh: None,
        install: "install -y --setopt=install_weak_deps=False",
        packages: "drbd-utils e2fsprogs",
        module: Some("kernel-modules-extra-"),
    },
    Manager {
        program: "zypper",
        refresh: None,
        install: "--non-interactive install --no-recommends",
        packages: "drbd-utils e2fsprogs",
        module: None,
    },
    Manager {
        program: "apk",
        refresh: None,
        install: "add --update-cache",
        packages: "drbd-utils e2fsprogs e2fsprogs-extra losetup",
        module: None,
    },
];

/// Installs the packages unless nothing is missing, and fails if the machine still cannot hold copies.
pub fn prepare() -> Result<(), InstallError> {
    if coracle_replicas::prerequisites().is_empty() {
        return Ok(());
    }
    let kernel = nix::sys::utsname::uname().map(|name| name.release().to_string_lossy().into_owned());
    install(Path::new("/"), &kernel.unwrap_or_default(), &mut |program, arguments| {
        // The output goes to a pipe of this process, so a lost SSH connection does not end the package manager halfway.
        let mut command = child::command_with_credentials(program);
        command.args(arguments.split(' ')).env("DEBIAN_FRONTEND", "noninteractive").stdin(Stdio::null()).output()
    })?;
    let obstacles = coracle_replicas::prerequisites();
    if obstacles.is_empty() { Ok(()) } else { Err(InstallError::NoReplication(obstacles)) }
}

/// `run` gets a program and its arguments, which spaces separate.
fn install(
    root: &Path,
    kernel: &str,
    run: &mut dyn FnMut(&str, &str) -> io::Result<Output>,
) -> Result<(), InstallError> {
    let Some(manager) = MANAGERS.iter().find(|manager| run(manager.program, "--version").is_ok()) else {
        return Ok(());
    };
    let Manager { program, refresh, install, packages, module } = *manager;
    keep_module_from_boot(root)?;
    print_line(format_args!("installing {packages} for replicated volumes"));
    // One broken repository fails the refresh, and the installation reports any that matters.
    if let Some(refresh) = refresh {
        let _ = run(program, refresh);
    }
    let output = run(program, &format!("{install} {packages}")).map_err(failed("run", Path::new(program)))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(InstallError::Packages { program, packages, errors });
    }
    // Only some distributions have such a package. A module that stays missing is reported afterwards.
    if let Some(package) = module
        && !run("modinfo", "drbd").is_ok_and(|found| found.status.success())
    {
        let _ = run(program, &format!("{install} {package}{kernel}"));
    }
    Ok(())
}

/// A machine that already loads the module at boot may have a use for it.
fn keep_module_from_boot(root: &Path) -> Result<(), InstallError> {
    let has_file = |folder: &&str| root.join(folder).join("modules-load.d/drbd.conf").symlink_metadata().is_ok();
    if ["etc", "lib", "usr/lib"].iter().any(has_file) {
        return Ok(());
    }
    let path = root.join(BOOT_OVERRIDE);
    let folder = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    Ok(folder.and_then(|()| std::fs::write(&path, BOOT_OVERRIDE_TEXT)).map_err(failed("write", &path))?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    /// Returns the commands that ran on a machine with one package manager, where those that contain `failing` fail.
    fn commands(root: &Path, manager: &str, failing: &str) -> Result<Vec<String>, InstallError> {
        let mut lines = Vec::new();
        install(root, "6.8.0", &mut |program, arguments| {
            if ![manager, "modinfo"].contains(&program) {
                return Err(io::ErrorKind::NotFound.into());
            }
            let line = format!("{program} {arguments}");
            let status = ExitStatus::from_raw(if line.contains(failing) { 1 << 8 } else { 0 });
            lines.push(line);
            Ok(Output { status, stdout: Vec::new(), stderr: b"E: no such package\n".to_vec() })
        })?;
        Ok(lines)
    }

    #[test]
    fn the_package_of_the_module_is_tried_only_if_the_kernel_lacks_it() {
        let root = tempfile::tempdir().unwrap();
        let lines = commands(root.path(), "apt-get", "update").unwrap();
        assert!(lines[2].ends_with(" drbd-utils e2fsprogs"), "{lines:?}");
        assert_eq!(lines[3..], ["modinfo drbd"]);
        let lines = commands(root.path(), "dnf", "mod").unwrap();
        assert!(lines.last().unwrap().ends_with(" kernel-modules-extra-6.8.0"), "{lines:?}");
    }

    #[test]
    fn a_failure_has_the_package_managers_words() {
        let root = tempfile::tempdir().unwrap();
        let error = commands(root.path(), "zypper", "install").unwrap_err();
        assert_eq!(error.to_string(), "zypper could not install drbd-utils e2fsprogs: E: no such package");
    }

    #[test]
    fn the_module_stays_out_of_the_boot_unless_it_was_there_before() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join(BOOT_OVERRIDE);
        commands(root.path(), "pacman", "nothing").unwrap();
        assert!(!path.exists(), "nothing is installed without a known package manager");
        commands(root.path(), "apk", "nothing").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), BOOT_OVERRIDE_TEXT);

        std::fs::create_dir(root.path().join("lib")).unwrap();
        std::fs::rename(root.path().join("etc/modules-load.d"), root.path().join("lib/modules-load.d")).unwrap();
        commands(root.path(), "apk", "nothing").unwrap();
        assert!(!path.exists());
    }
}
