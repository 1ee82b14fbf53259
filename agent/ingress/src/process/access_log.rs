//! The access log. The process has no path to its files and must log while no agent runs, so it rotates by copying.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;

use coracle_proxy::AccessLog;
use coracle_tasks::Task;

/// The size of each file.
const SIZE_MAX: u32 = 20 << 20;
/// What the kernel enforces. Two processes write during a replacement.
pub(super) const HARD_LIMIT: u32 = SIZE_MAX + (1 << 20);
/// Lines that wait for the disk. Further ones are dropped, since a slow disk must not delay requests.
const QUEUE_LENGTH: usize = 4096;
const WRITE_BYTES: usize = 64 << 10;

/// `FILE` and `FILE.1`.
pub(crate) struct Files {
    current: File,
    previous: File,
}

/// Creates what is missing.
pub(crate) fn open(path: &Path) -> io::Result<Files> {
    path.parent().map(std::fs::create_dir_all).transpose()?;
    let open = |path: &Path| {
        if path.symlink_metadata().is_ok_and(|found| !found.is_file()) {
            return Err(io::Error::other(format!("{} is not a regular file", path.display())));
        }
        File::options().read(true).append(true).create(true).mode(0o640).custom_flags(libc::O_NOFOLLOW).open(path)
    };
    Ok(Files { current: open(path)?, previous: open(&path.with_added_extension("1"))? })
}

impl Files {
    pub(crate) fn into_descriptors(self) -> Vec<OwnedFd> {
        vec![self.current.into(), self.previous.into()]
    }

    pub(super) fn from_descriptors(mut both: Vec<OwnedFd>) -> Option<Self> {
        Some(Self { previous: both.pop()?.into(), current: both.pop()?.into() })
    }

    fn append(&mut self, lines: &[u8], size_max: u64) -> io::Result<()> {
        let size = self.current.metadata()?.len();
        if size + lines.len() as u64 > size_max {
            // Truncated even if the copy fails, which is how a full disk recovers.
            let copied = self.copy(size.saturating_sub(size_max));
            self.current.set_len(0)?;
            copied?;
        }
        self.current.write_all(lines)
    }

    fn copy(&mut self, mut offset: u64) -> io::Result<()> {
        self.previous.set_len(0)?;
        let mut buffer = vec![0; WRITE_BYTES];
        loop {
            let length = self.current.read_at(&mut buffer, offset)?;
            if length == 0 {
                return Ok(());
            }
            self.previous.write_all(&buffer[..length])?;
            offset += length as u64;
        }
    }

    /// Starts the thread that writes.
    pub(super) fn into_sink(mut self) -> io::Result<AccessLog> {
        let (sender, lines) = sync_channel::<String>(QUEUE_LENGTH);
        let dropped = Arc::new(AtomicUsize::new(0));
        let counted = dropped.clone();
        let mut write = move |_| {
            let mut has_failed = false;
            while let Ok(mut batch) = lines.recv() {
                while batch.len() < WRITE_BYTES
                    && let Ok(line) = lines.try_recv()
                {
                    batch.push_str(&line);
                }
                let error = self.append(batch.as_bytes(), SIZE_MAX.into()).err();
                if let (false, Some(error)) = (std::mem::replace(&mut has_failed, error.is_some()), error) {
                    tracing::warn!(%error, "failed to write the access log");
                }
                if let lines @ 1.. = counted.swap(0, Ordering::Relaxed) {
                    tracing::warn!(lines, "dropped lines of the access log because the disk is too slow");
                }
            }
        };
        std::thread::Builder::new()
            .name("access-log".into())
            .spawn(move || Task::IngressProxy.run_blocking("access log", &mut write))?;
        Ok(Arc::new(move |line| {
            if sender.try_send(format!("{line}\n")).is_err() {
                dropped.fetch_add(1, Ordering::Relaxed);
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_two_files_hold_the_newest_lines_within_their_size() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = open(&directory.path().join("logs/access.log")).unwrap();
        for number in 0..8 {
            files.append(format!("{number}\n").as_bytes(), 6).unwrap();
        }
        let read = |name| std::fs::read_to_string(directory.path().join("logs").join(name)).unwrap();
        assert_eq!(["access.log.1", "access.log"].map(read), ["3\n4\n5\n", "6\n7\n"]);
    }

    #[test]
    fn a_link_is_refused_because_rotation_would_truncate_its_target() {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("other", directory.path().join("access.log")).unwrap();
        let error = open(&directory.path().join("access.log")).err().unwrap();
        assert!(error.to_string().ends_with("access.log is not a regular file"), "{error}");
    }
}
