//! Image archives: an OCI layout or what `docker save` writes, in a tar that may be compressed.

use std::cell::Cell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::bounds::{SMALL, check_room};
use super::compression::{Compression, MAGIC_LENGTH};
use super::tar_reader::{Kind, Reader, clean, invalid};
use super::{ImageError, ImageResult};
use crate::Hasher;

/// Largest manifest, index or configuration.
pub const MAX_JSON: u64 = 8 << 20;
/// Bytes of all documents that are read from one archive, which may refer to the same one any number of times.
pub const MAX_DOCUMENTS: u64 = 128 << 20;

/// An image found in an archive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchivedImage {
    /// Normalised names: `name:tag`, or `name@digest` where the archive gives no tag.
    pub names: Vec<String>,
    /// Every `name@digest` that leads to it, the one that a registry would show first.
    pub digests: Vec<String>,
    /// The configuration as it is; its digest is the image's id.
    pub config: Vec<u8>,
    /// Entries of the archive, lowest layer first.
    pub layers: Vec<String>,
}

/// A tar whose entries can be read in any order.
pub struct Archive {
    path: PathBuf,
    file: File,
    /// Offset and length of each file's data.
    entries: HashMap<String, (u64, u64)>,
    /// Bytes of the documents read so far.
    documents: Cell<u64>,
}

impl Archive {
    /// Opens an archive. One that comes through a pipe or is compressed is first written to a nameless file in `scratch`.
    pub fn open(path: &Path, scratch: &Path) -> ImageResult<Self> {
        let io_error = |source| ImageError::Io { what: format!("read {}", path.display()), source };
        Self::of_file(File::open(path).map_err(io_error)?, path, scratch)
    }

    /// As [`Archive::open`], for a file that is open at its start. Messages call it `path`.
    pub fn of_file(mut file: File, path: &Path, scratch: &Path) -> ImageResult<Self> {
        let io_error = |source| ImageError::Io { what: format!("read {}", path.display()), source };
        if !file.metadata().map_err(io_error)?.is_file() {
            file = spool(file, scratch).map_err(io_error)?;
        }
        if compression(&file, 0, u64::MAX).map_err(io_error)? != Compression::None {
            let source = decompressed(file).map_err(io_error)?;
            file = spool(source, scratch).map_err(|error| match error.raw_os_error() {
                Some(_) => io_error(error),
                None => damaged(path, format!("cannot be decompressed: {error}")),
            })?;
        }
        let entries = scan(&file).map_err(|error| match unsupported_format(&file) {
            Some((format, command)) => damaged(path, format!("{format} is not supported; unpack it with `{command}`")),
            None => damaged(path, format!("not a readable tar archive: {error}")),
        })?;
        Ok(Self { path: path.to_owned(), file, entries, documents: Cell::new(0) })
    }

    /// The uncompressed tar, and the offset and length of each file's data in it.
    pub fn into_parts(self) -> (File, HashMap<String, (u64, u64)>) {
        (self.file, self.entries)
    }

    /// The uncompressed tar stream of a layer.
    pub fn layer(&self, name: &str) -> ImageResult<Box<dyn Read + Send>> {
        let (start, length) = self.place(name)?;
        let io_error = |source| ImageError::Io { what: format!("read {name} of {}", self.path.display()), source };
        let file = self.file.try_clone().map_err(io_error)?;
        let compression = compression(&file, start, length).map_err(io_error)?;
        compression.decoder(Section { file, position: start, end: start + length }).map_err(io_error)
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.entries.contains_key(name)
    }

    /// The bytes of a manifest, index or configuration.
    pub(crate) fn document(&self, name: &str) -> ImageResult<Vec<u8>> {
        let (start, length) = self.place(name)?;
        if length > MAX_JSON {
            return Err(self.damaged(format!("{name} is too large")));
        }
        self.documents.set(self.documents.get() + length);
        if self.documents.get() > MAX_DOCUMENTS {
            return Err(self.damaged(format!("its manifests and configurations exceed {} MiB", MAX_DOCUMENTS >> 20)));
        }
        let mut bytes = vec![0; length as usize];
        self.file
            .read_exact_at(&mut bytes, start)
            .map_err(|source| ImageError::Io { what: format!("read {name} of {}", self.path.display()), source })?;
        Ok(bytes)
    }

