//! Applies a pass of a [`Sender`](super::Sender) to a folder, and reads each written file back to verify it.
//!
//! The sender is untrusted: whatever it names is reached through descriptors, and no link is followed.

use std::collections::HashSet;
use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FallocateFlags, FileType, Mode, OFlags, fallocate};

use super::attributes::Attributes;
use super::wire::{self, Record, WINDOW, is_name, malformed};
use super::{CopyError, FOLDER, Meter, Progress, check_depth, kind, link, names, open, remove, status};

struct Pass<'a> {
    root: &'a OwnedFd,
    input: &'a mut dyn Read,
    meter: Meter<'a>,
    progress: Progress,
    path: PathBuf,
    keys: RandomState,
}

/// Reads one pass. Nothing else may write to `target`, and it is not synced.
///
/// # Errors
/// The error of the file system, the input or the meter, or a file differs from what was sent.
pub fn receive(target: &Path, input: &mut dyn Read, meter: Meter<'_>) -> Result<(), CopyError> {
    let root = rustix::fs::openat(CWD, target, FOLDER, Mode::empty());
    let root = root.map_err(|error| CopyError { path: PathBuf::new(), source: error.into() })?;
    let (progress, path, keys) = (Progress::default(), PathBuf::new(), RandomState::new());
    let mut pass = Pass { root: &root, input, meter, progress, path, keys };
    pass.folder(&root, 0).map_err(|source| CopyError { path: pass.path, source })
}

impl Pass<'_> {
    fn folder(&mut self, folder: &OwnedFd, depth: usize) -> io::Result<()> {
        check_depth(depth)?;
        let mut named = HashSet::new();
        let attributes = loop {
            let record = Record::read(self.input)?;
            let name = match record {
                Record::Leave(attributes) => break attributes,
                Record::Clear(_) | Record::Data(..) | Record::End(..) => return Err(malformed()),
                Record::Enter(ref name)
                | Record::Keep(ref name)
                | Record::Link(ref name, _)
                | Record::File { ref name, .. }
                | Record::Other { ref name, .. } => name.clone(),
            };
            named.insert(self.keys.hash_one(&name));
            self.path.push(OsStr::from_bytes(name.to_bytes()));
            self.progress.entries += 1;
            (self.meter)(self.progress)?;
            self.entry(folder, &name, record, depth)?;
            self.path.pop();
        };
        for name in names(folder)? {
            let name = name?;
            if !named.contains(&self.keys.hash_one(&name)) {
                remove(folder, &name)?;
            }
        }
        apply(&attributes, folder, c".", FileType::Directory)
    }

    fn entry(&mut self, folder: &OwnedFd, name: &CStr, record: Record, depth: usize) -> io::Result<()> {
        let found = status(folder, name)?.as_ref().map(kind);
        match record {
            Record::Enter(_) => {
                if found != Some(FileType::Directory) {
                    remove(folder, name)?;
                    rustix::fs::mkdirat(folder, name, Mode::RWXU)?;
                }
                self.folder(&open(folder, name, FOLDER)?, depth + 1)
            }
            Record::Keep(_) if found.is_some() => Ok(()),
            Record::File { size, is_update, .. } if !is_update || found == Some(FileType::RegularFile) => {
                if !is_update && found.is_some() {
                    remove(folder, name)?;
                }
                let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NOATIME | OFlags::CLOEXEC;
                let file = File::from(rustix::fs::openat(folder, name, flags, Mode::RUSR | Mode::WUSR)?);
                apply(&self.content(&file, size)?, folder, name, FileType::RegularFile)
            }
            Record::Link(_, first) if first.split(|byte| *byte == b'/').all(is_name) => {
                remove(folder, name)?;
                link(self.root, Path::new(OsStr::from_bytes(&first)), folder, name)
            }
            Record::Other { target, device, attributes, .. } => {
                remove(folder, name)?;
                match FileType::from_raw_mode(attributes.mode) {
                    FileType::Symlink => rustix::fs::symlinkat(&target[..], folder, name)?,
                    other => rustix::fs::mknodat(folder, name, other, Mode::empty(), device)?,
                }
                attributes.apply(folder, name, true)
            }
            _ => Err(malformed()),
        }
    }

    fn content(&mut self, file: &File, size: u64) -> io::Result<Attributes> {
        file.set_len(size)?;
        loop {
            match Record::read(self.input)? {
                Record::Clear(offset) => {
                    fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, WINDOW as u64)?;
                }
                Record::Data(offset, data) if offset.saturating_add(data.len() as u64) <= size => {
                    file.write_all_at(&data, offset)?;
                    self.progress.written += data.len() as u64;
                    (self.meter)(self.progress)?;
                }
                Record::End(digest, attributes) => {
                    let is_equal = wire::windows(file, size, &mut |_, _, _| (self.meter)(self.progress))? == digest;
                    return if is_equal { Ok(attributes) } else { Err(io::Error::other("it differs from its source")) };
                }
                _ => return Err(malformed()),
            }
        }
    }
}

fn apply(attributes: &Attributes, folder: &OwnedFd, name: &CStr, kind: FileType) -> io::Result<()> {
    if FileType::from_raw_mode(attributes.mode) != kind {
        return Err(malformed());
    }
    attributes.apply(folder, name, true)
}
