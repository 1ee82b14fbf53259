//! Project quotas of XFS and ext4: a size limit for a folder and everything created in it. See quotactl(2) and
//! ioctl_xfs_fsgetxattr(2).

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;

use nix::errno::Errno;
use parking_lot::Mutex;
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

/// Records the project of a folder. The owner of a folder can change its project id, and so could direct a later resize or removal
/// at another volume's limit; `trusted.*` attributes need `CAP_SYS_ADMIN`.
const PROJECT_ATTRIBUTE: &str = "trusted.coracle.project";
/// Far above the ids of `/etc/projid` and of upstream's kubelet.
const PROJECTS: Range<u32> = 1 << 30..1 << 31;
/// How many random ids are tried.
const ATTEMPTS: usize = 32;
/// Unit of limits, in bytes (`QIF_DQBLKSIZE`).
const BLOCK: u64 = 1024;
const PRJQUOTA: libc::c_int = 2;
const FS_XFLAG_PROJINHERIT: u32 = 0x200;

/// `struct fsxattr` of linux/fs.h.
#[repr(C)]
#[derive(Default)]
struct FsXattr {
    flags: u32,
    extents: [u32; 2],
    project: u32,
    rest: [u32; 3],
}

/// `struct if_dqblk` of linux/quota.h.
#[repr(C)]
#[derive(Default)]
struct Quota {
    hard_blocks: u64,
    soft_blocks: u64,
    used_bytes: u64,
    inode_limits: [u64; 2],
    used_inodes: u64,
    grace_times: [u64; 2],
    valid: u32,
}

/// Limits a folder to `bytes`, or changes its limit; durable on return.
///
/// Returns whether the limit is enforced. It is not without project quotas on the file system, before Linux 5.14, and for a folder
/// that had files before its first limit: those would not be counted.
///
/// # Errors
/// The folder is missing, or a file system with project quotas refuses.
pub fn set_limit(path: &Path, bytes: u64) -> io::Result<bool> {
    // An id counts as unused until it has its limit.
    static ALLOCATION: Mutex<()> = Mutex::new(());
    let folder = File::open(path)?;
    if !has_quotas(&folder)? {
        return Ok(false);
    }
    let allocation = ALLOCATION.lock();
    let project = match recorded_project(&folder)? {
        Some(project) => project,
        None if path.read_dir()?.next().is_some() => return Ok(false),
        None => allocate(&folder)?,
    };
    write_limit(&folder, project, bytes.div_ceil(BLOCK))?;
    drop(allocation);
    assign(&folder, project)?;
    folder.sync_all()?;
    // A file system may count without enforcing; only an enforced limit shows as its size.
    let size = rustix::fs::fstatvfs(&folder)?;
    Ok(size.f_blocks <= bytes.div_ceil(size.f_frsize.max(1)))
}

/// Frees the project of a folder that is about to be removed. A folder that is missing or has none is fine.
///
/// # Errors
/// A file system with project quotas refuses.
pub fn clear_limit(path: &Path) -> io::Result<()> {
    let folder = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        folder => folder?,
    };
    if has_quotas(&folder)?
        && let Some(project) = recorded_project(&folder)?
    {
        write_limit(&folder, project, 0)?;
    }
    Ok(())
}

fn has_quotas(folder: &File) -> io::Result<bool> {
    match read(folder, 0) {
        Ok(_) => Ok(true),
        // Switched off; unknown to the kernel or the file system; forbidden because the node itself runs in a container.
        Err(Errno::ESRCH | Errno::ENOSYS | Errno::EINVAL | Errno::EOPNOTSUPP | Errno::EPERM) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

fn recorded_project(folder: &File) -> io::Result<Option<u32>> {
    let mut id = [0; 4];
    match fgetxattr(folder, PROJECT_ATTRIBUTE, &mut id[..]) {
        Ok(_) => Ok(Some(u32::from_be_bytes(id))),
        Err(rustix::io::Errno::NODATA) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Finds a project without files or limit and records it on the folder.
fn allocate(folder: &File) -> io::Result<u32> {
    for _ in 0..ATTEMPTS {
        let project = rand::random_range(PROJECTS);
        let quota = read(folder, project)?;
        if quota.used_inodes == 0 && quota.hard_blocks == 0 {
            fsetxattr(folder, PROJECT_ATTRIBUTE, &project.to_be_bytes(), XattrFlags::CREATE)?;
            return Ok(project);
        }
    }
    Err(io::Error::other("found no unused project id"))
}

/// Makes the folder, and all that is created in it, part of the project.
fn assign(folder: &File, project: u32) -> nix::Result<()> {
    let get = nix::request_code_read!(b'X', 31, size_of::<FsXattr>());
    let set = nix::request_code_write!(b'X', 32, size_of::<FsXattr>());
    let mut attributes = FsXattr::default();
    // SAFETY: FS_IOC_FSGETXATTR writes one `fsxattr`, which outlives the call.
    Errno::result(unsafe { libc::ioctl(folder.as_raw_fd(), get, &raw mut attributes) })?;
    attributes.project = project;
    attributes.flags |= FS_XFLAG_PROJINHERIT;
    // SAFETY: FS_IOC_FSSETXATTR reads one `fsxattr`, which outlives the call.
    Errno::result(unsafe { libc::ioctl(folder.as_raw_fd(), set, &raw const attributes) }).map(drop)
}

fn read(folder: &File, project: u32) -> nix::Result<Quota> {
    match quotactl(folder, libc::Q_GETQUOTA, project, Quota::default()) {
        // XFS has no record of an unused project.
        Err(Errno::ENOENT) => Ok(Quota::default()),
        other => other,
    }
}

/// Zero blocks is no limit.
fn write_limit(folder: &File, project: u32, blocks: u64) -> nix::Result<()> {
    let quota = Quota { hard_blocks: blocks, valid: libc::QIF_BLIMITS, ..Quota::default() };
    quotactl(folder, libc::Q_SETQUOTA, project, quota).map(drop)
}

/// `command` is `Q_GETQUOTA` or `Q_SETQUOTA`.
fn quotactl(folder: &File, command: libc::c_int, project: u32, mut quota: Quota) -> nix::Result<Quota> {
    let command = libc::QCMD(command, PRJQUOTA);
    // SAFETY: both commands access one `if_dqblk`, which outlives the call.
    Errno::result(unsafe {
        libc::syscall(libc::SYS_quotactl_fd, folder.as_raw_fd(), command, project, &raw mut quota)
    })?;
    Ok(quota)
}
