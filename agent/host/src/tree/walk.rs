//! Going through folders of any depth and width with little memory.

use std::ffi::{CStr, CString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, openat};
use nix::sys::stat::Mode;
use rustix::fs::{RawDir, SeekFrom, seek};

/// So many folders on the way stay open; those above are opened again on the way back.
const OPEN: usize = 32;

/// Bytes of entries that are read at once; the longest is 800 long. What is remembered of each folder on the way is never more.
const BATCH: usize = 1024;

const FOLDER: OFlag = OFlag::O_RDONLY.union(OFlag::O_DIRECTORY).union(OFlag::O_CLOEXEC);

/// Calls `visit` with the folder and the name of everything below `root`; links are not followed. Answer true to have what lies
/// in a folder visited, too; mounts are not entered.
///
/// # Errors
/// What `visit` or the file system says; `ESTALE` when a folder on the way is moved elsewhere meanwhile.
pub fn walk(root: &Path, mut visit: impl FnMut(&OwnedFd, &CStr) -> io::Result<bool>) -> io::Result<()> {
    let mut way = vec![Level::new(openat(AT_FDCWD, root, FOLDER | OFlag::O_NOFOLLOW, Mode::empty())?)?];
    while let Some(level) = way.last_mut() {
        let Some(folder) = &level.folder else { return Err(Errno::ESTALE.into()) };
        if let Some(name) = level.inside.pop() {
            match super::open(folder, &name) {
                Ok(inner) => way.push(Level::new(inner)?),
                // Replaced since it was visited, or something is mounted there.
                Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::EBUSY) => {}
                Err(errno) => return Err(errno.into()),
            }
            if let Some(far) = way.len().checked_sub(OPEN + 1) {
                way[far].folder = None;
            }
        } else if !level.is_read {
            level.read(&mut visit)?;
        } else if let Some(Level { folder: Some(done), .. }) = way.pop()
            && let Some(above) = way.last_mut()
        {
            above.open_again(&done)?;
        }
    }
    Ok(())
}

/// A folder on the way down.
struct Level {
    /// `None` while the walk is far below.
    folder: Option<OwnedFd>,
    /// Device and inode.
    id: (u64, u64),
    /// Folders of the last batch that are still to be entered.
    inside: Vec<CString>,
    /// Where the next batch begins.
    position: u64,
    is_read: bool,
}

impl Level {
    fn new(folder: OwnedFd) -> io::Result<Self> {
        let id = id(&folder)?;
        Ok(Self { folder: Some(folder), id, inside: Vec::new(), position: 0, is_read: false })
    }

    /// Visits the next entries.
    fn read(&mut self, visit: &mut impl FnMut(&OwnedFd, &CStr) -> io::Result<bool>) -> io::Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        let mut buffer = [MaybeUninit::uninit(); BATCH];
        let mut entries = RawDir::new(folder, &mut buffer);
        while let Some(entry) = entries.next() {
            let entry = entry?;
            self.position = entry.next_entry_cookie();
            let name = entry.file_name();
            if !matches!(name.to_bytes(), b"." | b"..") && visit(folder, name)? {
                self.inside.push(name.to_owned());
            }
            if entries.is_buffer_empty() {
                return Ok(());
            }
        }
        self.is_read = true;
        Ok(())
    }

    /// Goes on here after a folder in it is done.
    fn open_again(&mut self, inner: &OwnedFd) -> io::Result<()> {
        if self.folder.is_some() {
            return Ok(());
        }
        let folder = openat(inner, "..", FOLDER, Mode::empty())?;
        if id(&folder)? != self.id {
            return Err(Errno::ESTALE.into());
        }
        seek(&folder, SeekFrom::Start(self.position))?;
        self.folder = Some(folder);
        Ok(())
    }
}

fn id(folder: &OwnedFd) -> nix::Result<(u64, u64)> {
    super::status(folder).map(|stat| (stat.st_dev, stat.st_ino))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn is_folder(folder: &OwnedFd, name: &CStr) -> io::Result<bool> {
        let stat = nix::sys::stat::fstatat(folder, name, nix::fcntl::AtFlags::AT_SYMLINK_NOFOLLOW)?;
        Ok(stat.st_mode & libc::S_IFMT == libc::S_IFDIR)
    }

    fn names(root: &Path) -> Vec<String> {
        let mut found = Vec::new();
        let visit = |folder: &OwnedFd, name: &CStr| {
            found.push(name.to_str().unwrap().to_owned());
            is_folder(folder, name)
        };
        walk(root, visit).unwrap();
        found.sort();
        found
    }

    #[test]
    fn everything_is_visited_once_however_deep_and_wide() {
        let dir = tempfile::tempdir().unwrap();
        let mut expected = Vec::new();
        // Each level has several batches of neighbours, and there are more levels than stay open.
        let mut folder = dir.path().to_owned();
        for level in 0..2 * OPEN {
            for file in 0..40 {
                let name = format!("{level}-{file}");
                if file % 2 == 0 { fs::create_dir(folder.join(&name)) } else { fs::write(folder.join(&name), "") }
                    .unwrap();
                expected.push(name);
            }
            folder = folder.join(format!("{level}-20"));
        }
        std::os::unix::fs::symlink("/", folder.join("link")).unwrap();
        expected.push("link".to_owned());
        expected.sort();
        assert_eq!(names(dir.path()), expected);
    }

    #[test]
    fn a_folder_that_moves_away_ends_the_walk() {
        let dir = tempfile::tempdir().unwrap();
        let (root, away) = (dir.path().join("root"), dir.path().join("away"));
        let mut folder = root.clone();
        (0..=OPEN + 1).for_each(|_| folder.push("d"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("last"), "").unwrap();
        let visit = |folder: &OwnedFd, name: &CStr| {
            if name == c"last" {
                fs::rename(root.join("d/d"), &away)?;
            }
            is_folder(folder, name)
        };
        let error = walk(&root, visit).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ESTALE));
    }
}