    pub(crate) fn damaged(&self, why: impl Into<String>) -> ImageError {
        damaged(&self.path, why)
    }

    fn place(&self, name: &str) -> ImageResult<(u64, u64)> {
        self.entries.get(name).copied().ok_or_else(|| self.damaged(format!("{name} is missing")))
    }
}

/// The name of a common format that has no decoder here, and the command that unpacks it.
fn unsupported_format(file: &File) -> Option<(&'static str, &'static str)> {
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, 0).ok()?;
    match &magic {
        b"\xfd7zX" => Some(("xz", "xz -dc FILE > image.tar")),
        b"PK\x03\x04" => Some(("zip", "unzip FILE")),
        _ => None,
    }
}

/// Finds the data of each file without reading it.
fn scan(mut file: &File) -> io::Result<HashMap<String, (u64, u64)>> {
    let length = file.metadata()?.len();
    file.rewind()?;
    let mut reader = Reader::new(file);
    let (mut entries, mut links) = (HashMap::new(), Vec::new());
    while let Some(entry) = reader.next_entry()? {
        let name = entry_name(&entry.path);
        let (start, size) = reader.seek_over_data()?;
        if start.saturating_add(size) > length {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, format!("{name} is truncated")));
        }
        match entry.kind {
            Kind::File if entry.extents.is_some() => {
                return Err(invalid(format!("{name} is stored as a sparse file; pack the archive without --sparse")));
            }
            Kind::File => drop(entries.insert(name, (start, size))),
            // `docker save` stores a layer that several images share once and links to it.
            Kind::Symlink | Kind::HardLink => {
                let relative = entry_name(Path::new(&name).with_file_name(&entry.link));
                let absolute = entry_name(&entry.link);
                links.push((
                    name,
                    if entry.kind == Kind::Symlink { [relative, absolute] } else { [absolute, relative] },
                ));
            }
            _ => {}
        }
    }
    for (name, targets) in links {
        if let Some(place) = targets.iter().find_map(|target| entries.get(target)).copied() {
            entries.insert(name, place);
        }
    }
    Ok(entries)
}

/// `sha256:…` of the bytes.
pub fn digest_of(bytes: &[u8]) -> String {
    let mut hasher = Hasher::new();
    hasher.update(bytes);
    hasher.digest()
}

/// This machine's architecture in the words of image manifests.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The name under which an [`Archive`] knows the entry at a path.
pub fn entry_name(path: impl AsRef<Path>) -> String {
    clean(path.as_ref()).to_string_lossy().into_owned()
}

fn damaged(path: &Path, why: impl Into<String>) -> ImageError {
    ImageError::Damaged { what: path.display().to_string(), why: why.into() }
}

/// Creates a file in `scratch` that disappears when it is closed.
pub fn nameless_file(scratch: &Path) -> io::Result<File> {
    let temporary = scratch.join(format!("archive-{:016x}", rand::random::<u64>()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&temporary)?;
    let _ = fs::remove_file(&temporary);
    Ok(file)
}

/// Keeps a stream in a file without a name. How much comes is known only at the end.
fn spool(mut source: impl Read, scratch: &Path) -> io::Result<File> {
    let mut file = nameless_file(scratch)?;
    while io::copy(&mut source.by_ref().take(SMALL), &mut file)? == SMALL {
        check_room(&file, SMALL)?;
    }
    file.rewind()?;
    Ok(file)
}

/// The compression of a part of a file.
pub fn compression(file: &File, start: u64, length: u64) -> io::Result<Compression> {
    let mut magic = [0; MAGIC_LENGTH];
    let read = file.read_at(&mut magic[..length.min(MAGIC_LENGTH as u64) as usize], start)?;
    Ok(Compression::of(&magic[..read]))
}

/// The content of a file that may be compressed, read from where the file stands: its start.
pub fn decompressed(file: File) -> io::Result<Box<dyn Read + Send>> {
    compression(&file, 0, u64::MAX)?.decoder(file)
}

/// A part of a file; reading does not move the file's own position, which other readers share.
struct Section {
    file: File,
    position: u64,
    end: u64,
}

impl Read for Section {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let room = buffer.len().min(usize::try_from(self.end - self.position).unwrap_or(usize::MAX));
        let length = self.file.read_at(&mut buffer[..room], self.position)?;
        self.position += length as u64;
        Ok(length)
    }
}
