//! `--device NAME=PATTERN`: every device node that matches is one device of the resource `coracle.io/NAME`. Its path is its id.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::resource::is_extended;

use super::Devices;
use super::messages::{ContainerAllocateResponse, DeviceSpec};
use super::resource::Unit;

const DOMAIN: &str = "coracle.io";
/// Folders such as `/dev/serial` come and go with their devices, so they are polled rather than watched.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Paths that are followed at each level of a pattern.
const MAX_MATCHES: usize = 4096;

/// One value of `--device`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostDevice {
    pub(super) resource: String,
    pattern: String,
}

/// Why a value of `--device` is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostDeviceError {
    /// There is no `=`.
    #[error("expected NAME=PATTERN, such as zigbee=/dev/serial/by-id/usb-*")]
    Form,
    /// It gives no extended resource.
    #[error(
        "expected a NAME such as zigbee or example.com/zigbee, of up to 63 letters, digits, '-', '_' and '.' after the domain"
    )]
    Name,
    /// The pattern is relative or malformed.
    #[error("expected an absolute PATTERN without '..', in which *, ? and [a-z] match within one name")]
    Pattern,
}

impl FromStr for HostDevice {
    type Err = HostDeviceError;

    fn from_str(text: &str) -> Result<Self, HostDeviceError> {
        let (name, pattern) = text.split_once('=').ok_or(HostDeviceError::Form)?;
        let resource = if name.contains('/') { name.to_owned() } else { format!("{DOMAIN}/{name}") };
        if !is_extended(&resource) {
            return Err(HostDeviceError::Name);
        }
        let is_name = |name: &str| name != ".." && name.rsplit_once('[').is_none_or(|(_, class)| class.contains(']'));
        if !pattern.starts_with('/') || pattern.trim_matches('/').is_empty() || !pattern.split('/').all(is_name) {
            return Err(HostDeviceError::Pattern);
        }
        Ok(Self { resource, pattern: pattern.to_owned() })
    }
}

impl Devices {
    /// Returns at once without `--device`, and never otherwise.
    pub(super) async fn follow_host(&self) {
        while !self.0.host.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.scan_host();
        }
    }

    pub(super) fn scan_host(&self) {
        let mut paths: BTreeMap<&String, Vec<PathBuf>> = BTreeMap::new();
        for device in &self.0.host {
            paths.entry(&device.resource).or_default().extend(expand(&device.pattern));
        }
        for (name, paths) in paths {
            let mut seen = BTreeSet::new();
            // Several links may lead to one device, which must not go to two pods.
            let distinct = paths.iter().filter(|path| identity(path).is_some_and(|identity| seen.insert(identity)));
            let unit = Unit { is_healthy: true, numa_nodes: Vec::new() };
            let found: BTreeMap<_, _> =
                distinct.filter_map(|path| Some((path.to_str()?.to_owned(), unit.clone()))).gather();
            if let Some(resource) =
                self.0.state.lock().resources.get_mut(name).filter(|resource| resource.devices != found)
            {
                tracing::info!(resource = name, count = found.len(), "host devices changed");
                resource.devices = found;
                self.0.changed.send_replace(());
            }
        }
    }
}

/// A container gets each device at the path that matched and, if that is a link into `/dev`, at its target too.
pub(super) fn edits(resource: &str, ids: &[String]) -> ContainerAllocateResponse {
    let mut devices = Vec::new();
    for id in ids {
        let target = fs::canonicalize(id).ok().and_then(|path| path.into_os_string().into_string().ok());
        for container_path in
            [id.clone()].into_iter().chain(target.filter(|path| path.starts_with("/dev/") && path != id))
        {
            devices.push(DeviceSpec { container_path, host_path: id.clone(), permissions: "rw".to_owned() });
        }
    }
    let name = resource.rsplit('/').next().unwrap_or(resource).to_ascii_uppercase().replace(['-', '.'], "_");
    let envs = [(format!("DEVICE_{name}"), ids.join(","))].into();
    ContainerAllocateResponse { envs, devices, ..ContainerAllocateResponse::default() }
}

/// What tells a device, or a folder that directly holds devices, from others. `None` for any other file.
fn identity(path: &Path) -> Option<(u32, u64)> {
    let is_device = |kind: fs::FileType| kind.is_char_device() || kind.is_block_device();
    let file = fs::metadata(path).ok()?;
    if is_device(file.file_type()) {
        return Some((file.mode() & !0o7777, file.rdev()));
    }
    fs::read_dir(path).ok()?.flatten().any(|entry| entry.file_type().is_ok_and(is_device)).then(|| (0, file.ino()))
}

