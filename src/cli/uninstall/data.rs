//! Removal of the data folder, which may be a link to another disk or hold such links.

use std::path::{Path, PathBuf};

use coracle_host::mounts;
use coracle_volumes::deleted::DeletedVolumes;

use super::remove;
use crate::cli::kubectl;

/// What an instance and install.sh put into a data folder.
const OWN_ENTRIES: [&str; 8] = [
    "server",
    "agent",
    "storage",
    "reserve",
    "join-token",
    "agent-join-token",
    "credentialprovider",
    coracle_agent::quarantine::FOLDER,
];
/// Folders with data or keys that people move to another disk.
const MOVABLE: [&str; 7] =
    ["server", "server/db", "server/snapshots", "agent", "agent/store", "agent/images", "storage"];

/// Whether an instance has run in the folder, or it holds only what was prepared for one. A mistyped path must delete nothing.
pub(super) fn holds_instance(data_dir: &Path) -> bool {
    let is_own = |entry: std::fs::DirEntry| {
        let holds_only_kubectl =
            || kubectl_files(data_dir).count() == std::fs::read_dir(entry.path()).map_or(1, Iterator::count);
        OWN_ENTRIES.iter().any(|name| entry.file_name() == *name)
            || (entry.file_name() == kubectl::DIRECTORY && holds_only_kubectl())
    };
    let has_run = coracle_node::lock::pid_file(data_dir).exists();
    has_run
        || (!data_dir.join("storage").exists()
            && std::fs::read_dir(data_dir).into_iter().flatten().flatten().all(is_own))
}

/// Removes the data; returns the places where something stays.
///
/// Only a folder that is `exclusive` and no link goes whole. Any other may be a disk or a home that holds more than this instance.
pub(super) fn remove_data(data_dir: &Path, exclusive: bool, errors: &mut Vec<String>) -> Vec<PathBuf> {
    // Without a final slash, which would make a link look like its target.
    let data_dir: PathBuf = data_dir.components().collect();
    let Ok(real) = data_dir.canonicalize() else {
        remove(&data_dir, errors);
        return Vec::new();
    };
    let links = MOVABLE.iter().map(|name| real.join(name)).filter(|path| path.is_symlink());
    let mut left: Vec<PathBuf> = links.filter_map(|link| link.canonicalize().ok()).collect();
    let whole = exclusive && !data_dir.is_symlink();
    // A data directory such as /opt may have a `bin` with other programs.
    kubectl_files(&real).for_each(|file| remove(&file, errors));
    let _ = std::fs::remove_dir(real.join(kubectl::DIRECTORY));
    // The content first: the folder may be the mount point of a disk, which would keep the data once it is detached.
    let entries = std::fs::read_dir(&real).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| whole || OWN_ENTRIES.iter().any(|name| entry.file_name() == *name)) {
        errors.extend(mounts::detach_below(&entry.path()).err().map(|error| error.to_string()));
        remove(&entry.path(), errors);
    }
    if whole {
        errors.extend(mounts::detach_below(&real).err().map(|error| error.to_string()));
        remove(&real, errors);
    } else if std::fs::remove_dir(&real).is_err() {
        left.push(real);
    }
    if data_dir.is_symlink() {
        remove(&data_dir, errors);
    }
    left.retain(|folder| has_entries(folder));
    left
}

/// Unmounts the volumes of pods. Disks that are mounted elsewhere in the data directory stay.
pub(super) fn unmount_volumes(data_dir: &Path, errors: &mut Vec<String>) {
    let pods = data_dir.join("agent/pods").canonicalize().and_then(std::fs::read_dir);
    for pod in pods.into_iter().flatten().flatten() {
        errors.extend(mounts::detach_below(&pod.path()).err().map(|error| error.to_string()));
    }
}

/// The volumes of the storage class `local-path` that hold data.
pub(in crate::cli) fn volumes_with_data(data_dir: &Path) -> Vec<PathBuf> {
    let storage = data_dir.join("storage");
    if storage.is_symlink() {
        return Vec::new();
    }
    let volumes = std::fs::read_dir(storage).into_iter().flatten().flatten().map(|entry| entry.path());
    volumes.filter(|volume| has_entries(volume)).collect()
}

/// The data of deleted volumes outside the folder `storage`, or behind a link in its place.
pub(super) fn deleted_volumes_elsewhere(data_dir: &Path) -> Vec<PathBuf> {
    let storage = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned()).join("storage");
    let folders = DeletedVolumes::load(&data_dir.join("agent")).kept_folders();
    let real = folders.into_iter().map(|folder| folder.canonicalize().unwrap_or(folder));
    real.filter(|folder| !folder.starts_with(&storage)).collect()
}

fn kubectl_files(data_dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let directory = Some(data_dir.join(kubectl::DIRECTORY)).filter(|directory| !directory.is_symlink());
    let entries = directory.into_iter().flat_map(std::fs::read_dir).flatten().flatten();
    entries.filter(|entry| kubectl::fetch::is_own_file(&entry.file_name())).map(|entry| entry.path())
}

fn has_entries(folder: &Path) -> bool {
    std::fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn fill(folder: &Path, files: &[&str]) {
        for file in files.iter().map(|file| folder.join(file)) {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "x").unwrap();
        }
    }

    #[test]
    fn a_folder_of_other_files_is_no_instance_and_keeps_them_beside_one() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), &["agent/images/app.tar"]);
        assert!(holds_instance(dir.path()));
        fill(dir.path(), &["photos/cat.jpg", "server/other"]);
        assert!(!holds_instance(dir.path()));
        fill(dir.path(), &["server/coracle.pid"]);
        assert!(holds_instance(dir.path()));
        assert_eq!(remove_data(dir.path(), false, &mut Vec::new()).len(), 1);
        assert!(dir.path().join("photos/cat.jpg").exists() && !dir.path().join("server").exists());
    }

    #[test]
    fn kubectl_is_removed_and_other_programs_stay() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), &["bin/kubectl", "bin/kubectl-v1.35.4"]);
        assert!(holds_instance(dir.path()));
        fill(dir.path(), &["bin/helm"]);
        assert!(!holds_instance(dir.path()));
        remove_data(dir.path(), false, &mut Vec::new());
        assert!(dir.path().join("bin/helm").exists() && kubectl_files(dir.path()).count() == 0);
    }

    #[test]
    fn data_behind_a_link_goes_and_files_of_others_stay() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, link) = (dir.path().canonicalize().unwrap().join("disk"), dir.path().join("data"));
        let mut errors = Vec::new();
        fill(&disk, &["server/cluster.key", "agent/node.secret", "storage/pvc-1/file", "join-token"]);
        std::fs::create_dir(disk.join("storage/pvc-2")).unwrap();
        symlink(&disk, &link).unwrap();
        assert_eq!(volumes_with_data(&link), [link.join("storage/pvc-1")]);
        assert!(remove_data(&link.join(""), true, &mut errors).is_empty());
        assert!(!disk.exists() && !link.is_symlink());

        fill(&disk, &["server/cluster.key", "photos/cat.jpg"]);
        symlink(&disk, &link).unwrap();
        assert_eq!(remove_data(&link, true, &mut errors), [disk.as_path()]);
        assert!(!disk.join("server").exists() && disk.join("photos/cat.jpg").exists());

        fill(&link, &["server/cluster.key", "notes"]);
        symlink(&disk, link.join("storage")).unwrap();
        assert_eq!(remove_data(&link, true, &mut errors), [disk.as_path()]);
        assert!(!link.exists());
        assert_eq!(errors, [""; 0]);
    }
}
