//! The Container Device Interface (CDI 0.3 to 1.1): vendors describe in files what a container needs for a named device.
//!
//! The files are read when a container names a device, so nothing is watched or cached.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `specs` | the format, and from qualified names to their edits |
//! | here | applies the edits to a container's configuration |
//! | [`hooks`] | runs the vendor's programs |

pub mod hooks;
mod specs;
#[cfg(test)]
mod tests;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, SFlag, makedev, mknod};

pub(crate) use self::specs::Edits;
pub use self::specs::{Hook, Stage, is_qualified_name};
use crate::mount_flags::RESTRICTION_OPTIONS;
use crate::root_plan::{RootPlan, clean};
use crate::{ContainerConfig, Device, KeyValue, Mount, MountPropagation, RuntimeError};

/// Where specifications are by default. A later folder overrides an earlier one.
pub const SPEC_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];
/// Device plug-ins from before CRI had a field for CDI list their devices in container annotations with this prefix.
const ANNOTATION_PREFIX: &str = "cdi.k8s.io/";

/// Why a container cannot have its CDI devices.
#[derive(Debug, thiserror::Error)]
pub enum CdiError {
    /// No usable file describes the device.
    #[error("unresolvable CDI device {name}: {why}")]
    Unresolvable { name: String, why: String },
    /// An edit is invalid, or one that this runtime cannot make.
    #[error("CDI specification {file:?}: {why}")]
    Edit { file: PathBuf, why: String },
}

impl From<CdiError> for RuntimeError {
    fn from(error: CdiError) -> Self {
        Self::Create(error.to_string())
    }
}

/// The edits for which a [`ContainerConfig`] has no field.
#[derive(Debug, Default)]
pub struct Applied {
    pub hooks: Vec<Hook>,
    /// The place of each mount, with its `MOUNT_ATTR_*` restrictions.
    mounts: Vec<(String, u64)>,
}

/// Adds what the container's CDI devices need to `config`. Device nodes that differ from the node's, and
/// tmpfs mounts, are made in `folder`.
///
/// # Errors
/// See [`CdiError`].
pub fn apply(config: &mut ContainerConfig, spec_dirs: &[PathBuf], folder: &Path) -> Result<Applied, CdiError> {
    let annotated = config.annotations.iter().filter(|(key, _)| key.starts_with(ANNOTATION_PREFIX));
    let annotated = annotated.flat_map(|(_, names)| names.split(','));
    let names: Vec<&str> = config.cdi_devices.iter().map(String::as_str).chain(annotated).collect();
    let mut applied = Applied::default();
    for (file, edits) in specs::resolve(&names, spec_dirs)? {
        applied.edit(config, edits, folder).map_err(|why| CdiError::Edit { file, why })?;
    }
    Ok(applied)
}

impl Applied {
    fn flags(&self, path: &str) -> Option<u64> {
        self.mounts.iter().rfind(|(place, _)| place == path).map(|(_, flags)| *flags)
    }

    /// Gives the mounts their flags.
    pub fn restrict(&self, plan: &mut RootPlan) {
        for bind in &mut plan.binds {
            bind.restrictions = self.flags(&bind.mount.container_path).unwrap_or(0);
        }
    }

    /// For the built-in runtime: has the mounts attached before the hooks that expect them.
    pub fn mount_before_hooks(&self, plan: &mut RootPlan) {
        let (early, late): (Vec<_>, Vec<_>) =
            plan.binds.iter().cloned().partition(|bind| self.flags(&bind.mount.container_path).is_some());
        // What a volume is going to cover is mounted once more on top of it.
        let is_late = |path: &str| late.iter().any(|volume| Path::new(path).starts_with(&volume.mount.container_path));
        plan.binds.retain(|bind| is_late(&bind.mount.container_path));
        plan.before_hooks = early;
    }

    pub(crate) fn edit(
        &mut self,
        config: &mut ContainerConfig,
        edits: specs::Edits,
        folder: &Path,
    ) -> Result<(), String> {
        for (field, value) in [("intelRdt", &edits.intel_rdt), ("netDevices", &edits.net_devices)] {
            if value.is_some() {
                return Err(format!(
                    "{field} is not supported; expected env, deviceNodes, mounts, hooks or additionalGids"
                ));
            }
        }
        for line in &edits.env {
            let pair = line.split_once('=').filter(|(key, _)| !key.is_empty());
            let (key, value) = pair.ok_or_else(|| format!("env {line:?}: expected NAME=VALUE"))?;
            config.envs.push(KeyValue { key: key.to_owned(), value: value.to_owned() });
        }
        for node in &edits.device_nodes {
            let device = device(node, folder).map_err(|why| format!("device node {:?}: {why}", node.path))?;
            config.devices.retain(|other| other.container_path != device.container_path);
            config.devices.push(device);
        }
        for wanted in &edits.mounts {
            let made = if wanted.kind == "tmpfs" { tmpfs(wanted, folder) } else { mount(wanted) };
            let (mount, flags) = made.map_err(|why| format!("mount of {:?}: {why}", wanted.host_path))?;
            config.mounts.retain(|other| clean(&other.container_path) != mount.container_path);
            self.mounts.push((mount.container_path.clone(), flags));
            config.mounts.push(mount);
        }
        if let Some(hook) = edits.hooks.iter().find(|hook| !hook.path.is_absolute()) {
            return Err(format!("hook {:?}: expected an absolute path", hook.path));
        }
        self.hooks.extend(edits.hooks);
        // The specification excludes root's group.
        let groups = edits.additional_gids.into_iter().filter(|gid| *gid != 0).map(i64::from);
        config.linux.security_context.supplemental_groups.extend(groups);
        Ok(())
    }
}

