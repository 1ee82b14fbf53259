//! Which instance of a machine has `/var/lib/kubelet` and `/var/log/pods`, where drivers and log collectors expect them.
//!
//! It is the one with the default data directory, unless another has claimed them at its first start. An existing instance never
//! moves, because its drivers are configured for its paths.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

use coracle_node::{DATA_DIR, NodeSettings};
use coracle_volumes::csi::root::{self, WELL_KNOWN};

use super::node_logs::POD_LOGS;
use crate::configuration::is_member;

/// A link to the data directory of the instance that has claimed them.
const OWNER: &str = "/var/lib/kubelet/coracle-data-dir";
/// In that data directory. It renews the claim after a move, or on a new system disk.
const MARKER: &str = "agent/standard-dirs";

/// Whether they belong to the instance of `data_dir`.
pub(super) fn belong_to(data_dir: &Path) -> bool {
    match fs::canonicalize(OWNER) {
        Ok(owner) => data_dir.canonicalize().is_ok_and(|own| own == owner),
        Err(_) => data_dir == Path::new(DATA_DIR),
    }
}

/// Gives them to a new node with a custom data directory, if they are free.
pub(crate) fn claim(data_dir: &Path, node: &mut NodeSettings) {
    let is_settled = node.kubelet_root.is_some() && node.logs.dir.is_some();
    if is_settled || Path::new(OWNER).exists() || is_member(Path::new(DATA_DIR)) || !has_own_var() {
        return;
    }
    let has_pods = fs::read_dir(Path::new(WELL_KNOWN).join("pods")).is_ok_and(|mut pods| pods.next().is_some());
    // Not membership: a server that is restored onto a new machine is a new node, and one whose identity was reset is not.
    let has_run = ["agent/pods", "agent/kubelet", "agent/logs/pods"].iter().any(|name| data_dir.join(name).exists());
    if !data_dir.join(MARKER).exists() && (has_run || has_pods) {
        return;
    }
    if let Err(error) = write_claim(data_dir) {
        return tracing::warn!(%error, "failed to claim {WELL_KNOWN}; using the data directory");
    }
    node.kubelet_root.get_or_insert_with(|| WELL_KNOWN.into());
    node.logs.dir.get_or_insert_with(|| POD_LOGS.into());
}

fn write_claim(data_dir: &Path) -> io::Result<()> {
    fs::create_dir_all(data_dir)?;
    fs::create_dir_all(WELL_KNOWN)?;
    if Path::new(OWNER).is_symlink() && !Path::new(OWNER).exists() {
        fs::remove_file(OWNER)?;
    }
    // Fails for the second of two instances that start together.
    symlink(data_dir.canonicalize()?, OWNER)?;
    coracle_common::files::write_durably(&data_dir.join(MARKER), &[], 0o600)
}

/// For `coracle uninstall`: removes them as far as they are empty, unless they are another instance's.
pub(crate) fn release(data_dir: &Path, is_installed: bool) {
    let is_own = if Path::new(OWNER).exists() { belong_to(data_dir) } else { is_installed };
    if is_own {
        let _ = fs::remove_file(OWNER);
        coracle_kubelet::devices::remove_folders(Path::new(WELL_KNOWN));
        root::remove_empty(Path::new(WELL_KNOWN));
        coracle_kubelet::setup::pod_logs::remove_empty(Path::new(POD_LOGS));
    }
}

/// Whether this process is the machine's node, or has private mounts for both. An instance that is only confined to a network
/// namespace is one of several, and leaves the machine's directories alone.
fn has_own_var() -> bool {
    let read = |path: &str| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let [init, own] = ["/proc/1/ns/net", "/proc/self/ns/net"].map(|path| fs::read_link(path).ok());
    (init == own && ["systemd", "init", "openrc-init", "runit"].contains(&read("/proc/1/comm").trim()))
        || are_private(&read("/proc/self/mountinfo"), &read("/proc/1/mountinfo"))
}

/// Whether both lie on file systems below `/var` that the mount table of `init` lacks.
fn are_private(own: &str, init: &str) -> bool {
    let is_private = |folder: &&str| {
        own.lines().any(|line| {
            let mut fields = line.split(' ');
            let (device, point) = (fields.nth(2), fields.nth(1).unwrap_or("/"));
            point != "/"
                && Path::new(folder).starts_with(point)
                && init.lines().all(|other| other.split(' ').nth(2) != device)
        })
    };
    !init.is_empty() && [WELL_KNOWN, POD_LOGS].iter().all(is_private)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_that_the_machine_sees_are_not_private() {
        let init = "1 0 8:1 / / rw\n2 1 8:2 / /var rw\n";
        let one = format!("{init}3 2 0:40 / /var/lib rw\n");
        let both = format!("{one}4 2 0:41 / /var/log rw\n");
        assert_eq!([init, &one, &both].map(|own| are_private(own, init)), [false, false, true]);
        assert!(!are_private(&both, ""));
    }
}
