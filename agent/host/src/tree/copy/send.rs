//! Sends a folder to another machine in passes, each with the changes since the last.

use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, SeekFrom, Stat, seek};
use rustix::io::Errno;

use super::attributes::Attributes;
use super::content::next_data;
use super::settled::Settled;
use super::wire::{self, Record, WINDOW};
use super::{CopyError, FOLDER, Links, Meter, Progress, check_depth, is_race, kind, names, open, open_source, status};

/// Windows whose hashes are remembered, in about 50 MiB. Files beyond them are sent whole when they change.
const WINDOWS_MAX: usize = 1 << 20;

/// The hashes of the windows that the receiver has of a file, by ascending offset.
type Windows = Vec<(u64, [u8; 16])>;
/// Those of the files of several windows, by the key of their path and their inode.
type Sent = HashMap<(u64, u64), Windows>;

/// The sending half of a copy. After an error the receiver's state is unknown, and it must not be used again.
pub struct Sender {
    source: OwnedFd,
    settled: Settled,
    keys: RandomState,
    sent: Sent,
}

struct Pass<'a> {
    sender: &'a mut Sender,
    output: &'a mut dyn Write,
    meter: Meter<'a>,
    is_live: bool,
    progress: Progress,
    path: PathBuf,
    links: Links,
    /// Becomes [`Sender::sent`].
    sent: Sent,
    remembered: usize,
}

/// An entry of which all that a change can take away has been read, so that a record is never begun in vain.
enum Opened {
    Folder(OwnedFd, Attributes),
    File(File, Attributes),
    Whole(Record),
}

impl Sender {
    /// # Errors
    /// The folder cannot be opened.
    pub fn new(source: &Path) -> io::Result<Self> {
        let source = rustix::fs::openat(CWD, source, FOLDER, Mode::empty())?;
        Ok(Self { source, settled: Settled::default(), keys: RandomState::new(), sent: Sent::new() })
    }

    /// Writes one pass. The copy is consistent after one during which the source has not changed, which is not `is_live`.
    ///
    /// # Errors
    /// The error of the file system, the output or the meter.
    pub fn pass(&mut self, is_live: bool, output: &mut dyn Write, meter: Meter<'_>) -> Result<(), CopyError> {
        let (path, sent) = (PathBuf::new(), Sent::new());
        let (links, progress) = (Links::default(), Progress::default());
        let mut pass = Pass { sender: self, output, meter, is_live, progress, path, links, sent, remembered: 0 };
        let result = pass.top();
        let (path, sent) = (pass.path, pass.sent);
        self.sent = sent;
        self.settled.end_pass();
        result.map_err(|source| CopyError { path, source })
    }
}

