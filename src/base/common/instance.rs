//! The names that keep two instances on one machine apart: all derive from the data directory.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{Flock, FlockArg};
use nix::mount::{MsFlags, mount};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use sha2::{Digest, Sha256};

const RUN_ROOT: &str = "/run/coracle";
/// The file in the run directory that holds the path of the data directory.
const DATA_DIR_FILE: &str = "data-dir";

/// One instance of Coracle on this machine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instance {
    id: String,
}

impl Instance {
    /// The instance that owns `data_dir`. Symbolic links are resolved, so every spelling of a path names one instance;
    /// a path that does not exist yet is taken as it is, made absolute.
    #[must_use]
    pub fn of(data_dir: &Path) -> Self {
        let canonical = std::fs::canonicalize(data_dir)
            .or_else(|_| std::path::absolute(data_dir))
            .unwrap_or_else(|_| data_dir.to_owned());
        let digest = Sha256::digest(canonical.as_os_str().as_encoded_bytes());
        let id = hex::encode(&digest[..4]);
        Self { id }
    }

    /// The instance with this [`Instance::scoped_name`].
    #[must_use]
    pub fn named(scoped_name: &str) -> Option<Self> {
        let id = scoped_name.strip_prefix("coracle-")?;
        let is_id = id.len() == 8 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
        is_id.then(|| Self { id: id.to_owned() })
    }

    /// Lets other instances find the data directory. The run directory must exist.
    pub(crate) fn record_data_dir(&self, data_dir: &Path) -> std::io::Result<()> {
        std::fs::write(self.run_dir().join(DATA_DIR_FILE), data_dir.canonicalize()?.as_os_str().as_encoded_bytes())
    }

    /// The data directory, if the instance has recorded it since the machine booted.
    #[must_use]
    pub fn data_dir(&self) -> Option<PathBuf> {
        recorded_data_dir(&self.run_dir())
    }

    /// [`Instance::data_dir`] of all instances.
    #[must_use]
    pub fn data_dirs() -> Vec<PathBuf> {
        let entries = std::fs::read_dir(RUN_ROOT).into_iter().flatten().flatten();
        entries.filter_map(|entry| recorded_data_dir(&entry.path())).collect()
    }

    /// First 8 hex digits of the SHA-256 of the canonical data directory.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// State that must not outlive a reboot: `/run/coracle/<id>`.
    #[must_use]
    pub fn run_dir(&self) -> PathBuf {
        Path::new(RUN_ROOT).join(&self.id)
    }

    /// Creates [`Instance::run_dir`] in memory, also where `/run` is on disk, and out of swap's reach where the kernel allows
    /// (6.4): it holds the Secrets of pods, and most of the files that starting one writes. A folder that running pods still use is
    /// not covered.
    ///
    /// # Errors
    /// The folder cannot be created or mounted.
    pub fn prepare_run_dir(&self) -> std::io::Result<()> {
        let path = self.run_dir();
        match crate::files::private_folder(&path) {
            // Uninstalling another instance removes the shared parent while it is empty.
            Err(error) if error.kind() == ErrorKind::NotFound => crate::files::private_folder(&path)?,
            result => result?,
        }
        // Several tasks call this at startup, and a second mount would hide the files written to the first.
        let _lock = Flock::lock(File::open(&path)?, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?;
        if std::fs::metadata(&path)?.dev() != std::fs::metadata(path.join(".."))?.dev() {
            return Ok(());
        }
        let in_memory = statfs(&path)?.filesystem_type() == TMPFS_MAGIC;
        if std::fs::read_dir(path.join("pods")).is_ok_and(|mut pods| pods.next().is_some()) {
            if !in_memory {
                tracing::warn!(path = %path.display(), "this directory stays on disk until the node starts without pods");
            }
            return Ok(());
        }
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        let attempt = |options: &str| mount(Some("coracle"), &path, Some("tmpfs"), flags, Some(options));
        // The size is systemd's for `/run`.
        if attempt("mode=700,size=20%,noswap").is_err() && !in_memory {
            attempt("mode=700")?;
        }
        Ok(())
    }

    /// Name of the instance's top cgroup and of its nftables table: `coracle-<id>`.
    #[must_use]
    pub fn scoped_name(&self) -> String {
        format!("coracle-{}", self.id)
    }
}

fn recorded_data_dir(run_dir: &Path) -> Option<PathBuf> {
    std::fs::read_to_string(run_dir.join(DATA_DIR_FILE)).ok().map(PathBuf::from).filter(|path| path.is_absolute())
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn has_waiter(locked: &File) -> bool {
        let (pid, inode) = (format!(" {} ", std::process::id()), format!(":{} ", locked.metadata().unwrap().ino()));
        let locks = std::fs::read_to_string("/proc/locks").unwrap();
        locks.lines().any(|line| line.contains("->") && line.contains(&pid) && line.contains(&inode))
    }

    #[test]
    fn concurrent_callers_mount_the_run_directory_once() {
        if unshare(CloneFlags::CLONE_NEWNS).is_err() {
            return coracle_golden::skip("needs root");
        }
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        mount(Some("run"), "/run", Some("ramfs"), MsFlags::empty(), none).unwrap();
        let instance = Instance::of(Path::new("/data"));
        let path = instance.run_dir();
        std::fs::create_dir_all(&path).unwrap();

        // This thread is a first caller between its check and its mount.
        let first = Flock::lock(File::open(&path).unwrap(), FlockArg::LockExclusive).unwrap();
        let report = path.join("report");
        let second = std::thread::spawn(move || instance.prepare_run_dir().and_then(|()| std::fs::write(report, "")));
        while !second.is_finished() && !has_waiter(&first) {
            std::thread::yield_now();
        }
        mount(Some("coracle"), &path, Some("tmpfs"), MsFlags::empty(), none).unwrap();
        drop(first);
        second.join().unwrap().unwrap();

        assert!(path.join("report").exists(), "a mount hides the second caller's file");
        let mounts = std::fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
        assert_eq!(mounts.matches(path.to_str().unwrap()).count(), 1, "{mounts}");
    }

    #[test]
    fn spellings_of_one_directory_are_one_instance() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        let real = dir.path().join("real");
        std::fs::create_dir(&real).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        assert_eq!(Instance::of(&real), Instance::of(&link));
        assert_ne!(Instance::of(&real), Instance::of(dir.path()));
        assert_eq!(Instance::of(&real).id().len(), 8);
    }
}