fn device(node: &specs::DeviceNode, folder: &Path) -> Result<Device, String> {
    let permissions = match node.permissions.as_str() {
        // Every container may create nodes, so this adds no access.
        "none" => "m",
        letters if Device::are_permissions(letters) => letters,
        other => return Err(format!("permissions {other:?}: expected letters of rwm, or none")),
    };
    if !node.path.starts_with('/') {
        return Err("expected an absolute path".to_owned());
    }
    let on_node = PathBuf::from(if node.host_path.is_empty() { &node.path } else { &node.host_path });
    Ok(Device {
        container_path: clean(&node.path),
        host_path: make_node(node, &on_node, folder).map_err(|error| error.to_string())?,
        permissions: permissions.to_owned(),
        is_users: node.uid.is_none() && node.gid.is_none(),
    })
}

/// A file that is the device as described. What the description leaves out is that of `on_node`, which need not exist otherwise.
fn make_node(node: &specs::DeviceNode, on_node: &Path, folder: &Path) -> io::Result<PathBuf> {
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
    let kind = match node.kind.as_str() {
        "" => None,
        "c" | "u" => Some(libc::S_IFCHR),
        "b" => Some(libc::S_IFBLK),
        other => return Err(invalid(format!("type {other:?}: expected b, c or u"))),
    };
    let actual = match (kind, node.major) {
        (Some(_), 1..) => fs::metadata(on_node).ok(),
        _ => Some(fs::metadata(on_node)?),
    };
    let of_actual = |read: fn(&fs::Metadata) -> u32, default: u32| actual.as_ref().map_or(default, read);
    let actual_kind = of_actual(|file| file.mode() & libc::S_IFMT, 0);
    let actual_number = actual.as_ref().map_or(0, MetadataExt::rdev);
    let number = if node.major == 0 { actual_number } else { makedev(node.major.into(), node.minor.into()) };
    let kind = kind.unwrap_or(actual_kind);
    if ![libc::S_IFCHR, libc::S_IFBLK].contains(&kind) || (node.major == 0 && kind != actual_kind) {
        return Err(invalid(format!("{on_node:?} is not a device of the given type")));
    }
    let like_actual =
        (of_actual(|file| file.mode() & 0o777, 0o666), of_actual(MetadataExt::uid, 0), of_actual(MetadataExt::gid, 0));
    let mode = node.file_mode.map_or(like_actual.0, |mode| mode & 0o777);
    let (uid, gid) = (node.uid.unwrap_or(like_actual.1), node.gid.unwrap_or(like_actual.2));
    if (kind, number, (mode, uid, gid)) == (actual_kind, actual_number, like_actual) {
        return Ok(on_node.to_owned());
    }
    let folder = folder.join("devices");
    fs::create_dir_all(&folder)?;
    let path = folder.join(fs::read_dir(&folder)?.count().to_string());
    mknod(&path, SFlag::from_bits_truncate(kind), Mode::empty(), number)?;
    chown(&path, Some(uid), Some(gid))?;
    fs::set_permissions(&path, Permissions::from_mode(mode))?;
    Ok(path)
}

/// Mounts a tmpfs in the container's folder, from where it is bound like any other source.
fn tmpfs(wanted: &specs::Mount, folder: &Path) -> Result<(Mount, u64), String> {
    let (settings, options): (Vec<_>, _) = wanted.options.iter().cloned().partition(|option| option.contains('='));
    let folder = folder.join("tmpfs");
    let place = fs::create_dir_all(&folder).and_then(|()| Ok(folder.join(fs::read_dir(&folder)?.count().to_string())));
    let place = place.and_then(|place| fs::create_dir(&place).map(|()| place)).map_err(|error| error.to_string())?;
    let bind = mount(&specs::Mount { host_path: place.clone(), kind: String::new(), options, ..wanted.clone() })?;
    let settings = settings.join(",");
    nix::mount::mount(Some("tmpfs"), &place, Some("tmpfs"), nix::mount::MsFlags::empty(), Some(&*settings))
        .map_err(|errno| format!("tmpfs with {settings:?}: {}", errno.desc()))?;
    Ok(bind)
}

fn mount(wanted: &specs::Mount) -> Result<(Mount, u64), String> {
    let is_bind = wanted.options.iter().any(|option| option == "bind" || option == "rbind");
    if !is_bind && !matches!(wanted.kind.as_str(), "" | "bind" | "none") {
        return Err(format!("type {:?} is not supported; expected a bind mount or tmpfs", wanted.kind));
    }
    if !wanted.container_path.starts_with('/') || !wanted.host_path.is_absolute() {
        return Err("expected absolute paths as hostPath and containerPath".to_owned());
    }
    fs::metadata(&wanted.host_path).map_err(|error| error.to_string())?;
    let (container_path, host_path) = (clean(&wanted.container_path), wanted.host_path.clone());
    let (mut mount, mut flags) = (Mount { container_path, host_path, ..Mount::default() }, 0);
    for option in &wanted.options {
        match option.as_str() {
            "ro" => mount.readonly = true,
            "rro" => (mount.readonly, mount.recursive_read_only) = (true, true),
            "rw" => mount.readonly = false,
            "slave" | "rslave" => mount.propagation = MountPropagation::HostToContainer,
            "shared" | "rshared" => mount.propagation = MountPropagation::Bidirectional,
            "bind" | "rbind" | "private" | "rprivate" | "suid" | "dev" | "exec" | "relatime" | "strictatime"
            | "defaults" => {}
            other => {
                let unknown = || format!("option {other:?} is not supported; expected one such as ro, nosuid or rbind");
                flags |= RESTRICTION_OPTIONS.iter().find(|(name, _)| *name == other).ok_or_else(unknown)?.1;
            }
        }
    }
    Ok((mount, flags))
}
