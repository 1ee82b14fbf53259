//! The device nodes that a container gets, as they are on the node.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use super::embedded::step;
use super::spec::DeviceNode;
use super::{ContainerConfig, RuntimeError, RuntimeResult};

/// The device nodes of a container: those that it names; all of the node's when it is privileged.
pub(crate) fn of_container(config: &ContainerConfig) -> RuntimeResult<Vec<DeviceNode>> {
    let mut found = Vec::new();
    for device in &config.devices {
        let access = if device.permissions.is_empty() { "rwm" } else { &device.permissions };
        let mut nodes = nodes_at(&device.host_path, &device.container_path, access)
            .map_err(step(format!("failed to inspect device {:?}", device.host_path)))?;
        if nodes.is_empty() {
            return Err(RuntimeError::Invalid(format!("{:?} is not a device", device.host_path)));
        }
        for node in nodes.iter_mut().filter(|_| device.is_users) {
            // As under containerd, root's ids leave the owner as it is.
            let id = |id: Option<i64>| id.and_then(|id| u32::try_from(id).ok()).filter(|id| *id != 0);
            let context = &config.linux.security_context;
            (node.uid, node.gid) =
                (id(context.run_as_user).unwrap_or(node.uid), id(context.run_as_group).unwrap_or(node.gid));
        }
        // A folder may hold a node that is also named by itself.
        found.retain(|known: &DeviceNode| nodes.iter().all(|node| node.path != known.path));
        found.extend(nodes);
    }
    if config.linux.security_context.privileged {
        host_devices(Path::new("/dev"), &mut found);
    }
    Ok(found)
}

/// A device, or those in and below a folder without following its links, as under containerd.
fn nodes_at(host: &Path, path: &str, access: &str) -> io::Result<Vec<DeviceNode>> {
    if !host.is_dir() {
        return Ok(device_node(host, path, access)?.into_iter().collect());
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(host)? {
        let entry = entry?;
        if !entry.file_type()?.is_symlink() {
            found.extend(nodes_at(&entry.path(), &Path::new(path).join(entry.file_name()).to_string_lossy(), access)?);
        }
    }
    Ok(found)
}

fn device_node(host: &Path, path: &str, access: &str) -> io::Result<Option<DeviceNode>> {
    let data = fs::metadata(host)?;
    let kind = match data.file_type() {
        kind if kind.is_char_device() => 'c',
        kind if kind.is_block_device() => 'b',
        _ => return Ok(None),
    };
    Ok(Some(DeviceNode {
        path: path.to_owned(),
        kind,
        major: nix::sys::stat::major(data.rdev()) as u32,
        minor: nix::sys::stat::minor(data.rdev()) as u32,
        mode: data.mode() & 0o7777,
        uid: data.uid(),
        gid: data.gid(),
        access: access.to_owned(),
    }))
}

/// Every device of the node, less terminals, shared memory and what is mounted anew in containers.
fn host_devices(folder: &Path, found: &mut Vec<DeviceNode>) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let (path, name) = (entry.path(), entry.file_name());
        let Ok(kind) = entry.file_type() else { continue };
        let skipped = ["pts", "shm", "fd", "mqueue", ".lxc", ".lxd-mounts", ".udev", "console", "ptmx", "tty"];
        if skipped.iter().any(|skip| *skip == name) {
            continue;
        }
        if kind.is_dir() {
            host_devices(&path, found);
        } else if !kind.is_symlink()
            && let Ok(Some(node)) = device_node(&path, &path.to_string_lossy(), "rwm")
            && !found.iter().any(|known| known.path == node.path)
        {
            found.push(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cri::Device;

    #[test]
    fn a_device_belongs_to_the_containers_user_on_request() {
        let device = |is_users| Device {
            host_path: "/dev/null".into(),
            container_path: format!("/dev/{is_users}"),
            is_users,
            ..Device::default()
        };
        let mut config = ContainerConfig { devices: vec![device(true), device(false)], ..ContainerConfig::default() };
        (config.linux.security_context.run_as_user, config.linux.security_context.run_as_group) = (Some(7), Some(8));
        let owners: Vec<_> = of_container(&config).unwrap().iter().map(|node| (node.uid, node.gid)).collect();
        let null = fs::metadata("/dev/null").unwrap();
        assert_eq!(owners, [(7, 8), (null.uid(), null.gid())]);
    }
}
