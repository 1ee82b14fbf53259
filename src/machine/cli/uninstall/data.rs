//! Removal of the data folder, which may be a link to another disk or hold such links.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_volumes::deleted::DeletedVolumes;
use coracle_volumes::record::{self, Record};
use coracle_volumes::replicated;

use super::mounts::ForeignMounts;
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
/// Beside the volumes of a disk: the data of the deleted ones.
const DELETED: &str = ".deleted";
/// The folders whose entries people move to another disk.
const PARENTS_OF_LINKS: [&str; 3] = ["", "server", "agent"];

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

/// The data of an instance.
pub(super) struct Data {
    /// The data folder as it was named, which may be a link.
    named: PathBuf,
    real: PathBuf,
    /// Otherwise the folder may be a disk or a home that holds more than this instance, and only [`OWN_ENTRIES`] go.
    goes_whole: bool,
    /// The folders for volumes, without links.
    storage: Vec<PathBuf>,
    /// The volumes in other folders, as far as the records of pods show them.
    other_volumes: Vec<PathBuf>,
}

impl Data {
    /// `exclusive`: it is the default data folder. `storage`: the configured folder for volumes.
    pub fn new(data_dir: &Path, exclusive: bool, storage: Option<PathBuf>) -> Self {
        // Without a final slash, which would make a link look like its target.
        let named: PathBuf = data_dir.components().collect();
        let real = named.canonicalize().unwrap_or_else(|_| named.clone());
        let goes_whole = exclusive && !named.is_symlink() && !ForeignMounts::below(&real).cover(&real);
        let storage = storage.into_iter().chain([real.join("storage")]).flat_map(|folder| folder.canonicalize());
        let storage: Vec<_> = storage.collect();
        let pods = real.join("agent/pods");
        let claimed = record::load_all(&pods).filter_map(|(_, _, record)| match record {
            Record::Local(volume) if !volume.block && !replicated::contains(&volume.path) => {
                volume.path.canonicalize().ok()
            }
            _ => None,
        });
        let other_volumes = claimed.filter(|volume| !storage.iter().any(|base| volume.starts_with(base))).collect();
        Self { named, real, goes_whole, storage, other_volumes }
    }

    /// The folders of the volumes whose data an uninstallation deletes. The records name deleted volumes on any disk.
    pub fn volumes(&self, trusts_records: bool) -> Vec<String> {
        let foreign = ForeignMounts::inside(&self.real);
        let goes = |path: &PathBuf| self.includes(path) && !foreign.cover(path) && !path.is_symlink();
        let mut volumes = BTreeSet::new();
        for entry in self.storage.iter().filter(|base| goes(base)).flat_map(|base| entries(base)).filter(goes) {
            // Each deleted volume counts by itself, so that another one is noticed.
            let folders = if entry.ends_with(DELETED) { entries(&entry).collect() } else { vec![entry] };
            volumes.extend(folders.into_iter().filter(|folder| goes(folder) && has_entries(folder)));
        }
        volumes.extend(self.other_volumes.iter().filter(|volume| goes(volume) && has_entries(volume)).cloned());
        if trusts_records {
            let folders = DeletedVolumes::load(&self.real.join("agent")).kept_folders();
            volumes.extend(folders.into_iter().map(|folder| folder.canonicalize().unwrap_or(folder)));
        }
        volumes.iter().map(|folder| folder.display().to_string()).collect()
    }

    /// Removes the data, and names the mounts that stay. Returns the other places where something stays, also among `elsewhere`.
    pub fn remove(&self, elsewhere: Vec<PathBuf>, errors: &mut Vec<String>) -> Vec<PathBuf> {
        let (real, foreign) = (&self.real, ForeignMounts::inside(&self.real));
        let is_reachable = |path: &PathBuf| !foreign.cover(path);
        let parents = PARENTS_OF_LINKS.iter().map(|name| real.join(name)).chain(self.storage.iter().cloned());
        let movable = parents.filter(|it| it.starts_with(real) && is_reachable(it)).flat_map(|it| entries(&it));
        let links = movable.filter(|path| self.includes(path) && is_reachable(path) && path.is_symlink());
        let mut left: BTreeSet<PathBuf> = links.chain(elsewhere).flat_map(|path| path.canonicalize()).collect();
        left.extend(self.storage.iter().chain(&self.other_volumes).cloned());
        // A data directory such as /opt may have a `bin` with other programs.
        kubectl_files(real).filter(is_reachable).for_each(|file| remove(&file, errors));
        let _ = std::fs::remove_dir(real.join(kubectl::DIRECTORY));
        entries(real).filter(|entry| self.includes(entry)).for_each(|entry| foreign.remove_around(&entry, errors));
        if std::fs::remove_dir(real).is_err() {
            left.insert(real.clone());
        }
        if self.named.is_symlink() {
            remove(&self.named, errors);
        }
        foreign.report();
        left.into_iter().filter(|place| is_reachable(place) && has_entries(place)).collect()
    }

    fn includes(&self, path: &Path) -> bool {
        let is_own = || OWN_ENTRIES.iter().any(|name| path.starts_with(self.real.join(name)));
        path.starts_with(&self.real) && (self.goes_whole || is_own())
    }
}

/// The volumes of the storage class `local-path` that hold data.
pub(in crate::cli) fn volumes_with_data(data_dir: &Path) -> Vec<PathBuf> {
    let storage = data_dir.join("storage");
    if storage.is_symlink() {
        return Vec::new();
    }
    entries(&storage).filter(|volume| has_entries(volume)).collect()
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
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

    fn remove_data(data_dir: &Path, exclusive: bool, errors: &mut Vec<String>) -> Vec<PathBuf> {
        Data::new(data_dir, exclusive, None).remove(Vec::new(), errors)
    }

    #[test]
    fn only_volumes_that_go_are_listed_and_the_others_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let path = |name: &str| root.join(name);
        fill(&root, &["data/storage/a/file", "data/storage/.deleted/1/file", "data/own/b/file", "disk/c/file"]);
        symlink(path("disk/c"), path("data/storage/c")).unwrap();
        let listed = |exclusive, storage: &str| {
            let volumes = Data::new(&path("data"), exclusive, Some(path(storage))).volumes(false);
            volumes.join(" ").replace(&format!("{}/", path("data").display()), "")
        };
        assert_eq!(listed(true, "data/own"), "own/b storage/.deleted/1 storage/a");
        assert_eq!(listed(false, "data/own"), "storage/.deleted/1 storage/a");
        assert_eq!(listed(true, "disk"), "storage/.deleted/1 storage/a");
        let left = Data::new(&path("data"), true, Some(path("disk"))).remove(Vec::new(), &mut Vec::new());
        assert_eq!(left, [path("disk"), path("disk/c")]);
        assert!(path("disk/c/file").exists());
    }

    #[test]
    fn volumes_in_other_folders_and_the_targets_of_all_links_are_shown() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let path = |name: &str| root.join(name);
        fill(&root, &["data/server/token", "data/ssd/a/file", "hdd/b/file", "images/layer"]);
        symlink(path("images"), path("data/server/images")).unwrap();
        for (name, folder) in [("a", "data/ssd/a"), ("b", "hdd/b")] {
            let volume = coracle_volumes::local::Local { path: path(folder), ..Default::default() };
            record::save(&path("data/agent/pods/1"), name, &Record::Local(volume)).unwrap();
        }
        let data = Data::new(&path("data"), true, None);
        assert_eq!(data.volumes(false), [path("data/ssd/a").display().to_string()]);
        assert_eq!(data.remove(Vec::new(), &mut Vec::new()), [path("hdd/b"), path("images")]);
    }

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
