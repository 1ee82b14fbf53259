//! Makes the data and the holes of one file equal to another's, and writes only the blocks that differ.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, ioctl_ficlone, seek};
use rustix::io::Errno;

use super::{Meter, Progress};

const BLOCK: usize = 128 << 10;

/// For a block of the source and of the target.
#[derive(Default)]
pub(super) struct Buffers([Vec<u8>; 2]);

impl Buffers {
    pub fn copy(
        &mut self,
        source: &File,
        target: &File,
        size: u64,
        progress: &mut Progress,
        meter: Meter<'_>,
    ) -> io::Result<()> {
        let is_new = seek(target, SeekFrom::End(0))? == 0;
        target.set_len(size)?;
        if size == 0 || ioctl_ficlone(target, source).is_ok() {
            progress.read += size;
            return Ok(());
        }
        let mut at = 0;
        while at < size {
            meter(*progress)?;
            // This also waits for a write that is in progress.
            let start = next_data(source, at)?.min(size);
            if !is_new && start > at && next_data(target, at)? < start {
                fallocate(target, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, start - at)?;
            }
            let end = if start < size { seek(source, SeekFrom::Hole(start))?.min(size) } else { size };
            for offset in (start..end).step_by(BLOCK) {
                meter(*progress)?;
                let length = (end - offset).min(BLOCK as u64);
                progress.read += length;
                if self.copy_block(source, target, offset, length as usize, is_new)? {
                    progress.written += length;
                }
            }
            at = end;
        }
        Ok(())
    }

    /// Returns whether it has written.
    fn copy_block(&mut self, source: &File, target: &File, at: u64, length: usize, is_new: bool) -> io::Result<bool> {
        let [wanted, found] = self.0.each_mut().map(|buffer| {
            if buffer.is_empty() {
                *buffer = vec![0; BLOCK];
            }
            &mut buffer[..length]
        });
        match source.read_exact_at(wanted, at) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(Errno::STALE.into()),
            read => read?,
        }
        if !is_new {
            target.read_exact_at(found, at)?;
            if wanted == found {
                return Ok(false);
            }
        }
        target.write_all_at(wanted, at).map(|()| true)
    }
}

pub(super) fn next_data(file: &File, from: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Data(from)) {
        Err(Errno::NXIO) => Ok(u64::MAX),
        found => Ok(found?),
    }
}
