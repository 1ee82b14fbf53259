//! Unpacking one layer into a folder of its own, as overlayfs wants it.
//!
//! Every path is resolved with the folder as its root: whatever symbolic links a layer contains, nothing is read or written
//! outside of it. Whiteouts become the character device 0:0, opaque folders the attribute `trusted.overlay.opaque`
//! (image-spec, "Layer filesystem changeset"; Documentation/filesystems/overlayfs). Where the specification leaves room, the
//! result is that of containerd's `pkg/archive`.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use coracle_image_format::bounds::{MAX_FOLDERS, SMALL, check_room};
use coracle_image_format::tar_reader::{Entry, Kind, Reader, Time, clean, invalid};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::sys::stat::{FchmodatFlags, Mode, SFlag, makedev};
use rustix::fs::{Timespec, Timestamps};

use super::marks::Mark;
use super::share::{BLOCK, Meter};

/// Flags that open a folder.
pub(crate) const FOLDER: i32 = libc::O_DIRECTORY | libc::O_RDONLY;
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// The disk is checked after so many new inodes: empty files and folders need nothing else.
const INODES_PER_CHECK: usize = 4096;
/// Symbolic links in one path, as in the kernel.
const MAX_LINKS: usize = 40;

/// A layer that is being unpacked. No other process writes to its folder.
struct Unpacker<'a, 's> {
    meter: &'a mut Meter<'s>,
    root: OwnedFd,
    /// Folders with their access and modification times, which are set last.
    folders: Vec<(PathBuf, Timestamps)>,
    /// Bytes that `folders` takes.
    memory: usize,
    inodes: usize,
}

/// Unpacks the tar stream into `root`, an existing empty folder. Returns the bytes of all files. Fails before it fills the disk.
pub fn unpack(layer: impl Read, root: &Path) -> io::Result<u64> {
    unpack_metered(layer, root, &mut Meter::default())
}

/// As [`unpack`], within the share of a namespace.
pub(crate) fn unpack_metered(layer: impl Read, root: &Path, meter: &mut Meter<'_>) -> io::Result<u64> {
    let mut unpacker = Unpacker { meter, root: open_folder(root)?, folders: Vec::new(), memory: 0, inodes: 0 };
    let mut reader = Reader::new(layer);
    let mut size = 0_u64;
    while let Some(entry) = reader.next_entry()? {
        size = size.saturating_add(entry.size);
        if size > SMALL {
            check_room(&unpacker.root, entry.size)?;
        }
        unpacker.count_inode()?;
        unpacker.meter.add_entry(&entry)?;
        unpacker
            .place(&entry, &mut reader)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", entry.path.display())))?;
    }
    unpacker.finish()?;
    Ok(size)
}

