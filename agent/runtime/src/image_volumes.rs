//! The `VOLUME` folders of an image. One below a persistent volume of the pod lies in that volume. Each other one becomes a writable
//! copy outside of the overlay, which ends with the container.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use coracle_apimachinery::ordering::Gather;
use coracle_host::tree;
use coracle_images::unpack::{open_folder, resolve};
use rustix::fs::{Mode, OFlags};

use super::embedded::step;
use super::mount_point::{self, Kind};
use super::root_plan::clean;
use super::{Mount, RuntimeError, RuntimeResult};

/// Holds the copies, in the container's writable folder.
pub(crate) const FOLDER: &str = "volumes";

/// Holds the image's files in a persistent volume until they are complete. While it exists, the next start continues the copy.
const STAGE: &str = ".coracle-image-files";

const MAX_VOLUMES: usize = 64;
/// How often one folder is copied: volumes may lie inside each other, and links may lead all to one folder.
const MAX_COPIES: usize = 4;

/// Copies the `declared` folders from `rootfs`, except where one of the pod's `mounts` takes precedence.
///
/// `owner` is the host's id of the pod's root, if the pod has a user namespace.
pub(crate) fn create(
    declared: &[String],
    mounts: &[Mount],
    rootfs: &Path,
    writable: &Path,
    owner: Option<u32>,
) -> RuntimeResult<Vec<Mount>> {
    if declared.is_empty() {
        return Ok(Vec::new());
    }
    let linked: Vec<_> = mounts.iter().filter_map(|own| Some((own, linked_mount(rootfs, own, mounts)?))).collect();
    let mounts: &[Mount] = &mounts.iter().chain(linked.iter().map(|(_, real)| real)).cloned().collect::<Vec<_>>();
    // Mounts are made in the order of their depth, so a copy could cover a persistent volume if links lead either elsewhere.
    let depth = |path: &str| Path::new(&clean(path)).components().count();
    let would_cover = |path: &str| {
        let plain = mounts.iter().take(mounts.len() - linked.len()).filter(|own| own.is_persistent);
        let all = plain.map(|own| (own, own)).chain(linked.iter().map(|(own, real)| (*own, real)));
        all.filter(|(own, _)| depth(&own.container_path) <= depth(path)).any(|(_, real)| {
            Path::new(&clean(&real.container_path)).starts_with(follow_links(rootfs, path).as_deref().unwrap_or(path))
        })
    };
    let paths = paths(declared)?.into_iter().map(|path| link_target(rootfs, &path, mounts).unwrap_or(path));
    let paths: Vec<String> = paths.filter(|path| !is_provided(path, mounts)).collect();
    let copies = most_copies(rootfs, &paths);
    if copies > MAX_COPIES {
        let message = format!("{copies} volumes of the image contain the same directory; the limit is {MAX_COPIES}");
        return Err(RuntimeError::Create(message));
    }
    let mut volumes = Vec::new();
    for path in paths {
        if let Some((below, mount)) = enclosing(&path, mounts).filter(|(_, mount)| mount.keeps_writes()) {
            fill(rootfs, &path, &mount.host_path, below, owner.unwrap_or(0))
                .map_err(step(format!("copy the image's volume {path:?} to the pod's volume")))?;
            continue;
        }
        let host_path = writable.join(FOLDER).join(volumes.len().to_string());
        if !would_cover(&path)
            && copy(rootfs, &path, &host_path, owner).map_err(step(format!("copy the image's volume {path:?}")))?
        {
            volumes.push(Mount { container_path: path, host_path, ..Mount::default() });
        }
    }
    Ok(volumes)
}

/// The `declared` folders in their clean form, outer ones first.
///
/// # Errors
/// When there are too many.
pub fn paths(declared: &[String]) -> RuntimeResult<BTreeSet<String>> {
    let paths: BTreeSet<String> = declared.iter().map(|path| clean(path)).filter(|path| path != "/").gather();
    if paths.len() > MAX_VOLUMES {
        let message = format!("the image declares {} volumes; at most {MAX_VOLUMES} are supported", paths.len());
        return Err(RuntimeError::Create(message));
    }
    Ok(paths)
}

