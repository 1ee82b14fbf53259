//! One server per data folder: a lock on its pid file.

use std::fs::{File, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use coracle_common::instance::Instance;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use parking_lot::Mutex;

use crate::restart_notice;

/// How long a start waits for the shared lock of [`DataDirLock::holder`] to be released.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The instance that this process locked last.
static TAKEN: Mutex<Option<Instance>> = Mutex::new(None);

/// Holds the data folder for this process; released when dropped or when the process ends, however it ends.
pub struct DataDirLock {
    _file: Flock<File>,
}

/// The file that holds the pid of the server.
pub fn pid_file(data_dir: &Path) -> PathBuf {
    data_dir.join("server/coracle.pid")
}

impl DataDirLock {
    /// Makes the folder (0700) if need be and locks it.
    pub fn take(data_dir: &Path) -> anyhow::Result<DataDirLock> {
        let server = data_dir.join("server");
        coracle_common::files::create_folders(&server)
            .with_context(|| format!("--data-dir {:?}: cannot create {}", data_dir.display(), server.display()))?;
        for dir in [data_dir, &server] {
            std::fs::set_permissions(dir, Permissions::from_mode(0o700))
                .with_context(|| format!("--data-dir {:?}: cannot restrict {}", data_dir.display(), dir.display()))?;
        }
        let path = pid_file(data_dir);
        let file = File::options().read(true).write(true).create(true).truncate(false).open(&path);
        let file =
            file.with_context(|| format!("--data-dir {:?}: cannot open {}", data_dir.display(), path.display()))?;
        refuse_if_restarting(data_dir)?;
        let (begin, mut locked) = (Instant::now(), Flock::lock(file, FlockArg::LockExclusiveNonblock));
        // Commands probe the lock while they wait for a server that restarts, which must not fail its start.
        let is_probed = || begin.elapsed() < PROBE_TIMEOUT && DataDirLock::holder(data_dir).is_none();
        let locked = loop {
            match locked {
                Err((file, Errno::EWOULDBLOCK)) if is_probed() => {
                    std::thread::sleep(POLL_INTERVAL);
                    locked = Flock::lock(file, FlockArg::LockExclusiveNonblock);
                }
                other => break other,
            }
        };
        let mut file = match locked {
            Ok(file) => file,
            Err((mut file, _)) => {
                let mut pid = String::new();
                let _ = file.read_to_string(&mut pid);
                return Err(in_use(data_dir, pid.trim()));
            }
        };
        // The holder may have begun its restart since the first check.
        refuse_if_restarting(data_dir)?;
        // In place, because a full disk would not give the block back.
        let pid = std::process::id().to_string();
        let written = file.write_all(pid.as_bytes()).and_then(|()| file.set_len(pid.len() as u64));
        written.with_context(|| format!("write {}", path.display()))?;
        *TAKEN.lock() = Some(Instance::of(data_dir));
        Ok(DataDirLock { _file: file })
    }

    /// Releases the lock for the next binary of this process. For other processes, the folder remains in use.
    pub fn release_for_restart(self) {
        Self::announce_restart();
    }

    /// Leaves a [`restart_notice`] for the data folder of this process.
    pub fn announce_restart() {
        let Some(instance) = TAKEN.lock().clone() else { return };
        if let Err(error) = restart_notice::write(&instance, std::process::id().cast_signed()) {
            tracing::debug!(%error, "failed to announce the restart");
        }
    }

    /// Whether this is the data folder of this process.
    pub(crate) fn was_taken(data_dir: &Path) -> bool {
        *TAKEN.lock() == Some(Instance::of(data_dir))
    }

    /// The pid of the running server of a data folder, if there is one, also while it restarts in place.
    pub fn holder(data_dir: &Path) -> Option<i32> {
        let file = File::open(pid_file(data_dir)).ok()?;
        match Flock::lock(file, FlockArg::LockSharedNonblock) {
            Ok(probe) => {
                drop(probe);
                other_restarting(data_dir)
            }
            Err((mut file, _)) => {
                let mut pid = String::new();
                file.read_to_string(&mut pid).ok()?;
                // Callers send signals, for which other numbers mean groups of processes.
                pid.trim().parse().ok().filter(|pid: &i32| *pid > 0)
            }
        }
    }
}

/// The process that restarts sees a free folder, as at any start.
fn other_restarting(data_dir: &Path) -> Option<i32> {
    restart_notice::author(data_dir).filter(|pid| *pid != std::process::id().cast_signed())
}

fn refuse_if_restarting(data_dir: &Path) -> anyhow::Result<()> {
    other_restarting(data_dir).map_or(Ok(()), |pid| Err(in_use(data_dir, &pid.to_string())))
}

fn in_use(data_dir: &Path, pid: &str) -> anyhow::Error {
    anyhow!(
        "--data-dir {:?}: in use by the server with pid {pid}; stop that server or choose another directory",
        data_dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_has_one_server_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(DataDirLock::holder(dir.path()), None);
        let lock = DataDirLock::take(dir.path()).unwrap();
        assert_eq!(DataDirLock::holder(dir.path()), Some(std::process::id() as i32));
        let text = DataDirLock::take(dir.path()).err().unwrap().to_string();
        assert!(text.contains(&format!("pid {}", std::process::id())), "{text}");
        std::fs::write(pid_file(dir.path()), "-1").unwrap();
        assert_eq!(DataDirLock::holder(dir.path()), None);
        drop(lock);
        assert_eq!(DataDirLock::holder(dir.path()), None);
        DataDirLock::take(dir.path()).unwrap();
    }

    #[test]
    fn a_probe_does_not_fail_a_start() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDirLock::take(dir.path()).unwrap());
        let probe = Flock::lock(File::open(pid_file(dir.path())).unwrap(), FlockArg::LockSharedNonblock).unwrap();
        std::thread::scope(|scope| {
            let start = scope.spawn(|| DataDirLock::take(dir.path()).map(drop));
            std::thread::sleep(POLL_INTERVAL * 10);
            drop(probe);
            start.join().unwrap().unwrap();
        });
    }

    #[test]
    fn an_unusable_folder_is_named() {
        let text = format!("{:#}", DataDirLock::take(Path::new("/proc/x")).err().unwrap());
        assert!(text.contains("--data-dir \"/proc/x\""), "{text}");
    }
}