impl Unpacker<'_, '_> {
    fn place(&mut self, entry: &Entry, data: &mut Reader<impl Read>) -> io::Result<()> {
        let path = clean(&entry.path);
        // An entry for the root is ignored.
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
        let parent = self.open_parent(parent)?;
        if name.as_bytes() == OPAQUE {
            return Mark::Opaque.set(&parent);
        }
        if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT) {
            return self.white_out(&parent, OsStr::from_bytes(hidden));
        }
        let merges = entry.kind == Kind::Folder && file_type(&parent, name) == Ok(SFlag::S_IFDIR);
        if !merges {
            remove(&parent, name)?;
        }
        match entry.kind {
            Kind::Folder if merges => Mark::Implied.clear(&open_at(&parent, name, FOLDER, 0)?)?,
            Kind::Folder => nix::sys::stat::mkdirat(&parent, name, Mode::S_IRWXU)?,
            Kind::File => {
                let file = open_at(&parent, name, libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL, 0o600)?;
                data.copy_to(entry, &mut File::from(file))?;
            }
            Kind::Symlink => nix::unistd::symlinkat(&entry.link, &parent, name)?,
            Kind::HardLink => self.link(&entry.link, &parent, name)?,
            Kind::CharDevice => make_node(&parent, name, SFlag::S_IFCHR, entry.device)?,
            Kind::BlockDevice => make_node(&parent, name, SFlag::S_IFBLK, entry.device)?,
            Kind::Fifo => make_node(&parent, name, SFlag::S_IFIFO, (0, 0))?,
            Kind::Other(flag) => {
                return Err(invalid(format!("the entry type {:?} is not supported", char::from(flag))));
            }
        }
        apply_attributes(&parent, name, entry)?;
        let times = Timestamps {
            last_access: time_spec(entry.accessed.max(entry.modified)),
            last_modification: time_spec(entry.modified),
        };
        if entry.kind != Kind::Folder {
            return Ok(rustix::fs::utimensat(&parent, name, &times, rustix::fs::AtFlags::SYMLINK_NOFOLLOW)?);
        }
        self.memory += path.as_os_str().len() + 64;
        if self.memory > MAX_FOLDERS {
            return Err(invalid("there are too many directories"));
        }
        self.folders.push((path, times));
        Ok(())
    }

    fn white_out(&self, parent: &OwnedFd, hidden: &OsStr) -> io::Result<()> {
        if matches!(hidden.as_bytes(), b"" | b"." | b"..") {
            return Err(invalid("a whiteout has no name"));
        }
        remove(parent, hidden)?;
        make_node(parent, hidden, SFlag::S_IFCHR, (0, 0))?;
        Mark::Whiteouts.set(parent)?;
        Mark::AnyWhiteouts.set(&self.root)
    }

    fn link(&self, target: &Path, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        let target = clean(target);
        let (Some(folder), Some(file)) = (target.parent(), target.file_name()) else {
            return Err(invalid("a hard link has no target"));
        };
        let linked = resolve(&self.root, folder, FOLDER)
            .and_then(|folder| Ok(nix::unistd::linkat(&folder, file, parent, name, AtFlags::empty())?));
        linked.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => invalid(format!("the hard link's target {target:?} is not in the same layer")),
            _ => error,
        })
    }

    /// Opens a folder and creates what is missing on the way, also behind a dangling link.
    fn open_parent(&mut self, path: &Path) -> io::Result<OwnedFd> {
        match resolve(&self.root, path, FOLDER) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => return other,
        }
        let reversed = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<OsString>>();
        let (mut folder, mut pending) = (self.root.try_clone()?, reversed(path));
        // `folder` is `depth` levels below the root, so `..` never leaves the layer.
        let (mut depth, mut links) = (0_usize, 0);
        while let Some(name) = pending.pop() {
            match name.as_bytes() {
                b"." => {}
                b"/" => (folder, depth) = (self.root.try_clone()?, 0),
                b".." if depth == 0 => {}
                b".." => (folder, depth) = (open_at(&folder, &name, FOLDER, 0)?, depth - 1),
                _ => match file_type(&folder, &name) {
                    Ok(SFlag::S_IFLNK) if links == MAX_LINKS => return Err(Errno::ELOOP.into()),
                    Ok(SFlag::S_IFLNK) => {
                        links += 1;
                        pending.extend(reversed(Path::new(&nix::fcntl::readlinkat(&folder, name.as_os_str())?)));
                    }
                    Err(Errno::ENOENT) => (folder, depth) = (self.imply(&folder, &name)?, depth + 1),
                    _ => (folder, depth) = (open_at(&folder, &name, FOLDER, 0)?, depth + 1),
                },
            }
        }
        Ok(folder)
    }

    /// Creates a folder that the layer has no entry for so far.
    fn imply(&mut self, parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
        self.count_inode()?;
        self.meter.add(BLOCK, 1)?;
        nix::sys::stat::mkdirat(parent, name, Mode::S_IRWXU)?;
        let folder = open_at(parent, name, FOLDER, 0)?;
        nix::sys::stat::fchmod(&folder, Mode::from_bits_truncate(0o755))?;
        Mark::Implied.set(&folder)?;
        Mark::AnyImplied.set(&self.root)?;
        Ok(folder)
    }

    fn count_inode(&mut self) -> io::Result<()> {
        self.inodes += 1;
        if self.inodes.is_multiple_of(INODES_PER_CHECK) { check_room(&self.root, 0) } else { Ok(()) }
    }

    /// Creating something in a folder changes its time, so the times come last.
    fn finish(self) -> io::Result<()> {
        for (path, times) in &self.folders {
            match resolve(&self.root, path, FOLDER | libc::O_NOFOLLOW) {
                Ok(folder) => rustix::fs::futimens(&folder, times)?,
                // A later entry has replaced it.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP)) => {}
                Err(error) => return Err(error),
            }
        }
        Mark::Complete.set(&self.root)
    }
}