/// The nearest mount at or above `path`, after the part of `path` that lies below it.
pub fn enclosing<'a>(path: &'a str, mounts: &'a [Mount]) -> Option<(&'a Path, &'a Mount)> {
    let above = mounts
        .iter()
        .filter_map(|mount| Some((Path::new(path).strip_prefix(clean(&mount.container_path)).ok()?, mount)));
    above.min_by_key(|(below, _)| below.components().count())
}

/// The place in a persistent volume to which links of the image lead `path`. A copy would be mounted there, and hide the volume.
fn link_target(rootfs: &Path, path: &str, mounts: &[Mount]) -> Option<String> {
    if !mounts.iter().any(|mount| mount.is_persistent) || enclosing(path, mounts).is_some() {
        return None;
    }
    let target = follow_links(rootfs, path)?;
    let is_persistent = enclosing(&target, mounts)?.1.is_persistent;
    is_persistent.then_some(target)
}

/// A persistent volume under the path at which it really appears, if links of the image lead its mount point elsewhere.
fn linked_mount(rootfs: &Path, mount: &Mount, mounts: &[Mount]) -> Option<Mount> {
    let path = clean(&mount.container_path);
    // The image's links do not apply inside another mount.
    let is_nested = enclosing(Path::new(&path).parent()?.to_str()?, mounts).is_some();
    if is_nested || !mount.is_persistent || !mount.host_path.is_dir() {
        return None;
    }
    Some(Mount { container_path: follow_links(rootfs, &path)?, ..mount.clone() })
}

/// The folder to which `path` leads in the image, if it passes a link. A missing folder is created, as for a mount.
fn follow_links(rootfs: &Path, path: &str) -> Option<String> {
    if !has_link(rootfs, Path::new(path.trim_start_matches('/'))) {
        return None;
    }
    let (_, target) = mount_point::create(&open_folder(rootfs).ok()?, Path::new(path), Kind::Folder).ok()?;
    target.into_os_string().into_string().ok()
}

/// Whether a part of the relative `path` is a symbolic link.
fn has_link(root: &Path, path: &Path) -> bool {
    let mut place = root.to_owned();
    path.iter().any(|name| {
        place.push(name);
        place.is_symlink()
    })
}

/// The largest number of `paths` that hold one folder of the image.
fn most_copies(rootfs: &Path, paths: &[String]) -> usize {
    let real = |path: &String| {
        let folder = resolve(&open_folder(rootfs).ok()?, Path::new(path), libc::O_PATH | libc::O_DIRECTORY).ok()?;
        fs::read_link(format!("/proc/self/fd/{}", folder.as_raw_fd())).ok()
    };
    let folders: Vec<PathBuf> = paths.iter().filter_map(real).collect();
    folders.iter().map(|folder| folders.iter().filter(|outer| folder.starts_with(outer)).count()).max().unwrap_or(0)
}

/// Whether a volume of the pod is at `path`, or above it and must stay visible there.
///
/// containerd would hide the data that the pod's volume has at `path`, and fail where it cannot create the mount point.
fn is_provided(path: &str, mounts: &[Mount]) -> bool {
    let Some((below, mount)) = enclosing(path, mounts) else { return false };
    if below.as_os_str().is_empty() {
        return true;
    }
    // A reader must see what is written later, and only the container can tell where a link in its volume leads.
    if mount.is_persistent && (mount.readonly || has_link(&mount.host_path, below)) {
        return true;
    }
    let folder = open_folder(&mount.host_path).and_then(|volume| resolve(&volume, below, libc::O_PATH));
    match folder.and_then(|folder| has_data(&by_descriptor(&folder))) {
        Ok(has_data) => has_data,
        Err(error) if error.kind() == ErrorKind::NotFound => mount.readonly,
        Err(_) => true,
    }
}

fn has_data(folder: &Path) -> io::Result<bool> {
    Ok(!is_empty(folder)? && folder.join(STAGE).symlink_metadata().is_err())
}

