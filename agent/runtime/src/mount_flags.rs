//! Changes the flags and the propagation of a mount that is held open, by the means that the kernel has.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use coracle_host::idmap;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat, openat2, readlinkat};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::Mode;
use nix::unistd::{chdir, fchdir};

use super::{mount_options, mount_point};

/// `nosuid`, `nodev` and `noexec`. These and [`READ_ONLY`] have the same values as `MOUNT_ATTR_*`, `MS_*` and `ST_*`.
pub(crate) const RESTRICTIONS: u64 = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;
pub(crate) const READ_ONLY: u64 = libc::MOUNT_ATTR_RDONLY;
/// Each of [`RESTRICTIONS`] with its mount option.
pub(crate) const RESTRICTION_OPTIONS: [(&str, u64); 3] =
    [("nosuid", libc::MOUNT_ATTR_NOSUID), ("nodev", libc::MOUNT_ATTR_NODEV), ("noexec", libc::MOUNT_ATTR_NOEXEC)];

/// Whether the kernel has `mount_setattr(2)`, as it does from Linux 5.12.
pub(crate) fn has_mount_setattr() -> bool {
    // SAFETY: a size of zero is refused before a pointer is read.
    let result = unsafe { libc::syscall(libc::SYS_mount_setattr, -1, c"".as_ptr(), 0, 0usize, 0usize) };
    Errno::result(result) == Err(Errno::EINVAL)
}

/// The means.
pub(crate) enum MountFlags {
    /// `mount_setattr(2)`, which also changes detached mounts.
    Attributes,
    /// `mount(2)`, for attached mounts only. It takes paths, so descriptors are named through the container's `/proc`, which is
    /// held open because a volume may cover it.
    Remount { proc: OwnedFd },
}

impl MountFlags {
    /// To be called in the container's root before any volume is attached.
    pub fn by_remount() -> io::Result<Self> {
        Ok(Self::Remount { proc: mount_point::open(Path::new("/proc"))? })
    }

    /// Sets the propagation of a mount and of all below it.
    pub fn propagate(&self, target: &OwnedFd, propagation: MsFlags) -> io::Result<()> {
        match self {
            Self::Attributes => idmap::change(target, 0, propagation, true),
            Self::Remount { proc } => mount_again(proc, target, propagation | MsFlags::MS_REC),
        }
    }

    /// Sets flags of a mount, and with `recursive` of all below it.
    pub fn set(&self, target: &OwnedFd, flags: u64, recursive: bool) -> io::Result<()> {
        let Self::Remount { proc } = self else { return idmap::change(target, flags, MsFlags::empty(), recursive) };
        remount(proc, target, flags, 0)?;
        if recursive {
            // A mount point that is moved meanwhile is missing or no mount, and both fail.
            let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
            let top = readlinkat(proc, descriptor(target).as_str())?;
            let mut table = Vec::new();
            File::from(openat(proc, "self/mountinfo", OFlag::O_CLOEXEC, Mode::empty())?).read_to_end(&mut table)?;
            for point in coracle_host::mounts::parse(&table).iter().filter(|point| point.starts_with(&top)) {
                remount(proc, &openat2(AT_FDCWD, point, how)?, flags, 0)?;
            }
        }
        Ok(())
    }

    /// Applies the options of a volume. A later remount could undo them.
    pub fn set_options(&self, target: &OwnedFd, names: &[String]) -> io::Result<()> {
        let mut flags = MsFlags::empty();
        for option in mount_options::known(names) {
            flags |= option.flag;
            #[allow(clippy::useless_conversion, reason = "the flags have 32 bits on armv7")]
            let result = match self {
                Self::Attributes => idmap::replace(target, option.attributes),
                Self::Remount { proc } => remount(proc, target, flags.bits().into(), 0),
            };
            match result {
                // Access times are locked if the node is a container itself, and they protect nothing.
                Err(error) if error.raw_os_error() == Some(libc::EPERM) && option.name.ends_with("atime") => {
                    flags -= option.flag
                }
                result => result.map_err(|error| io::Error::other(format!("mount option {}: {error}", option.name)))?,
            }
        }
        Ok(())
    }

    /// Clears flags of a mount, but not of those below it.
    pub fn clear(&self, target: &OwnedFd, flags: u64) -> io::Result<()> {
        match self {
            Self::Attributes => idmap::clear(target, flags),
            Self::Remount { proc } => remount(proc, target, 0, flags),
        }
    }
}

fn descriptor(file: &OwnedFd) -> String {
    format!("self/fd/{}", file.as_raw_fd())
}

/// A remount replaces all flags but those of access times.
fn remount(proc: &OwnedFd, target: &OwnedFd, set: u64, clear: u64) -> io::Result<()> {
    let current = rustix::fs::fstatvfs(target)?.f_flag.bits() & (RESTRICTIONS | READ_ONLY);
    let flags = MsFlags::from_bits_retain(((current | set) & !clear) as libc::c_ulong);
    mount_again(proc, target, flags | MsFlags::MS_REMOUNT | MsFlags::MS_BIND)
}

fn mount_again(proc: &OwnedFd, target: &OwnedFd, flags: MsFlags) -> io::Result<()> {
    fchdir(proc)?;
    let changed = mount(None::<&str>, descriptor(target).as_str(), None::<&str>, flags, None::<&str>);
    chdir("/")?;
    Ok(changed?)
}
