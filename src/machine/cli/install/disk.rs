//! The disk of the data directory. While it is not mounted, a server finds an empty directory, and creates a new cluster there.

use std::fs;
use std::path::{Path, PathBuf};

use coracle_common::fstab::{mount_points, unmounted};

use super::error::InstallError;
use super::quoting::quote;
use crate::configuration::is_member;

const ASSERTION: &str = "\nAssertPathIsMountPoint=";
const MOUNTS: &str = "/proc/self/mounts";
/// No machine boots without the file systems that hold this directory.
const SYSTEM_STATE: &str = "/var/lib";

/// Fails if `/etc/fstab` names a disk for the directory that is not mounted. It would later hide what is written there now.
/// A cluster that already lies beneath the mount point continues there.
pub fn require_mounted(data_dir: &Path) -> Result<(), InstallError> {
    let (Ok(fstab), Ok(mounts)) = (fs::read_to_string("/etc/fstab"), fs::read_to_string(MOUNTS)) else { return Ok(()) };
    match unmounted(&resolve(data_dir), &fstab, &mounts) {
        Some(point) if !is_member(data_dir) => Err(InstallError::NotMounted(point)),
        _ => Ok(()),
    }
}

/// The end of a unit that starts only with the directory's own disk, if it has one. `RequiresMountsFor` alone has no effect on a
/// disk that was mounted by hand, and does not follow links.
pub fn unit_addition(data_dir: &Path) -> Option<String> {
    addition_for(&resolve(data_dir), &fs::read_to_string(MOUNTS).ok()?)
}

/// Whether an earlier run has written that addition.
pub fn is_required_by(unit: &Path) -> bool {
    fs::read_to_string(unit).is_ok_and(|text| text.contains(ASSERTION))
}

fn addition_for(data_dir: &Path, mounts: &str) -> Option<String> {
    let point =
        mount_points(data_dir, mounts).into_iter().max().filter(|it| !Path::new(SYSTEM_STATE).starts_with(it))?;
    let point = point.display().to_string().replace('%', "%%");
    let quoted = quote(std::slice::from_ref(&point));
    Some(format!("\n[Unit]\nRequiresMountsFor={quoted}{ASSERTION}{point}\n"))
}

/// Resolves the links in the part of the path that exists.
fn resolve(path: &Path) -> PathBuf {
    let resolved = |part: &Path| Some(part.canonicalize().ok()?.join(path.strip_prefix(part).ok()?));
    path.ancestors().find_map(resolved).unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_requires_the_innermost_disk_unless_it_is_one_of_the_system() {
        let mounts = "/dev/a / ext4\n/dev/b /var ext4\n/dev/c /srv ext4\n/dev/d /srv/my\\0405% ext4";
        assert_eq!(addition_for("/var/lib/coracle".as_ref(), mounts), None);
        let expected = "\n[Unit]\nRequiresMountsFor='/srv/my 5%%' \nAssertPathIsMountPoint=/srv/my 5%%\n";
        assert_eq!(addition_for("/srv/my 5%/coracle".as_ref(), mounts).as_deref(), Some(expected));
    }
}
