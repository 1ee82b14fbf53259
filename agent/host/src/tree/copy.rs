//! Copies a folder with its owners, modes, times, hard links and extended attributes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::CStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, SFlag, mknod};
use rustix::fs::{
    AtFlags, CWD, Timespec, Timestamps, XattrFlags, lgetxattr, llistxattr, llistxattr_query, lsetxattr, utimensat,
};

/// The kernel's limit for an attribute's value.
const XATTR_MAX: usize = 64 << 10;

/// Copies the content and the attributes of `source` to the empty folder `target`. Links are not followed.
///
/// Neither tree may change meanwhile. `PATH_MAX` bounds the depth.
///
/// # Errors
/// The file system's error; `target` is then incomplete.
pub fn copy(source: &Path, target: &Path) -> io::Result<()> {
    let mut first_names: HashMap<(u64, u64), PathBuf> = HashMap::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(folder) = pending.pop() {
        for entry in fs::read_dir(source.join(&folder))? {
            let entry = entry?;
            let (name, metadata) = (folder.join(entry.file_name()), entry.metadata()?);
            let to = target.join(&name);
            if metadata.is_dir() {
                fs::create_dir(to)?;
                pending.push(name);
                continue;
            }
            if metadata.nlink() > 1 {
                match first_names.entry((metadata.dev(), metadata.ino())) {
                    Entry::Occupied(first) => {
                        fs::hard_link(first.get(), to)?;
                        continue;
                    }
                    Entry::Vacant(free) => drop(free.insert(to.clone())),
                }
            }
            copy_content(&entry.path(), &to, &metadata)?;
            copy_attributes(&entry.path(), &to)?;
        }
        // Last, because new entries change the folder's time.
        copy_attributes(&source.join(&folder), &target.join(&folder))?;
    }
    Ok(())
}

fn copy_content(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    if metadata.is_symlink() {
        symlink(fs::read_link(from)?, to)
    } else if metadata.is_file() {
        io::copy(&mut fs::File::open(from)?, &mut fs::File::create_new(to)?).map(drop)
    } else {
        Ok(mknod(to, SFlag::from_bits_truncate(metadata.mode() & libc::S_IFMT), Mode::empty(), metadata.rdev())?)
    }
}

fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(from)?;
    // First: a change of owner clears the set-user-ID bit and file capabilities.
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        fs::set_permissions(to, PermissionsExt::from_mode(metadata.mode() & 0o7777))?;
    }
    match copy_xattrs(from, to) {
        Err(rustix::io::Errno::OPNOTSUPP) => {}
        copied => copied?,
    }
    let times = Timestamps {
        last_access: Timespec { tv_sec: metadata.atime(), tv_nsec: metadata.atime_nsec() },
        last_modification: Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() },
    };
    Ok(utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn copy_xattrs(from: &Path, to: &Path) -> rustix::io::Result<()> {
    let mut names = vec![0; llistxattr_query(from)?];
    if names.is_empty() {
        return Ok(());
    }
    let length = llistxattr(from, &mut names[..])?;
    let mut value = vec![0; XATTR_MAX];
    let names =
        names[..length].split_inclusive(|byte| *byte == 0).filter_map(|name| CStr::from_bytes_with_nul(name).ok());
    // The label is that of the target's place.
    for name in names.filter(|name| *name != c"security.selinux") {
        let length = lgetxattr(from, name, &mut value[..])?;
        lsetxattr(to, name, &value[..length], XattrFlags::empty())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_has_the_same_entries_and_attributes() {
        let dir = tempfile::tempdir().unwrap();
        let (source, target) = (dir.path().join("source"), dir.path().join("target"));
        fs::create_dir_all(source.join("inner")).unwrap();
        fs::create_dir(&target).unwrap();
        fs::write(source.join("inner/file"), "text").unwrap();
        fs::hard_link(source.join("inner/file"), source.join("same")).unwrap();
        symlink("/absent", source.join("link")).unwrap();
        nix::unistd::mkfifo(&source.join("pipe"), Mode::S_IRUSR).unwrap();
        lsetxattr(source.join("same"), c"user.note", b"kept", XattrFlags::empty()).unwrap();
        for (name, mode) in [("", 0o1770), ("inner", 0o2750), ("same", 0o4711)] {
            lchown(source.join(name), Some(70), Some(71)).unwrap();
            fs::set_permissions(source.join(name), PermissionsExt::from_mode(mode)).unwrap();
            fs::File::open(source.join(name)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        copy(&source, &target).unwrap();
        for name in ["", "inner", "inner/file", "same", "link", "pipe"] {
            let facts = |root: &Path| {
                let data = fs::symlink_metadata(root.join(name)).unwrap();
                (data.mode(), data.uid(), data.gid(), data.nlink(), data.modified().unwrap())
            };
            assert_eq!(facts(&target), facts(&source), "{name}");
        }
        assert_eq!(fs::read(target.join("same")).unwrap(), b"text");
        let mut note = [0; 4];
        lgetxattr(target.join("same"), c"user.note", &mut note[..]).unwrap();
        assert_eq!(&note, b"kept");
    }
}