/// Opens a path with `root` as `/`.
pub fn resolve(root: &OwnedFd, path: &Path, flags: i32) -> io::Result<OwnedFd> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: open_how is plain numbers, zero is valid for each.
    let mut how: libc::open_how = unsafe { std::mem::zeroed() };
    how.flags = (flags | libc::O_CLOEXEC) as u64;
    how.resolve = libc::RESOLVE_IN_ROOT | libc::RESOLVE_NO_MAGICLINKS;
    loop {
        // SAFETY: path and how outlive the call; the result is a new descriptor.
        let fd = unsafe {
            libc::syscall(libc::SYS_openat2, root.as_raw_fd(), path.as_ptr(), &how, size_of::<libc::open_how>()) as i32
        };
        if fd >= 0 {
            // SAFETY: just opened, owned by nobody else.
            return Ok(unsafe { OwnedFd::from_raw_fd(fd) });
        }
        let error = io::Error::last_os_error();
        // EAGAIN: something was renamed meanwhile (openat2(2)).
        if error.raw_os_error() != Some(libc::EAGAIN) {
            return Err(error);
        }
    }
}

/// Opens a folder of the node to resolve paths in.
pub fn open_folder(path: &Path) -> io::Result<OwnedFd> {
    let flags = nix::fcntl::OFlag::O_DIRECTORY | nix::fcntl::OFlag::O_RDONLY | nix::fcntl::OFlag::O_CLOEXEC;
    Ok(nix::fcntl::openat(AT_FDCWD, path, flags, Mode::empty())?)
}

/// Opens a name in a folder; never follows a link.
fn open_at(folder: &OwnedFd, name: &OsStr, flags: i32, mode: u32) -> io::Result<OwnedFd> {
    let flags = nix::fcntl::OFlag::from_bits_retain(flags | libc::O_CLOEXEC | libc::O_NOFOLLOW);
    Ok(nix::fcntl::openat(folder, name, flags, Mode::from_bits_truncate(mode))?)
}

fn file_type(parent: &OwnedFd, name: &OsStr) -> nix::Result<SFlag> {
    let stat = coracle_host::tree::status_at(parent, name)?;
    Ok(SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT)
}

fn make_node(parent: &OwnedFd, name: &OsStr, kind: SFlag, (major, minor): (u32, u32)) -> io::Result<()> {
    let device = makedev(u64::from(major), u64::from(minor));
    Ok(nix::sys::stat::mknodat(parent, name, kind, Mode::from_bits_truncate(0o600), device)?)
}

/// Removes whatever has that name, if anything has.
fn remove(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match coracle_host::tree::remove_at(parent, name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Sets the owner first, because that clears file capabilities and the set-user-id bit.
fn apply_attributes(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> io::Result<()> {
    nix::unistd::fchownat(parent, name, Some(entry.uid.into()), Some(entry.gid.into()), AtFlags::AT_SYMLINK_NOFOLLOW)?;
    // The `trusted` namespace controls overlayfs.
    for (key, value) in entry.attributes.iter().filter(|(key, _)| !key.starts_with(b"trusted.")) {
        let path = Path::new(&format!("/proc/self/fd/{}", parent.as_raw_fd())).join(name);
        match rustix::fs::lsetxattr(path, key.as_slice(), value, rustix::fs::XattrFlags::empty()) {
            Ok(()) | Err(rustix::io::Errno::NOTSUP) => {}
            // Only files and folders can have these (xattr(7)).
            Err(rustix::io::Errno::PERM)
                if key.starts_with(b"user.") && !matches!(entry.kind, Kind::File | Kind::Folder) => {}
            Err(errno) => return Err(io::Error::other(format!("set attribute {}: {errno}", key.escape_ascii()))),
        }
    }
    // chmod follows a symbolic link, possibly out of the layer, and a hard link may be a second name of one.
    if matches!(entry.kind, Kind::Symlink | Kind::HardLink) && file_type(parent, name)? == SFlag::S_IFLNK {
        return Ok(());
    }
    Ok(nix::sys::stat::fchmodat(parent, name, Mode::from_bits_truncate(entry.mode), FchmodatFlags::FollowSymlink)?)
}

/// Times that Go cannot express in nanoseconds since 1970 become 1970, as with containerd.
fn time_spec((seconds, nanoseconds): Time) -> Timespec {
    match seconds {
        0..=9_223_372_036 => Timespec { tv_sec: seconds, tv_nsec: nanoseconds },
        _ => Timespec { tv_sec: 0, tv_nsec: 0 },
    }
}

#[cfg(test)]
#[path = "unpack_tests.rs"]
mod tests;
