//! Copies a folder with its owners, modes, times, holes, hard links and extended attributes, and brings such a copy up to date.
//!
//! The source is untrusted: it is reached through descriptors only, and neither links nor mounts are followed. Another writer in the
//! target can spoil the copy, but cannot lead it elsewhere. `send` and `receive` do the same between two machines, `survey` compares
//! folders, and `resting` finds what a copy may leave out.

mod attributes;
mod content;
mod receive;
mod resting;
mod send;
mod settled;
mod survey;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, Stat};
use rustix::io::Errno;

pub use self::receive::receive;
pub use self::resting::{RestingPart, resting_parts};
pub use self::send::Sender;
use self::settled::Settled;
pub use self::survey::{Survey, digest, survey};

/// Levels of folders. Each takes three descriptors and some stack.
const DEPTH_MAX: usize = 256;
/// Bytes of memory for the first names of files that have several.
const LINKS_SIZE_MAX: usize = 64 << 20;
/// Bytes that take about as long to copy as an empty file.
const ENTRY_WEIGHT: u64 = 32 << 10;
const FOLDER: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// The work of a pass so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub entries: u64,
    /// Bytes that were compared, copied or shared by a reflink.
    pub read: u64,
    /// Bytes that took room in the target.
    pub written: u64,
}

/// Called before each entry and each block. Its error ends the pass.
pub type Meter<'a> = &'a mut dyn FnMut(Progress) -> io::Result<()>;

/// Why a pass has ended. The target is incomplete.
#[derive(Debug, thiserror::Error)]
#[error("copy {path:?}: {source}")]
pub struct CopyError {
    /// Below the source.
    pub path: PathBuf,
    pub source: io::Error,
}

/// A copy that is made in several passes.
pub struct Copier {
    source: OwnedFd,
    target: OwnedFd,
    settled: Settled,
    /// Extended attributes that the target's file system cannot store are an error.
    is_strict: bool,
    /// The user and group ID in the source that becomes 0 in the target.
    first_id: u32,
    resting: Vec<RestingPart>,
    /// Those of `resting` that the latest pass has left out.
    left_out: Vec<RestingPart>,
}

struct Pass<'a> {
    root: &'a OwnedFd,
    settled: &'a mut Settled,
    resting: &'a [RestingPart],
    left_out: &'a mut Vec<RestingPart>,
    /// The inodes of the parts that the previous pass has left out.
    uncopied: HashSet<u64>,
    is_strict: bool,
    first_id: u32,
    /// The source may change meanwhile.
    is_live: bool,
    meter: Meter<'a>,
    progress: Progress,
    /// Of the current entry.
    path: PathBuf,
    links: Links,
    buffers: content::Buffers,
}

/// The files with several names that a pass has met.
#[derive(Default)]
struct Links {
    /// For the device and inode: the first name, and the inode of its copy.
    known: HashMap<(u64, u64), (PathBuf, u64)>,
    size: usize,
}

/// One name in the source and in the target.
#[derive(Clone, Copy)]
struct Entry<'a> {
    from: &'a OwnedFd,
    to: &'a OwnedFd,
    name: &'a CStr,
}

/// Copies the content and the attributes of `source`, which must not change meanwhile, to the empty folder `target`.
///
/// # Errors
/// The file system's error; `target` is then incomplete.
pub fn copy(source: &Path, target: &Path) -> io::Result<()> {
    copy_unmapped(source, target, 0)
}

/// As [`copy`], for a source that belongs to a user namespace whose root is `first_id`. The copy has that namespace's own IDs.
///
/// # Errors
/// Those of [`copy`].
pub fn copy_unmapped(source: &Path, target: &Path, first_id: u32) -> io::Result<()> {
    let mut copier = Copier { is_strict: false, first_id, ..Copier::new(source, target)? };
    copier.finish(&mut |_| Ok(())).map(drop).map_err(|error| io::Error::new(error.source.kind(), error))
}

impl Progress {
    /// A measure of the time that this takes, in bytes.
    pub fn weight(&self) -> u64 {
        self.read.saturating_add(self.entries * ENTRY_WEIGHT)
    }
}