impl Pass<'_> {
    fn top(&mut self) -> io::Result<()> {
        let top = self.sender.source.try_clone()?;
        if self.is_live {
            self.sender.settled.sync(&top)?;
        }
        let attributes = Attributes::read(&top, c".", &rustix::fs::fstat(&top)?)?;
        self.folder(&top, attributes, 0)
    }

    fn folder(&mut self, folder: &OwnedFd, attributes: Attributes, depth: usize) -> io::Result<()> {
        check_depth(depth)?;
        // A listing that changes may have a name twice.
        let mut seen = HashSet::new();
        for name in self.unless_raced(names(folder))?.into_iter().flatten() {
            let Some(name) = self.unless_raced(name)? else { break };
            if self.is_live && !seen.insert(self.sender.keys.hash_one(&name)) {
                continue;
            }
            self.path.push(OsStr::from_bytes(name.to_bytes()));
            self.progress.entries += 1;
            (self.meter)(self.progress)?;
            self.entry(folder, &name, depth)?;
            self.path.pop();
        }
        Record::Leave(attributes).write(self.output)
    }

    fn entry(&mut self, folder: &OwnedFd, name: &CStr, depth: usize) -> io::Result<()> {
        let stat = status(folder, name).and_then(|stat| Ok(stat.ok_or(Errno::NOENT)?));
        let Some(stat) = self.unless_raced(stat)? else { return Ok(()) };
        if let Some((first, _)) = self.links.first(&stat).filter(|_| kind(&stat) != FileType::Directory) {
            return Record::Link(name.to_owned(), first.as_os_str().as_bytes().to_vec()).write(self.output);
        }
        let key = self.sender.keys.hash_one(self.path.as_os_str());
        let mut windows = self.sender.sent.remove(&(key, stat.st_ino));
        let opened = match self.sender.settled.contains(&stat, key) {
            true => Ok(Opened::Whole(Record::Keep(name.to_owned()))),
            false => Opened::new(folder, name, &stat),
        };
        match self.unless_raced(opened)? {
            None => return Ok(()),
            Some(Opened::Folder(inner, attributes)) => {
                Record::Enter(name.to_owned()).write(self.output)?;
                return self.folder(&inner, attributes, depth + 1);
            }
            Some(Opened::File(file, attributes)) => {
                let size = u64::try_from(stat.st_size).unwrap_or_default();
                Record::File { name: name.to_owned(), size, is_update: windows.is_some() }.write(self.output)?;
                let digest;
                (digest, windows) = self.content(&file, size, windows)?;
                Record::End(digest, attributes).write(self.output)?;
            }
            Some(Opened::Whole(record)) => record.write(self.output)?,
        }
        if let Some(windows) = windows.filter(|windows| windows.len() > 1) {
            self.remembered += windows.len();
            self.sent.insert((key, stat.st_ino), windows);
        }
        self.sender.settled.insert(&stat, key);
        self.links.insert(&stat, &self.path, 0)
    }

    /// Sends the windows that differ from the `known` ones.
    fn content(&mut self, file: &File, size: u64, known: Option<Windows>) -> io::Result<(wire::Hash, Option<Windows>)> {
        let (known, mut now) = (known.unwrap_or_default(), Some(Windows::new()));
        let mut known = known.into_iter().peekable();
        let digest = wire::windows(file, size, &mut |offset, data, hash| {
            let mut short = [0; 16];
            short.copy_from_slice(&hash[..16]);
            while let Some((gone, _)) = known.next_if(|(at, _)| *at < offset) {
                Record::Clear(gone).write(self.output)?;
            }
            let before = known.next_if(|(at, _)| *at == offset);
            if before.is_none_or(|(_, hash)| hash != short) {
                if before.is_some() {
                    Record::Clear(offset).write(self.output)?;
                }
                self.extents(file, offset, data)?;
            }
            now = now.take().filter(|all| self.remembered + all.len() < WINDOWS_MAX);
            now.iter_mut().for_each(|all| all.push((offset, short)));
            self.progress.read += data.len() as u64;
            (self.meter)(self.progress)
        })?;
        known.filter(|(at, _)| *at < size).try_for_each(|(gone, _)| Record::Clear(gone).write(self.output))?;
        Ok((digest, now))
    }

    /// Sends a window without its holes. A hole that has appeared since it was read is sent as data, which the hash covers.
    fn extents(&mut self, file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
        let within = |position: u64| position.saturating_sub(offset).min(data.len() as u64) as usize;
        let mut at = 0;
        while at < data.len() {
            let start = within(next_data(file, offset + at as u64)?).max(at);
            let start = if data[at..start].iter().all(|byte| *byte == 0) { start } else { at };
            let hole = seek(file, SeekFrom::Hole(offset + start as u64)).map_or(WINDOW, within);
            let end = if hole > start { hole.min(data.len()) } else { data.len() };
            if start < end {
                Record::Data(offset + start as u64, data[start..end].to_vec()).write(self.output)?;
                self.progress.written += (end - start) as u64;
            }
            at = end;
        }
        Ok(())
    }

    /// `None` if a change of the source explains the error. The entry is then left to the next pass.
    fn unless_raced<T>(&self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error) if self.is_live && is_race(&error) => Ok(None),
            result => result.map(Some),
        }
    }
}

impl Opened {
    fn new(folder: &OwnedFd, name: &CStr, stat: &Stat) -> io::Result<Self> {
        let attributes = Attributes::read(folder, name, stat)?;
        let target = match kind(stat) {
            FileType::Directory => return Ok(Self::Folder(open(folder, name, FOLDER)?, attributes)),
            FileType::RegularFile => return Ok(Self::File(open_source(folder, name, stat)?, attributes)),
            FileType::Symlink => rustix::fs::readlinkat(folder, name, Vec::new())?.into_bytes(),
            _ => Vec::new(),
        };
        Ok(Self::Whole(Record::Other { name: name.to_owned(), target, device: stat.st_rdev, attributes }))
    }
}
