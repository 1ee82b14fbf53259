//! The mount table of this process, and taking mounts away.
//!
//! Nothing here touches what is mounted: the server of a network file system may have died, and a call
//! about a file of it would never return.

use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use coracle_apimachinery::ordering::Order;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{UnlinkatFlags, unlinkat};

/// The kernel refused an operation on a mount.
#[derive(Debug, thiserror::Error)]
#[error("{what} {path}: {source}")]
pub struct MountError {
    /// The operation.
    pub what: &'static str,
    /// Its target.
    pub path: PathBuf,
    /// The kernel's error.
    pub source: std::io::Error,
}

impl MountError {
    fn io(what: &'static str, path: impl AsRef<Path>) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self { what, path: path.as_ref().to_owned(), source }
    }
}

const TABLE: &str = "/proc/self/mountinfo";

/// Whether something is mounted exactly there. `path` must not lead through links.
///
/// # Errors
/// When the mount table cannot be read.
pub fn is_mounted(path: &Path) -> Result<bool, MountError> {
    Ok(points()?.iter().any(|point| point == path))
}

/// A mount and its propagation, see mount_namespaces(7).
#[derive(Debug, Default)]
pub struct Holder {
    pub point: PathBuf,
    pub is_shared: bool,
    pub is_slave: bool,
}

/// The mount that holds `path`, which must not lead through links.
///
/// # Errors
/// When the mount table cannot be read.
pub fn holder(path: &Path) -> Result<Holder, MountError> {
    let table = fs::read(TABLE).map_err(MountError::io("read", TABLE))?;
    let above = table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let point = fields.nth(4).map(unescape).filter(|point| path.starts_with(point))?;
        let has = |tag: &[u8]| fields.clone().take_while(|field| field != b"-").any(|field| field.starts_with(tag));
        Some(Holder { point, is_shared: has(b"shared:"), is_slave: has(b"master:") })
    });
    Ok(above.max_by_key(|holder| holder.point.as_os_str().len()).unwrap_or_default())
}

/// Makes `folder` a shared mount, binding it onto itself unless it is a mount point. It must not lead through links.
///
/// # Errors
/// When the kernel refuses.
pub fn make_shared(folder: &Path) -> Result<(), MountError> {
    let change = |flags| {
        let result = mount(Some(folder), folder, None::<&str>, flags | MsFlags::MS_REC, None::<&str>);
        result.map_err(|errno: Errno| MountError::io("make a shared mount of", folder)(errno.into()))
    };
    // The table cannot tell whether it is a mount point: it also lists mounts that others cover.
    match change(MsFlags::MS_SHARED) {
        Err(error) if error.source.kind() == ErrorKind::InvalidInput => change(MsFlags::MS_BIND)?,
        result => return result,
    }
    change(MsFlags::MS_SHARED)
}

/// The mount points at or below `folder`, which must not lead through links.
///
/// # Errors
/// When the mount table cannot be read.
pub fn below(folder: &Path) -> Result<Vec<PathBuf>, MountError> {
    Ok(points()?.into_iter().filter(|point| point.starts_with(folder)).collect())
}

/// Prepares the recursive binds at or below `folder` for their removal. As peers of their sources, they would take along what is
/// mounted in or on those; see mount_namespaces(7). Only binds with such mounts are touched, and a covered one is removed with its
/// mount point. `folder` must not lead through links.
///
/// # Errors
/// When the kernel refuses.
pub fn separate_below(folder: &Path) -> Result<(), MountError> {
    let points = below(folder)?;
    let encloses = |outer: &Path, inner: &Path| inner != outer && inner.starts_with(outer);
    // A container may control the paths inside a bind, but not that of the outermost one.
    let outermost = points.iter().filter(|point| !points.iter().any(|outer| encloses(outer, point)));
    for point in outermost {
        if points.iter().filter(|other| *other == point).count() > 1 {
            match remove_covered(point) {
                // The table also lists a mount twice if a folder above it is bound onto itself.
                Ok(()) | Err(Errno::EINVAL | Errno::ENOENT | Errno::EBUSY | Errno::ENOTEMPTY) => {}
                Err(errno) => return Err(MountError::io("remove the covered mount", point)(errno.into())),
            }
        }
        if points.iter().any(|inner| encloses(point, inner)) {
            match mount(None::<&str>, point, None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>) {
                Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
                Err(errno) => return Err(MountError::io("make a slave mount of", point)(errno.into())),
            }
        }
    }
    Ok(())
}