fn is_empty(folder: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(folder)?.next().is_none())
}

/// Gives the folder `below` in a persistent `volume` the owner, mode and files that the image has at `path`.
///
/// Other containers may be using the volume. The folder is therefore never replaced, nothing in it is overwritten, and all of it is
/// reached through descriptors. `first_id` is the root of `rootfs`, whose ID in the volume is 0.
fn fill(rootfs: &Path, path: &str, volume: &Path, below: &Path, first_id: u32) -> io::Result<()> {
    let source = match resolve(&open_folder(rootfs)?, Path::new(path), libc::O_PATH | libc::O_DIRECTORY) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
        source => Some(source?),
    };
    let (place, _) = mount_point::create(&open_folder(volume)?, below, Kind::Folder)?;
    let Some(source) = source else { return Ok(()) };
    let (from, folder) = (by_descriptor(&source), File::open(by_descriptor(&place))?);
    let to = by_descriptor(&folder);
    // An outer `VOLUME` may just have filled it.
    if has_data(&to)? {
        return Ok(());
    }
    match take_owner(&fs::metadata(&from)?, &folder, first_id) {
        // An NFS server may squash root.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
        result => result?,
    }
    if is_empty(&from)? {
        return Ok(());
    }
    if let Err(TryLockError::WouldBlock) = folder.try_lock() {
        return Err(io::Error::other("another container is copying its files there"));
    }
    // An explicit unlock also covers the copies of the descriptor that a fork has made meanwhile.
    let copied = copy_missing(&from, &folder, first_id);
    let _ = folder.unlock();
    copied
}

/// Leaves a folder alone that somebody has given to another user than root, and keeps the access that `fsGroup` has granted.
fn take_owner(image: &fs::Metadata, folder: &File, first_id: u32) -> io::Result<()> {
    let present = folder.metadata()?;
    if present.uid() != 0 {
        return Ok(());
    }
    let [uid, gid] = [image.uid(), image.gid()].map(|id| id.checked_sub(first_id).unwrap_or(id));
    let (gid, granted) = if present.mode() & libc::S_ISGID == 0 { (gid, 0) } else { (present.gid(), 0o2070) };
    folder.set_permissions(Permissions::from_mode(image.mode() & 0o7777 | granted))?;
    std::os::unix::fs::fchown(folder, Some(uid), Some(gid))
}

fn copy_missing(source: &Path, folder: &File, first_id: u32) -> io::Result<()> {
    let target = by_descriptor(folder);
    if has_data(&target)? {
        return Ok(());
    }
    match fs::DirBuilder::new().mode(0o700).create(target.join(STAGE)) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        created => created?,
    }
    let stage =
        rustix::fs::openat(folder, STAGE, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    tree::copy_unmapped(source, &by_descriptor(&stage), first_id)?;
    rustix::fs::syncfs(&stage)?;
    for entry in fs::read_dir(source)? {
        let name = entry?.file_name();
        // NFS lacks `RENAME_NOREPLACE`.
        if target.join(&name).symlink_metadata().is_err() {
            rustix::fs::renameat(&stage, &name, folder, &name)?;
        }
    }
    tree::remove_at(&folder.try_clone()?.into(), STAGE.as_ref())
}

/// False when the image has something else than a folder at `path`; that stays in the root filesystem.
fn copy(rootfs: &Path, path: &str, target: &Path, owner: Option<u32>) -> io::Result<bool> {
    let source = match resolve(&open_folder(rootfs)?, Path::new(path), libc::O_PATH | libc::O_DIRECTORY) {
        Ok(source) => Some(source),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) if error.kind() == ErrorKind::NotADirectory => return Ok(false),
        Err(error) => return Err(error),
    };
    fs::create_dir_all(target)?;
    match source {
        Some(source) => tree::copy(&by_descriptor(&source), target)?,
        None => chown(target, owner, owner)?,
    }
    Ok(true)
}

