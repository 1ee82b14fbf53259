//! Mounts that show their files under other owners: what belongs to 0 on disk belongs to the root of a pod's user
//! namespace in the mount, and the other way round for what the pod writes (`mount_setattr(2)`, `MOUNT_ATTR_IDMAP`).

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use coracle_shim::protocol::HostIds;
use libcontainer::syscall::SyscallError;
use libcontainer::syscall::linux::{AT_EMPTY_PATH, MOVE_MOUNT_F_EMPTY_PATH, MOVE_MOUNT_T_EMPTY_PATH, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use nix::mount::{MntFlags, MsFlags, umount2};

/// A pod's user namespace.
#[derive(Debug)]
pub struct UserNamespace {
    pub ids: HostIds,
    /// The pinned namespace.
    pub file: File,
}

impl UserNamespace {
    /// Opens the namespace that is pinned at `path`.
    ///
    /// # Errors
    /// When it is not there.
    pub fn open(path: &Path, ids: HostIds) -> io::Result<Self> {
        Ok(Self { ids, file: File::open(path)? })
    }
}

/// A copy of the mount at `source`, with all mounts below it when `recursive`. `owners`: its files show the ids of that
/// user namespace; mounts below it keep theirs, so that the pod has no rights there.
///
/// # Errors
/// `InvalidInput` when the kernel or the file system cannot do it.
pub fn copy(source: &Path, owners: Option<&File>, recursive: bool) -> io::Result<OwnedFd> {
    copy_at(libc::AT_FDCWD, source, owners, recursive)
}

/// [`copy`] of a path below an open file; the empty path is that file.
///
/// # Errors
/// As [`copy`].
pub fn copy_at(base: RawFd, source: &Path, owners: Option<&File>, recursive: bool) -> io::Result<OwnedFd> {
    let calls = create_syscall();
    let path = source.to_str().ok_or(io::ErrorKind::InvalidInput)?;
    let mut flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    if path.is_empty() && base != libc::AT_FDCWD {
        flags |= AT_EMPTY_PATH;
    }
    if recursive {
        flags |= libc::AT_RECURSIVE as u32;
    }
    let mount = calls.open_tree(base, Some(path), flags).map_err(plain)?;
    if let Some(owners) = owners {
        let attributes = MountAttr {
            attr_set: libc::MOUNT_ATTR_IDMAP,
            attr_clr: 0,
            propagation: 0,
            userns_fd: u64::try_from(owners.as_raw_fd()).map_err(io::Error::other)?,
        };
        calls
            .mount_setattr(mount.as_fd(), Path::new(""), AT_EMPTY_PATH, &attributes, size_of::<MountAttr>())
            .map_err(plain)?;
    }
    Ok(mount)
}

/// Sets `MOUNT_ATTR_*` flags and, unless it is empty, the propagation of a mount of [`copy`].
///
/// # Errors
/// What the kernel says.
pub fn change(mount: &OwnedFd, attr_set: u64, propagation: MsFlags, recursive: bool) -> io::Result<()> {
    #[allow(clippy::useless_conversion, reason = "the flags have 32 bits on armv7")]
    let attributes = MountAttr { attr_set, attr_clr: 0, propagation: propagation.bits().into(), userns_fd: 0 };
    set_attributes(mount, &attributes, recursive)
}

/// Clears `MOUNT_ATTR_*` flags of a mount of [`copy`], but not of the mounts below it.
///
/// # Errors
/// `EPERM` when one of them is locked.
pub fn clear(mount: &OwnedFd, attr_clr: u64) -> io::Result<()> {
    set_attributes(mount, &MountAttr { attr_set: 0, attr_clr, propagation: 0, userns_fd: 0 }, false)
}

/// Clears and sets `MOUNT_ATTR_*` flags in one step, as the modes of access times require. The mounts below keep theirs.
///
/// # Errors
/// `EPERM` when one of them is locked.
pub fn replace(mount: &OwnedFd, (attr_clr, attr_set): (u64, u64)) -> io::Result<()> {
    set_attributes(mount, &MountAttr { attr_set, attr_clr, propagation: 0, userns_fd: 0 }, false)
}

fn set_attributes(mount: &OwnedFd, attributes: &MountAttr, recursive: bool) -> io::Result<()> {
    let flags = AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE as u32 } else { 0 };
    create_syscall()
        .mount_setattr(mount.as_fd(), Path::new(""), flags, attributes, size_of::<MountAttr>())
        .map_err(plain)
}

/// Attaches a mount of [`copy`] to `target`, which is made when it is missing.
///
/// # Errors
/// What the kernel says.
pub fn attach(mount: &OwnedFd, target: &Path) -> io::Result<()> {
    if File::from(mount.try_clone()?).metadata()?.is_dir() {
        fs::create_dir_all(target)?;
    } else if !target.exists() {
        File::create(target)?;
    }
    attach_at(mount, &fs::OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(target)?.into())
}

/// Attaches a mount of [`copy`] to an open file.
///
/// # Errors
/// The kernel's error.
pub fn attach_at(mount: &OwnedFd, target: &OwnedFd) -> io::Result<()> {
    let flags = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
    create_syscall().move_mount(mount.as_fd(), None, target.as_fd(), None, flags).map_err(plain)
}

/// A mount that is taken away again when this is dropped.
#[derive(Debug)]
pub struct Attached(PathBuf);

impl Attached {
    /// Attaches the folder `source`, under the ids of the user namespace, to `target`.
    ///
    /// # Errors
    /// As [`copy`].
    pub fn new(source: &Path, owners: &File, target: PathBuf) -> io::Result<Self> {
        attach(&copy(source, Some(owners), false)?, &target)?;
        Ok(Self(target))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Takes away what a process that was killed had attached to `target`, if anything.
    pub fn clean(target: PathBuf) {
        drop(Self(target));
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    }
}

fn plain(error: SyscallError) -> io::Error {
    match error {
        SyscallError::Nix(errno) => io::Error::from_raw_os_error(errno as i32),
        SyscallError::IO(error) => error,
        other => io::Error::other(other),
    }
}