/// The paths that match, in order. The last name need not exist if it has no wildcard.
fn expand(pattern: &str) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::from("/")];
    for name in pattern.split('/').filter(|name| !name.is_empty()) {
        if !name.contains(['*', '?', '[']) {
            paths.iter_mut().for_each(|path| path.push(name));
            continue;
        }
        let entries = paths.iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten();
        let matching = entries.filter(|entry| matches(name.as_bytes(), entry.file_name().as_encoded_bytes()));
        paths = matching.take(MAX_MATCHES).map(|entry| entry.path()).collect();
    }
    paths.sort();
    paths
}

fn matches(pattern: &[u8], name: &[u8]) -> bool {
    match (pattern, name) {
        ([b'*', rest @ ..], _) => (0..=name.len()).any(|skipped| matches(rest, &name[skipped..])),
        ([b'[', rest @ ..], [letter, more @ ..]) => {
            let end = rest.iter().position(|byte| *byte == b']');
            end.is_some_and(|end| is_in_class(&rest[..end], *letter) && matches(&rest[end + 1..], more))
        }
        ([first, rest @ ..], [letter, more @ ..]) => (*first == b'?' || first == letter) && matches(rest, more),
        _ => pattern.is_empty() && name.is_empty(),
    }
}

fn is_in_class(class: &[u8], letter: u8) -> bool {
    match class {
        [b'!' | b'^', rest @ ..] => !is_in_class(rest, letter),
        [low, b'-', high, rest @ ..] => (*low..=*high).contains(&letter) || is_in_class(rest, letter),
        [first, rest @ ..] => *first == letter || is_in_class(rest, letter),
        [] => false,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::devices::DeviceOptions;

    #[test]
    fn values_are_checked() {
        let resource = |text: &str| text.parse::<HostDevice>().map(|device| device.resource);
        assert_eq!(resource("zigbee=/dev/tty[AU]*").unwrap(), "coracle.io/zigbee");
        assert_eq!(resource("a.io/b=/dev/a=b").unwrap(), "a.io/b");
        assert_eq!(resource("/dev/a"), Err(HostDeviceError::Form));
        for text in ["=/dev/a", "a b=/dev/a", "kubernetes.io/a=/dev/a"] {
            assert_eq!(resource(text), Err(HostDeviceError::Name), "{text}");
        }
        for text in ["a=", "a=/", "a=dev/a", "a=/dev/../a", "a=/dev/[a"] {
            assert_eq!(resource(text), Err(HostDeviceError::Pattern), "{text}");
        }
    }

    #[test]
    fn patterns_match_as_in_a_shell() {
        let found = |pattern: &str| {
            let names = ["tty", "ttyA0", "ttyU12", "video0"].into_iter();
            names.filter(|name| matches(pattern.as_bytes(), name.as_bytes())).collect::<Vec<_>>().join(" ")
        };
        let patterns = ["tty*", "*0", "tty??", "tty[T-VX]*", "tty[!U]*", "tt"];
        assert_eq!(patterns.map(found), ["tty ttyA0 ttyU12", "ttyA0 video0", "ttyA0", "ttyU12", "ttyA0", ""]);
    }

    #[test]
    fn each_device_counts_once_and_other_files_do_not() {
        let folder = tempfile::tempdir().unwrap();
        for (name, target) in
            [("a", "/dev/null"), ("b", "/dev/null"), ("c", "/dev/zero"), ("d", "/gone"), ("e", "/bin/sh")]
        {
            symlink(target, folder.path().join(name)).unwrap();
        }
        let host = vec![format!("usb-stick={}/*", folder.path().display()).parse().unwrap()];
        let devices = Devices::load(folder.path().to_owned(), &DeviceOptions { host, ..DeviceOptions::default() });
        let ids: Vec<_> = devices.0.state.lock().resources["coracle.io/usb-stick"].healthy().cloned().collect();
        assert_eq!(ids, ["a", "c"].map(|name| folder.path().join(name).display().to_string()));
        let edits = edits("coracle.io/usb-stick", &ids[..1]);
        assert_eq!(edits.envs["DEVICE_USB_STICK"], ids[0]);
        assert_eq!(
            edits.devices.iter().map(|device| &device.container_path).collect::<Vec<_>>(),
            [&ids[0], "/dev/null"]
        );
    }
}