/// The trailing dot makes calls that do not follow links reach the folder too.
fn by_descriptor(folder: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}/.", folder.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_of_the_pod_wins_at_the_same_path_and_where_it_has_data() {
        let dir = tempfile::tempdir().unwrap();
        let place = |path: &str| dir.path().join(path);
        for folder in ["rootfs/own", "claim/used/base", "claim/empty", "config"] {
            fs::create_dir_all(place(folder)).unwrap();
        }
        fs::write(place("rootfs/own/seed"), "seed").unwrap();
        fs::write(place("rootfs/file"), "").unwrap();
        let mount = |path: &str, source: &str, readonly| Mount {
            container_path: path.into(),
            host_path: place(source),
            readonly,
            ..Mount::default()
        };
        let mounts = [mount("/db/", "claim", false), mount("/config", "config", true)];
        let declared = ["/", "own/", "/own", "/file", "/db", "/db/used", "/db/empty", "/db/new", "/config/new"];
        let create = |declared: &[String]| create(declared, &mounts, &place("rootfs"), &place("writable"), None);
        let volumes = create(&declared.map(str::to_owned)).unwrap();
        let paths: Vec<_> = volumes.iter().map(|volume| volume.container_path.as_str()).collect();
        assert_eq!(paths, ["/db/empty", "/db/new", "/own"]);
        assert_eq!(fs::read(volumes[2].host_path.join("seed")).unwrap(), b"seed");
        let many: Vec<_> = (0..=MAX_VOLUMES).map(|number| number.to_string()).collect();
        assert!(create(&many).unwrap_err().to_string().contains("declares 65 volumes"));
    }

    #[test]
    fn no_copy_hides_a_persistent_volume_from_a_reader_or_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let place = |path: &str| dir.path().join(path);
        for folder in ["rootfs/elsewhere", "claim", "read/empty"] {
            fs::create_dir_all(place(folder)).unwrap();
        }
        let links = [("/db", "rootfs/whole"), ("db/part", "rootfs/part"), ("elsewhere", "rootfs/own")];
        for (target, link) in links.into_iter().chain([("/db/part", "claim/current")]) {
            std::os::unix::fs::symlink(target, place(link)).unwrap();
        }
        let mount = |path: &str, source: &str, readonly| Mount {
            container_path: path.into(),
            host_path: place(source),
            readonly,
            is_persistent: true,
            ..Mount::default()
        };
        let mounts = [mount("/db", "claim", false), mount("/read", "read", true)];
        let declared = ["/whole", "/part", "/own", "/db/current", "/read/empty"].map(str::to_owned);
        let volumes = create(&declared, &mounts, &place("rootfs"), &place("writable"), None).unwrap();
        let paths: Vec<_> = volumes.iter().map(|volume| volume.container_path.as_str()).collect();
        assert_eq!(paths, ["/own"]);
        assert!(place("claim/part").is_dir());
        assert!(!place("claim/db").exists());
    }

    #[test]
    fn a_volume_that_links_to_a_folder_above_a_persistent_one_does_not_cover_it() {
        for (mounted, copies) in [("/srv/db", 0), ("/other/db", 1)] {
            let dir = tempfile::tempdir().unwrap();
            let place = |path: &str| dir.path().join(path);
            for folder in ["rootfs/srv", "rootfs/opt/app", "claim"] {
                fs::create_dir_all(place(folder)).unwrap();
            }
            std::os::unix::fs::symlink("/srv", place("rootfs/opt/app/data")).unwrap();
            let (container_path, host_path) = (mounted.into(), place("claim"));
            let mount = Mount { container_path, host_path, is_persistent: true, ..Mount::default() };
            let volumes = create(&["/opt/app/data".to_owned()], &[mount], &place("rootfs"), &place("writable"), None);
            assert_eq!(volumes.unwrap().len(), copies, "{mounted}");
        }
    }

    #[test]
    fn a_persistent_volume_that_is_mounted_through_a_link_receives_the_data() {
        for (declared, is_filled) in [("/var", false), ("/var/db", false), ("/var/db/data", true)] {
            let dir = tempfile::tempdir().unwrap();
            let place = |path: &str| dir.path().join(path);
            for folder in ["rootfs/var/db/data", "claim"] {
                fs::create_dir_all(place(folder)).unwrap();
            }
            fs::write(place("rootfs/var/db/data/seed"), "").unwrap();
            std::os::unix::fs::symlink("/var/db", place("rootfs/db")).unwrap();
            let mount = Mount {
                container_path: "/db".into(),
                host_path: place("claim"),
                is_persistent: true,
                ..Mount::default()
            };
            let volumes = create(&[declared.to_owned()], &[mount], &place("rootfs"), &place("writable"), None).unwrap();
            assert_eq!(volumes, [], "{declared}");
            assert_eq!(place("claim/data/seed").exists(), is_filled, "{declared}");
        }
    }

    #[test]
    fn one_folder_of_an_image_is_copied_four_times_at_most() {
        let dir = tempfile::tempdir().unwrap();
        let rootfs = dir.path().join("rootfs");
        fs::create_dir_all(rootfs.join("data/inner")).unwrap();
        ["a", "b", "c"].iter().for_each(|link| std::os::unix::fs::symlink("/data", rootfs.join(link)).unwrap());
        let declared = ["/a", "/b", "/c", "/data/inner", "/data"].map(str::to_owned);
        let create = |count: usize| create(&declared[..count], &[], &rootfs, &dir.path().join(count.to_string()), None);
        assert_eq!(create(4).unwrap().len(), 4);
        assert!(create(5).unwrap_err().to_string().contains("5 volumes of the image contain the same directory"));
    }

    #[test]
    fn a_persistent_volume_receives_the_files_and_owners_of_the_image_once() {
        if !nix::unistd::geteuid().is_root() {
            return coracle_golden::skip("only root can change owners");
        }
        let dir = tempfile::tempdir().unwrap();
        let place = |path: &str| dir.path().join(path);
        let first_id = 65536;
        for name in ["new", "empty", "used", "interrupted", "linked"] {
            let folder = place("rootfs/db").join(name);
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join("seed"), "image").unwrap();
            fs::set_permissions(&folder, Permissions::from_mode(0o750)).unwrap();
            for path in [folder.join("seed"), folder] {
                chown(path, Some(first_id + 999), Some(first_id + 998)).unwrap();
            }
        }
        for folder in ["claim/empty", "claim/used/base", "outside", &format!("claim/interrupted/{STAGE}")] {
            fs::create_dir_all(place(folder)).unwrap();
        }
        fs::write(place("claim/interrupted").join(STAGE).join("seed"), "im").unwrap();
        std::os::unix::fs::symlink(place("outside"), place("claim/linked")).unwrap();
        let mounts = [Mount {
            container_path: "/db".into(),
            host_path: place("claim"),
            is_persistent: true,
            ..Mount::default()
        }];
        let declared = ["new", "empty", "used", "interrupted", "linked", "absent"].map(|name| format!("/db/{name}"));
        let start = || create(&declared, &mounts, &place("rootfs"), &place("writable"), Some(first_id)).unwrap();
        assert_eq!(start(), []);
        for name in ["new", "empty", "interrupted"] {
            let folder = place("claim").join(name);
            let [own, seed] = [&folder, &folder.join("seed")].map(|path| fs::metadata(path).unwrap());
            assert_eq!((own.uid(), own.gid(), own.mode() & 0o7777, seed.uid()), (999, 998, 0o750, 999), "{name}");
            assert_eq!(fs::read(folder.join("seed")).unwrap(), b"image", "{name}");
            assert_eq!(fs::read_dir(folder).unwrap().count(), 1, "{name}");
        }
        assert!(!place("claim/used/seed").exists());
        assert!(is_empty(&place("outside")).unwrap());
        assert!(is_empty(&place("claim/absent")).unwrap());
        fs::write(place("claim/new/seed"), "changed").unwrap();
        assert_eq!(start(), []);
        assert_eq!(fs::read(place("claim/new/seed")).unwrap(), b"changed");
    }
}
