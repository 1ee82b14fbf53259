//! The extra top layer that gives folders the attributes which they inherit from lower layers.
//!
//! A layer may have `tmp/file` and no entry for `tmp`. The folder then keeps mode, owner and extended attributes of the
//! layers below, but overlayfs shows those of the highest layer that has it. Unpacked layers are shared between images with
//! different lower layers and cannot be corrected in place, so such an image gets one more layer of empty folders.
//!
//! That layer also covers folders with whiteouts in the lowest layer: overlayfs lists the whiteouts of a folder that it does
//! not merge with another.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use coracle_image_format::bounds::{MAX_FOLDERS, check_room};
use coracle_image_format::tar_reader::invalid;
use coracle_image_format::{Hasher, ImageResult};
use nix::sys::stat::{Mode, fchmod, mkdirat};
use rustix::fs::{Dir, FileType, Timespec, Timestamps, XattrFlags, fgetxattr, flistxattr, fsetxattr, fstat, futimens};

use super::ImageStore;
use super::marks::Mark;
use super::share::{BLOCK, Meter};
use super::store::failed;
use super::unpack::{FOLDER, open_folder, resolve};

/// Starts the id of a folder layer. No diff id has this form, so no image can supply or name one.
pub(crate) const PREFIX: &str = "folders-";
/// Largest value of an extended attribute, and largest list of their names (xattr(7)).
const MAX_ATTRIBUTE: usize = 64 << 10;

/// An unpacked layer at its place in an image.
struct Layer<'a> {
    diff_id: &'a str,
    root: OwnedFd,
    /// Whether it has [`Mark`]s.
    marked: bool,
    /// Whether it may have folders that need the folder layer.
    searched: bool,
}

/// The layers, by position, that a folder takes its times and its other attributes from.
#[derive(Debug, Clone, Copy)]
struct Sources {
    times: usize,
    attributes: usize,
}

/// The folders of a folder layer. Parents sort before their children.
type Plan = BTreeMap<PathBuf, Sources>;

#[derive(PartialEq, Eq)]
struct Attributes {
    mode: u32,
    uid: u32,
    gid: u32,
    extended: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl ImageStore {
    /// Makes and claims the folder layer for these unpacked layers, lowest first. Returns its id; `None` if none is needed.
    pub(crate) fn folder_layer(&self, diff_ids: &[String], namespace: Option<&str>) -> ImageResult<Option<String>> {
        let io_error = |source| failed("restore the attributes of implied directories".to_owned(), source);
        let open = |(position, diff_id)| Layer::open(&self.layers_folder(), diff_id, position == 0);
        let layers = diff_ids.iter().map(String::as_str).enumerate().map(open);
        let layers = layers.collect::<io::Result<Vec<_>>>().map_err(io_error)?;
        let Some(plan) = plan(&layers).map_err(io_error)? else { return Ok(None) };
        let mut hash = Hasher::new();
        for (path, sources) in &plan {
            hash.update(path.as_os_str().as_bytes());
            hash.update(format!("\0{}\0{}\0", layers[sources.times].diff_id, layers[sources.attributes].diff_id));
        }
        let id = format!("{PREFIX}{}", hash.hex());
        if self.claim_layer(&id)?.is_none() {
            let meter = Meter::new(self, namespace, 0);
            self.create_layer(&id, meter, |root, meter| {
                write(&plan, &layers, root, meter).map(|()| 0).map_err(io_error)
            })?;
        }
        Ok(Some(id))
    }
}

impl<'a> Layer<'a> {
    fn open(folder: &Path, diff_id: &'a str, lowest: bool) -> io::Result<Self> {
        let root = open_folder(&folder.join(super::layers::short(diff_id)))?;
        let marked = Mark::Complete.is_on(&root)?;
        let searched =
            if lowest { Mark::AnyWhiteouts.is_on(&root)? } else { !marked || Mark::AnyImplied.is_on(&root)? };
        Ok(Self { diff_id, root, marked, searched })
    }

    fn implies(&self, folder: &OwnedFd) -> io::Result<bool> {
        // In a layer without marks, each folder that had an entry has a time in whole seconds, the others that of unpacking.
        if self.marked { Mark::Implied.is_on(folder) } else { Ok(fstat(folder)?.st_mtime_nsec != 0) }
    }

    /// `None`: the layer has nothing at the path. `Some(None)`: it has something that is not a folder.
    fn folder(&self, path: &Path, flags: i32) -> io::Result<Option<Option<OwnedFd>>> {
        match resolve(&self.root, path, FOLDER | flags) {
            Ok(folder) => Ok(Some(Some(folder))),
            Err(error) => match error.raw_os_error() {
                Some(libc::ENOENT | libc::ENAMETOOLONG) => Ok(None),
                Some(libc::ENOTDIR | libc::ELOOP) => Ok(Some(None)),
                _ => Err(error),
            },
        }
    }
}

impl Attributes {
    fn of(folder: &OwnedFd) -> io::Result<Self> {
        let stat = fstat(folder)?;
        let mut buffer = vec![0_u8; MAX_ATTRIBUTE];
        let length = match flistxattr(folder, &mut buffer[..]) {
            Err(rustix::io::Errno::NOTSUP) => 0,
            other => other?,
        };
        let (names, mut extended) = (buffer[..length].to_vec(), BTreeMap::new());
        for name in names.split(|&byte| byte == 0).filter(|name| !name.is_empty() && !name.starts_with(b"trusted.")) {
            let length = fgetxattr(folder, name, &mut buffer[..])?;
            extended.insert(name.to_vec(), buffer[..length].to_vec());
        }
        Ok(Self { mode: stat.st_mode & 0o7777, uid: stat.st_uid, gid: stat.st_gid, extended })
    }

