//! Finds out which folders share their free space. Each subvolume of btrfs and each dataset of ZFS has its own device number.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::measure;

/// Two measurements of the same free space may differ by so many bytes.
const TOLERANCE: u64 = 64 << 20;

/// The storage from which a folder takes its space.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Pool {
    Device(u64),
    /// The device number of the superblock, which all subvolumes share.
    Btrfs(String),
    /// The name of the pool.
    Zfs(String),
}

impl Pool {
    /// Returns `None` if the folder does not exist.
    pub fn of(folder: &Path) -> Option<Self> {
        let device = device(folder)?;
        // Subvolumes and datasets have anonymous devices.
        if nix::sys::stat::major(device) != 0 {
            return Some(Self::Device(device));
        }
        Some(Self::of_mount(folder).unwrap_or(Self::Device(device)))
    }

    fn of_mount(folder: &Path) -> Option<Self> {
        let opened = File::open(folder).ok()?;
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", opened.as_raw_fd())).ok()?;
        let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
        let table = fs::read("/proc/self/mountinfo").ok()?;
        Self::parse(&String::from_utf8_lossy(&table), id.trim())
    }

    /// See proc_pid_mountinfo(5).
    fn parse(table: &str, mount_id: &str) -> Option<Self> {
        let line = table.lines().find(|line| line.split(' ').next() == Some(mount_id))?;
        let (mount, file_system) = line.split_once(" - ")?;
        match file_system.split_once(' ')? {
            ("btrfs", _) => Some(Self::Btrfs(mount.split(' ').nth(2)?.to_owned())),
            ("zfs", source) => Some(Self::Zfs(source.split(['/', ' ']).next()?.to_owned())),
            _ => None,
        }
    }
}

/// Whether removing data from the folder `base` frees space for the folder `target`.
pub fn frees_space_for(base: &Path, target: &Path) -> bool {
    let Some(own) = device(base) else { return false };
    if device(target) == Some(own) {
        return true;
    }
    if Pool::of(base) != Pool::of(target) {
        return false;
    }
    // A target with less space than the base is limited by a quota of its own.
    match (measure(base), measure(target)) {
        (Ok(base), Ok(target)) => base.available.bytes <= target.available.bytes.saturating_add(TOLERANCE),
        _ => false,
    }
}

fn device(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|found| found.dev())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subvolumes_and_datasets_belong_to_their_pool() {
        let table = "\
11 1 0:30 /@ / rw shared:1 - btrfs /dev/sda2 rw,subvol=/@
12 11 0:30 /@data /data rw - btrfs /dev/sda2 rw,subvol=/@data
13 11 0:41 / /tank rw - zfs tank rw
14 13 0:42 / /tank/volumes rw - zfs tank/volumes rw
1 1 0:43 / /run rw - tmpfs tmpfs rw";
        for id in ["11", "12"] {
            assert_eq!(Pool::parse(table, id), Some(Pool::Btrfs("0:30".into())));
        }
        for id in ["13", "14"] {
            assert_eq!(Pool::parse(table, id), Some(Pool::Zfs("tank".into())));
        }
        assert_eq!(Pool::parse(table, "1"), None);
    }
}
