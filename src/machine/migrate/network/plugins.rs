//! CNI plug-ins that extend k3s's flannel. Their configuration names flannel, so pods would start without them and count as ready.

use std::path::Path;

use coracle_apimachinery::json::{items, text};
use serde_json::Value;

use crate::report::Report;

const FOLDER: &str = "agent/etc/cni/net.d";
const FLANNEL: &str = "10-flannel.conflist";
const OF_K3S: [&str; 3] = ["flannel", "portmap", "bandwidth"];

/// Blocks for each plug-in that is chained to flannel or configured beside it.
pub(super) fn check(k3s_data_dir: &Path, report: &mut Report) {
    let folder = k3s_data_dir.join(FOLDER);
    let Ok(bytes) = std::fs::read(folder.join(FLANNEL)) else { return };
    let list: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    let chained = items(&list["plugins"]).map(|plugin| text(plugin, "type")).filter(|name| !OF_K3S.contains(name));
    let files = std::fs::read_dir(&folder)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    let beside =
        files.filter(|name| name != FLANNEL && [".conf", ".conflist", ".json"].iter().any(|end| name.ends_with(end)));
    let remedy = format!(
        "uninstall it, remove it from {}, and install it again after `coracle migrate --finish`",
        folder.display()
    );
    for name in chained.map(str::to_owned).chain(beside) {
        report.blocks(
            "cni-plugin",
            format!("CNI plug-in {name}"),
            "extends flannel, and pods would start without it",
            &remedy,
        );
    }
}
