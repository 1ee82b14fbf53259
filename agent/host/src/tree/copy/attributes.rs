//! Makes the owner, mode, times and extended attributes of one entry equal to another's.

use std::ffi::{CStr, CString, OsStr};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, Stat, Timespec, Timestamps, XattrFlags, chmod, lgetxattr, llistxattr,
    llistxattr_query, lremovexattr, lsetxattr, utimensat,
};
use rustix::io::Errno;

use super::{Entry, by_descriptor, kind, open, status};

/// The kernel's limit for an attribute's value.
pub(super) const XATTR_MAX: usize = 64 << 10;
/// Bytes of all extended attributes of one entry.
pub(super) const XATTRS_MAX: usize = 16 << 20;

/// What a copy keeps of an entry besides its content.
#[derive(Debug)]
pub(super) struct Attributes {
    /// With the type.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub times: Timestamps,
    pub xattrs: Vec<(CString, Vec<u8>)>,
}

impl Attributes {
    pub fn read(folder: &OwnedFd, name: &CStr, stat: &Stat) -> io::Result<Self> {
        let (path, mut xattrs, mut size) = (path(folder, name), Vec::new(), 0);
        let listed = list(&path)?;
        let mut value = if listed.is_empty() { Vec::new() } else { vec![0; XATTR_MAX] };
        for name in names(&listed) {
            let length = lgetxattr(&path, name, &mut value[..])?;
            size += length + name.count_bytes();
            if size > XATTRS_MAX {
                return Err(io::Error::other(format!("its extended attributes exceed {} MiB", XATTRS_MAX >> 20)));
            }
            xattrs.push((name.to_owned(), value[..length].to_vec()));
        }
        // They were read by name, and another entry's may not suit this one's type.
        let is_plain = matches!(kind(stat), FileType::RegularFile | FileType::Directory);
        let is_misplaced = |(name, _): &(CString, Vec<u8>)| !is_plain && name.to_bytes().starts_with(b"user.");
        if !xattrs.is_empty()
            && (xattrs.iter().any(is_misplaced) || status(folder, name)?.is_none_or(|now| now.st_ino != stat.st_ino))
        {
            return Err(Errno::STALE.into());
        }
        Ok(Self { mode: stat.st_mode, uid: stat.st_uid, gid: stat.st_gid, times: times(stat), xattrs })
    }

    /// The entry must have the type of `mode`. Unless `is_strict`, extended attributes that it cannot store are left out.
    pub fn apply(&self, folder: &OwnedFd, name: &CStr, is_strict: bool) -> io::Result<()> {
        let path = path(folder, name);
        // First: a change of owner clears the set-user-ID bit and file capabilities.
        std::os::unix::fs::lchown(&path, Some(self.uid), Some(self.gid))?;
        match self.apply_xattrs(&path) {
            Err(Errno::OPNOTSUPP) if !is_strict => {}
            applied => applied?,
        }
        if FileType::from_raw_mode(self.mode) != FileType::Symlink {
            // A change by name would follow a link that has taken the entry's place.
            let place = open(folder, name, OFlags::PATH | OFlags::CLOEXEC)?;
            chmod(by_descriptor(&place), Mode::from_raw_mode(self.mode & 0o7777))?;
        }
        Ok(utimensat(folder, name, &self.times, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn apply_xattrs(&self, path: &Path) -> rustix::io::Result<()> {
        // From an earlier pass, or an inherited access control list.
        for name in names(&list(path)?) {
            lremovexattr(path, name)?;
        }
        let mut own = self.xattrs.iter().filter(|(name, _)| !is_of_place(name.to_bytes()));
        own.try_for_each(|(name, value)| lsetxattr(path, name, value, XattrFlags::empty()))
    }
}

pub(super) fn copy(entry: Entry<'_>, stat: &Stat, is_strict: bool, first_id: u32) -> io::Result<()> {
    let found = Attributes::read(entry.from, entry.name, stat)?;
    let [uid, gid] = [found.uid, found.gid].map(|id| id.checked_sub(first_id).unwrap_or(id));
    Attributes { uid, gid, ..found }.apply(entry.to, entry.name, is_strict)
}

pub(super) fn copy_times(entry: Entry<'_>, stat: &Stat) -> io::Result<()> {
    Ok(utimensat(entry.to, entry.name, &times(stat), AtFlags::SYMLINK_NOFOLLOW)?)
}

fn times(stat: &Stat) -> Timestamps {
    Timestamps {
        last_access: Timespec { tv_sec: stat.st_atime, tv_nsec: stat.st_atime_nsec as _ },
        last_modification: Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec as _ },
    }
}

fn path(folder: &OwnedFd, name: &CStr) -> PathBuf {
    by_descriptor(folder).join(OsStr::from_bytes(name.to_bytes()))
}

fn list(path: &Path) -> rustix::io::Result<Vec<u8>> {
    let mut names = match llistxattr_query(path) {
        Ok(0) | Err(Errno::OPNOTSUPP) => return Ok(Vec::new()),
        length => vec![0; length?],
    };
    let length = llistxattr(path, &mut names[..])?;
    names.truncate(length);
    Ok(names)
}

fn names(list: &[u8]) -> impl Iterator<Item = &CStr> {
    let all = list.split_inclusive(|byte| *byte == 0);
    all.filter(|name| !is_of_place(name)).filter_map(|name| CStr::from_bytes_with_nul(name).ok())
}

/// The label, the quota and the file system's own attributes are those of the target's place.
fn is_of_place(name: &[u8]) -> bool {
    const OF_PLACE: [&[u8]; 4] = [b"security.selinux", b"trusted.coracle.", b"trusted.SGI_ACL_", b"btrfs."];
    OF_PLACE.iter().any(|prefix| name.starts_with(prefix))
}