impl Copier {
    /// # Errors
    /// One of the folders cannot be opened.
    pub fn new(source: &Path, target: &Path) -> io::Result<Self> {
        let open = |path| rustix::fs::openat(CWD, path, FOLDER, Mode::empty());
        Ok(Self {
            source: open(source)?,
            target: open(target)?,
            settled: Settled::default(),
            is_strict: true,
            first_id: 0,
            resting: Vec::new(),
            left_out: Vec::new(),
        })
    }

    /// Has the passes leave out those parts whose own entry is still as it was found. Returns the earlier list.
    pub fn leave_out(&mut self, parts: Vec<RestingPart>) -> Vec<RestingPart> {
        std::mem::replace(&mut self.resting, parts)
    }

    /// The parts for which the latest pass has put only a mount point into the target.
    pub fn left_out(&self) -> &[RestingPart] {
        &self.left_out
    }

    /// Writes the source's changes to its disk. The next [`Copier::copy_ahead`] then spares later passes the files that have
    /// not changed since shortly before this call.
    ///
    /// # Errors
    /// The file system's error.
    pub fn settle(&mut self) -> io::Result<()> {
        self.settled.sync(&self.source)
    }

    /// A pass while the source may change. Its result is not consistent.
    ///
    /// # Errors
    /// The file system's or the meter's error.
    pub fn copy_ahead(&mut self, meter: Meter<'_>) -> Result<Progress, CopyError> {
        self.pass(true, meter)
    }

    /// Makes the target equal to the source, which must not change meanwhile. It is not synced.
    ///
    /// # Errors
    /// The file system's or the meter's error. Its kind is `Interrupted` if a part that the previous pass left out has changed,
    /// because the caller can copy that part ahead instead of keeping the source still for so long.
    pub fn finish(&mut self, meter: Meter<'_>) -> Result<Progress, CopyError> {
        self.pass(false, meter)
    }

    fn pass(&mut self, is_live: bool, meter: Meter<'_>) -> Result<Progress, CopyError> {
        let uncopied = self.left_out.drain(..).map(|part| part.inode).collect();
        let mut pass = Pass {
            uncopied,
            resting: &self.resting,
            left_out: &mut self.left_out,
            root: &self.target,
            settled: &mut self.settled,
            is_strict: self.is_strict,
            first_id: self.first_id,
            is_live,
            meter,
            progress: Progress::default(),
            path: PathBuf::new(),
            links: Links::default(),
            buffers: content::Buffers::default(),
        };
        let result = pass.folder(Entry { from: &self.source, to: &self.target, name: c"." }, 0, false);
        let result = result.map(|()| pass.progress).map_err(|source| CopyError { path: pass.path, source });
        self.settled.end_pass();
        result
    }
}

impl Links {
    fn first(&self, file: &Stat) -> Option<&(PathBuf, u64)> {
        self.known.get(&(file.st_dev, file.st_ino))
    }

    fn insert(&mut self, file: &Stat, path: &Path, copy: u64) -> io::Result<()> {
        if file.st_nlink > 1 {
            self.size += 2 * size_of::<((u64, u64), (PathBuf, u64))>() + path.as_os_str().len();
            if self.size > LINKS_SIZE_MAX {
                return Err(io::Error::other(format!("more than {} files have several names", self.known.len())));
            }
            self.known.insert((file.st_dev, file.st_ino), (path.to_owned(), copy));
        }
        Ok(())
    }
}

