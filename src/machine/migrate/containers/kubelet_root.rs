//! The kubelet's root directory, which k3s and Coracle use in turn. Volumes are mounted there, so only the folders that a kubelet
//! fills itself are removed, and [`tree::remove`] enters no mount.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use coracle_host::{mounts, tree};

use super::{ContainersError, entries, failed};

const EMPTY_DIRS: &str = "volumes/kubernetes.io~empty-dir";
/// Upstream's kubelet has a folder here for each emptyDir that it has set up.
const EMPTY_DIR_MARKS: &str = "plugins/kubernetes.io~empty-dir";
/// What only upstream's kubelet writes in the folder of a pod.
const LEFTOVERS: [&str; 6] =
    ["containers", "etc-hosts", "plugins", "userns", "volume-subpaths", "volumes/kubernetes.io~configmap"];
/// The last unmount of a file system writes it back, and never returns if its server is gone.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// The folders below which volumes are mounted.
pub fn volume_folders(root: &Path) -> Vec<PathBuf> {
    vec![root.join("pods"), root.join("plugins")]
}

/// The mount points below these folders, the latest first. A folder that is a disk of its own stays mounted.
pub fn mounted_below(folders: &[PathBuf]) -> Result<Vec<PathBuf>, ContainersError> {
    let folders: Vec<_> = folders.iter().filter_map(|folder| folder.canonicalize().ok()).collect();
    let table = Path::new("/proc/self/mountinfo");
    let all = mounts::parse(&fs::read(table).map_err(failed(table))?).into_iter().rev();
    Ok(all.filter(|point| folders.iter().any(|folder| point.starts_with(folder) && point != folder)).collect())
}

/// Unmounts everything below these folders. Returns warnings.
pub fn unmount(folders: &[PathBuf]) -> Result<Vec<String>, ContainersError> {
    let (points, mut warnings) = (mounted_below(folders)?, Vec::new());
    // A bind mount is a peer of its source: unmounting below it would also unmount the disks below a hostPath or local volume.
    let outermost =
        points.iter().filter(|point| !points.iter().any(|other| point.starts_with(other) && other != *point));
    for point in outermost {
        let has_inner = points.iter().any(|other| other.starts_with(point) && other != point);
        let ((sender, receiver), own) = (mpsc::channel(), point.clone());
        std::thread::spawn(move || sender.send(detach(&own, has_inner)));
        match receiver.recv_timeout(UNMOUNT_TIMEOUT) {
            Ok(result) => result.map_err(failed(point))?,
            Err(_) => warnings.push(format!("{} was not written back within {UNMOUNT_TIMEOUT:?}", point.display())),
        }
    }
    mounted_below(folders)?.pop().map_or(Ok(warnings), |point| Err(ContainersError::Mounted(point)))
}

fn detach(point: &Path, has_inner: bool) -> io::Result<()> {
    use nix::mount::{MsFlags, mount};
    if has_inner {
        match mount(None::<&str>, point, None::<&str>, MsFlags::MS_SLAVE | MsFlags::MS_REC, None::<&str>) {
            Ok(()) | Err(nix::Error::EINVAL) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    mounts::detach(point).map_err(|error| error.source)
}

/// Each emptyDir of k3s's pods: its path there, and in Coracle.
pub fn empty_dirs(root: &Path, data_dir: &Path) -> Vec<[PathBuf; 2]> {
    let mut all = Vec::new();
    for pod in entries(&root.join("pods")) {
        let ours = data_dir.join("agent/pods").join(pod.file_name().unwrap_or_default());
        for mark in entries(&pod.join(EMPTY_DIR_MARKS)) {
            all.push([&pod, &ours].map(|folder| folder.join(EMPTY_DIRS).join(mark.file_name().unwrap_or_default())));
        }
    }
    all
}

/// Moves an emptyDir. Returns a warning if it stays, in which case the pod gets an empty one.
pub fn move_empty_dir(from: &Path, to: &Path) -> Option<String> {
    let error = move_folder(from, to).err()?;
    Some(format!("the content of the emptyDir {} was not moved: {error}", from.display()))
}

/// As long as `from` has content, that is the current one. Names of volumes have no dot.
fn move_folder(from: &Path, to: &Path) -> io::Result<()> {
    let (partial, moved) = (to.with_extension("partial"), from.with_extension("moved"));
    remove(&moved)?;
    if !fs::read_dir(from).is_ok_and(|mut content| content.next().is_some()) {
        return Ok(());
    }
    remove(to)?;
    to.parent().map_or(Ok(()), fs::create_dir_all)?;
    match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {}
        result => return result,
    }
    remove(&partial)?;
    fs::create_dir(&partial)?;
    tree::copy(from, &partial).inspect_err(|_| drop(remove(&partial)))?;
    fs::rename(&partial, to)?;
    super::sync(to)?;
    fs::rename(from, &moved)?;
    remove(&moved)
}

pub fn remove(path: &Path) -> io::Result<()> {
    tree::remove(path).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Removes what k3s's kubelet has left of its pods, while Coracle runs.
pub fn remove_leftovers(root: &Path, data_dir: &Path) -> Result<(), ContainersError> {
    for pod in entries(&root.join("pods")) {
        for path in LEFTOVERS.map(|name| pod.join(name)) {
            remove(&path).map_err(failed(&path))?;
        }
        let is_live = data_dir.join("agent/pods").join(pod.file_name().unwrap_or_default()).exists();
        // `remove_dir` fails for mount points and for folders with content, which stay.
        for kind in entries(&pod.join("volumes")) {
            for volume in entries(&kind) {
                if kind.ends_with("kubernetes.io~csi") && !is_live {
                    let _ = (fs::remove_file(volume.join("vol_data.json")), fs::remove_dir(volume.join("mount")));
                }
                let _ = fs::remove_dir(volume);
            }
            let _ = fs::remove_dir(kind);
        }
        if !is_live {
            let _ = (fs::remove_dir(pod.join("volumes")), fs::remove_dir(&pod));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn an_empty_dir_moves_there_and_back_also_between_file_systems() {
        for data in [tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap()] {
            let root = tempfile::tempdir().unwrap();
            write(&root.path().join("pods/u").join(EMPTY_DIR_MARKS).join("cache/ready"), "");
            let [theirs, ours] = empty_dirs(root.path(), data.path()).pop().unwrap();
            write(&theirs.join("a/file"), "content");
            write(&ours.join("stale"), "");
            for (from, to) in [(&theirs, &ours), (&ours, &theirs)] {
                assert_eq!(move_empty_dir(from, to), None);
                // A repetition finds a mount point in its place.
                fs::create_dir(from).unwrap();
                assert_eq!(move_empty_dir(from, to), None);
                assert_eq!(entries(to), [to.join("a")]);
                assert_eq!(fs::read_to_string(to.join("a/file")).unwrap(), "content");
            }
        }
    }

    #[test]
    fn no_content_of_a_volume_is_a_leftover() {
        let (root, data) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let pods = root.path().join("pods");
        let kept = ["csi/pv/mount/row", "local-volume/pv/row", "empty-dir/e/row"]
            .map(|name| pods.join(format!("a/volumes/kubernetes.io~{name}")));
        let gone =
            ["a/etc-hosts", "b/volumes/kubernetes.io~configmap/c/key", "b/volumes/kubernetes.io~csi/pv/vol_data.json"]
                .map(|name| pods.join(name));
        kept.iter().chain(&gone).for_each(|path| write(path, ""));
        remove_leftovers(root.path(), data.path()).unwrap();
        assert!(kept.iter().all(|path| path.exists()) && !gone[0].exists() && !pods.join("b").exists());
    }
}
