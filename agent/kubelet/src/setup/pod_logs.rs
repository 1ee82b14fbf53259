//! Where containers log, as collectors of logs expect it:
//!
//! ```text
//! /var/log/pods/<namespace>_<pod>_<uid>/<container>/<restarts>.log
//! /var/log/containers/<pod>_<namespace>_<container>-<container id>.log    link to it
//! DATA/agent/pods/<uid>/logs                                              link to the pod's folder of logs
//! ```
//!
//! Other instances and other container runtimes may log there, too: the last of these links says what belongs to a pod of
//! this instance, and nothing else is ever removed. Pods that collect logs may write there: their links lead nowhere.
//! An administrator's link looks the same, so pods then log in the data directory.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use coracle_common::files::check_way;
use coracle_common::findings::Finding;
use coracle_common::pod::containers;
use coracle_host::tree;
use coracle_shim::log_folder::LogFolder;
use k8s_openapi::api::core::v1::Pod;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

/// Name of the link in the pod's own folder.
pub const LINK: &str = "logs";
/// Name of the folder of links, which is beside the one that pods log in.
const LINKS: &str = "containers";
/// Longest name that file systems take, in bytes, less `.log`.
const NAME_BYTES: usize = 251;

/// Folder of the pod's logs: the one it has, else a new one in `root`.
pub fn folder(root: &Path, pod_dir: &Path, pod: &Pod) -> PathBuf {
    let new = || format!("{}_{}_{}", containers::namespace(pod), containers::name(pod), containers::uid(pod));
    fs::read_link(pod_dir.join(LINK)).unwrap_or_else(|_| root.join(new()))
}

/// Chooses and claims the folder for a new sandbox: the one that the pod has, else one in `root`, else one in `fallback`.
/// A folder behind a link is passed over, because the pod of a log collector could have planted the link.
///
/// # Errors
/// What the file system says.
pub fn settle(root: &Path, fallback: &Path, pod_dir: &Path, pod: &Pod) -> io::Result<PathBuf> {
    let record = pod_dir.join(LINK);
    if fs::read_link(&record).is_ok_and(|folder| folder.parent().is_some_and(Path::is_symlink)) {
        remove_all(pod_dir)?;
        fs::remove_file(&record)?;
    }
    let chosen = folder(if root.is_symlink() { fallback } else { root }, pod_dir, pod);
    claim(&chosen, pod_dir)?;
    Ok(chosen)
}

/// Reports a link or a file that is in the way of `root` or of the folder of links, with its effect.
#[must_use]
pub fn finding(root: &Path, fallback: &Path) -> Option<Finding> {
    let obstacle = |folder: &Path| match folder.read_link() {
        Ok(target) => Some(format!("{} is a link to {}, which is not followed", folder.display(), target.display())),
        Err(_) => check_way(folder).err().map(|error| error.to_string()),
    };
    let what = match obstacle(root) {
        Some(cause) if root.is_symlink() && obstacle(fallback).is_none() => {
            format!("new pods log to {}, where no log collector looks: {cause}", fallback.display())
        }
        Some(cause) => format!("containers cannot start, because they cannot log: {cause}"),
        None => format!("log collectors get no links to the logs: {}", obstacle(&root.with_file_name(LINKS))?),
    };
    Some(Finding::new(
        what,
        "mount the missing disk, or put a directory or a bind mount there; then replace the pods of this node",
    ))
}

