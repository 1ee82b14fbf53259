//! What of its volumes a container sees, as folders and as block devices.

use std::collections::HashSet;

use coracle_apimachinery::field::ErrorList;

use super::container::Surroundings;
use super::volume::descending_path;
use crate::field::Field;
use crate::volume::source::no_backsteps;

/// `volumeMounts`.
pub(super) fn mounts(container: &Field, around: &Surroundings, errors: &mut ErrorList) {
    let (mounts, devices) = (container.get("volumeMounts"), container.get("volumeDevices"));
    let (device_names, device_paths) = (texts(&devices, "name"), texts(&devices, "devicePath"));
    let mut points = HashSet::new();
    for mount in mounts.items() {
        let (name, point) = (mount.get("name"), mount.get("mountPath"));
        if name.is_empty() {
            errors.push(name.required(""));
        }
        if !around.volumes.contains_key(name.text()) {
            errors.push(name.not_found());
        }
        if point.is_empty() {
            errors.push(point.required(""));
        }
        if !points.insert(point.text()) {
            errors.push(point.invalid("must be unique"));
        }
        if device_names.contains(name.text()) {
            errors.push(name.invalid("must not already exist in volumeDevices"));
        }
        if device_paths.contains(point.text()) {
            errors.push(point.invalid("must not already exist as a path in volumeDevices"));
        }
        let (path, expression) = (mount.get("subPath"), mount.get("subPathExpr"));
        // Upstream leaves the index of the mount out from here on.
        descending_path(&path.below(&mounts), errors);
        if !expression.is_empty() && !path.is_empty() {
            errors.push(expression.invalid("subPathExpr and subPath are mutually exclusive"));
        }
        descending_path(&expression.below(&mounts), errors);
        propagation(&mount, &mounts, container.get("securityContext.privileged").truth(), errors);
    }
}

/// The non-empty values of a field in the items of a list.
fn texts<'v>(list: &Field<'v, '_>, key: &str) -> HashSet<&'v str> {
    list.list().iter().filter_map(|item| item[key].as_str()).filter(|text| !text.is_empty()).collect()
}

fn propagation(mount: &Field, mounts: &Field, privileged: bool, errors: &mut ErrorList) {
    let (propagation, recursive) = (mount.get("mountPropagation"), mount.get("recursiveReadOnly"));
    let (propagation, recursive) = (propagation.below(mounts), recursive.below(mounts));
    propagation.check_one_of(errors, &["Bidirectional", "HostToContainer", "None"]);
    if propagation.text() == "Bidirectional" && !privileged {
        let why = "Bidirectional mount propagation is available only to privileged containers";
        errors.push(propagation.forbidden(why));
    }
    recursive.check_one_of(errors, &["Disabled", "Enabled", "IfPossible"]);
    if matches!(recursive.text(), "Enabled" | "IfPossible") {
        if !mount.get("readOnly").truth() {
            errors.push(recursive.forbidden("may only be specified when readOnly is true"));
        }
        if propagation.is_set() && propagation.text() != "None" {
            errors.push(recursive.forbidden("may only be specified when mountPropagation is None or not specified"));
        }
    }
}

/// `volumeDevices`.
pub(super) fn devices(container: &Field, around: &Surroundings, errors: &mut ErrorList) {
    if container.get("volumeDevices").is_empty() {
        return;
    }
    let mounts = container.get("volumeMounts");
    let (mount_names, mount_paths) = (texts(&mounts, "name"), texts(&mounts, "mountPath"));
    let (mut names, mut paths) = (HashSet::new(), HashSet::new());
    for device in container.get("volumeDevices").items() {
        let (name, path) = (device.get("name"), device.get("devicePath"));
        if name.is_empty() {
            errors.push(name.required(""));
        } else if !names.insert(name.text()) {
            errors.push(name.invalid("must be unique"));
        }
        match around.volumes.get(name.text()) {
            None => errors.push(name.not_found()),
            Some(volume) if volume["persistentVolumeClaim"].is_null() && volume["ephemeral"].is_null() => {
                let why = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                errors.push(name.invalid(why));
            }
            Some(_) => {}
        }
        if path.is_empty() {
            errors.push(path.required(""));
        }
        let mut climbs = ErrorList::new();
        no_backsteps(&path, &mut climbs);
        if !climbs.is_empty() {
            errors.push(path.invalid("can not contain backsteps ('..')"));
        } else if !paths.insert(path.text()) {
            errors.push(path.invalid("must be unique"));
        }
        if mount_names.contains(name.text()) {
            errors.push(name.invalid("must not already exist in volumeMounts"));
        }
        if mount_paths.contains(path.text()) {
            errors.push(path.invalid("must not already exist as a path in volumeMounts"));
        }
    }
}
