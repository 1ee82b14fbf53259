//! ext4 on a primary, and its mounts.
//!
//! While a volume is not mounted, a file takes the place of its mount point. So no runtime can create an empty folder for a pod there.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_common::files;
use coracle_host::mounts;
use coracle_volume_types::replicated::DATA;
use coracle_volumes::{replicated, subpath};
use nix::mount::{MsFlags, mount};

use crate::drbd::MAJOR;
use crate::machine::{Lock, Machine, Session, read_number};
use crate::{Error, backing, program};

pub(crate) const FORMAT: &str = "mkfs.ext4";
pub(crate) const RESIZE: &str = "resize2fs";
/// The features are named, because the peer may have an older kernel. Nothing is zeroed, since a loop device does that by giving
/// the room away, and with checksums ext4 does not need it.
const FORMAT_OPTIONS: &str = "-q -F -T default -b 4096 -I 256 -i 16384 -m 0 \
    -E nodiscard,lazy_itable_init=1,lazy_journal_init=1 \
    -O none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,large_file,huge_file,dir_nlink,\
    extra_isize,metadata_csum";
/// With `nobarrier`, ext4 sends no flushes; see [`backing`].
const MOUNT_OPTIONS: &str = "nobarrier,noinit_itable,errors=remount-ro";
/// Beside [`DATA`]: the size of the device when the file system was last fitted to it. ext4 may leave the end of that unused.
const SIZE_FILE: &str = "size";
/// The percentage of the machine's dirty pages that a volume may have. A frozen one would otherwise throttle all writers.
const DIRTY_PERCENT: &str = "10";
const TIMEOUT: Duration = Duration::from_mins(30);

/// The file system of a copy.
pub(crate) struct FileSystem<'a> {
    pub machine: &'a Machine,
    pub session: &'a Session,
}

/// The mount table of a process.
pub(crate) struct MountTable(Vec<u8>);

/// It keeps a file system alive after its last unmount. The release writes to the device, so it happens on another thread.
pub(crate) struct Hold(Option<File>);

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(file) = self.0.take() {
            drop(std::thread::Builder::new().name("replica-work".into()).spawn(move || drop(file)));
        }
    }
}

impl MountTable {
    pub fn read(process: &str) -> Result<Self, Error> {
        let path = format!("/proc/{process}/mountinfo");
        fs::read(&path).map(Self).map_err(Error::io("read", path))
    }

    /// Where the device of a session is mounted, as a whole or in part.
    pub fn points(&self, session: &Session) -> Vec<PathBuf> {
        let device = format!("{MAJOR}:{}", session.minor());
        let lines = self.0.split(|byte| *byte == b'\n');
        let own = lines.filter(|line| line.split(|byte| *byte == b' ').nth(2) == Some(device.as_bytes()));
        own.flat_map(mounts::parse).collect()
    }
}

