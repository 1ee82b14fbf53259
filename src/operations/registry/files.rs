//! The folders of a namespace: finished files, unfinished ones, and the trash. All functions block.
//!
//! A finished file is named by its digest, which was verified before it got that name. Its modification time is when a push last
//! needed it, and protects it while no record refers to it. In the trash, that time is when the file was moved there.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use coracle_common::files::private_folder;
use parking_lot::Mutex;

use crate::names::{Digest, Space};

/// One of the folders of a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Folder {
    Blobs,
    Partial,
    Trash,
}

impl Folder {
    pub const ALL: [Self; 3] = [Self::Blobs, Self::Partial, Self::Trash];

    pub fn name(self) -> &'static str {
        match self {
            Self::Blobs => "blobs",
            Self::Partial => "partial",
            Self::Trash => "trash",
        }
    }
}

/// A file in a [`Folder`].
#[derive(Debug)]
pub struct Entry {
    pub name: String,
    pub size: u64,
    pub age: Duration,
}

/// The files of all namespaces.
pub struct Files {
    pub root: PathBuf,
    /// Makes the decision to move a file to the trash atomic with the move.
    moves: Mutex<()>,
}

impl Files {
    pub fn new(root: PathBuf) -> Self {
        Self { root, moves: Mutex::default() }
    }

    fn folder(&self, space: &Space, folder: Folder) -> PathBuf {
        self.root.join(space.to_string()).join(folder.name())
    }

    pub fn path(&self, space: &Space, folder: Folder, name: &str) -> PathBuf {
        self.folder(space, folder).join(name)
    }

    /// The spaces that have folders.
    pub fn spaces(&self) -> io::Result<Vec<Space>> {
        let mut spaces = Vec::new();
        for entry in optional(fs::read_dir(&self.root))?.into_iter().flatten() {
            spaces.extend(entry?.file_name().to_str().and_then(Space::parse));
        }
        Ok(spaces)
    }

    /// Creates the folders of a space durably, and returns whether they were missing.
    pub fn prepare(&self, space: &Space) -> io::Result<bool> {
        let moves = self.moves.lock();
        let folders = Folder::ALL.map(|folder| self.folder(space, folder));
        if folders.iter().all(|folder| folder.is_dir()) {
            return Ok(false);
        }
        private_folder(&self.root)?;
        folders.iter().try_for_each(fs::create_dir_all)?;
        drop(moves);
        folders[0].ancestors().skip(1).take(3).try_for_each(sync_folder)?;
        Ok(true)
    }

    /// The files of a folder, the oldest first.
    pub fn entries(&self, space: &Space, folder: Folder) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in optional(fs::read_dir(self.folder(space, folder)))?.into_iter().flatten() {
            let entry = entry?;
            let Some(metadata) = optional(entry.metadata())? else { continue };
            let name = entry.file_name().to_string_lossy().into_owned();
            entries.push(Entry { name, size: metadata.len(), age: age(metadata.modified()?) });
        }
        entries.sort_unstable_by_key(|entry| std::cmp::Reverse(entry.age));
        Ok(entries)
    }

    /// The bytes in a folder.
    pub fn size(&self, space: &Space, folder: Folder) -> io::Result<u64> {
        Ok(self.entries(space, folder)?.iter().map(|entry| entry.size).sum())
    }

    /// Opens a finished file. One in the trash counts as missing.
    pub fn open(&self, space: &Space, digest: &Digest) -> io::Result<Option<File>> {
        optional(File::open(self.path(space, Folder::Blobs, digest.hex())))
    }

    /// Protects a file for a push, and returns its size.
    pub fn claim(&self, space: &Space, digest: &Digest) -> io::Result<Option<u64>> {
        let _moves = self.moves.lock();
        let Some(file) = self.open(space, digest)? else { return Ok(None) };
        file.set_modified(SystemTime::now())?;
        Ok(Some(file.metadata()?.len()))
    }

    /// Ends the protection of a file, unless a push has claimed it after `since`.
    pub fn release(&self, space: &Space, digest: &Digest, since: SystemTime) -> io::Result<()> {
        let _moves = self.moves.lock();
        let Some(file) = self.open(space, digest)? else { return Ok(()) };
        let claimed = file.metadata()?.modified()?;
        if claimed > SystemTime::UNIX_EPOCH && claimed < since {
            file.set_modified(SystemTime::UNIX_EPOCH)?;
        }
        Ok(())
    }

    /// Takes a file that a record lists out of the trash. A crash may undo this move, which the upkeep then repeats.
    pub fn restore(&self, space: &Space, digest: &Digest) -> io::Result<()> {
        let _moves = self.moves.lock();
        let [path, trashed] = [Folder::Blobs, Folder::Trash].map(|folder| self.path(space, folder, digest.hex()));
        optional(if path.try_exists()? { fs::remove_file(trashed) } else { fs::rename(trashed, path) }).map(drop)
    }

    /// Gives a verified and synced file its final name.
    pub fn publish(&self, source: &Path, target: &Path) -> io::Result<()> {
        let _moves = self.moves.lock();
        File::open(source)?.set_modified(SystemTime::now())?;
        fs::rename(source, target)
    }

    /// Makes the names of the finished files durable.
    pub fn sync(&self, space: &Space) -> io::Result<()> {
        sync_folder(&self.folder(space, Folder::Blobs))
    }

    /// Makes the removal of files durable.
    pub fn sync_removals(&self, space: &Space) -> io::Result<()> {
        Folder::ALL.into_iter().try_for_each(|folder| optional(sync_folder(&self.folder(space, folder))).map(drop))
    }

    /// Moves a finished file to the trash, unless a push has needed it within `grace`.
    pub fn discard(&self, space: &Space, name: &str, grace: Duration) -> io::Result<()> {
        let _moves = self.moves.lock();
        let path = self.path(space, Folder::Blobs, name);
        let Some(file) = optional(File::open(&path))? else { return Ok(()) };
        if age(file.metadata()?.modified()?) < grace {
            return Ok(());
        }
        file.set_modified(SystemTime::now())?;
        // A restore brings back only the finished files.
        fs::create_dir_all(self.folder(space, Folder::Trash))?;
        fs::rename(path, self.path(space, Folder::Trash, name))
    }

    /// Moves a damaged file to the trash, under a name that no lookup finds.
    pub fn set_aside(&self, space: &Space, digest: &Digest) -> io::Result<()> {
        fs::create_dir_all(self.folder(space, Folder::Trash))?;
        let target = self.path(space, Folder::Trash, &format!("damaged-{}", digest.hex()));
        optional(fs::rename(self.path(space, Folder::Blobs, digest.hex()), target)).map(drop)
    }

    pub fn remove(&self, space: &Space, folder: Folder, name: &str) -> io::Result<()> {
        optional(fs::remove_file(self.path(space, folder, name))).map(drop)
    }

    /// Removes the folders of a space that has no files.
    pub fn remove_if_empty(&self, space: &Space) -> io::Result<()> {
        let _moves = self.moves.lock();
        for folder in Folder::ALL {
            if !self.entries(space, folder)?.is_empty() {
                return Ok(());
            }
        }
        optional(fs::remove_dir_all(self.root.join(space.to_string()))).map(drop)
    }
}

/// Turns the error for a missing file into `None`.
pub fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// A file with a modification time in the future must not stay until then.
fn age(modified: SystemTime) -> Duration {
    modified.elapsed().unwrap_or_else(|ahead| ahead.duration())
}

fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
