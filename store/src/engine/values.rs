//! The long values of a sled tree, in a file that is only appended to (key-value separation, as in WiscKey).
//!
//! sled's `cache_capacity` is no bound: each of its 256 shards keeps a node of up to 16 values whatever its size, and evicts only on
//! every 64th access. Long values in the tree would all stay in the heap, and be written again with each of their neighbours.
//!
//! | cell in the tree | meaning |
//! | --- | --- |
//! | `0`, bytes | the value itself |
//! | `1`, u64 offset, u32 length, u32 crc32c | a value in the file |

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut, Bytes};

const INLINE: u8 = 0;
const IN_FILE: u8 = 1;
/// The longest value that stays in the tree, in bytes.
const INLINE_MAX: usize = 256;

pub(super) struct ValueFile {
    file: File,
    length: AtomicU64,
}

impl ValueFile {
    /// Opens or creates the file. What a killed process appended without storing its cell is never read.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        Ok(ValueFile { length: file.metadata()?.len().into(), file })
    }

    /// Bytes in the file, live or not.
    pub fn size(&self) -> u64 {
        self.length.load(Ordering::Acquire)
    }

    /// Stores a value and returns its cell.
    pub fn write(&self, value: &[u8]) -> io::Result<Vec<u8>> {
        if value.len() <= INLINE_MAX {
            return Ok([&[INLINE], value].concat());
        }
        let length = u32::try_from(value.len()).map_err(io::Error::other)?;
        let offset = self.length.fetch_add(length.into(), Ordering::AcqRel);
        self.file.write_all_at(value, offset)?;
        let mut cell = vec![IN_FILE];
        cell.put_u64_le(offset);
        cell.put_u32_le(length);
        cell.put_u32_le(crc32c::crc32c(value));
        Ok(cell)
    }

    /// The value of a cell; an error if either is damaged.
    pub fn read(&self, mut cell: &[u8]) -> io::Result<Bytes> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "a value is damaged");
        match cell.try_get_u8()? {
            INLINE => return Ok(Bytes::copy_from_slice(cell)),
            IN_FILE => {}
            _ => return Err(damaged()),
        }
        let (offset, length, checksum) = (cell.try_get_u64_le()?, cell.try_get_u32_le()?, cell.try_get_u32_le()?);
        if offset.saturating_add(length.into()) > self.size() {
            return Err(damaged());
        }
        let mut value = vec![0; length as usize];
        self.file.read_exact_at(&mut value, offset)?;
        if crc32c::crc32c(&value) == checksum { Ok(value.into()) } else { Err(damaged()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_reopening_and_damage_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let open = || ValueFile::open(&dir.path().join("values")).unwrap();
        let values = [vec![], vec![1; INLINE_MAX], vec![2; 1000], vec![3; 1000]];
        let cells = values.each_ref().map(|value| open().write(value).unwrap());
        assert_eq!(cells.each_ref().map(|cell| open().read(cell).unwrap()), values);
        open().file.write_all_at(&[9], 500).unwrap();
        open().file.set_len(1999).unwrap();
        for cell in [&cells[2][..], &cells[3], &cells[2][..9], &[]] {
            assert!(open().read(cell).is_err());
        }
    }
}
