//! `seLinuxMount` (KEP-1710): the driver mounts a volume with the SELinux context of its pod, so that no file is relabelled.

use std::sync::Arc;

use coracle_apimachinery::volume::claim_name;
use coracle_common::pod::containers;
use coracle_runtime::{SelinuxOptions, selinux};
use k8s_openapi::api::core::v1::Pod;

use super::{Csi, CsiVolume, VolumeKey};
use crate::{VolumeError, VolumeHost};

/// The context with which a pod's volume is to be mounted.
pub(super) fn choose(host: &VolumeHost, pod: &Pod, volume: &CsiVolume) -> Result<Option<String>, VolumeError> {
    if !host.selinux {
        return Ok(None);
    }
    let Some(level) = level(pod, volume) else { return Ok(None) };
    // A volume that is in use without a context can still be shared, by relabelling.
    if of_users(&host.csi, volume, None).contains(&None) {
        return Ok(None);
    }
    let contexts = selinux::contexts(Some(&SelinuxOptions { level, ..SelinuxOptions::default() }), false);
    Ok(contexts.map_err(|error| VolumeError::Invalid(error.to_string()))?.map(|contexts| contexts.files))
}

/// The contexts of the recorded users of the same volume. A volume has such a user for as long as it may be staged.
fn of_users(csi: &Csi, volume: &CsiVolume, except: Option<&VolumeKey>) -> Vec<Option<String>> {
    let (name, all) = (volume.unique_name(), csi.volumes.borrow());
    let users = all.iter().filter(|(key, other)| Some(*key) != except && other.unique_name() == name);
    users.map(|(_, other)| other.mount_context.clone()).collect()
}

/// Records a user unless its context conflicts. One that waits must not be recorded: it would keep the volume staged.
pub(super) fn add_user(csi: &Csi, key: VolumeKey, volume: Arc<CsiVolume>) -> Result<(), VolumeError> {
    static ADDING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _guard = ADDING.lock();
    check(&volume, &of_users(csi, &volume, Some(&key)))?;
    csi.add_user(key, volume)
}

/// A file system has one context for all of its mounts.
fn check(volume: &CsiVolume, in_use: &[Option<String>]) -> Result<(), VolumeError> {
    let Some(other) = in_use.iter().find(|other| **other != volume.mount_context) else { return Ok(()) };
    let [other, own] = [other, &volume.mount_context].map(|context| context.as_deref().unwrap_or_default());
    Err(VolumeError::Invalid(format!(
        "conflicting SELinux labels of volume {}: {other:?} and {own:?}; give its pods the same seLinuxOptions.level, or \
         seLinuxChangePolicy: Recursive",
        volume.unique_name()
    )))
}

/// The level of all containers that mount the volume, if they agree and both the driver and the pod permit the option.
fn level(pod: &Pod, volume: &CsiVolume) -> Option<String> {
    let spec = containers::spec(pod);
    let shared = spec.security_context.as_ref();
    let is_recursive = shared.and_then(|shared| shared.se_linux_change_policy.as_deref()) == Some("Recursive");
    if volume.settings.se_linux_mount != Some(true) || volume.block || volume.claim.is_none() || is_recursive {
        return None;
    }
    let uses = spec.volumes.iter().flatten().filter(|one| claim_name(pod, one) == volume.claim);
    let names: Vec<&String> = uses.map(|one| &one.name).collect();
    let all = containers::init_containers(pod).iter().chain(&spec.containers);
    let users = all.filter(|one| one.volume_mounts.iter().flatten().any(|mount| names.contains(&&mount.name)));
    let mut levels = users.map(|container| {
        let own = container.security_context.as_ref().and_then(|own| own.se_linux_options.as_ref());
        own.or_else(|| shared?.se_linux_options.as_ref())?.level.as_deref().filter(|level| !level.is_empty())
    });
    let first = levels.next()??;
    levels.all(|level| level == Some(first)).then(|| first.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn volume(change: impl FnOnce(&mut CsiVolume)) -> CsiVolume {
        let mut volume = CsiVolume::default();
        (volume.claim, volume.settings.se_linux_mount) = (Some("claim".to_owned()), Some(true));
        change(&mut volume);
        volume
    }

    fn pod(policy: Option<&str>, second: &Value) -> Pod {
        let mounts = json!([{"name": "v", "mountPath": "/v"}]);
        let spec = json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "claim"}}],
            "securityContext": {"seLinuxChangePolicy": policy, "seLinuxOptions": {"level": "s0:c1,c2"}},
            "containers": [{"name": "a", "volumeMounts": mounts},
                {"name": "b", "volumeMounts": mounts, "securityContext": {"seLinuxOptions": second}},
                {"name": "without", "securityContext": {"seLinuxOptions": {"level": "s0:c9"}}}]});
        serde_json::from_value(json!({"spec": spec})).unwrap()
    }

    #[test]
    fn a_volume_gets_the_level_of_its_containers_if_driver_and_policy_permit() {
        let (ordinary, supported) = (pod(None, &Value::Null), volume(|_| {}));
        assert_eq!(level(&ordinary, &supported).as_deref(), Some("s0:c1,c2"));
        for mode in ["ReadWriteOncePod", "ReadWriteOnce", "ReadWriteMany"] {
            let claimed = volume(|volume| volume.access_modes = vec![mode.to_owned()]);
            assert_eq!(level(&ordinary, &claimed).as_deref(), Some("s0:c1,c2"), "{mode}");
        }
        assert_eq!(level(&pod(Some("Recursive"), &Value::Null), &supported), None);
        assert_eq!(level(&pod(None, &json!({"level": "s0:c3"})), &supported), None);
        assert_eq!(level(&ordinary, &volume(|volume| volume.settings.se_linux_mount = None)), None);
        assert_eq!(level(&ordinary, &volume(|volume| volume.block = true)), None);
    }

    #[test]
    fn the_context_is_a_mount_flag_that_all_users_must_share() {
        let context = Some("u:r:t:s0:c1,c2".to_owned());
        let labelled = volume(|volume| volume.mount_context.clone_from(&context));
        assert_eq!(labelled.mount_flags(), ["context=\"u:r:t:s0:c1,c2\""]);
        let dir = tempfile::tempdir().unwrap();
        let csi = Csi::load(dir.path().join("kubelet"), dir.path().join("pods"), dir.path().join("run"));
        let key = |uid: &str| (uid.to_owned(), "v".to_owned());
        let add = |uid: &str, volume: &CsiVolume| add_user(&csi, key(uid), Arc::new(volume.clone()));
        add("a", &labelled).and_then(|()| add("b", &labelled)).unwrap();
        assert!(add("c", &volume(|_| {})).unwrap_err().to_string().contains("conflicting SELinux labels"));
        csi.remove_user(&key("b")).unwrap();
        assert!(csi.other_users(&key("a"), &labelled).is_empty(), "the last user unstages the volume");
        csi.remove_user(&key("a")).unwrap();
        add("c", &volume(|_| {})).unwrap();
        add("c", &labelled).expect("a user does not conflict with its own earlier record");
    }
}
