//! A second name for a pod's network namespace, in `/var/run/netns`. The daemons of Cilium and Multus run in pods and mount only that
//! folder.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use coracle_host::mounts;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns};
use nix::sys::statfs::{NSFS_MAGIC, statfs};
use parking_lot::Mutex;

use crate::NetworkError;
use crate::netlink::message::Batch;
use crate::netlink::{NetlinkError, Socket};

const FOLDER: &str = "/var/run/netns";

fn path(container_id: &str) -> PathBuf {
    Path::new(FOLDER).join(format!("cni-{container_id:.32}"))
}

/// The name, while it leads to the namespace.
pub fn pinned(container_id: &str) -> Option<PathBuf> {
    Some(path(container_id)).filter(|path| statfs(path).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC))
}

/// Creates the name and brings up the loopback link, which plug-ins leave to the runtime. Leaves the calling thread in the namespace.
pub fn pin(container_id: &str, netns: &Path) -> Result<(), NetworkError> {
    let path = path(container_id);
    let bind = || -> io::Result<()> {
        share_folder()?;
        File::create(&path)?;
        mount(Some(netns), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        Ok(setns(File::open(&path)?, CloneFlags::CLONE_NEWNET)?)
    };
    bind().map_err(|source| NetworkError::Namespace { path: path.clone(), source })?;
    let mut socket = Socket::route().map_err(NetlinkError::from)?;
    let loopback = socket.link("lo")?.ok_or(NetlinkError::Answer("find the loopback link"))?;
    let mut batch = Batch::new();
    batch.set_up(loopback.index, &[], true);
    Ok(socket.apply(&mut batch)?)
}

/// Makes the folder a shared mount as `ip netns add` does. If that command did it later, it would cover the names with copies, and
/// they could not be removed.
fn share_folder() -> io::Result<()> {
    static IS_SHARED: Mutex<bool> = Mutex::new(false);
    let mut is_shared = IS_SHARED.lock();
    fs::create_dir_all(FOLDER)?;
    if !*is_shared {
        mounts::make_shared(&fs::canonicalize(FOLDER)?).map_err(io::Error::other)?;
        *is_shared = true;
    }
    Ok(())
}

/// Removes the name, if it is there.
pub fn unpin(container_id: &str) -> Result<(), NetworkError> {
    let path = path(container_id);
    // If a mount stays, the file cannot be removed, and that is the error.
    let _ = umount2(&path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
    super::record::remove_file(path)
}
