//! Mount points inside the volumes that the kubelet writes. These are read-only in the container, so the runtime cannot create them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coracle_apimachinery::ordering::Gather;
use coracle_common::pod::containers;
use coracle_runtime::root_plan::clean;
use coracle_volumes::Mounted;
use k8s_openapi::api::core::v1::{Container, Pod};

/// The folders to create on the node, for mounts whose nearest outer mount is a ConfigMap, Secret, downward API or projected volume.
pub fn mount_points(pod: &Pod, container: &Container, mounted: &BTreeMap<String, Mounted>) -> Vec<PathBuf> {
    let is_written = |name: &str| {
        containers::spec(pod).volumes.iter().flatten().any(|it| {
            it.name == name
                && (it.config_map.is_some()
                    || it.secret.is_some()
                    || it.downward_api.is_some()
                    || it.projected.is_some())
        })
    };
    let mounts: BTreeMap<PathBuf, _> =
        container.volume_mounts.iter().flatten().map(|mount| (clean(&mount.mount_path).into(), mount)).gather();
    let point = |path: &Path| {
        let (place, outer) = path.ancestors().skip(1).find_map(|above| mounts.get_key_value(above))?;
        let is_whole =
            [&outer.sub_path, &outer.sub_path_expr].iter().all(|part| part.as_deref().is_none_or(str::is_empty));
        let volume = mounted.get(&outer.name).filter(|_| is_whole && is_written(&outer.name))?;
        Some(volume.path.join(path.strip_prefix(place).ok()?))
    };
    mounts.keys().filter_map(|path| point(path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_volumes_of_the_kubelet_get_mount_points() {
        let mounts =
            [("config", "/etc/app/"), ("host", "/etc/app/conf.d/../a/b"), ("host", "/etc/app/a/b/c"), ("host", "/x")];
        let pod: Pod = serde_json::from_value(json!({"spec": {
            "volumes": [{"name": "config", "configMap": {}}, {"name": "host", "hostPath": {"path": "/host"}}],
            "containers": [{"name": "c", "volumeMounts": mounts.map(|(name, path)| json!({"name": name, "mountPath": path}))}],
        }}))
        .unwrap();
        let mounted = ["config", "host"]
            .map(|name| (name.to_owned(), Mounted { path: Path::new("/").join(name), ..Mounted::default() }));
        let points = mount_points(&pod, &containers::spec(&pod).containers[0], &mounted.into());
        assert_eq!(points, [Path::new("/config/a/b")]);
    }
}
