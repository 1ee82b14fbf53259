//! Whether the machine can hold copies. The checks only read files, and load no module.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::machine::Machine;
use crate::{backing, drbd, file_system, program};

/// The inode of the initial PID namespace (`PROC_PID_INIT_INO`).
const INITIAL_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
const RESOURCE_FILES: &str = "/etc/drbd.d";
const PROGRAMS: [&str; 5] = [drbd::SETUP, drbd::META, backing::LOSETUP, file_system::FORMAT, file_system::RESIZE];
/// Earlier loop devices with direct I/O ignore that their file is synchronous.
const OLDEST_KERNEL: (u32, u32) = (6, 1);
const INSTALL: &str = "run `sudo coracle check-config --install-replication`";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Module {
    Missing,
    Supported,
    Version9,
}

/// Why this machine can hold no copy of a replicated volume, each with its remedy. It is empty if the machine can. This blocks.
#[must_use]
pub fn prerequisites() -> Vec<String> {
    if is_confined() {
        return vec![
            "Coracle runs in a container or in namespaces of its own, but DRBD uses those of the machine: run it on the machine itself"
                .to_owned(),
        ];
    }
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let release = release.trim();
    if is_kernel_before(release, OLDEST_KERNEL) {
        return vec![format!("this is Linux {release}: install a kernel of version 6.1 or later")];
    }
    let mut obstacles = Vec::from_iter(match module(release) {
        Module::Supported => None,
        Module::Version9 => {
            Some("the kernel has DRBD 9: remove that module, so that Linux uses its own 8.4".to_owned())
        }
        Module::Missing => {
            Some(format!("the kernel lacks the module drbd: {INSTALL}, or use a kernel with CONFIG_BLK_DEV_DRBD"))
        }
    });
    let missing: Vec<_> = PROGRAMS.into_iter().filter(|name| program::find(name).is_none()).collect();
    if !missing.is_empty() {
        obstacles.push(format!(
            "the machine lacks {}: {INSTALL}, which installs drbd-utils and e2fsprogs with apt, dnf, zypper or apk",
            missing.join(", ")
        ));
    }
    obstacles.extend(foreign_resource().map(|resource| {
        format!("the machine has DRBD resources of its own, such as {resource}, and all resources share one helper: use other nodes")
    }));
    obstacles
}

/// Judges the output of `uname -r`. A release without numbers passes.
#[must_use]
pub fn is_kernel_before(release: &str, oldest: (u32, u32)) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>().ok());
    numbers.next().flatten().zip(numbers.next().flatten()).is_some_and(|version| version < oldest)
}

/// The kernel runs its helper, and DRBD its sockets, in the namespaces of `kthreadd`. Only root can compare those.
fn is_confined() -> bool {
    let inode = |process: &str, kind: &str| fs::metadata(format!("/proc/{process}/ns/{kind}")).ok().map(|it| it.ino());
    let differs = |kind: &&str| inode("2", kind).is_some_and(|initial| Some(initial) != inode("self", kind));
    inode("self", "pid").is_some_and(|own| own != INITIAL_PID_NAMESPACE) || ["net", "mnt"].iter().any(differs)
}

fn module(release: &str) -> Module {
    if let Ok(state) = fs::read_to_string(drbd::STATE) {
        return if state.starts_with("version: 8.4.") { Module::Supported } else { Module::Version9 };
    }
    let list = File::open(Path::new("/lib/modules").join(release).join("modules.dep"));
    list.map_or(Module::Missing, |list| installed_module(BufReader::new(list)))
}

/// Only DRBD 9 has modules for its transports. See modules.dep(5).
fn installed_module(list: impl BufRead) -> Module {
    let mut found = Module::Missing;
    for line in list.lines().map_while(Result::ok) {
        let path = line.split(':').next().unwrap_or_default();
        if path.contains("/drbd_transport_tcp.ko") {
            return Module::Version9;
        }
        if path.contains("/drbd.ko") {
            found = Module::Supported;
        }
    }
    found
}

/// One that is up, or that `drbdadm` would bring up.
fn foreign_resource() -> Option<String> {
    let minors = Machine::this().foreign_minors().unwrap_or_default();
    minors.first().map(|minor| format!("/dev/drbd{minor}")).or_else(|| {
        let mut files = fs::read_dir(RESOURCE_FILES).into_iter().flatten().flatten().map(|entry| entry.path());
        files.find(|file| file.extension().is_some_and(|it| it == "res")).map(|file| file.display().to_string())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_a_module_is_known_without_loading_it() {
        let mainline = "kernel/drivers/block/drbd/drbd.ko.xz: kernel/lib/lru_cache.ko.xz\n";
        let dkms = "updates/dkms/drbd.ko:\nupdates/dkms/drbd_transport_tcp.ko: updates/dkms/drbd.ko\n";
        assert_eq!(installed_module(mainline.as_bytes()), Module::Supported);
        assert_eq!(installed_module(dkms.as_bytes()), Module::Version9);
        assert_eq!(installed_module("kernel/drivers/block/nbd.ko:\n".as_bytes()), Module::Missing);
    }
}
