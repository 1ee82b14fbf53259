//! `/proc`, `/dev`, `/sys` and their like on kernels without `mount_setattr(2)`, which libcontainer calls for every mount.
//!
//! There the specification has no mounts, and the helper makes them with `mount(2)`.

use std::io;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::mount_point::{self, Kind};

/// The mounts that were taken out of a specification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelMounts {
    rootfs: PathBuf,
    /// SELinux context.
    label: Option<String>,
    mounts: Vec<KernelMount>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct KernelMount {
    destination: PathBuf,
    #[serde(rename = "type")]
    kind: String,
    options: Vec<String>,
}

impl KernelMounts {
    /// Takes all mounts out of `spec`.
    ///
    /// # Errors
    /// The specification has another shape than [`super::spec::spec`] gives it.
    pub fn take(spec: &mut Value) -> serde_json::Result<Self> {
        Ok(Self {
            rootfs: serde_json::from_value(spec["root"]["path"].clone())?,
            label: spec["linux"]["mountLabel"].as_str().map(str::to_owned),
            mounts: serde_json::from_value(std::mem::replace(&mut spec["mounts"], json!([])))?,
        })
    }

    /// Mounts what libcontainer fills with devices and terminals, in a mount namespace that only the container inherits.
    /// It also gets the node's processes at `/proc`, where it lists its descriptors on kernels before 5.11.
    pub(crate) fn mount_outside(&self) -> Result<(), String> {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_NEWNS)
            .and_then(|()| mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none))
            .map_err(|errno| format!("separate mounts: {}", errno.desc()))?;
        self.mount_all(&self.rootfs, |one| one.holds_devices() || one.kind == "proc")
    }

    /// Mounts the file systems that show the namespaces of the calling process. No volume may be attached yet.
    pub(crate) fn mount_inside(&self) -> Result<(), String> {
        umount2("/proc", MntFlags::MNT_DETACH).map_err(|errno| format!("remove the node's /proc: {}", errno.desc()))?;
        self.mount_all(Path::new("/"), |one| !one.holds_devices())
    }

    fn mount_all(&self, root: &Path, chosen: impl Fn(&KernelMount) -> bool) -> Result<(), String> {
        self.mounts.iter().filter(|one| chosen(one)).try_for_each(|one| {
            one.mount(root, self.label.as_deref())
                .map_err(|error| format!("mount {} at {}: {error}", one.kind, one.destination.display()))
        })
    }
}

impl KernelMount {
    fn holds_devices(&self) -> bool {
        self.destination == Path::new("/dev") || self.kind == "devpts"
    }

    fn mount(&self, root: &Path, label: Option<&str>) -> io::Result<()> {
        // Only the image has written to this root, so a path that is free of links stays so.
        let (_, path) = mount_point::create(&mount_point::open(root)?, &self.destination, Kind::Folder)?;
        if path != self.destination {
            return Err(io::Error::other("it must be mounted on an ordinary directory"));
        }
        let (mut flags, mut data) = (MsFlags::empty(), Vec::new());
        for option in &self.options {
            match option.as_str() {
                "rw" => {}
                "ro" => flags |= MsFlags::MS_RDONLY,
                "nosuid" => flags |= MsFlags::MS_NOSUID,
                "nodev" => flags |= MsFlags::MS_NODEV,
                "noexec" => flags |= MsFlags::MS_NOEXEC,
                "relatime" => flags |= MsFlags::MS_RELATIME,
                "strictatime" => flags |= MsFlags::MS_STRICTATIME,
                other => data.push(other.to_owned()),
            }
        }
        let labelled = label.filter(|_| matches!(self.kind.as_str(), "tmpfs" | "devpts"));
        data.extend(labelled.map(|label| format!("context=\"{label}\"")));
        let kind = if self.kind == "cgroup" { "cgroup2" } else { self.kind.as_str() };
        let target = root.join(path.strip_prefix("/").unwrap_or(&path));
        // Only the mount becomes read-only: the node may share the file system itself.
        mount(Some(kind), &target, Some(kind), flags - MsFlags::MS_RDONLY, Some(data.join(",").as_str()))?;
        if flags.contains(MsFlags::MS_RDONLY) {
            mount(None::<&str>, &target, None::<&str>, flags | MsFlags::MS_REMOUNT | MsFlags::MS_BIND, None::<&str>)?;
        }
        Ok(())
    }
}
