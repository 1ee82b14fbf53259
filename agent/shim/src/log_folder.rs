//! The folder of a container's log files, reached without following links.
//!
//! Pods that collect logs have these folders mounted and may be able to write there. What they put in place of a
//! folder or a file must not lead a process of the node elsewhere.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use nix::dir::Dir;
use nix::fcntl::{OFlag, openat, readlinkat, renameat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};

/// How many of the last folders of a log's path may have been replaced: `pods/<pod>/<container>`.
const SHARED: usize = 3;

/// An open folder of log files.
pub struct LogFolder(OwnedFd);

impl LogFolder {
    /// # Errors
    /// What the kernel says; `ELOOP` or `ENOTDIR` for a link.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::walk(path, SHARED, false)
    }

    /// Makes the folders that are missing.
    ///
    /// # Errors
    /// As [`LogFolder::open`].
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::walk(path, SHARED, true)
    }

    /// The folder of links to log files, of whose path only the last part may have been replaced; makes it when missing.
    ///
    /// # Errors
    /// As [`LogFolder::open`].
    pub fn create_links(path: &Path) -> io::Result<Self> {
        Self::walk(path, 1, true)
    }

    /// `shared`: how many of the last folders of the path may have been replaced.
    fn walk(path: &Path, shared: usize, create: bool) -> io::Result<Self> {
        let base = path.ancestors().nth(shared).unwrap_or(Path::new("/"));
        if create {
            fs::create_dir_all(base)?;
        }
        let mut folder = OwnedFd::from(File::open(base)?);
        for part in path.strip_prefix(base).unwrap_or(path).components() {
            let Component::Normal(name) = part else { return Err(io::ErrorKind::InvalidInput.into()) };
            if create {
                match mkdirat(&folder, name, Mode::from_bits_truncate(0o755)) {
                    Ok(()) | Err(nix::Error::EEXIST) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
            let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
            folder = openat(&folder, name, flags, Mode::empty())?;
        }
        Ok(Self(folder))
    }

    /// Opens a file to read it.
    ///
    /// # Errors
    /// When it isn't there or no regular file.
    pub fn read(&self, name: &OsStr) -> io::Result<File> {
        self.file(name, OFlag::O_RDONLY)
    }

    /// Opens a file to write behind its end; makes it when missing.
    ///
    /// # Errors
    /// As [`LogFolder::read`].
    pub fn append(&self, name: &OsStr) -> io::Result<File> {
        self.file(name, OFlag::O_WRONLY | OFlag::O_APPEND | OFlag::O_CREAT)
    }

    fn file(&self, name: &OsStr, flags: OFlag) -> io::Result<File> {
        // Without O_NONBLOCK a FIFO would hold the caller up.
        let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
        let file = File::from(openat(&self.0, name, flags, Mode::from_bits_truncate(0o640))?);
        if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("the log is not a regular file")) }
    }

    /// Names of the files that begin with `prefix`, sorted.
    ///
    /// # Errors
    /// What the kernel says.
    pub fn names(&self, prefix: &OsStr) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        // Opened anew: a copied descriptor would share the place in the list.
        let folder = openat(&self.0, ".", OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
        for entry in Dir::from_fd(folder)?.iter() {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if name.starts_with(prefix.as_bytes()) && name != b"." && name != b".." {
                names.push(OsStr::from_bytes(name).to_owned());
            }
        }
        names.sort();
        Ok(names)
    }

    /// # Errors
    /// What the kernel says.
    pub fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        Ok(renameat(self.0.as_fd(), from, self.0.as_fd(), to)?)
    }

    /// Makes a link. What it leads to need not exist.
    ///
    /// # Errors
    /// What the kernel says.
    pub fn link(&self, name: &OsStr, target: &Path) -> io::Result<()> {
        Ok(symlinkat(target, &self.0, name)?)
    }

    /// What a link leads to.
    ///
    /// # Errors
    /// When it isn't there or no link.
    pub fn target(&self, name: &OsStr) -> io::Result<PathBuf> {
        Ok(readlinkat(&self.0, name)?.into())
    }

    /// # Errors
    /// What the kernel says.
    pub fn remove(&self, name: &OsStr) -> io::Result<()> {
        Ok(unlinkat(&self.0, name, UnlinkatFlags::NoRemoveDir)?)
    }
}

/// Opens a log file to read it.
///
/// # Errors
/// When it isn't there, or something else is in its place.
pub fn open_log(path: &Path) -> io::Result<File> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    LogFolder::open(folder)?.read(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn links_in_place_of_folders_and_files_are_refused() {
        let root = tempfile::tempdir().unwrap();
        let outside = root.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("0.log"), "secret").unwrap();
        let container = root.path().join("logs/pods/pod/main");
        let folder = LogFolder::create(&container).unwrap();
        folder.append(OsStr::new("0.log")).unwrap();
        assert!(open_log(&container.join("0.log")).is_ok());
        symlink(outside.join("0.log"), container.join("1.log")).unwrap();
        assert!(open_log(&container.join("1.log")).is_err());
        assert!(folder.append(OsStr::new("1.log")).is_err());
        nix::unistd::mkfifo(&container.join("2.log"), Mode::S_IRWXU).unwrap();
        assert!(open_log(&container.join("2.log")).is_err());
        for replaced in ["logs/pods/pod/main", "logs/pods/pod", "logs/pods"] {
            fs::remove_dir_all(root.path().join(replaced)).unwrap();
            symlink(&outside, root.path().join(replaced)).unwrap();
            assert!(LogFolder::create(&container).is_err(), "{replaced}");
            fs::remove_file(root.path().join(replaced)).unwrap();
            LogFolder::create(&container).unwrap();
        }
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
    }
}
