//! The files of a copy, and their loop devices.
//!
//! The metadata has a file of its own, so the image is plain ext4, and growth moves nothing.
//!
//! Each write to the image is durable when it completes, so no layer above sends flushes. DRBD cannot be trusted with those: it does not
//! wait for the peer's, and one that is pending when a freeze begins never completes, because it is not in the transfer log.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use coracle_volumes::replicated::COPY_PREFIX;
use rustix::fs::{FallocateFlags, IFlags};

use crate::Error;
use crate::machine::{Lock, read_number};
use crate::program::{self, TIMEOUT};

pub(crate) const LOSETUP: &str = "losetup";
const IMAGE: &str = "ext4.img";
const METADATA: &str = "drbd.meta";
const BLOCK_DEVICES: &str = "/sys/block";
const MIB: u64 = 1 << 20;
/// A smaller file system would have no journal.
const BYTES_MIN: u64 = 16 * MIB;
/// Far more than any disk, and less than DRBD's limit.
const BYTES_MAX: u64 = 1 << 49;
/// The bitmap has one bit for 4 KiB.
const BYTES_PER_BITMAP_BYTE: u64 = 8 * 4096;

/// The folder of a copy.
pub(crate) struct Backing<'a>(pub &'a Path);

/// The loop devices of the machine, each with its file.
pub(crate) struct Loops(Vec<(String, PathBuf)>);

/// The lengths of the two files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lengths {
    pub image: u64,
    pub metadata: u64,
}

pub(crate) fn folder_name(volume: &str, id: &str) -> String {
    format!("{COPY_PREFIX}{volume}_{id}")
}

/// Whether the storage folder has a copy of the volume, whatever its ID.
pub(crate) fn has_any(storage: &Path, volume: &str) -> Result<bool, Error> {
    let prefix = folder_name(volume, "");
    let is_copy = |entry: fs::DirEntry| entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes());
    match fs::read_dir(storage) {
        Ok(entries) => Ok(entries.flatten().any(is_copy)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::io("read", storage)(error)),
    }
}

impl Lengths {
    /// Every node rounds alike, so that the copies of a volume are equal.
    pub fn of(bytes: u64) -> Result<Self, Error> {
        if !(1..=BYTES_MAX).contains(&bytes) {
            return Err(Error::Invalid { field: "bytes", value: bytes.to_string(), expected: "1 byte to 512 TiB" });
        }
        let image = bytes.max(BYTES_MIN).next_multiple_of(MIB);
        // The first MiB has room for the superblock and the activity log.
        Ok(Self { image, metadata: MIB + (image / BYTES_PER_BITMAP_BYTE).next_multiple_of(MIB) })
    }

    pub fn total(self) -> u64 {
        self.image + self.metadata
    }
}

impl Backing<'_> {
    pub fn image(&self) -> PathBuf {
        self.0.join(IMAGE)
    }

    pub fn metadata(&self) -> PathBuf {
        self.0.join(METADATA)
    }

    /// What the files hold already.
    pub fn total(&self) -> u64 {
        [self.image(), self.metadata()].iter().flat_map(fs::metadata).map(|file| file.len()).sum()
    }

    /// Creates or enlarges the files, durably. The bitmap always covers the image.
    pub fn allocate(&self, lengths: Lengths) -> Result<(), Error> {
        for (path, length) in [(self.metadata(), lengths.metadata), (self.image(), lengths.image)] {
            allocate(&path, length).map_err(Error::io("allocate", path))?;
        }
        Ok(())
    }

    /// Takes back the room of the ranges that ext4 has zeroed when it grew, which a loop device turns into holes.
    /// On a full disk they stay holes, and the copy fails only if it is written there.
    pub fn fill_holes(&self) {
        let fill = |file: File| Ok(rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, file.metadata()?.len())?);
        let filled: io::Result<()> = File::options().write(true).open(self.image()).and_then(fill);
        if let Err(error) = filled {
            tracing::warn!(%error, folder = %self.0.display(), "failed to allocate all of a copy");
        }
    }

    /// Returns the loop devices of the image and of the metadata. The files must have none yet.
    pub fn open(&self, lock: &Lock) -> Result<(PathBuf, PathBuf), Error> {
        self.fill_holes();
        make_synchronous(&self.image())
            .map_err(Error::io("turn on synchronous writes (chattr +S) for", self.image()))?;
        Ok((open_loop(lock, &self.image())?, open_loop(lock, &self.metadata())?))
    }

    /// Has the loop devices take the lengths of their files.
    pub fn refresh(&self, lock: &Lock) -> Result<(), Error> {
        self.loops().iter().try_for_each(|name| control(lock, "--set-capacity", name))
    }

    pub fn close(&self, lock: &Lock) -> Result<(), Error> {
        self.loops().iter().try_for_each(|name| control(lock, "--detach", name))
    }

    /// The size of the image's loop device. This touches no disk.
    pub fn usable_bytes(&self, loops: &Loops) -> u64 {
        loops.of(&self.image()).map(|name| device_bytes(&name)).max().unwrap_or(0)
    }

    pub fn remove(&self) -> Result<(), Error> {
        match coracle_host::tree::remove(self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => {
                let synced = removed.and_then(|()| File::open(self.0.with_file_name(""))?.sync_all());
                synced.map_err(Error::io("remove", self.0))
            }
        }
    }

    /// That of the metadata is the first.
    fn loops(&self) -> Vec<String> {
        let loops = Loops::read();
        loops.of(&self.metadata()).chain(loops.of(&self.image())).collect()
    }
}

