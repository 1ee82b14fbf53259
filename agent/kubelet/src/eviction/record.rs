//! An eviction for disk space, recorded in the pod's folder. The API may be down for the same reason, and a later process must
//! not start the pod again without its files.

use std::fs;
use std::path::Path;

use coracle_volumes::pod_copy;

use crate::worker::event::PodFailure;

/// A hard link, because that needs neither a block nor an inode.
const MARKER: &str = "evicted";
const MESSAGE: &str = "eviction-message";
const DEFAULT_MESSAGE: &str = "The node was low on resource: ephemeral-storage. ";

/// Records as much as the disk takes. Can be repeated once there is room.
pub(super) fn write(pod_dir: &Path, message: &str) {
    let _ = fs::hard_link(pod_dir.join(pod_copy::FILE), pod_dir.join(MARKER));
    let _ = fs::write(pod_dir.join(MESSAGE), message);
}

/// The eviction of the pod, if there was one.
pub(crate) fn read(pod_dir: &Path) -> Option<PodFailure> {
    pod_dir.join(MARKER).exists().then(|| {
        let message = fs::read_to_string(pod_dir.join(MESSAGE)).ok().filter(|text| !text.is_empty());
        super::failure(message.unwrap_or_else(|| DEFAULT_MESSAGE.to_owned()), true)
    })
}

/// Withdraws an eviction that the API has not received.
pub(crate) fn remove(pod_dir: &Path) -> std::io::Result<()> {
    let _ = fs::remove_file(pod_dir.join(MESSAGE));
    fs::remove_file(pod_dir.join(MARKER))
}
