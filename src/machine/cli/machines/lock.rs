//! Lets one worker at a time act on a machine.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use super::POLL_INTERVAL;
use crate::cli::client::print_line;

/// Only root can create or open this file, so no other user can hold the lock.
const PATH: &str = "/run/coracle-node-worker.lock";
const TIMEOUT: Duration = Duration::from_secs(600);

/// Its file is deleted on release, so that a removed machine keeps nothing.
pub struct WorkerLock {
    path: PathBuf,
    _file: Flock<File>,
}

impl WorkerLock {
    /// Waits for the worker of an interrupted command.
    pub fn take() -> anyhow::Result<Self> {
        let begin = Instant::now();
        let mut has_reported = false;
        loop {
            if let Some(lock) = Self::try_take(Path::new(PATH)).with_context(|| format!("lock {PATH}"))? {
                return Ok(lock);
            }
            ensure!(begin.elapsed() < TIMEOUT, "an earlier `coracle node` command still holds {PATH}");
            if !has_reported {
                print_line("waiting for an earlier `coracle node` command to finish its step");
                has_reported = true;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn try_take(path: &Path) -> io::Result<Option<Self>> {
        let file = File::options().append(true).create(true).mode(0o600).open(path)?;
        let file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(file) => file,
            Err((_, Errno::EAGAIN)) => return Ok(None),
            Err((_, errno)) => return Err(errno.into()),
        };
        // The previous holder may have deleted the file since it was opened.
        if file.metadata()?.nlink() == 0 {
            return Ok(None);
        }
        Ok(Some(Self { path: path.to_owned(), _file: file }))
    }
}

impl Drop for WorkerLock {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_is_exclusive_and_private_and_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        let held = WorkerLock::try_take(&path).unwrap().unwrap();
        assert!(WorkerLock::try_take(&path).unwrap().is_none());
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        drop(held);
        assert!(!path.exists());
        assert!(WorkerLock::try_take(&path).unwrap().is_some());
    }
}