/// Notes in the pod's own folder where it logs. Comes before its first log, so that none outlives the pod.
///
/// # Errors
/// What the file system says.
pub fn claim(folder: &Path, pod_dir: &Path) -> io::Result<()> {
    fs::create_dir_all(pod_dir)?;
    match std::os::unix::fs::symlink(folder, pod_dir.join(LINK)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Makes the log of a container that is about to start, and the link to it.
///
/// # Errors
/// What the file system says.
pub fn announce(folder: &Path, pod: &Pod, container: &str, attempt: u32, id: &str) -> io::Result<()> {
    let (container_folder, log) = (folder.join(container), format!("{attempt}.log"));
    // Collectors skip links that lead nowhere.
    LogFolder::create(&container_folder)?.append(log.as_ref())?;
    LogFolder::create_links(&links(folder))?.link(link_name(pod, container, id).as_ref(), &container_folder.join(log))
}

/// Removes the log of a container that is gone, rotated parts and the link too.
pub fn remove(folder: &Path, pod: &Pod, container: &str, attempt: u32, id: &str) {
    if let Ok(links) = LogFolder::create_links(&links(folder)) {
        let _ = links.remove(link_name(pod, container, id).as_ref());
    }
    let Ok(logs) = LogFolder::open(&folder.join(container)) else { return };
    for name in logs.names(format!("{attempt}.log").as_ref()).unwrap_or_default() {
        let _ = logs.remove(&name);
    }
}

/// Removes the logs of a container's runs before this one, and the links to them.
pub fn remove_earlier(folder: &Path, container: &str, attempt: u32) {
    let own = folder.join(container);
    let is_earlier = |name: &OsStr| {
        let number = name.to_str().and_then(|name| name.split('.').next()?.parse::<u32>().ok());
        number.is_some_and(|number| number < attempt)
    };
    let Ok(logs) = LogFolder::open(&own) else { return };
    for name in logs.names(OsStr::new("")).unwrap_or_default().iter().filter(|name| is_earlier(name)) {
        let _ = logs.remove(name);
    }
    let Ok(links) = LogFolder::create_links(&links(folder)) else { return };
    let is_removed = |target: PathBuf| target.starts_with(&own) && target.file_name().is_some_and(is_earlier);
    for link in links.names(OsStr::new("")).unwrap_or_default() {
        if links.target(&link).is_ok_and(is_removed) {
            let _ = links.remove(&link);
        }
    }
}

/// Removes all logs of the pod whose own folder is `pod_dir`, and the links to them. What is behind a symbolic link is left.
///
/// # Errors
/// When something else stays; calling again goes on where this ended.
pub fn remove_all(pod_dir: &Path) -> io::Result<()> {
    let Ok(folder) = fs::read_link(pod_dir.join(LINK)) else { return Ok(()) };
    let (Some(root), Some(name)) = (folder.parent(), folder.file_name()) else { return Ok(()) };
    let opened = open(root)?;
    if opened.is_none() && !root.is_symlink() {
        return Ok(());
    }
    if let Some(links) = unless_absent(LogFolder::create_links(&links(&folder)))? {
        for link in links.names(OsStr::new(""))? {
            if links.target(&link).is_ok_and(|target| target.starts_with(&folder)) {
                let _ = links.remove(&link);
            }
        }
    }
    let Some(root) = opened else { return Ok(()) };
    match tree::remove_at(&root, name) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Removes the logs of all pods of an instance, whose own folders lie in `pods_dir`, and shared folders that are empty then.
/// The links in those folders can lead anywhere, so the caller must trust their owner.
pub fn purge(pods_dir: &Path) -> Vec<io::Error> {
    let mut errors = Vec::new();
    for entry in fs::read_dir(pods_dir).into_iter().flatten().flatten() {
        let Ok(folder) = fs::read_link(entry.path().join(LINK)) else { continue };
        // A link that someone else has put among the records must not cost its target.
        if !folder.to_string_lossy().ends_with(&format!("_{}", entry.file_name().display())) {
            continue;
        }
        errors.extend(remove_all(&entry.path()).err());
        if let Some(root) = folder.parent() {
            remove_empty(root);
        }
    }
    errors
}

/// Removes the folder that pods have their logs in, and that of the links, unless somebody else uses them.
pub fn remove_empty(root: &Path) {
    for folder in [root, &root.with_file_name(LINKS)] {
        let _ = fs::remove_dir(folder);
    }
}

/// The folder of links beside the one that the pod's folder is in.
fn links(folder: &Path) -> PathBuf {
    folder.ancestors().nth(2).unwrap_or(Path::new("/")).join(LINKS)
}

/// Opens the folder that holds those of pods; `None` when it is gone.
fn open(root: &Path) -> io::Result<Option<OwnedFd>> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    unless_absent(nix::fcntl::open(root, flags, Mode::empty()).map_err(io::Error::from))
}

/// `None` if a folder is gone, or a link or a file is in its place. Neither may keep a pod from being removed.
fn unless_absent<T>(opened: io::Result<T>) -> io::Result<Option<T>> {
    match opened {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Collectors read pod, namespace, container and id from it. What is too long is cut as upstream does it.
fn link_name(pod: &Pod, container: &str, id: &str) -> String {
    let mut name = format!("{}_{}_{container}-{id}", containers::name(pod), containers::namespace(pod));
    name.truncate(name.floor_char_boundary(NAME_BYTES));
    name + ".log"
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn pod(name: &str) -> Pod {
        let metadata = serde_json::json!({"name": name, "namespace": "default", "uid": format!("uid-{name}")});
        serde_json::from_value(serde_json::json!({"metadata": metadata})).unwrap()
    }

    /// A pod with a container that logs; its own folder.
    fn log(base: &Path, name: &str) -> PathBuf {
        let (pod, own) = (pod(name), base.join(format!("own/uid-{name}")));
        let folder = folder(&base.join("log/pods"), &own, &pod);
        claim(&folder, &own).unwrap();
        announce(&folder, &pod, "main", 0, "c0ffee").unwrap();
        own
    }

    fn names(folder: &Path) -> Vec<String> {
        let mut names: Vec<String> =
            fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn collectors_find_the_logs_of_a_pod_until_it_is_gone_and_others_keep_theirs() {
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path();
        let (a, _) = (log(base, "a"), log(base, "b"));
        fs::create_dir_all(base.join("log/pods/kube-system_others_1")).unwrap();
        let links = base.join("log/containers");
        symlink("/nowhere", links.join("others_kube-system_c-1.log")).unwrap();
        let link = links.join("a_default_main-c0ffee.log");
        assert_eq!(fs::read_link(&link).unwrap(), base.join("log/pods/default_a_uid-a/main/0.log"));
        assert!(link.exists(), "a collector skips a link to nothing");

        // Another folder is configured: the pod's logs stay where they are.
        assert_eq!(folder(Path::new("/elsewhere"), &a, &pod("a")), base.join("log/pods/default_a_uid-a"));
        remove_all(&a).unwrap();
        remove_all(&a).unwrap();
        assert_eq!(names(&links), ["b_default_main-c0ffee.log", "others_kube-system_c-1.log"]);
        assert_eq!(names(&base.join("log/pods")), ["default_b_uid-b", "kube-system_others_1"]);
        assert!(purge(&base.join("own")).is_empty());
        assert_eq!(names(&base.join("log/pods")), ["kube-system_others_1"]);
    }

    #[test]
    fn a_purge_follows_only_links_to_the_logs_of_their_pod() {
        let dir = tempfile::tempdir().unwrap();
        let (own, photos) = (dir.path().join("own"), dir.path().join("home/photos"));
        fs::create_dir_all(&photos).unwrap();
        claim(&photos, &own.join("uid-a")).unwrap();
        assert!(purge(&own).is_empty() && photos.exists());
    }

    #[test]
    fn links_that_a_pod_has_put_in_place_of_the_folders_lead_nowhere() {
        let dir = tempfile::tempdir().unwrap();
        let (base, outside) = (dir.path(), dir.path().join("outside"));
        let own = log(base, "a");
        fs::create_dir_all(outside.join("default_a_uid-a")).unwrap();
        for replaced in ["log/pods", "log/containers"] {
            fs::rename(base.join(replaced), base.join("away")).unwrap();
            symlink(&outside, base.join(replaced)).unwrap();
            remove_all(&own).unwrap();
            assert!(announce(&base.join("log/pods/x"), &pod("x"), "c", 0, "1").is_err());
            fs::remove_file(base.join(replaced)).unwrap();
            fs::rename(base.join("away"), base.join(replaced)).unwrap();
        }
        assert_eq!(names(&outside), ["default_a_uid-a"]);
        assert!(!base.join("log/pods/default_a_uid-a").exists());
    }

    #[test]
    fn a_new_sandbox_leaves_a_folder_that_has_become_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let (root, fallback) = (dir.path().join("log/pods"), dir.path().join("data/pods"));
        let (own, pod) = (log(dir.path(), "a"), pod("a"));
        assert_eq!(settle(&root, &fallback, &own, &pod).unwrap(), root.join("default_a_uid-a"));
        fs::rename(&root, dir.path().join("disk")).unwrap();
        symlink(dir.path().join("disk"), &root).unwrap();
        assert_eq!(settle(&root, &fallback, &own, &pod).unwrap(), fallback.join("default_a_uid-a"));
        assert_eq!(folder(&root, &own, &pod), fallback.join("default_a_uid-a"));
        assert!(names(&dir.path().join("log/containers")).is_empty());
    }

    #[test]
    fn the_finding_says_what_a_link_causes() {
        for (link, target, root, effect) in [
            ("log/disk", ".", "log/disk/pods", None),
            ("log/disk", "unmounted", "log/disk/pods", Some("containers cannot start")),
            ("log/pods", ".", "log/pods", Some("new pods log to")),
            ("log/containers", ".", "log/pods", Some("log collectors get no links")),
            ("data/pods", ".", "data/pods", Some("containers cannot start")),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let link = dir.path().join(link);
            fs::create_dir(link.parent().unwrap()).unwrap();
            symlink(target, &link).unwrap();
            let what = finding(&dir.path().join(root), &dir.path().join("data/pods")).map(|finding| finding.what);
            assert_eq!(what.is_some(), effect.is_some(), "{link:?}: {what:?}");
            assert!(what.unwrap_or_default().starts_with(effect.unwrap_or_default()), "{link:?}");
        }
    }

    #[test]
    fn a_container_that_is_gone_takes_its_log_and_the_rotated_parts_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let (own, pod) = (log(dir.path(), "a"), pod("a"));
        let folder = folder(Path::new(""), &own, &pod);
        announce(&folder, &pod, "main", 1, "beef").unwrap();
        fs::write(folder.join("main/0.log.20260101-000000"), "").unwrap();
        remove(&folder, &pod, "main", 0, "c0ffee");
        assert_eq!(names(&folder.join("main")), ["1.log"]);
        assert_eq!(names(&dir.path().join("log/containers")), ["a_default_main-beef.log"]);
        announce(&folder, &pod, "main", 2, "f00d").unwrap();
        remove_earlier(&folder, "main", 2);
        assert_eq!(names(&folder.join("main")), ["2.log"]);
        assert_eq!(names(&dir.path().join("log/containers")), ["a_default_main-f00d.log"]);
    }

    #[test]
    fn names_of_links_fit_a_file_system() {
        let name = link_name(&pod(&"p".repeat(253)), "c", &"0".repeat(64));
        assert!(name.len() == 255 && name.ends_with(".log"), "{name}");
    }
}