impl FileSystem<'_> {
    pub fn point(&self) -> PathBuf {
        self.machine.mounts.join(&self.session.volume)
    }

    /// The size of its device.
    pub fn device_bytes(&self) -> u64 {
        backing::device_bytes(&self.device_name())
    }

    /// While the result lives, the device stays a primary, and its number is not given to another copy.
    pub fn open_device(&self) -> Result<File, Error> {
        File::open(self.device()).map_err(Error::io("open", self.device()))
    }

    /// Kernels before 6.2 lack `strict_limit`.
    pub fn limit_dirty_pages(&self) {
        for (name, value) in [("max_ratio", DIRTY_PERCENT), ("strict_limit", "1")] {
            if let Err(error) = fs::write(format!("/sys/class/bdi/{MAJOR}:{}/{name}", self.session.minor()), value) {
                tracing::debug!(%error, name, "failed to limit the dirty pages of a replicated volume");
            }
        }
    }

    pub fn is_mounted(&self, table: &MountTable) -> bool {
        table.points(self.session).contains(&self.point())
    }

    /// Whether another copy of the volume is mounted. Its pods are not those of this copy.
    pub fn is_replaced(&self) -> Result<bool, Error> {
        let table = MountTable::read("self")?;
        Ok(mounts::parse(&table.0).contains(&self.point()) && !self.is_mounted(&table))
    }

    /// The uids of the pods that have any part of it.
    pub fn users(&self) -> Vec<String> {
        replicated::users(&self.session.pods_dir, &self.point())
    }

    pub fn require_unused(&self) -> Result<(), Error> {
        if let Some(uid) = self.users().pop() {
            return Err(Error::UsedByPod(uid));
        }
        let other = MountTable::read("self")?.points(self.session).into_iter().find(|point| *point != self.point());
        other.map_or(Ok(()), |point| Err(Error::MountedElsewhere(point)))
    }

    /// Makes an empty one, and mounts it.
    pub fn format(&self, lock: &Lock) -> Result<(), Error> {
        self.unmount()?;
        let (device, bytes) = (self.device(), self.device_bytes());
        let arguments: Vec<&str> = FORMAT_OPTIONS.split_whitespace().chain([device.as_str()]).collect();
        // This drops the flushes of mkfs. DRBD resets it with each connection, so it cannot replace `nobarrier`.
        let cache = format!("/sys/block/{}/queue/write_cache", self.device_name());
        fs::write(&cache, "write through").map_err(Error::io("write", cache))?;
        program::run(lock, FORMAT, &arguments, TIMEOUT)?;
        self.mount()?;
        self.record_size(bytes)
    }

    pub fn mount(&self) -> Result<(), Error> {
        let point = self.point();
        if self.is_replaced()? {
            return Err(Error::Occupied(point));
        }
        if !self.is_mounted(&MountTable::read("self")?) {
            files::private_folder(&self.machine.mounts).map_err(Error::io("create", &self.machine.mounts))?;
            let _ = fs::remove_file(&point);
            fs::create_dir_all(&point).map_err(Error::io("create", &point))?;
            if let Err(errno) =
                mount(Some(&*self.device()), &point, Some("ext4"), MsFlags::empty(), Some(MOUNT_OPTIONS))
            {
                self.seal();
                return Err(Error::io("mount", point)(errno));
            }
        }
        self.publish_size(read_number(point.join(SIZE_FILE)))
    }

    /// Fits the mounted file system to its device.
    pub fn grow(&self, lock: &Lock) -> Result<(), Error> {
        let bytes = self.device_bytes();
        program::run(lock, RESIZE, &[self.device()], TIMEOUT)?;
        self.record_size(bytes)
    }

    /// Unmounts it unless it is in use, and waits until its data is written.
    pub fn unmount(&self) -> Result<(), Error> {
        if !self.is_mounted(&MountTable::read("self")?) {
            return Ok(());
        }
        // It stays usable during the long part.
        replicated::sync(&self.point())?;
        self.require_unused()?;
        drop(self.hide(&[])?.0.take());
        Ok(())
    }

    /// Removes all its mounts from the node, so that no container gets it any more. This does not touch the device.
    ///
    /// The mount points of the volume and of these pods are removed, which also detaches their copies in other namespaces.
    pub fn hide(&self, uids: &[String]) -> Result<Hold, Error> {
        let (own, points) = (self.point(), MountTable::read("self")?.points(self.session));
        let open = |point: &PathBuf| File::options().read(true).custom_flags(libc::O_PATH).open(point).ok();
        let hold = Hold(points.iter().find_map(open));
        if points.contains(&own) {
            mounts::detach(&own)?;
        }
        self.seal();
        for point in points.iter().rev().filter(|point| **point != own) {
            let is_of_pod = point.iter().any(|part| uids.iter().any(|uid| part == uid.as_str()));
            let removed = if is_of_pod { subpath::unbind(point) } else { mounts::detach(point).map_err(Into::into) };
            if let Err(error) = removed {
                tracing::warn!(%error, "failed to remove a mount of a replicated volume");
            }
        }
        Ok(hold)
    }

    /// Replaces a free mount point by a file. Pods also check the device of their volume, so a failure is harmless.
    fn seal(&self) {
        let point = self.point();
        if mounts::is_mounted(&point).is_ok_and(|is_mounted| !is_mounted) && point.is_dir() {
            let _ = fs::remove_dir(point.join(DATA));
            let _ = fs::remove_dir(&point).and_then(|()| File::create(&point));
        }
    }

    fn record_size(&self, bytes: u64) -> Result<(), Error> {
        let path = self.point().join(SIZE_FILE);
        files::write_durably(&path, bytes.to_string().as_bytes(), 0o600).map_err(Error::io("write", path))?;
        self.publish_size(bytes)
    }

    fn publish_size(&self, bytes: u64) -> Result<(), Error> {
        let path = self.machine.size_file(self.session);
        files::write(&path, bytes.to_string().as_bytes(), 0o600).map_err(Error::io("write", path))
    }

    fn device_name(&self) -> String {
        format!("drbd{}", self.session.minor())
    }

    fn device(&self) -> String {
        Path::new("/dev").join(self.device_name()).display().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_found_by_their_device() {
        let table = b"\
30 1 147:28672 / /run/coracle-replicated/pvc-1 rw shared:9 - ext4 /dev/drbd28672 rw
31 1 147:28672 /data/sub /my\\040pods/u/volume-subpaths/v/c/0 rw shared:9 - ext4 /dev/drbd28672 rw
32 1 147:2867 / /other rw - ext4 /dev/drbd2867 rw
";
        let points = MountTable(table.to_vec()).points(&crate::tests::session(Path::new("/")));
        assert_eq!(points, ["/run/coracle-replicated/pvc-1", "/my pods/u/volume-subpaths/v/c/0"].map(PathBuf::from));
    }
}
