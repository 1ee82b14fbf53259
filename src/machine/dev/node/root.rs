//! The mounts of a node. Its root directory is a folder of the cluster, into which the host's programs and certificates are
//! mounted read-only. It has no other file of the host, no disk and no watchdog, and it keeps none of the host's mounts busy.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::sys::statvfs::{FsFlags, statvfs};

use crate::cgroups::{self, Cgroup};
use crate::error::Step;
use crate::folder::Cluster;
use crate::spec::Mount;
use crate::{DevError, cache};

/// Where the host's root directory is while the node's is built.
const HOST: &str = "/.host";
/// They are links into `/usr` on most systems.
const PROGRAM_DIRS: &str = "/bin /sbin /lib /lib32 /lib64";
/// What helpers such as `modprobe` and `mount.nfs`, a shell and TLS need of the host.
const SHARED: &str = "/usr /etc/alternatives /etc/ld.so.cache /etc/nsswitch.conf /etc/passwd /etc/group /etc/protocols \
    /etc/services /etc/netconfig /etc/modprobe.d /etc/os-release /etc/localtime /etc/ssl/certs /etc/ssl/cert.pem \
    /etc/ssl/ca-bundle.pem /etc/ca-certificates /etc/pki/ca-trust /etc/pki/tls/certs /var/lib/ca-certificates";
const FOLDERS: &str = "/etc/coracle /root /var/lib /var/log /tmp /var/tmp";
const DEVICES: [(&str, u64, u64); 8] = [
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
    ("fuse", 10, 229),
    ("net/tun", 10, 200),
];
const LINKS: [(&str, &str); 6] = [
    ("/dev/ptmx", "pts/ptmx"),
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/var/run", "../run"),
];
const NONE: Option<&str> = None;
const NO_SUID_DEV_EXEC: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);

/// What is taken from the host. It is resolved while paths still have the host's meaning.
struct Plan {
    binary: PathBuf,
    links: Vec<(PathBuf, PathBuf)>,
    cgroups: Vec<Mount>,
    /// Such as `cpu`, which leads to `cpu,cpuacct`.
    cgroup_links: Vec<(PathBuf, PathBuf)>,
    shared: Vec<Mount>,
}

/// Builds the root directory in this process's new mount namespace, and changes to it. Everything is created after `pivot_root`,
/// so no link in the node's folder can lead to the host. `write_files` runs before the user's mounts can cover its files.
pub(super) fn enter(
    cluster: &Cluster,
    node: &str,
    cgroup: &Cgroup,
    mounts: &[Mount],
    write_files: impl FnOnce() -> Result<(), DevError>,
) -> Result<(), DevError> {
    let plan = Plan::read(cluster, cgroup);
    let root = cluster.node_root(node);
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).step("separate the node's mounts")?;
    let old_root = root.join(HOST.trim_start_matches('/'));
    fs::create_dir_all(&old_root).step(format_args!("create {}", old_root.display()))?;
    mount(Some(&root), &root, NONE, MsFlags::MS_BIND, NONE).step("mount the node's root directory")?;
    nix::unistd::pivot_root(&root, &old_root).step("change the root directory")?;
    std::env::set_current_dir("/").step("change the root directory")?;

    install_binary(&plan.binary, &root).step("install the binary in the node")?;
    create_folders()?;
    mount_kernel_file_systems(&plan)?;
    plan.links.iter().try_for_each(|(path, target)| link(path, target))?;
    write_files()?;
    plan.shared.iter().chain(mounts).try_for_each(bind)?;

    umount2(HOST, MntFlags::MNT_DETACH).step("detach the host's root directory")?;
    let _ = fs::remove_dir(HOST);
    // As on a host with systemd, so that volumes can propagate between pods. The host has no peer of these mounts.
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SHARED, NONE).step("share the node's mounts")
}

impl Plan {
    fn read(cluster: &Cluster, cgroup: &Cgroup) -> Plan {
        let with_target = |path: PathBuf| Some((path.clone(), path.read_link().ok()?));
        let links: Vec<_> = PROGRAM_DIRS.split(' ').map(PathBuf::from).filter_map(with_target).collect();
        let paths = SHARED.split_whitespace().chain(PROGRAM_DIRS.split(' ')).map(Path::new);
        let read_only = |source: &Path, target: &Path| {
            Some(Mount { source: source.canonicalize().ok()?, target: target.to_owned(), read_only: true })
        };
        let paths = paths.filter(|path| !links.iter().any(|(link, _)| link == path));
        let mut shared: Vec<Mount> = paths.filter_map(|path| read_only(path, path)).collect();
        shared.extend(read_only(&cache::layers(&cluster.clusters()), Path::new(cache::LAYERS_IN_NODE)));
        let own_cgroup = |target: PathBuf| Mount { source: cgroup.folder(&target), target, read_only: false };
        let entries = fs::read_dir(cgroups::ROOT).into_iter().flatten().flatten();
        Plan {
            binary: cluster.binary(),
            links,
            cgroups: cgroups::mounts().into_iter().map(own_cgroup).collect(),
            cgroup_links: entries.map(|entry| entry.path()).filter_map(with_target).collect(),
            shared,
        }
    }
}

