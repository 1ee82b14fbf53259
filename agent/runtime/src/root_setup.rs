//! Carries out a [`RootPlan`] in the helper: sources are opened on the node and attached inside the container.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::Path;

use coracle_host::idmap;
use nix::mount::{MsFlags, mount};

use super::MountPropagation;
use super::kernel_mounts::KernelMounts;
use super::mount_flags::{MountFlags, READ_ONLY, RESTRICTIONS};
use super::mount_point::{self, Kind};
use super::record;
use super::root_plan::{self, Bind, RootPlan};

/// Files of `/proc` that runc allows to be replaced, for lxcfs and the like. A mount on any other could fake a security setting.
const REPLACEABLE_IN_PROC: [&str; 10] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "slabinfo",
    "stat",
    "swaps",
    "sys/crypto/fips_enabled",
    "sys/kernel/ns_last_pid",
    "uptime",
];

/// A plan with a detached copy of each source.
pub(crate) struct RootSetup {
    plan: RootPlan,
    sources: Vec<OwnedFd>,
}

impl RootSetup {
    /// To be called in the node's mount namespace, which the process may have left afterwards.
    pub fn open(bundle: &Path) -> Result<Self, String> {
        let plan = load(bundle)?;
        let owners = plan.user_namespace.as_ref().map(fs::File::open).transpose();
        let owners = owners.map_err(|error| format!("open the user namespace: {error}"))?;
        let open = |bind: &Bind| {
            let copy = idmap::copy(&bind.mount.host_path, owners.as_ref().filter(|_| bind.map_ids), true);
            let configured = copy.and_then(|copy| match plan.kernel_mounts {
                None => configure(&MountFlags::Attributes, bind, &copy).map(|()| copy),
                Some(_) => Ok(copy),
            });
            configured.map_err(|error| match error.raw_os_error() {
                Some(libc::EINVAL) if bind.map_ids => format!(
                    "{}: its file system does not support volumes of pods with `hostUsers: false`",
                    bind.mount.host_path.display()
                ),
                _ => mount_error(bind, &error),
            })
        };
        let sources = plan.binds.iter().map(open).collect::<Result<_, _>>()?;
        plan.kernel_mounts.as_ref().map(KernelMounts::mount_outside).transpose()?;
        Ok(Self { plan, sources })
    }

    /// To be called in the container's root, with every capability. Creates `cwd` too, which may lie in a volume.
    pub fn apply(self, cwd: &str, mount_label: Option<&str>) -> Result<(), String> {
        let failed = |what: String| move |error: io::Error| format!("{what}: {error}");
        let root = mount_point::open(Path::new("/")).map_err(failed("open the root".to_owned()))?;
        let flags = match &self.plan.kernel_mounts {
            None => MountFlags::Attributes,
            Some(mounts) => {
                mounts.mount_inside()?;
                MountFlags::by_remount().map_err(failed("open /proc".to_owned()))?
            }
        };
        // libcontainer has just created and verified it; a volume may replace it.
        let null = mount_point::open(Path::new("/dev/null")).map_err(failed("open /dev/null".to_owned()))?;
        // libcontainer misnames this link. Nothing depends on it.
        let _ = fs::rename("/dev/kcore", "/dev/core");
        for (path, target) in &self.plan.links {
            symlink(target, path).map_err(failed(format!("create {}", path.display())))?;
        }
        for (bind, source) in self.plan.binds.iter().zip(self.sources) {
            attach(&root, bind, &source).map_err(|error| mount_error(bind, &error))?;
            if matches!(flags, MountFlags::Remount { .. }) {
                configure(&flags, bind, &source).map_err(|error| mount_error(bind, &error))?;
            }
        }
        match mount_point::create(&root, Path::new(cwd), Kind::Folder) {
            // A file system that squashes root: the container's user may still enter.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            created => drop(created.map_err(failed(format!("create working directory {cwd:?}")))?),
        }
        if self.plan.readonly_root {
            flags.set(&root, READ_ONLY, false).map_err(failed("make the root read-only".to_owned()))?;
        }
        for path in &self.plan.readonly_paths {
            if_present(path, |target| make_readonly(&flags, target))
                .map_err(failed(format!("make {path} read-only")))?;
        }
        for path in &self.plan.masked_paths {
            if_present(path, |target| mask(path, target, &null, mount_label))
                .map_err(failed(format!("mask {path}")))?;
        }
        Ok(())
    }
}

