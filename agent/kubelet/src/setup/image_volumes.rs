//! Keeps an external runtime from hiding a persistent volume behind an image's `VOLUME`. containerd omits its temporary folder only
//! where a mount has exactly that path, so the volume's own folder is mounted there as a subPath.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use coracle_runtime::{Mount, RuntimeResult, image_volumes};

use super::config::{ContainerSetup, SubPath};

/// Adds those mounts for the `declared` folders, and returns where they are bound on the node.
///
/// # Errors
/// When the image declares too many.
pub fn mount(setup: &mut ContainerSetup, declared: &[String], pod_dir: &Path) -> RuntimeResult<Vec<PathBuf>> {
    // No volume's name has a dot.
    let folder = pod_dir.join("volume-subpaths/.image").join(&setup.config.metadata.name);
    let mut targets = Vec::new();
    for path in image_volumes::paths(declared)? {
        let Some((below, outer)) = image_volumes::enclosing(&path, &setup.config.mounts) else { continue };
        if below.as_os_str().is_empty() || !outer.keeps_writes() {
            continue;
        }
        let target = folder.join(targets.len().to_string());
        setup.sub_paths.push(SubPath {
            mount: setup.config.mounts.len(),
            name: path.clone(),
            root: outer.host_path.clone(),
            path: below.to_string_lossy().into_owned(),
            may_create: true,
            target: target.clone(),
        });
        let mount = Mount { container_path: path.clone(), host_path: target.clone(), ..outer.clone() };
        setup.config.mounts.push(mount);
        targets.push(target);
    }
    Ok(targets)
}

/// Gives an empty folder of root to the container's user, because the node cannot read its owner in the image.
pub fn give_to(user: Option<i64>, folder: &Path) {
    let is_unused = fs::metadata(folder).is_ok_and(|found| found.uid() == 0)
        && fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_none());
    if is_unused && let Err(error) = chown(folder, user.and_then(|user| user.try_into().ok()), None) {
        tracing::warn!(%error, path = %folder.display(), "failed to change the owner of an image's volume");
    }
}

#[cfg(test)]
mod tests {
    use coracle_runtime::ContainerConfig;

    use super::*;

    #[test]
    fn only_a_writable_persistent_volume_is_mounted_again() {
        let outer = |name: &str, is_persistent, readonly| Mount {
            container_path: format!("/{name}"),
            host_path: Path::new("/node").join(name),
            is_persistent,
            readonly,
            ..Mount::default()
        };
        let mounts = vec![outer("claim", true, false), outer("read", true, true), outer("scratch", false, false)];
        let config = ContainerConfig { mounts, ..ContainerConfig::default() };
        let mut setup = ContainerSetup { config, sub_paths: Vec::new(), termination_message: PathBuf::new() };
        let declared = ["/claim", "/claim/a/b/", "/read/a", "/scratch/a", "/own"].map(str::to_owned);
        let targets = mount(&mut setup, &declared, Path::new("/pod")).unwrap();
        let added =
            Mount { container_path: "/claim/a/b".into(), host_path: targets[0].clone(), ..outer("", true, false) };
        assert_eq!(setup.config.mounts[3..], [added]);
        let bound: Vec<_> = setup.sub_paths.iter().map(|it| (it.root.join(&it.path), &it.target)).collect();
        assert_eq!(bound, [("/node/claim/a/b".into(), &targets[0])]);
    }
}
