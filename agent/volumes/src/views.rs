//! Bind mounts at `ROOT/pods/<uid>/volumes/kubernetes.io~<kind>/<name>`, where backup tools such as Velero read and restore volumes.
//! Velero also requires a folder for each pod without volumes.
//!
//! Containers do not use the views, and the data stays on the disk of the data directory. Nothing here removes recursively.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use coracle_apimachinery::client::resource::PERSISTENT_VOLUME_CLAIMS;
use coracle_apimachinery::volume::claim_name;
use coracle_common::pod::containers;
use coracle_host::mounts;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use nix::mount::{MsFlags, mount};

use crate::csi::{Csi, root};
use crate::nfs::Nfs;
use crate::record::{self, Record};
use crate::{VolumeError, VolumeHost, pod_volumes};

/// In the pod's own folder: a link to its folder in the root, whose setting may change.
pub(crate) const LINK: &str = "kubelet";
/// Ends the name of a view's record. Names of volumes have no dot.
const SUFFIX: &str = ".view";

/// Whether a record of this name is that of a view.
pub(crate) fn is_view(name: &str) -> bool {
    name.ends_with(SUFFIX)
}

/// Creates the missing views of a pod whose volumes are all set up.
pub(crate) async fn create(host: &VolumeHost, pod: &Pod) -> Result<(), VolumeError> {
    // The view of a claim has the name of its PersistentVolume.
    let mut names = BTreeMap::new();
    for volume in pod_volumes::used(pod).collect::<Vec<_>>() {
        let Some(claim) = claim_name(pod, volume) else { continue };
        let path = PERSISTENT_VOLUME_CLAIMS.object(containers::namespace(pod), &claim);
        let claim: PersistentVolumeClaim = host.reads(pod).get(&path).await?;
        names.extend(claim.spec.and_then(|spec| Some((volume.name.clone(), spec.volume_name?))));
    }
    let (csi, pod_dir) = (host.csi.clone(), host.pods_dir.join(containers::uid(pod)));
    let folder = csi.root.join("pods").join(containers::uid(pod));
    host.exclusively(containers::uid(pod), move || bind_all(&csi, &pod_dir, &folder, &names)).await
}

fn bind_all(csi: &Csi, pod_dir: &Path, folder: &Path, names: &BTreeMap<String, String>) -> Result<(), VolumeError> {
    let link = pod_dir.join(LINK);
    if !fs::read_link(&link).is_ok_and(|known| known == folder) {
        purge(pod_dir)?;
        let linked = fs::create_dir_all(pod_dir).and_then(|()| std::os::unix::fs::symlink(folder, &link));
        linked.map_err(VolumeError::io("create", link))?;
    }
    let real = root::create_folder(folder).and_then(|()| folder.canonicalize());
    let folder = real.map_err(VolumeError::io("create", folder))?;
    for (name, record) in record::load(pod_dir) {
        let source = record.volume().mounted();
        if is_view(&name) || source.block || !matches!(record, Record::EmptyDir(_) | Record::Local(_) | Record::Nfs(_))
        {
            continue;
        }
        let view =
            folder.join("volumes").join(record.plugin().replace('/', "~")).join(names.get(&name).unwrap_or(&name));
        if mounts::is_mounted(&view)? {
            continue;
        }
        // Sharing the root later would cover the view with a copy, and a covered mount cannot be removed.
        root::share(csi, &csi.root)?;
        record::save(pod_dir, &format!("{name}{SUFFIX}"), &Record::Nfs(Nfs::mount_point(view.clone())))?;
        root::create_folder(&view).map_err(VolumeError::io("create", &view))?;
        // As a peer of its source, the view would take later mounts below the source with it when it is detached.
        // It gets a peer group of its own, since Velero mounts it with `HostToContainer`.
        for flags in [MsFlags::MS_BIND, MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
            mount(Some(&source.path), &view, None::<&str>, flags, None::<&str>)
                .map_err(|errno| VolumeError::io("bind", &view)(errno.into()))?;
        }
    }
    Ok(())
}

/// Removes the views of a pod and leaves its volumes.
pub(crate) fn purge(pod_dir: &Path) -> Result<(), VolumeError> {
    for (name, record) in record::load(pod_dir).iter().filter(|(name, _)| is_view(name)) {
        record.volume().tear_down()?;
        record::remove(pod_dir, name)?;
    }
    remove_folders(pod_dir);
    Ok(())
}

/// Removes the pod's folders in the root as far as they are empty.
pub(crate) fn remove_folders(pod_dir: &Path) {
    let Ok(folder) = fs::read_link(pod_dir.join(LINK)) else { return };
    let volumes = folder.join("volumes");
    let kinds = fs::read_dir(&volumes).into_iter().flatten().flatten().map(|kind| kind.path());
    kinds.chain([volumes, folder]).for_each(|empty| drop(fs::remove_dir(empty)));
    let _ = fs::remove_file(pod_dir.join(LINK));
}
