//! `fsGroup`: a volume belongs to the pod's group.

use std::ffi::CStr;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use coracle_common::pod::containers;
use coracle_host::tree;
use coracle_images::unpack::open_folder;
use k8s_openapi::api::core::v1::Pod;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{FchmodatFlags, Mode, fchmodat};
use nix::unistd::fchownat;

use super::VolumeError;

const READ_WRITE: u32 = 0o660;
const READ_ONLY: u32 = 0o440;
const ENTER: u32 = 0o110;
const SET_GROUP_ID: u32 = 0o2000;

/// `spec.securityContext.fsGroup`
pub fn fs_group(pod: &Pod) -> Option<u32> {
    let group = containers::spec(pod).security_context.as_ref()?.fs_group?;
    u32::try_from(group).ok()
}

/// Whether the pod has `fsGroupChangePolicy: OnRootMismatch`.
pub fn only_on_mismatch(pod: &Pod) -> bool {
    let security = containers::spec(pod).security_context.as_ref();
    security.and_then(|security| security.fs_group_change_policy.as_deref()) == Some("OnRootMismatch")
}

/// [`give`] for a writable persistent volume, under the pod's change policy.
///
/// # Errors
/// When the file system refuses.
pub fn apply(root: &Path, group: Option<u32>, only_on_mismatch: bool) -> Result<(), VolumeError> {
    let needed = |group: &u32| !(only_on_mismatch && is_given(root, *group, false));
    group.filter(needed).map_or(Ok(()), |group| give(root, group, false))
}

/// Gives everything below `root` (and it, last) to `group`, with the group's permissions; new files inherit the group.
///
/// A container may be at work in there: each file is held while it is changed, so what is replaced by a link meanwhile leads to
/// nothing outside.
///
/// # Errors
/// When the volume cannot be read. As upstream, a refused change is only logged: NFS exports commonly squash root.
pub fn give(root: &Path, group: u32, read_only: bool) -> Result<(), VolumeError> {
    let mask = if read_only { READ_ONLY } else { READ_WRITE };
    let volume = open_folder(root).map_err(VolumeError::io("open", root))?;
    let mut refused = None;
    let visit = |folder: &OwnedFd, name: &CStr| match give_one(folder, name, group, mask, &mut refused) {
        // Something else has taken the place of what was found, or something is mounted there.
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::EXDEV) => Ok(false),
        result => Ok(result?),
    };
    tree::walk(root, visit).map_err(VolumeError::io("chown", root))?;
    give_one(&volume, c".", group, mask, &mut refused).map_err(|errno| VolumeError::io("chown", root)(errno.into()))?;
    if let Some(error) = refused {
        tracing::warn!(%error, ?root, "failed to apply fsGroup to some files");
    }
    Ok(())
}

/// Gives what has that name in a folder; says whether it is a folder itself.
fn give_one(
    folder: &OwnedFd,
    name: &CStr,
    group: u32,
    mut mask: u32,
    refused: &mut Option<Errno>,
) -> nix::Result<bool> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let file = openat2(folder, name, OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_NO_XDEV))?;
    let meta = tree::status(&file)?;
    *refused = fchownat(&file, c"", None, Some(group.into()), AtFlags::AT_EMPTY_PATH).err().or(*refused);
    let is_folder = match meta.st_mode & libc::S_IFMT {
        libc::S_IFLNK => return Ok(false),
        kind => kind == libc::S_IFDIR,
    };
    if is_folder {
        mask |= SET_GROUP_ID | ENTER;
    }
    let mode = Mode::from_bits_truncate((meta.st_mode & 0o7777) | mask);
    // fchmod(2) takes no descriptor that only names a file.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    *refused = fchmodat(AT_FDCWD, path.as_str(), mode, FchmodatFlags::FollowSymlink).err().or(*refused);
    Ok(is_folder)
}

/// Whether the top of the volume already is as [`give`] leaves it (`fsGroupChangePolicy: OnRootMismatch`).
pub fn is_given(root: &Path, group: u32, read_only: bool) -> bool {
    let mask = if read_only { READ_ONLY } else { READ_WRITE } | SET_GROUP_ID | ENTER;
    fs::symlink_metadata(root).is_ok_and(|meta| meta.gid() == group && meta.mode() & mask == mask)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_refused_change_is_no_error() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        // Squashes root, for this thread only.
        let own = nix::unistd::setfsuid(65534.into());
        let result = give(dir.path(), 4242, false);
        nix::unistd::setfsuid(own);
        result.unwrap();
        assert!(!is_given(dir.path(), 4242, false));
    }

    #[test]
    fn everything_inside_is_given_and_nothing_that_links_lead_to() {
        let dir = tempfile::tempdir().unwrap();
        let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
        fs::create_dir_all(root.join("a/b")).unwrap();
        fs::create_dir(&outside).unwrap();
        for file in [root.join("a/b/file"), outside.join("file")] {
            fs::write(&file, "").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        }
        std::os::unix::fs::symlink(&outside, root.join("link")).unwrap();
        give(&root, nix::unistd::getgid().as_raw(), false).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
        assert_eq!((mode(&root.join("a/b/file")), mode(&root.join("a/b"))), (0o660, 0o2775));
        assert_eq!(mode(&outside.join("file")), 0o600);
        assert!(is_given(&root, nix::unistd::getgid().as_raw(), false));
    }
}