/// No path leads to a covered bind, so it cannot become a slave. But when a mount point is removed in a namespace where it is free,
/// the kernel detaches its mounts in all others, without propagation.
fn remove_covered(point: &Path) -> nix::Result<()> {
    let remove = || {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_PRIVATE | MsFlags::MS_REC, None::<&str>)?;
        while umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW).is_ok() {}
        match unlinkat(AT_FDCWD, point, UnlinkatFlags::RemoveDir) {
            Err(Errno::ENOTDIR) => unlinkat(AT_FDCWD, point, UnlinkatFlags::NoRemoveDir),
            other => other,
        }
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, remove).map_err(|_| Errno::EAGAIN)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Detaches every mount at or below `folder`, the deepest first. `folder` must not lead through links.
///
/// # Errors
/// When the kernel refuses one; the others are gone then.
pub fn detach_below(folder: &Path) -> Result<(), MountError> {
    let mut points = below(folder)?;
    points.order_by_key(|point| std::cmp::Reverse(point.components().count()));
    let mut result = Ok(());
    for point in points {
        result = result.and(detach(&point));
    }
    result
}

/// Detaches what is mounted at `point`, if anything is. No part of the path may be a link: a container that can write there
/// could otherwise point it at a mount of the node.
///
/// # Errors
/// When the kernel refuses.
pub fn detach(point: &Path) -> Result<(), MountError> {
    let (Some(parent), Some(name)) = (point.parent(), point.file_name()) else { return Ok(()) };
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    let parent = match openat2(AT_FDCWD, parent, how) {
        Ok(parent) => parent,
        Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(()),
        Err(errno) => return Err(MountError::io("open", parent)(errno.into())),
    };
    let found = Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string()).join(name);
    match umount2(&found, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => Ok(()),
        Err(errno) => Err(MountError::io("unmount", point)(errno.into())),
    }
}

/// Removes an empty mount point, if it is there. Never what is behind it: that belongs to others.
///
/// # Errors
/// When something is still mounted there, or in it.
pub fn remove_point(point: &Path) -> Result<(), MountError> {
    match fs::remove_dir(point) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(MountError::io("remove", point)(error)),
        _ => Ok(()),
    }
}

fn points() -> Result<Vec<PathBuf>, MountError> {
    let table = fs::read(TABLE).map_err(MountError::io("read", TABLE))?;
    Ok(parse(&table))
}

/// Mount points of proc_pid_mountinfo(5): the fifth field. They need not be UTF-8.
pub fn parse(table: &[u8]) -> Vec<PathBuf> {
    let lines = table.split(|byte| *byte == b'\n');
    lines.filter_map(|line| line.split(|byte| *byte == b' ').nth(4)).map(unescape).collect()
}

/// Space, tab, newline and backslash are written as `\` and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    if !field.contains(&b'\\') {
        return OsString::from_vec(field.to_vec()).into();
    }
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((first, after)) = rest.split_first() {
        let digits = after.get(..3).filter(|_| *first == b'\\').and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[3..];
            }
            None => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    PathBuf::from(OsString::from_vec(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn mount_points_may_have_any_name() {
        let table = b"1 0 0:1 / / rw - ext4 a rw\n2 1 0:2 / /a\\040b\\134\xff rw - tmpfs t rw\n";
        let points = parse(table);
        assert_eq!(points[0], Path::new("/"));
        assert_eq!(points[1].as_os_str().as_bytes(), b"/a b\\\xff");
        assert!(is_mounted(Path::new("/proc")).unwrap());
    }

    #[test]
    fn what_is_not_mounted_is_detached_already() {
        let dir = tempfile::tempdir().unwrap();
        detach(&dir.path().join("missing/deeper")).unwrap();
        detach(&dir.path().canonicalize().unwrap()).unwrap();
    }

    #[test]
    fn no_link_leads_to_a_mount_of_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().canonicalize().unwrap().join("link");
        std::os::unix::fs::symlink("/", &link).unwrap();
        let error = detach(&link.join("proc")).unwrap_err().to_string();
        assert!(error.starts_with("open"), "{error}");
        assert!(is_mounted(Path::new("/proc")).unwrap());
    }
}
