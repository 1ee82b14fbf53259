//! Versions that only a pin keeps, in temporary files. All of the state may be deleted while a snapshot of it is written, but
//! the snapshot must not fail, and writes must not wait for it.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::engine::{EngineError, EngineKind};

/// A shorter value takes little more memory than its key and its [`Spilled`].
pub(crate) const SHORTEST: usize = 512;
/// Values stay in memory until the history takes the process's memory divided by this.
const MEMORY_SHARE: usize = 8;
/// A file is freed with its last value, so pins that keep overlapping must not share one for ever.
const FILE_BYTES: u64 = 256 << 20;

/// Appends values to a file without a name.
pub(crate) struct Spill {
    /// `None` for a store in memory.
    path: Option<PathBuf>,
    /// Bytes of history from which it is used.
    pub threshold: usize,
    file: Weak<File>,
    length: u64,
}

/// A value in such a file.
pub(crate) struct Spilled {
    file: Arc<File>,
    offset: u64,
    pub length: usize,
    checksum: u32,
}

impl Spill {
    pub fn new(engine: &EngineKind) -> Spill {
        let path = match engine {
            EngineKind::Memory => None,
            EngineKind::Sled { dir, .. } => Some(dir.join("pinned")),
        };
        Spill { path, threshold: coracle_tasks::capacity::memory() / MEMORY_SHARE, file: Weak::new(), length: 0 }
    }

    pub fn write(&mut self, row: &[u8]) -> io::Result<Spilled> {
        let file = match self.file.upgrade() {
            Some(file) if self.length < FILE_BYTES => file,
            _ => self.create()?,
        };
        let offset = self.length;
        file.write_all_at(row, offset)?;
        self.length += row.len() as u64;
        Ok(Spilled { file, offset, length: row.len(), checksum: crc32c::crc32c(row) })
    }

    fn create(&mut self) -> io::Result<Arc<File>> {
        let path = self.path.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let file = Arc::new(File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?);
        std::fs::remove_file(path)?;
        self.file = Arc::downgrade(&file);
        self.length = 0;
        Ok(file)
    }
}

impl Spilled {
    pub fn read(&self) -> Result<Bytes, EngineError> {
        let mut row = vec![0; self.length];
        let read = self.file.read_exact_at(&mut row, self.offset);
        read.map_err(|source| EngineError { doing: "reading a pinned value", source: source.into() })?;
        if crc32c::crc32c(&row) != self.checksum {
            return Err(EngineError { doing: "reading a pinned value", source: "its checksum differs".into() });
        }
        Ok(row.into())
    }
}
