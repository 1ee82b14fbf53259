//! What containers need of the machine, found out by trying it. `coracle check-config` prints it, and every start of a node
//! runs it. The trials take milliseconds, happen in namespaces of their own and leave nothing behind.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use coracle_images::overlay::{self, Upper};
use coracle_network::check::Fact;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

/// The oldest kernel that is supported.
pub const OLDEST_KERNEL: (u32, u32) = (5, 10);

const NEWER_KERNEL: &str =
    "install Linux 5.10 or newer; inside a container, use a privileged one whose seccomp profile allows the call";

/// Tries everything that containers need beside the network. `data_dir` need not exist.
#[must_use]
pub fn facts(data_dir: &Path) -> Vec<Fact> {
    let mut facts = vec![
        fact("root", root(), "run it as root"),
        fact("system calls of Linux 5.10", system_calls(), NEWER_KERNEL),
        fact("seccomp", seccomp(), "use a kernel with CONFIG_SECCOMP_FILTER"),
        fact(
            "cgroups can be created",
            coracle_runtime::cgroup_check::probe(),
            "mount /sys/fs/cgroup writable (with OpenRC: rc-service cgroups start); inside a container, use a privileged one",
        ),
        fact(
            "cgroup: devices",
            coracle_runtime::devices::probe(),
            "use a kernel with CONFIG_CGROUP_BPF and CONFIG_BPF_SYSCALL, or boot with systemd.unified_cgroup_hierarchy=0",
        ),
    ];
    let in_namespaces = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("check-machine".into());
        let trial = thread.spawn_scoped(scope, || in_namespaces(data_dir))?;
        trial.join().map_err(|_| io::Error::other("the check panicked"))
    });
    match in_namespaces {
        Ok(more) => facts.extend(more),
        Err(error) => facts.push(fact("threads", Err(error), "raise the process limit")),
    }
    facts
}

fn fact(name: &'static str, result: io::Result<()>, remedy: &'static str) -> Fact {
    Fact { name, lack: result.err().map(|error| error.to_string()), remedy, optional: false }
}

fn root() -> io::Result<()> {
    let user = nix::unistd::geteuid();
    if user.is_root() { Ok(()) } else { Err(io::Error::other(format!("running as user {user}"))) }
}

/// Each call gets arguments that it refuses: any other error means that the kernel or a filter does not offer it.
fn system_calls() -> io::Result<()> {
    let calls = [
        ("open_tree", libc::SYS_open_tree),
        ("move_mount", libc::SYS_move_mount),
        ("fsopen", libc::SYS_fsopen),
        ("close_range", libc::SYS_close_range),
        ("openat2", libc::SYS_openat2),
    ];
    let is_missing = |number| {
        // SAFETY: all-ones is no descriptor, no valid set of flags and no readable address.
        let result = unsafe { libc::syscall(number, -1isize, -1isize, -1isize, -1isize, -1isize) };
        matches!(Errno::result(result), Err(Errno::ENOSYS | Errno::EPERM))
    };
    let missing: Vec<_> = calls.into_iter().filter(|(_, number)| is_missing(*number)).map(|(name, _)| name).collect();
    if missing.is_empty() { Ok(()) } else { Err(io::Error::other(format!("the kernel lacks {}", missing.join(", ")))) }
}

