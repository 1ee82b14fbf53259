//! The files of an archive or of a directory, which are read where they are.

use std::cell::Cell;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use coracle_image_format::Hasher;
use coracle_image_format::archive::{self, Archive, MAX_DOCUMENTS, MAX_JSON};
use coracle_image_format::compression::Compression;

/// Bytes of one read from a layer.
pub(crate) const CHUNK: usize = 512 << 10;

/// Why a file of an image cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{0} is missing")]
    Missing(String),
    #[error("{0} is larger than {limit} MiB", limit = MAX_JSON >> 20)]
    TooLarge(String),
    #[error("the manifests and configurations exceed {} MiB", MAX_DOCUMENTS >> 20)]
    TooMany,
    #[error("{0} is a link that leads out of the directory")]
    Outside(String),
    #[error("read {name}")]
    Read { name: String, source: io::Error },
}

/// An OCI layout or what `docker save` writes.
pub struct Files {
    container: Container,
    /// Bytes of the documents that have been read, which stay in memory.
    documents: Cell<u64>,
}

enum Container {
    Tar { file: Arc<File>, entries: HashMap<String, (u64, u64)> },
    Directory(PathBuf),
}

/// Where the bytes of one file are.
#[derive(Clone, Debug)]
pub(crate) struct Extent {
    pub name: String,
    pub length: u64,
    location: Location,
}

#[derive(Clone, Debug)]
enum Location {
    Tar {
        file: Arc<File>,
        start: u64,
    },
    /// It is opened only while it is read, because a layout may have more files than a process has descriptors.
    Path(PathBuf),
}

impl Files {
    pub(crate) fn of_archive(archive: Archive) -> Files {
        let (file, entries) = archive.into_parts();
        Files { container: Container::Tar { file: Arc::new(file), entries }, documents: Cell::new(0) }
    }

    pub(crate) fn of_directory(path: &Path) -> Files {
        Files { container: Container::Directory(path.to_owned()), documents: Cell::new(0) }
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        !matches!(self.find(name), Err(FileError::Missing(_)))
    }

    pub(crate) fn find(&self, name: &str) -> Result<Extent, FileError> {
        let name = archive::entry_name(name);
        match &self.container {
            Container::Tar { file, entries } => match entries.get(&name) {
                Some(&(start, length)) => {
                    Ok(Extent { name, length, location: Location::Tar { file: file.clone(), start } })
                }
                None => Err(FileError::Missing(name)),
            },
            Container::Directory(directory) => {
                let path = directory.join(&name);
                match path.metadata() {
                    Ok(found) if found.is_file() => {
                        Ok(Extent { name, length: found.len(), location: Location::Path(path) })
                    }
                    Err(source) if source.kind() != io::ErrorKind::NotFound => Err(FileError::Read { name, source }),
                    _ => Err(FileError::Missing(name)),
                }
            }
        }
    }

    /// As [`Files::find`], for a file whose content no digest determines. A link must not make a push send any file of the user.
    pub(crate) fn find_inside(&self, name: &str) -> Result<Extent, FileError> {
        let extent = self.find(name)?;
        if let (Container::Directory(directory), Location::Path(path)) = (&self.container, &extent.location) {
            let resolve = |path: &Path| path.canonicalize().map_err(|source| extent.failed(source));
            if !resolve(path)?.starts_with(resolve(directory)?) {
                return Err(FileError::Outside(extent.name));
            }
        }
        Ok(extent)
    }

    /// The bytes of a manifest, an index or a configuration.
    pub(crate) fn document(&self, name: &str) -> Result<Bytes, FileError> {
        let extent = self.find(name)?;
        if extent.length > MAX_JSON {
            return Err(FileError::TooLarge(extent.name));
        }
        self.documents.set(self.documents.get() + extent.length);
        if self.documents.get() > MAX_DOCUMENTS {
            return Err(FileError::TooMany);
        }
        let mut bytes = vec![0; extent.length as usize];
        let read = extent.open().and_then(|(file, start)| file.read_exact_at(&mut bytes, start));
        read.map_err(|source| extent.failed(source))?;
        Ok(bytes.into())
    }
}

impl Extent {
    /// The file, and the offset of the first byte in it.
    pub fn open(&self) -> io::Result<(Arc<File>, u64)> {
        match &self.location {
            Location::Tar { file, start } => Ok((file.clone(), *start)),
            Location::Path(path) => Ok((Arc::new(File::open(path)?), 0)),
        }
    }

    pub fn failed(&self, source: io::Error) -> FileError {
        FileError::Read { name: self.name.clone(), source }
    }

    pub fn compression(&self) -> Result<Compression, FileError> {
        let found = self.open().and_then(|(file, start)| archive::compression(&file, start, self.length));
        found.map_err(|source| self.failed(source))
    }

    pub fn digest(&self) -> Result<String, FileError> {
        let (file, start) = self.open().map_err(|source| self.failed(source))?;
        let mut hasher = Hasher::new();
        let mut buffer = vec![0; CHUNK];
        for offset in (0..self.length).step_by(CHUNK) {
            let chunk = &mut buffer[..(self.length - offset).min(CHUNK as u64) as usize];
            file.read_exact_at(chunk, start + offset).map_err(|source| self.failed(source))?;
            hasher.update(chunk);
        }
        Ok(hasher.digest())
    }
}
