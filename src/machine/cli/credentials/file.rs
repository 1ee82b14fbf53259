//! A user's kubeconfig on disk: found without trusting other users, locked as kubectl locks it, and replaced atomically.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use coracle_common::files::write_durably;
use nix::fcntl::OFlag;

const MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;
/// The kernel's limit for one path.
const LINKS_MAX: usize = 40;

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{} belongs to another user (ID {owner}), who could redirect or read the credential; run sudo as that user, or name another file", .path.display())]
    Foreign { path: PathBuf, owner: u32 },
    #[error("{} is not a regular file; name a kubeconfig", .0.display())]
    NotRegular(PathBuf),
    #[error("{} exists, so another program is changing the kubeconfig; if none is, remove that file", .0.display())]
    Locked(PathBuf),
    #[error("the user with ID {user} may not {action} {}; correct its owner and mode, or name another file", .path.display())]
    Denied { user: u32, action: &'static str, path: PathBuf },
    #[error("failed to {action} {}", .path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
}

/// A kubeconfig that no cooperating program changes until this is dropped.
pub struct LockedFile {
    /// Without links.
    path: PathBuf,
    /// None if the file does not exist yet.
    content: Option<Vec<u8>>,
}

impl LockedFile {
    /// Creates the missing directories of `path`.
    pub fn open(path: &Path) -> Result<LockedFile, FileError> {
        let path = resolve(path)?;
        let lock = beside(&path, ".lock");
        match File::options().write(true).create_new(true).mode(MODE).open(&lock) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Err(FileError::Locked(lock)),
            created => created.map_err(failed("create", &lock))?,
        };
        let mut file = LockedFile { path, content: None };
        file.content = read(&file.path)?;
        Ok(file)
    }

    pub fn content(&self) -> &[u8] {
        self.content.as_deref().unwrap_or_default()
    }

    /// Returns the path of the backup, if the file existed.
    pub fn replace(&self, content: &[u8]) -> Result<Option<PathBuf>, FileError> {
        let backup = self.content.is_some().then(|| beside(&self.path, ".coracle-backup"));
        if let Some(backup) = &backup {
            write_durably(backup, self.content(), MODE).map_err(failed("write", backup))?;
        }
        self.replace_without_backup(content).map(|()| backup)
    }

    /// For changes that Coracle undoes itself. A backup would outlast them, with their credential.
    pub fn replace_without_backup(&self, content: &[u8]) -> Result<(), FileError> {
        // A direct write would stage the content in `config.tmp`, which may be a file of the user.
        let staged = beside(&self.path, ".coracle-new");
        write_durably(&staged, content, MODE).map_err(failed("write", &staged))?;
        if let Err(error) = fs::rename(&staged, &self.path) {
            let _ = fs::remove_file(&staged);
            return Err(failed("replace", &self.path)(error));
        }
        // The file is in place, so a failure here must not make the caller revoke its credential.
        let _ = File::open(self.path.parent().unwrap_or(&self.path)).and_then(|directory| directory.sync_all());
        Ok(())
    }

    pub fn exists(&self) -> bool {
        self.content.is_some()
    }

    pub fn delete(&self) -> Result<(), FileError> {
        fs::remove_file(&self.path).map_err(failed("remove", &self.path))
    }

    /// Closes a file whose content stays to other users.
    pub fn restrict(&self) -> Result<(), FileError> {
        fs::set_permissions(&self.path, Permissions::from_mode(MODE)).map_err(failed("change the mode of", &self.path))
    }
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(beside(&self.path, ".lock"));
    }
}

/// Whether all that exists of `path` belongs to root, and only root may create the rest.
pub fn is_only_for_root(path: &Path) -> bool {
    let existing: Vec<Metadata> = path.ancestors().filter_map(|part| part.symlink_metadata().ok()).collect();
    let directory = existing.iter().find(|part| part.is_dir());
    existing.iter().all(|part| part.uid() == 0) && directory.is_some_and(|directory| directory.mode() & 0o022 == 0)
}

/// Follows the links of an absolute path. Each directory and link on the way must belong to this user or to root.
fn resolve(path: &Path) -> Result<PathBuf, FileError> {
    let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let mut pending = reversed(path);
    let mut resolved = PathBuf::new();
    let mut links = 0;
    while let Some(name) = pending.pop() {
        let next = resolved.join(name);
        match next.symlink_metadata() {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed("read", &next)(error)),
            Err(_) if pending.is_empty() => {}
            Err(_) => DirBuilder::new().mode(DIRECTORY_MODE).create(&next).map_err(failed("create", &next))?,
            Ok(metadata) if metadata.is_symlink() => {
                check_owner(&next, &metadata)?;
                links += 1;
                if links > LINKS_MAX {
                    return Err(failed("resolve", path)(nix::errno::Errno::ELOOP.into()));
                }
                pending.extend(reversed(&next.read_link().map_err(failed("read", &next))?));
                continue;
            }
            Ok(metadata) if pending.is_empty() && !metadata.is_file() => return Err(FileError::NotRegular(next)),
            Ok(metadata) => check_owner(&next, &metadata)?,
        }
        resolved = next;
    }
    Ok(resolved)
}

fn check_owner(path: &Path, metadata: &Metadata) -> Result<(), FileError> {
    let owner = metadata.uid();
    if owner == 0 || owner == nix::unistd::geteuid().as_raw() {
        return Ok(());
    }
    Err(FileError::Foreign { path: path.to_owned(), owner })
}

/// In a shared directory, another user may have created the file since it was resolved.
fn read(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let mut file = match File::options().read(true).custom_flags(flags.bits()).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(failed("read", path))?,
    };
    check_owner(path, &file.metadata().map_err(failed("read", path))?)?;
    let mut content = Vec::new();
    file.read_to_end(&mut content).map_err(failed("read", path))?;
    Ok(Some(content))
}

fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError + use<> {
    let path = path.to_owned();
    move |source| match source.kind() {
        ErrorKind::PermissionDenied => FileError::Denied { user: nix::unistd::geteuid().as_raw(), action, path },
        _ => FileError::Io { action, path, source },
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().mode() & 0o777
    }

    #[test]
    fn a_link_stays_and_its_target_is_replaced_with_a_backup() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("config");
        let target = dir.path().join("dotfiles/kube");
        symlink("dotfiles/kube", &link).unwrap();
        assert_eq!(LockedFile::open(&link).unwrap().replace(b"one").unwrap(), None);
        fs::write(beside(&target, ".tmp"), "the user's").unwrap();
        let backup = LockedFile::open(&link).unwrap().replace(b"two").unwrap().unwrap();
        assert!(link.is_symlink());
        assert_eq!([&target, &backup].map(|path| fs::read_to_string(path).unwrap()), ["two", "one"]);
        assert_eq!([mode(target.parent().unwrap()), mode(&target), mode(&backup)], [0o700, 0o600, 0o600]);
        assert_eq!(target.parent().unwrap().read_dir().unwrap().count(), 3);
    }

    #[test]
    fn a_locked_file_a_directory_and_a_loop_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        let first = LockedFile::open(&path).unwrap();
        assert!(matches!(LockedFile::open(&path), Err(FileError::Locked(_))));
        assert!(beside(&path, ".lock").exists(), "the refusal must leave the lock of the other");
        drop(first);
        assert!(matches!(LockedFile::open(dir.path()), Err(FileError::NotRegular(_))));
        symlink("config", &path).unwrap();
        assert!(matches!(LockedFile::open(&path), Err(FileError::Io { action: "resolve", .. })));
    }
}