fn seccomp() -> io::Result<()> {
    // SAFETY: the kernel refuses the null pointer, and only one with filters reads it.
    match Errno::result(unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, 0usize, 0, 0) }) {
        Ok(_) | Err(Errno::EFAULT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Moves the calling thread into new namespaces, so it must end afterwards.
fn in_namespaces(data_dir: &Path) -> Vec<Fact> {
    let enter = |name, flag, remedy| fact(name, unshare(flag).map_err(io::Error::from), remedy);
    let none = None::<&str>;
    let private = unshare(CloneFlags::CLONE_NEWNS)
        .and_then(|()| mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none));
    let mut facts = vec![
        fact(
            "mount namespaces",
            private.map_err(io::Error::from),
            "use a kernel with CONFIG_NAMESPACES; inside a container, use a privileged one; a chroot does not work",
        ),
        enter("ipc namespaces", CloneFlags::CLONE_NEWIPC, "use a kernel with CONFIG_IPC_NS"),
        enter("uts namespaces", CloneFlags::CLONE_NEWUTS, "use a kernel with CONFIG_UTS_NS"),
        enter("network namespaces", CloneFlags::CLONE_NEWNET, "use a kernel with CONFIG_NET_NS"),
    ];
    if facts.iter().all(|fact| fact.lack.is_none()) {
        facts.push(coracle_network::check::veth_fact());
        facts.extend(file_systems(data_dir));
    }
    // Last, because the thread cannot start another afterwards.
    facts.push(enter("pid namespaces", CloneFlags::CLONE_NEWPID, "use a kernel with CONFIG_PID_NS"));
    facts
}

fn file_systems(data_dir: &Path) -> Vec<Fact> {
    let scratch = match Scratch::below(data_dir) {
        Ok(scratch) => scratch,
        // A full disk is the eviction manager's to clear, which needs a running node.
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            return vec![Fact {
                optional: true,
                ..fact("free space in the data directory", Err(error), "free some disk space")
            }];
        }
        Err(error) => {
            return vec![fact(
                "a writable data directory",
                Err(error),
                "set --data-dir to a directory on a writable disk",
            )];
        }
    };
    let mounts = |kind: &str| {
        mount(Some(kind), &scratch.0, Some(kind), MsFlags::empty(), None::<&str>)
            .and_then(|()| umount2(&scratch.0, MntFlags::MNT_DETACH))
            .map_err(io::Error::from)
    };
    let overlay = overlay_in(&scratch.0);
    let is_full = overlay.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
    let remedy = "put --data-dir on ext4, XFS or btrfs, not on overlayfs, NFS or FAT (in Docker: a volume at the data folder); \
                  the kernel needs CONFIG_OVERLAY_FS (modprobe overlay)";
    vec![
        fact("tmpfs", mounts("tmpfs"), "use a kernel with CONFIG_TMPFS"),
        fact("mqueue", mounts("mqueue"), "use a kernel with CONFIG_POSIX_MQUEUE"),
        Fact { optional: is_full, ..fact("overlayfs on the data directory's file system", overlay, remedy) },
    ]
}

/// Mounts a root filesystem as for a container, and writes and removes a file in it.
fn overlay_in(folder: &Path) -> io::Result<()> {
    let [lower, upper, work, root] = ["lower", "upper", "work", "root"].map(|name| folder.join(name));
    [&lower, &upper, &work, &root].into_iter().try_for_each(fs::create_dir)?;
    fs::write(lower.join("removed"), "")?;
    overlay::mount(folder, &["lower"], Some(Upper { folder: &upper, work: &work, label: None }), &root)?;
    let use_it = || {
        fs::write(root.join("written"), "")?;
        fs::remove_file(root.join("removed"))?;
        match fs::read_dir(&root)?.count() {
            1 => Ok(()),
            _ => Err(io::Error::other("deleted files remain visible")),
        }
    };
    let used = use_it();
    umount2(&root, MntFlags::MNT_DETACH)?;
    used
}

/// A folder on the file system that holds, or will hold, the containers' writable layers.
struct Scratch(PathBuf);

impl Scratch {
    fn below(data_dir: &Path) -> io::Result<Self> {
        let layers = std::path::absolute(data_dir.join("agent/containers"))?;
        // The runtime owns every entry of its own folder, so that one is used only when it is a file system of its own.
        let device = |path: &Path| fs::metadata(path).map(|found| std::os::unix::fs::MetadataExt::dev(&found)).ok();
        let skipped = usize::from(layers.parent().is_some_and(|parent| device(parent) == device(&layers)));
        let existing = layers.ancestors().skip(skipped).find(|folder| folder.is_dir()).unwrap_or(Path::new("/"));
        let path = existing.join(format!(".coracle-check-{:08x}", rand::random::<u32>()));
        std::os::unix::fs::DirBuilderExt::mode(&mut fs::DirBuilder::new(), 0o700).create(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = coracle_host::tree::remove(&self.0) {
            tracing::warn!(%error, path = %self.0.display(), "failed to remove the temporary directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failures(data_dir: &Path) -> Vec<&'static str> {
        facts(data_dir).into_iter().filter(|fact| fact.lack.is_some()).map(|fact| fact.name).collect()
    }

    #[test]
    fn the_test_machine_passes_and_nothing_is_left() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(failures(&dir.path().join("missing/data")), [""; 0]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_data_folder_on_overlayfs_or_read_only_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().to_owned();
        let trial = std::thread::spawn(move || {
            let none = None::<&str>;
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            let [lower, upper, work, root] = ["lower", "upper", "work", "root"].map(|name| folder.join(name));
            [&lower, &upper, &work, &root].into_iter().try_for_each(fs::create_dir).unwrap();
            overlay::mount(&folder, &["lower"], Some(Upper { folder: &upper, work: &work, label: None }), &root)
                .unwrap();
            assert_eq!(failures(&root.join("data")), ["overlayfs on the data directory's file system"]);
            mount(Some("tmpfs"), &root, Some("tmpfs"), MsFlags::MS_RDONLY, none).unwrap();
            assert_eq!(failures(&root), ["a writable data directory"]);
        });
        trial.join().unwrap();
    }
}