/// Attaches [`RootPlan::before_hooks`]. To be called in the container's mount namespace while it still has the node's root.
pub(crate) fn attach_before_hooks(bundle: &Path) -> Result<(), String> {
    let plan = load(bundle)?;
    let root = mount_point::open(&bundle.join("rootfs")).map_err(|error| format!("open the root: {error}"))?;
    let flags = match plan.kernel_mounts {
        None => MountFlags::Attributes,
        Some(_) => MountFlags::by_remount().map_err(|error| format!("open /proc: {error}"))?,
    };
    plan.before_hooks.iter().try_for_each(|bind| {
        let attached = idmap::copy(&bind.mount.host_path, None, true).and_then(|source| {
            attach(&root, bind, &source)?;
            configure(&flags, bind, &source)
        });
        attached.map_err(|error| mount_error(bind, &error))
    })
}

fn load(bundle: &Path) -> Result<RootPlan, String> {
    record::load(&bundle.join(root_plan::FILE)).map_err(|error| format!("read {}: {error}", root_plan::FILE))
}

fn mount_error(bind: &Bind, error: &io::Error) -> String {
    format!("error mounting {:?} to rootfs at {:?}: {error}", bind.mount.host_path, bind.mount.container_path)
}

/// Gives the copy of a source its propagation and its flags.
fn configure(flags: &MountFlags, bind: &Bind, copy: &OwnedFd) -> io::Result<()> {
    let mount = &bind.mount;
    let propagation = match mount.propagation {
        MountPropagation::Private => MsFlags::MS_PRIVATE,
        MountPropagation::HostToContainer => MsFlags::MS_SLAVE,
        MountPropagation::Bidirectional => MsFlags::MS_SHARED,
    };
    flags.propagate(copy, propagation)?;
    if bind.restricted {
        flags.set(copy, RESTRICTIONS, false)?;
    } else {
        match flags.clear(copy, RESTRICTIONS) {
            // The node is a container itself, and the flags are locked.
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {}
            cleared => cleared?,
        }
    }
    if bind.restrictions != 0 {
        flags.set(copy, bind.restrictions, false)?;
    }
    if mount.readonly {
        flags.set(copy, READ_ONLY, mount.recursive_read_only)?;
    }
    flags.set_options(copy, &mount.options)
}

fn attach(root: &OwnedFd, bind: &Bind, source: &OwnedFd) -> io::Result<()> {
    let kind = Kind::of(source)?;
    let (target, path) = mount_point::create(root, Path::new(&bind.mount.container_path), kind)?;
    let refusal = match path.strip_prefix("/proc").map(|below| below.to_str().unwrap_or("?")) {
        Ok("") if !is_procfs(source)? => Some("only a proc file system can be mounted at /proc"),
        Ok(below) if !below.is_empty() && !REPLACEABLE_IN_PROC.contains(&below) => Some("the target is inside /proc"),
        _ if path == Path::new("/") => Some("a volume cannot replace the root"),
        _ => match (kind, Kind::of(&target)?) {
            (Kind::Folder, Kind::File) => Some("not a directory: the source is a directory and the target is a file"),
            (Kind::File, Kind::Folder) => Some("not a directory: the source is a file and the target is a directory"),
            _ => None,
        },
    };
    match refusal {
        Some(reason) => Err(io::Error::other(reason)),
        None => idmap::attach_at(source, &target),
    }
}

fn is_procfs(file: &OwnedFd) -> io::Result<bool> {
    Ok(nix::sys::statfs::fstatfs(file)?.filesystem_type() == nix::sys::statfs::PROC_SUPER_MAGIC)
}

/// Kernels differ in the files that they have.
fn if_present(path: &str, act: impl FnOnce(&OwnedFd) -> io::Result<()>) -> io::Result<()> {
    match mount_point::open(Path::new(path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        target => act(&target?),
    }
}

fn make_readonly(flags: &MountFlags, target: &OwnedFd) -> io::Result<()> {
    let copy = idmap::copy_at(target.as_raw_fd(), Path::new(""), None, true)?;
    idmap::attach_at(&copy, target)?;
    flags.set(&copy, READ_ONLY, false)
}

/// A folder becomes empty, a file the null device.
fn mask(path: &str, target: &OwnedFd, null: &OwnedFd, mount_label: Option<&str>) -> io::Result<()> {
    match Kind::of(target)? {
        Kind::Folder => {
            let options = mount_label.map(|label| format!("context=\"{label}\""));
            Ok(mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::MS_RDONLY, options.as_deref())?)
        }
        Kind::File => idmap::attach_at(&idmap::copy_at(null.as_raw_fd(), Path::new(""), None, false)?, target),
    }
}
