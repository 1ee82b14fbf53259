//! hostPaths that name k3s's files lead to their counterparts. Otherwise a backup job would copy an empty folder.

use std::path::{Path, PathBuf};

use super::VolumeError;

/// k3s's data directory.
pub const DATA_DIR: &str = "/var/lib/rancher/k3s";

const STORAGE: &str = "storage";

/// Those of k3s and ours. Relative ones are in the data directories.
const PATHS: [(&str, &str); 13] = [
    (STORAGE, STORAGE),
    ("server/db/snapshots", "server/snapshots"),
    ("server/logs", "server/logs"),
    ("server/manifests", "server/manifests"),
    ("server/static", "server/static"),
    ("server/token", "server/token"),
    ("server/node-token", "server/token"),
    ("server/agent-token", "server/agent-token"),
    ("agent/images", "agent/images"),
    ("agent/pod-manifests", "agent/pod-manifests"),
    ("/etc/rancher/k3s/k3s.yaml", "server/admin.kubeconfig"),
    ("/etc/rancher/k3s/config.yaml", "/etc/coracle/config.yaml"),
    ("/etc/rancher/k3s/registries.yaml", "/etc/coracle/registries.yaml"),
];

/// The path that a volume mounts.
pub(crate) fn resolve(host: &super::host::VolumeHost, path: String) -> Result<String, VolumeError> {
    let Some(data_dir) = host.pods_dir.ancestors().nth(2) else { return Ok(path) };
    let found = counterpart(Path::new(&path), Path::new(DATA_DIR), data_dir, &host.storage_dir)?;
    if let Some(found) = &found {
        // It may hold credentials, which a policy that restricts hostPaths by their names does not expect here.
        tracing::warn!(path, mounted = %found.display(), "a volume names a path of k3s; mounting its counterpart");
    }
    Ok(found.map_or(path, |found| found.to_string_lossy().into_owned()))
}

/// What exists at k3s's path stays in use, such as volumes that were copied there.
fn counterpart(path: &Path, k3s: &Path, data_dir: &Path, storage: &Path) -> Result<Option<PathBuf>, VolumeError> {
    for (theirs, ours) in PATHS {
        let Ok(rest) = path.strip_prefix(k3s.join(theirs)) else { continue };
        let mut target = if theirs == STORAGE { storage.to_owned() } else { data_dir.join(ours) };
        // A volume keeps its data when k3s's folder appears later.
        let is_in_use = path.symlink_metadata().is_err() && target.join(rest).exists();
        if k3s.join(theirs).symlink_metadata().is_ok() && !is_in_use {
            break;
        }
        if !target.exists() {
            if theirs.ends_with("token") || theirs.starts_with('/') {
                break;
            }
            // Folders appear on first use, which may be after the pod's start.
            coracle_common::files::private_folder(&target).map_err(VolumeError::io("create", &target))?;
        }
        target.extend(rest);
        return Ok(Some(target));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_paths_are_redirected() {
        let root = tempfile::tempdir().unwrap();
        let [k3s, data, storage] = ["k3s", "data", "disk"].map(|name| root.path().join(name));
        let find = |name: &str| counterpart(&k3s.join(name), &k3s, &data, &storage).unwrap();
        assert_eq!(find("storage/a"), Some(storage.join("a")));
        assert_eq!(find("server/db/snapshots/"), Some(data.join("server/snapshots")));
        assert_eq!(["storage2", "server/token", "agent/etc/cni/net.d"].map(find), [None, None, None]);
        std::fs::create_dir_all(k3s.join(STORAGE)).unwrap();
        assert_eq!(find("storage/a"), None);
        std::fs::create_dir(storage.join("a")).unwrap();
        assert_eq!(find("storage/a"), Some(storage.join("a")));
    }
}
