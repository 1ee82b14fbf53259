//! Turns an unpacked layer into a tar again: the inverse of [`crate::unpack`].
//!
//! The result depends only on the layer's content, so that all nodes produce the same bytes, and a backup stores them once.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use coracle_apimachinery::ordering::Order;
use coracle_image_format::tar_reader::invalid;
use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, EntryType, Header};

use super::marks::Mark;
use super::unpack::{FOLDER, open_folder, resolve};

/// The largest value of an extended attribute, and the largest list of their names (xattr(7)).
const MAX_ATTRIBUTE: usize = 64 << 10;

struct Packer<'a> {
    tar: Builder<GzEncoder<&'a mut dyn Write>>,
    /// The first path of each inode that has several.
    links: HashMap<u64, PathBuf>,
    buffer: Vec<u8>,
}

/// Writes the layer in `root` as a tar that is compressed with gzip.
pub(crate) fn pack(root: &Path, output: &mut dyn Write) -> io::Result<()> {
    let root = open_folder(root)?;
    let has_marks = Mark::Complete.is_on(&root)?;
    let tar = Builder::new(GzEncoder::new(output, Compression::fast()));
    let mut packer = Packer { tar, links: HashMap::new(), buffer: vec![0; MAX_ATTRIBUTE] };
    let mut pending = vec![PathBuf::new()];
    while let Some(path) = pending.pop() {
        let folder = resolve(&root, &path, FOLDER | libc::O_NOFOLLOW)?;
        // The full path of a file may be longer than the kernel accepts.
        let source = PathBuf::from(format!("/proc/self/fd/{}/.", folder.as_raw_fd()));
        let names = fs::read_dir(&source)?.map(|entry| entry.map(|entry| entry.file_name()));
        let mut names = names.collect::<io::Result<Vec<OsString>>>()?;
        names.order_by(|one, other| one.cmp(other));
        let data = fs::metadata(&source)?;
        // A folder without an entry keeps the attributes that it has in lower layers.
        let is_opaque = Mark::Opaque.is_on(&folder)?;
        let is_implied = (is_opaque || !names.is_empty()) && is_implied(&folder, &data, has_marks)?;
        if !is_implied && !path.as_os_str().is_empty() {
            packer.add_file(&path, &source, &data)?;
        }
        if is_opaque {
            packer.add_whiteout(&path.join(".wh..wh..opq"))?;
        }
        for name in names {
            let file = source.join(&name);
            let data = fs::symlink_metadata(&file)?;
            if data.is_dir() {
                pending.push(path.join(name));
            } else if data.file_type().is_char_device() && data.rdev() == 0 {
                let mut whiteout = OsString::from(".wh.");
                whiteout.push(name);
                packer.add_whiteout(&path.join(whiteout))?;
            } else {
                packer.add_file(&path.join(name), &file, &data)?;
            }
        }
    }
    packer.tar.into_inner()?.finish()?.flush()
}

/// Whether the layer had no entry for the folder. In a layer without marks, such a folder has the time of unpacking, and every
/// other one a time in whole seconds.
fn is_implied(folder: &OwnedFd, data: &Metadata, has_marks: bool) -> io::Result<bool> {
    if has_marks { Mark::Implied.is_on(folder) } else { Ok(data.mtime_nsec() != 0) }
}

impl Packer<'_> {
    fn add_whiteout(&mut self, path: &Path) -> io::Result<()> {
        self.add_records(&record(b"path", path.as_os_str().as_bytes()))?;
        self.add_entry(Header::new_ustar(), EntryType::Regular, 0, &mut io::empty())
    }

    fn add_file(&mut self, path: &Path, source: &Path, data: &Metadata) -> io::Result<()> {
        let mut header = Header::new_ustar();
        header.set_mode(data.mode() & 0o7777);
        header.set_uid(data.uid().into());
        header.set_gid(data.gid().into());
        let mut records = record(b"path", path.as_os_str().as_bytes());
        records.extend(record(b"mtime", format!("{}.{:09}", data.mtime(), data.mtime_nsec()).as_bytes()));
        // A hard link needs them too, because unpacking it clears the file's capabilities.
        records.extend(self.attributes(source)?);
        let kind = if let Some(first) = self.earlier_path(path, data) {
            records.extend(record(b"linkpath", first.as_os_str().as_bytes()));
            EntryType::Link
        } else {
            entry_type(data)?
        };
        if kind == EntryType::Symlink {
            records.extend(record(b"linkpath", fs::read_link(source)?.as_os_str().as_bytes()));
        }
        if matches!(kind, EntryType::Char | EntryType::Block) {
            header.set_device_major(rustix::fs::major(data.rdev()))?;
            header.set_device_minor(rustix::fs::minor(data.rdev()))?;
        }
        self.add_records(&records)?;
        if kind == EntryType::Regular {
            return self.add_entry(header, kind, data.len(), &mut File::open(source)?);
        }
        self.add_entry(header, kind, 0, &mut io::empty())
    }

    fn earlier_path(&mut self, path: &Path, data: &Metadata) -> Option<PathBuf> {
        if data.is_dir() || data.nlink() < 2 {
            return None;
        }
        match self.links.entry(data.ino()) {
            Entry::Occupied(first) => Some(first.get().clone()),
            Entry::Vacant(first) => {
                first.insert(path.to_owned());
                None
            }
        }
    }

    /// The records of the extended attributes, without those that belong to this node.
    fn attributes(&mut self, source: &Path) -> io::Result<Vec<u8>> {
        let length = match rustix::fs::llistxattr(source, &mut self.buffer[..]) {
            Err(rustix::io::Errno::NOTSUP) => 0,
            other => other?,
        };
        let list = self.buffer[..length].to_vec();
        let mut names: Vec<&[u8]> = list.split(|&byte| byte == 0).collect();
        names.retain(|name| !name.is_empty() && !name.starts_with(b"trusted.") && *name != b"security.selinux");
        names.order_by(|one, other| one.cmp(other));
        let mut records = Vec::new();
        for name in names {
            let length = rustix::fs::lgetxattr(source, name, &mut self.buffer[..])?;
            records.extend(record(&[b"SCHILY.xattr.".as_slice(), name].concat(), &self.buffer[..length]));
        }
        Ok(records)
    }

    fn add_records(&mut self, mut records: &[u8]) -> io::Result<()> {
        self.add_entry(Header::new_ustar(), EntryType::XHeader, records.len() as u64, &mut records)
    }

    fn add_entry(&mut self, mut header: Header, kind: EntryType, size: u64, data: &mut dyn io::Read) -> io::Result<()> {
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_cksum();
        self.tar.append(&header, data)
    }
}

fn entry_type(data: &Metadata) -> io::Result<EntryType> {
    Ok(match data.mode() & libc::S_IFMT {
        libc::S_IFREG => EntryType::Regular,
        libc::S_IFDIR => EntryType::Directory,
        libc::S_IFLNK => EntryType::Symlink,
        libc::S_IFCHR => EntryType::Char,
        libc::S_IFBLK => EntryType::Block,
        libc::S_IFIFO => EntryType::Fifo,
        _ => return Err(invalid("the layer contains a socket")),
    })
}

/// A PAX record. Its length includes its own digits.
fn record(key: &[u8], value: &[u8]) -> Vec<u8> {
    let rest = key.len() + value.len() + " =\n".len();
    let digits = |number: usize| number.to_string().len();
    let length = rest + digits(rest + digits(rest));
    [format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat()
}
