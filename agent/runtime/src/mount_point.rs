//! Creates mount points in a root whose symbolic links are untrusted and may dangle.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat, openat2, readlinkat};
use nix::sys::stat::{Mode, SFlag, mkdirat, mknodat};

/// Links that one path may lead through, as in the kernel.
const MAX_LINKS: usize = 40;

/// A folder can be mounted only on a folder, and anything else only on anything else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Folder,
    File,
}

impl Kind {
    pub fn of(file: &OwnedFd) -> io::Result<Self> {
        Ok(if file_type(file)? == libc::S_IFDIR { Self::Folder } else { Self::File })
    }
}

/// Opens an existing path without following the links of `/proc` that lead to open files.
pub(crate) fn open(path: &Path) -> io::Result<OwnedFd> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
    Ok(openat2(AT_FDCWD, path, how)?)
}

/// Opens `path` with `root` as `/` and creates what is missing, also behind a link. Returns it with its path free of links.
///
/// The kernel resolves one name at a time and never a link, so nothing outside of `root` is reached, even while a running
/// container changes a shared volume.
pub(crate) fn create(root: &OwnedFd, path: &Path, kind: Kind) -> io::Result<(OwnedFd, PathBuf)> {
    let mut pending: Vec<OsString> = names(path).rev().collect();
    let mut resolved: Vec<(OwnedFd, OsString)> = Vec::new();
    let mut links = 0;
    while let Some(name) = pending.pop() {
        if name == ".." {
            resolved.pop();
            continue;
        }
        let parent = resolved.last().map_or(root, |(folder, _)| folder);
        let entry = open_or_create(parent, &name, if pending.is_empty() { kind } else { Kind::Folder })?;
        if file_type(&entry)? != libc::S_IFLNK {
            resolved.push((entry, name));
            continue;
        }
        links += 1;
        if links > MAX_LINKS {
            return Err(Errno::ELOOP.into());
        }
        let target = PathBuf::from(readlinkat(&entry, "")?);
        if target.is_absolute() {
            resolved.clear();
        }
        pending.extend(names(&target).rev());
    }
    let path = resolved.iter().fold(PathBuf::from("/"), |path, (_, name)| path.join(name));
    Ok((resolved.pop().map_or_else(|| root.try_clone(), |(entry, _)| Ok(entry))?, path))
}

fn names(path: &Path) -> impl DoubleEndedIterator<Item = OsString> {
    let parts = path.components().filter(|part| matches!(part, Component::Normal(_) | Component::ParentDir));
    parts.map(|part| part.as_os_str().to_owned())
}

fn open_or_create(parent: &OwnedFd, name: &OsString, kind: Kind) -> nix::Result<OwnedFd> {
    let name = name.as_os_str();
    let open = || openat(parent, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty());
    match open() {
        Err(Errno::ENOENT) => {}
        found => return found,
    }
    let created = match kind {
        Kind::Folder => mkdirat(parent, name, Mode::from_bits_truncate(0o755)),
        Kind::File => mknodat(parent, name, SFlag::S_IFREG, Mode::from_bits_truncate(0o644), 0),
    };
    match created {
        // Another container of the pod may create the same mount point in a shared volume.
        Ok(()) | Err(Errno::EEXIST) => open(),
        Err(errno) => Err(errno),
    }
}

fn file_type(file: &OwnedFd) -> nix::Result<libc::mode_t> {
    Ok(coracle_host::tree::status(file)?.st_mode & libc::S_IFMT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn targets_of_dangling_links_are_created_inside_the_root() {
        let dir = tempfile::tempdir().unwrap();
        let place = dir.path().join("root");
        std::fs::create_dir_all(place.join("etc")).unwrap();
        for (link, target) in
            [("etc/localtime", "/usr/UTC"), ("etc/up", "../../../outside"), ("loop", "loop"), ("etc/top", "..")]
        {
            symlink(target, place.join(link)).unwrap();
        }
        let root = open(&place).unwrap();
        let created = |path: &str, kind| create(&root, Path::new(path), kind).map(|(_, path)| path);
        assert_eq!(created("/etc/localtime", Kind::File).unwrap(), Path::new("/usr/UTC"));
        assert!(place.join("usr/UTC").is_file());
        assert_eq!(created("/etc/up/inner", Kind::Folder).unwrap(), Path::new("/outside/inner"));
        assert!(place.join("outside/inner").is_dir() && !dir.path().join("outside").exists());
        assert_eq!(created("/etc/top", Kind::Folder).unwrap(), Path::new("/"));
        assert_eq!(created("/loop", Kind::Folder).unwrap_err().raw_os_error(), Some(libc::ELOOP));
        assert_eq!(created("/etc/localtime/x", Kind::File).unwrap_err().raw_os_error(), Some(libc::ENOTDIR));
    }
}
