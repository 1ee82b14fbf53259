//! Folders that containers and images filled: their depth and width are somebody else's choice.
//!
//! `fs::remove_dir_all` takes stack and a descriptor for each level, so a pod that nests folders deep enough would end this
//! process when it is cleaned up, and again after each restart.
//!
//! What is mounted there belongs to somebody else and is never entered: a mount that was left behind would take its source
//! with it.

mod copy;
mod walk;

pub use copy::{
    Copier, CopyError, Progress, RestingPart, Sender, Survey, copy, copy_unmapped, digest, receive, resting_parts,
    survey,
};
pub use walk::walk;

use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2, renameat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};
use rustix::fs::{AtFlags, Stat};

/// Levels that are walked at once; what lies deeper is first moved up.
const LEVELS: usize = 32;

/// Removes whatever is at `path`; links are not followed.
///
/// # Errors
/// What the file system says, also when nothing is there; `EBUSY` when something is mounted there.
pub fn remove(path: &Path) -> io::Result<()> {
    let name = path.file_name().ok_or(Errno::EINVAL)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    remove_at(&nix::fcntl::openat(AT_FDCWD, parent, flags, Mode::empty())?, name)
}

/// Removes whatever has that name in a folder; links are not followed.
///
/// # Errors
/// See [`remove`].
pub fn remove_at(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    let name = CString::new(name.as_bytes())?;
    match unlinkat(parent, name.as_c_str(), UnlinkatFlags::NoRemoveDir) {
        // POSIX has EPERM for folders.
        Err(Errno::EISDIR | Errno::EPERM) => {}
        other => return Ok(other?),
    }
    loop {
        let top = open(parent, &name)?;
        let removed = empty(top.try_clone()?, &top, LEVELS)?;
        match unlinkat(parent, name.as_c_str(), UnlinkatFlags::RemoveDir) {
            // Moved up, or come meanwhile.
            Err(Errno::ENOTEMPTY) if removed => {}
            other => return Ok(other?),
        }
    }
}

/// fstat(2). On armv7 the C library's fails for files dated after 2038, and containers and images choose their dates.
///
/// # Errors
/// The file system's error.
pub fn status(file: impl AsFd) -> nix::Result<Stat> {
    rustix::fs::fstat(file).map_err(to_errno)
}

/// [`status`] of a name in a directory; links are not followed.
///
/// # Errors
/// The file system's error.
pub fn status_at(directory: impl AsFd, name: impl rustix::path::Arg) -> nix::Result<Stat> {
    rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).map_err(to_errno)
}

fn to_errno(error: rustix::io::Errno) -> Errno {
    Errno::from_raw(error.raw_os_error())
}

fn open(parent: impl AsFd, name: &CStr) -> nix::Result<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    match openat2(parent, name, OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_NO_XDEV)) {
        // As rmdir(2) says it.
        Err(Errno::EXDEV) => Err(Errno::EBUSY),
        other => other,
    }
}

/// Removes what is in a folder, and moves the folders that lie `levels` below it to `top`. Says whether there was anything.
fn empty(folder: OwnedFd, top: &OwnedFd, levels: usize) -> nix::Result<bool> {
    let mut entries =
        Dir::openat(&folder, ".", OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    let mut any = false;
    for entry in entries.iter() {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        any = true;
        match unlinkat(&folder, name, UnlinkatFlags::NoRemoveDir) {
            Ok(()) | Err(Errno::ENOENT) => continue,
            Err(Errno::EISDIR | Errno::EPERM) => {}
            Err(errno) => return Err(errno),
        }
        if levels == 0 {
            // Nobody can have taken a name that is drawn now.
            renameat(&folder, name, top, format!("{:032x}", rand::random::<u128>()).as_str())?;
            continue;
        }
        empty(open(&folder, name)?, top, levels - 1)?;
        match unlinkat(&folder, name, UnlinkatFlags::RemoveDir) {
            // Listing a folder that changes may leave something out: the next round finds it.
            Ok(()) | Err(Errno::ENOENT | Errno::ENOTEMPTY) => {}
            Err(errno) => return Err(errno),
        }
    }
    Ok(any)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn any_depth_is_removed_and_links_lead_nowhere() {
        let dir = tempfile::tempdir().unwrap();
        let outside = dir.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "safe").unwrap();
        let root = dir.path().join("root");
        fs::create_dir(&root).unwrap();
        std::os::unix::fs::symlink(&outside, root.join("link")).unwrap();
        // Deeper than a path can be long, than there are descriptors, and than the stack of a test.
        let name = c"d";
        let mut folder = std::os::fd::OwnedFd::from(std::fs::File::open(&root).unwrap());
        for _ in 0..20_000 {
            nix::sys::stat::mkdirat(&folder, name, Mode::S_IRWXU).unwrap();
            folder = open(&folder, name).unwrap();
        }
        drop(folder);
        for n in 0..3000 {
            fs::write(root.join(n.to_string()), "").unwrap();
        }
        remove(&root).unwrap();
        assert!(!root.exists());
        assert_eq!(fs::read(outside.join("file")).unwrap(), b"safe");
        assert_eq!(remove(&root).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
