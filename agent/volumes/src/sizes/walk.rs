//! The calls to the file system. Each may hang.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_host::tree;
use coracle_runtime::FilesystemUsage;
use rustix::fs::{AtFlags, FileType, StatxFlags};

use crate::{replicated, usage};

/// How long a walk works before it lets its caller pause.
const SLICE: Duration = Duration::from_millis(20);
/// The types of statfs(2) that are not walked, because each file would be a request to a server or a program: NFS, three kinds of
/// SMB, Ceph, 9P, FUSE, proc and sysfs.
const UNWALKED: [u32; 9] =
    [0x6969, 0x517B, 0xFF53_4D42, 0xFE53_4D42, 0x00C3_6400, 0x0102_1997, 0x6573_5546, 0x9FA0, 0x6265_6572];

/// What is at the path of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Probe {
    Folder(Folder),
    /// A device, a file, or a folder that is not walked.
    Opaque,
    Missing,
    #[default]
    Failed,
}

/// A folder, and the state of its file system.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Folder {
    pub real_path: PathBuf,
    pub device: u64,
    /// A restore puts another folder at the same path.
    pub inode: u64,
    pub disk: usage::Usage,
}

pub(super) fn probe(path: &Path) -> Probe {
    // A replicated volume that is not mounted has not lost its data.
    if replicated::require_mounted(path).is_err() {
        return Probe::Failed;
    }
    let data = match path.metadata() {
        Ok(data) if data.is_dir() => data,
        Ok(_) => return Probe::Opaque,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Probe::Missing,
        Err(_) => return Probe::Failed,
    };
    let (Ok(kind), Ok(disk), Ok(real_path)) =
        (rustix::fs::statfs(path), usage::of_file_system(path), path.canonicalize())
    else {
        return Probe::Failed;
    };
    // The width and the sign of the field depend on the architecture.
    if UNWALKED.contains(&(i128::from(kind.f_type) as u32)) {
        return Probe::Opaque;
    }
    Probe::Folder(Folder { real_path, device: data.dev(), inode: data.ino(), disk })
}

/// Adds up a folder without what is mounted in it. `pause` gets the length of each slice of work, and returns whether to continue.
pub(super) fn total(root: &Path, pause: &mut dyn FnMut(Duration) -> bool) -> io::Result<FilesystemUsage> {
    // It has a file system of its own. A walk would keep that busy during a handover, and hang while it is frozen.
    if replicated::contains(root) {
        let disk = usage::of_file_system(root).map_err(io::Error::other)?;
        return Ok(FilesystemUsage { used_bytes: disk.used_bytes, inodes_used: disk.inodes_used });
    }
    let mut began = Instant::now();
    let mut total = FilesystemUsage { used_bytes: root.symlink_metadata()?.blocks() * 512, inodes_used: 1 };
    let walked = tree::walk(root, |folder, name| {
        if began.elapsed() >= SLICE {
            let is_wanted = pause(began.elapsed());
            began = Instant::now();
            if !is_wanted {
                return Err(ErrorKind::Interrupted.into());
            }
        }
        // The entry may be the mount point of a network file system whose server is dead.
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
        let wanted = StatxFlags::TYPE | StatxFlags::NLINK | StatxFlags::BLOCKS;
        let data = match rustix::fs::statx(folder, name, flags, wanted) {
            Ok(data) => data,
            Err(rustix::io::Errno::NOENT | rustix::io::Errno::ACCESS) => return Ok(false),
            Err(errno) => return Err(errno.into()),
        };
        let is_folder = FileType::from_raw_mode(data.stx_mode.into()) == FileType::Directory;
        // Each hard link counts for its share of the file, which needs no memory of the files that were seen.
        let links = if is_folder { 1 } else { u64::from(data.stx_nlink.max(1)) };
        total.used_bytes += data.stx_blocks * 512 / links;
        total.inodes_used += 1;
        Ok(is_folder)
    });
    pause(began.elapsed());
    walked.map(|()| total)
}