/// Each node has its own name for the file, so that an upgrade of one replaces nothing of the others or of the host.
fn install_binary(binary: &Path, root: &Path) -> std::io::Result<()> {
    let installed = Path::new(super::BINARY);
    if installed.exists() {
        return Ok(());
    }
    fs::create_dir_all(installed.parent().unwrap_or(installed))?;
    // A hard link cannot cross mounts, so both paths lead through the host's.
    fs::hard_link(below(HOST, binary), below(below(HOST, root), installed))
}

fn create_folders() -> Result<(), DevError> {
    for folder in FOLDERS.split(' ') {
        let mode = if folder.ends_with("/tmp") { 0o1777 } else { 0o755 };
        let created =
            fs::create_dir_all(folder).and_then(|()| fs::set_permissions(folder, Permissions::from_mode(mode)));
        created.step(format_args!("create {folder}"))?;
    }
    Ok(())
}

fn mount_kernel_file_systems(plan: &Plan) -> Result<(), DevError> {
    mount_new("proc", "/proc", NO_SUID_DEV_EXEC, "")?;
    // A pod with a user namespace can mount sysfs only if this mount is writable.
    mount_new("sysfs", "/sys", NO_SUID_DEV_EXEC, "")?;
    mount_new("tmpfs", "/run", MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=755,size=20%")?;
    mount_new("tmpfs", "/dev", MsFlags::MS_NOSUID, "mode=755,size=1m")?;
    mount_new("devpts", "/dev/pts", MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC, "newinstance,ptmxmode=666,mode=620")?;
    mount_new("tmpfs", "/dev/shm", MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=1777")?;
    fs::create_dir("/dev/net").step("create /dev/net")?;
    for (name, major, minor) in DEVICES {
        let path = Path::new("/dev").join(name);
        mknod(&path, SFlag::S_IFCHR, Mode::empty(), makedev(major, minor)).step(format_args!("create /dev/{name}"))?;
        fs::set_permissions(&path, Permissions::from_mode(0o666)).step(format_args!("create /dev/{name}"))?;
    }
    LINKS.iter().try_for_each(|(path, target)| link(Path::new(path), Path::new(target)))?;
    if !plan.cgroups.iter().any(|mount| mount.target == Path::new(cgroups::ROOT)) {
        mount_new("tmpfs", cgroups::ROOT, NO_SUID_DEV_EXEC, "mode=755")?;
    }
    plan.cgroups.iter().try_for_each(bind)?;
    plan.cgroup_links.iter().try_for_each(|(path, target)| link(path, target))
}

fn mount_new(kind: &str, target: &str, flags: MsFlags, options: &str) -> Result<(), DevError> {
    let step = format_args!("mount {target} in the node");
    fs::create_dir_all(target).step(step)?;
    mount(Some(kind), target, Some(kind), flags, Some(options)).step(step)
}

fn bind(Mount { source, target, read_only }: &Mount) -> Result<(), DevError> {
    let step = format_args!("mount {} at {} in the node", source.display(), target.display());
    let source = below(HOST, source);
    if source.metadata().step(step)?.is_dir() {
        fs::create_dir_all(target).step(step)?;
    } else if !target.exists() {
        fs::create_dir_all(target.parent().unwrap_or(target)).and_then(|()| File::create(target)).step(step)?;
    }
    mount(Some(&source), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE).step(step)?;
    if *read_only { make_read_only(target).step(step) } else { Ok(()) }
}

/// A remount affects one mount, so those below `target` need their own.
fn make_read_only(target: &Path) -> std::io::Result<()> {
    let target = target.canonicalize()?;
    let points = coracle_host::mounts::parse(&fs::read("/proc/self/mountinfo")?);
    for point in points.iter().filter(|point| point.starts_with(&target)) {
        // The table also lists mounts that others cover.
        let Ok(present) = statvfs(point) else { continue };
        let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
        flags.set(MsFlags::MS_NOSUID, present.flags().contains(FsFlags::ST_NOSUID));
        flags.set(MsFlags::MS_NODEV, present.flags().contains(FsFlags::ST_NODEV));
        flags.set(MsFlags::MS_NOEXEC, present.flags().contains(FsFlags::ST_NOEXEC));
        match mount(NONE, point, NONE, flags, NONE) {
            Err(nix::Error::EINVAL) if *point != target => {}
            remounted => remounted?,
        }
    }
    Ok(())
}

fn link(path: &Path, target: &Path) -> Result<(), DevError> {
    match symlink(target, path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        linked => linked.step(format_args!("create {}", path.display())),
    }
}

fn below(root: impl AsRef<Path>, path: &Path) -> PathBuf {
    root.as_ref().join(path.strip_prefix("/").unwrap_or(path))
}
