//! Files that must be whole or not there: written beside, then renamed. And changes of folders.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use coracle_tasks::disk;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use nix::sys::statvfs::Statvfs;
use tokio::io::unix::AsyncFd;

/// Writes a file of this mode by rename, synced with its folder: after a power cut it is the old one or the new one.
/// The folder is made when missing.
///
/// # Errors
/// What the file system says.
pub fn write_durably(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    put(path, bytes, mode, true)
}

/// The same without the wait for the disk: for what a power cut may take, but a crash of ours may not tear.
///
/// # Errors
/// What the file system says.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    put(path, bytes, mode, false)
}

/// Makes a folder that root alone enters, or closes it to everybody else.
///
/// # Errors
/// What the file system says.
pub fn private_folder(path: &Path) -> io::Result<()> {
    create_folders(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o700))
}

/// Makes a folder and its missing parents.
///
/// # Errors
/// As [`check_way`], or what the file system says.
pub fn create_folders(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path).or_else(|error| check_way(path).and(Err(error)))
}

/// Checks that the part of a folder's path that exists is a directory.
///
/// # Errors
/// It is a file, or a link to a disk that is not mounted. The kernel only says "File exists" about either.
pub fn check_way(path: &Path) -> io::Result<()> {
    let existing = path.ancestors().find(|part| part.symlink_metadata().is_ok());
    let Some(obstacle) = existing.filter(|part| !part.is_dir()) else { return Ok(()) };
    let message = match obstacle.read_link() {
        Ok(target) => format!("{} is a link to {}: expected a directory there", obstacle.display(), target.display()),
        Err(_) => format!("{} is a file: expected a directory", obstacle.display()),
    };
    Err(io::Error::new(io::ErrorKind::NotADirectory, message))
}

/// Makes a path absolute and resolves each `..`, because the path of a volume must not contain one. A link is resolved only if
/// `..` follows it.
///
/// # Errors
/// The path is empty, or `..` follows something that is not a directory. Other commands could not use such a path.
pub fn plain_path(path: &Path) -> io::Result<PathBuf> {
    let mut plain = PathBuf::new();
    for part in std::path::absolute(path)?.components() {
        if part != Component::ParentDir {
            plain.push(part);
            continue;
        }
        if !plain.is_dir() {
            let message = format!("{} is followed by \"..\": expected an existing directory", plain.display());
            return Err(io::Error::new(io::ErrorKind::NotADirectory, message));
        }
        if plain.is_symlink() {
            plain = plain.canonicalize()?;
        }
        plain.pop();
    }
    Ok(plain)
}

/// The unit of a file system's block counts, in bytes.
#[must_use]
#[allow(clippy::useless_conversion, reason = "the field has 32 bits on armv7")]
pub fn block_size(disk: &Statvfs) -> u64 {
    disk.fragment_size().into()
}

/// A descriptor that is readable after these events in a folder.
///
/// # Errors
/// What inotify(7) says.
pub fn watch(folder: &Path, events: AddWatchFlags) -> io::Result<AsyncFd<OwnedFd>> {
    let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    inotify.add_watch(folder, events)?;
    #[allow(deprecated, reason = "an OwnedFd keeps its descriptor; the safe constructor is not out yet")]
    AsyncFd::new(OwnedFd::from(inotify))
}

/// Waits for events of a [`watch`] and discards them.
///
/// # Errors
/// The runtime is shutting down.
pub async fn changed(watch: &AsyncFd<OwnedFd>) -> io::Result<()> {
    let mut ready = watch.readable().await?;
    while nix::unistd::read(ready.get_inner(), &mut [0; 4096]).is_ok_and(|read| read > 0) {}
    ready.clear_ready();
    Ok(())
}

fn put(path: &Path, bytes: &[u8], mode: u32, sync: bool) -> io::Result<()> {
    let folder = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(folder)?;
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".tmp");
    let temporary = folder.join(name);
    // A left-over may have another mode.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    file.write_all(bytes)?;
    if sync {
        disk::sync(&file)?;
    }
    fs::rename(&temporary, path)?;
    if sync { disk::sync(&File::open(folder)?) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_in_the_way_of_a_folder_is_named() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        std::os::unix::fs::symlink("/unmounted/disk", dir.path().join("link")).unwrap();
        for (path, cause) in [
            ("file/a", "/file is a file"),
            ("link", "/link is a link to /unmounted/disk"),
            ("link/a/b", "/link is a link"),
        ] {
            let error = private_folder(&dir.path().join(path)).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn a_file_is_replaced_whole_with_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/secret");
        write_durably(&path, b"one", 0o600).unwrap();
        fs::write(dir.path().join("a/secret.tmp"), b"left over").unwrap();
        write_durably(&path, b"two", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }
}