impl Loops {
    pub fn read() -> Self {
        let devices = fs::read_dir(BLOCK_DEVICES).into_iter().flatten().flatten();
        let found = devices.filter_map(|device| {
            let name = device.file_name().into_string().ok().filter(|name| name.starts_with("loop"))?;
            let file = fs::read_to_string(device.path().join("loop/backing_file")).ok()?;
            Some((name, file.trim_end_matches('\n').trim_end_matches(" (deleted)").into()))
        });
        Self(found.collect())
    }

    fn of(&self, file: &Path) -> impl Iterator<Item = String> {
        self.0.iter().filter(move |(_, other)| other == file).map(|(name, _)| name.clone())
    }
}

/// The size of the block device with this name.
pub(crate) fn device_bytes(name: &str) -> u64 {
    read_number(Path::new(BLOCK_DEVICES).join(name).join("size")) * 512
}

fn allocate(path: &Path, length: u64) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let before = file.metadata()?.len();
    if before == 0
        && let Ok(flags) = rustix::fs::ioctl_getflags(&file)
    {
        // Without this, btrfs needs new room for every write. Other file systems refuse the flag.
        let _ = rustix::fs::ioctl_setflags(&file, flags | IFlags::NOCOW);
    }
    if before < length {
        if let Err(errno) = rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, before, length - before) {
            // This frees the part that did fit.
            file.set_len(before)?;
            return Err(errno.into());
        }
        file.set_len(length)?;
    }
    file.sync_all()
}

fn make_synchronous(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    rustix::fs::ioctl_setflags(&file, rustix::fs::ioctl_getflags(&file)? | IFlags::SYNC)?;
    file.sync_all()
}

/// All copies have the same size of sectors, which also suits every disk for direct I/O.
fn open_loop(lock: &Lock, file: &Path) -> Result<PathBuf, Error> {
    let options = ["--find", "--show", "--direct-io=on", "--sector-size=4096"].map(OsStr::new);
    let device = PathBuf::from(program::run(lock, LOSETUP, &[&options[..], &[file.as_os_str()]].concat(), TIMEOUT)?);
    let settings = Path::new(BLOCK_DEVICES).join(device.file_name().unwrap_or_default());
    // With the page cache below it, a secondary can lose acknowledged writes in a power cut.
    if read_number(settings.join("loop/dio")) != 1 {
        return Err(Error::NoDirectIo(file.to_owned()));
    }
    // A discard would give the preallocated room away.
    let limit = settings.join("queue/discard_max_bytes");
    fs::write(&limit, "0").map_err(Error::io("write", limit))?;
    Ok(device)
}

fn control(lock: &Lock, option: &str, name: &str) -> Result<(), Error> {
    program::run(lock, LOSETUP, &[option, &format!("/dev/{name}")], TIMEOUT).map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn sizes_are_rounded_once_and_the_bitmap_covers_them() {
        assert_eq!(Lengths::of(1).unwrap(), Lengths { image: 16 * MIB, metadata: 2 * MIB });
        assert_eq!(Lengths::of(1 << 40).unwrap().metadata, 33 * MIB);
        let decimal = Lengths::of(1_000_000_000).unwrap();
        assert_eq!(decimal.image, 954 * MIB);
        assert_eq!(Lengths::of(decimal.image).unwrap(), decimal);
        for bytes in [0, u64::MAX] {
            assert!(Lengths::of(bytes).is_err(), "{bytes}");
        }
    }

    #[test]
    fn a_copy_with_an_unknown_id_is_found() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(folder_name("pvc-12", "0123456789abcdef"))).unwrap();
        assert_eq!(["pvc-12", "pvc-1"].map(|volume| has_any(dir.path(), volume).unwrap()), [true, false]);
    }

    #[test]
    fn files_take_their_room_keep_their_data_and_never_shrink() {
        let dir = tempfile::tempdir().unwrap();
        let backing = Backing(dir.path());
        fs::write(backing.image(), "kept").unwrap();
        backing.allocate(Lengths::of(17 * MIB).unwrap()).unwrap();
        backing.allocate(Lengths::of(1).unwrap()).unwrap();
        assert_eq!(backing.total(), 19 * MIB);
        assert!(backing.image().metadata().unwrap().blocks() * 512 >= 17 * MIB);
        assert!(fs::read(backing.image()).unwrap().starts_with(b"kept\0"));
    }
}
