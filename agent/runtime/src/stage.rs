//! The root that libcontainer starts from.
//!
//! libcontainer parses the whole mount table for each hierarchy of cgroups, and the node's grows with every pod. It also enters a
//! user namespace first and mounts afterwards, as a user who may neither walk to the pod's files nor change their owners.
//! So the helper, while it is still the host's root, binds all that is needed into a small file
//! system in a mount namespace of its own, and makes that its root:
//!
//! ```text
//! /bundle/     the container's folder        /proc, /sys          the node's
//! /rootfs/     its root filesystem           /dev/                the container's devices
//! /ns/<kind>   the pod's namespaces
//! ```

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_host::idmap;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nix::unistd::{chdir, pivot_root};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::record;

/// Name of the plan in the container's folder; absent if libcontainer starts from the node's root.
pub(crate) const FILE: &str = "stage.json";

/// Where the container's folder is in the new root.
const BUNDLE: &str = "/bundle";

/// What is bound where.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    binds: Vec<Bind>,
    devices: Vec<Device>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Bind {
    source: PathBuf,
    target: PathBuf,
}

/// A device node; its owner stays the host's, so that the pod's root may use only what everybody may.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Device {
    path: PathBuf,
    #[serde(rename = "type")]
    kind: String,
    major: u64,
    minor: u64,
    file_mode: u32,
    uid: u32,
    gid: u32,
}

/// What every container has in its `/dev`.
const DEVICES: [(&str, u64, u64); 6] = [
    ("/dev/null", 1, 3),
    ("/dev/zero", 1, 5),
    ("/dev/full", 1, 7),
    ("/dev/random", 1, 8),
    ("/dev/urandom", 1, 9),
    ("/dev/tty", 5, 0),
];

impl Stage {
    /// Points a specification to the new root.
    pub fn plan(spec: &mut Value) -> Self {
        let mut binds = Vec::new();
        let mut stage = |place: &mut Value, target: String| {
            let source = place.as_str().unwrap_or_default().into();
            binds.push(Bind { source, target: PathBuf::from(&target) });
            *place = json!(target);
        };
        // Its files have the pod's ids already.
        stage(&mut spec["root"]["path"], "/rootfs".to_owned());
        for namespace in spec["linux"]["namespaces"].as_array_mut().into_iter().flatten() {
            let kind = namespace["type"].as_str().unwrap_or_default().to_owned();
            if let Some(path) = namespace.get_mut("path") {
                stage(path, format!("/ns/{kind}"));
            }
        }
        let mut devices: Vec<Device> = serde_json::from_value(spec["linux"]["devices"].clone()).unwrap_or_default();
        for (path, major, minor) in DEVICES {
            if devices.iter().all(|device| device.path != Path::new(path)) {
                let kind = "c".to_owned();
                devices.push(Device { path: path.into(), kind, major, minor, file_mode: 0o666, ..Device::default() });
            }
        }
        Self { binds, devices }
    }

    /// Writes the plan down for [`enter`].
    ///
    /// # Errors
    /// What the file system says.
    pub fn save(&self, bundle: &Path) -> io::Result<()> {
        record::save(&bundle.join(FILE), self)
    }
}

/// Moves this process, which has one thread, into the new root if the container in `bundle` has one. Answers where its
/// folder is now.
///
/// # Errors
/// What could not be done, for the container's status.
pub fn enter(bundle: &Path) -> Result<PathBuf, String> {
    let stage: Stage = match record::load(&bundle.join(FILE)) {
        Ok(stage) => stage,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(bundle.to_owned()),
        Err(error) => return Err(format!("read {FILE}: {error}")),
    };
    let kernel = |what: &'static str| move |errno: nix::Error| format!("{what}: {}", errno.desc());
    unshare(CloneFlags::CLONE_NEWNS).map_err(kernel("unshare mnt"))?;
    // None of the following mounts may reach the host.
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none).map_err(kernel("separate mounts"))?;
    let mut copies = Vec::new();
    for place in ["/proc", "/sys"] {
        copies.push((copy(Path::new(place), true)?, PathBuf::from(place)));
    }
    copies.push((copy(bundle, false)?, PathBuf::from(BUNDLE)));
    for bind in stage.binds {
        copies.push((copy(&bind.source, true)?, bind.target));
    }
    let root = bundle.join("stage");
    fs::create_dir_all(&root).map_err(|error| format!("create {}: {error}", root.display()))?;
    mount(Some("stage"), &root, Some("tmpfs"), MsFlags::MS_NOSUID, Some("mode=755,size=1m"))
        .map_err(kernel("mount the root of the helper"))?;
    for device in &stage.devices {
        make_device(device, &below(&root, &device.path))
            .map_err(|error| format!("make {}: {error}", device.path.display()))?;
    }
    for (mount, target) in copies {
        let target = below(&root, &target);
        let attached = target.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| idmap::attach(&mount, &target));
        attached.map_err(|error| format!("bind {}: {error}", target.display()))?;
    }
    chdir(&root).map_err(kernel("enter the root of the helper"))?;
    pivot_root(".", ".").map_err(kernel("pivot_root"))?;
    umount2(".", MntFlags::MNT_DETACH).map_err(kernel("leave the node's root"))?;
    chdir("/").map_err(kernel("enter the root of the helper"))?;
    Ok(PathBuf::from(BUNDLE))
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

fn make_device(device: &Device, target: &Path) -> io::Result<()> {
    let kind = match device.kind.as_str() {
        "b" => SFlag::S_IFBLK,
        "p" => SFlag::S_IFIFO,
        _ => SFlag::S_IFCHR,
    };
    target.parent().map_or(Ok(()), fs::create_dir_all)?;
    mknod(target, kind, Mode::empty(), makedev(device.major, device.minor))?;
    std::os::unix::fs::chown(target, Some(device.uid), Some(device.gid))?;
    fs::set_permissions(target, fs::Permissions::from_mode(device.file_mode))
}

fn copy(source: &Path, recursive: bool) -> Result<OwnedFd, String> {
    idmap::copy(source, None, recursive).map_err(|error| format!("bind {}: {error}", source.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_of_the_host_moves_to_the_new_root() {
        let mut spec = json!({
            "root": {"path": "/run/c/rootfs"},
            "linux": {"devices": [{"path": "/dev/null", "type": "c", "major": 9, "minor": 9}], "namespaces": [{"type": "mount"}, {"type": "user", "path": "/run/ns/user"}, {"type": "pid"}]},
        });
        let stage = Stage::plan(&mut spec);
        assert_eq!(spec["root"]["path"], "/rootfs");
        assert_eq!(spec["linux"]["namespaces"][1]["path"], "/ns/user");
        let bind = |source: &str, target: &str| Bind { source: source.into(), target: target.into() };
        let expected = [bind("/run/c/rootfs", "/rootfs"), bind("/run/ns/user", "/ns/user")];
        assert_eq!(stage.binds, expected);
        let devices: Vec<_> =
            stage.devices.iter().map(|device| (device.path.to_str().unwrap(), device.major)).collect();
        assert_eq!((devices.len(), devices[0]), (DEVICES.len(), ("/dev/null", 9)));
    }
}
