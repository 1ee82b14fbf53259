//! Mounts that the helper attaches itself, after libcontainer has built the container's root. Storage drivers need both kinds:
//!
//! - `Bidirectional`. libcontainer 0.7 knows one propagation for all mounts, so every mount would leak to a node whose root is
//!   shared. It mounts them as slaves instead, which creates the mount points, and here they are all replaced.
//! - The node's `/dev` at `/dev`, in which libcontainer would create devices and replace `ptmx`.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, umount2};

use super::{Mount, MountPropagation};
use crate::idmap;

/// Whether this is the node's `/dev` in the place of the container's.
pub(super) fn is_node_dev(mount: &Mount) -> bool {
    mount.host_path == Path::new("/dev") && mount.host_path == Path::new(&mount.container_path)
}

/// Which of a container's mounts are late, outer before inner. For ordinary containers none.
pub(super) fn select(mounts: &[Mount]) -> Vec<&Mount> {
    let all = mounts.iter().any(|mount| mount.propagation == MountPropagation::Bidirectional);
    let dev = mounts.iter().any(is_node_dev);
    let is_late = |mount: &&Mount| all || (dev && Path::new(&mount.container_path).starts_with("/dev"));
    let mut late: Vec<_> = mounts.iter().filter(is_late).collect();
    late.sort_by_key(|mount| Path::new(&mount.container_path).components().count());
    late
}

/// Detached copies of the sources, with their places in the container. The descriptors close on exec.
pub(super) struct LateMounts(Vec<(OwnedFd, PathBuf)>);

impl LateMounts {
    /// To be called in the node's mount namespace.
    pub fn open(mounts: &[Mount]) -> io::Result<Self> {
        let copies = select(mounts).into_iter().map(|mount| {
            let copy = idmap::copy(&mount.host_path, None, true)?;
            let propagation = match mount.propagation {
                MountPropagation::Private => MsFlags::MS_PRIVATE,
                MountPropagation::HostToContainer => MsFlags::MS_SLAVE,
                MountPropagation::Bidirectional => MsFlags::MS_SHARED,
            };
            idmap::change(&copy, 0, propagation, true)?;
            if mount.readonly {
                idmap::change(&copy, libc::MOUNT_ATTR_RDONLY, MsFlags::empty(), mount.recursive_read_only)?;
            }
            Ok((copy, Path::new("/").join(&mount.container_path)))
        });
        copies.collect::<io::Result<_>>().map(Self)
    }

    /// To be called in the container's root. `cwd` is entered again, because it may be in a replaced mount.
    pub fn attach(&self, cwd: &str) -> Result<(), String> {
        if self.0.is_empty() {
            return Ok(());
        }
        // All before the first is attached: from then on an unmount could propagate to the node.
        for (_, target) in self.0.iter().rev() {
            let _ = umount2(target, MntFlags::MNT_DETACH);
        }
        for (copy, target) in &self.0 {
            idmap::attach(copy, target).map_err(|error| format!("mount {}: {error}", target.display()))?;
        }
        std::env::set_current_dir(cwd).map_err(|error| format!("enter {cwd}: {error}"))
    }
}