impl Pass<'_> {
    /// The folder must exist in the target. One that `is_new` there may have the inode of a removed copy.
    fn folder(&mut self, entry: Entry<'_>, depth: usize, is_new: bool) -> io::Result<()> {
        check_depth(depth)?;
        let from = open(entry.from, entry.name, FOLDER)?;
        let to = open(entry.to, entry.name, FOLDER)?;
        let (stat, copy) = (rustix::fs::fstat(&from)?, rustix::fs::fstat(&to)?.st_ino);
        let is_current = !is_new && self.settled.contains(&stat, copy);
        if !is_current {
            self.each_name(&to, &mut |_, name| match status(&from, name)? {
                Some(_) => Ok(()),
                None => remove(&to, name),
            })?;
        }
        self.each_name(&from, &mut |this, name| match this.entry(Entry { from: &from, to: &to, name }, depth) {
            Err(error) if this.is_live && is_race(&error) => Ok(()),
            result => result,
        })?;
        // Last, because new entries change the folder's time.
        let own = Entry { from: &from, to: &to, name: c"." };
        if is_current {
            attributes::copy_times(own, &stat)?;
        } else {
            match attributes::copy(own, &stat, self.is_strict, self.first_id) {
                Err(error) if self.is_live && is_race(&error) => return Ok(()),
                result => result?,
            }
        }
        self.settled.insert(&stat, copy);
        Ok(())
    }

    fn each_name(
        &mut self,
        folder: &OwnedFd,
        visit: &mut dyn FnMut(&mut Self, &CStr) -> io::Result<()>,
    ) -> io::Result<()> {
        let length = self.path.iter().count();
        for name in names(folder)? {
            let name = name?;
            self.path.push(OsStr::from_bytes(name.to_bytes()));
            (self.meter)(self.progress)?;
            visit(self, &name)?;
            // After an error that `visit` has ignored, the path is longer.
            while self.path.iter().count() > length && self.path.pop() {}
        }
        Ok(())
    }

    fn entry(&mut self, entry: Entry<'_>, depth: usize) -> io::Result<()> {
        self.progress.entries += 1;
        let Entry { from, to, name } = entry;
        let stat = status(from, name)?.ok_or(Errno::NOENT)?;
        let mut old = status(to, name)?;
        if let Some(part) = RestingPart::find(self.resting, &stat).filter(|part| part.path == self.path) {
            if old.is_none_or(|old| kind(&old) != kind(&stat)) {
                make_empty(to, name, kind(&stat))?;
            }
            self.left_out.push(part.clone());
            return Ok(());
        }
        if !self.is_live && self.uncopied.contains(&stat.st_ino) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        if kind(&stat) == FileType::Directory {
            let is_new = old.is_none_or(|old| kind(&old) != FileType::Directory);
            if is_new {
                remove(to, name)?;
                rustix::fs::mkdirat(to, name, Mode::RWXU)?;
            }
            return self.folder(entry, depth + 1, is_new);
        }
        if let Some((first, copy)) = self.links.first(&stat) {
            if old.is_none_or(|old| old.st_ino != *copy) {
                remove(to, name)?;
                link(self.root, first, to, name)?;
            }
            return Ok(());
        }
        if !old.is_some_and(|old| self.settled.contains(&stat, old.st_ino)) {
            // The other names of the copy may belong to another file by now.
            let can_update = |old: &Stat| [kind(old), kind(&stat)] == [FileType::RegularFile; 2] && old.st_nlink == 1;
            if old.is_some_and(|old| !can_update(&old)) {
                remove(to, name)?;
            }
            self.content(entry, &stat)?;
            attributes::copy(entry, &stat, self.is_strict, self.first_id)?;
            old = status(to, name)?;
        }
        let copy = old.ok_or(Errno::NOENT)?.st_ino;
        self.settled.insert(&stat, copy);
        self.links.insert(&stat, &self.path, copy)
    }

    fn content(&mut self, Entry { from, to, name }: Entry<'_>, stat: &Stat) -> io::Result<()> {
        match kind(stat) {
            FileType::RegularFile => {
                let source = open_source(from, name, stat)?;
                let target = open_target(to, name)?;
                let size = u64::try_from(stat.st_size).unwrap_or_default();
                self.buffers.copy(&source, &target, size, &mut self.progress, self.meter)
            }
            FileType::Symlink => Ok(rustix::fs::symlinkat(rustix::fs::readlinkat(from, name, Vec::new())?, to, name)?),
            other => Ok(rustix::fs::mknodat(to, name, other, Mode::empty(), stat.st_rdev)?),
        }
    }
}

