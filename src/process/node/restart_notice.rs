//! A process that restarts in place keeps its data directory, although it has to release the lock.
//!
//! The lock cannot pass through the exec: an older binary would be locked out by the inherited descriptor, and would pass it to its
//! children. The process therefore names itself in the run directory. The notice is void once that process has ended, so nobody has to
//! remove it. A server that does not run as root has no run directory, and leaves no notice.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_common::instance::Instance;

use crate::process::start_time;

/// How long after a notice the ports of its process are expected to be closed.
const DOWNTIME: Duration = Duration::from_secs(15);

fn path(instance: &Instance) -> PathBuf {
    instance.run_dir().join("restarting")
}

pub(crate) fn write(instance: &Instance, pid: i32) -> io::Result<()> {
    let started = start_time(pid).ok_or(io::ErrorKind::NotFound)?;
    let path = path(instance);
    let temporary = path.with_extension("new");
    // This must not create the run directory, which is a mount.
    std::fs::write(&temporary, format!("{pid} {started}"))?;
    std::fs::rename(temporary, path)
}

/// The pid of the process that has left a notice, if it is still alive.
pub(crate) fn author(data_dir: &Path) -> Option<i32> {
    let text = std::fs::read_to_string(path(&Instance::of(data_dir))).ok()?;
    let (pid, started) = text.split_once(' ')?;
    let pid = pid.parse().ok()?;
    (start_time(pid)? == started).then_some(pid)
}

/// Whether a restart has begun so recently that a closed port is about to open.
#[must_use]
pub fn is_recent(data_dir: &Path) -> bool {
    let written = path(&Instance::of(data_dir)).metadata().and_then(|file| file.modified());
    let age = written.ok().and_then(|time| time.elapsed().ok());
    age.is_some_and(|age| age < DOWNTIME) && author(data_dir).is_some()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::lock::DataDirLock;

    #[test]
    fn a_notice_keeps_the_folder_for_its_author_until_that_ends() {
        if !nix::unistd::geteuid().is_root() {
            return coracle_golden::skip("needs root");
        }
        let folder = tempfile::tempdir().unwrap();
        let data_dir = folder.path();
        let instance = Instance::of(data_dir);
        std::fs::create_dir_all(instance.run_dir()).unwrap();
        write(&instance, std::process::id().cast_signed()).unwrap();
        drop(DataDirLock::take(data_dir).unwrap());
        assert_eq!(DataDirLock::holder(data_dir), None, "the author starts as in a free folder");

        let mut other = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = other.id().cast_signed();
        std::fs::write(path(&instance), format!("{pid} 0")).unwrap();
        assert_eq!(DataDirLock::holder(data_dir), None, "the pid was reused");
        write(&instance, pid).unwrap();
        assert!(is_recent(data_dir));
        assert_eq!(DataDirLock::holder(data_dir), Some(pid));
        let error = DataDirLock::take(data_dir).err().unwrap().to_string();
        assert!(error.contains(&format!("pid {pid}")), "{error}");

        // This closes its input.
        other.wait().unwrap();
        assert!(!is_recent(data_dir));
        assert_eq!(DataDirLock::holder(data_dir), None);
        DataDirLock::take(data_dir).unwrap();
        std::fs::remove_dir_all(instance.run_dir()).unwrap();
    }
}