    fn apply(&self, folder: &OwnedFd) -> io::Result<()> {
        nix::unistd::fchown(folder, Some(self.uid.into()), Some(self.gid.into()))?;
        for (name, value) in &self.extended {
            fsetxattr(folder, name.as_slice(), value, XattrFlags::empty())?;
        }
        Ok(fchmod(folder, Mode::from_bits_truncate(self.mode))?)
    }
}

/// Walks the merged tree, but only where searched layers have folders. `None` if the image needs no folder layer.
fn plan(layers: &[Layer<'_>]) -> io::Result<Option<Plan>> {
    let (mut plan, mut needed, mut memory) = (Plan::new(), false, 0);
    // A folder with its depth and the layers that its parent merges, the highest first.
    let mut pending = vec![(PathBuf::new(), 0, (0..layers.len()).rev().collect::<Rc<[usize]>>())];
    // The sources of the current folder and its ancestors, by depth.
    let mut ancestors = Vec::new();
    while let Some((path, depth, candidates)) = pending.pop() {
        let merged = merged(layers, &candidates, &path)?;
        let Some(&top) = merged.first() else { continue };
        let folder = resolve(&layers[top].root, &path, FOLDER)?;
        let inherited = if depth == 0 { None } else { inherited(layers, top, &folder, &path)? };
        ancestors.truncate(depth);
        ancestors.push(Sources { times: top, attributes: inherited.unwrap_or(top) });
        let lowest_only = merged.iter().all(|&position| layers[position].diff_id == layers[0].diff_id);
        if inherited.is_some() || (lowest_only && Mark::Whiteouts.is_on(&folder)?) {
            needed = true;
            for (path, sources) in path.ancestors().zip(ancestors.iter().rev()).take(depth) {
                if plan.insert(path.to_owned(), *sources).is_some() {
                    break;
                }
                reserve(&mut memory, path)?;
            }
        }
        let mut names = BTreeSet::new();
        for layer in merged.iter().map(|&position| &layers[position]).filter(|layer| layer.searched) {
            for name in subfolders(resolve(&layer.root, &path, FOLDER)?)? {
                let child = path.join(&name);
                if names.insert(name) {
                    reserve(&mut memory, &child)?;
                    pending.push((child, depth + 1, merged.clone()));
                }
            }
        }
    }
    Ok(needed.then_some(plan))
}

fn reserve(memory: &mut usize, path: &Path) -> io::Result<()> {
    *memory += path.as_os_str().len() + 64;
    if *memory > MAX_FOLDERS { Err(invalid("there are too many directories")) } else { Ok(()) }
}

/// Those of the candidates that overlayfs merges at `path`. Empty if the image has no folder there.
fn merged(layers: &[Layer<'_>], candidates: &Rc<[usize]>, path: &Path) -> io::Result<Rc<[usize]>> {
    // overlayfs always merges the roots, also opaque ones.
    if path.as_os_str().is_empty() {
        return Ok(candidates.clone());
    }
    let mut merged = Vec::new();
    for &position in candidates.iter() {
        let Some(found) = layers[position].folder(path, libc::O_NOFOLLOW)? else { continue };
        let Some(folder) = found else { break };
        merged.push(position);
        if Mark::Opaque.is_on(&folder)? {
            break;
        }
    }
    Ok(merged.into())
}

/// The layer from which `folder` of layer `top` inherits attributes that differ from its own.
///
/// As in containerd (`mkparent` in pkg/archive), links are followed within each lower layer, and opacity does not matter.
fn inherited(layers: &[Layer<'_>], top: usize, folder: &OwnedFd, path: &Path) -> io::Result<Option<usize>> {
    if !layers[top].implies(folder)? {
        return Ok(None);
    }
    for (position, layer) in layers[..top].iter().enumerate().rev() {
        let Some(found) = layer.folder(path, 0)? else { continue };
        let Some(lower) = found else { break };
        if !layer.implies(&lower)? {
            return Ok((Attributes::of(&lower)? != Attributes::of(folder)?).then_some(position));
        }
    }
    Ok(None)
}

/// Names in a folder that are folders or of unknown type.
fn subfolders(folder: OwnedFd) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in Dir::new(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if matches!(entry.file_type(), FileType::Directory | FileType::Unknown) && !matches!(name, b"." | b"..") {
            names.push(OsStr::from_bytes(name).to_owned());
        }
    }
    Ok(names)
}

fn write(plan: &Plan, layers: &[Layer<'_>], root: &Path, meter: &mut Meter<'_>) -> io::Result<()> {
    meter.add(plan.len() as u64 * BLOCK, plan.len() as u64)?;
    let root = open_folder(root)?;
    // Small layers are written even to a disk that is nearly full.
    if plan.len() > 1024 {
        check_room(&root, plan.len() as u64 * 4096)?;
    }
    for path in plan.keys() {
        mkdirat(&root, path, Mode::S_IRWXU)?;
    }
    // A second pass, because creating a child changes its parent's time and inherits its default ACL.
    for (path, sources) in plan {
        let folder = resolve(&root, path, FOLDER)?;
        Attributes::of(&resolve(&layers[sources.attributes].root, path, FOLDER)?)?.apply(&folder)?;
        let stat = fstat(resolve(&layers[sources.times].root, path, FOLDER)?)?;
        let modified = Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec.try_into().unwrap_or(0) };
        futimens(&folder, &Timestamps { last_access: modified, last_modification: modified })?;
    }
    Ok(())
}