/// Opens the regular file that `stat` describes.
fn open_source(folder: &OwnedFd, name: &CStr, stat: &Stat) -> io::Result<File> {
    // Opening a device that has taken the name could have effects.
    let place = open(folder, name, OFlags::PATH | OFlags::CLOEXEC)?;
    let found = rustix::fs::fstat(&place)?;
    if (kind(&found), found.st_dev, found.st_ino) != (kind(stat), stat.st_dev, stat.st_ino) {
        return Err(Errno::STALE.into());
    }
    // A lease must not block this, since its holder may be frozen.
    let flags = OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
    Ok(File::from(rustix::fs::openat(CWD, by_descriptor(&place), flags, Mode::empty())?))
}

/// Creates a regular file, or opens the one that has the name. A device in its place is never opened.
fn open_target(folder: &OwnedFd, name: &CStr) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::NOATIME | OFlags::CLOEXEC;
    match rustix::fs::openat(folder, name, flags | OFlags::CREATE | OFlags::EXCL, Mode::RUSR | Mode::WUSR) {
        Err(Errno::EXIST) => {}
        created => return Ok(created?.into()),
    }
    let place = open(folder, name, OFlags::PATH | OFlags::CLOEXEC)?;
    if kind(&rustix::fs::fstat(&place)?) != FileType::RegularFile {
        return Err(Errno::EXIST.into());
    }
    Ok(rustix::fs::openat(CWD, by_descriptor(&place), flags, Mode::empty())?.into())
}

fn check_depth(depth: usize) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
    }
    Ok(())
}

/// The names in a folder, without its own and its parent's.
fn names(folder: &OwnedFd) -> io::Result<impl Iterator<Item = io::Result<CString>> + use<>> {
    let all = Dir::read_from(folder)?.map(|listed| Ok(listed?.file_name().to_owned()));
    Ok(all.filter(|name| !name.as_ref().is_ok_and(|name| matches!(name.to_bytes(), b"." | b".."))))
}

/// Whether a change of the source explains the error. The entry is then left to the next pass.
fn is_race(error: &io::Error) -> bool {
    use libc::{EAGAIN, EINVAL, ELOOP, ENODATA, ENOENT, ENOTDIR, ENXIO, ERANGE, ESTALE};
    matches!(error.raw_os_error(), Some(ENOENT | ENOTDIR | ELOOP | EINVAL | ENODATA | ERANGE | EAGAIN | ENXIO | ESTALE))
}

fn kind(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

fn status(folder: &OwnedFd, name: &CStr) -> io::Result<Option<Stat>> {
    match super::status_at(folder, name) {
        Err(nix::errno::Errno::ENOENT) => Ok(None),
        found => Ok(Some(found?)),
    }
}

fn open(folder: &OwnedFd, name: &CStr, flags: OFlags) -> io::Result<OwnedFd> {
    match rustix::fs::openat2(folder, name, flags | OFlags::NOFOLLOW, Mode::empty(), ResolveFlags::NO_XDEV) {
        Err(Errno::XDEV) => Err(io::Error::other("another file system is mounted there")),
        opened => Ok(opened?),
    }
}

fn remove(folder: &OwnedFd, name: &CStr) -> io::Result<()> {
    match super::remove_at(folder, OsStr::from_bytes(name.to_bytes())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn make_empty(folder: &OwnedFd, name: &CStr, kind: FileType) -> io::Result<()> {
    remove(folder, name)?;
    match kind {
        FileType::Directory => Ok(rustix::fs::mkdirat(folder, name, Mode::RWXU)?),
        _ => Ok(rustix::fs::mknodat(folder, name, FileType::RegularFile, Mode::RUSR, 0)?),
    }
}

/// `first` may be longer than `PATH_MAX`, and a listing that changes may have had its folders replaced by links.
fn link(root: &OwnedFd, first: &Path, to: &OwnedFd, link: &CStr) -> io::Result<()> {
    let (mut folder, mut parts) = (root.try_clone()?, first.iter());
    let name = parts.next_back().unwrap_or_default();
    for part in parts {
        folder = rustix::fs::openat(&folder, part, FOLDER | OFlags::NOFOLLOW, Mode::empty())?;
    }
    Ok(rustix::fs::linkat(&folder, name, to, link, AtFlags::empty())?)
}

fn by_descriptor(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file)).into()
}
