//! hostPaths that name k3s's files lead to their counterparts. Otherwise a backup job would copy an empty folder.

use std::path::{Path, PathBuf};

use coracle_apimachinery::defaults::NAMESPACE;

use super::VolumeError;
use super::host::VolumeHost;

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

/// The path of a PersistentVolume, which an administrator has chosen.
pub(crate) fn resolve(host: &VolumeHost, path: String) -> Result<String, VolumeError> {
    resolve_in(host, NAMESPACE, path)
}

/// The path that a pod of `namespace` mounts.
pub(crate) fn resolve_in(host: &VolumeHost, namespace: &str, path: String) -> Result<String, VolumeError> {
    let Some(data_dir) = host.pods_dir.ancestors().nth(2) else { return Ok(path) };
    let found = counterpart(namespace, Path::new(&path), Path::new(DATA_DIR), data_dir, &host.storage_dir)?;
    Ok(found.map_or(path, |found| found.to_string_lossy().into_owned()))
}

/// What exists at k3s's path stays in use, such as volumes that were copied there.
fn counterpart(
    namespace: &str,
    path: &Path,
    k3s: &Path,
    data_dir: &Path,
    storage: &Path,
) -> Result<Option<PathBuf>, VolumeError> {
    for (theirs, ours) in PATHS {
        let Ok(rest) = path.strip_prefix(k3s.join(theirs)) else { continue };
        let mut target = if theirs == STORAGE { storage.to_owned() } else { data_dir.join(ours) };
        // A volume keeps its data when k3s's folder appears later.
        let is_in_use = path.symlink_metadata().is_err() && target.join(rest).exists();
        if k3s.join(theirs).symlink_metadata().is_ok() && !is_in_use {
            break;
        }
        if !target.exists() && (theirs.ends_with("token") || theirs.starts_with('/')) {
            break;
        }
        // These files give control of the cluster or the node, and an admission policy has seen only k3s's name for them.
        if theirs != STORAGE && namespace != NAMESPACE {
            return Err(VolumeError::Invalid(format!(
                "hostPath {path:?} does not exist, and leads to {target:?} only in the namespace {NAMESPACE}; name that path instead"
            )));
        }
        if !target.exists() {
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
        let find = |name: &str| counterpart(NAMESPACE, &k3s.join(name), &k3s, &data, &storage).unwrap();
        assert_eq!(find("storage/a"), Some(storage.join("a")));
        assert_eq!(find("server/db/snapshots/"), Some(data.join("server/snapshots")));
        assert_eq!(["storage2", "server/token", "agent/etc/cni/net.d"].map(find), [None, None, None]);
        std::fs::create_dir_all(k3s.join(STORAGE)).unwrap();
        assert_eq!(find("storage/a"), None);
        std::fs::create_dir(storage.join("a")).unwrap();
        assert_eq!(find("storage/a"), Some(storage.join("a")));
    }

    #[test]
    fn other_namespaces_reach_only_the_storage() {
        let root = tempfile::tempdir().unwrap();
        let [k3s, data, storage] = ["k3s", "data", "disk"].map(|name| root.path().join(name));
        let find = |namespace, name: &str| counterpart(namespace, &k3s.join(name), &k3s, &data, &storage);
        coracle_common::files::write(&data.join("server/token"), b"secret", 0o600).unwrap();
        assert_eq!(find(NAMESPACE, "server/node-token").unwrap(), Some(data.join("server/token")));
        for name in ["server/node-token", "server/db/snapshots", "server/manifests/a.yaml"] {
            let error = find("shop", name).unwrap_err().to_string();
            assert!(error.contains("only in the namespace kube-system"), "{error}");
        }
        assert_eq!(find("shop", "storage/a").unwrap(), Some(storage.join("a")));
        coracle_common::files::write(&k3s.join("server/token"), b"other", 0o600).unwrap();
        assert_eq!(find("shop", "server/token").unwrap(), None);
    }
}
